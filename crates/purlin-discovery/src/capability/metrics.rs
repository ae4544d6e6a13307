//! The metrics that this capability records.

use purlin_host::Metric;

pub(super) const METRICS: &[Metric] = &[
    Metric::gauge(
        "purlin_discovery_addresses",
        "source",
        "Addresses in the last list of a discovery source",
    ),
    Metric::counter(
        "purlin_discovery_beacons_refused_total",
        "reason",
        "Multicast packets dropped as malformed, unauthenticated, replayed or stale, or at the sender limit",
    ),
    Metric::counter(
        "purlin_discovery_errors_total",
        "source",
        "Rounds in which a discovery source failed or listed an invalid entry",
    ),
    Metric::gauge(
        "purlin_discovery_failing",
        "source",
        "1 while a discovery source fails or lists an invalid entry",
    ),
];
