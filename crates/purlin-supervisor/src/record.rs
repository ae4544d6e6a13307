//! The records of children that are replicated to every node.
//!
//! A child has two separate records in the replica set, so that their different writers do not
//! overwrite each other:
//!
//! - its [`Spec`], written when the child is started and removed when it is stopped. While the spec
//!   exists, the child should run on some node;
//! - its [`Placement`], written by the node that runs it, or by the planner when that node is lost.
//!
//! If two writes of one record conflict, the later by hybrid logical time wins on all nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use purlin_core::postcard;
use purlin_core::{HlcTimestamp, NodeId, NodeName};
use purlin_names::row::{KEY_BYTES_MAX, SCOPE_BYTES_MAX};
use purlin_process::{Backoff, Intensity, ProcessId, Restart, shape::stored};
use purlin_replica::VALUE_BYTES_MAX;
use serde::{Deserialize, Serialize};

use crate::{
    kind::{FencingToken, HandoffState, KIND_BYTES_MAX},
    placement::Constraints,
};

/// Maximum size of a child's encoded arguments, in bytes.
pub const ARGS_BYTES_MAX: usize = 64 << 10;
/// Maximum state size of a sleeping child: the replica set's value limit, minus space for the rest
/// of the [`Placement`].
pub(crate) const ASLEEP_BYTES_MAX: usize = VALUE_BYTES_MAX - 1_024;
/// Maximum length of a replicated reason, in bytes.
const CAUSE_BYTES_MAX: usize = 256;
/// The record format version. Records of any other version are counted and ignored.
const VERSION: u8 = 1;
/// Maximum number of interned option sets.
const INTERNED_MAX: usize = 1_024;

/// The supervision options of a child.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChildOptions {
    /// The restart policy. A child that exits and is not restarted is removed. A temporary child
    /// does not fail over: see [`Kind::RUNS_ONCE`](crate::Kind::RUNS_ONCE). Default
    /// [`Restart::Permanent`].
    pub restart: Restart,
    /// Placement constraints. Default none.
    pub wish: Constraints,
    /// The delay before a restart after a failure. Default 50 ms, doubling up to 30 s.
    pub backoff: Backoff,
    /// The tolerated failure rate. Default 5 in 60 s. One more failure quarantines the child for 30
    /// s, and each further failure doubles that, up to an hour. It can be released earlier.
    /// Failures are counted per node, so a move resets the count.
    ///
    /// An error returned from `init` does not count, because a dependency may be temporarily
    /// unavailable. Such a start is retried indefinitely with [`ChildOptions::backoff`].
    pub quarantine: Intensity,
    /// Whether the child is exempt from rebalancing. A drain still moves it. Default false.
    pub stays: bool,
    /// Idle time after which the child sleeps until the next call through its address. Default
    /// never. Detection may lag by up to half this time. Under memory pressure, a sixteenth of it
    /// applies: see [`Supervisors::limit_memory`](crate::Supervisors::limit_memory).
    pub idle_for: Option<Duration>,
}

impl Default for ChildOptions {
    fn default() -> Self {
        Self {
            restart: Restart::Permanent,
            wish: Constraints::default(),
            backoff: Backoff { first: Duration::from_millis(50), most: Duration::from_secs(30) },
            quarantine: Intensity { restarts_max: 5, within: Duration::from_secs(60) },
            stays: false,
            idle_for: None,
        }
    }
}

/// The record that declares that a child should run, and how to start it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Spec {
    /// The name of the child's kind.
    pub kind: Arc<str>,
    /// The encoded arguments.
    pub args: Bytes,
    /// The supervision options.
    pub options: Arc<ChildOptions>,
}

/// A child's placement: its node and its state there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The version of the [`Spec`] that was placed. For any other version, only `fence` applies.
    pub spec: HlcTimestamp,
    /// The child's current or last node.
    pub node: NodeId,
    /// The fencing token of the latest start.
    pub fence: FencingToken,
    /// The number of restarts caused by failures of the child or its node.
    pub restarts: u32,
    /// The child's state on that node.
    pub state: PlacementState,
    /// The reason for this placement.
    pub cause: Cause,
}

