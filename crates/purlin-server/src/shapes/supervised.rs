//! JSON bodies for supervised programs.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use purlin::{
    programs::{ExecRestart, ExecSpec, Line, Program, SpecError, StopSignal},
    supervisor::{ChildInfo, ChildStatus, StopOutcome, placement::Constraints},
};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::supervisors::{reason, starts_in_ms};

/// Body of `PUT /v1/supervised/{name}`: the program to run. Only `command` is required.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RunRequest {
    /// The program and its arguments. The program is a path, absolute or relative to `cwd`, or a
    /// name to be looked for in `PATH`.
    #[schema(example = json!(["./job.sh", "--all"]))]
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
    #[schema(example = "zone-2")]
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

impl RunRequest {
    /// Returns the program's placement constraints.
    #[must_use]
    pub fn wish(&self) -> Constraints {
        Constraints {
            zone: self.zone.clone(),
            region: self.region.clone(),
            roles: self.roles.clone(),
            labels: self.labels.clone(),
            with: self.with.clone(),
            apart: self.apart.clone(),
        }
    }

    /// Converts the request to a validated program specification.
    ///
    /// # Errors
    /// A [`SpecError`] names the field and its bound.
    pub fn spec(self) -> Result<ExecSpec, SpecError> {
        let mut command = self.command.into_iter();
        let mut spec = ExecSpec::new(command.next().unwrap_or_default()).args(command);
        spec.env = self.env;
        spec.cwd = self.cwd;
        spec.user = self.user;
        if let Some(signal) = self.stop_signal {
            spec.stop_signal = signal.parse::<StopSignal>()?;
        }
        if let Some(grace_ms) = self.grace_ms {
            spec.grace = Duration::from_millis(grace_ms);
        }
        if let Some(restart) = self.restart {
            spec.restart = restart.parse::<ExecRestart>()?;
        }
        spec.memory_max = self.memory_max;
        spec.cpu_millis = self.cpus.map(millis);
        spec.singleton = self.singleton;
        spec.check()?;
        Ok(spec)
    }
}

/// Converts cores to thousandths. A value that does not fit becomes 0 or `u32::MAX`, which
/// validation rejects.
fn millis(cpus: f64) -> u32 {
    let thousandths = (cpus * 1_000.0).round();
    // Convert through a string, because a cast would silently accept out-of-range values.
    format!("{thousandths:.0}").parse().unwrap_or(if cpus > 0.0 { u32::MAX } else { 0 })
}

/// `GET /v1/supervised`: the programs of the cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SupervisedReport {
    /// The programs whose name starts with the prefix, in name order.
    pub programs: Vec<ProgramReport>,
    /// The cursor to pass as `after` for the next page. `null` on the last page.
    pub next: Option<String>,
}

/// A supervised program's status and settings.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ProgramReport {
    /// The program's name.
    #[schema(example = "nightly")]
    pub name: String,
    /// The node that runs the program or will start it.
    #[schema(example = "n2")]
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
    #[schema(example = "starts again in 3 s: exit status 1")]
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

impl ProgramReport {
    /// Builds the report for a program that has exited and been removed.
    pub(crate) fn finished(name: &str) -> Self {
        Self { name: name.to_owned(), state: "over".to_owned(), ..Self::default() }
    }

    /// Builds the report for `program`. `fence` is its `PURLIN_FENCE` value, if known.
    pub(crate) fn of(program: &Program, status: &ChildStatus, fence: Option<u64>) -> Self {
        let (child, spec) = (&program.child, program.spec.as_ref());
        let Constraints { zone, region, roles, labels, with, apart } = child.options.wish.clone();
        let command =
            |spec: &ExecSpec| std::iter::once(&spec.command).chain(&spec.args).cloned().collect();
        Self {
            name: child.id.to_string(),
            node: child.node().map(|node| node.name.to_string()),
            incarnation: child.node().map(|node| node.incarnation.0),
            state: status.as_str().to_owned(),
            reason: reason(status),
            starts_in_ms: starts_in_ms(status),
            fence,
            restarts: child.restarts().into(),
            cause: child.cause().map(ToString::to_string),
            command: spec.map(command).unwrap_or_default(),
            env: spec.map(|spec| spec.env.keys().cloned().collect()).unwrap_or_default(),
            cwd: spec.and_then(|spec| spec.cwd.clone()),
            user: spec.and_then(|spec| spec.user.clone()),
            stop_signal: spec.map(|spec| spec.stop_signal.as_str().to_owned()),
            grace_ms: spec.map(|spec| u64::try_from(spec.grace.as_millis()).unwrap_or(u64::MAX)),
            restart: spec.map(|spec| spec.restart.as_str().to_owned()),
            memory_max: spec.and_then(|spec| spec.memory_max),
            cpus: spec.and_then(|spec| spec.cpu_millis).map(|millis| f64::from(millis) / 1_000.0),
            singleton: spec.is_some_and(|spec| spec.singleton),
            zone,
            region,
            roles,
            labels,
            with,
            apart,
        }
    }
}

