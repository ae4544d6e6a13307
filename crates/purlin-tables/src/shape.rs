//! Describes a row type for the check before a deploy.

use purlin_host::deploy::Shape;

use crate::{Row, row::version_of};

/// Describes `R` for [`deploy::check`](purlin_host::deploy::check). A new upgrade permits any change but that of the key's fields.
pub fn shape<R: Row>() -> Shape {
    let rows = Shape::json::<R>(&format!("table {}", R::TABLE)).version(version_of::<R>());
    rows.fixed(&format!("key of table {}", R::TABLE), &R::KEY.join(" and "))
}
