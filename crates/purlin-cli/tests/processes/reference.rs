//! Renders the reference pages from the product, and checks that the committed pages match.
//!
//! `cargo xtask docs` runs these tests with `PURLIN_WRITE_DOCS` set, which rewrites the pages.

use std::{collections::BTreeMap, fs, path::Path};

use purlin::{
    config::{Key, Kind},
    review::Check,
};
use serde_json::Value;

use crate::documents::{groups, help, subcommands};

#[test]
fn the_configuration_reference_is_current() {
    let mut page = String::from(
        "# Configuration\n\nA node reads `purlin.toml`. A variable `PURLIN_SECTION__KEY` overrides \
         the file, and a flag of `purlin node` overrides both. An unknown key is an error. \
         `purlin config show` prints each value with its source. A live key can \
         [change without a restart](../operations/settings.md). A node that `purlin join` adds \
         copies each inherited key that is set on the member that admits it.\n",
    );
    for keys in Key::all().chunk_by(|a, b| a.section == b.section) {
        page += &format!("\n## [{}]\n\n", keys[0].section);
        page +=
            "| key | value | default | live | inherited | meaning |\n|---|---|---|---|---|---|\n";
        for key @ Key { name, kind, default, doc, .. } in keys {
            let default = default.map_or_else(|| "unset".to_owned(), |it| format!("`{it}`"));
            let live = if key.is_live() { "yes" } else { "" };
            let inherited = if key.is_inherited { "yes" } else { "" };
            page += &format!(
                "| `{name}` | {} | {default} | {live} | {inherited} | {} |\n",
                accepted(*kind),
                cell(doc)
            );
        }
    }
    check("configuration.md", &page);
}

#[test]
fn the_command_reference_is_current() {
    let root = help(&[]);
    let mut page = format!("# Commands\n\n```text\n{}\n```\n", trimmed(&root));
    for (heading, names) in groups(&root) {
        page += &format!("\n## {heading}\n");
        add_commands(&[], &names, &mut page);
    }
    check("commands.md", &page);
}

#[test]
fn the_http_reference_is_current() {
    let api: Value = serde_json::from_str(&purlin_server::openapi_json()).unwrap();
    let mut areas: BTreeMap<&str, Vec<(String, &Value)>> = BTreeMap::new();
    for (path, methods) in api["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let route = format!("{} {path}", method.to_uppercase());
            areas.entry(text(&operation["tags"][0])).or_default().push((route, operation));
        }
    }
    let mut page = String::from(
        "# HTTP routes\n\n[The HTTP guide](../guide/http.md) explains access, error documents and \
         streams. Each node serves the schemas of all parameters and bodies at `/openapi.json`.\n",
    );
    for (area, routes) in areas {
        page += &format!("\n## {area}\n\n{}", route_tables(&routes));
    }
    check("http.md", &page);
}

#[test]
fn the_metrics_reference_is_current() {
    let mut page = String::from(
        "# Metrics\n\nEach node serves its metrics at `/metrics`. A metric appears when it is first \
         recorded.\n\n| name | kind | labels | meaning |\n|---|---|---|---|\n",
    );
    for it in purlin_server::metric_descriptions() {
        page += &format!("| `{}` | {} | {} | {} |\n", it.name, it.kind, it.labels, cell(it.help));
    }
    check("metrics.md", &page);
}

#[test]
fn the_check_reference_is_current() {
    let mut page = String::from(
        "# Checks\n\n[`purlin review`](../operations/review.md) runs these checks. The topics of the \
         two tables come from the `distributed-systems` skill in \
         [jeffweiss/elixir-production](https://github.com/jeffweiss/elixir-production).\n",
    );
    let tables =
        [("Production checklist", Check::checklist()), ("Failure modes", Check::failure_modes())];
    for (title, topics) in tables {
        page += &format!("\n## {title}\n\n| | topic | meaning | measured | asked |\n");
        page += "|---|---|---|---|---|\n";
        for (number, (topic, meaning)) in (1..).zip(topics) {
            let [measured, asked] = [false, true].map(|is_asked| {
                let links = Check::all()
                    .iter()
                    .filter(|it| it.is_asked() == is_asked && it.covers.contains(&topic))
                    .map(|it| format!("[{}](#{})", it.id, it.id.to_lowercase()));
                links.collect::<Vec<_>>().join(", ")
            });
            page += &format!("| {number} | {topic} | {meaning} | {measured} | {asked} |\n");
        }
    }
    page += "\n## Catalogue\n";
    check("checks.md", &(page + &catalogue(Check::all(), "An operator answers it.")));
}