/// Extra fields stored after a [`Placement`] in its record. Earlier releases neither write nor read
/// them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PlacementExtras {
    /// The backoff or quarantine duration, counted from when the record was written.
    pub(crate) pause: Option<Duration>,
    /// The number of consecutive quarantines.
    pub(crate) quarantines: u32,
    /// What the child's process is waiting for.
    pub(crate) needs: Option<Arc<str>>,
    /// Set only in encoded records: [`PlacementState::Quarantined`] stands for
    /// [`PlacementState::Interrupted`].
    pub(crate) is_interrupted: bool,
}

/// A child's state on its node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum PlacementState {
    /// The child is assigned to the node, which must start it.
    Assigned {
        /// Nodes that could not start the child and are not tried again.
        refused: Vec<NodeName>,
    },
    /// The child is running as this process.
    Running(ProcessId),
    /// The listed nodes could not start the child. Another node may be able to.
    Refused {
        /// The nodes that refused, including the current one.
        refused: Vec<NodeName>,
    },
    /// The child was stopped for being idle. The next call through its address wakes it.
    Asleep(Option<Box<HandoffState>>),
    /// The child failed too often, or every node refused it. It does not run until the quarantine
    /// expires or it is released.
    Quarantined,
    /// A run-once child was stopped before it finished, for example by a node failure. It is not
    /// restarted automatically. Earlier releases read this state as quarantined.
    Interrupted,
}

impl PlacementState {
    /// Returns the keyword used in HTTP bodies, logs and metrics.
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Assigned { .. } => "starting",
            Self::Running(_) => "running",
            Self::Refused { .. } => "refused",
            Self::Asleep(_) => "asleep",
            Self::Quarantined => "quarantined",
            Self::Interrupted => "interrupted",
        }
    }
}

/// The reason for a child's placement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Cause {
    /// A caller started the child.
    Asked,
    /// The child was called while asleep.
    Woken,
    /// The child was released from quarantine.
    Released,
    /// The child's process exited with this reason.
    Ended(Arc<str>),
    /// The child's previous node was lost.
    NodeLost(NodeId),
    /// The given node handed the child off during a drain.
    Drained(NodeId),
    /// The given node handed the child off to balance load or satisfy a constraint.
    Rebalanced(NodeId),
    /// A second copy ran on the given node during a partition and lost the conflict.
    Conflict(NodeId),
    /// A node could not start the child, for this reason.
    Refused(Arc<str>),
    /// The child was idle.
    Idle,
    /// The split policy had stopped the child, and its node may run children again.
    SplitHealed,
    /// A run-once child was stopped before it finished, for this reason.
    Interrupted(Arc<str>),
}

impl Cause {
    /// Returns the keyword used in HTTP bodies, logs and metrics.
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Asked => "asked",
            Self::Woken => "woken",
            Self::Released => "released",
            Self::Ended(_) => "ended",
            Self::NodeLost(_) => "node_lost",
            Self::Drained(_) => "drained",
            Self::Rebalanced(_) => "rebalanced",
            Self::Conflict(_) => "conflict",
            Self::Refused(_) => "refused",
            Self::Idle => "idle",
            Self::SplitHealed => "split_healed",
            Self::Interrupted(_) => "interrupted",
        }
    }

    /// Whether the child's process or start failed.
    pub(crate) fn is_failure(&self) -> bool {
        matches!(self, Self::Ended(_))
    }

    /// Returns the contained failure message, or else the cause's display text.
    pub(crate) fn reason(&self) -> Arc<str> {
        match self {
            Self::Ended(why) | Self::Refused(why) | Self::Interrupted(why) => Arc::clone(why),
            other => other.to_string().into(),
        }
    }

    pub(crate) fn truncated(text: &impl fmt::Display) -> Arc<str> {
        let mut text = text.to_string();
        text.truncate(text.floor_char_boundary(CAUSE_BYTES_MAX));
        text.into()
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Asked => f.write_str("started on request"),
            Self::Woken => f.write_str("it was called while asleep"),
            Self::Released => f.write_str("released from quarantine"),
            Self::Ended(why) => write!(f, "its process ended: {why}"),
            Self::NodeLost(node) => write!(f, "node {node} is lost"),
            Self::Drained(node) => write!(f, "node {node} is being drained"),
            Self::Rebalanced(node) => write!(f, "moved from node {node}"),
            Self::Conflict(node) => write!(f, "a second copy ran on node {node}"),
            Self::Refused(why) => write!(f, "could not be started: {why}"),
            Self::Idle => f.write_str("it was idle"),
            Self::SplitHealed => f.write_str("the split policy allows children again"),
            Self::Interrupted(why) => write!(f, "interrupted: {why}"),
        }
    }
}

