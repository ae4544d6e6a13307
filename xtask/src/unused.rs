//! Finds dependencies that no source file names. They only add build time and risk.
//!
//! Rust's own lint sees one target at a time and cannot distinguish test dependencies from library
//! dependencies. This check searches for the crate's name as a word, so it may miss some unused
//! ones.

use std::collections::BTreeMap;
use std::path::Path;

use cargo_metadata::{Dependency, DependencyKind, Package};

use crate::checkout::{Checkout, Failure};
use crate::docs::{files_below, read};

/// Libraries whose crate name differs from their package's by more than dashes.
const RENAMED: &[(&str, &str)] = &[("md-5", "md5"), ("rustls-webpki", "webpki")];

/// Prints that every dependency is used, or fails naming each that is not.
pub(crate) fn run(checkout: &Checkout) -> Result<(), Failure> {
    let unused = unused(checkout)?;
    if unused.is_empty() {
        println!("every direct dependency is named by a source file");
        Ok(())
    } else {
        Err(Failure::list("dependencies that no source file names:", &unused))
    }
}

fn unused(checkout: &Checkout) -> Result<Vec<String>, Failure> {
    let renamed: BTreeMap<&str, &str> = RENAMED.iter().copied().collect();
    let mut found = Vec::new();
    for package in checkout.packages_with_code() {
        let sources = Sources::of(package)?;
        for dependency in &package.dependencies {
            let name = dependency.rename.as_ref().unwrap_or(&dependency.name);
            let word = renamed
                .get(name.as_str())
                .map_or_else(|| name.replace('-', "_"), |&crate_name| crate_name.to_owned());
            // A dependency is repeated as a dev-dependency to enable additional features.
            let twice = dependency.kind == DependencyKind::Development
                && package.dependencies.iter().any(|other| is_the_same(other, dependency));
            if !twice && !has_word(sources.seen_by(dependency.kind), &word) {
                found.push(format!("{}: {}", package.name, dependency.name));
            }
        }
    }
    Ok(found)
}

fn is_the_same(other: &Dependency, dependency: &Dependency) -> bool {
    other.name == dependency.name && other.kind == DependencyKind::Normal
}

/// The text of a package's Rust files.
struct Sources {
    library: String,
    all: String,
}

impl Sources {
    fn of(package: &Package) -> Result<Self, Failure> {
        let root = package.manifest_path.as_std_path().parent().expect("a manifest has a folder");
        Ok(Self { library: text_below(&root.join("src"))?, all: text_below(root)? })
    }

    fn seen_by(&self, kind: DependencyKind) -> &str {
        if kind == DependencyKind::Normal { &self.library } else { &self.all }
    }
}

/// Concatenates the Rust files below `folder`, and the files that they include with `#[path]`.
fn text_below(folder: &Path) -> Result<String, Failure> {
    let mut all = String::new();
    for file in files_below(folder, "rs")? {
        let text = read(&file)?;
        for path in text.lines().filter_map(|line| line.strip_prefix("#[path = \"")) {
            let path = file.with_file_name(path.trim_end_matches("\"]"));
            // The path of an inline module is a folder.
            all += &if path.is_dir() { text_below(&path)? } else { read(&path)? };
        }
        all += &text;
    }
    Ok(all)
}

/// Whether `word` occurs in `text` and is not a part of a longer one.
pub(crate) fn has_word(text: &str, word: &str) -> bool {
    let continues = |c: char| c.is_alphanumeric() || c == '_';
    text.match_indices(word).any(|(at, _)| {
        !text[..at].ends_with(continues) && !text[at + word.len()..].starts_with(continues)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_direct_dependency_is_named_by_a_source_file() {
        assert_eq!(unused(&Checkout::find().unwrap()).unwrap(), Vec::<String>::new());
    }

    #[test]
    fn a_part_of_a_longer_word_is_not_the_word() {
        assert!(has_word("use serde::Serialize;", "serde"));
        assert!(!has_word("use serde_json::Value;", "serde"));
        assert!(!has_word("use my_serde::Value;", "serde"));
    }
}