/// Response to `PUT /v1/supervised/{name}`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RanReport {
    /// `started`: this request started the program. `released`: it was restarted from quarantine.
    /// `already`: an identical program already exists.
    pub ran: String,
    /// The program's status.
    #[serde(flatten)]
    pub program: ProgramReport,
}

/// Response to a `DELETE` of a program or another child.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StoppedReport {
    /// Whether the process is known to have exited. Either way, the child is removed and not
    /// restarted.
    pub ended: bool,
    /// If `ended` is `false`: the child's last node, and why its exit is unconfirmed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The data of a `line` in `GET /v1/supervised/{name}/logs`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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

impl LogLineReport {
    pub(crate) fn of(node: &str, line: Line) -> Self {
        Self {
            node: node.to_owned(),
            at_ms: line.at.as_millis(),
            stream: line.stream.as_str().to_owned(),
            text: line.text,
            part: line.is_part,
        }
    }
}

/// The data of `source` in `GET /v1/supervised/{name}/logs`: the source of the following lines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LogSourceReport {
    /// The node that stores the lines.
    pub node: String,
    /// The incarnation of that node.
    pub incarnation: u64,
}

impl StoppedReport {
    /// Builds the report for a stop. `child` is the child's record from before the stop.
    pub(crate) fn of(child: Option<&ChildInfo>, stopped: StopOutcome) -> Self {
        let reason = (stopped != StopOutcome::Ended).then(|| {
            match child.and_then(ChildInfo::node) {
                Some(node) => format!(
                    "{} did not confirm the exit; the child stops within its grace period, or when that node is reachable again",
                    node.name
                ),
                None => "a node that may be running the child did not respond".to_owned(),
            }
        });
        Self { ended: stopped == StopOutcome::Ended, reason }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(json: &str) -> RunRequest {
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn a_run_request_converts_to_the_equivalent_spec() {
        let spec = parse(r#"{"command": ["a", "b"]}"#).spec().unwrap();
        assert_eq!(spec, ExecSpec::new("a").args(["b"]));
        let all = r#"{"command": ["a"], "env": {"X": "1"}, "cwd": "/tmp", "user": "nobody",
            "stop_signal": "int", "grace_ms": 1, "restart": "never", "memory_max": 1048576,
            "cpus": 0.5, "singleton": true}"#;
        let spec = parse(all).spec().unwrap();
        assert_eq!(spec.cpu_millis, Some(500));
        assert_eq!((spec.restart, spec.stop_signal), (ExecRestart::Never, StopSignal::Int));
        assert_eq!((spec.grace, spec.memory_max), (Duration::from_millis(1), Some(1 << 20)));
        assert!(spec.singleton);
    }

    #[test]
    fn a_run_request_carries_all_placement_constraints() {
        assert_eq!(parse(r#"{"command": ["a"]}"#).wish(), Constraints::default());
        let all = r#"{"command": ["a"], "zone": "z", "region": "r", "roles": ["gpu"],
            "labels": {"disk": "ssd"}, "with": "db", "apart": "web"}"#;
        let wish = Constraints {
            zone: Some("z".to_owned()),
            region: Some("r".to_owned()),
            roles: ["gpu".to_owned()].into(),
            labels: [("disk".to_owned(), "ssd".to_owned())].into(),
            with: Some("db".to_owned()),
            apart: Some("web".to_owned()),
        };
        assert_eq!(parse(all).wish(), wish);
    }

    #[test]
    fn a_validation_error_names_its_field() {
        for (json, field) in [
            (r#"{"command": []}"#, "command"),
            (r#"{"command": ["a"], "cpus": 0}"#, "cpus in thousandths"),
            (r#"{"command": ["a"], "cpus": -1}"#, "cpus in thousandths"),
            (r#"{"command": ["a"], "cpus": 1e300}"#, "cpus in thousandths"),
            (r#"{"command": ["a"], "restart": "often"}"#, "restart"),
            (r#"{"command": ["a"], "grace_ms": 3600001}"#, "grace in ms"),
        ] {
            assert_eq!(parse(json).spec().unwrap_err().field(), field, "{json}");
        }
        assert!(serde_json::from_str::<RunRequest>(r#"{"command": ["a"], "cpu": 1}"#).is_err());
    }
}
