//! Members, their states, and the order in which states override each other.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use purlin_core::{Incarnation, Instant, NodeId, NodeName, backoff::Backoff};
use serde::{Deserialize, Serialize};

use super::{
    config::{Config, TOMBSTONES_MAX},
    suspicion::Suspicion,
};
use crate::overlay::offer::Offer;

/// The maximum encoded size of a [`Meta`], chosen to fit into one datagram of the default size.
pub const META_BYTES_MAX: usize = 700;
/// The maximum length in bytes of a zone, region, version, role, label key or label value.
pub const META_TEXT_BYTES_MAX: usize = 128;
/// The most roles a member may have.
pub const ROLES_MAX: usize = 16;
/// The most labels a member may have.
pub const LABELS_MAX: usize = 32;

/// A counter that a member increments to refute a suspect or down state. It restarts with each
/// incarnation.
///
/// SWIM calls this the incarnation number; in Purlin an [`Incarnation`] is a process start.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Refutation(pub u32);

impl Refutation {
    pub(crate) fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// A member's state in this node's view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// The member answers probes, or no failed probe has been reported.
    Alive,
    /// A probe of the member failed. It has a short time to refute.
    Suspect,
    /// The member is unreachable, but may still be running. The same incarnation can refute this
    /// state, for example after a partition heals.
    Down,
    /// The member left the cluster. Final for this incarnation.
    Left,
}

impl State {
    /// The word used in HTTP bodies, logs and metrics.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Down => "down",
            Self::Left => "left",
        }
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// Why a member is [`State::Down`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DownReason {
    /// The member did not respond before the suspicion timeout expired.
    Silent,
    /// Its connections were reset and its address refuses new ones: the process has exited.
    Refused,
    /// A newer incarnation of the same name has joined.
    Superseded,
}

impl DownReason {
    /// The word used in HTTP bodies, logs and metrics.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Silent => "silent",
            Self::Refused => "refused",
            Self::Superseded => "superseded",
        }
    }
}

impl fmt::Display for DownReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// The versioned state of one member. Statuses are totally ordered and the greater one wins, so
/// nodes that receive the same updates in any order agree.
///
/// The order: a later incarnation beats everything about an earlier one; within an incarnation
/// `Left` is final; then the higher refutation wins; at the same refutation
/// `Alive < Suspect < Down`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Status {
    pub(crate) incarnation: Incarnation,
    pub(crate) refutation: Refutation,
    pub(crate) state: State,
}

impl Status {
    fn rank(&self) -> (Incarnation, bool, Refutation, State) {
        if self.state == State::Left {
            // Ignore the refutation counter: all `Left` statuses of one incarnation rank equally.
            return (self.incarnation, true, Refutation(0), State::Left);
        }
        (self.incarnation, false, self.refutation, self.state)
    }
}

impl PartialOrd for Status {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Status {
    fn cmp(&self, other: &Self) -> Ordering {
        self.rank().cmp(&other.rank())
    }
}

/// The metadata that a member publishes. Every member holds a copy.
///
/// At most [`META_BYTES_MAX`] bytes on the wire. Changing it is one update that reaches every
/// member within seconds; do not use it for values that change all the time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    /// The address at which other nodes reach the member's TCP listener and UDP socket.
    pub cluster_addr: SocketAddr,
    /// The address of the member's HTTP API, if it has one.
    pub http_addr: Option<SocketAddr>,
    /// The failure domain within a region: a rack or an availability zone.
    pub zone: Option<String>,
    /// The region.
    pub region: Option<String>,
    /// The member's roles, such as `web` or `voter`. At most [`ROLES_MAX`].
    pub roles: BTreeSet<String>,
    /// Arbitrary key-value pairs for selectors. At most [`LABELS_MAX`].
    pub labels: BTreeMap<String, String>,
    /// Whether the member is being drained and must not receive new placements.
    pub draining: bool,
    /// The release that the member runs.
    pub version: String,
}

/// Why a [`Meta`] cannot be announced. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MetaError {
    /// A text field is too long.
    #[error("member {field} of {len} bytes exceeds limit {META_TEXT_BYTES_MAX}")]
    TextTooLong {
        /// The field's name.
        field: &'static str,
        /// The field's length in bytes.
        len: usize,
    },
    /// The metadata has too many roles or labels.
    #[error("member has {len} {field}, limit {max}")]
    TooMany {
        /// `roles` or `labels`.
        field: &'static str,
        /// The actual number of entries.
        len: usize,
        /// The maximum number of entries.
        max: usize,
    },
    /// The encoded metadata would not fit into one datagram.
    #[error("member metadata of {len} bytes exceeds limit {META_BYTES_MAX}")]
    TooLarge {
        /// Its encoded size.
        len: usize,
    },
}

