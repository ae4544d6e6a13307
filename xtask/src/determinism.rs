//! Checks that `purlin` and the layers below it get time, randomness, sockets, files and threads from the injected
//! environment.
//!
//! A simulation is deterministic only if no code bypasses its environment. One direct clock read,
//! or one `select!` that polls in random order, breaks that and still passes every other test. This
//! module searches the source for such calls, and lists the few files in which each is allowed.

use std::{collections::BTreeSet, fs, path::Path};

use crate::{
    checkout::{Checkout, Failure},
    docs::files_below,
    layers::{Position, position},
    unused::has_word,
};

/// The highest layer that runs in a simulated node.
const TOP: u64 = 14;

/// These crates, and those that depend on them, serve only HTTP or commands, which are outside a node.
const OUTSIDE: [&str; 2] = ["purlin-api", "purlin-code-review"];

/// The crates whose only job is I/O with other systems and with users' files. No simulated node runs them.
const CONNECTORS: [&str; 2] = ["purlin-connectors", "purlin-beam"];

/// Only the tests of connectors use it.
const CONFORMANCE_PROXY: &str = "purlin-pipeline-engine/src/conformance/proxy.rs";

/// The non-deterministic calls, each with the files that may contain it.
const RESTRICTED_CALLS: &[(&str, &[&str])] = &[
    ("Instant::now()", &["purlin-core/src/time.rs"]),
    ("SystemTime::now()", &["purlin-core/src/time.rs"]),
    (
        "SystemClock::new()",
        &[
            // A registry of processes without a node, and certificates for development.
            "purlin-process/src/system.rs",
            "purlin/src/dev.rs",
            "purlin/src/environment.rs",
            // The guard is a separate OS process, which simulated nodes never start.
            "purlin-programs/src/guard.rs",
            // A configuration is checked before there is a node.
            "purlin/src/config/check.rs",
            // For programs that keep a lease without a node.
            "purlin-services/src/keeper/background.rs",
            "purlin-etcd/src/claims.rs",
        ],
    ),
    // `Guard::new` is for programs without a node.
    ("Rng::from_os", &["purlin/src/environment.rs", "purlin-guard/src/guard.rs"]),
    ("SysRng", &["purlin-core/src/rng.rs"]),
    ("rand::rng(", &[]),
    ("rand::random", &[]),
    ("SystemRandom", &["purlin-net/src/datagram.rs", "purlin-events/src/subjects.rs"]),
    ("thread::spawn", &["purlin-programs/src/guard.rs"]),
    ("thread::sleep", &["purlin-programs/src/os.rs"]),
    (
        "thread::Builder",
        &[
            "purlin-store/src/log.rs",
            "purlin-store/src/shared/maintenance.rs",
            // Only with a real disk.
            "purlin-consensus/src/engine/rows/maintenance.rs",
            // Only for disks that block.
            "purlin-rows/src/queued_file.rs",
            // The span exporter belongs to the process, not to a node.
            "purlin/src/otel.rs",
        ],
    ),
    // For blocking disk I/O. Simulated disks do not block.
    (
        "spawn_blocking",
        &[
            "purlin-host/src/data_dir.rs",
            "purlin-consensus/src/engine/snapshots.rs",
            "purlin-tables/src/store/embedded.rs",
            "purlin-work/src/archive.rs",
            "purlin-work/src/store/replica.rs",
            // Certificates in files, which simulated nodes do not have.
            "purlin-net/src/credentials.rs",
            // The URL files of PostgreSQL and Redis, which simulated nodes do not use.
            "purlin-discovery/src/backend.rs",
            "purlin-backend/src/database.rs",
        ],
    ),
    ("block_in_place", &[]),
    (
        "TcpStream::connect",
        &["purlin-net/src/network.rs", "purlin-http/src/sockets.rs", CONFORMANCE_PROXY],
    ),
    ("TcpListener::bind", &["purlin-net/src/network.rs", CONFORMANCE_PROXY]),
    ("UdpSocket::bind", &["purlin-net/src/network.rs"]),
    ("lookup_host", &["purlin-cluster/src/discovery/static_seeds.rs"]),
    (
        "tokio::fs",
        &["purlin-cluster/src/discovery/seed_file.rs", "purlin-discovery/src/backend/http.rs"],
    ),
    (
        "std::fs::",
        &[
            "purlin-store/src/disk.rs",
            // Reads the resolver configuration. Simulated nodes have no name servers.
            "purlin-cluster/src/discovery/dns.rs",
            "purlin-discovery/src/backend/kubernetes.rs",
            // Certificates for other servers, which simulated nodes do not call.
            "purlin-http/src/tls.rs",
            // The authorities of a gateway. A simulated one is given its identity.
            "purlin-cells/src/config.rs",
            "purlin/src/config/check.rs",
            "purlin-discovery/src/capability/section.rs",
            "purlin/src/config/file.rs",
            "purlin-host/src/config/settings.rs",
            // Memory and the age of secrets, which a node on a simulated disk does not measure.
            "purlin-reviewer/src/machine.rs",
            // Reads files only if a memory limit is set, which simulated nodes never have.
            "purlin-host/src/memory.rs",
            // The executable, which is the same for all simulated nodes.
            "purlin-net/src/rpc/build.rs",
        ],
    ),
];

