//! Extracts the parts of the manifests and of the lock file on which the published crates depend.
//!
//! A new profile, or a new dependency of a tool, then repeats no slow check.

use std::collections::BTreeSet;

use toml::{Table, Value};

use crate::checkout::{Checkout, Failure};

/// Returns a text that changes with the manifest or any dependency of a published crate.
pub(super) fn of_published_crates(checkout: &Checkout) -> Result<String, Failure> {
    let parse = |file| checkout.read(file)?.parse::<Table>().map_err(Failure::new);
    let packages = checkout.metadata.workspace_packages();
    let published = packages.iter().filter(|package| package.publish.is_none());
    let mut needed: BTreeSet<&str> = published.map(|package| package.name.as_str()).collect();
    let manifest = |name| checkout.read(&format!("crates/{name}/Cargo.toml")).unwrap_or_default();
    let mut parts: Vec<String> = needed.iter().map(manifest).collect();

    let lock = parse("Cargo.lock")?;
    let mut waiting = Vec::from_iter(needed.iter().copied());
    while let Some(name) = waiting.pop() {
        let has_name = |entry: &&Value| entry.get("name").and_then(Value::as_str) == Some(name);
        for entry in elements(lock.get("package")).filter(has_name) {
            parts.push(entry.to_string());
            // A dependency is a name, and a version if the file has several.
            let dependencies = elements(entry.get("dependencies")).filter_map(Value::as_str);
            let names = dependencies.filter_map(|it| it.split(' ').next());
            waiting.extend(names.filter(|name| needed.insert(name)));
        }
    }

    let root = parse("Cargo.toml")?;
    let section = |name| root.get("workspace")?.get(name);
    let shared = [section("package"), section("lints"), section("resolver"), root.get("patch")];
    parts.extend(shared.into_iter().flatten().map(Value::to_string));
    for (name, source) in section("dependencies").and_then(Value::as_table).into_iter().flatten() {
        if needed.contains(source.get("package").and_then(Value::as_str).unwrap_or(name)) {
            parts.push(format!("{name} = {source}"));
        }
    }
    Ok(parts.join("\n"))
}

fn elements(array: Option<&Value>) -> impl Iterator<Item = &Value> {
    array.and_then(Value::as_array).into_iter().flatten()
}
