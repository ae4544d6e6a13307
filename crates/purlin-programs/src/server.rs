//! The process that wraps one operating-system program.

use std::{
    ffi::OsString,
    fmt,
    os::unix::ffi::OsStrExt as _,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use nix::sys::signal::Signal;
use purlin_core::{Clock, NodeId, WallTime};
use purlin_process::{Context, ExitReason};
use serde::{Deserialize, Serialize};

use crate::{
    guard::{GuardCommand, HEARTBEAT_TIMEOUT},
    lease::{RunLease, SingletonLeases},
    logs::{Logs, Writer},
    run::{self, RunningProgram, StartError, Watchdog},
    spec::{ExecRestart, ExecSpec, StopSignal, check_name},
    wire::{LaunchSpec, Limits},
};

pub use crate::guard::HostError;

/// How long to wait for an exit after `SIGKILL`. A process blocked in a write to an unresponsive
/// file server cannot exit until the write returns.
pub(crate) const KILL_WITHIN: Duration = Duration::from_secs(10);

/// Environment variables that programs inherit from the node. Others are withheld because they may
/// contain the node's configuration or secrets.
const INHERITED: [&str; 8] = ["PATH", "HOME", "USER", "LOGNAME", "SHELL", "LANG", "TZ", "TMPDIR"];
/// User-specific variables, which are not inherited if the spec sets a user.
const USER_VARIABLES: [&str; 4] = ["HOME", "USER", "LOGNAME", "SHELL"];
const PATH_DEFAULT: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The resources and settings with which a node runs programs.
pub struct ExecHost {
    /// The node.
    pub node: NodeId,
    /// The node's clock.
    pub clock: Arc<dyn Clock>,
    /// How to start guards.
    pub guard: GuardCommand,
    /// Where output is kept.
    pub logs: Logs,
    /// A cgroup v2 directory in which the node may create child cgroups, with the required
    /// controllers enabled. Without it, `memory_max` limits the address space of each process and
    /// `cpu_millis` is rejected.
    pub cgroup: Option<PathBuf>,
    /// The node's HTTP API, which programs find in `PURLIN_NODE`.
    pub url: Option<String>,
    /// Singleton leases. If set, a singleton runs only while this node holds its lease.
    pub turns: Option<SingletonLeases>,
}

impl fmt::Debug for ExecHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, logs, cgroup, .. } = self;
        f.debug_struct("ExecHost")
            .field("node", node)
            .field("logs", logs)
            .field("cgroup", cgroup)
            .finish_non_exhaustive()
    }
}

/// The start arguments of an [`Exec`].
#[derive(Debug, Clone)]
pub struct ExecArgs {
    /// The node's resources and settings.
    pub host: Arc<ExecHost>,
    /// The program's name.
    pub name: Arc<str>,
    /// The program's spec.
    pub spec: ExecSpec,
    /// The fencing token, greater than that of every earlier start of this name.
    pub fence: u64,
    /// The number of restarts so far.
    pub restarts: u32,
}

/// The status of a running program.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramStatus {
    /// The program's name.
    pub name: String,
    /// The node that runs the program.
    pub node: NodeId,
    /// The OS process id, which is also the process group id.
    pub pid: i32,
    /// The value of `PURLIN_FENCE`.
    pub fence: u64,
    /// The number of restarts so far.
    pub restarts: u32,
    /// The start time.
    pub started_at: WallTime,
    /// The command line, quoted for a shell.
    pub command: String,
}

