//! Alarms: current problems, each described in one sentence with its cause and effect.
//!
//! `GET /v1/alarms`, the readiness check, `purlin status` and the console's first page show the
//! same sentences. Local alarms, such as those for disks and certificates, are collected from every
//! node. The others are derived from this node's view of the cluster, which includes the
//! detectors' verdicts. Capabilities raise alarms of both kinds through their `Service`.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use purlin::{Node, host::Alarm};
use purlin_cluster::view::Selector;
use purlin_core::{Clock, NodeName, sabotage};
use purlin_net::{Transport, rpc::Method};
use purlin_replica::ReplicaSets;

use crate::{
    access::TokenAlarm,
    groups::{self, Groups},
    shapes::{AlarmReport, AlarmsReport, Severity},
};

/// The reply is JSON, so this release ignores fields that a later release adds.
const ALARMS: Method<(), Vec<u8>> = Method::internal("purlin.alarms");

/// The timeout for replies from other nodes.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Free space below which no new log segment fits.
const FULL_BELOW_BYTES: u64 = 16 << 20;

/// Free space below which an operator should act before the disk is full.
const LOW_BELOW_BYTES: u64 = 512 << 20;

/// Registers the RPC handler that reports this node's local alarms to other nodes.
pub(crate) fn register_rpc(node: &Node) {
    // The node owns the handler, so capturing the node would create a reference cycle.
    let (own, host) = (LocalChecks::of(node), node.host().downgrade());
    let served = node.rpc().serve(ALARMS, move |_, ()| {
        let (mut alarms, host) = (own.alarms(), host.upgrade());
        async move {
            if let Some(host) = host {
                let local = host.alarms().await.into_iter().filter(|it| !it.is_cluster_wide);
                alarms.extend(local.map(|alarm| report(&host.id().name, alarm)));
                alarms.extend(host.cluster().into_iter().flat_map(flood_alarms));
                alarms.extend(host.rpc().ok().and_then(cast_alarm));
            }
            Ok(serde_json::to_vec(&alarms).expect("alarms are plain data"))
        }
    });
    if let Err(error) = served {
        tracing::debug!(%error, "the alarms RPC is already registered");
    }
}

/// Collects the cluster-wide alarms and the local alarms of every member, errors first.
pub(crate) async fn everywhere(node: &Node) -> AlarmsReport {
    let all = Selector::all();
    let (mut alarms, own, replies) = tokio::join!(
        groups::alarms(node),
        node.host().alarms(),
        node.rpc().multi_call(&all, ALARMS, &(), REPLY_TIMEOUT)
    );
    alarms.extend(own.into_iter().map(|alarm| report(&node.id().name, alarm)));
    alarms.extend(LocalChecks::of(node).alarms());
    alarms.extend(flood_alarms(node.cluster()));
    alarms.extend(cast_alarm(node.rpc()));
    let mut unanswered = Vec::new();
    for (id, reply) in replies {
        match reply.ok().and_then(|bytes| serde_json::from_slice::<Vec<AlarmReport>>(&bytes).ok()) {
            Some(reported) => alarms.extend(reported),
            None => unanswered.push(id.name.to_string()),
        }
    }
    alarms.sort_by(|a, b| (a.severity, &a.node, &a.text).cmp(&(b.severity, &b.node, &b.text)));
    AlarmsReport { node: node.id().name.to_string(), alarms, unanswered }
}

/// Reports a cast that an RPC method has dropped. [`LocalChecks`] cannot own the RPC service, which owns it.
fn cast_alarm(rpc: &purlin_cluster::MembersRpc) -> Option<AlarmReport> {
    let alarm = Alarm::warning("unreadable_cast", rpc.rpc().unreadable_cast()?);
    Some(report(&rpc.cluster().node().name, alarm))
}

/// Returns the reasons why this node is not ready for new work, one sentence each.
pub(crate) async fn unready_reasons(node: &Node) -> Vec<String> {
    let mut reasons = Groups::of(node).problems();
    // This also waits for a node that is joining, whose view lacks the members that the next check asks.
    if !sabotage::is_active("ready-before-votes") {
        reasons.extend(Box::pin(ReplicaSets::unready_reason(node.host())).await);
    }
    reasons.extend(groups::unready_reason(node).await);
    reasons.extend(
        disk_alarm(&node.config().node.data_dir)
            .and_then(|(severity, text)| (severity == Severity::Error).then_some(text)),
    );
    reasons.extend(TokenAlarm::of(node).unready_reason());
    reasons
}

/// The parts of a node from which its local alarms are computed.
struct LocalChecks {
    node: NodeName,
    data_dir: PathBuf,
    transport: Transport,
    remote: purlin::cluster::Remote,
    groups: Groups,
    clock: Arc<dyn Clock>,
    tokens: TokenAlarm,
}

