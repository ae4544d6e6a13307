//! The detectors as a capability of a node.

mod metrics;
mod section;

use purlin_core::WallTime;
use purlin_host::{
    Alarm, Backup, BoxError, Capability, Facts, Grant, Host, Metric, Objection, Reserved, Service,
    StopPhase,
    config::{KeySpec, Problem, Settings},
    measure::{ITEMS_MAX, VerdictFacts},
};

use crate::{Detector, DetectorConfig, Health, Verdict};

/// The capability whose service is [`Health`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct HealthCapability;

impl Capability for HealthCapability {
    const NAME: &str = "health";
    const KEYS: &[KeySpec] = section::KEYS;
    const METRICS: &[Metric] = metrics::METRICS;
    const METHODS: &[(&str, Grant)] = &[("purlin.health.row", Grant::Member)];
    const AFTER: &[&str] = &[];
    const RESERVED: &[Reserved] = &[];

    type Config = DetectorConfig;
    type Service = Health;

    fn configure(settings: &Settings, _: &mut Vec<Problem>) -> DetectorConfig {
        section::read(settings)
    }

    fn check(_: &Settings, _: &DetectorConfig) -> Vec<Problem> {
        Vec::new()
    }

    async fn start(self, host: &Host, config: DetectorConfig) -> Result<Health, BoxError> {
        let health = Health::start(
            config,
            host.rpc()?.clone(),
            host.transport()?.clone(),
            host.remote()?.clone(),
            host.processes().clone(),
            host.settings().count("limits.backlog_bytes_max"),
        )?;
        let follower = health.clone();
        host.follow(move |settings| follower.set_thresholds(section::read(settings)));
        Ok(health)
    }
}

impl Service for Health {
    async fn stop(&self, _: &Host, _: StopPhase) {}

    async fn may_drain(&self, _: &Host) -> Result<(), Objection> {
        Ok(())
    }

    fn backup(&self) -> Backup<'_> {
        Backup::Nothing("verdicts are measured again")
    }

    async fn alarms(&self, host: &Host) -> Vec<Alarm> {
        let now = host.clock().wall();
        self.verdicts().iter().map(|verdict| alarm(now, verdict)).collect()
    }

    async fn facts(&self, host: &Host, facts: &mut Facts) {
        if !self.is_enabled() {
            return;
        }
        let (now_ms, list) =
            (host.clock().wall().as_millis(), facts.node.verdicts.insert(Vec::new()));
        for verdict in self.verdicts() {
            let mut entry = VerdictFacts::default();
            entry.id = verdict.id.id().to_owned();
            entry.node = verdict.nodes.into_iter().next().unwrap_or_default();
            entry.subject = verdict.subject;
            entry.text = verdict.text;
            entry.for_ms = now_ms.saturating_sub(verdict.since_ms);
            if list.iter().filter(|other| other.id == entry.id).count() < ITEMS_MAX {
                list.push(entry);
            }
        }
    }

    async fn refresh_metrics(&self, _: &Host) {}
}

fn alarm(now: WallTime, verdict: &Verdict) -> Alarm {
    let lasted = match now.as_millis().saturating_sub(verdict.since_ms) / 1_000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ 120..7_200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3_600),
    };
    let text = format!("{} for {lasted}: {}", verdict.id.id(), verdict.text);
    let member = verdict.nodes.first().filter(|_| verdict.id != Detector::RepeatedElections);
    Alarm::warning(verdict.id.code(), text).cluster_wide(member.cloned())
}
