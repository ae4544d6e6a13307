//! Fails on a change of a type that is unsafe in a rolling deploy or its rollback, and names the remedy.
//!
//! It records each safe change in `tests/shapes`. Commit those files.

use __CRATE__::{DataSet, data};

fn check<D: DataSet>() {
    purlin::deploy::check(format!("tests/shapes/{}.txt", D::NAME), D::shapes());
}

#[test]
fn the_types_are_safe_to_deploy() {
    __ROUTES__!();
}
