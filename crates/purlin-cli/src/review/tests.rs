use purlin::{
    config::{Key, Sources},
    review::{ClusterFacts, MemberFacts, Records},
};

use super::*;
use crate::{args, output::memory};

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
    let (mut commands, mut parser) = (code_in_catalogue(), args::command());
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

fn report_with_a_down_member() -> Report {
    let (mut facts, mut member) = (ClusterFacts::default(), MemberFacts::default());
    member.name = "n2".to_owned();
    (facts.members, facts.records) = (vec![member], Some(Records::default()));
    purlin::review::review(&facts)
}

#[test]
fn the_text_report_starts_with_missing_members_and_failures() {
    let (mut output, written) = memory::output(OutputForm::Text, false);
    print::report(&report_with_a_down_member(), false, &mut output).unwrap();
    output.flush().unwrap();
    let text = written.out();
    let labels: Vec<_> = text.lines().filter_map(|line| line.split_whitespace().next()).collect();
    let expected = "cluster missing checks FAIL found impact fix issues issues skipped";
    assert!(labels.join(" ").starts_with(expected), "{text}");
    assert!(text.contains("`purlin forget n2`"), "{text}");
}

#[test]
fn fail_on_selects_problems_by_outcome_or_severity() {
    use FailOn::{Critical, Fail, High, Issues, Medium, Never};
    let report = report_with_a_down_member();
    let count = |level| report.problems().filter(|problem| reaches(problem, level)).count();
    assert_eq!([Fail, Issues, Medium, High, Critical, Never].map(count), [1, 3, 3, 2, 0, 0]);
}

#[test]
fn since_takes_an_age_or_a_past_date() {
    let since = |text| parse_since(text, parse_date("2027-01-08").unwrap()).ok();
    for text in ["7d", "1w", "168h", "2027-01-01"] {
        assert_eq!(since(text), parse_date("2027-01-01"), "{text}");
    }
    assert_eq!(["7", "-1d", "2027-01-09", "99999999999999999d"].map(since), [None; 4]);
}

#[test]
fn only_the_report_has_the_additional_formats() {
    let parses = |line| {
        args::parse(format!("purlin --output sarif {line}").split(' ').map(Into::into)).is_ok()
    };
    assert_eq!(["review", "review history", "status"].map(parses), [true, false, false]);
}