/// The process that wraps one running program.
///
/// The process exits when the program does: with [`ExitReason::Normal`] for status 0, otherwise
/// with [`ExitReason::Failed`] and the status or signal. A run-once program that lost its lease or
/// its guard gives [`ExitReason::Killed`]. On a stop request, the process sends the stop signal to
/// the program's group, waits for the grace period, then kills the group. If the process or its
/// node is killed, so is the program: see [`guard`](mod@crate::guard). Descendants that outlive the
/// program are killed.
///
/// The program's standard input is empty. It inherits `PATH`, `HOME`, `USER`, `LOGNAME`, `SHELL`,
/// `LANG`, `TZ`, `TMPDIR` and `LC_*` from the node. The spec's variables are applied next, and then
/// these:
///
/// | variable | value |
/// |---|---|
/// | `PURLIN_CHILD` | the program's name |
/// | `PURLIN_FENCE` | the fencing token of this start, so that external systems can reject smaller ones. With [`ExecHost::turns`], a singleton gets its lease's token, which increases even across partitions |
/// | `PURLIN_RESTARTS` | the number of restarts so far |
/// | `PURLIN_NODE_NAME` | the node it runs on |
/// | `PURLIN_NODE` | that node's HTTP API, if it has one; the `purlin` command connects to it |
#[derive(Debug)]
pub struct Exec {
    args: ExecArgs,
    running: RunningProgram,
    log: Arc<Writer>,
    started_at: WallTime,
}

#[purlin_process::server(crate = "::purlin_process", kind = "exec")]
impl Exec {
    #[init]
    pub(crate) async fn start(
        mut args: ExecArgs,
        ctx: &mut Context<Self>,
    ) -> Result<Self, ExitReason> {
        check_name(&args.name).map_err(ExitReason::failed)?;
        let log = Arc::new(args.host.logs.open(&args.name).await);
        args.check().map_err(|why| ExitReason::stopped(log_start_error(&log, why)))?;
        let leases = args.host.turns.as_ref().filter(|_| args.spec.singleton);
        let lease = match leases {
            Some(leases) => {
                let lease =
                    leases.acquire(&args.name, &args.host.node, args.fence, &args.host.clock).await;
                Some(lease.map_err(|why| ExitReason::failed(log_start_error(&log, why)))?)
            }
            None => None,
        };
        let watchdog = match &lease {
            Some(lease) => lease.watchdog(),
            None if args.spec.singleton => Watchdog::Heartbeat(HEARTBEAT_TIMEOUT),
            None => Watchdog::Off,
        };
        args.fence = lease.as_ref().map_or(args.fence, RunLease::token);
        let launch = args.launch(&watchdog);
        let (me, guard) = (ctx.me(), args.host.guard.command(&args.name));
        let lost_lease = Arc::new(AtomicBool::new(false));
        let (was_lost, is_once) =
            (Arc::clone(&lost_lease), args.spec.restart == ExecRestart::Never);
        // Use a stop signal: unlike a message, it is delivered even if the mailbox is full.
        let on_exit = move |outcome: run::Outcome| {
            let was_ended = was_lost.load(Ordering::Relaxed) || outcome == run::Outcome::GuardLost;
            // An interrupted run-once program must not count as finished.
            let is_killed = is_once && was_ended;
            me.stop(if is_killed { ExitReason::Killed } else { outcome.reason() });
        };
        let running = run::start(guard, launch, watchdog, Arc::clone(&log), on_exit).await;
        let running = match (running, lease) {
            (Ok(running), Some(lease)) => {
                let program = running.downgrade(signal(args.spec.stop_signal));
                let log = Arc::clone(&log);
                let lost = move |why: &str| {
                    lost_lease.store(true, Ordering::Relaxed);
                    log.note(format_args!("stopping: {why}"));
                };
                tokio::spawn(lease.hold(program, lost));
                running
            }
            (Ok(running), None) => running,
            (Err(why), lease) => {
                if let Some(lease) = lease {
                    lease.release().await;
                }
                return Err(match log_start_error(&log, why) {
                    // Another node may be able to run the program.
                    why @ StartError::Refused(_) => ExitReason::stopped(why),
                    why @ StartError::Guard(_) => ExitReason::failed(why),
                });
            }
        };
        let (node, pid, fence) = (&args.host.node.name, running.pid, args.fence);
        log.note(format_args!("started on {node} as {pid}, fencing token {fence}: {}", args.spec));
        let started_at = args.host.clock.wall();
        Ok(Self { args, running, log, started_at })
    }