impl Meta {
    /// Creates metadata with `cluster_addr` set and all other fields empty.
    #[must_use]
    pub fn new(cluster_addr: SocketAddr) -> Self {
        Self {
            cluster_addr,
            http_addr: None,
            zone: None,
            region: None,
            roles: BTreeSet::new(),
            labels: BTreeMap::new(),
            draining: false,
            version: String::new(),
        }
    }

    /// Checks that the metadata is within all limits.
    ///
    /// # Errors
    /// [`MetaError`] names the first limit that is exceeded.
    pub fn check(&self) -> Result<(), MetaError> {
        let too_many = |field, len, max| {
            if len > max { Err(MetaError::TooMany { field, len, max }) } else { Ok(()) }
        };
        too_many("roles", self.roles.len(), ROLES_MAX)?;
        too_many("labels", self.labels.len(), LABELS_MAX)?;
        let texts = [("zone", self.zone.as_ref()), ("region", self.region.as_ref())]
            .into_iter()
            .filter_map(|(field, text)| text.map(|text| (field, text)))
            .chain([("version", &self.version)])
            .chain(self.roles.iter().map(|role| ("role", role)))
            .chain(self.labels.iter().flat_map(|(k, v)| [("label key", k), ("label value", v)]));
        for (field, text) in texts {
            if text.len() > META_TEXT_BYTES_MAX {
                return Err(MetaError::TextTooLong { field, len: text.len() });
            }
        }
        let len = super::wire::encoded_len(self);
        if len > META_BYTES_MAX {
            return Err(MetaError::TooLarge { len });
        }
        Ok(())
    }
}

/// A member as this node sees it.
#[derive(Debug, Clone)]
pub(crate) struct Member {
    pub(crate) id: NodeId,
    pub(crate) refutation: Refutation,
    pub(crate) state: State,
    /// When `state` last changed.
    pub(crate) since: Instant,
    pub(crate) why: Option<DownReason>,
    pub(crate) meta: Arc<Meta>,
    pub(crate) meta_version: u32,
    /// The overlay settings that came with `meta`.
    pub(crate) offer: Option<Offer>,
    /// Smoothed round trip of direct datagram probes.
    pub(crate) rtt: Option<Duration>,
    /// When we last received a packet or an indirect ack from the member, on any path.
    pub(crate) last_received_at: Option<Instant>,
    /// Whether its control channel has connected since it was last down.
    pub(crate) was_connected: bool,
    /// Present exactly while `state` is `Suspect`.
    pub(crate) suspicion: Option<Suspicion>,
    /// Present exactly while `state` is `Down`.
    pub(crate) recontact: Option<Recontact>,
    /// The members whose probes of this member failed, kept for the `Down` update.
    pub(crate) accusers: BTreeSet<NodeName>,
}

impl Member {
    pub(crate) fn status(&self) -> Status {
        Status { incarnation: self.id.incarnation, refutation: self.refutation, state: self.state }
    }

    /// Whether the member still receives probes and gossip.
    pub(crate) fn is_contactable(&self) -> bool {
        matches!(self.state, State::Alive | State::Suspect)
    }

    pub(crate) fn record_rtt(&mut self, sample: Duration) {
        // RFC 6298's gain of 1/8: one slow answer does not double the estimate.
        self.rtt = Some(self.rtt.map_or(sample, |old| old - old / 8 + sample / 8));
    }
}

/// The number of other members in each state.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Census([usize; 4]);

impl Census {
    pub(crate) fn add(&mut self, state: State) {
        self.0[state as usize] += 1;
    }

    pub(crate) fn remove(&mut self, state: State) {
        self.0[state as usize] -= 1;
    }

    pub(crate) fn of(&self, state: State) -> usize {
        self.0[state as usize]
    }
}

impl FromIterator<State> for Census {
    fn from_iter<I: IntoIterator<Item = State>>(states: I) -> Self {
        let mut census = Self::default();
        states.into_iter().for_each(|state| census.add(state));
        census
    }
}

/// When a down member is contacted next, and how long the pause after that is.
#[derive(Debug, Clone)]
pub(crate) struct Recontact {
    pub(crate) at: Instant,
    pub(crate) backoff: Backoff,
}