impl LocalChecks {
    fn of(node: &Node) -> Self {
        Self {
            node: node.id().name.clone(),
            data_dir: node.config().node.data_dir.clone(),
            transport: node.transport().clone(),
            remote: node.remote().clone(),
            groups: Groups::of(node),
            clock: Arc::clone(node.clock()),
            tokens: TokenAlarm::of(node),
        }
    }

    fn alarms(&self) -> Vec<AlarmReport> {
        let alarm = |code: &str, severity, text| AlarmReport {
            code: code.to_owned(),
            severity,
            text,
            node: Some(self.node.to_string()),
        };
        let mut alarms = Vec::new();
        if let Some((severity, text)) = disk_alarm(&self.data_dir) {
            alarms.push(alarm("disk", severity, text));
        }
        alarms.extend(self.tokens.current().map(|(level, text)| alarm("tokens", level, text)));
        for text in
            refused_nodes(&self.transport).into_iter().chain(self.groups.foreign_logs(&self.node))
        {
            alarms.push(alarm("other_history", Severity::Error, text));
        }
        alarms.extend(
            self.remote
                .unreadable_cast()
                .map(|text| alarm("unreadable_cast", Severity::Warning, text)),
        );
        if let [first, others @ ..] = &self.transport.relayed_peers()[..] {
            let more = if others.is_empty() {
                String::new()
            } else {
                format!(" and {} more", others.len())
            };
            let text = format!("{} reaches {first}{more} only through a relay", self.node);
            alarms.push(alarm("relayed_link", Severity::Warning, text));
        }
        let now = self.clock.wall();
        let validity = self.transport.tls().validity();
        if let Some(text) = validity.warning(now) {
            let severity =
                if validity.certificate <= now { Severity::Error } else { Severity::Warning };
            alarms.push(alarm("certificate", severity, text));
        }
        alarms
    }
}

fn flood_alarms(cluster: &purlin::cluster::Cluster) -> Vec<AlarmReport> {
    let me = &cluster.node().name;
    let alarm = |sender| AlarmReport {
        code: "gossip_flood".to_owned(),
        severity: Severity::Warning,
        text: format!(
            "{sender} floods {me} with membership packets, and the excess is dropped: restart {sender}"
        ),
        node: Some(me.to_string()),
    };
    cluster.flooding().into_iter().map(alarm).collect()
}

/// Describes the nodes that this node refuses because they have another history, if there are any.
fn refused_nodes(transport: &Transport) -> Option<String> {
    let me = &transport.node().name;
    let foreign = transport.foreign_nodes();
    let own = transport.history().borrow().clone();
    own.filter(|_| !foreign.is_empty()).map(|own| {
        let others: Vec<_> =
            foreign.iter().map(|it| format!("{} (history {})", it.node.name, it.history)).collect();
        format!(
            "{me} (history {own}) refuses {}, because their data comes from different foundings of \
             the cluster: stop the node with the outdated disk, move its data directory aside to \
             keep that data, and start it again",
            others.join(", ")
        )
    })
}

/// Returns an alarm if the disk of `data_dir` is full or nearly full. Returns `None` if the
/// directory does not exist, because such a node stores nothing, or if its file system reports no size.
#[cfg(unix)]
fn disk_alarm(data_dir: &Path) -> Option<(Severity, String)> {
    let disk = nix::sys::statvfs::statvfs(data_dir).ok().filter(|it| it.blocks() > 0)?;
    space_alarm(data_dir, disk.blocks_available().saturating_mul(disk.fragment_size()))
}

/// Returns an alarm if `free` bytes are too few for the disk of `data_dir`.
fn space_alarm(data_dir: &Path, free: u64) -> Option<(Severity, String)> {
    let at = data_dir.display();
    let mib = free >> 20;
    if free < FULL_BELOW_BYTES {
        return Some((
            Severity::Error,
            format!(
                "the disk of {at} is full ({mib} MiB free): writes on this node can fail until space is freed"
            ),
        ));
    }
    (free < LOW_BELOW_BYTES).then(|| {
        let text = format!(
            "the disk of {at} has {mib} MiB free: when it is full, writes on this node fail"
        );
        (Severity::Warning, text)
    })
}

/// Free space is checked only on Unix.
#[cfg(not(unix))]
fn disk_alarm(_: &Path) -> Option<(Severity, String)> {
    None
}

/// Converts an alarm of a capability on `node`.
fn report(node: &NodeName, alarm: Alarm) -> AlarmReport {
    AlarmReport {
        code: alarm.code.to_owned(),
        severity: if alarm.is_error { Severity::Error } else { Severity::Warning },
        text: alarm.text,
        node: if alarm.is_cluster_wide { alarm.member } else { Some(node.to_string()) },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filling_disk_is_a_warning_before_it_is_an_error() {
        let severity = |mib: u64| space_alarm(Path::new("/data"), mib << 20).map(|alarm| alarm.0);
        assert_eq!(
            [1_000, 100, 1].map(severity),
            [None, Some(Severity::Warning), Some(Severity::Error)]
        );
    }
}
