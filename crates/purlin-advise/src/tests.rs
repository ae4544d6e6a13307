//! Tests of the advice as a whole.

mod input;
mod sweep;

use std::{fs, path::Path};

use crate::{Answers, Observation, Report, Rule, Section, sizing};

fn read(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
}

/// Advises on space-separated `KEY=VALUE` answers and `NAME:...` data sets.
fn advise(line: &str) -> Report {
    let mut answers = Answers::default();
    for word in line.split(' ') {
        match word.split_once('=') {
            Some((key, value)) if !word.contains(':') => answers.set(None, key, value).unwrap(),
            _ => answers.set_data(word).unwrap(),
        }
    }
    answers.advise()
}

fn ids(report: &Report, section: Section) -> Vec<&'static str> {
    report.recommendations.iter().filter(|it| it.section == section).map(|it| it.rule).collect()
}

/// `PURLIN_WRITE_DOCS` rewrites the texts, but not the conclusions that are listed here.
#[test]
fn twelve_scenarios_get_their_recorded_advice() {
    for (name, level, nodes, contradictions) in [
        ("single-node", 0, 1, 0),
        ("stateless-api", 1, 8, 0),
        ("order-saga", 1, 6, 0),
        ("device-fleet", 1, 122, 0),
        ("chat", 2, 4, 0),
        ("game-rooms", 2, 4, 0),
        ("ticket-sales", 3, 3, 0),
        ("scheduler-on-etcd", 3, 2, 0),
        ("two-voters", 3, 3, 2),
        ("impossible-stock", 3, 3, 3),
        ("global-carts", 4, 5, 0),
        ("catalogue-cache", 4, 7, 0),
    ] {
        let answers = Answers::from_toml(&read(&format!("scenarios/{name}.toml"))).unwrap();
        let report = Report { path: Vec::new(), ..answers.advise() };
        let (file, text) = (format!("scenarios/{name}.txt"), report.to_text());
        if std::env::var_os("PURLIN_WRITE_DOCS").is_some() {
            fs::write(Path::new(env!("CARGO_MANIFEST_DIR")).join(&file), &text).unwrap();
        }
        let found = (report.level, report.nodes, ids(&report, Section::Contradiction).len());
        assert_eq!(found, (level, nodes, contradictions), "{name}:\n{text}");
        assert!(read(&file) == text, "{file} differs; PURLIN_WRITE_DOCS=1 rewrites it:\n{text}");
    }
}

#[test]
fn each_contradiction_is_reported_only_past_its_boundary() {
    for (possible, change, rule) in [
        ("nodes=2 survive=node", "nodes=1", "CONFLICT-001"),
        ("nodes=3 load=20,000", "load=20,001", "CONFLICT-005"),
        ("a:consistency=strong,partition=read", "a:partition=write", "CONFLICT-009"),
        ("regions=3 a:consistency=strong,latency=200ms", "a:latency=79ms", "CONFLICT-011"),
        ("survive=node voters=3 a", "voters=2", "CONFLICT-015"),
        ("regions=3 a:latency=161ms", "a:latency=159ms", "CONFLICT-019"),
        ("zones=3 a", "zones=2", "CONFLICT-016"),
    ] {
        assert!(!advise(possible).has_contradictions(), "{possible}");
        assert_eq!(ids(&advise(&format!("{possible} {change}")), Section::Contradiction), [rule]);
    }
}

#[test]
fn data_sets_share_the_capacity_of_a_store() {
    assert!(
        ids(&advise("nodes=3 a:size=200MB b:size=50MB"), Section::Design).contains(&"LADDER-041")
    );
    let design = ids(&advise("nodes=3 a:size=200MB b:size=90MB"), Section::Design);
    assert!(design.contains(&"LADDER-042") && design.contains(&"LADDER-045"), "{design:?}");
}

