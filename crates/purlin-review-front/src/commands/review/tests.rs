use purlin_command::output::memory;
use purlin_review::{ClusterFacts, MemberFacts, Records};

use super::*;

fn report_with_a_down_member() -> Report {
    let (mut facts, mut member) = (ClusterFacts::default(), MemberFacts::default());
    member.name = "n2".to_owned();
    (facts.members, facts.records) = (vec![member], Some(Records::default()));
    purlin_review::review(&facts)
}

#[test]
fn the_text_report_starts_with_missing_members_and_failures() {
    let (mut output, written) = memory::output(OutputForm::Text, false);
    print::report(&report_with_a_down_member(), 2, false, &mut output).unwrap();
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
    let count = |level| {
        report.problems().filter(|it| FailOn::is_reached_by(level, it.outcome, it.severity)).count()
    };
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
