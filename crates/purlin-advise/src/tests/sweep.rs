//! Properties of the rules, checked on seeded random answers.

use std::{collections::BTreeSet, sync::LazyLock};

use purlin_core::Rng;

use super::{advise, ids};
use crate::{
    Answers, DATA_QUESTIONS, Observation, Question, Report, SERVICE_QUESTIONS, Section,
    facts::comparisons, observation::CAPABILITIES, question::Form, rule::TREES, rules, sizing,
    value::Unit,
};

/// Requirements that random answers rarely combine.
const RARE: &[&str] = &[
    "nodes=3 a:kind=flags,history=audit",
    "infrastructure=nats a:kind=queue,history=replay",
    "nodes=3 infrastructure=nats,kafka,redis a:kind=broadcast b:kind=queue c:kind=cache",
    "nodes=3 a:kind=locks,entries=200k",
    "nodes=3 a:kind=presence,writes=1M b:kind=processes,writes=1M",
    "nodes=9 a:kind=cache,size=4GB b:kind=cache,size=1TB",
    "nodes=3 a:kind=set,entries=3M b:kind=set,writes=1M",
    "nodes=3 infrastructure=etcd leader=exclusive transactions=local a",
    "nodes=3 infrastructure=k8s leader=best-effort",
    "nodes=3 transactions=local a:kind=text",
    "nodes=3 a:kind=processes,consistency=strong,partition=read",
    "regions=2 survive=region a",
    "zones=2 a",
    "zones=2 infrastructure=postgres a:kind=locks",
    "regions=2 survive=region a:kind=jobs",
    "regions=2 survive=region a:kind=queue",
    "a:kind=jobs",
    "infrastructure=nats a:kind=queue",
    "nodes=3 infrastructure=kafka a:kind=queue b:kind=locks",
    "regions=3 voters=4 leader=exclusive a:latency=100ms b:kind=locks",
    "load=20k survive=none a",
    "nodes=3 a b:kind=counter c:kind=flags d:kind=set e:partition=write",
    "nodes=3 a:writes=1M",
    "nodes=3 a:entries=2M",
    "nodes=3 a:kind=locks,entries=2M",
    "nodes=3 a:size=1TB",
    "nodes=3 transactions=local a:size=5GB b",
    "nodes=3 memory=512MiB a:size=260MB,entries=1M",
    "nodes=3 a:queries=sql,partition=write",
    "a:size=1TB",
    "infrastructure=postgres a",
    "nodes=3 memory=1MB a",
    "nodes=3 a:kind=cache",
    "zones=1 survive=zone",
    "regions=1 survive=region",
    "a:kind=presence,size=1TB",
];

static REPORTS: LazyLock<Vec<Report>> = LazyLock::new(|| {
    let mut rng = Rng::from_seed(1);
    let mut reports: Vec<_> = RARE.iter().map(|line| advise(line)).collect();
    reports.extend((0..500).map(|_| random_answers(&mut rng).advise()));
    reports.extend((0..60).map(|_| random_cluster(&mut rng).advise()));
    reports
});

fn random_answer(question: &Question, rng: &mut Rng) -> &'static str {
    let samples: &[_] = match question.form {
        Form::OneOf(choices) | Form::AnyOf(choices) => return choices[rng.below(choices.len())].0,
        Form::Number(Unit::Count, _, ..=100_000) => &["1", "2", "3", "4", "7"],
        Form::Number(Unit::Count, ..) => &["1", "3M", "1,000,000M"],
        Form::Number(Unit::PerSecond, ..) => &["1", "2k", "20k", "1000M"],
        Form::Number(Unit::Micros, ..) => &["1us", "5ms", "100ms"],
        Form::Number(Unit::Bytes, ..) => &["1B", "4GB", "1024TiB"],
    };
    samples[rng.below(samples.len())]
}

fn random_answers(rng: &mut Rng) -> Answers {
    let mut answers = Answers::default();
    let scopes =
        [(None, SERVICE_QUESTIONS), (Some("a"), DATA_QUESTIONS), (Some("b"), DATA_QUESTIONS)];
    for (data, questions) in &scopes[..=rng.below(3)] {
        for question in *questions {
            if rng.chance(if matches!(question.form, Form::Number(..)) { 0.25 } else { 0.6 }) {
                answers.set(*data, question.id, random_answer(question, rng)).unwrap();
            }
        }
    }
    answers
}

