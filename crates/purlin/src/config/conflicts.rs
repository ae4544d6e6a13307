//! Finds missing settings, and settings that conflict with each other or with the compiled features.

use std::collections::BTreeSet;

use super::{Origin, Problem, Settings, value::Value};

/// Key prefixes, the cargo feature that they need, and whether that feature is compiled.
///
/// A capability that is not compiled cannot declare its keys. A test compares this list with the keys
/// of all capabilities.
const FEATURES: &[(&str, &str, bool)] = &[
    ("discovery.etcd_", "etcd", cfg!(feature = "etcd")),
    ("discovery.postgres_", "postgres", cfg!(feature = "postgres")),
    ("discovery.redis_", "redis", cfg!(feature = "redis")),
    ("discovery.", "discovery", cfg!(feature = "discovery")),
    ("cluster.dns", "dns", cfg!(feature = "dns")),
    ("cluster.", "cluster", cfg!(feature = "cluster")),
    ("replica.", "data", cfg!(feature = "data")),
    ("dist.", "names", cfg!(feature = "names")),
    ("raft.", "coordination", cfg!(feature = "coordination")),
    ("shards.", "shards", cfg!(feature = "shards")),
    ("cells.", "cells", cfg!(feature = "cells")),
    ("beam.", "beam", cfg!(feature = "beam")),
    ("exec.", "programs", cfg!(feature = "programs")),
    ("work.file", "work-external", cfg!(feature = "work-external")),
    ("work.publish_endings", "work-external", cfg!(feature = "work-external")),
    ("work.postgres_url_file", "postgres", cfg!(feature = "postgres")),
    ("events.postgres_url_file", "postgres", cfg!(feature = "postgres")),
    ("work.outbox_url_file", "postgres", cfg!(feature = "postgres")),
    ("work.", "work", cfg!(feature = "work")),
    ("events.", "events", cfg!(feature = "events")),
    ("tables.", "tables", cfg!(feature = "tables")),
    ("pipelines.", "pipelines", cfg!(feature = "pipelines")),
    ("detectors.", "health", cfg!(feature = "health")),
    ("chaos.", "chaos", cfg!(feature = "chaos")),
];

pub(super) fn check(settings: &Settings, problems: &mut Vec<Problem>) {
    let refused: BTreeSet<String> = problems.iter().map(|problem| problem.key.clone()).collect();
    let is_set = |key: &str| settings.get(key).is_some() || refused.contains(key);
    if !is_set("node.name") {
        problems.push(Problem::new(
            Origin::Default,
            "node.name",
            "is required: set it in the file, in PURLIN_NODE__NAME or with --name",
        ));
    }
    if let Some(Value::Address(bind)) = settings.get("cluster.bind")
        && bind.ip().is_unspecified()
        && !is_set("cluster.advertise")
    {
        problems.push(settings.problem(
            "cluster.bind",
            format!("{bind} is a wildcard that other nodes cannot dial: set cluster.advertise too"),
        ));
    }
    if let Some(Value::Address(bind)) = settings.get("http.bind")
        && !bind.ip().is_loopback()
        && !is_set("http.token_file")
    {
        problems.push(settings.problem("http.bind", format!("{bind} can be reached from other machines: set http.token_file, or bind a loopback address")));
    }
    let (message, backlog) =
        (settings.count("limits.message_bytes_max"), settings.count("limits.backlog_bytes_max"));
    if message > backlog / 4 {
        problems.push(settings.problem("limits.message_bytes_max", format!("of {message} exceeds a quarter of limits.backlog_bytes_max, {backlog}: raise that too")));
    }
    // A capability may be compiled without the feature that one of its keys needs.
    let given = settings.values.iter().filter(|(_, (_, origin))| *origin != Origin::Default);
    problems
        .extend(given.filter_map(|(key, _)| Some(settings.problem(key, missing_feature(key)?))));
}

/// Returns the refusal of a setting that this build would otherwise ignore.
pub(super) fn missing_feature(key: &str) -> Option<String> {
    let (_, feature, _) =
        FEATURES.iter().find(|(prefix, _, is_compiled)| !is_compiled && key.starts_with(prefix))?;
    Some(format!(
        "needs the feature \"{feature}\" of the purlin crate; build the purlin command with \
         `cargo install --locked --path crates/purlin-cli --all-features`"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_of_a_capability_names_its_feature() {
        let keys = crate::capabilities::declarations().iter().flat_map(|it| it.keys);
        let mut paths: Vec<_> = keys.map(|key| format!("{}.{}", key.section, key.name)).collect();
        paths.retain(|path| !FEATURES.iter().any(|(prefix, ..)| path.starts_with(prefix)));
        assert_eq!(paths, [""; 0]);
    }
}
