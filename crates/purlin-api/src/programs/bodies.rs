//! The JSON bodies of these endpoints.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// Body of `PUT /v1/supervised/{name}`: the program to run. Only `command` is required.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RunRequest {
    /// The program and its arguments. The program is a path, absolute or relative to `cwd`, or a
    /// name to be looked for in `PATH`.
    #[cfg_attr(feature = "openapi", schema(example = json!(["./job.sh", "--all"])))]
    pub command: Vec<String>,
    /// Environment variables, in addition to those that the node sets.
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// The working directory, as an absolute path. Default: `/`.
    #[serde(default)]
    pub cwd: Option<String>,
    /// `USER` or `USER:GROUP`, names or numbers; default the node's own.
    #[serde(default)]
    pub user: Option<String>,
    /// `TERM` (default), `INT`, `QUIT`, `HUP`, `USR1`, `USR2` or `KILL`.
    #[serde(default)]
    pub stop_signal: Option<String>,
    /// The time from the stop signal until the program is killed, in milliseconds: at most
    /// 3,600,000, default 10,000.
    #[serde(default)]
    pub grace_ms: Option<u64>,
    /// The restart policy: `always` (default), `on-failure` or `never`.
    #[serde(default)]
    pub restart: Option<String>,
    /// The memory limit in bytes, at least 1 MiB.
    #[serde(default)]
    pub memory_max: Option<u64>,
    /// The CPU limit in cores, such as 0.5. Needs `exec.cgroup` on the node that runs the program.
    #[serde(default)]
    pub cpus: Option<f64>,
    /// Whether two copies must not run at once. A singleton runs only on the node that holds its
    /// lease. Without leases (no `raft.voters`), it is killed if its node stalls for five seconds.
    #[serde(default)]
    pub singleton: bool,
    /// Run only on nodes in this zone.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(example = "zone-2"))]
    pub zone: Option<String>,
    /// Run only on nodes in this region.
    #[serde(default)]
    pub region: Option<String>,
    /// Run only on nodes with all of these roles.
    #[serde(default)]
    pub roles: BTreeSet<String>,
    /// Run only on nodes with all of these labels.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Run on the same node as the named program, if that program is running and its node is
    /// eligible.
    #[serde(default)]
    pub with: Option<String>,
    /// An anti-affinity tag. Programs with the same tag run on different nodes where possible.
    #[serde(default)]
    pub apart: Option<String>,
}

/// `GET /v1/supervised`: the programs of the cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SupervisedReport {
    /// The programs whose name starts with the prefix, in name order.
    pub programs: Vec<ProgramReport>,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
}

/// A supervised program's status and settings.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ProgramReport {
    /// The program's name.
    #[cfg_attr(feature = "openapi", schema(example = "nightly"))]
    pub name: String,
    /// The node that runs the program or will start it.
    #[cfg_attr(feature = "openapi", schema(example = "n2"))]
    pub node: Option<String>,
    /// The incarnation of that node.
    pub incarnation: Option<u64>,
    /// The program's state:
    /// - `running`, `starting`;
    /// - `restarting`: it failed, and its node restarts it after a delay;
    /// - `waiting`: it is a singleton, and its node is waiting for the lease;
    /// - `quarantined`: it failed too often and is not restarted for a while;
    /// - `interrupted`: it runs only once, and its node went down or left before it finished;
    /// - `node_gone`: its node is down or has left, and another node will start it;
    /// - `no_node`: no node has the required zone, region or role;
    /// - `blocked`: this side of a partition may not run it;
    /// - `over` (only in the response to `PUT`): it has already exited and been removed.
    pub state: String,
    /// Why the program is not running, in a sentence. `null` while it runs.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(example = "starts again in 3 s: exit status 1"))]
    pub reason: Option<String>,
    /// The time until the next start, in milliseconds, if known.
    #[serde(default)]
    pub starts_in_ms: Option<u64>,
    /// The fencing token passed in `PURLIN_FENCE`, which increases with every start. `null` for a
    /// singleton that is not running or whose node does not respond.
    pub fence: Option<u64>,
    /// The number of restarts after a failure of the program or its node.
    pub restarts: u64,
    /// The reason for the current placement or state.
    pub cause: Option<String>,
    /// The program and its arguments. Empty if a later release stored them in a format that this
    /// one cannot read.
    pub command: Vec<String>,
    /// The names of the program's environment variables. The values are omitted because they may be
    /// secrets.
    pub env: Vec<String>,
    /// The working directory.
    pub cwd: Option<String>,
    /// The user that the program runs as, if not the node's user.
    pub user: Option<String>,
    /// The signal sent to stop the program.
    pub stop_signal: Option<String>,
    /// The time from the stop signal until the program is killed, in milliseconds.
    pub grace_ms: Option<u64>,
    /// The restart policy: `always`, `on-failure` or `never`.
    pub restart: Option<String>,
    /// The memory limit in bytes.
    pub memory_max: Option<u64>,
    /// The CPU limit in cores.
    pub cpus: Option<f64>,
    /// Whether two copies must not run at once.
    pub singleton: bool,
    /// The zone that the program must run in.
    #[serde(default)]
    pub zone: Option<String>,
    /// The region that the program must run in.
    #[serde(default)]
    pub region: Option<String>,
    /// Roles that its node must have.
    #[serde(default)]
    pub roles: BTreeSet<String>,
    /// Labels that its node must have.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The program with which this one should share a node.
    #[serde(default)]
    pub with: Option<String>,
    /// An anti-affinity tag. Programs with the same tag run on different nodes where possible.
    #[serde(default)]
    pub apart: Option<String>,
}

/// Response to `PUT /v1/supervised/{name}`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RanReport {
    /// `started`: this request started the program. `released`: it was restarted from quarantine.
    /// `already`: an identical program already exists.
    pub ran: String,
    /// The program's status.
    #[serde(flatten)]
    pub program: ProgramReport,
}

/// Response to a `DELETE` of a program or another child.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StoppedReport {
    /// Whether the process is known to have exited. Either way, the child is removed and not
    /// restarted.
    pub ended: bool,
    /// If `ended` is `false`: the child's last node, and why its exit is unconfirmed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The data of a `line` in `GET /v1/supervised/{name}/logs`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LogLineReport {
    /// The node that recorded the line.
    pub node: String,
    /// When the line was recorded, in Unix milliseconds by that node's clock.
    pub at_ms: u64,
    /// `stdout`, `stderr`, or `purlin` for the node's own messages about the program.
    pub stream: String,
    /// The text without the line ending. Invalid UTF-8 is replaced.
    pub text: String,
    /// Whether the line continues in the next `line` event with the same `stream`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub part: bool,
}

/// The data of `source` in `GET /v1/supervised/{name}/logs`: the source of the following lines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LogSourceReport {
    /// The node that stores the lines.
    pub node: String,
    /// The incarnation of that node.
    pub incarnation: u64,
}
