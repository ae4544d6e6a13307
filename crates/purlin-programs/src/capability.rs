//! Supervised programs as a capability of a node.

mod alarms;
mod section;

use std::{sync::Arc, time::Duration};

use purlin_host::{
    Alarm, Backup, BoxError, Capability, Facts, Grant, Host, Metric, Objection, Reserved, Service,
    StopPhase,
    config::{KeySpec, Problem, Settings},
    measure::add,
};
use purlin_services::lease::Fencing;
use purlin_supervisor::SupervisorCapability;

pub use self::section::ExecSection;
use crate::{
    ExecHost, GuardCommand, LogLimits, Logs, PROGRAMS, Programs, SetupError, SingletonLeases,
};

/// The subdirectory of the data dir that stores program output.
const LOG_DIR: &str = "exec";
/// Timeout for flushing the last output to disk (estimate).
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of programs whose status one review reads.
const CHILDREN_READ_MAX: usize = 20_000;

/// The capability whose service is [`Programs`]. It must start together with the supervisors,
/// because it sets the split policy of programs.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ProgramsCapability;

impl Capability for ProgramsCapability {
    const NAME: &str = "programs";
    const KEYS: &[KeySpec] = section::KEYS;
    const METRICS: &[Metric] = &[];
    const METHODS: &[(&str, Grant)] =
        &[("purlin.exec.log", Grant::Programs), ("purlin.exec.runs", Grant::Programs)];
    const AFTER: &[&str] = &[SupervisorCapability::NAME, "coordination"];
    const RESERVED: &[Reserved] = &[Reserved::Locks("lease/program/")];

    type Config = ExecSection;
    type Service = Programs;

    fn configure(settings: &Settings, problems: &mut Vec<Problem>) -> ExecSection {
        section::read(settings, problems)
    }

    fn check(settings: &Settings, exec: &ExecSection) -> Vec<Problem> {
        let dir = exec
            .cgroup
            .iter()
            .filter(|dir| exec.enabled && !dir.join("cgroup.controllers").exists());
        let text = dir.map(|dir| format!("{} is not a cgroup v2 directory", dir.display()));
        text.map(|text| settings.problem("exec.cgroup", text)).collect()
    }

    async fn start(self, host: &Host, exec: ExecSection) -> Result<Programs, BoxError> {
        let (supervisors, fencing) = (host.get::<SupervisorCapability>()?, fencing(host));
        let runner = exec.enabled.then(|| exec_host(host, &exec, fencing.clone())).transpose()?;
        let started =
            Programs::start(supervisors, host.rpc()?, host.id(), host.clock(), exec.split, runner);
        let programs = started.map_err(|error| match error {
            SetupError::Calls(error) => BoxError::from(error),
            other => other.into(),
        })?;
        if let Some(fencing) = fencing {
            programs.supervisor().set_lease_service(fencing.leases);
        }
        Ok(programs)
    }
}

impl Service for Programs {
    async fn stop(&self, host: &Host, phase: StopPhase) {
        match phase {
            StopPhase::Left => host.extend_stop(self.longest_local_grace()),
            StopPhase::Processes => self.stop_local(),
            StopPhase::Services => {
                let closed = async {
                    self.logs().flushed().await;
                    self.logs().close().await;
                };
                if tokio::time::timeout(FLUSH_TIMEOUT, closed).await.is_err() {
                    tracing::warn!("timed out writing the last program output to disk");
                }
            }
            _ => {}
        }
    }

    async fn may_drain(&self, _: &Host) -> Result<(), Objection> {
        Ok(())
    }

    fn backup(&self) -> Backup<'_> {
        Backup::Records
    }

    async fn alarms(&self, _: &Host) -> Vec<Alarm> {
        alarms::of(self.supervisor())
    }

    async fn facts(&self, host: &Host, facts: &mut Facts) {
        let all = self.list("", None, CHILDREN_READ_MAX);
        let is_enabled = host.settings().switch("exec.enabled");
        if !all.is_empty() {
            facts.used(ProgramsCapability::NAME);
        } else if is_enabled {
            facts.unused("exec.enabled");
        }
        let singletons =
            all.iter().filter(|it| it.spec.as_ref().is_some_and(|spec| spec.singleton));
        if is_enabled && fencing(host).is_none() {
            singletons
                .for_each(|program| add(&mut facts.node.unfenced_singletons, &program.child.id));
        } else if singletons.count() == all.len() {
            // A program that runs under a lease needs no split policy.
            let supervisors = facts.node.supervisors_without_policy.get_or_insert_default();
            supervisors.retain(|name| name != PROGRAMS);
        }
    }

    async fn refresh_metrics(&self, _: &Host) {}
}

#[cfg(feature = "coordination")]
fn fencing(host: &Host) -> Option<Fencing> {
    host.started::<purlin_coordination::CoordinationCapability>()?.fencing().cloned()
}

#[cfg(not(feature = "coordination"))]
fn fencing(_: &Host) -> Option<Fencing> {
    None
}

/// Creates the host that runs programs on this node.
fn exec_host(
    host: &Host,
    exec: &ExecSection,
    fencing: Option<Fencing>,
) -> Result<Arc<ExecHost>, BoxError> {
    let limits = LogLimits { file_bytes_max: exec.log_file_bytes_max, ..LogLimits::default() };
    let dir = host.data_dir().ok().map(|data| data.path().join(LOG_DIR));
    Ok(Arc::new(ExecHost {
        node: host.id().clone(),
        clock: Arc::clone(host.clock()),
        guard: GuardCommand::this_program()?,
        logs: Logs::new(limits, dir, Arc::clone(host.clock())),
        cgroup: exec.cgroup.clone(),
        url: host.http_url(),
        turns: fencing.map(SingletonLeases::new),
    }))
}