    /// Returns the program's status.
    #[call]
    #[must_use]
    pub fn status(&self) -> ProgramStatus {
        ProgramStatus {
            name: self.args.name.to_string(),
            node: self.args.host.node.clone(),
            pid: self.running.pid,
            fence: self.args.fence,
            restarts: self.args.restarts,
            started_at: self.started_at,
            command: self.args.spec.to_string(),
        }
    }

    #[terminate]
    async fn stop(&mut self, reason: &ExitReason) {
        if self.running.ended(Duration::ZERO).await.is_some() {
            return;
        }
        let ExecSpec { stop_signal, grace, .. } = self.args.spec;
        self.log.note(format_args!("stopping with {}: {reason}", stop_signal.as_str()));
        self.running.signal(signal(stop_signal)).await;
        if self.running.ended(grace).await.is_some() {
            return;
        }
        self.log.note(format_args!("still running after {grace:?}: killing it"));
        self.running.signal(Signal::SIGKILL).await;
        if self.running.ended(KILL_WITHIN).await.is_none() {
            tracing::error!(name = %self.args.name, pid = self.running.pid, "program did not exit after SIGKILL");
        }
    }

    #[summary]
    fn summary(&self) -> String {
        format!("pid {}: {}", self.running.pid, self.args.spec)
    }
}

fn log_start_error<E: fmt::Display>(log: &Writer, why: E) -> E {
    log.note(format_args!("cannot start: {why}"));
    why
}

pub(crate) fn signal(stop: StopSignal) -> Signal {
    match stop {
        StopSignal::Term => Signal::SIGTERM,
        StopSignal::Int => Signal::SIGINT,
        StopSignal::Quit => Signal::SIGQUIT,
        StopSignal::Hup => Signal::SIGHUP,
        StopSignal::Usr1 => Signal::SIGUSR1,
        StopSignal::Usr2 => Signal::SIGUSR2,
        StopSignal::Kill => Signal::SIGKILL,
    }
}

impl ExecArgs {
    /// Checks that this node can run the program, as far as possible without starting it.
    pub(crate) fn check(&self) -> Result<(), String> {
        let Self { host, spec, .. } = self;
        check_name(&self.name).map_err(|error| error.to_string())?;
        spec.check().map_err(|error| error.to_string())?;
        if let (Some(millis), None) = (spec.cpu_millis, &host.cgroup) {
            return Err(format!(
                "cpus of {}.{:03} needs a cgroup: set exec.cgroup on {} to a directory of a cgroup v2 with the cpu controller",
                millis / 1_000,
                millis % 1_000,
                host.node.name
            ));
        }
        Ok(())
    }

    pub(crate) fn launch(&self, watchdog: &Watchdog) -> LaunchSpec {
        let Self { host, spec, .. } = self;
        let is_limited = spec.memory_max.is_some() || spec.cpu_millis.is_some();
        let cgroup = host.cgroup.as_ref().map(|dir| dir.to_string_lossy().into_owned());
        LaunchSpec {
            name: self.name.to_string(),
            command: spec.command.clone(),
            args: spec.args.clone(),
            env: self.environment(std::env::vars_os()),
            cwd: spec.cwd.clone().unwrap_or_else(|| "/".to_owned()),
            user: spec.user.clone(),
            limits: Limits {
                cgroup: cgroup.filter(|_| is_limited),
                memory_max: spec.memory_max,
                cpu_millis: spec.cpu_millis,
            },
            heartbeat_timeout_ms: watchdog.heartbeat_timeout_ms(),
            linger_ms: 0,
            input: Vec::new(),
        }
    }

