//! Gives handlers access to the node and converts its state to this crate's JSON types.

use std::{net::IpAddr, time::Duration};

use purlin::{
    Node,
    config::{ClusterSection, EffectiveSetting},
};
use purlin_cluster::{
    drain::Phase as DrainPhase,
    swim::State,
    view::{Member, View, Watch},
};
use purlin_core::{NodeId, NodeName, WallTime};
use purlin_pubsub::PubSub;
use purlin_replica::ReplicaSet;
use purlin_route::{Problem, origins::WriterNames};

use crate::{
    alarms, links,
    processes::{self, ProcessQuery},
    shapes::{
        AlarmsReport, ConfigKey, ConfigReport, DrainReport, LinksReport, MemberCounts,
        MemberReport, MembersReport, NodeReport, PingReport, ProcessCost, ProcessesReport,
    },
};

/// The node that this server exposes.
#[derive(Debug)]
pub(crate) struct NodeAdapter {
    node: Node,
}

impl NodeAdapter {
    pub(crate) fn new(node: Node) -> Self {
        Self { node }
    }

    pub(crate) fn node(&self) -> &Node {
        &self.node
    }

    /// Records every member, so that its writes can be attributed after it has left. Calls
    /// `leave_loopback` when a member has a non-loopback address. Never returns.
    pub(crate) async fn track_members(&self, origins: &WriterNames, leave_loopback: impl Fn()) {
        let mut views = self.view_changes();
        let mut view = self.node.cluster().view();
        // This node was recorded at the start, but has not been persisted yet.
        let mut has_new = true;
        loop {
            has_new |= origins.record_members(&view);
            if view.members.iter().any(|member| !is_loopback(member.addr().ip())) {
                leave_loopback();
            }
            if std::mem::take(&mut has_new) {
                self.record_writers(origins).await;
            }
            view = views.changed().await;
        }
    }

    /// Persists the known writers, so that their writes can be attributed after a restart.
    async fn record_writers(&self, origins: &WriterNames) {
        let Some(data) = self.node.data_dir().cloned() else { return };
        let writers = origins.all();
        let written = data.without_blocking(move |data| data.record_writers(&writers)).await;
        if let Some(Err(error)) = written {
            tracing::warn!(%error, "cannot persist the names of writers; they will be missing after a restart");
        }
    }

    /// Whether the cluster configuration contains a non-loopback address or seed.
    pub(crate) fn has_remote_config(&self) -> bool {
        has_remote_address(&self.node.config().cluster)
    }

    pub(crate) fn wall(&self) -> WallTime {
        self.node.clock().wall()
    }

    pub(crate) fn id(&self) -> &NodeId {
        self.node.id()
    }

    /// The HTTP address (`host:port`) that this node advertises, if any.
    pub(crate) fn http_addr(&self) -> Option<String> {
        Some(self.me(&self.node.cluster().view())?.meta.http_addr?.to_string())
    }

