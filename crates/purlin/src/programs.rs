//! Sets up the execution of operating system programs on a node.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
};

use purlin_cluster::MembersRpc;
use purlin_core::{Clock, NodeId};
use purlin_dist::{
    exec::{ExecHost, GuardCommand, LogLimits, Logs, Programs, TakePartError, Turns},
    lease::{Fencing, Leases},
    supervisor::Supervisors,
};

use crate::{Config, DataDir, StartError};

/// The subdirectory of the data dir that stores program output.
const LOGS: &str = "exec";

/// Returns the URL at which a program reaches its node's HTTP API, which listens at `addr`.
pub(crate) fn url(mut addr: SocketAddr) -> String {
    if addr.ip().is_unspecified() {
        addr.set_ip(IpAddr::V4(Ipv4Addr::LOCALHOST));
    }
    format!("http://{addr}")
}

/// Creates the host that runs programs, or returns `None` if `exec.enabled` is false.
pub(crate) fn host(
    config: &Config,
    node: &NodeId,
    clock: &Arc<dyn Clock>,
    data: Option<&DataDir>,
    url: Option<String>,
    fencing: Option<&Fencing>,
) -> Result<Option<Arc<ExecHost>>, StartError> {
    let exec = &config.exec;
    if !exec.enabled {
        return Ok(None);
    }
    let guard =
        GuardCommand::this_program().map_err(|error| StartError::Exec(error.to_string()))?;
    let limits = LogLimits { file_bytes_max: exec.log_file_bytes_max, ..LogLimits::default() };
    let dir = data.map(|data| data.path().join(LOGS));
    Ok(Some(Arc::new(ExecHost {
        node: node.clone(),
        clock: Arc::clone(clock),
        guard,
        logs: Logs::new(limits, dir, Arc::clone(clock)),
        cgroup: exec.cgroup.clone(),
        url,
        turns: fencing.cloned().map(Turns::new),
    })))
}

/// The dependencies of the program service.
pub(crate) struct Footing<'a> {
    pub(crate) config: &'a Config,
    pub(crate) supervisors: &'a Supervisors,
    pub(crate) rpc: &'a MembersRpc,
    pub(crate) node: &'a NodeId,
    pub(crate) clock: &'a Arc<dyn Clock>,
    /// The lease service, used by singletons and, if configured, to decide which side of a
    /// partition runs programs.
    pub(crate) leases: Option<Arc<dyn Leases>>,
}

pub(crate) fn take_part(
    footing: Footing<'_>,
    host: Option<Arc<ExecHost>>,
) -> Result<Programs, StartError> {
    let Footing { config, supervisors, rpc, node, clock, leases } = footing;
    let split = config.exec.split.clone();
    let started = Programs::start(supervisors, rpc, node, clock, split, host);
    let programs = started.map_err(|error| match error {
        TakePartError::Calls(error) => StartError::Calls(error),
        other => StartError::Exec(other.to_string()),
    })?;
    if let Some(leases) = leases {
        programs.supervisor().ask_leases(leases);
    }
    Ok(programs)
}
