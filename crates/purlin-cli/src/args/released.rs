//! Checks that the commands and arguments of earlier releases are still accepted.

use std::collections::BTreeSet;

use clap::Command;

use crate::tests::parser;

/// Collects one line per command, argument and alias, such as `kv put --ttl` or `kv put <KEY>`.
fn accepted(command: &Command, path: &str, into: &mut BTreeSet<String>) {
    for argument in command.get_arguments() {
        if let Some(long) = argument.get_long() {
            into.insert(format!("{path} --{long}"));
        }
        for alias in argument.get_all_aliases().unwrap_or_default() {
            into.insert(format!("{path} --{alias}"));
        }
        for short in argument.get_short_and_visible_aliases().unwrap_or_default() {
            into.insert(format!("{path} -{short}"));
        }
        if argument.is_positional() {
            into.insert(format!("{path} <{}>", argument.get_id().as_str().to_uppercase()));
        }
        for value in argument.get_possible_values() {
            for name in value.get_name_and_aliases() {
                into.insert(format!("{path} {} {name}", argument.get_id()));
            }
        }
    }
    for inner in command.get_subcommands() {
        for name in std::iter::once(inner.get_name()).chain(inner.get_all_aliases()) {
            let path = format!("{path} {name}");
            into.insert(path.clone());
            accepted(inner, &path, into);
        }
    }
}

/// `released.txt` dates from the first release. Add a line when a release adds a command or an
/// argument. Never remove a line.
#[test]
fn the_command_line_accepts_everything_that_a_release_accepted() {
    let mut now = BTreeSet::new();
    accepted(&parser().command(), "purlin", &mut now);
    let released = include_str!("released.txt").lines();
    let missing: Vec<_> = released.filter(|line| !now.contains(*line)).collect();
    assert!(missing.is_empty(), "no longer accepted: {missing:#?}");
}