#[test]
fn the_checks_of_source_code_are_current() {
    let head = "# Checks of source code\n\n[`purlin review code`](../guide/code-review.md) runs these checks.\n\n## Catalogue\n";
    let checks =
        catalogue(purlin_code_review::checks(), "Syntax cannot decide it, so the report asks.");
    check("code-checks.md", &format!("{head}{checks}"));
}

#[test]
fn the_checks_of_an_erlang_cluster_are_current() {
    let head = "# Checks of an Erlang cluster\n\n[`purlin review beam`](../guide/beam.md#commands) runs these checks.\n\n## Catalogue\n";
    check("beam-checks.md", &format!("{head}{}", catalogue(Check::of_beam(), "")));
}

fn catalogue(checks: &[Check], asked: &str) -> String {
    let mut page = String::new();
    for it @ Check { id, severity, question, why, impact, .. } in checks {
        let (method, fix) = (it.measured.unwrap_or(asked), it.fix_with(&[]));
        page += &format!(
            "\n### {id}\n\n**{question}** {why}\n\n- Method: {method}\n\
             - Impact ({severity}): {impact}\n- Fix: {fix}\n"
        );
    }
    page
}

fn check(file: &str, page: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference").join(file);
    let page = format!("<!-- Generated by `cargo xtask docs`. -->\n{page}");
    if std::env::var_os("PURLIN_WRITE_DOCS").is_some() {
        fs::write(&path, &page).unwrap();
    }
    let is_current = fs::read_to_string(path).unwrap() == page;
    assert!(is_current, "docs/reference/{file} is out of date: run `cargo xtask docs`");
}

/// Describes the values that a key of this kind accepts.
fn accepted(kind: Kind) -> String {
    match kind {
        Kind::NodeName | Kind::ClusterName => "name".into(),
        Kind::Text | Kind::LogFilter => "text".into(),
        Kind::Path => "path".into(),
        Kind::Address => "`IP:PORT`".into(),
        Kind::List => "list".into(),
        Kind::HostPorts => "list of `HOST:PORT`".into(),
        Kind::Labels => "table".into(),
        Kind::Count { min, max } => format!("{min} to {max}"),
        Kind::Bytes { min, max } => format!("{min} to {max} bytes"),
        Kind::Duration { min, max } => format!("{min:?} to {max:?}"),
        Kind::Choice(words) => format!("`{}`", words.join("`, `")),
        Kind::Switch => "`true`, `false`".into(),
        other => panic!("the reference does not describe {other:?}"),
    }
}

/// Appends the help of the commands `names` below `path` and of their subcommands, without the
/// global options.
fn add_commands(path: &[&str], names: &[String], page: &mut String) {
    for name in names.iter().filter(|name| *name != "help") {
        let path = [path, &[name]].concat();
        let help = help(&path);
        let mut is_global = false;
        let own = help.split_inclusive('\n').filter(|line| {
            if !line.starts_with(char::is_whitespace) {
                is_global = line.starts_with("Global options:");
            }
            !is_global
        });
        let (level, own) = ("#".repeat(path.len() + 2), trimmed(&own.collect::<String>()));
        *page += &format!("\n{level} purlin {}\n\n```text\n{own}\n```\n", path.join(" "));
        add_commands(&path, &subcommands(&help), page);
    }
}

/// Renders a table of `routes`, and a table of the errors that they return.
fn route_tables(routes: &[(String, &Value)]) -> String {
    let mut tables = String::from("| route | action | query | errors |\n|---|---|---|---|\n");
    let mut errors = Vec::new();
    for (route, operation) in routes {
        let parameters = operation["parameters"].as_array().into_iter().flatten();
        let query = parameters.filter(|it| it["in"] == "query").map(|it| text(&it["name"]));
        let query = query.map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ");
        let mut statuses = Vec::new();
        for (status, response) in operation["responses"].as_object().unwrap() {
            if status.starts_with(['4', '5']) {
                statuses.push(status.as_str());
                errors.push(format!("| {status} | {} |\n", cell(text(&response["description"]))));
            }
        }
        let action = cell(text(&operation["summary"]));
        tables += &format!("| `{route}` | {action} | {query} | {} |\n", statuses.join(", "));
    }
    errors.sort();
    errors.dedup();
    if !errors.is_empty() {
        tables += &format!("\n| error | cause |\n|---|---|\n{}", errors.concat());
    }
    tables
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn cell(text: &str) -> String {
    text.replace('\n', " ").replace('|', "\\|")
}

fn trimmed(text: &str) -> String {
    text.trim().lines().map(str::trim_end).collect::<Vec<_>>().join("\n")
}
