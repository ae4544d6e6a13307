//! Failure detector settings, which trade off detection speed, traffic and false positives.

use std::time::Duration;

/// Unvalidated failure detector settings. Start from [`Config::lan`] or [`Config::wan`] and change
/// fields as needed.
///
/// Every node of a cluster should use the same values: the detector works with mixed ones, but the
/// slowest node then sets how soon an unresponsive member is detected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigBuilder {
    /// How often this node probes one other member. Halving it doubles idle traffic and nearly
    /// halves detection time. Recommended: 100 ms to 5 s. Small clusters (up to [`SMALL_CLUSTER`]
    /// members) probe twice as often, because traffic is no concern there. The `lan` default is the
    /// longest interval measured to keep detection under 3 s with 128 nodes.
    pub probe_interval: Duration,
    /// How long the first ping of a probe waits before it is repeated; a whole probe takes five
    /// times this. Scaled up by the member's measured round trip and by local health. Must be at
    /// most `probe_interval`. The default is an estimate: 100 times a LAN round trip.
    pub ack_timeout: Duration,
    /// How many members are asked to ping an unresponsive member indirectly, twice per probe.
    /// Range: 1 to 8. The default follows the small k of SWIM §4.1 and was measured at 25 % loss.
    pub helpers: usize,
    /// The minimum suspicion timeout, which applies once enough members have confirmed the
    /// suspicion. Must be at least three times `ack_timeout`, so that a loaded node can refute in
    /// time.
    pub suspicion_min: Duration,
    /// How many independent confirmations shrink the suspicion timeout to `suspicion_min`
    /// (Lifeguard §IV-B). More make false positives rarer and detection slower.
    pub confirmations: usize,
    /// How often pending updates are sent in dedicated gossip packets. Idle clusters send none.
    pub gossip_interval: Duration,
    /// How many random members receive a gossip packet per `gossip_interval`.
    pub gossip_fanout: usize,
    /// How often the whole state is compared with one random member over the control channel.
    /// Equal states cost one small frame.
    pub sync_interval: Duration,
    /// The first pause before a down member is contacted again; doubles up to `recontact_max`.
    pub recontact_min: Duration,
    /// The longest pause between two contacts to a down member: bounds how long a healed
    /// partition goes unnoticed. At most 10 s.
    pub recontact_max: Duration,
    /// How long a down member stays in the view and is contacted again.
    pub forget_down_after: Duration,
    /// How long a member that left stays in the view. A tombstone blocks that incarnation for much
    /// longer; see [`TOMBSTONES_MAX`].
    pub forget_left_after: Duration,
    /// The maximum number of members that a node tracks. Further members are refused and counted.
    pub members_max: usize,
    /// The largest datagram payload the core produces, before sealing. 400 to
    /// [`purlin_net::DATAGRAM_PAYLOAD_BYTES_MAX`], the default.
    pub datagram_bytes_max: usize,
    /// A wake-up that is late by more than this counts as a stall of this process. The stalled time
    /// does not count towards other members' timeouts.
    pub stall_tolerance: Duration,
}

/// Clusters up to this many members probe at half the [`ConfigBuilder::probe_interval`].
pub const SMALL_CLUSTER: usize = 8;
/// The maximum number of tombstones for removed members. At the limit, the oldest is dropped.
pub const TOMBSTONES_MAX: usize = 4_096;
/// The maximum local health score. Timeouts are multiplied by the score plus one.
pub const LOCAL_HEALTH_MAX: u32 = 4;

/// Checked settings of the failure detector.
///
/// ```
/// # mod purlin { pub use purlin_cluster as cluster; }
/// use purlin::cluster::swim::Config;
/// let config = Config::lan().build()?;
/// let mut slow = Config::wan();
/// slow.helpers = 5;
/// let slow = slow.build()?;
/// assert!(slow.settings().probe_interval > config.settings().probe_interval);
/// # Ok::<(), purlin_cluster::swim::ConfigError>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config(ConfigBuilder);

/// A setting is out of bounds. Nothing was started; the text names the field and the bound.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// A number or duration lies outside its range.
    #[error("membership setting {field} = {value} is outside {min} to {max}")]
    OutOfRange {
        /// The setting's name.
        field: &'static str,
        /// The configured value.
        value: String,
        /// The smallest allowed value.
        min: String,
        /// The largest allowed value.
        max: String,
    },
}

