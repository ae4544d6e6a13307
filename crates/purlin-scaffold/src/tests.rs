//! `cargo xtask projects` builds the projects and runs their tests.

use purlin_advise::Answers;

use crate::{Origin, example::EXAMPLES, project};

fn paths(name: &str, data: &[&str]) -> Result<Vec<String>, String> {
    let mut answers = Answers::default();
    data.iter().for_each(|it| answers.set_data(it).unwrap());
    let files = project(name, &answers, &Origin::Checkout("/a \"b\"".to_owned()))?;
    for (path, text) in &files {
        assert!(!path.ends_with(".rs") || !text.contains("__"), "{path} has a placeholder");
        assert!(!path.ends_with(".toml") || text.parse::<toml::Table>().is_ok(), "{path}");
    }
    Ok(files
        .into_iter()
        .filter_map(|(path, _)| Some(path.strip_prefix("src/data/")?.to_owned()))
        .collect())
}

#[test]
fn every_rule_that_places_a_data_set_has_an_example() {
    let places =
        |id: &str| id.starts_with("EVENT-") || (id.starts_with("LADDER-") && id > "LADDER-004");
    let mut rules: Vec<_> =
        purlin_advise::rules().map(|it| &*it.id).filter(|id| places(id)).collect();
    let mut covered: Vec<_> = EXAMPLES.iter().flat_map(|it| it.rules.iter().copied()).collect();
    rules.sort_unstable();
    covered.sort_unstable();
    assert_eq!(rules, covered);
}

#[test]
fn any_name_of_a_data_set_becomes_its_own_module() {
    let modules = paths("Shop", &["type", "2fa", "a-b", "A_b", "заказы"]).unwrap();
    assert_eq!(modules, ["a_b.rs", "a_b_2.rs", "data.rs", "data_2fa.rs", "data_type.rs"]);
}

#[test]
fn a_name_that_cargo_would_refuse_is_refused() {
    for name in ["", "1st", "fn", "purlin", "a\"b", "läden"] {
        assert!(paths(name, &[]).unwrap_err().contains("--name"), "{name}");
    }
}
