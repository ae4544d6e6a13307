//! `work.file` and `work.publish_endings` as a capability of a node.

use std::{sync::Arc, time::Duration};

use purlin_host::{
    Alarm, Backup, BoxError, Capability, Facts, Grant, Host, Metric, Objection, Reserved, Service,
    StopPhase,
    config::{ConfigError, KeySpec, Problem, Settings},
    restoring::Mark,
};
use purlin_programs::{ExecHost, GuardCommand, LogLimits, Logs};
use purlin_pubsub::PubSubCapability;
use purlin_work::{WorkCapability, WorkSection, WorkStore, backup::PART};

use crate::{WorkFile, publish_endings};

/// How long the warning about triggers lasts after a failover.
const TRIGGERS_AHEAD_FOR: Duration = Duration::from_hours(1);

/// The capability that runs the jobs and pipelines of `work.file`. Its keys belong to the `[work]` section.
#[derive(Debug, Default)]
pub struct ExternalCapability {
    file: Option<WorkFile>,
}

/// Its tasks start and stop with the services of jobs and pipelines.
#[derive(Debug)]
#[non_exhaustive]
pub struct ExternalService {
    /// One for each pipeline that could not start.
    alarms: Vec<Alarm>,
    /// Whether a trigger enqueues jobs in another database than that of its events.
    has_triggers_apart: bool,
}

impl Capability for ExternalCapability {
    const NAME: &str = "work-external";
    const KEYS: &[KeySpec] = &[];
    const METRICS: &[Metric] = &[];
    const METHODS: &[(&str, Grant)] = &[];
    const AFTER: &[&str] = &[PubSubCapability::NAME, WorkCapability::NAME, "events", "pipelines"];
    const RESERVED: &[Reserved] = &[];

    type Config = WorkSection;
    type Service = ExternalService;

    fn configure(settings: &Settings, _: &mut Vec<Problem>) -> WorkSection {
        purlin_host::node::config_of::<WorkCapability>(settings)
    }

    fn check(settings: &Settings, section: &WorkSection) -> Vec<Problem> {
        load(settings, section).err().into_iter().collect()
    }

    fn prepare(&mut self, host: &Host, section: &WorkSection) -> Result<(), BoxError> {
        self.file = load(&host.settings(), section).map_err(ConfigError::from)?;
        Ok(())
    }

    async fn start(self, host: &Host, section: WorkSection) -> Result<ExternalService, BoxError> {
        let (work, store, tasks) = host.get::<WorkCapability>()?.parts();
        let (pubsub, settings) = (host.get::<PubSubCapability>()?, host.settings());
        if section.publish_endings {
            tasks.add(publish_endings(work, pubsub, store != WorkStore::Embedded));
        }
        let Some(file) = self.file else {
            return Ok(ExternalService { alarms: Vec::new(), has_triggers_apart: false });
        };
        #[cfg(feature = "events")]
        let has_triggers_apart = !file.scope_triggers.is_empty() && !has_one_database(&settings);
        #[cfg(not(feature = "events"))]
        let has_triggers_apart = false;
        let mut runner = crate::Host::new(work.clone(), pubsub.clone());
        if let Ok(data) = host.data_dir() {
            runner.applied = crate::applied::Applied::read(data, host.restoring().clone());
        }
        if file.has_commands() {
            let exec = ExecHost {
                node: host.id().clone(),
                clock: Arc::clone(host.clock()),
                guard: GuardCommand::this_program()?,
                logs: Logs::new(LogLimits::default(), None, Arc::clone(host.clock())),
                cgroup: settings.path("exec.cgroup"),
                url: host.http_url(),
                turns: None,
            };
            runner = runner.commands(exec, section.lease);
        }
        #[cfg(feature = "events")]
        if !file.scope_triggers.is_empty() {
            let store = host.get::<purlin_events::EventsCapability>().map(|it| it.store().clone());
            runner.events = store.ok().filter(|store| store.backend().is_some());
        }
        #[cfg(feature = "pipelines")]
        let (file, pipelines, runners) = {
            let mut file = file;
            let pipelines = std::mem::take(&mut file.pipelines);
            (file, pipelines, runner.runners.clone())
        };
        let served = file.serve(runner).map_err(|error| settings.problem("work.file", error));
        tasks.add(served.map_err(ConfigError::from)?);
        tasks.start();
        #[cfg(feature = "pipelines")]
        let alarms = crate::pipeline::start_all(&pipelines, host, runners);
        #[cfg(not(feature = "pipelines"))]
        let alarms = Vec::new();
        Ok(ExternalService { alarms, has_triggers_apart })
    }
}