    /// Builds the program's environment from the node's.
    fn environment(
        &self,
        nodes: impl Iterator<Item = (OsString, OsString)>,
    ) -> Vec<(Vec<u8>, Vec<u8>)> {
        let is_another_user = self.spec.user.is_some();
        let mut all = std::collections::BTreeMap::new();
        all.insert(b"PATH".to_vec(), PATH_DEFAULT.as_bytes().to_vec());
        for (name, value) in nodes {
            let Some(text) = name.to_str() else { continue };
            let is_inherited = INHERITED.contains(&text) || text.starts_with("LC_");
            if is_inherited && !(is_another_user && USER_VARIABLES.contains(&text)) {
                all.insert(text.as_bytes().to_vec(), value.as_bytes().to_vec());
            }
        }
        let host = &self.host;
        let mut set = |name: &str, value: &str| {
            all.insert(name.as_bytes().to_vec(), value.as_bytes().to_vec());
        };
        for (name, value) in &self.spec.env {
            set(name, value);
        }
        set("PURLIN_CHILD", &self.name);
        set("PURLIN_FENCE", &self.fence.to_string());
        set("PURLIN_RESTARTS", &self.restarts.to_string());
        set("PURLIN_NODE_NAME", host.node.name.as_str());
        if let Some(url) = &host.url {
            set("PURLIN_NODE", url);
        }
        all.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use purlin_core::{Incarnation, SystemClock};

    use super::*;
    use crate::LogLimits;

    fn args(spec: ExecSpec) -> ExecArgs {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let host = ExecHost {
            node: NodeId { name: "n2".parse().unwrap(), incarnation: Incarnation(3) },
            guard: GuardCommand::program("/bin/false"),
            logs: Logs::new(LogLimits::default(), None, Arc::clone(&clock)),
            clock,
            cgroup: None,
            url: Some("http://127.0.0.1:4901".to_owned()),
            turns: None,
        };
        ExecArgs { host: Arc::new(host), name: "job".into(), spec, fence: 7, restarts: 2 }
    }

    #[test]
    fn a_program_inherits_only_the_listed_variables() {
        let mut spec = ExecSpec::new("x");
        spec.env.insert("TZ".into(), "UTC".into());
        let nodes =
            [("HOME", "/root"), ("TZ", "CET"), ("LC_ALL", "C"), ("PURLIN_HTTP__TOKEN", "s")];
        let nodes = || nodes.iter().map(|(name, value)| (name.into(), value.into()));
        let text = |args: &ExecArgs| {
            let env = args.environment(nodes());
            let line = |(name, value): &(Vec<u8>, Vec<u8>)| {
                format!("{}={}", String::from_utf8_lossy(name), String::from_utf8_lossy(value))
            };
            env.iter().map(line).collect::<Vec<_>>()
        };
        let path = format!("PATH={PATH_DEFAULT}");
        let own = [
            "PURLIN_CHILD=job",
            "PURLIN_FENCE=7",
            "PURLIN_NODE=http://127.0.0.1:4901",
            "PURLIN_NODE_NAME=n2",
            "PURLIN_RESTARTS=2",
            "TZ=UTC",
        ];
        let expected = ["HOME=/root", "LC_ALL=C", &path].into_iter().chain(own);
        assert_eq!(text(&args(spec.clone())), expected.collect::<Vec<_>>());
        // A program that runs as another user does not inherit `HOME`.
        spec.user = Some("nobody".into());
        let expected = ["LC_ALL=C", &path].into_iter().chain(own);
        assert_eq!(text(&args(spec)), expected.collect::<Vec<_>>());
    }

    #[test]
    fn a_cpu_limit_without_a_cgroup_is_refused_with_advice() {
        let mut spec = ExecSpec::new("x");
        spec.cpu_millis = Some(1_500);
        let error = args(spec).check().unwrap_err();
        assert!(
            error.starts_with("cpus of 1.500 needs a cgroup: set exec.cgroup on n2"),
            "{error}"
        );
    }
}
