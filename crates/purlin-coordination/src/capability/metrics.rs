//! The metrics that this capability records.

use purlin_host::Metric;

pub(super) const METRICS: &[Metric] = &[
    Metric::gauge("purlin_raft_applied_index", "group", "Index of the last applied entry"),
    Metric::gauge("purlin_raft_committed_index", "group", "Index of the last committed entry"),
    Metric::gauge(
        "purlin_raft_follower_lag_max_entries",
        "group",
        "Lag of the slowest follower; 0 unless this node is the leader",
    ),
    Metric::counter(
        "purlin_raft_leader_changes_total",
        "group",
        "Leader changes seen by this node",
    ),
    Metric::gauge("purlin_raft_leads", "group", "1 if this node is the leader"),
    Metric::counter(
        "purlin_raft_messages_lost_total",
        "group",
        "State machine messages dropped as undeliverable",
    ),
    Metric::gauge(
        "purlin_raft_outbox_effects",
        "group",
        "State machine effects awaiting confirmation",
    ),
    Metric::counter(
        "purlin_raft_rows_replaced_total",
        "group",
        "Damaged files of rows that this node has replaced",
    ),
    Metric::gauge("purlin_raft_sessions", "group", "Open client sessions"),
    Metric::gauge("purlin_raft_term", "group", "Current term"),
    Metric::gauge(
        "purlin_raft_without_quorum",
        "group",
        "1 if this node is a leader that cannot reach a majority",
    ),
];