impl Recontact {
    /// Schedules the first contact.
    pub(crate) fn new(now: Instant, config: &Config) -> Self {
        let (first, max) = (config.settings().recontact_min, config.settings().recontact_max);
        Self { at: now + first, backoff: Backoff::new(first, max) }
    }
}

/// The last statuses of removed members, kept so that stale gossip cannot add them again.
#[derive(Debug, Default)]
pub(crate) struct Tombstones {
    by_name: BTreeMap<NodeName, Status>,
    oldest_first: VecDeque<NodeName>,
}

impl Tombstones {
    pub(crate) fn insert(&mut self, name: NodeName, status: Status) {
        let entry = self.by_name.get(&name);
        if entry.is_some_and(|known| *known >= status) {
            return;
        }
        if entry.is_none() {
            self.oldest_first.push_back(name.clone());
        }
        self.by_name.insert(name, status);
        while self.by_name.len() > TOMBSTONES_MAX
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.by_name.remove(&oldest);
        }
    }

    /// The tombstone that overrides `claim`, if any.
    pub(crate) fn overriding(&self, name: &NodeName, claim: Status) -> Option<Status> {
        self.by_name.get(name).copied().filter(|tombstone| *tombstone >= claim)
    }

    pub(crate) fn get(&self, name: &NodeName) -> Option<Status> {
        self.by_name.get(name).copied()
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.by_name.len()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn status() -> impl Strategy<Value = Status> {
        (0_u64..3, 0_u32..3, 0_usize..4).prop_map(|(incarnation, refutation, state)| Status {
            incarnation: Incarnation(incarnation),
            refutation: Refutation(refutation),
            state: [State::Alive, State::Suspect, State::Down, State::Left][state],
        })
    }

    proptest! {
        #[test]
        fn statuses_are_totally_ordered(a in status(), b in status(), c in status()) {
            prop_assert_eq!(a.cmp(&b), b.cmp(&a).reverse());
            if a <= b && b <= c { prop_assert!(a <= c); }
            // Merging is `max`, so this is all that convergence needs.
            prop_assert_eq!(a.max(b).max(c).rank(), c.max(a.max(b)).rank());
        }

        #[test]
        fn only_a_later_incarnation_overrides_left(left in status(), other in status()) {
            let left = Status { state: State::Left, ..left };
            if other > left { prop_assert!(other.incarnation > left.incarnation); }
        }

        #[test]
        fn a_down_member_comes_back_only_by_a_higher_refutation(down in status(), alive in status()) {
            let down = Status { state: State::Down, ..down };
            let alive = Status { state: State::Alive, incarnation: down.incarnation, ..alive };
            prop_assert_eq!(alive > down, alive.refutation > down.refutation);
        }
    }

    #[test]
    fn the_oldest_tombstone_is_dropped_at_the_limit() {
        let mut tombstones = Tombstones::default();
        let left = |n| Status {
            incarnation: Incarnation(n),
            refutation: Refutation(0),
            state: State::Left,
        };
        let name = |n: usize| NodeName::parse(&format!("n{n}")).unwrap();
        for n in 0..TOMBSTONES_MAX + 10 {
            tombstones.insert(name(n), left(1));
        }
        assert_eq!(tombstones.len(), TOMBSTONES_MAX);
        assert_eq!(tombstones.overriding(&name(3), left(1)), None);
        assert!(tombstones.overriding(&name(TOMBSTONES_MAX), left(1)).is_some());
        assert_eq!(tombstones.overriding(&name(TOMBSTONES_MAX), left(2)), None);
    }

    #[test]
    fn a_metadata_error_names_the_exceeded_limit() {
        let mut meta = Meta::new("127.0.0.1:7400".parse().unwrap());
        assert_eq!(meta.check(), Ok(()));
        meta.zone = Some("z".repeat(129));
        assert_eq!(
            meta.check().unwrap_err().to_string(),
            "member zone of 129 bytes exceeds limit 128"
        );
        meta.zone = None;
        meta.roles = (0..17).map(|n| n.to_string()).collect();
        assert_eq!(meta.check().unwrap_err().to_string(), "member has 17 roles, limit 16");
        meta.roles.clear();
        meta.labels = (0..8).map(|n| (n.to_string(), "v".repeat(128))).collect();
        assert!(matches!(meta.check(), Err(MetaError::TooLarge { .. })));
    }
}
