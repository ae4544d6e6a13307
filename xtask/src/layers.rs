//! The dependency rule: a crate depends only on crates in lower layers.
//!
//! Each workspace member declares its position in `[package.metadata.purlin]`: `layer = N` for a
//! product crate, `role = "tests"` for a test support crate, or `role = "tools"` for a crate
//! that nothing may depend on. Cargo refuses only cycles. It allows other dependencies within a
//! layer or on a higher layer, which would erode the layering.

use std::collections::BTreeMap;

use cargo_metadata::{DependencyKind, Metadata, Package};

use crate::checkout::{Checkout, Failure};

/// Prints the crates of each layer, or fails with every dependency that breaks the rule.
pub(crate) fn run(checkout: &Checkout) -> Result<(), Failure> {
    let broken = violations(&checkout.metadata);
    if !broken.is_empty() {
        return Err(Failure::list("a crate depends only on crates of lower layers:", &broken));
    }
    let mut layers: BTreeMap<u64, Vec<&str>> = BTreeMap::new();
    for package in checkout.metadata.workspace_packages() {
        if let Ok(Position::Layer(layer)) = position(package) {
            layers.entry(layer).or_default().push(&package.name);
        }
    }
    for (layer, names) in layers.iter().rev() {
        println!("layer {layer}: {}", names.join(", "));
    }
    Ok(())
}

/// A workspace member's position in the layering.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Position {
    /// A product crate in this layer.
    Layer(u64),
    /// A test support crate. Product crates may use it only as a dev-dependency.
    Tests,
    /// A tool. No crate may depend on it.
    Tools,
}

/// Reads a crate's declared position, or explains why the declaration is invalid.
pub(crate) fn position(package: &Package) -> Result<Position, String> {
    let name = &package.name;
    let stated = &package.metadata["purlin"];
    match (stated["layer"].as_u64(), stated["role"].as_str()) {
        (Some(layer), None) => Ok(Position::Layer(layer)),
        (None, Some("tests")) => Ok(Position::Tests),
        (None, Some("tools")) => Ok(Position::Tools),
        (None, None) => Err(format!(
            "{name} declares no position: its Cargo.toml needs [package.metadata.purlin] with \
             `layer = N`, or `role = \"tests\"` or \"tools\""
        )),
        _ => Err(format!(
            "{name} must declare either `layer = N` or `role = \"tests\"` \
             or \"tools\""
        )),
    }
}

/// Lists invalid declarations, and every dependency between workspace members that breaks the rule.
pub(crate) fn violations(metadata: &Metadata) -> Vec<String> {
    let mut broken = Vec::new();
    let mut positions = BTreeMap::new();
    for package in metadata.workspace_packages() {
        match position(package) {
            Ok(position) => {
                positions.insert(package.name.as_str(), position);
            }
            Err(message) => broken.push(message),
        }
    }
    for package in metadata.workspace_packages() {
        let Some(from) = positions.get(package.name.as_str()) else {
            continue;
        };
        for dependency in &package.dependencies {
            if let Some(to) = positions.get(dependency.name.as_str())
                && let Some(reason) = violation(*from, *to, dependency.kind)
            {
                broken.push(format!(
                    "{} ({}) -> {} ({}): {reason}",
                    package.name,
                    describe(*from),
                    dependency.name,
                    describe(*to),
                ));
            }
        }
    }
    broken.extend(node_in_client(metadata));
    broken.extend(node_in_lower_tests(metadata));
    broken.sort();
    broken
}