#[test]
fn tables_are_advised_only_without_a_database_and_without_joins() {
    for base in ["a:size=5GB", "nodes=3 a:size=5GB"] {
        assert!(advise(base).features.contains(&"tables"), "{base}");
        for change in ["infrastructure=postgres", "a:queries=sql", "b:queries=sql", "a:size=1TB"] {
            let report = advise(&format!("{base} {change}"));
            assert!(!report.features.contains(&"tables"), "{base} {change}");
        }
    }
}

#[test]
fn a_database_that_one_data_set_needs_also_takes_the_others() {
    assert_eq!(advise("nodes=3 a:size=1MB b:size=1TB").level, 1);
    assert_eq!(advise("nodes=3 a:size=1TB b:size=1MB").level, 1);
}

#[test]
fn the_path_shows_the_values_that_ruled_out_a_branch() {
    let text = advise("nodes=3 a:writes=20k").to_text();
    assert!(text.contains("no  raft-size (10 MB) > raft-size-max (256 MiB)"), "{text}");
    assert!(text.contains("yes raft-writes (20,000/s) > raft-writes-max (15,000/s)"), "{text}");
}

#[test]
fn an_unknown_rule_id_gets_the_nearest_match() {
    assert!(Rule::describe("ladder_001").unwrap().contains("nodes-needed = 1"));
    assert!(Rule::describe("LADER-001").unwrap_err().0.ends_with("did you mean LADDER-001?"));
}

#[test]
fn a_cluster_steps_down_only_if_all_members_report() {
    let used = vec!["names".to_owned()];
    let whole = Observation { nodes: 3, voters: 3, used, ..Observation::default() };
    assert!(whole.advise().to_text().contains("but level 2 is enough"));
    assert!(ids(&Observation { unanswered: 1, ..whole }.advise(), Section::StepDown).is_empty());
}

/// The ranges are wide, because figures differ by up to a factor of two between runs.
#[test]
fn the_thresholds_follow_the_published_figures() {
    let page = read("../../docs/benchmarks.md");
    let figure = |row: &str, column: usize| -> f64 {
        let line = page.lines().find(|line| line.starts_with(&format!("| `{row}` |"))).unwrap();
        let cell = line.split('|').nth(column + 1).unwrap();
        cell.split_whitespace().next().unwrap().replace(',', "").parse().unwrap()
    };
    let limit = |name| sizing::THRESHOLDS.iter().find(|it| it.0 == name).unwrap().1;
    for (threshold, expected) in [
        (limit("raft-writes-max"), figure("raft-write-64-ra", 1) / 2.0),
        (limit("tables-writes-max"), figure("tables-bank-rate", 1) / 2.0),
        (
            limit("etcd-writes-max"),
            figure("raft-write-64-etcd", 1) / figure("raft-write-64-etcd", 3) / 2.0,
        ),
        // These two rows are the milliseconds for 10,000 writes.
        (limit("crdt-writes-max"), 1e7 / figure("crdt-converge-time", 1) / 2.0),
        (limit("presence-writes-max"), 1e7 / figure("presence-10k", 1) / 2.0),
        (limit("remote-calls-max"), figure("remote-call-64-erlang", 1) / 2.0),
        (limit("raft-write-time"), 1e6 / figure("raft-write-1-ra", 1)),
        (sizing::VALUE_BYTES, figure("crdt-memory", 1)),
        (sizing::CHILD_BYTES, figure("supervisor-memory", 1)),
    ] {
        let ratio = threshold as f64 / expected;
        assert!((0.4..2.0).contains(&ratio), "change {threshold} in sizing.rs to {expected:.0}");
    }
    let page = read("../../docs/operations/sizing.md");
    let phrases = ["{raft-entries-max} keys or {raft-size-max}", "its value | {crdt-entries-max}"];
    for phrase in phrases.map(|phrase| sizing::thresholds().fill(phrase)) {
        assert!(page.contains(&phrase), "{phrase}");
    }
}
