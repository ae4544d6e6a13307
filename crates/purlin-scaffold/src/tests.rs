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

/// Returns one file of the project `my_shop` with these answers.
fn file(answers: &str, path: &str) -> String {
    let (answers, origin) = (Answers::from_toml(answers).unwrap(), Origin::Git(String::new()));
    let files = project("my_shop", &answers, &origin).unwrap();
    files.into_iter().find(|(name, _)| name == path).unwrap().1
}

const SEATS: &str = "survive = \"node\"\n[data.seats]\nconsistency = \"linearizable\"";

#[test]
fn a_route_has_the_given_name_unless_the_console_has_it() {
    let readme = file("[data.type]\n[data.2fa]\n[data.a-b]\n[data.purlin]", "README.md");
    for route in ["`/type/KEY`", "`/2fa/KEY`", "`/a-b/KEY`", "`/data_purlin/KEY`"] {
        assert!(readme.contains(route), "{route}: {readme}");
    }
    assert!(file("[data.type]", "src/data/data_type.rs").contains("ROUTE: &str = \"type\";"));
}

#[test]
fn the_cluster_has_the_name_of_the_project() {
    for answers in [SEATS, "[data.notes]"] {
        let config: toml::Table = file(answers, "purlin.toml").parse().unwrap();
        assert_eq!(config["cluster"]["name"].as_str(), Some("my-shop"));
    }
}

#[test]
fn the_steps_to_production_cover_every_node() {
    let readme = file(SEATS, "README.md");
    for step in ["for node in n1 n2 n3;", "gossip.key token $node/", "all voters: n1, n2, n3."] {
        assert!(readme.contains(step), "{step}: {readme}");
    }
}

#[test]
fn a_project_with_keys_tests_concurrent_writes() {
    let tests = file(SEATS, "tests/service.rs");
    assert_eq!(tests.matches("accepts_one_of_concurrent_writes(").count(), 3);
}

#[test]
fn the_errors_of_a_data_set_in_a_database_name_its_variable() {
    let answers = format!("infrastructure = \"postgres\"\n{SEATS}");
    assert!(file(&answers, "src/data/seats.rs").contains("Some(\"DATABASE_URL\")"));
}
