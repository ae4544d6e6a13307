//! Renders a page per service from each crate's `guarantees.toml`, with links to the named tests.

use std::collections::BTreeMap;
use std::path::PathBuf;

use cargo_metadata::Package;
use serde::Deserialize;

use crate::checkout::{Checkout, Failure};
use crate::docs::{files_below, read, tests_in_tree};

const HEADER: &str = "<!-- Generated from guarantees.toml by `cargo xtask docs`. -->";
/// The situations that every service must describe.
const SITUATIONS: [&str; 7] =
    ["healthy", "node lost", "partition", "clock jump", "full disk", "restart", "upgrade"];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Manifest {
    service: Vec<Service>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Service {
    page: String,
    title: String,
    summary: String,
    #[serde(default)]
    limits: Vec<String>,
    rows: Vec<Row>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Row {
    situation: String,
    guarantee: String,
    test: Option<String>,
    scenario: Option<String>,
}

/// The file of each test and simulator scenario, by name.
struct Checks {
    tests: BTreeMap<String, PathBuf>,
    scenarios: BTreeMap<String, PathBuf>,
}

/// Returns the path and text of every page, including the index.
///
/// # Errors
/// Lists each omitted situation, and each named test or scenario that does not exist.
pub(crate) fn pages(checkout: &Checkout) -> Result<Vec<(PathBuf, String)>, Failure> {
    let checks = Checks { tests: tests_in_tree(&checkout.root)?, scenarios: scenarios(checkout)? };
    let folder = checkout.root.join("docs/reference/guarantees");
    let mut index = format!(
        "{HEADER}\n# Guarantees\n\nEach page says how one service behaves under failures, and links \
         to the tests that check it.\n\n"
    );
    let (mut pages, mut problems) = (Vec::new(), Vec::new());
    for service in services(checkout)? {
        let file = format!("{}.md", service.page);
        index += &format!("- [{}]({file})\n", service.title);
        pages.push((folder.join(file), render(&service, &checks, &mut problems)));
    }
    pages.push((folder.join("README.md"), index));
    if problems.is_empty() {
        Ok(pages)
    } else {
        Err(Failure::list("invalid guarantees:", &problems))
    }
}

/// The tests and simulator scenarios that a crate's guarantees name.
pub(crate) struct Named {
    pub(crate) tests: Vec<String>,
    pub(crate) scenarios: Vec<String>,
}

pub(crate) fn named_by(package: &Package) -> Result<Named, Failure> {
    let rows: Vec<Row> = services_of(package)?.into_iter().flat_map(|it| it.rows).collect();
    Ok(Named {
        tests: rows.iter().filter_map(|row| row.test.clone()).collect(),
        scenarios: rows.into_iter().filter_map(|row| row.scenario).collect(),
    })
}

fn services(checkout: &Checkout) -> Result<Vec<Service>, Failure> {
    let mut services = Vec::new();
    for package in checkout.metadata.workspace_packages() {
        services.extend(services_of(package)?);
    }
    services.sort_by(|a, b| a.title.cmp(&b.title));
    Ok(services)
}

fn services_of(package: &Package) -> Result<Vec<Service>, Failure> {
    let path = package.manifest_path.with_file_name("guarantees.toml");
    if !path.exists() {
        return Ok(Vec::new());
    }
    let manifest: Manifest = toml::from_str(&read(path.as_std_path())?)
        .map_err(|error| Failure(format!("{path}: {error}")))?;
    Ok(manifest.service)
}

/// Maps the name of each simulator scenario to its file.
pub(crate) fn scenarios(checkout: &Checkout) -> Result<BTreeMap<String, PathBuf>, Failure> {
    let mut scenarios = BTreeMap::new();
    for file in files_below(&checkout.root.join("crates/purlin-sim/src"), "rs")? {
        let path = file.strip_prefix(&checkout.root).unwrap_or(&file);
        for line in read(&file)?.lines() {
            let name = line.trim().strip_prefix("name: \"").and_then(|it| it.strip_suffix("\","));
            scenarios.extend(name.map(|name| (name.to_owned(), path.to_owned())));
        }
    }
    Ok(scenarios)
}

fn render(service: &Service, checks: &Checks, problems: &mut Vec<String>) -> String {
    let Service { page, title, summary, limits, rows } = service;
    let omitted = SITUATIONS.iter().filter(|it| rows.iter().all(|row| row.situation != **it));
    problems.extend(omitted.map(|situation| format!("{page}: no row for \"{situation}\"")));
    let mut text = format!(
        "{HEADER}\n# {title}\n\n{summary}\n\n| situation | guarantee | checked by |\n|---|---|---|\n"
    );
    for row in rows {
        match link(row, checks) {
            Ok(link) => text += &format!("| {} | {} | {link} |\n", row.situation, row.guarantee),
            Err(problem) => problems.push(format!("{page}: {problem}")),
        }
    }
    if !limits.is_empty() {
        text += &format!("\n## Limits\n\n- {}\n", limits.join("\n- "));
    }
    text
}

fn link(row: &Row, checks: &Checks) -> Result<String, String> {
    let (kind, name, files) = match (&row.test, &row.scenario) {
        (Some(test), _) => ("test", test, &checks.tests),
        (None, Some(scenario)) => ("simulation", scenario, &checks.scenarios),
        (None, None) => return Ok("no test".to_owned()),
    };
    let file = files.get(name).ok_or_else(|| format!("no {kind} is called `{name}`"))?;
    Ok(format!("[{kind}](../../../{} \"{name}\")", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems_of_a_service_with_one_row() -> Vec<String> {
        let service = "page = 'kv'\ntitle = 'Keys'\nsummary = ''\n\
                       rows = [{ situation = 'healthy', guarantee = '', test = 'deleted' }]";
        let checks = Checks { tests: BTreeMap::new(), scenarios: BTreeMap::new() };
        let mut problems = Vec::new();
        render(&toml::from_str(service).unwrap(), &checks, &mut problems);
        problems
    }

    #[test]
    fn a_missing_test_is_reported() {
        let expected = "kv: no test is called `deleted`".to_owned();
        assert!(problems_of_a_service_with_one_row().contains(&expected));
    }

    #[test]
    fn an_omitted_situation_is_reported() {
        let expected = "kv: no row for \"restart\"".to_owned();
        assert!(problems_of_a_service_with_one_row().contains(&expected));
    }
}