/// The record that a node publishes to offer itself as a host for a supervisor's children.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    /// When the node became a host. The longest-serving host is the planner.
    pub since: HlcTimestamp,
    /// The kinds that the node can start.
    pub kinds: BTreeSet<Arc<str>>,
    /// The total cost of the node's children, in a user-defined unit.
    pub cost: Option<u64>,
}

impl Host {
    /// Decodes a host record of this or an earlier release.
    pub(crate) fn read(value: &[u8]) -> Result<Self, RecordError> {
        // Earlier releases omit `cost`, so append an encoded `None`.
        decode(value).or_else(|_| decode(&[value, &[0]].concat()))
    }
}

/// The cluster-wide controls of a supervisor.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Control {
    /// Whether rebalancing is paused.
    pub paused: bool,
}

/// The key of a record. The first field is always the supervisor's name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecordKey {
    /// A child's spec.
    Spec(Arc<str>, Arc<str>),
    /// A child's placement.
    Place(Arc<str>, Arc<str>),
    /// A node's host record.
    Host(Arc<str>, NodeId),
    /// The supervisor's control record.
    Control(Arc<str>),
}

impl RecordKey {
    /// The prefix of every encoded [`RecordKey::Host`].
    pub(crate) const HOSTS: &[u8] = b"h";

    /// Returns the supervisor's name.
    #[must_use]
    pub fn supervisor(&self) -> &Arc<str> {
        match self {
            Self::Spec(of, _) | Self::Place(of, _) | Self::Host(of, _) | Self::Control(of) => of,
        }
    }

    /// Encodes the key for the replica set.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        let join = |tag: u8, of: &str, rest: &str| {
            let mut bytes = Vec::with_capacity(of.len() + rest.len() + 2);
            bytes.push(tag);
            bytes.extend_from_slice(of.as_bytes());
            bytes.push(0);
            bytes.extend_from_slice(rest.as_bytes());
            Bytes::from(bytes)
        };
        match self {
            // Batches are applied in key order, and `k` sorts specs before placements.
            Self::Spec(of, id) => join(b'k', of, id),
            Self::Place(of, id) => join(b'p', of, id),
            Self::Host(of, node) => join(b'h', of, &node.to_string()),
            Self::Control(of) => join(b'c', of, ""),
        }
    }

    /// Decodes a replica set key. Returns `None` if it is malformed.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (&tag, rest) = bytes.split_first()?;
        let (of, rest) = std::str::from_utf8(rest).ok()?.split_once('\0')?;
        if of.is_empty() || of.len() > SCOPE_BYTES_MAX || rest.len() > KEY_BYTES_MAX {
            return None;
        }
        match tag {
            b'k' if !rest.is_empty() => Some(Self::Spec(of.into(), rest.into())),
            b'p' if !rest.is_empty() => Some(Self::Place(of.into(), rest.into())),
            b'h' => Some(Self::Host(of.into(), rest.parse().ok()?)),
            b'c' if rest.is_empty() => Some(Self::Control(of.into())),
            _ => None,
        }
    }
}

/// The reason why a record cannot be decoded. Such records are counted and ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecordError {
    /// The record has a format version that this release cannot read.
    #[error("unsupported record version {0}: this release reads {VERSION}")]
    Version(u8),
    /// The record is malformed.
    #[error("record cannot be decoded")]
    Undecodable,
}

/// The part of a spec that many children have in common.
#[derive(Serialize, Deserialize)]
struct SpecHeader {
    kind: Arc<str>,
    restart: u8,
    wish: Option<Constraints>,
    backoff: (Duration, Duration),
    quarantine: (u32, Duration),
    stays: bool,
    idle_for: Option<Duration>,
}

impl SpecHeader {
    fn of(spec: &Spec) -> Self {
        let options = &*spec.options;
        Self {
            kind: Arc::clone(&spec.kind),
            restart: match options.restart {
                Restart::Permanent => 0,
                Restart::Transient => 1,
                Restart::Temporary => 2,
            },
            wish: (options.wish != Constraints::default()).then(|| options.wish.clone()),
            backoff: (options.backoff.first, options.backoff.most),
            quarantine: (options.quarantine.restarts_max, options.quarantine.within),
            stays: options.stays,
            idle_for: options.idle_for,
        }
    }

