//! Exports the totals as metrics once a second. Updating a metrics counter for each message would
//! cost more than delivering the message.

use crate::stats::{PeerStats, Stats};

pub(crate) fn report(stats: &Stats) {
    let totals = [
        ("purlin_pubsub_published_total", stats.published),
        ("purlin_pubsub_received_total", stats.received),
        ("purlin_pubsub_delivered_total", stats.delivered),
        ("purlin_pubsub_lost_total", stats.lost),
        ("purlin_pubsub_unwanted_total", stats.unwanted),
        ("purlin_pubsub_malformed_total", stats.malformed),
        ("purlin_pubsub_stalled_total", stats.stalled),
        ("purlin_pubsub_clock_ahead_total", stats.clock_ahead),
        ("purlin_pubsub_relay_sent_total", stats.relay.sent),
        ("purlin_pubsub_relay_duplicates_total", stats.relay.duplicates),
        ("purlin_pubsub_relay_repairs_total", stats.relay.repairs),
        ("purlin_pubsub_relay_lost_total", stats.relay.lost),
        ("purlin_pubsub_relay_late_total", stats.relay.late),
        ("purlin_pubsub_relay_throttled_total", stats.relay.throttled),
    ];
    for (name, value) in totals {
        metrics::counter!(name).absolute(value);
    }
    metrics::gauge!("purlin_pubsub_subscriptions").set(lossy(stats.subscriptions));
    metrics::gauge!("purlin_pubsub_topics_tracked").set(lossy(stats.topics_tracked));
    metrics::gauge!("purlin_pubsub_interest_entries").set(lossy(stats.interest_entries));
    let relay = &stats.relay;
    metrics::gauge!("purlin_pubsub_relay_links").set(lossy(relay.links));
    metrics::gauge!("purlin_pubsub_relay_buffered_bytes").set(lossy(relay.buffered_bytes));
    metrics::gauge!("purlin_pubsub_relay_stale_neighbours")
        .set(lossy(relay.stale_neighbours.len()));
    // With an overlay, every member is a peer. Series for all would grow with the square of the
    // cluster.
    let is_used = |peer: &&PeerStats| peer.messages_sent + peer.full + peer.unreachable > 0;
    for peer in stats.peers.iter().filter(|peer| !relay.is_on || is_used(peer)) {
        let node = || peer.node.name.as_str().to_owned();
        metrics::counter!("purlin_pubsub_sent_total", "peer" => node())
            .absolute(peer.messages_sent);
        metrics::counter!("purlin_pubsub_sent_bytes_total", "peer" => node())
            .absolute(peer.bytes_sent);
        metrics::counter!("purlin_pubsub_full_total", "peer" => node()).absolute(peer.full);
        metrics::counter!("purlin_pubsub_unreachable_total", "peer" => node())
            .absolute(peer.unreachable);
    }
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floats; 2^53 is enough for display")]
fn lossy(value: usize) -> f64 {
    value as f64
}
