//! The `[exec]` section.

use std::path::PathBuf;

use purlin_core::NodeName;
use purlin_host::config::{KeySpec, Kind, Problem, Settings};
use purlin_supervisor::split::{Policy, PolicyError, SplitConfig};

/// The `[exec]` section: running operating system programs.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExecSection {
    /// Whether this node runs programs. The program that starts the node must begin its `main` with
    /// `purlin::programs::guarded()`, as the `purlin` binary does.
    pub enabled: bool,
    /// Parent cgroup v2 directory. Each program with resource limits gets its own cgroup below it.
    pub cgroup: Option<PathBuf>,
    /// Which side of a partition runs programs, and which nodes count in that decision.
    pub split: SplitConfig,
    /// Maximum size of one log file of a program's output.
    pub log_file_bytes_max: u64,
}

pub(super) fn read(settings: &Settings, problems: &mut Vec<Problem>) -> ExecSection {
    let split = split(settings).unwrap_or_else(|problem| {
        problems.push(problem);
        SplitConfig::new(Policy::None)
    });
    ExecSection {
        enabled: settings.switch("exec.enabled"),
        cgroup: settings.path("exec.cgroup"),
        split,
        log_file_bytes_max: settings.count("exec.log_file_bytes_max") as u64,
    }
}

/// Reads `exec.split` and `exec.voters`.
fn split(settings: &Settings) -> Result<SplitConfig, Problem> {
    let wrong = |key: &str, text: String| settings.problem(key, text);
    let text = settings.text("exec.split").expect("exec.split has a default");
    let policy: Policy =
        text.parse().map_err(|error: PolicyError| wrong("exec.split", error.to_string()))?;
    if policy == Policy::Lease && settings.list("raft.voters").is_empty() {
        let text = "is lease, which requires raft.voters: without voters, no node could run \
                    programs";
        return Err(wrong("exec.split", text.to_owned()));
    }
    let mut split = SplitConfig::new(policy);
    for name in settings.list("exec.voters") {
        let voter = NodeName::recorded(&name)
            .map_err(|error| wrong("exec.voters", format!("contains {name:?}: {error}")))?;
        split.voters.insert(voter);
    }
    split.check().map_err(|error| wrong("exec.split", error.to_string()))?;
    Ok(split)
}

pub(super) const KEYS: &[KeySpec] = &[
    KeySpec::inherited(
        "exec",
        "enabled",
        Kind::Switch,
        "whether this node runs programs; any client with the token can then run commands \
         as the node's user",
    )
    .default("false"),
    KeySpec::per_node(
        "exec",
        "cgroup",
        Kind::Path,
        "cgroup v2 directory for program limits, delegated to the node's user with its \
         controllers; if unset, memory is limited by address space and CPU is not limited",
    ),
    KeySpec::inherited(
        "exec",
        "split",
        Kind::Text,
        "which side of a partition runs programs: none (all sides), keep-majority, \
         static-quorum=N, keep-oldest, keep-oldest-even-alone, down-all, or lease (the side \
         that gets a lease from raft.voters); must be the same on all nodes",
    )
    .default("none"),
    KeySpec::inherited(
        "exec",
        "voters",
        Kind::List,
        "nodes that exec.split counts, reachable or not; the last stable membership if unset",
    ),
    KeySpec::per_node(
        "exec",
        "log_file_bytes_max",
        Kind::Bytes { min: 64 << 10, max: 1024 << 20 },
        "maximum size of one output file of a program; 4 files are kept (default is an \
         estimate)",
    )
    .default("4MiB"),
];
