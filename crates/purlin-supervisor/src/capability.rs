//! Distributed supervisors as a capability of a node.

use purlin_host::{
    Alarm, Backup, BoxError, Capability, Facts, Grant, Host, Metric, Objection, Reserved, Service,
    StopPhase,
    config::{KeySpec, Problem, Settings},
    measure::{ITEMS_MAX, add, shortened},
    resident_bytes,
};
use purlin_replica::{LateWrites, ReplicaCapability, ReplicaSets};

use crate::{
    ChildStatus::{Blocked, NoNode, Quarantined},
    Dependencies, Supervisors,
    singleton::SINGLETONS,
    split::Policy,
};

/// The maximum number of supervised children whose status one review reads.
const CHILDREN_READ_MAX: usize = 20_000;

/// The capability whose service is [`Supervisors`].
#[derive(Debug, Default)]
pub struct SupervisorCapability {
    memory_high: Option<u64>,
}

impl SupervisorCapability {
    /// Sets the memory use for [`Supervisors::limit_memory`].
    #[must_use]
    pub fn with_memory_high(bytes: u64) -> Self {
        Self { memory_high: Some(bytes) }
    }
}

impl Capability for SupervisorCapability {
    const NAME: &str = "supervisor";
    const KEYS: &[KeySpec] = &[];
    const METRICS: &[Metric] = &[];
    const METHODS: &[(&str, Grant)] = &[
        ("supervisor.start", Grant::Programs),
        ("supervisor.start_if_slow", Grant::Programs),
        ("supervisor.stop", Grant::Programs),
        ("supervisor.knows", Grant::Programs),
        ("supervisor.version", Grant::Programs),
        ("supervisor.move", Grant::Programs),
    ];
    const AFTER: &[&str] = &[ReplicaCapability::NAME];
    const RESERVED: &[Reserved] =
        &[Reserved::Locks("lease/singleton/"), Reserved::Locks("lease/split/")];

    type Config = ();
    type Service = Supervisors;

    fn configure(_: &Settings, _: &mut Vec<Problem>) {}

    fn check(_: &Settings, (): &()) -> Vec<Problem> {
        Vec::new()
    }

    async fn start(self, host: &Host, (): ()) -> Result<Supervisors, BoxError> {
        let records = ReplicaSets::durable(host, Supervisors::replica());
        let supervisors = Supervisors::start(Dependencies {
            cluster: host.cluster()?.clone(),
            rpc: host.rpc()?.clone(),
            remote: host.remote()?.clone(),
            processes: host.processes().clone(),
            // A leaving node records stopped children until its last process has exited.
            records: ReplicaSets::start(host, records, LateWrites::Taken)?,
        })?;
        if let Some(high) = self.memory_high {
            supervisors.limit_memory(high, resident_bytes);
        }
        Ok(supervisors)
    }
}

impl Service for Supervisors {
    async fn stop(&self, _: &Host, _: StopPhase) {}

    async fn may_drain(&self, _: &Host) -> Result<(), Objection> {
        Ok(())
    }

    fn backup(&self) -> Backup<'_> {
        Backup::Nothing("the application starts its children again")
    }

    async fn alarms(&self, _: &Host) -> Vec<Alarm> {
        Vec::new()
    }

    async fn facts(&self, host: &Host, facts: &mut Facts) {
        for (name, _) in self.singletons().iter().filter(|(_, is_fenced)| !is_fenced) {
            add(&mut facts.node.unfenced_singletons, name);
        }
        let names = self.names();
        for name in &names {
            let Some(supervisor) = self.get(name).ok().filter(|it| it.count() > 0) else {
                continue;
            };
            facts.used(SupervisorCapability::NAME);
            let children = supervisor.list("", None, CHILDREN_READ_MAX / names.len());
            // A node that only replicates the records has never configured the supervisor.
            let is_host = supervisor.counts().contains_key(host.id());
            if is_host && &**name != SINGLETONS && supervisor.split_config().policy == Policy::None
            {
                add(&mut facts.node.supervisors_without_policy, name);
            }
            let failing = facts.node.failing_children.get_or_insert_default();
            for listed in children {
                if matches!(listed.status, Quarantined { .. } | NoNode { .. } | Blocked { .. })
                    && failing.len() < ITEMS_MAX
                {
                    let child = format!("{name}/{}", listed.child.id);
                    failing.push((shortened(&child), shortened(&listed.status.to_string())));
                }
            }
        }
    }

    async fn refresh_metrics(&self, _: &Host) {}
}