    fn read(bytes: &[u8]) -> Result<Head, RecordError> {
        let (head, rest) =
            postcard::take_from_bytes::<Self>(bytes).map_err(|_why| RecordError::Undecodable)?;
        let constraints = head.wish.unwrap_or_default();
        if head.kind.len() > KIND_BYTES_MAX || constraints.check().is_err() {
            return Err(RecordError::Undecodable);
        }
        let options = ChildOptions {
            restart: match head.restart {
                0 => Restart::Permanent,
                1 => Restart::Transient,
                2 => Restart::Temporary,
                _ => return Err(RecordError::Undecodable),
            },
            wish: constraints,
            backoff: Backoff { first: head.backoff.0, most: head.backoff.1 },
            quarantine: Intensity { restarts_max: head.quarantine.0, within: head.quarantine.1 },
            stays: head.stays,
            idle_for: head.idle_for,
        };
        // Ignore trailing bytes, so that later releases can append fields.
        let description = postcard::take_from_bytes::<&[u8]>(rest).map_or(&[][..], |it| it.0);
        Ok(Head { kind: head.kind, options: Arc::new(options), description: description.into() })
    }
}

/// A decoded [`SpecHeader`], and the description of the arguments that follows it since release 0.1.3.
#[derive(Debug, Clone)]
struct Head {
    kind: Arc<str>,
    options: Arc<ChildOptions>,
    description: Arc<[u8]>,
}

/// Decodes specs and interns their kinds and options.
#[derive(Debug, Default)]
pub struct SpecReader {
    heads: BTreeMap<Bytes, Head>,
}

impl SpecReader {
    /// Decodes a spec. The arguments share the buffer of `value`.
    ///
    /// # Errors
    /// [`RecordError`].
    pub fn read(&mut self, value: &Bytes) -> Result<Spec, RecordError> {
        self.split(value).map(|(Head { kind, options, .. }, args)| Spec { kind, args, options })
    }

    /// As [`SpecReader::read`], but described arguments end with the fingerprint of their type.
    pub(crate) fn read_described(&mut self, value: &Bytes) -> Result<Spec, RecordError> {
        let (Head { kind, options, description }, plain) = self.split(value)?;
        Ok(Spec { kind, args: stored::join(&plain, &description).map_or(plain, shrink), options })
    }

    fn split(&mut self, value: &Bytes) -> Result<(Head, Bytes), RecordError> {
        let (&version, rest) = value.split_first().ok_or(RecordError::Undecodable)?;
        if version != VERSION {
            return Err(RecordError::Version(version));
        }
        let (len, rest) = rest.split_first_chunk::<4>().ok_or(RecordError::Undecodable)?;
        let len =
            usize::try_from(u32::from_le_bytes(*len)).map_err(|_why| RecordError::Undecodable)?;
        let head = rest.get(..len).ok_or(RecordError::Undecodable)?;
        let args = value.slice(5 + len..);
        if args.len() > ARGS_BYTES_MAX {
            return Err(RecordError::Undecodable);
        }
        if let Some(known) = self.heads.get(head) {
            return Ok((known.clone(), args));
        }
        let decoded = SpecHeader::read(head)?;
        if self.heads.len() >= INTERNED_MAX {
            self.heads.retain(|_, known| Arc::strong_count(&known.options) > 1);
        }
        if self.heads.len() < INTERNED_MAX {
            self.heads.insert(Bytes::copy_from_slice(head), decoded.clone());
        }
        Ok((decoded, args))
    }
}

impl Spec {
    /// Returns the arguments without the fingerprint of their type.
    pub(crate) fn plain_args(&self) -> Bytes {
        self.args.slice(..stored::plain(&self.args).len())
    }

    /// Whether the specs are equal, also if an earlier release has dropped the description of one.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        (&self.kind, &self.options) == (&other.kind, &other.options)
            && stored::is_same(&self.args, &other.args)
    }

    /// Encodes the spec.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        let mut bytes = vec![VERSION, 0, 0, 0, 0];
        bytes = postcard::to_extend(&SpecHeader::of(self), bytes)
            .expect("encoding plain data into a vector cannot fail");
        let description = stored::description(&self.args);
        if !description.is_empty() {
            bytes = postcard::to_extend(&description, bytes).expect("bytes are plain data");
        }
        let len = u32::try_from(bytes.len() - 5).expect("constraints and kind are bounded");
        bytes[1..5].copy_from_slice(&len.to_le_bytes());
        bytes.extend_from_slice(stored::plain(&self.args));
        shrink(bytes)
    }
}

