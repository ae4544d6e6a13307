//! Files and flags as people write them.

use super::{advise, read};
use crate::{Answers, Source};

#[test]
fn a_file_gives_the_same_advice_as_flags() {
    let file = "Regions = 3\nround_trip = '90 MS'\ninfrastructure = ['PostgreSQL', 'k8s']\n\
                [data.b]\nwrites = 10_000\nkind = 'Set'\n[data.a]\n";
    let flags =
        "regions=3 round-trip=90ms infrastructure=postgres,kubernetes b:writes=10,000,kind=set a";
    assert_eq!(Answers::from_toml(file).unwrap().advise(), advise(flags));
}

#[test]
fn saved_answers_give_the_same_advice() {
    let mut answers = Answers::from_toml(&read("scenarios/global-carts.toml")).unwrap();
    answers.set_data("größen: size = 1,234,567 B, latency = 1.25\tms,").unwrap();
    assert_eq!(Answers::from_toml(&answers.to_toml()).unwrap().advise(), answers.advise());
}

#[test]
fn each_answer_is_reported_with_its_source() {
    let report = advise("nodes=3 round-trip=1s a:latency=5ms");
    let source = |id| report.inputs.iter().find(|input| input.id == id).map(|input| input.source);
    let expected = [Some(Source::Given), Some(Source::Assumed), Some(Source::NotApplicable), None];
    assert_eq!(["nodes", "load", "round-trip", "zones"].map(source), expected);
    assert!(!report.has_contradictions(), "one region has no round trip");
}

#[test]
fn an_invalid_file_is_refused_with_the_remedy() {
    let many: String = (0..65).map(|number| format!("[data.d{number}]\n")).collect();
    for (file, remedy) in [
        ("laod = 5", "did you mean load?"),
        ("load = 10k", "need quotes"),
        ("nodes = 0", "between 1 and 100,000"),
        ("nodes = true", "a whole number, or auto"),
        ("kind = 'set'", "under [data.NAME]"),
        ("[data.a]\nnodes = 3", "before the first table"),
        ("[data.a]\nlatency = 5", "data set a: latency must be a time such as 5 ms"),
        ("[data.a]\nconsistency = 'linearisable'", "did you mean linearizable?"),
        ("[[data]]\nname = 'a'", "[data.NAME]"),
        ("[data.\"\\u001b\"]", "invalid data set name \"\\u{1b}\""),
        (&many, "more than 64 data sets"),
    ] {
        let error = Answers::from_toml(file).unwrap_err().0;
        assert!(error.contains(remedy), "{file}: {error}");
    }
}

#[test]
fn a_malformed_data_flag_is_refused_with_an_example() {
    for flag in ["kind=set", "a:set", "a:kind=set size=1MB"] {
        assert!(Answers::default().set_data(flag).unwrap_err().0.contains("such as"), "{flag}");
    }
}