/// Reports if `purlin-client` compiles a part of the node. Its layer allows that, because it is above
/// `purlin-api`, whose feature `node` needs the host.
fn node_in_client(metadata: &Metadata) -> Option<String> {
    let packages = metadata.workspace_packages();
    let mut names = vec!["purlin-client"];
    while let Some(name) = names.pop() {
        let package = packages.iter().find(|package| package.name.as_str() == name);
        let dependencies = package.into_iter().flat_map(|package| &package.dependencies);
        for it in dependencies.filter(|it| it.kind == DependencyKind::Normal && !it.optional) {
            if it.name == "purlin" || it.features.iter().any(|feature| feature == "node") {
                return Some(format!(
                    "{name} -> {}: the client must not compile the node",
                    it.name
                ));
            }
            names.push(&it.name);
        }
    }
    None
}

/// Reports each crate below the node whose tests depend on a test crate that contains the node. A change
/// of any capability would rebuild them.
fn node_in_lower_tests(metadata: &Metadata) -> Vec<String> {
    let packages = metadata.workspace_packages();
    let find = |name: &str| packages.iter().find(|package| package.name.as_str() == name);
    let Some(Ok(Position::Layer(node))) = find("purlin").map(|it| position(it)) else {
        return Vec::new();
    };
    let has_node = |name: &str| {
        find(name).is_some_and(|it| it.dependencies.iter().any(|it| it.name == "purlin"))
    };
    let lower = packages
        .iter()
        .filter(|it| matches!(position(it), Ok(Position::Layer(layer)) if layer < node));
    let edges =
        lower.flat_map(|from| from.dependencies.iter().map(move |to| (&from.name, &to.name)));
    let broken = edges.filter(|(_, to)| has_node(to));
    broken
        .map(|(from, to)| format!("{from} -> {to}: a crate below the node must not compile it"))
        .collect()
}

/// Returns the reason if this dependency is forbidden.
fn violation(from: Position, to: Position, kind: DependencyKind) -> Option<&'static str> {
    match (from, to) {
        (_, Position::Tools) => Some("no crate may depend on a tool"),
        (Position::Tools, Position::Layer(_) | Position::Tests)
        | (Position::Tests, Position::Layer(_)) => None,
        (Position::Tests, Position::Tests) => None,
        (Position::Layer(_), Position::Tests) if kind == DependencyKind::Development => None,
        (Position::Layer(_), Position::Tests) => Some("test crates are dev-dependencies only"),
        (Position::Layer(upper), Position::Layer(lower)) if upper > lower => None,
        (Position::Layer(upper), Position::Layer(lower)) if upper == lower => Some("same layer"),
        (Position::Layer(_), Position::Layer(_)) => Some("higher layer"),
    }
}