/// Finds forbidden non-deterministic calls, and entries of `RESTRICTED_CALLS` that are no longer needed.
fn leaks(checkout: &Checkout) -> Result<Vec<String>, Failure> {
    let mut found = Vec::new();
    let mut used = BTreeSet::new();
    for package in checkout.metadata.workspace_packages() {
        let is_low = matches!(position(package), Ok(Position::Layer(layer)) if layer <= TOP);
        let needed = package.dependencies.iter().map(|it| it.name.as_str());
        let is_outside = needed.chain([package.name.as_str()]).any(|name| OUTSIDE.contains(&name));
        if !is_low || is_outside || CONNECTORS.contains(&package.name.as_str()) {
            continue;
        }
        let folder = package.manifest_path.with_file_name("src");
        for path in files_below(folder.as_std_path(), "rs")? {
            let name = path.strip_prefix(checkout.root.join("crates")).unwrap_or(&path);
            let Some(name) = name.to_str().filter(|_| !is_test(name)) else { continue };
            let text = fs::read_to_string(&path)
                .map_err(|error| Failure(format!("cannot read {}: {error}", path.display())))?;
            for (line, what) in leaks_in(&text, name, &mut used) {
                found.push(format!("crates/{name}:{line}: {what}"));
            }
        }
    }
    for (what, files) in RESTRICTED_CALLS {
        let unused = files.iter().filter(|file| !used.contains(&(*what, **file)));
        found.extend(
            unused.map(|file| format!("crates/{file} has no `{what}`: take it off the list")),
        );
    }
    Ok(found)
}

pub(crate) fn is_test(path: &Path) -> bool {
    path.components().any(|part| matches!(part.as_os_str().to_str(), Some("tests.rs" | "tests")))
}

/// Returns one file's forbidden calls with their line numbers. Records its allowed calls in `used`.
fn leaks_in<'a>(
    text: &str,
    name: &str,
    used: &mut BTreeSet<(&'a str, &'a str)>,
) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    // Stop at an inline test module. A `mod tests;` declaration does not end the search.
    let end = text.find("\nmod tests {").unwrap_or(text.len());
    let code: Vec<(usize, &str)> = (1..)
        .zip(text[..end].lines())
        .filter(|(_, line)| !line.trim_start().starts_with("//"))
        .collect();
    // Tokio's `Instant` is allowed, because the simulation controls the runtime's clock.
    let has_tokio_instant = text[..end]
        .split("\nuse tokio::")
        .skip(1)
        .any(|item| item.split(';').next().is_some_and(|item| item.contains("Instant")));
    let is_tokio_instant = |line: &str| match line.split_once("Instant::now()") {
        Some((before, _)) if before.ends_with("::") => before.ends_with("tokio::time::"),
        Some(_) => has_tokio_instant,
        None => false,
    };
    for (at, (number, line)) in code.iter().enumerate() {
        for (what, files) in RESTRICTED_CALLS {
            if !line.contains(what) || (*what == "Instant::now()" && is_tokio_instant(line)) {
                continue;
            }
            match files.iter().find(|file| **file == name) {
                Some(file) => drop(used.insert((*what, *file))),
                None => {
                    found.push((*number, format!("`{what}` bypasses the injected environment")))
                }
            }
        }
        let next = code.get(at + 1).map_or("", |(_, next)| next.trim());
        if line.contains("select! {") && next != "biased;" {
            found.push((*number, "`select!` without `biased;` polls in a random order".to_owned()));
        }
        if line.contains("sync::") && has_word(line, "watch") && !line.contains("purlin_core") {
            let what = "tokio's `watch` wakes in a random order; `purlin_core::watch` does not";
            found.push((*number, what.to_owned()));
        }
    }
    found
}

#[test]
fn library_code_never_bypasses_the_environment() {
    assert_eq!(leaks(&Checkout::find().unwrap()).unwrap(), Vec::<String>::new());
}

#[test]
fn restricted_calls_are_reported_only_in_product_code() {
    let text = "// Instant::now() is not for us\nlet at = std::time::Instant::now();\n\
                tokio::select! {\n    // Why.\n    biased;\n}\ntokio::select! {\n    a = b => {}\n}\n\
                use tokio::sync::{mpsc, watch};\nlet at = tokio::time::Instant::now();\n\
                #[cfg(test)]\nmod tests {\nfn now() { Instant::now() }\n}\n";
    let lines = |name| -> Vec<usize> {
        leaks_in(text, name, &mut BTreeSet::new()).into_iter().map(|(line, _)| line).collect()
    };
    assert_eq!(lines("purlin-net/src/peer.rs"), [2, 7, 10]);
    assert_eq!(lines("purlin-core/src/time.rs"), [7, 10], "this file may read the clock");
    let clocks = |import: &str| {
        let text = format!(
            "//! A file.\n{import}\nlet a = Instant::now();\nlet b = std::time::Instant::now();"
        );
        let found = leaks_in(&text, "purlin-net/src/peer.rs", &mut BTreeSet::new());
        found.len()
    };
    assert_eq!(clocks("use tokio::{sync::mpsc, time::Instant};"), 1);
    assert_eq!(clocks("use std::time::Instant;\nuse tokio::sync::mpsc;"), 2);
}
