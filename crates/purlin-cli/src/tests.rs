//! Tests that need the commands of all fronts.

mod advise;
mod review;

use std::{ffi::OsString, path::Path};

use purlin_command::Global;

use crate::{commands, node::Extensions, parser::Parser};

pub(crate) fn parser() -> Parser {
    Parser::new(commands::built_in(Extensions::default()))
}

/// Parses a command line whose words are separated by spaces.
pub(crate) fn parse(line: &str) -> Result<Global, clap::Error> {
    Ok(parser().parse(line.split(' ').map(OsString::from))?.global)
}

#[test]
fn no_command_spells_out_a_path_of_the_api() {
    let (prefix, mut found) = (["/v", "1/"].concat(), Vec::new());
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut paths = vec![crates.join("purlin-cli/src"), crates.join("purlin-command/src")];
    let all = crates.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let fronts = all.filter(|path| path.to_string_lossy().ends_with("-front"));
    let commands = fronts.flat_map(|it| [it.join("src/commands.rs"), it.join("src/commands")]);
    paths.extend(commands.filter(|path| path.exists()));
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
            continue;
        }
        let text = std::fs::read_to_string(&path).unwrap();
        let code = text.lines().map(str::trim).filter(|line| !line.starts_with("//"));
        let with_path = code.filter(|line| line.contains(&prefix));
        found.extend(with_path.map(|line| format!("{}: {line}", path.display())));
    }
    assert!(found.is_empty(), "call an endpoint of purlin-api instead: {found:#?}");
}
