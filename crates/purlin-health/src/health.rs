//! The handle to a node's detectors, and the I/O loop around their core.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use purlin_cluster::{
    Cluster, MemberCallError, MembersRpc, Remote, Selector, State,
    piggyback::{self, Attachment, Piggyback},
    timeline::Notice,
};
use purlin_core::{NodeId, NodeName, event_log::Reader};
use purlin_net::{CallError, Method, Rejection, Transport, rpc::ServeError};
use purlin_process::Processes;

use crate::{
    Detector, DetectorConfig, Monitor, Report, Row, TICK, Verdict, sample::Sampler,
    verdicts::is_same_fault,
};

/// The reply is postcard, so a new field of a link needs a new method name.
const ROW: Method<(), Row> = Method::internal("purlin.health.row");
const ROW_WITHIN: Duration = Duration::from_secs(1);

/// The detectors of a node. Cheap to clone; they stop when the node leaves or the last clone is
/// dropped.
#[derive(Debug, Clone)]
pub struct Health(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    is_enabled: bool,
    monitor: Mutex<Monitor>,
    rpc: MembersRpc,
    sampler: Sampler,
}

impl Health {
    /// Starts the detectors. Call it once per node, inside the node's runtime. A connection's
    /// backlog counts as full at `backlog_bytes_max`.
    ///
    /// # Errors
    /// [`ServeError`] if detectors are already registered on `rpc`.
    pub fn start(
        config: DetectorConfig,
        rpc: MembersRpc,
        transport: Transport,
        remote: Remote,
        processes: Processes,
        backlog_bytes_max: usize,
    ) -> Result<Self, ServeError> {
        let shared = Arc::new(Shared {
            is_enabled: config.enabled,
            monitor: Mutex::new(Monitor::new(transport.node().clone(), config)),
            sampler: Sampler {
                rpc: rpc.rpc().clone(),
                remote,
                processes,
                transport,
                backlog_bytes_max,
            },
            rpc,
        });
        let weak = Arc::downgrade(&shared);
        shared.rpc.serve(ROW, move |_, ()| {
            let row = weak.upgrade().map(|shared| Self(shared).row().abridged());
            std::future::ready(row.ok_or_else(|| Rejection::here("this node has shut down")))
        })?;
        if shared.is_enabled {
            tokio::spawn(run(Arc::downgrade(&shared), shared.rpc.cluster().clone()));
        }
        Ok(Self(shared))
    }

    /// Replaces the thresholds. `config.enabled` has no effect after the start.
    pub fn set_thresholds(&self, config: DetectorConfig) {
        self.0.monitor.lock().set_config(config);
    }

    /// Whether the detectors run on this node. If not, it has no verdicts and no links.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.0.is_enabled
    }

    /// Returns the verdicts of the whole cluster as this node knows them. Sends nothing.
    ///
    /// # Guarantees
    /// Members agree within seconds. During a partition, each side knows only its own verdicts.
    #[must_use]
    pub fn verdicts(&self) -> Vec<Verdict> {
        self.0.monitor.lock().verdicts().to_vec()
    }

    /// Returns this node's measurements of its links. Sends nothing.
    #[must_use]
    pub fn row(&self) -> Row {
        self.0.monitor.lock().row()
    }

    /// Collects the rows of all members, within one second. The report names the missing members.
    /// Above 64 other members, a row has only some of its links: see [`Row::links`].
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub async fn report(&self) -> Report {
        let view = self.0.rpc.cluster().view();
        let replies = self.0.rpc.multi_call(&Selector::all(), ROW, &(), ROW_WITHIN).await;
        let (mut matrix, mut unanswered, mut unsupported) = (Vec::new(), Vec::new(), Vec::new());
        for member in view.members.iter().filter(|member| member.state != State::Left) {
            let name = member.name().to_string();
            let found = replies.binary_search_by(|(id, _)| id.cmp(&member.id));
            match found.ok().map(|at| &replies[at].1) {
                None if member.id == view.me => matrix.push(self.row().abridged()),
                Some(Ok(row)) if row.node == name => matrix.push(row.clone().abridged()),
                Some(Err(MemberCallError::Call(CallError::NoMethod(_)))) => unsupported.push(name),
                Some(_) | None => unanswered.push(name),
            }
        }
        let (node, enabled) = (view.me.name.to_string(), self.is_enabled());
        Report { node, enabled, verdicts: self.verdicts(), matrix, unanswered, unsupported }
    }
}