fn within<T: PartialOrd + std::fmt::Debug>(
    field: &'static str,
    value: T,
    min: T,
    max: T,
) -> Result<(), ConfigError> {
    if value >= min && value <= max {
        return Ok(());
    }
    Err(ConfigError::OutOfRange {
        field,
        value: format!("{value:?}"),
        min: format!("{min:?}"),
        max: format!("{max:?}"),
    })
}

impl Config {
    /// The preset for one data centre: an unresponsive node is down in 1 to 2 s, at about 400 B/s
    /// of traffic per node.
    #[must_use]
    pub fn lan() -> ConfigBuilder {
        ConfigBuilder {
            probe_interval: Duration::from_millis(500),
            ack_timeout: Duration::from_millis(100),
            helpers: 3,
            suspicion_min: Duration::from_millis(600),
            confirmations: 3,
            gossip_interval: Duration::from_millis(100),
            gossip_fanout: 3,
            sync_interval: Duration::from_secs(30),
            recontact_min: Duration::from_millis(500),
            recontact_max: Duration::from_secs(2),
            forget_down_after: Duration::from_secs(24 * 60 * 60),
            forget_left_after: Duration::from_secs(10 * 60),
            members_max: 4_096,
            datagram_bytes_max: purlin_net::DATAGRAM_PAYLOAD_BYTES_MAX,
            stall_tolerance: Duration::from_millis(100),
        }
    }

    /// The preset for distant regions: an unresponsive node is down in 4 to 8 s. Tolerates round
    /// trips of 400 ms.
    #[must_use]
    pub fn wan() -> ConfigBuilder {
        ConfigBuilder {
            probe_interval: Duration::from_millis(1_500),
            ack_timeout: Duration::from_millis(500),
            suspicion_min: Duration::from_millis(2_500),
            gossip_interval: Duration::from_millis(250),
            stall_tolerance: Duration::from_millis(300),
            ..Self::lan()
        }
    }

    /// The validated settings.
    #[must_use]
    pub fn settings(&self) -> &ConfigBuilder {
        &self.0
    }
}

impl ConfigBuilder {
    /// Validates the settings and returns an immutable configuration.
    ///
    /// # Errors
    /// [`ConfigError::OutOfRange`] names the first field outside its bounds, with the bounds.
    pub fn build(self) -> Result<Config, ConfigError> {
        let ms = Duration::from_millis;
        let s = Duration::from_secs;
        within("probe_interval", self.probe_interval, ms(20), s(60))?;
        within("ack_timeout", self.ack_timeout, ms(5), self.probe_interval)?;
        within("helpers", self.helpers, 1, 8)?;
        within("suspicion_min", self.suspicion_min, self.ack_timeout * 3, s(300))?;
        within("confirmations", self.confirmations, 1, 5)?;
        within("gossip_interval", self.gossip_interval, ms(10), s(10))?;
        within("gossip_fanout", self.gossip_fanout, 1, 16)?;
        within("sync_interval", self.sync_interval, s(1), s(3_600))?;
        within("recontact_min", self.recontact_min, ms(50), s(10))?;
        within("recontact_max", self.recontact_max, self.recontact_min, s(10))?;
        within("forget_down_after", self.forget_down_after, s(10), s(30 * 86_400))?;
        within("forget_left_after", self.forget_left_after, s(1), s(30 * 86_400))?;
        within("members_max", self.members_max, 1, 65_536)?;
        let datagram_max = purlin_net::DATAGRAM_PAYLOAD_BYTES_MAX;
        within("datagram_bytes_max", self.datagram_bytes_max, 400, datagram_max)?;
        within("stall_tolerance", self.stall_tolerance, ms(5), s(60))?;
        Ok(Config(self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_presets_are_within_their_own_bounds() {
        assert!(Config::lan().build().is_ok());
        assert!(Config::wan().build().is_ok());
    }

    #[test]
    fn an_out_of_range_setting_is_reported_with_its_range() {
        let mut config = Config::lan();
        config.helpers = 9;
        assert_eq!(
            config.build().unwrap_err().to_string(),
            "membership setting helpers = 9 is outside 1 to 8"
        );
        let mut config = Config::lan();
        config.suspicion_min = Duration::from_millis(10);
        assert!(config.build().unwrap_err().to_string().contains("suspicion_min = 10ms"));
    }
}
