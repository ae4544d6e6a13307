//! Feature `programs`: operating system programs as supervised children.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use purlin_process::ShutdownReport;
use purlin_programs::{
    ExecHost, GuardCommand, LogLimits, Logs, Programs, SetupError, SingletonLeases,
};
use purlin_services::lease::Fencing;
use purlin_supervisor::Supervisors;

use super::{Node, replicas::FLUSH_TIMEOUT};
use crate::StartError;

/// The subdirectory of the data dir that stores program output.
const LOG_DIR: &str = "exec";

impl Node {
    /// Level 2: operating system programs supervised across the cluster. Guarantee: at least one
    /// instance. During a partition, each side may run an instance; the fencing token in
    /// `PURLIN_FENCE` distinguishes them.
    #[must_use]
    pub fn programs(&self) -> &Programs {
        let _started = self.supervisors();
        self.inner.services.programs.get().expect("programs start together with the supervisors")
    }
}

/// Must run whenever the supervisors start, because it sets the split policy of programs.
pub(super) fn start(node: &Node, supervisors: &Supervisors) -> Result<(), StartError> {
    #[cfg(feature = "coordination")]
    let fencing = node.fencing();
    #[cfg(not(feature = "coordination"))]
    let fencing: Option<Fencing> = None;
    let exec = &node.config().exec;
    let host = exec.enabled.then(|| host(node, fencing.clone())).transpose()?;
    let split = exec.split.clone();
    let started = Programs::start(supervisors, node.rpc(), node.id(), node.clock(), split, host);
    let programs = started.map_err(|error| match error {
        SetupError::Calls(error) => StartError::Calls(error),
        other => StartError::Exec(other.to_string()),
    })?;
    if let Some(fencing) = fencing {
        programs.supervisor().set_lease_service(fencing.leases);
    }
    node.inner.services.programs.get_or_init(|| programs);
    Ok(())
}

/// Stops all processes and the local programs, then flushes and closes the programs' logs.
pub(super) async fn stop(node: &Node, programs: &Programs, within: Duration) -> ShutdownReport {
    let processes = node.processes().shutdown(within + programs.longest_local_grace());
    // Poll `stop_local` second, so that the processes are already marked as shutting down.
    let (report, ()) = tokio::join!(processes, async { programs.stop_local() });
    let closed = async {
        programs.logs().flushed().await;
        programs.logs().close().await;
    };
    if tokio::time::timeout(FLUSH_TIMEOUT, closed).await.is_err() {
        tracing::warn!("timed out writing the last program output to disk");
    }
    report
}

/// Creates the host that runs programs on this node.
fn host(node: &Node, fencing: Option<Fencing>) -> Result<Arc<ExecHost>, StartError> {
    let exec = &node.config().exec;
    let guard =
        GuardCommand::this_program().map_err(|error| StartError::Exec(error.to_string()))?;
    let limits = LogLimits { file_bytes_max: exec.log_file_bytes_max, ..LogLimits::default() };
    let dir = node.data_dir().map(|data| data.path().join(LOG_DIR));
    Ok(Arc::new(ExecHost {
        node: node.id().clone(),
        clock: Arc::clone(node.clock()),
        guard,
        logs: Logs::new(limits, dir, Arc::clone(node.clock())),
        cgroup: exec.cgroup.clone(),
        url: node.inner.services.options.http_addr.map(|addr| url(node, addr)),
        turns: fencing.map(SingletonLeases::new),
    }))
}

/// Returns the URL at which a program reaches its node's HTTP API, which listens at `addr`.
pub(super) fn url(node: &Node, mut addr: SocketAddr) -> String {
    if addr.ip().is_unspecified() {
        addr.set_ip(IpAddr::V4(Ipv4Addr::LOCALHOST));
    }
    node.config().http_url(addr)
}