async fn run(weak: Weak<Shared>, cluster: Cluster) {
    let mut elections = cluster.elections().follow(0);
    if cluster.set_piggyback(weak.clone()).await.is_err() {
        return;
    }
    // A handle would keep the membership running after the node is dropped.
    drop(cluster);
    publish_gauges(&[]);
    for tick in 0.. {
        let Some(now) = weak.upgrade().map(|shared| shared.rpc.clock().now()) else { return };
        tokio::time::sleep(now.until_tick(TICK)).await;
        match weak.upgrade() {
            Some(shared) if !shared.rpc.cluster().has_left() => shared.tick(tick, &mut elections),
            _ => return,
        }
    }
}

impl Shared {
    fn tick(&self, tick: usize, elections: &mut Reader<(String, NodeName)>) {
        let (cluster, clock) = (self.rpc.cluster(), self.rpc.clock());
        let sample = tick.is_multiple_of(2).then(|| self.sampler.sample(tick / 2, elections));
        let (before, probes, after) = {
            let mut monitor = self.monitor.lock();
            if let Some(sample) = sample {
                monitor.sample(clock.now(), sample);
            }
            let before = monitor.verdicts().to_vec();
            let probes = monitor.tick(clock.now(), clock.wall(), &cluster.view());
            (before, probes, monitor.verdicts().to_vec())
        };
        if before != after {
            publish(cluster, &before, &after);
        }
        for (to, attachment) in probes {
            self.send(&to, &attachment);
        }
    }

    fn send(&self, to: &NodeId, attachment: &[u8]) {
        if let Some(member) = self.rpc.cluster().view().get(&to.name) {
            let payload = piggyback::join(attachment, &[]);
            // The transport counts the error, and the detectors tolerate loss.
            self.sampler.transport.datagrams().send(to, member.addr(), &payload).ok();
        }
    }
}

impl Piggyback for Shared {
    fn outgoing(&self, to: &NodeId, bytes_max: usize) -> Attachment {
        let clock = self.rpc.clock();
        self.monitor.lock().outgoing(clock.now(), clock.wall(), to, bytes_max)
    }

    fn incoming(&self, from: &NodeId, attachment: Attachment) {
        let clock = self.rpc.clock();
        let reply = self.monitor.lock().incoming(clock.now(), clock.wall(), from, &attachment);
        if let Some(reply) = reply {
            self.send(from, &reply);
        }
    }
}

/// Passes changed verdicts to placement, the timeline, the log and the metrics.
fn publish(cluster: &Cluster, before: &[Verdict], after: &[Verdict]) {
    let node = |verdict: &Verdict| NodeName::recorded(verdict.nodes.first()?).ok();
    let lacks = |list: &[Verdict], verdict| !list.iter().any(|it| is_same_fault(it, verdict));
    let slow = after.iter().filter(|verdict| verdict.id == Detector::SlowNode);
    cluster.set_slow_members(slow.filter_map(node).collect());
    for verdict in before.iter().filter(|verdict| lacks(after, verdict)) {
        let text = format!("{} has ended (was: {})", verdict.id.id(), verdict.text);
        tracing::info!("{text}");
        cluster.add_notice(Notice::new("verdict_cleared", node(verdict), text, false));
    }
    for verdict in after.iter().filter(|verdict| lacks(before, verdict)) {
        let text = format!("{} {}", verdict.id.id(), verdict.text);
        tracing::warn!("{text}");
        metrics::counter!("purlin_detector_raised_total", "id" => verdict.id.id()).increment(1);
        cluster.add_notice(Notice::new("verdict_raised", node(verdict), text, true));
    }
    publish_gauges(after);
}

fn publish_gauges(verdicts: &[Verdict]) {
    for detector in Detector::ALL {
        let current = || verdicts.iter().filter(|verdict| verdict.id == *detector);
        let worst = current().map(|verdict| verdict.numbers[0].value.unsigned_abs()).max();
        let labels = [("id", detector.id())];
        metrics::gauge!("purlin_detector_verdicts", &labels).set(current().count() as f64);
        metrics::gauge!("purlin_detector_value", &labels).set(worst.unwrap_or(0) as f64);
    }
}
