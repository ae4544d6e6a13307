//! Checks that the commands and settings in the catalogue of checks exist.

use purlin::{
    config::{Key, Sources},
    review::Check,
};

use super::{parse, parser};

/// Returns the text between backticks in all fixes and methods, with example values.
fn code_in_catalogue() -> Vec<String> {
    let mut code = Vec::new();
    for check in Check::all() {
        let count = if check.id == "QUEUE-003" { "33554432" } else { "5" };
        let values =
            [("count", count), ("key", "limits.peers_max"), ("value", "9"), ("node", "n2")];
        let text = check.fix_with(&values.map(|(name, value)| (name, value.to_owned())))
            + check.measured.unwrap_or_default();
        code.extend(text.split('`').skip(1).step_by(2).map(str::to_owned));
    }
    code
}

#[test]
fn every_command_in_the_catalogue_parses() {
    let (mut commands, mut parser) = (code_in_catalogue(), parser().command());
    commands.retain(|code| code.starts_with("purlin "));
    assert!(commands.len() > 40);
    commands.retain(|line| parser.try_get_matches_from_mut(line.split(' ')).is_err());
    assert_eq!(commands, [""; 0]);
}

#[test]
fn every_setting_in_the_catalogue_loads() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for code in code_in_catalogue() {
        if code.contains(" = ") {
            std::fs::write(&file, format!("node.name = 'n1'\n{code}")).unwrap();
            Sources::new().file(&file).load().unwrap_or_else(|error| panic!("{code}: {error}"));
        } else if code.contains('.') && !code.contains(' ') {
            assert!(Key::all().iter().any(|key| key.path() == code), "{code} is not a key");
        }
    }
}

#[test]
fn only_the_report_has_the_additional_formats() {
    let parses = |line| parse(&format!("purlin --output sarif {line}")).is_ok();
    assert_eq!(["review", "review history", "status"].map(parses), [true, false, false]);
}
