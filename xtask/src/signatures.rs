//! Checks that every released public item still exists with its signature.
//!
//! [`listing`] turns rustdoc's JSON into facts about each public path, and [`render`] writes their types.
//! [`RELEASED`] holds the facts of all releases. Items that a release has hidden from rustdoc are not
//! recorded. An item that is hidden later is still checked.

mod listing;
mod render;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;

use self::listing::Purpose;
use crate::checkout::{Checkout, Failure};

const RELEASED: &str = "xtask/src/released/signatures.txt";
/// Released facts that have changed without breaking a program. It has the same format.
const CHANGED: &str = "xtask/src/released/signatures-changed.txt";
const HEADER: &str = "# The public items of all releases. `cargo xtask freeze` adds to this file. Never remove a line.\n";

/// The facts about each public path, such as a method's signature or an implemented trait.
type Facts = BTreeMap<String, BTreeSet<String>>;

/// The source of the signatures.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Reads rustdoc's JSON from this folder, such as target/doc of an earlier release.
    #[arg(long, value_name = "DIR")]
    json: Option<PathBuf>,
}

/// Adds the present public items to the released ones.
pub(crate) fn freeze(checkout: &Checkout, options: &Options) -> Result<(), Failure> {
    if options.json.is_none() {
        crate::lints::rustdoc(checkout)?;
    }
    let folder = options.json.clone().unwrap_or_else(|| checkout.target().join("doc"));
    let mut released = parse(&checkout.read(RELEASED)?);
    for (path, facts) in listing::of(&load(checkout, &folder)?, Purpose::Record) {
        released.entry(path).or_default().extend(facts);
    }
    fs::write(checkout.root.join(RELEASED), HEADER.to_owned() + &write(&released))
        .map_err(|error| Failure(format!("cannot write {RELEASED}: {error}")))?;
    println!("{RELEASED} has {} public paths", released.len());
    Ok(())
}

/// Returns the reason if this toolchain's JSON cannot be read. Needs the step `rustdoc`.
pub(crate) fn unsupported(checkout: &Checkout) -> Option<String> {
    let text = crate::docs::read(&checkout.target().join("doc/purlin_core.json")).ok()?;
    let known = rustdoc_types::FORMAT_VERSION;
    (!text.contains(&format!("\"format_version\":{known}"))).then(|| {
        let rust = env!("CARGO_PKG_RUST_VERSION");
        format!("released signatures: they need rustdoc's JSON format {known}, as in Rust {rust}")
    })
}

/// Fails with each released fact that no longer holds. Needs the step `rustdoc`.
pub(crate) fn check(checkout: &Checkout) -> Result<(), Failure> {
    let mut present = listing::of(&load(checkout, &checkout.target().join("doc"))?, Purpose::Check);
    for (path, facts) in parse(&checkout.read(CHANGED)?) {
        present.entry(path).or_default().extend(facts);
    }
    let released = parse(&checkout.read(RELEASED)?);
    let broken = missing(&released, &present);
    if broken.is_empty() {
        println!("all {} released public paths keep their signatures", released.len());
        return Ok(());
    }
    Err(Failure(format!(
        "these released items are missing or have changed:\n{}\
         Restore them. If no program can break, add them to {CHANGED} with the reason.",
        write(&broken)
    )))
}

fn missing(released: &Facts, present: &Facts) -> Facts {
    let none = BTreeSet::new();
    let lacking = released
        .iter()
        .map(|(path, facts)| (path.clone(), facts - present.get(path).unwrap_or(&none)));
    lacking.filter(|(_, facts)| !facts.is_empty()).collect()
}

/// Reads the JSON of each published crate that has one, by the name of the crate.
fn load(checkout: &Checkout, folder: &Path) -> Result<listing::Crates, Failure> {
    let mut crates = BTreeMap::new();
    for name in crate::crates::published(checkout).map(|it| it.name.replace('-', "_")) {
        let file = folder.join(format!("{name}.json"));
        if file.exists() {
            let parsed = serde_json::from_str(&crate::docs::read(&file)?);
            crates
                .insert(name, parsed.map_err(|why| Failure(format!("{}: {why}", file.display())))?);
        }
    }
    if crates.is_empty() {
        return Err(Failure(format!("{} has no JSON of rustdoc", folder.display())));
    }
    Ok(crates)
}

