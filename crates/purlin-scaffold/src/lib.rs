//! Writes the files of a new service from the advice for it.
//!
//! This is the core of `purlin new`, and it performs no I/O. The Rust files are in `templates/`.
//!
//! In reading order:
//! - `example`: the example for each rule of the advice
//! - `plan`: what one project needs
//! - `sources`, `manifest`, `readme`: its files

mod example;
mod manifest;
mod plan;
mod readme;
mod sources;
#[cfg(test)]
mod tests;

use purlin_advise::Answers;

/// Where a project gets Purlin from.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Origin {
    /// The absolute path of a checkout.
    Checkout(String),
    /// The URL of a Git repository.
    Git(String),
}

/// Returns the path and the text of each file of the project `name`.
///
/// # Errors
/// Cargo would refuse the name. The text says which names it accepts.
pub fn project(
    name: &str,
    answers: &Answers,
    origin: &Origin,
) -> Result<Vec<(String, String)>, String> {
    let plan = plan::Plan::new(name, answers)?;
    let fixed = [
        ("Cargo.toml", manifest::manifest(&plan, origin)),
        ("README.md", readme::readme(&plan)),
        ("purlin.toml", plan.config()),
        ("answers.toml", answers.to_toml()),
        ("rustfmt.toml", "use_small_heuristics = \"Max\"\n".to_owned()),
        (".gitignore", "/target\n/data\n/dev-data\n/token\n*.key\n".to_owned()),
    ];
    Ok(fixed
        .into_iter()
        .map(|(path, text)| (path.to_owned(), text))
        .chain(sources::sources(&plan))
        .collect())
}