fn random_cluster(rng: &mut Rng) -> Observation {
    let used = CAPABILITIES.into_iter().filter(|_| rng.chance(0.3)).map(str::to_owned).collect();
    let mut pick = |samples: [u64; 3]| samples[rng.below(3)];
    Observation {
        nodes: pick([1, 7, 200]),
        unanswered: pick([0, 0, 1]),
        regions: pick([0, 1, 3]),
        round_trip_us: Some(pick([0, 200, 90_000])),
        voters: pick([0, 4, 7]),
        uptime_minutes: pick([0, 5, 50_000]),
        used,
    }
}

#[test]
fn every_rule_is_reachable() {
    let reached: BTreeSet<_> =
        REPORTS.iter().flat_map(|report| &report.recommendations).map(|it| it.rule).collect();
    let missed: Vec<_> = rules().map(|rule| &*rule.id).filter(|id| !reached.contains(id)).collect();
    assert!(missed.is_empty(), "add requirements to RARE that reach {missed:?}");
    assert_eq!(reached.len(), rules().count(), "two rules have the same id");
}

#[test]
fn every_placeholder_has_a_value() {
    for item in REPORTS.iter().flat_map(|report| &report.recommendations) {
        assert!(!item.choices.iter().chain([&item.text]).any(|it| it.contains('{')), "{item:?}");
    }
}

#[test]
fn every_contradiction_offers_choices() {
    for item in REPORTS.iter().flat_map(|report| &report.recommendations) {
        assert_eq!(item.section == Section::Contradiction, item.choices.len() > 1, "{item:?}");
    }
}

#[test]
fn every_data_set_is_placed_exactly_once() {
    for report in &*REPORTS {
        for kind in report.inputs.iter().filter(|input| input.id == "kind") {
            let steps = report.path.iter().filter(|step| step.matched && step.data == kind.data);
            let placements = steps.filter(|step| ["ladder", "event sourcing"].contains(&step.tree));
            assert_eq!(placements.count(), 1, "{}", report.to_text());
        }
    }
}

#[test]
fn coordination_always_gets_an_odd_number_of_voters_that_fits_the_nodes() {
    for report in REPORTS.iter().filter(|report| report.features.contains(&"coordination")) {
        let config: toml::Table = report.config.parse().unwrap();
        let voters = config["raft"]["voters"].as_array().unwrap().len() as u64;
        assert!(voters % 2 == 1 && voters <= report.nodes, "{}", report.to_text());
    }
}

#[test]
fn defaults_never_contradict_a_kind_of_data() {
    let Form::OneOf(kinds) = DATA_QUESTIONS[0].form else { panic!("kind is not first") };
    for (kind, _) in kinds {
        let report = advise(&format!("survive=region a:kind={kind}"));
        assert_eq!(ids(&report, Section::Contradiction), [""; 0], "{kind}");
    }
}

/// A misspelled word after `!=` or `|` would leave its rule reachable.
#[test]
fn conditions_contain_only_known_words() {
    let questions = || SERVICE_QUESTIONS.iter().chain(DATA_QUESTIONS);
    let mut facts = sizing::thresholds();
    facts.0.extend(Observation { round_trip_us: Some(1), ..Observation::default() }.facts().0);
    sizing::derive_service(&mut facts);
    sizing::derive_data(&mut facts, &[]);
    let mut known = vec!["mode", "plan", "live", "level", "data-sets", "features", "cluster"];
    known.extend(facts.0.iter().map(|fact| fact.0).chain(CAPABILITIES));
    known.extend(rules().flat_map(|rule| comparisons(&rule.set)).flatten());
    for question in questions() {
        known.push(question.id);
        if let Form::OneOf(choices) | Form::AnyOf(choices) = question.form {
            known.extend(choices.iter().map(|choice| choice.0));
        }
    }
    let of_rules = TREES.iter().map(|tree| &*tree.when).chain(rules().map(|rule| &*rule.when));
    let of_questions =
        questions().flat_map(|it| it.defaults.iter().map(|it| it.0).chain([it.when]));
    for condition in of_rules.chain(of_questions) {
        assert_eq!(condition.split_whitespace().count(), 3 * comparisons(condition).count());
        for [name, operator, operand] in comparisons(condition) {
            assert!(["=", "!=", "<", "<=", ">", ">="].contains(&operator), "{condition}");
            for word in operand.split('|').chain([name]) {
                assert!(
                    known.contains(&word) || word.parse::<u64>().is_ok(),
                    "{word}: {condition}"
                );
            }
        }
    }
}
