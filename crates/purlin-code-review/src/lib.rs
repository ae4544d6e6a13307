//! Finds distributed faults in Elixir, Erlang and Rust source code, without compiling it.
//!
//! This is the core of `purlin review code`. It reads syntax, and infers no types. `purlin review` checks a
//! running cluster instead.
//!
//! In reading order:
//! - `files`: finds and decodes the files; `changes`: asks Git which have changed
//! - `languages`: turns each language into the same `facts`; `flow`: follows values through them
//! - `types`: the types that a Rust file declares
//! - `rules`, `deployment`: the checks of `checks.txt`; `map`: what the code uses
//! - `file`: the review of one file; `review`: that of a project; `baseline`: known findings
//! - `report`: the [`Report`]; `formats`: Markdown, SARIF and JUnit XML

mod baseline;
mod changes;
mod deployment;
mod facts;
mod file;
mod files;
mod flow;
mod formats;
mod languages;
mod map;
mod report;
mod review;
mod rules;
#[cfg(test)]
mod tests;
mod types;

use std::sync::LazyLock;

use purlin_review::Check;

pub use self::{
    baseline::Baseline,
    report::{Confidence, Finding, Map, Part, Place, Question, Report, Unread},
    review::{Options, review},
};

/// Returns the checks of source code. One without [`Check::measured`] is a question.
#[must_use]
pub fn checks() -> &'static [Check] {
    static ALL: LazyLock<Vec<Check>> =
        LazyLock::new(|| Check::parse_all(include_str!("../checks.txt")));
    &ALL
}

fn check(id: &str) -> &'static Check {
    checks().iter().find(|check| check.id == id).expect("a test finds every rule in the catalogue")
}

/// A path, revision or baseline that cannot be used. The text names the cause.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InputError(String);
