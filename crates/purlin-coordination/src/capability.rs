//! Raft and the group `main` as a capability of a node.

mod alarms;
mod delivery;
mod facts;
mod history;
mod leases;
mod metrics;
mod missing_raft;
mod section;
mod voters;

use std::{fmt, sync::Arc};

use purlin_consensus::{Dependencies, Group, Raft, RaftConfig};
use purlin_host::{
    Alarm, Backup, BoxError, Capability, DataDir, Facts, Grant, Host, Metric, Objection, Reserved,
    Service, StopPhase,
    config::{KeySpec, Problem, Settings},
};
use purlin_pubsub::PubSubCapability;
use purlin_services::lease::Fencing;

pub use self::section::RaftSection;
use self::{
    delivery::TopicDelivery, leases::GroupLeases, missing_raft::MissingRaft, voters::VoterCheck,
};
use crate::{
    Coordination, Coordinator,
    backup::GroupsPart,
    catalogue::{self, Catalogue, MAIN},
};

/// The capability whose service is [`CoordinationService`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct CoordinationCapability {}

/// A node's Raft service and the group `main`. Each method returns `None` if `raft.voters` is empty.
pub struct CoordinationService(Option<Running>, MissingRaft);

struct Running {
    section: RaftSection,
    raft: Raft,
    main: Group<Coordination>,
    coordinator: Coordinator,
    fencing: Fencing,
    backup: GroupsPart,
    catalogue: Catalogue,
    catalogue_task: catalogue::Task,
    _voter_check: VoterCheck,
}

impl CoordinationCapability {
    fn raft_config(host: &Host, section: &RaftSection, data: &DataDir) -> RaftConfig {
        let mut config = RaftConfig::new(data.path().join("raft"));
        config.timing = section.timing;
        config.snapshot_every = section.snapshot_every;
        config.snapshot_every_bytes = section.snapshot_every_bytes;
        config.keep_behind = section.keep_behind;
        config.groups_max = section.groups_max;
        config.leader_zones.clone_from(&section.leader_zones);
        config.lasting.push(MAIN.to_owned());
        for reserved in host.reserved() {
            if let Reserved::Groups(name, _) = *reserved {
                config.lasting.push(name.to_owned());
            }
        }
        config.log.segment_bytes = section.segment_bytes;
        config
    }
}

impl Capability for CoordinationCapability {
    const NAME: &str = "coordination";
    const KEYS: &[KeySpec] = section::KEYS;
    const METRICS: &[Metric] = metrics::METRICS;
    const METHODS: &[(&str, Grant)] = &[
        ("purlin.voters", Grant::Member),
        ("raft.propose", Grant::Coordination),
        ("raft.turn", Grant::Coordination),
        ("raft.read_index", Grant::Coordination),
        ("raft.question", Grant::Coordination),
        ("raft.room", Grant::Coordination),
        ("raft.supported", Grant::Coordination),
        ("raft.identify", Grant::Coordination),
        ("raft.speak", Grant::Coordination),
        ("raft.manage", Grant::Coordination),
        (catalogue::SURVEY_METHOD, Grant::Coordination),
        (catalogue::LINKS_METHOD, Grant::Coordination),
        (catalogue::FITNESS_METHOD, Grant::Coordination),
        (catalogue::SPACE_METHOD, Grant::Coordination),
        (catalogue::WRITE_BACK_METHOD, Grant::Coordination),
        (catalogue::TOLERANCE_METHOD, Grant::Coordination),
        (catalogue::NEED_METHOD, Grant::Coordination),
        (catalogue::CONTINUES_METHOD, Grant::Coordination),
        (catalogue::DIGEST_METHOD, Grant::Coordination),
        (catalogue::RECOVER_METHOD, Grant::Operations),
        ("raft.append", Grant::Vote),
        ("raft.vote", Grant::Vote),
        ("raft.transfer", Grant::Vote),
        ("raft.snapshot", Grant::Vote),
        ("raft.rows", Grant::Vote),
        ("raft.confirm", Grant::Vote),
        ("raft.invite", Grant::Vote),
        ("raft.epoch", Grant::Vote),
        ("raft.ended", Grant::Vote),
        ("raft.cut", Grant::Vote),
        ("raft.account", Grant::Vote),
        ("raft.beat", Grant::Vote),
        ("raft.silence", Grant::Vote),
        ("purlin.mail", Grant::Vote),
    ];
    const AFTER: &[&str] = &[PubSubCapability::NAME];
    const RESERVED: &[Reserved] = &[
        Reserved::PlacementKeys(catalogue::PREFIX),
        Reserved::PlacementKeys(crate::client::FOUNDERS_PREFIX),
    ];

    type Config = RaftSection;
    type Service = CoordinationService;

    fn configure(settings: &Settings, problems: &mut Vec<Problem>) -> RaftSection {
        section::read(settings, problems)
    }