/// Encodes a placement and its extra fields.
pub(crate) fn encode_placement(placement: &Placement, extras: Option<&PlacementExtras>) -> Bytes {
    if placement.state == PlacementState::Interrupted {
        // Earlier releases cannot decode this state or cause. Encode it as quarantined, which they
        // do not restart.
        let (state, cause) = (PlacementState::Quarantined, Cause::Ended(placement.cause.reason()));
        let extras =
            PlacementExtras { is_interrupted: true, ..extras.cloned().unwrap_or_default() };
        return encode_with(&Placement { state, cause, ..placement.clone() }, &extras);
    }
    match extras {
        Some(extras) => encode_with(placement, extras),
        None => encode(placement),
    }
}

fn encode_with(placement: &Placement, extras: &PlacementExtras) -> Bytes {
    let bytes = encode(placement);
    let bytes = postcard::to_extend(extras, bytes.to_vec());
    shrink(bytes.expect("encoding plain data into a vector cannot fail"))
}

/// Reads what [`encode_placement`] wrote, in this release or an earlier one.
///
/// # Errors
/// [`RecordError`] if the placement cannot be decoded.
pub(crate) fn decode_placement(
    value: &[u8],
) -> Result<(Placement, Option<Box<PlacementExtras>>), RecordError> {
    let (&version, body) = value.split_first().ok_or(RecordError::Undecodable)?;
    if version != VERSION {
        return Err(RecordError::Version(version));
    }
    let read = postcard::take_from_bytes::<Placement>(body);
    let (mut placement, rest) = read.map_err(|_why| RecordError::Undecodable)?;
    let Ok((mut extras, _)) = postcard::take_from_bytes::<PlacementExtras>(rest) else {
        return Ok((placement, None));
    };
    if std::mem::take(&mut extras.is_interrupted) {
        placement.cause = Cause::Interrupted(placement.cause.reason());
        placement.state = PlacementState::Interrupted;
    }
    Ok((placement, Some(Box::new(extras))))
}

/// Encodes a placement, host or control record.
pub(crate) fn encode<T: Serialize>(record: &T) -> Bytes {
    let bytes = postcard::to_extend(record, vec![VERSION]);
    shrink(bytes.expect("encoding plain data into a vector cannot fail"))
}

/// Drops spare capacity, because records are long-lived and stored on every node.
fn shrink(bytes: Vec<u8>) -> Bytes {
    Bytes::from(bytes.into_boxed_slice())
}

