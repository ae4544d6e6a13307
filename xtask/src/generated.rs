//! `cargo xtask docs`: writes the pages that are derived from the code.
//!
//! This module renders the guarantees and the crates' READMEs, and copies example programs into the
//! guide. The references for commands, configuration, routes and metrics need the compiled product,
//! so the `reference` tests of `purlin-cli` render and check them.

use std::fs;
use std::path::PathBuf;

use crate::checkout::{Checkout, Failure, run as execute};
use crate::docs::{files_below, read};
use crate::{crates, guarantees};

/// Starts a comment that names the file shown by the next code block.
const INCLUDE: &str = "<!-- include ";

/// Rewrites every generated page.
pub(crate) fn write(checkout: &Checkout) -> Result<(), Failure> {
    crates::link(checkout)?;
    for (path, text) in pages(checkout)? {
        fs::write(&path, text)
            .map_err(|error| Failure(format!("cannot write {}: {error}", path.display())))?;
    }
    let mut tests = checkout.cargo_for_tests("test", None);
    execute(tests.args(["--test", "processes", "reference::"]).env("PURLIN_WRITE_DOCS", "1"))
}

/// Lists the pages that differ from what [`write`] would produce.
pub(crate) fn outdated(checkout: &Checkout) -> Result<Vec<String>, Failure> {
    Ok(pages(checkout)?
        .into_iter()
        .filter(|(path, text)| read(path).ok().as_ref() != Some(text))
        .map(|(path, _)| path)
        .chain(crates::missing_links(checkout))
        .map(|path| format!("{} is out of date: run `cargo xtask docs`", path.display()))
        .collect())
}

fn pages(checkout: &Checkout) -> Result<Vec<(PathBuf, String)>, Failure> {
    let mut pages = guarantees::pages(checkout)?;
    pages.extend(crates::readmes(checkout));
    for path in files_below(&checkout.root.join("docs/guide"), "md")? {
        let text = expand_includes(&read(&path)?, |file| checkout.read(file))?;
        pages.push((path, text));
    }
    Ok(pages)
}

/// Replaces the code block after each [`INCLUDE`] comment with the file, without its header.
fn expand_includes(
    page: &str,
    read: impl Fn(&str) -> Result<String, Failure>,
) -> Result<String, Failure> {
    let mut text = String::new();
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        text.extend([line, "\n"]);
        let Some(file) = line.strip_prefix(INCLUDE).and_then(|it| it.strip_suffix(" -->")) else {
            continue;
        };
        if lines.next() != Some("```rust") || !lines.any(|line| line == "```") {
            return Err(Failure(format!("`{line}` must be followed by a Rust code block")));
        }
        let source = read(file)?;
        let code = source.lines().skip_while(|line| {
            line.is_empty() || line.starts_with("//!") || line.starts_with("#![")
        });
        text.extend(["```rust"].into_iter().chain(code).chain(["```"]).flat_map(|it| [it, "\n"]));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expand(page: &str) -> Result<String, Failure> {
        expand_includes(page, |_| Ok("//! About.\n\nfn new() {}\n".to_owned()))
    }

    #[test]
    fn an_include_replaces_only_its_code_block() {
        let page = "before\n<!-- include a.rs -->\n```rust\nfn old() {}\n```\nafter\n";
        assert_eq!(expand(page).unwrap(), page.replace("old", "new"));
    }

    #[test]
    fn an_include_without_a_code_block_is_refused() {
        assert!(expand("<!-- include a.rs -->\ntext\n").is_err());
    }
}