    fn check(_: &Settings, _: &RaftSection) -> Vec<Problem> {
        Vec::new()
    }

    async fn start(
        self,
        host: &Host,
        section: RaftSection,
    ) -> Result<CoordinationService, BoxError> {
        let (rpc, voters, started) = (host.rpc()?, &section.voters, host.clock().now());
        let delivery = TopicDelivery::start(rpc, host.get::<PubSubCapability>()?)?;
        voters::serve(rpc, voters)?;
        if voters.is_empty() {
            return Ok(CoordinationService(None, MissingRaft::default()));
        }
        for voter in voters.iter().filter(|voter| voter.is_digits()) {
            tracing::warn!(
                %voter,
                "this voter in raft.voters can never join, because an all-digit name is not valid in a \
                     certificate: rename the node"
            );
        }
        let data = host.data_dir()?;
        let dependencies = Dependencies {
            cluster: rpc.cluster().clone(),
            rpc: rpc.clone(),
            clock: Arc::clone(host.clock()),
            disk: Arc::clone(data.disk()),
            courier: Arc::new(delivery),
            remote: host.remote()?.clone(),
            rng: host.fork_rng(),
        };
        let config = Self::raft_config(host, &section, data);
        let raft = Raft::start_repairing(voters, config, section.rows, dependencies)?;
        let catalogue = Catalogue::open(host, &raft, section.rows.scrub_every)?;
        if voters.iter().eq([&host.id().name])
            && raft.stored_replicas(&[MAIN.to_owned()]).is_empty()
        {
            history::wait_for_members(host).await;
        }
        let main = raft.group(MAIN, voters).await?;
        let catalogue_task = catalogue.start(&main);
        let coordinator = Coordinator::new(main.clone());
        let leases = Arc::new(GroupLeases::new(&coordinator, rpc.cluster(), voters));
        let fencing = Fencing { leases, ttl: section.singleton_lease };
        let _voter_check = VoterCheck::start(rpc, voters);
        tokio::spawn(history::found(host.downgrade(), started));
        let running = Running {
            backup: GroupsPart(raft.clone(), catalogue.clone()),
            section,
            raft,
            main,
            coordinator,
            fencing,
            catalogue,
            catalogue_task,
            _voter_check,
        };
        Ok(CoordinationService(Some(running), MissingRaft::default()))
    }
}

impl CoordinationService {
    /// Returns the Raft groups of this node.
    #[must_use]
    pub fn raft(&self) -> Option<&Raft> {
        self.0.as_ref().map(|running| &running.raft)
    }

    /// Returns the group `main`.
    #[must_use]
    pub fn main(&self) -> Option<&Group<Coordination>> {
        self.0.as_ref().map(|running| &running.main)
    }

    /// Returns the client for keys, locks and elections.
    #[must_use]
    pub fn coordinator(&self) -> Option<&Coordinator> {
        self.0.as_ref().map(|running| &running.coordinator)
    }

    /// Returns the catalogue of groups. For Purlin's own crates.
    #[doc(hidden)]
    #[must_use]
    pub fn catalogue(&self) -> Option<&Catalogue> {
        self.0.as_ref().map(|running| &running.catalogue)
    }

    /// Explains the mistake if this node has no `raft.voters`, although the group `main` counts on its vote.
    #[doc(hidden)]
    #[purlin_macros::compiled_once]
    pub async fn missing_raft(&self, host: &Host) -> Option<String> {
        self.1.check(host.rpc().ok().filter(|_| self.0.is_none())?).await
    }

    /// Returns the leases of `main`, with the lease duration of singletons.
    #[must_use]
    pub fn fencing(&self) -> Option<&Fencing> {
        self.0.as_ref().map(|running| &running.fencing)
    }
}

impl Service for CoordinationService {
    async fn stop(&self, _: &Host, phase: StopPhase) {
        if let (StopPhase::Services, Some(running)) = (phase, &self.0) {
            running.catalogue_task.stop();
            running.raft.stop().await;
        }
    }

    async fn may_drain(&self, _: &Host) -> Result<(), Objection> {
        Ok(())
    }

    fn backup(&self) -> Backup<'_> {
        self.0.as_ref().map_or(Backup::Records, |it| Backup::Part(&it.backup))
    }

    async fn alarms(&self, host: &Host) -> Vec<Alarm> {
        let missing = self.missing_raft(host).await.map(|text| Alarm::error("group", text));
        self.0.iter().flat_map(alarms::of).chain(missing).collect()
    }

    async fn facts(&self, _: &Host, facts: &mut Facts) {
        if let Some(running) = &self.0 {
            facts::measure(running, facts);
        }
    }

    async fn refresh_metrics(&self, _: &Host) {
        if let Some(raft) = self.raft() {
            raft.publish_metrics();
        }
    }
}

impl fmt::Debug for CoordinationService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("CoordinationService").field(&self.coordinator()).finish()
    }
}