/// Reads what [`encode`] wrote.
///
/// # Errors
/// [`RecordError`].
pub(crate) fn decode<'a, T: Deserialize<'a>>(value: &'a [u8]) -> Result<T, RecordError> {
    let (&version, body) = value.split_first().ok_or(RecordError::Undecodable)?;
    if version != VERSION {
        return Err(RecordError::Version(version));
    }
    match postcard::take_from_bytes::<T>(body) {
        Ok((record, _)) => Ok(record),
        Err(_) => Err(RecordError::Undecodable),
    }
}

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::{Place, PlaceState};

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use purlin_core::{Hlc, Incarnation, WallTime, ids::NAME_BYTES_MAX};

    use super::*;

    #[test]
    fn records_read_back_as_they_were_written() {
        let node: NodeId = "n1@7".parse().unwrap();
        let at = Hlc::new(&node).now(WallTime::from_millis(5)).unwrap();
        let options = ChildOptions {
            restart: Restart::Transient,
            wish: Constraints { zone: Some("a".into()), ..Constraints::default() },
            idle_for: Some(Duration::from_secs(3)),
            stays: true,
            ..ChildOptions::default()
        };
        let spec = Spec {
            kind: "room".into(),
            args: Bytes::from_static(b"seven"),
            options: Arc::new(options),
        };
        let mut reader = SpecReader::default();
        let (one, two) = (reader.read(&spec.to_bytes()), reader.read(&spec.to_bytes()));
        assert_eq!(one.as_ref(), Ok(&spec));
        assert!(Arc::ptr_eq(&one.unwrap().options, &two.unwrap().options));
        let handed = HandoffState { version: 3, bytes: Bytes::from_static(b"state") };
        for state in [
            PlacementState::Running(ProcessId(9)),
            PlacementState::Asleep(Some(Box::new(handed))),
            PlacementState::Refused { refused: vec![node.name.clone()] },
        ] {
            let cause = Cause::NodeLost(node.clone());
            let node = node.clone();
            let placement =
                Placement { spec: at, node, fence: FencingToken(7), restarts: 2, state, cause };
            assert_eq!(decode::<Placement>(&encode(&placement)), Ok(placement.clone()));
            let extras = PlacementExtras { quarantines: 3, ..PlacementExtras::default() };
            let bytes = encode_placement(&placement, Some(&extras));
            assert_eq!(
                decode::<Placement>(&bytes),
                Ok(placement.clone()),
                "as an earlier release reads it"
            );
            assert_eq!(decode_placement(&bytes), Ok((placement.clone(), Some(Box::new(extras)))));
            assert_eq!(
                decode_placement(&encode(&placement)),
                Ok((placement, None)),
                "as an earlier one wrote it"
            );
        }
        for key in [
            RecordKey::Spec("s".into(), "a/b".into()),
            RecordKey::Place("s".into(), "a/b".into()),
            RecordKey::Host("s".into(), node),
            RecordKey::Control("s".into()),
        ] {
            assert_eq!(RecordKey::from_bytes(&key.to_bytes()), Some(key));
        }
    }

    #[test]
    fn earlier_releases_read_an_interrupted_child_as_quarantined() {
        let node: NodeId = "n1@7".parse().unwrap();
        let spec = Hlc::new(&node).now(WallTime::from_millis(5)).unwrap();
        let (state, cause) = (PlacementState::Interrupted, Cause::Interrupted("n1 is down".into()));
        let placement = Placement { spec, node, fence: FencingToken(7), restarts: 0, state, cause };
        let bytes = encode_placement(&placement, None);
        assert_eq!(decode_placement(&bytes).unwrap().0, placement);
        let earlier = decode::<Placement>(&bytes).unwrap();
        assert_eq!(earlier.state, PlacementState::Quarantined);
        assert_eq!(earlier.cause, Cause::Ended("n1 is down".into()));
    }

    #[test]
    fn host_records_are_compatible_with_releases_without_a_cost() {
        type Earlier = (HlcTimestamp, BTreeSet<Arc<str>>);
        let node: NodeId = "n1@7".parse().unwrap();
        let since = Hlc::new(&node).now(WallTime::from_millis(5)).unwrap();
        let kinds = BTreeSet::from(["room".into()]);
        let host = Host { since, kinds: kinds.clone(), cost: Some(700) };
        assert_eq!(Host::read(&encode(&host)), Ok(host.clone()));
        assert_eq!(decode::<Earlier>(&encode(&host)), Ok((since, kinds.clone())));
        assert_eq!(Host::read(&encode(&(since, kinds))), Ok(Host { cost: None, ..host }));
    }

    #[test]
    fn the_largest_sleeping_state_fits_in_a_replica_value() {
        let name = NodeName::parse(&"n".repeat(NAME_BYTES_MAX)).unwrap();
        let node = NodeId::new(name, Incarnation(u64::MAX));
        let spec = Hlc::new(&node).now(WallTime::from_millis(5)).unwrap();
        let handed = HandoffState { version: u32::MAX, bytes: vec![0; ASLEEP_BYTES_MAX].into() };
        let state = PlacementState::Asleep(Some(Box::new(handed)));
        let (fence, restarts, cause) = (FencingToken(u64::MAX), u32::MAX, Cause::Idle);
        let placement = Placement { spec, node, fence, restarts, state, cause };
        assert!(encode(&placement).len() <= VALUE_BYTES_MAX);
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(key: Vec<u8>, bytes: Vec<u8>) {
            drop(RecordKey::from_bytes(&key));
            let framed: Bytes = [VERSION].into_iter().chain(bytes.iter().copied()).collect();
            for bytes in [Bytes::from(bytes), framed] {
                drop(SpecReader::default().read_described(&bytes));
                drop(decode_placement(&bytes));
                drop(Host::read(&bytes));
            }
        }
    }
}
