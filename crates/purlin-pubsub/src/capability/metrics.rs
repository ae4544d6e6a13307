//! The metrics that this capability records.

use purlin_host::Metric;

pub(super) const METRICS: &[Metric] = &[
    Metric::counter(
        "purlin_pubsub_clock_ahead_total",
        "",
        "Batches whose timestamp exceeded the allowed clock drift",
    ),
    Metric::counter(
        "purlin_pubsub_delivered_total",
        "",
        "Messages queued for local subscribers, counted per subscriber",
    ),
    Metric::counter(
        "purlin_pubsub_full_total",
        "peer",
        "Messages not sent because the peer's credit or backlog was exhausted",
    ),
    Metric::gauge(
        "purlin_pubsub_interest_entries",
        "",
        "Topics and patterns with local subscribers",
    ),
    Metric::counter(
        "purlin_pubsub_lost_total",
        "",
        "Messages dropped or replaced in subscribers' queues",
    ),
    Metric::counter(
        "purlin_pubsub_malformed_total",
        "",
        "Invalid frames, topics and interest entries received",
    ),
    Metric::counter("purlin_pubsub_published_total", "", "Messages published on this node"),
    Metric::counter("purlin_pubsub_received_total", "", "Messages received from other nodes"),
    Metric::gauge(
        "purlin_pubsub_relay_buffered_bytes",
        "",
        "Bytes of messages and interest kept for repairs",
    ),
    Metric::counter(
        "purlin_pubsub_relay_duplicates_total",
        "",
        "Relayed messages and interest received a second time",
    ),
    Metric::counter(
        "purlin_pubsub_relay_late_total",
        "",
        "Messages dropped because a later one of their publisher had been delivered",
    ),
    Metric::gauge("purlin_pubsub_relay_links", "", "Nodes with which this node relays topics"),
    Metric::counter(
        "purlin_pubsub_relay_lost_total",
        "",
        "Messages of wide topics that were skipped or could not be repaired",
    ),
    Metric::counter(
        "purlin_pubsub_relay_repairs_total",
        "",
        "Changes to another neighbour because the usual one did not deliver",
    ),
    Metric::counter(
        "purlin_pubsub_relay_sent_total",
        "",
        "Messages and interest relayed to neighbours",
    ),
    Metric::gauge(
        "purlin_pubsub_relay_stale_neighbours",
        "",
        "Neighbours that have sent nothing for 30 s",
    ),
    Metric::counter(
        "purlin_pubsub_relay_throttled_total",
        "",
        "Frames ignored because a node exceeded its rate",
    ),
    Metric::counter("purlin_pubsub_sent_bytes_total", "peer", "Bytes sent to a peer"),
    Metric::counter("purlin_pubsub_sent_total", "peer", "Messages sent to a peer"),
    Metric::counter(
        "purlin_pubsub_stalled_total",
        "",
        "Push-back subscriptions ended because they stopped reading",
    ),
    Metric::gauge("purlin_pubsub_subscriptions", "", "Open subscriptions"),
    Metric::gauge("purlin_pubsub_topics_tracked", "", "Topics whose counters are tracked"),
    Metric::counter(
        "purlin_pubsub_unreachable_total",
        "peer",
        "Messages not sent because there was no connection",
    ),
    Metric::counter(
        "purlin_pubsub_unwanted_total",
        "",
        "Received messages without a local subscriber",
    ),
];
