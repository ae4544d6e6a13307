//! Checks the commands in README.md, the tour and the operations pages against the binary's help.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

/// Every `purlin …` in a code block uses only commands and flags listed in the help.
#[test]
fn every_documented_command_exists() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let text: String = [".", "docs", "docs/operations", "docs/operations/alarms"]
        .iter()
        .flat_map(|folder| std::fs::read_dir(root.join(folder)).unwrap())
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "md"))
        .map(|path| std::fs::read_to_string(path).unwrap())
        .collect();
    let commands = commands(&text);
    assert!(!commands.is_empty(), "README.md shows no command");
    let known = RefCell::new(BTreeMap::new());
    let help = |path: &[&str]| {
        known.borrow_mut().entry(path.join(" ")).or_insert_with(|| help(path)).clone()
    };
    let wrong: Vec<String> = commands.iter().flat_map(|command| problems(command, help)).collect();
    assert_eq!(wrong, Vec::<String>::new());
}

#[test]
fn unknown_commands_or_flags_are_reported() {
    let help = |path: &[&str]| match path {
        [] => "Commands:\n  up    start\n  cert  keys\n\nOptions:\n  -h, --help\n".to_owned(),
        ["cert"] => "Commands:\n  issue  one\n\nOptions:\n  -h, --help\n".to_owned(),
        _ => "Options:\n      --nodes <N>\n".to_owned(),
    };
    assert_eq!(problems("up --nodes 3", help), Vec::<String>::new());
    assert_eq!(problems("cert issue n1", help), Vec::<String>::new());
    assert_eq!(problems("upp", help).len(), 1);
    assert_eq!(problems("cert isue n1", help).len(), 1);
    assert_eq!(problems("up --node 3", help).len(), 1);
}

#[test]
fn commands_are_found_anywhere_in_a_shell_line() {
    let text = "`purlin no` \n```sh\n$ cat f | purlin pub feed -   # all of it\n\
                cargo run --release -- up\nnot a command\n```\n";
    assert_eq!(commands(text), ["pub feed -", "up"]);
}

/// The arguments of every invocation of the binary in fenced code.
fn commands(text: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut fenced = false;
    for line in text.lines() {
        if line.starts_with("```") {
            fenced = !fenced;
        } else if fenced {
            let code = line.split(" #").next().unwrap_or_default();
            for part in code.split(['|', ';']).flat_map(|part| part.split("&&")) {
                let part = part.trim().trim_start_matches("$ ");
                let arguments = part
                    .strip_prefix("purlin ")
                    .or_else(|| part.strip_prefix("target/release/purlin "))
                    .or_else(|| part.strip_prefix("target/quick/purlin "))
                    .or_else(|| part.strip_prefix("cargo run --profile quick -- "))
                    .or_else(|| part.strip_prefix("cargo run --release -- "));
                // `purlin = …` is a dependency in a manifest.
                if let Some(arguments) = arguments.filter(|it| !it.starts_with('=')) {
                    found.push(arguments.trim().to_owned());
                }
            }
        }
    }
    found
}

/// Returns a message for each subcommand or flag of `command` that the help does not list.
fn problems(command: &str, help: impl Fn(&[&str]) -> String) -> Vec<String> {
    let words: Vec<&str> = command.split_whitespace().collect();
    let mut path: Vec<&str> = Vec::new();
    for word in &words {
        let known = subcommands(&help(&path));
        if known.iter().any(|name| name == word) {
            path.push(word);
        } else if known.is_empty() || word.starts_with('-') {
            break;
        } else {
            return vec![format!("`purlin {command}`: {word} is not a command")];
        }
    }
    let flags = flags(&help(&path));
    words
        .iter()
        .filter(|word| word.starts_with("--") && word.len() > 2)
        .map(|word| word.split('=').next().unwrap_or(word))
        .filter(|flag| !flags.contains(*flag))
        .map(|flag| format!("`purlin {command}`: no option {flag}"))
        .collect()
}

/// The commands in a help text, in order.
pub(crate) fn subcommands(help: &str) -> Vec<String> {
    groups(help).into_iter().flat_map(|(_, names)| names).collect()
}

/// Each heading that lists commands in a help text, with those commands.
pub(crate) fn groups(help: &str) -> Vec<(&str, Vec<String>)> {
    let blocks = help.split("\n\n").filter_map(|block| block.split_once(":\n"));
    let is_group = |heading: &str| {
        heading == "Commands"
            || heading.strip_suffix(" commands").is_some_and(|it| !it.contains(' '))
    };
    let names = |list: &str| {
        let entries = list.lines().filter(|line| !line.starts_with("   "));
        entries.filter_map(|line| line.split_whitespace().next()).map(str::to_owned).collect()
    };
    blocks
        .filter(|(heading, _)| is_group(heading))
        .map(|(heading, list)| (heading, names(list)))
        .collect()
}

/// Every long option a help text names.
fn flags(help: &str) -> BTreeSet<String> {
    help.split(|c: char| c.is_whitespace() || ",[]=".contains(c))
        .filter(|word| word.starts_with("--"))
        .map(str::to_owned)
        .collect()
}

pub(crate) fn help(path: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_purlin"))
        .args(path)
        .arg("--help")
        // Help shows the values of variables, and wraps at `COLUMNS`.
        .env_clear()
        .output()
        .expect("the purlin binary");
    assert!(output.status.success(), "purlin {path:?} --help failed");
    String::from_utf8(output.stdout).expect("help is text")
}
