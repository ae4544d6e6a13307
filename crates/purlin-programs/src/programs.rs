//! Programs that run somewhere in the cluster: started, found, read and stopped from any node.

use std::{fmt, sync::Arc, time::Duration};

use purlin_cluster::{MemberCallError, MembersRpc, Selector};
use purlin_core::postcard;
use purlin_core::{Clock, NodeId, NodeName};
use purlin_net::rpc::ServeError;
use purlin_process::{Backoff, ExitReason, Intensity, Restart, SpawnOptions};
use purlin_supervisor::{
    ChildInfo, ChildOptions, ChildStatus, Kind, KindError, StartChildError, StartContext,
    StopOutcome, Supervisor, SupervisorConfig, SupervisorError, Supervisors,
    placement::Constraints, split::SplitConfig,
};
use serde::{Deserialize, Serialize};

use crate::{
    logs::{self, LogRead, Logs, ReadFrom, ReadLog},
    server::{Exec, ExecArgs, ExecHost, ExecStatus, KILL_WITHIN},
    spec::{ExecRestart, ExecSpec, GRACE_MAX, SpecError, check_name},
};

/// The supervisor that programs are children of, and the name of their kind.
pub const PROGRAMS: &str = "exec";

/// Timeout for asking other nodes whether they have a program's log or still run it.
const FIND_WITHIN: Duration = Duration::from_secs(2);
/// Timeout for asking a singleton's node for its fencing token.
const FENCE_WITHIN: Duration = Duration::from_secs(1);
/// How long a start waits for a stopped program of the same name. Longer than the default grace.
const EXIT_WITHIN: Duration = Duration::from_secs(12);
const EXIT_POLL_EVERY: Duration = Duration::from_millis(50);

/// The stored form of a spec. Each version is a variant, and older releases reject unknown ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoredSpec {
    /// The format introduced in release 0.1.
    V1(ExecSpec),
}

/// The child kind `exec`, which runs programs on one node.
#[derive(Debug, Clone)]
pub struct ExecKind(Arc<ExecHost>);

impl ExecKind {
    /// Creates the kind for programs that run on `host`.
    #[must_use]
    pub fn new(host: Arc<ExecHost>) -> Self {
        Self(host)
    }
}

impl Kind for ExecKind {
    const NAME: &'static str = PROGRAMS;
    type Server = Exec;
    type Args = StoredSpec;
    type State = ();
    // For `--restart never`: rerunning a half-finished program, such as a migration, is unsafe.
    const RUNS_ONCE: bool = true;

    fn args(&self, stored: StoredSpec, context: StartContext<()>) -> Result<ExecArgs, KindError> {
        let StoredSpec::V1(spec) = stored;
        let args = ExecArgs {
            host: Arc::clone(&self.0),
            name: context.id,
            spec,
            fence: context.fence.0,
            restarts: context.restarts,
        };
        // Refuse before starting anything, so that another node can try.
        args.check().map_err(KindError::refused)?;
        Ok(args)
    }

    fn options(&self) -> SpawnOptions {
        // The program's grace period normally applies. These timeouts only catch a hung shutdown.
        let within = GRACE_MAX + 2 * KILL_WITHIN;
        SpawnOptions { terminate_within: within, drain_within: within, ..SpawnOptions::default() }
    }
}

/// The programs of a cluster, as one node sees them. Cheap to clone.
///
/// # Guarantees
/// The guarantees of [`Supervisor`] apply. A program runs on one node and is restarted on another
/// once the membership declares that node down. Without a split policy, both sides of a partition
/// run it, and the copy placed later survives the heal. With a policy, the losing side stops its
/// programs and the winning side starts them after a delay. Every start has a greater
/// `PURLIN_FENCE`. If [`SingletonLeases`](crate::SingletonLeases) are configured, a singleton runs
/// only on the node that holds its lease: at most one copy runs at a time, and none on a side that
/// cannot reach the lease service. Programs are not rebalanced when a node joins, because they have
/// no state to hand off and a move would only interrupt them. A drain moves all programs except
/// run-once programs ([`ExecRestart::Never`]), which have until the drain deadline to finish. A
/// run-once program that was stopped early is listed as interrupted and restarts only on request.
#[derive(Clone)]
pub struct Programs {
    supervisor: Supervisor,
    logs: Logs,
    rpc: MembersRpc,
    me: NodeId,
    is_host: bool,
}