/// Whether the jobs and the events go back together in a failover.
#[cfg(feature = "events")]
fn has_one_database(settings: &Settings) -> bool {
    let url = |key| settings.is_set(key).then(|| settings.secret(key).ok()).flatten().flatten();
    url("work.postgres_url_file") == url("events.postgres_url_file")
}

/// Warns for a while after the database of the jobs has gone back. Only its operator knows whether it has lost commits.
fn triggers_ahead(host: &Host) -> Option<Alarm> {
    let (restoring, now_us) = (host.restoring(), host.clock().wall().as_millis() * 1_000);
    let age = Duration::from_micros(now_us.saturating_sub(restoring.mark(PART, Mark::Failover)?));
    let text = format!(
        "a failover or a restore of the jobs' database was noticed {} s ago: if it has lost jobs that triggers had enqueued, move those back with `purlin eventstore seek`",
        age.as_secs()
    );
    (age < TRIGGERS_AHEAD_FOR).then(|| Alarm::warning(crate::registration::ALARM, text))
}

fn load(settings: &Settings, section: &WorkSection) -> Result<Option<WorkFile>, Problem> {
    let Some(path) = &section.file else { return Ok(None) };
    let file = WorkFile::load(path).map_err(|why| settings.problem("work.file", why))?;
    if file.has_commands() && !settings.switch("exec.enabled") {
        return Err(settings.problem("work.file", "defines commands: set exec.enabled = true"));
    }
    if let Some(kind) = file.encrypted_kinds().first().filter(|_| section.key_file.is_none()) {
        let text = format!("encrypts the arguments of jobs.{kind}: set work.key_file");
        return Err(settings.problem("work.file", text));
    }
    #[cfg(feature = "pipelines")]
    check_needs(settings, &file).map_err(|why| settings.problem("work.file", why))?;
    Ok(Some(file))
}

/// Refuses what could never run on this node. Tables and jobs have an embedded store, but events have none.
#[cfg(feature = "pipelines")]
fn check_needs(settings: &Settings, file: &WorkFile) -> Result<(), String> {
    let has_events =
        !settings.list("raft.voters").is_empty() || settings.is_set("events.postgres_url_file");
    let trigger = file.scope_triggers.first().map(|_| "a trigger on events".to_owned());
    let user = file.pipelines.iter().find_map(crate::pipeline::Definition::key_if_on_events);
    if let Some(user) = user.or(trigger).filter(|_| !has_events) {
        return Err(format!(
            "{user} needs raft.voters or events.postgres_url_file, because it uses the event store"
        ));
    }
    let bound = |key: &str| Some((key.to_owned(), settings.address(key)?));
    let taken = ["cluster.bind", "http.bind"].into_iter().filter_map(bound).collect();
    crate::pipeline::check_ports(&file.pipelines, taken)
}

impl Service for ExternalService {
    async fn stop(&self, _: &Host, _: StopPhase) {}

    async fn may_drain(&self, _: &Host) -> Result<(), Objection> {
        Ok(())
    }

    fn backup(&self) -> Backup<'_> {
        Backup::Nothing("its jobs are in the job store")
    }

    async fn alarms(&self, host: &Host) -> Vec<Alarm> {
        let failover = self.has_triggers_apart.then(|| triggers_ahead(host)).flatten();
        self.alarms.iter().cloned().chain(failover).collect()
    }

    async fn facts(&self, _: &Host, _: &mut Facts) {}

    async fn refresh_metrics(&self, _: &Host) {}
}
