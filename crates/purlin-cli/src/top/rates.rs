//! Computes a node's rates from two readings of its totals.

use purlin_api::cluster::{ActivitySample, NodeActivity};
use serde::Serialize;

/// One node's figures. A figure is `None` if the node did not reply, and a rate also until its second reply.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(super) struct Row {
    pub(super) node: String,
    pub(super) state: String,
    pub(super) problem: Option<String>,
    pub(super) leads: Vec<String>,
    pub(super) uptime_ms: Option<u64>,
    pub(super) rss_bytes: Option<u64>,
    pub(super) processes: Option<u64>,
    pub(super) cpu_percent: Option<f64>,
    pub(super) requests_per_s: Option<f64>,
    pub(super) calls_per_s: Option<f64>,
    pub(super) messages_per_s: Option<f64>,
    pub(super) raft_entries_per_s: Option<f64>,
    pub(super) sent_bytes_per_s: Option<f64>,
    pub(super) received_bytes_per_s: Option<f64>,
}

impl Row {
    /// Builds the row of `node`. `earlier` holds all nodes of the previous reading.
    pub(super) fn new(node: &NodeActivity, earlier: &[NodeActivity]) -> Self {
        let is_same =
            |it: &&NodeActivity| it.node == node.node && it.incarnation == node.incarnation;
        let before = earlier.iter().find(is_same).and_then(|it| it.samples.last());
        let now = node.samples.last();
        let rate = |total: fn(&ActivitySample) -> Option<u64>| {
            let (now, before) = now.zip(before)?;
            let millis = now.uptime_ms.checked_sub(before.uptime_ms).filter(|it| *it > 0)?;
            Some(total(now)?.saturating_sub(total(before)?) as f64 * 1_000.0 / millis as f64)
        };
        Self {
            node: node.node.clone(),
            state: node.state.clone(),
            problem: node.problem.clone(),
            leads: node.leads.clone(),
            uptime_ms: now.map(|now| now.uptime_ms),
            rss_bytes: now.and_then(|now| now.rss_bytes),
            processes: now.map(|now| now.processes),
            cpu_percent: rate(|it| it.cpu_ms).map(|millis_per_s| millis_per_s / 10.0),
            requests_per_s: rate(|it| Some(it.requests)),
            calls_per_s: rate(|it| Some(it.calls)),
            messages_per_s: rate(|it| Some(it.messages)),
            raft_entries_per_s: rate(|it| Some(it.raft_entries)),
            sent_bytes_per_s: rate(|it| Some(it.sent_bytes)),
            received_bytes_per_s: rate(|it| Some(it.received_bytes)),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(incarnation: u64, uptime_ms: u64, total: u64) -> NodeActivity {
        let samples = json!([{ "uptime_ms": uptime_ms, "cpu_ms": total, "calls": total }]);
        let node = json!({
            "node": "n1", "incarnation": incarnation, "state": "alive", "leads": [], "samples": samples,
        });
        serde_json::from_value(node).unwrap()
    }

    #[test]
    fn a_rate_is_measured_on_the_clock_of_its_node() {
        let row = Row::new(&node(1, 3_000, 600), &[node(1, 1_000, 100)]);
        assert_eq!((row.calls_per_s, row.cpu_percent), (Some(250.0), Some(25.0)));
    }

    #[test]
    fn a_restarted_node_has_no_rates_until_its_second_reading() {
        assert_eq!(Row::new(&node(2, 3_000, 600), &[node(1, 1_000, 100)]).calls_per_s, None);
    }
}