fn describe(position: Position) -> String {
    match position {
        Position::Layer(layer) => format!("layer {layer}"),
        Position::Tests => "tests".to_owned(),
        Position::Tools => "tools".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    /// A member's name, its declared position, and its dependencies with their kinds.
    type Member<'a> = (&'a str, Value, &'a [(&'a str, Option<&'a str>)]);

    /// A workspace of the given members, as `cargo metadata` would describe it.
    fn workspace(members: &[Member<'_>]) -> Metadata {
        let id = |name: &str| format!("path+file:///w/{name}#0.1.0");
        let packages: Vec<Value> = members
            .iter()
            .map(|(name, purlin, edges)| {
                let dependencies: Vec<Value> = edges
                    .iter()
                    .map(|(to, kind)| {
                        json!({
                            "name": to, "req": "*", "kind": kind, "optional": false,
                            "uses_default_features": true, "features": [],
                        })
                    })
                    .collect();
                json!({
                    "name": name, "version": "0.1.0", "id": id(name),
                    "dependencies": dependencies, "targets": [], "features": {},
                    "manifest_path": format!("/w/{name}/Cargo.toml"),
                    "metadata": { "purlin": purlin },
                })
            })
            .collect();
        let ids: Vec<String> = members.iter().map(|(name, ..)| id(name)).collect();
        serde_json::from_value(json!({
            "packages": packages, "workspace_members": ids, "workspace_default_members": ids,
            "resolve": null, "workspace_root": "/w", "target_directory": "/w/target", "version": 1,
        }))
        .expect("the shape of cargo metadata")
    }

    #[test]
    fn every_crate_depends_only_on_lower_layers() {
        let checkout = Checkout::find().unwrap();
        assert_eq!(violations(&checkout.metadata), Vec::<String>::new());
    }

    #[test]
    fn an_edge_downward_is_allowed() {
        let metadata = workspace(&[
            ("low", json!({"layer": 0}), &[]),
            ("high", json!({"layer": 3}), &[("low", None)]),
        ]);
        assert_eq!(violations(&metadata), Vec::<String>::new());
    }

    #[test]
    fn a_dependency_on_a_higher_layer_is_reported() {
        let metadata = workspace(&[
            ("core", json!({"layer": 0}), &[("cluster", None)]),
            ("cluster", json!({"layer": 3}), &[]),
        ]);
        assert_eq!(violations(&metadata), ["core (layer 0) -> cluster (layer 3): higher layer"]);
    }

    #[test]
    fn a_dependency_within_a_layer_is_reported() {
        let metadata = workspace(&[
            ("net", json!({"layer": 2}), &[]),
            ("process", json!({"layer": 2}), &[("net", None)]),
        ]);
        assert_eq!(violations(&metadata), ["process (layer 2) -> net (layer 2): same layer"]);
    }

    #[test]
    fn a_dev_dependency_upward_is_no_exception_between_layers() {
        let metadata = workspace(&[
            ("core", json!({"layer": 0}), &[("facade", Some("dev"))]),
            ("facade", json!({"layer": 7}), &[]),
        ]);
        assert_eq!(violations(&metadata), ["core (layer 0) -> facade (layer 7): higher layer"]);
    }

    #[test]
    fn a_test_crate_may_only_be_a_dev_dependency() {
        let metadata = workspace(&[
            ("sim", json!({"role": "tests"}), &[("core", None)]),
            ("core", json!({"layer": 0}), &[("sim", Some("dev"))]),
            ("net", json!({"layer": 2}), &[("sim", None)]),
        ]);
        assert_eq!(
            violations(&metadata),
            ["net (layer 2) -> sim (tests): test crates are dev-dependencies only"]
        );
    }

    #[test]
    fn a_dependency_on_a_tool_is_reported() {
        let metadata = workspace(&[
            ("xtask", json!({"role": "tools"}), &[("core", None)]),
            ("core", json!({"layer": 0}), &[("xtask", Some("dev"))]),
        ]);
        assert_eq!(
            violations(&metadata),
            ["core (layer 0) -> xtask (tools): no crate may depend on a tool"]
        );
    }

    #[test]
    fn a_crate_without_a_declared_position_is_reported() {
        let metadata = workspace(&[("stray", json!({}), &[])]);
        let broken = violations(&metadata);
        assert_eq!(broken.len(), 1);
        assert!(broken[0].starts_with("stray declares no position"), "{broken:?}");
    }

    #[test]
    fn a_test_crate_may_not_bring_the_node_into_a_lower_crate() {
        let metadata = workspace(&[
            ("purlin", json!({ "layer": 2 }), &[("testkit", Some("dev"))]),
            ("testkit", json!({ "role": "tests" }), &[("purlin", None)]),
            ("net", json!({ "layer": 1 }), &[("testkit", Some("dev"))]),
        ]);
        assert_eq!(
            violations(&metadata),
            ["net -> testkit: a crate below the node must not compile it"]
        );
    }

    #[test]
    fn the_client_may_not_reach_the_node() {
        let metadata = workspace(&[
            ("purlin", json!({ "layer": 1 }), &[]),
            ("purlin-api", json!({ "layer": 2 }), &[("purlin", None)]),
            ("purlin-client", json!({ "layer": 3 }), &[("purlin-api", None)]),
        ]);
        assert_eq!(
            violations(&metadata),
            ["purlin-api -> purlin: the client must not compile the node"]
        );
    }
}