    /// `running`, `draining` or `left`.
    pub(crate) fn state(&self) -> &'static str {
        match self.node.cluster().drain_progress().borrow().phase {
            DrainPhase::Serving => "running",
            DrainPhase::Left => "left",
            DrainPhase::Announcing
            | DrainPhase::HandingOff
            | DrainPhase::Transferring
            | DrainPhase::Finishing
            | DrainPhase::Leaving => "draining",
        }
    }

    /// Starts a drain, or shortens the deadline of one in progress. Once this returns, the node is
    /// not ready.
    pub(crate) async fn begin_drain(&self, deadline: Option<Duration>) -> DrainReport {
        let within = deadline.unwrap_or_else(|| self.node.settings().current().node.drain_deadline);
        let node = self.node.clone();
        // The drain runs in its own task. The client sees its completion in the member list.
        tokio::spawn(async move { node.drain(Some(within)).await });
        let mut progress = self.node.cluster().drain_progress();
        // An error means that the sender was dropped, so the node has already stopped.
        drop(progress.wait_for(|progress| progress.phase != DrainPhase::Serving).await);
        DrainReport {
            node: self.id().name.to_string(),
            incarnation: self.id().incarnation.0,
            state: "draining".to_owned(),
            deadline_ms: millis(within),
        }
    }

    /// Registers the RPC handlers for ping, links, processes, alarms and backups.
    pub(crate) fn register_rpcs(&self) {
        links::register_rpc(&self.node);
        processes::register_rpc(&self.node);
        alarms::register_rpc(&self.node);
        crate::backup::register_rpcs(&self.node);
    }

    /// Collects the current alarms of the cluster.
    pub(crate) async fn alarms_report(&self) -> AlarmsReport {
        alarms::everywhere(&self.node).await
    }

    /// Returns the reasons why this node is not ready for new work, one sentence each.
    pub(crate) async fn unready_reasons(&self) -> Vec<String> {
        alarms::unready_reasons(&self.node).await
    }

    pub(crate) async fn links_report(&self) -> LinksReport {
        links::collect(&self.node).await
    }

    pub(crate) async fn ping(&self, name: &NodeName) -> Result<PingReport, Problem> {
        links::ping(&self.node, name).await
    }

    pub(crate) fn config(&self) -> ConfigReport {
        let key = |shown: EffectiveSetting| ConfigKey {
            key: shown.key.path(),
            value: shown.value,
            origin: shown.origin.to_string(),
        };
        ConfigReport {
            keys: self
                .node
                .settings()
                .current()
                .effective_settings()
                .into_iter()
                .map(key)
                .collect(),
        }
    }

    fn me<'a>(&self, view: &'a View) -> Option<&'a Member> {
        view.get(&self.id().name)
    }

    pub(crate) fn members_report(&self) -> MembersReport {
        let view = self.node.cluster().view();
        MembersReport {
            epoch: view.epoch.0,
            members: view.members.iter().map(member_report).collect(),
        }
    }

    pub(crate) fn node_report(&self, process: ProcessCost) -> NodeReport {
        let view = self.node.cluster().view();
        let me = self.me(&view).expect("a view contains its own node");
        NodeReport {
            name: me.id.name.to_string(),
            id: me.id.to_string(),
            incarnation: me.id.incarnation.0,
            cluster: self.node.config().cluster.name.to_string(),
            state: self.state().to_owned(),
            version: me.meta.version.clone(),
            cluster_addr: me.meta.cluster_addr.to_string(),
            http_addr: me.meta.http_addr.map(|addr| addr.to_string()),
            zone: me.meta.zone.clone(),
            region: me.meta.region.clone(),
            roles: me.meta.roles.iter().cloned().collect(),
            labels: me.meta.labels.clone(),
            uptime_ms: millis(self.node.uptime()),
            epoch: view.epoch.0,
            members: member_counts(&view),
            process,
        }
    }

    pub(crate) fn view_changes(&self) -> Watch {
        self.node.cluster().watch()
    }

    pub(crate) fn pubsub(&self) -> &PubSub {
        self.node.pubsub()
    }

    /// The processes of this node, and with `everywhere` those of every member.
    pub(crate) async fn processes(
        &self,
        query: &ProcessQuery,
        everywhere: bool,
    ) -> ProcessesReport {
        let mut report = processes::here(self.node.processes(), query).await;
        if everywhere {
            report.nodes = processes::everywhere(&self.node, query).await;
        }
        report
    }

    /// Updates the gauges that are computed only when metrics are scraped.
    pub(crate) fn measure(&self, process: &ProcessCost) {
        self.node.rpc().rpc().publish_metrics();
        self.node.remote().publish_metrics();
        self.node.guards().publish_metrics();
        let view = self.node.cluster().view();
        let counts = member_counts(&view);
        let states = [
            ("alive", counts.alive),
            ("suspect", counts.suspect),
            ("down", counts.down),
            ("left", counts.left),
        ];
        for (state, count) in states {
            metrics::gauge!("purlin_server_members", "state" => state).set(to_f64(count as u64));
        }
        metrics::gauge!("purlin_server_epoch").set(to_f64(view.epoch.0));
        metrics::gauge!("purlin_server_uptime_seconds").set(self.node.uptime().as_secs_f64());
        let facts = [
            ("purlin_server_process_resident_bytes", process.rss_bytes.map(to_f64)),
            ("purlin_server_process_cpu_seconds", process.cpu_seconds),
            ("purlin_server_process_threads", process.threads.map(to_f64)),
        ];
        for (name, fact) in facts {
            if let Some(fact) = fact {
                metrics::gauge!(name).set(fact);
            }
        }
    }
}