impl fmt::Debug for Programs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Programs")
            .field("logs", &self.logs)
            .field("is_host", &self.is_host)
            .finish_non_exhaustive()
    }
}

/// A program, as this node knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Program {
    /// The program's placement and state.
    pub child: ChildInfo,
    /// The program's spec, or `None` if a newer release wrote it in an unknown format.
    pub spec: Option<ExecSpec>,
}

impl From<ChildInfo> for Program {
    fn from(child: ChildInfo) -> Self {
        let stored = postcard::take_from_bytes::<StoredSpec>(&child.args);
        let spec = stored.ok().map(|(StoredSpec::V1(spec), _)| spec);
        Self { child, spec }
    }
}

/// The result of a request to run a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunOutcome {
    /// This request started the program.
    Started,
    /// The program was quarantined or interrupted, and is being restarted.
    Released,
    /// An identical program already exists.
    Already,
}

/// Why a program was not started.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// The name or the spec is invalid.
    #[error(transparent)]
    Spec(#[from] SpecError),
    /// No node that is up runs programs.
    #[error("no node runs programs: set exec.enabled in the purlin.toml of at least one node")]
    NoHost,
    /// A stopped program of this name has not exited yet. Nothing was started. Retry later.
    #[error("a stopped program of this name has not exited yet: retry after its grace period")]
    Stopping,
    /// The supervisor failed to start the program.
    #[error(transparent)]
    Start(#[from] StartChildError),
}

purlin_core::outcomes!(RunError {
    // The guard cleans up a program that failed during startup.
    Start(StartChildError::Kind(_)) | Spec | NoHost => NotDone, GiveUp;
    Stopping => NotDone, Retry;
    Start(error) => error.outcome(), error.advice();
});

/// Why a log was not read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LogError {
    /// No responding node has a log of that name.
    #[error("no node has output of {0:?}")]
    Absent(String),
    /// The call to the node that has the log failed.
    #[error(transparent)]
    Call(#[from] MemberCallError),
}

impl Programs {
    /// Starts the programs service. Call it once per node. Every node can start and find programs
    /// and read their logs. Only a node with a `host` runs them. `split` decides which side of a
    /// partition runs programs, and must be the same on all nodes.
    ///
    /// # Errors
    /// [`SetupError`].
    pub fn start(
        supervisors: &Supervisors,
        rpc: &MembersRpc,
        me: &NodeId,
        clock: &Arc<dyn Clock>,
        split: SplitConfig,
        host: Option<Arc<ExecHost>>,
    ) -> Result<Self, SetupError> {
        let supervisor = supervisors.get(PROGRAMS)?;
        supervisor.configure(SupervisorConfig { split, ..SupervisorConfig::default() })?;
        let (is_host, logs) = match host {
            Some(host) => {
                let logs = host.logs.clone();
                if let Some(leases) = &host.turns {
                    leases.set_reporter(supervisor.wait_reporter());
                }
                supervisor.register_kind(ExecKind::new(host))?;
                (true, logs)
            }
            None => (false, Logs::new(crate::LogLimits::default(), None, Arc::clone(clock))),
        };
        logs.serve(rpc, me.clone())?;
        let (rpc, me) = (rpc.clone(), me.clone());
        Ok(Self { supervisor, logs, rpc, me, is_host })
    }

    /// Whether this node runs programs itself.
    #[must_use]
    pub fn is_host(&self) -> bool {
        self.is_host
    }

    /// Returns the logs of the programs that run or ran on this node.
    #[must_use]
    pub fn logs(&self) -> &Logs {
        &self.logs
    }

    /// Returns the programs' supervisor, for its events, plan and pauses.
    #[must_use]
    pub fn supervisor(&self) -> &Supervisor {
        &self.supervisor
    }

    /// Starts `spec` as `name` on a node that satisfies `constraints`, and waits until it runs. An
    /// identical program keeps running, or is restarted if it was quarantined or interrupted.
    ///
    /// # Errors
    /// [`RunError`], with [`StartChildError::Exists`] if a different program has the name.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the start.
    #[purlin_macros::compiled_once]
    pub async fn run(
        &self,
        name: &str,
        spec: ExecSpec,
        constraints: Constraints,
    ) -> Result<RunOutcome, RunError> {
        check_name(name)?;
        spec.check()?;
        self.wait_for_earlier_run(name).await?;
        let options = options(&spec, constraints);
        match self.supervisor.start_child::<ExecKind>(name, &StoredSpec::V1(spec), options).await {
            Ok(_) => Ok(RunOutcome::Started),
            Err(StartChildError::Exists { same: true, .. }) => {
                match self.supervisor.release(name) {
                    Ok(()) => Ok(RunOutcome::Released),
                    Err(_not_in_quarantine) => Ok(RunOutcome::Already),
                }
            }
            Err(StartChildError::Unplaceable(_)) if self.hosts().is_empty() => {
                Err(RunError::NoHost)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Waits until no reachable node is still stopping a removed program called `name`.
    async fn wait_for_earlier_run(&self, name: &str) -> Result<(), RunError> {
        let (all, request) = (Selector::all(), name.to_owned());
        let exited = async {
            while self.which(name).is_none() {
                let others = self.rpc.multi_call(&all, logs::RUNS, &request, FIND_WITHIN).await;
                if !self.logs.runs(name) && !others.iter().any(|(_, runs)| *runs == Ok(true)) {
                    return;
                }
                tokio::time::sleep(EXIT_POLL_EVERY).await;
            }
        };
        let waited = tokio::time::timeout(EXIT_WITHIN, exited).await;
        waited.map_err(|_elapsed| RunError::Stopping)
    }

    /// Stops and removes the program `name`. Waits for it to exit, which may take its grace period.
    ///
    /// # Errors
    /// [`SupervisorError::Absent`] if no such program exists.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the stop.
    #[purlin_macros::compiled_once]
    pub async fn stop(&self, name: &str) -> Result<StopOutcome, SupervisorError> {
        let grace = self.which(name).and_then(|program| program.spec).map(|spec| spec.grace);
        let within = grace.unwrap_or_default() + 2 * KILL_WITHIN;
        self.supervisor.stop_child_within(name, within).await
    }

    /// Looks up the program `name` in local state.
    #[must_use]
    pub fn which(&self, name: &str) -> Option<Program> {
        self.supervisor.which(name).map(Program::from)
    }

    /// Returns the longest grace period among this node's programs, or zero if there are none.
    #[must_use]
    pub fn longest_local_grace(&self) -> Duration {
        let here = self.list("", None, usize::MAX).into_iter();
        let here = here.filter(|program| program.child.node() == Some(&self.me));
        here.filter_map(|program| Some(program.spec?.grace)).max().unwrap_or_default()
    }

    /// Asks all programs on this node to stop concurrently, so that each gets its full grace
    /// period. Call it only after the node has begun to shut down its processes. Otherwise the
    /// programs are restarted.
    pub fn stop_local(&self) {
        for process in self.supervisor.local_processes() {
            process.stop(ExitReason::Shutdown);
        }
    }

    /// Returns the status of the program `name` and its reason, from local state.
    #[must_use]
    pub fn status(&self, name: &str) -> Option<ChildStatus> {
        self.supervisor.status(name)
    }

    /// As [`Programs::list`], each with its status.
    #[must_use]
    pub fn list_with_status(
        &self,
        prefix: &str,
        after: Option<&str>,
        limit: usize,
    ) -> Vec<(Program, ChildStatus)> {
        let listed = self.supervisor.list(prefix, after, limit).into_iter();
        listed.map(|listed| (Program::from(listed.child), listed.status)).collect()
    }

    /// Returns the `PURLIN_FENCE` value of `program`. Calls a singleton's process, because only
    /// it knows the lease token. Returns `None` if the singleton is not running or its node does
    /// not reply within a second.
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    #[purlin_macros::compiled_once]
    pub async fn fence(&self, program: &Program) -> Option<u64> {
        if !program.spec.as_ref().is_some_and(|spec| spec.singleton) {
            return Some(program.child.fence().0);
        }
        program.child.pid()?;
        let child = self.supervisor.child::<Exec>(&program.child.id);
        let status = child.call_within(ExecStatus {}, FENCE_WITHIN).await;
        status.ok().map(|status| status.fence)
    }

    /// Lists up to `limit` programs whose names begin with `prefix`, in order, after the name
    /// `after`. Reads local state and is not a consistent snapshot.
    #[must_use]
    pub fn list(&self, prefix: &str, after: Option<&str>, limit: usize) -> Vec<Program> {
        self.supervisor.children(prefix, after, limit).into_iter().map(Program::from).collect()
    }

    /// The nodes that run programs.
    #[must_use]
    pub fn hosts(&self) -> Vec<NodeId> {
        self.supervisor.hosts(PROGRAMS)
    }

    /// Finds the node with the latest output of `name`: the node it is placed on, or else the
    /// responding node with the newest log line.
    ///
    /// # Errors
    /// [`LogError::Absent`].
    #[purlin_macros::compiled_once]
    pub async fn find_log(&self, name: &str) -> Result<NodeName, LogError> {
        if let Some(child) = self.supervisor.which(name)
            && let Some(node) = child.node()
        {
            return Ok(node.name.clone());
        }
        let from = ReadFrom::Last(1);
        let request = ReadLog { name: name.to_owned(), from, bytes_max: 1, wait_ms: 0 };
        let mut reads = vec![self.logs.read_local(&self.me, &request).await];
        let all = Selector::all();
        let others = self.rpc.multi_call(&all, logs::READ, &request, FIND_WITHIN).await;
        reads.extend(others.into_iter().filter_map(|(_, read)| read.ok()));
        let known = reads.into_iter().filter(|read| read.is_known);
        let latest = known.max_by_key(|read| read.page.lines.last().map(|line| line.at));
        latest.map(|read| read.node.name).ok_or_else(|| LogError::Absent(name.to_owned()))
    }

    /// Whether `name` is running on `node`, or its output is still being collected. Remains true
    /// for a while after the program is stopped.
    ///
    /// # Errors
    /// [`MemberCallError`], including when the node's release does not support this call.
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    #[purlin_macros::compiled_once]
    pub async fn runs_at(&self, node: &NodeName, name: &str) -> Result<bool, MemberCallError> {
        match *node == self.me.name {
            true => Ok(self.logs.runs(name)),
            false => self.rpc.call(node, logs::RUNS, &name.to_owned(), FIND_WITHIN).await,
        }
    }

    /// Reads the log of `request.name` that `node` has.
    ///
    /// # Errors
    /// [`LogError`]. Always safe to retry.
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    #[purlin_macros::compiled_once]
    pub async fn read_log(&self, node: &NodeName, request: &ReadLog) -> Result<LogRead, LogError> {
        let read = match *node == self.me.name {
            true => self.logs.read_local(&self.me, request).await,
            false => logs::read_remote(&self.rpc, node, request).await?,
        };
        if read.is_known { Ok(read) } else { Err(LogError::Absent(request.name.clone())) }
    }
}

/// The reason why the programs service failed to start on a node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SetupError {
    /// The supervisor could not be created or configured.
    #[error(transparent)]
    Supervisor(#[from] SupervisorError),
    /// The service's RPC methods are already registered.
    #[error(transparent)]
    Calls(#[from] ServeError),
}

fn options(spec: &ExecSpec, constraints: Constraints) -> ChildOptions {
    ChildOptions {
        wish: constraints,
        restart: match spec.restart {
            ExecRestart::Always => Restart::Permanent,
            ExecRestart::OnFailure => Restart::Transient,
            ExecRestart::Never => Restart::Temporary,
        },
        // A program that fails immediately is quarantined after about six seconds. A program that
        // runs for five seconds each time never is.
        backoff: Backoff { first: Duration::from_millis(200), most: Duration::from_secs(30) },
        quarantine: Intensity { restarts_max: 5, within: Duration::from_secs(30) },
        stays: true,
        ..ChildOptions::default()
    }
}

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::{Ran, TakePartError};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_spec_of_a_later_version_is_refused() {
        let spec = ExecSpec::new("true").args(["a"]);
        let bytes = postcard::to_vec(&StoredSpec::V1(spec.clone())).unwrap();
        assert_eq!(postcard::from_bytes::<StoredSpec>(&bytes).unwrap(), StoredSpec::V1(spec));
        let mut later = bytes;
        later[0] = 1;
        assert!(postcard::from_bytes::<StoredSpec>(&later).is_err());
    }

    #[test]
    fn the_largest_spec_fits_in_a_child_record() {
        let mut spec = ExecSpec::new("x").args([" ".repeat(crate::spec::SPEC_BYTES_MAX - 1)]);
        assert_eq!(spec.check(), Ok(()));
        spec.cwd = None;
        let bytes = postcard::to_vec(&StoredSpec::V1(spec)).unwrap();
        assert!(bytes.len() <= purlin_supervisor::record::ARGS_BYTES_MAX);
    }
}