/// Writes each path on a line, and its facts indented below it. Implemented traits share a line.
fn write(all: &Facts) -> String {
    let mut text = String::new();
    for (path, facts) in all {
        let traits: Vec<&str> = facts.iter().filter_map(|it| it.strip_prefix("impl ")).collect();
        let traits = (!traits.is_empty()).then(|| format!("impl {}", traits.join("; ")));
        text.extend([path, "\n"]);
        for fact in facts.iter().filter(|it| !it.starts_with("impl ")).chain(&traits) {
            text.extend([" ", fact, "\n"]);
        }
    }
    text
}

fn parse(text: &str) -> Facts {
    let (mut all, mut path) = (Facts::new(), "");
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if !line.starts_with(' ') {
            path = line;
            continue;
        }
        let facts = all.entry(path.to_owned()).or_default();
        match line.trim().strip_prefix("impl ") {
            Some(traits) => facts.extend(traits.split("; ").map(|it| format!("impl {it}"))),
            None => facts.extend([line.trim().to_owned()]),
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Returns the facts of a crate with this source, or `None` if rustdoc writes another format.
    fn facts_of(source: &str, purpose: Purpose) -> Option<Facts> {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("a.rs"), source).unwrap();
        let mut rustdoc = Command::new(Checkout::find().unwrap().root.join("xtask/rustdoc"));
        rustdoc.current_dir(&folder).args(["--edition=2024", "--crate-type=lib", "a.rs"]);
        crate::checkout::capture(&mut rustdoc).unwrap();
        let json = fs::read_to_string(folder.path().join("doc/a.json")).unwrap();
        let is_known =
            json.contains(&format!("\"format_version\":{}", rustdoc_types::FORMAT_VERSION));
        let parsed = is_known.then(|| serde_json::from_str(&json).unwrap())?;
        Some(listing::of(&BTreeMap::from([("a".to_owned(), parsed)]), purpose))
    }

    fn assert_breaks(expected: bool, cases: &[(&str, &str)]) {
        for (old, new) in cases {
            let both = facts_of(old, Purpose::Record).zip(facts_of(new, Purpose::Check));
            // The step `signatures` reports such a toolchain as NOT CHECKED.
            let Some((released, present)) = both else { return };
            let broken = missing(&parse(&write(&released)), &present);
            assert_eq!(!broken.is_empty(), expected, "{old} -> {new}: {broken:?}");
        }
    }

    #[test]
    fn a_change_that_can_break_a_program_is_found() {
        assert_breaks(
            true,
            &[
                ("pub fn f(_: u32) {}", "pub fn f(_: u64) {}"),
                ("pub mod m { pub fn f() {} }", "pub mod m {}"),
                ("pub enum E { A }", "pub enum E { A, B }"),
                ("pub struct S { pub a: u8 }", "pub struct S { pub a: u8, pub b: u8 }"),
                ("pub trait T {}", "pub trait T { fn f(); }"),
                ("pub struct S(u8);", "pub struct S(std::rc::Rc<u8>);"),
                ("#[derive(Clone)] pub struct S;", "pub struct S;"),
                (
                    "pub struct S; impl S { pub fn f<T>(_: T) {} }",
                    "pub struct S; impl S { pub fn f<T: Send>(_: T) {} }",
                ),
            ],
        );
    }

    #[test]
    fn an_addition_a_move_or_a_change_of_a_hidden_item_passes() {
        assert_breaks(
            false,
            &[
                ("#[non_exhaustive] pub enum E { A }", "#[non_exhaustive] pub enum E { A, B }"),
                ("pub trait T {}", "pub trait T { fn f(&self) {} }"),
                (
                    "pub struct S; pub fn f(_: S) {}",
                    "mod m { pub struct S; pub fn f(_: S) {} } pub use m::*;",
                ),
                ("pub fn f(a: u8) {}", "#[doc(hidden)] pub fn f(b: u8) {}"),
                ("#[doc(hidden)] pub fn f() {}", ""),
            ],
        );
    }
}