/// Whether the node has the capability called `name`, whatever the features of this crate are.
pub(crate) fn has_capability(node: &Node, name: &str) -> bool {
    node.host().declarations().any(|it| it.name == name)
}

/// Returns the replica set that stores the flags, if this server has that feature.
#[cfg(feature = "flags")]
pub(crate) fn flags(node: &Node) -> Option<&ReplicaSet> {
    Some(node.flags().set())
}

#[cfg(not(feature = "flags"))]
pub(crate) fn flags(_: &Node) -> Option<&ReplicaSet> {
    None
}

fn has_remote_address(cluster: &ClusterSection) -> bool {
    let addr = cluster.advertise.unwrap_or(cluster.bind);
    let is_elsewhere = |seed: &String| {
        let host = seed.rsplit_once(':').map_or(seed.as_str(), |(host, _port)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']');
        host != "localhost" && !host.parse().is_ok_and(is_loopback)
    };
    !is_loopback(addr.ip()) || cluster.seeds.iter().chain(&cluster.dns).any(is_elsewhere)
}

fn is_loopback(ip: IpAddr) -> bool {
    ip.to_canonical().is_loopback()
}

/// Converts a count for a gauge or rate, where 53 bits of precision are enough.
fn to_f64(count: u64) -> f64 {
    let (high, low) = (count >> 32, count & u64::from(u32::MAX));
    let part = |half: u64| f64::from(u32::try_from(half).expect("each half has 32 bits"));
    part(high) * 4_294_967_296.0 + part(low)
}

fn member_report(member: &Member) -> MemberReport {
    let meta = &member.meta;
    MemberReport {
        name: member.id.name.to_string(),
        id: member.id.to_string(),
        incarnation: member.id.incarnation.0,
        state: member.state.as_str().to_owned(),
        cluster_addr: meta.cluster_addr.to_string(),
        http_addr: meta.http_addr.map(|addr| addr.to_string()),
        zone: meta.zone.clone(),
        region: meta.region.clone(),
        roles: meta.roles.iter().cloned().collect(),
        labels: meta.labels.clone(),
        draining: meta.draining,
        rtt_us: member.rtt.map(micros),
        why: member.why.map(|why| why.as_str().to_owned()),
        version: Some(meta.version.clone()),
        suspected_by: member.suspected_by.iter().map(ToString::to_string).collect(),
    }
}

fn member_counts(view: &View) -> MemberCounts {
    let mut counts = MemberCounts::default();
    for member in &view.members {
        *match member.state {
            State::Alive => &mut counts.alive,
            State::Suspect => &mut counts.suspect,
            State::Down => &mut counts.down,
            State::Left => &mut counts.left,
        } += 1;
    }
    counts
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Runs `work`, which takes long, without blocking a runtime thread.
pub(crate) async fn compute<T: Send + 'static>(
    node: &Node,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    // A second thread would make a simulation irreproducible.
    if node.data_dir().is_some_and(|data| !data.is_real()) {
        return work();
    }
    tokio::task::spawn_blocking(work).await.expect("the task is never aborted")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_remote_address_or_seed_is_detected_in_the_configuration() {
        for (settings, expected) in [
            ("", false),
            ("seeds = [\"127.0.0.1:7401\", \"localhost:7402\", \"[::1]:7403\"]", false),
            ("seeds = [\"127.0.0.1:7401\", \"n2.example:7400\"]", true),
            ("bind = \"192.0.2.1:7400\"", true),
            ("bind = \"0.0.0.0:7400\"\nadvertise = \"192.0.2.1:7400\"", true),
            ("dns = [\"srv:_purlin._tcp.example\"]", true),
        ] {
            let text = format!("[node]\nname = \"n1\"\n[cluster]\n{settings}\n");
            let config = purlin::Sources::new().text(text).load().unwrap();
            assert_eq!(has_remote_address(&config.cluster), expected, "{settings}");
        }
    }
}
