//! Hybrid logical clocks: timestamps that stay close to wall time and respect causality.
//!
//! Wall clocks of different nodes disagree and jump, so last-writer-wins by wall clock loses
//! writes. A hybrid logical clock keeps 48 bits of wall milliseconds and a 16-bit counter. It never
//! goes back, always advances past the timestamps it has observed, and stays within a bounded
//! distance of real time. The node's tag makes every timestamp unique and the order total.
//!
//! # Source
//! Kulkarni, Demirbas et al. 2014, "Logical Physical Clocks". We decide two cases that the paper
//! leaves open: a counter that overflows carries into the next millisecond instead of failing, and
//! a remote timestamp too far in the future is rejected.

use std::{
    fmt,
    str::FromStr,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::{Fnv1a, NodeId, WallTime};

const COUNTER_BITS: u32 = 16;
const MILLIS_MAX: u64 = (1 << 48) - 1;

/// The default limit on how far a remote timestamp may be ahead of the local wall clock.
///
/// It covers the drift of an unsynchronised virtual machine after a resume, and is far above any
/// NTP error. The value is an estimate: tune it per cluster.
pub const DRIFT_MAX_DEFAULT: Duration = Duration::from_secs(10);

/// A compact, stable tag for one incarnation of a node. It breaks ties between equal times.
///
/// The tag is the 64-bit FNV-1a hash of `name@incarnation`, the same on every release. Among 10,000
/// incarnations, the probability of a collision is about 3 in a trillion. A collision can make two
/// timestamps equal, but cannot misorder them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NodeTag(pub u64);

impl NodeTag {
    /// The tag of `node`.
    #[must_use]
    pub fn of(node: &NodeId) -> Self {
        let name = Fnv1a::new().update(node.name.as_str().as_bytes()).update(b"@");
        Self(name.update(&node.incarnation.0.to_be_bytes()).finish())
    }
}

impl fmt::Debug for NodeTag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A hybrid logical timestamp: totally ordered, and unique per issuing node.
///
/// Text form: `<milliseconds>.<counter>.<tag in hex>`. Bytes: [`HlcTimestamp::to_bytes`], which
/// sort like the timestamps.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct HlcTimestamp {
    time: u64,
    node: NodeTag,
}

impl HlcTimestamp {
    /// Returns the wall-time part. It may be ahead of every wall clock, but not by more than the
    /// accepted drift.
    #[must_use]
    pub fn millis(self) -> WallTime {
        WallTime::from_millis(self.time >> COUNTER_BITS)
    }

    /// The counter within its millisecond.
    #[must_use]
    pub fn counter(self) -> u16 {
        u16::try_from(self.time & u64::from(u16::MAX)).expect("masked to 16 bits")
    }

    /// Returns the tag of the node incarnation that issued this timestamp.
    #[must_use]
    pub fn node(self) -> NodeTag {
        self.node
    }

    /// Encodes the timestamp as 16 big-endian bytes. Byte order matches timestamp order.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 16] {
        (u128::from(self.time) << 64 | u128::from(self.node.0)).to_be_bytes()
    }

    /// Decodes the output of [`HlcTimestamp::to_bytes`]. Any 16 bytes are a valid timestamp.
    #[must_use]
    pub fn from_bytes(bytes: [u8; 16]) -> Self {
        let [time, node] = [0, 8].map(|at| {
            u64::from_be_bytes(bytes[at..at + 8].try_into().expect("8 bytes of a 16-byte array"))
        });
        Self { time, node: NodeTag(node) }
    }
}

impl fmt::Display for HlcTimestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{:016x}", self.millis().as_millis(), self.counter(), self.node.0)
    }
}

impl fmt::Debug for HlcTimestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// The text is not a valid timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a timestamp: expected `<milliseconds>.<counter up to 65535>.<16 hex digits>`")]
pub struct HlcTextError;

impl FromStr for HlcTimestamp {
    type Err = HlcTextError;

    fn from_str(text: &str) -> Result<Self, HlcTextError> {
        let mut parts = text.split('.');
        let mut next = || parts.next().ok_or(HlcTextError);
        let parsed =
            (next()?.parse::<u64>(), next()?.parse::<u16>(), u64::from_str_radix(next()?, 16));
        match (parsed, parts.next()) {
            ((Ok(millis), Ok(counter), Ok(tag)), None) if millis <= MILLIS_MAX => {
                Ok(Self { time: millis << COUNTER_BITS | u64::from(counter), node: NodeTag(tag) })
            }
            _ => Err(HlcTextError),
        }
    }
}

/// The reason why the clock could not issue a timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HlcError {
    /// A remote timestamp lies further in the future than the accepted drift.
    ///
    /// The remote or the local wall clock is wrong. Accepting the timestamp would push every clock
    /// in the cluster forward. Compare the clocks of both nodes.
    #[error("timestamp is {ahead:?} ahead of this node's clock, more than the accepted {bound:?}")]
    FutureDrift {
        /// How far the timestamp is ahead of this node's wall clock.
        ahead: Duration,
        /// The accepted drift.
        bound: Duration,
    },
    /// The next timestamp would pass the durable high-water mark, so that a restart could issue
    /// it a second time. Persist a higher mark and call [`Hlc::raise_ceiling`].
    #[error(
        "the clock has reached its stored limit {ceiling:?}: check that the data directory has free space"
    )]
    CeilingReached {
        /// The current high-water mark.
        ceiling: WallTime,
    },
}

/// A hybrid logical clock: lock-free, shared by reference between threads.
///
/// A node owns the clock and passes wall-clock readings to it. Timestamps are predictable: do not
/// use them as secrets.
///
/// # Guarantees
/// Within one incarnation, every timestamp issued is greater than all issued or observed before.
/// The same holds across restarts when the caller persists the high-water mark. Issue timestamps
/// only below a mark that is already on disk (call [`Hlc::raise_ceiling`] after the fsync), and
/// start the next incarnation from that mark ([`Hlc::resume`]).
///
/// ```
/// # mod purlin { pub use purlin_core as core; }
/// use purlin::core::{Hlc, Incarnation, NodeId, NodeName, WallTime};
/// let node = NodeId::new(NodeName::parse("n1")?, Incarnation(1));
/// let clock = Hlc::new(&node);
/// let wall = WallTime::from_millis(1_000);
/// let first = clock.now(wall)?;
/// assert!(clock.now(wall)? > first, "one millisecond, two timestamps, still in order");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Hlc {
    last: LastTime,
    /// No time at or above this is issued.
    ceiling: AtomicU64,
    /// Set when a thread reaches the ceiling, so that further calls stop incrementing `last`.
    is_at_ceiling: AtomicBool,
    node: NodeTag,
    drift_max: Duration,
}

/// The last time issued or observed: 48 bits of milliseconds, 16 bits of counter.
///
/// Aligned to 128 bytes to avoid false sharing with the read-mostly fields. Threads contend for
/// this cache line, and processors prefetch the adjacent line with it.
#[derive(Debug)]
#[repr(align(128))]
struct LastTime(AtomicU64);

/// The ceiling of a clock without a durable mark, in the year 10889. The margin above it keeps the
/// value from wrapping when several threads increment past the ceiling at once.
const NO_CEILING: u64 = u64::MAX - (1 << 20);

impl Hlc {
    /// Creates a clock without a durable high-water mark, for nodes that keep nothing on disk.
    #[must_use]
    pub fn new(node: &NodeId) -> Self {
        Self {
            last: LastTime(AtomicU64::new(0)),
            ceiling: AtomicU64::new(NO_CEILING),
            is_at_ceiling: AtomicBool::new(false),
            node: NodeTag::of(node),
            drift_max: DRIFT_MAX_DEFAULT,
        }
    }

    /// Creates a clock that continues after `high_water`, the mark that the previous incarnation
    /// persisted. It issues nothing until [`Hlc::raise_ceiling`] is called with a higher mark.
    #[must_use]
    pub fn resume(node: &NodeId, high_water: WallTime) -> Self {
        let mark = pack(high_water).min(NO_CEILING);
        let last = LastTime(AtomicU64::new(mark));
        Self { last, ceiling: AtomicU64::new(mark), ..Self::new(node) }
    }

    /// Sets how far a remote timestamp may be ahead of the local wall clock.
    #[must_use]
    pub fn with_drift_max(self, drift_max: Duration) -> Self {
        Self { drift_max, ..self }
    }

    /// Allows timestamps below `mark`, which the caller must have persisted. The ceiling is never
    /// lowered.
    pub fn raise_ceiling(&self, mark: WallTime) {
        self.ceiling.fetch_max(pack(mark).min(NO_CEILING), Ordering::AcqRel);
        self.is_at_ceiling.store(false, Ordering::Release);
    }

    /// Returns the durable high-water mark. No timestamp at or above it is issued.
    #[must_use]
    pub fn ceiling(&self) -> WallTime {
        WallTime::from_millis(self.ceiling.load(Ordering::Acquire) >> COUNTER_BITS)
    }

    /// Returns the lowest mark, in whole milliseconds, above the last time issued or observed.
    #[must_use]
    pub fn high_water(&self) -> WallTime {
        WallTime::from_millis((self.last.0.load(Ordering::Acquire) >> COUNTER_BITS) + 1)
    }

    /// Issues the next timestamp, given the wall clock's reading.
    ///
    /// # Errors
    /// [`HlcError::CeilingReached`] when the clock has a durable mark and has reached it.
    #[inline]
    pub fn now(&self, wall: WallTime) -> Result<HlcTimestamp, HlcError> {
        self.advance(pack(wall), 0)
    }

    /// Observes `remote` and issues a timestamp greater than it and than all earlier timestamps.
    ///
    /// # Errors
    /// - [`HlcError::FutureDrift`] when `remote` is too far ahead of `wall`. The clock is
    ///   unchanged.
    /// - [`HlcError::CeilingReached`] as for [`Hlc::now`]. The clock still records `remote`, and
    ///   issues nothing until the mark is above it.
    pub fn observe(&self, remote: HlcTimestamp, wall: WallTime) -> Result<HlcTimestamp, HlcError> {
        check_drift(remote, wall, self.drift_max)?;
        // Record `remote` even if it is above the mark. Failing until the mark is raised is better
        // than issuing a timestamp below an observed one.
        self.last.0.fetch_max(remote.time.min(NO_CEILING), Ordering::AcqRel);
        self.advance(pack(wall), remote.time.saturating_add(1))
    }

    /// Issues a timestamp that is not below `wall` or `at_least`.
    ///
    /// The clock is nearly always at or ahead of the current wall millisecond. The next timestamp
    /// then takes one atomic increment, with no retry under contention.
    #[inline]
    fn advance(&self, wall: u64, at_least: u64) -> Result<HlcTimestamp, HlcError> {
        let floor = wall.max(at_least);
        if !self.is_at_ceiling.load(Ordering::Acquire) {
            let ceiling = self.ceiling.load(Ordering::Acquire);
            // Adding one to a full counter carries into the milliseconds: the clock borrows from
            // the next millisecond instead of refusing.
            let next = self.last.0.fetch_add(1, Ordering::AcqRel) + 1;
            if next >= floor && next < ceiling {
                return Ok(HlcTimestamp { time: next, node: self.node });
            }
        }
        self.advance_to(floor)
    }

    #[cold]
    fn advance_to(&self, floor: u64) -> Result<HlcTimestamp, HlcError> {
        let mut last = self.last.0.load(Ordering::Relaxed);
        loop {
            let ceiling = self.ceiling.load(Ordering::Acquire);
            let Some(next) = next_time(last, floor, ceiling) else {
                self.is_at_ceiling.store(true, Ordering::Release);
                let ceiling = WallTime::from_millis(ceiling >> COUNTER_BITS);
                return Err(HlcError::CeilingReached { ceiling });
            };
            let set =
                self.last.0.compare_exchange_weak(last, next, Ordering::AcqRel, Ordering::Relaxed);
            match set {
                Ok(_) => {
                    self.is_at_ceiling.store(false, Ordering::Release);
                    return Ok(HlcTimestamp { time: next, node: self.node });
                }
                Err(newer) => last = newer,
            }
        }
    }
}

/// Returns the first time after `last` that is at least `floor`, or `None` if it reaches `ceiling`.
#[inline]
fn next_time(last: u64, floor: u64, ceiling: u64) -> Option<u64> {
    let next = floor.max(last.saturating_add(1));
    (next < ceiling).then_some(next)
}

fn check_drift(remote: HlcTimestamp, wall: WallTime, bound: Duration) -> Result<(), HlcError> {
    let ahead = remote.millis().as_millis().saturating_sub(wall.as_millis());
    let ahead = Duration::from_millis(ahead);
    if ahead > bound { Err(HlcError::FutureDrift { ahead, bound }) } else { Ok(()) }
}

/// A hybrid logical clock for a single owner: several times faster than the shared [`Hlc`].
///
/// Use it in state machines that timestamp their operations. It has no durable high-water mark, so
/// its owner must use a new incarnation after every restart. Otherwise it behaves like [`Hlc`].
///
/// ```
/// # mod purlin { pub use purlin_core as core; }
/// use purlin::core::{Incarnation, LocalHlc, NodeId, NodeName, WallTime};
/// let mut clock = LocalHlc::new(&NodeId::new(NodeName::parse("n1")?, Incarnation(1)));
/// let wall = WallTime::from_millis(1_000);
/// let first = clock.now(wall)?;
/// assert!(clock.now(wall)? > first);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone)]
pub struct LocalHlc {
    last: u64,
    node: NodeTag,
    drift_max: Duration,
}

impl LocalHlc {
    /// Creates a clock for `node` that starts at zero.
    #[must_use]
    pub fn new(node: &NodeId) -> Self {
        Self { last: 0, node: NodeTag::of(node), drift_max: DRIFT_MAX_DEFAULT }
    }

    /// Sets how far a remote timestamp may be ahead of the local wall clock.
    #[must_use]
    pub fn with_drift_max(self, drift_max: Duration) -> Self {
        Self { drift_max, ..self }
    }

    /// Issues the next timestamp, given the wall clock's reading.
    ///
    /// # Errors
    /// [`HlcError::CeilingReached`] in the year 10889.
    #[inline]
    pub fn now(&mut self, wall: WallTime) -> Result<HlcTimestamp, HlcError> {
        self.advance(pack(wall))
    }

    /// Observes `remote` and issues a timestamp greater than it and than all earlier timestamps.
    ///
    /// # Errors
    /// As [`Hlc::observe`].
    pub fn observe(
        &mut self,
        remote: HlcTimestamp,
        wall: WallTime,
    ) -> Result<HlcTimestamp, HlcError> {
        check_drift(remote, wall, self.drift_max)?;
        self.advance(pack(wall).max(remote.time.saturating_add(1)))
    }

    #[inline]
    fn advance(&mut self, floor: u64) -> Result<HlcTimestamp, HlcError> {
        let Some(time) = next_time(self.last, floor, NO_CEILING) else {
            let ceiling = WallTime::from_millis(NO_CEILING >> COUNTER_BITS);
            return Err(HlcError::CeilingReached { ceiling });
        };
        self.last = time;
        Ok(HlcTimestamp { time, node: self.node })
    }
}

#[inline]
fn pack(wall: WallTime) -> u64 {
    wall.as_millis().min(MILLIS_MAX) << COUNTER_BITS
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Incarnation, NodeName};

    fn node(name: &str) -> NodeId {
        NodeId::new(NodeName::parse(name).unwrap(), Incarnation(1))
    }

    fn wall(millis: u64) -> WallTime {
        WallTime::from_millis(millis)
    }

    #[test]
    fn a_full_counter_carries_into_the_next_millisecond() {
        let clock = Hlc::new(&node("n1"));
        let mut last = clock.now(wall(5)).unwrap();
        for _ in 0..70_000 {
            let next = clock.now(wall(5)).unwrap();
            assert!(next > last);
            last = next;
        }
        assert_eq!(last.millis(), wall(6));
    }

    #[test]
    fn a_clock_set_back_does_not_set_the_timestamps_back() {
        let clock = Hlc::new(&node("n1"));
        let before = clock.now(wall(1_000)).unwrap();
        assert!(clock.now(wall(1)).unwrap() > before);
    }

    #[test]
    fn a_remote_timestamp_within_the_drift_limit_is_accepted() {
        let here = Hlc::new(&node("n1")).with_drift_max(Duration::from_millis(100));
        let there = Hlc::new(&node("n2"));
        let near = there.now(wall(1_100)).unwrap();
        assert!(here.observe(near, wall(1_000)).unwrap() > near);
    }

    #[test]
    fn a_remote_timestamp_beyond_the_drift_limit_is_rejected() {
        let here = Hlc::new(&node("n1")).with_drift_max(Duration::from_millis(100));
        let there = Hlc::new(&node("n2"));
        let far = there.now(wall(1_101)).unwrap();
        assert_eq!(
            here.observe(far, wall(1_000)),
            Err(HlcError::FutureDrift {
                ahead: Duration::from_millis(101),
                bound: Duration::from_millis(100),
            })
        );
        assert!(here.now(wall(1_000)).unwrap().millis() < wall(1_101), "a refusal changes nothing");
    }

    #[test]
    fn no_timestamp_is_issued_below_an_observed_one_that_exceeds_the_ceiling() {
        let here = Hlc::resume(&node("n1"), wall(0));
        here.raise_ceiling(wall(5_000));
        let remote = Hlc::new(&node("n2")).now(wall(6_000)).unwrap();
        let reached = HlcError::CeilingReached { ceiling: wall(5_000) };
        assert_eq!(here.observe(remote, wall(1_000)), Err(reached));
        assert_eq!(
            here.now(wall(1_000)),
            Err(reached),
            "no timestamp may be below an observed one"
        );
        assert!(here.high_water() > wall(6_000), "the high-water mark covers the observed time");
        here.raise_ceiling(wall(7_000));
        assert!(here.now(wall(1_000)).unwrap() > remote);
    }

    #[test]
    fn after_a_restart_from_the_mark_no_timestamp_comes_twice() {
        let first = Hlc::resume(&node("n1"), wall(0));
        assert!(matches!(first.now(wall(10)), Err(HlcError::CeilingReached { .. })));
        first.raise_ceiling(wall(5_000));
        let mut issued = first.now(wall(4_999)).unwrap();
        while let Ok(next) = first.now(wall(4_999)) {
            issued = next;
        }
        // Simulate a crash: only the mark survives, and the wall clock is set back.
        let second = Hlc::resume(&node("n1"), wall(5_000));
        second.raise_ceiling(wall(10_000));
        assert!(second.now(wall(1)).unwrap() > issued);
    }

    #[test]
    fn threads_never_share_a_timestamp() {
        let clock = Hlc::new(&node("n1"));
        let mut all: Vec<HlcTimestamp> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..4)
                .map(|_| {
                    scope.spawn(|| {
                        (0..10_000).map(|_| clock.now(wall(1)).unwrap()).collect::<Vec<_>>()
                    })
                })
                .collect();
            threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
        });
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), 40_000);
    }

    #[test]
    fn concurrent_threads_issue_timestamps_only_below_a_rising_ceiling() {
        let clock = Hlc::resume(&node("n1"), wall(0));
        let mut all = Vec::new();
        for mark in 1..=10 {
            clock.raise_ceiling(wall(mark));
            let issued: Vec<HlcTimestamp> = std::thread::scope(|scope| {
                let until_refused = || {
                    let mut issued = Vec::new();
                    while let Ok(time) = clock.now(wall(0)) {
                        issued.push(time);
                    }
                    issued
                };
                let threads: Vec<_> = (0..3).map(|_| scope.spawn(until_refused)).collect();
                threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
            });
            assert!(issued.iter().all(|time| time.millis() < wall(mark)), "{mark}");
            assert!(!issued.is_empty());
            assert!(clock.now(wall(0)).is_err(), "until the mark is raised");
            all.extend(issued);
        }
        let count = all.len();
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), count, "timestamps are unique");
    }

    #[test]
    fn a_clock_at_its_maximum_does_not_wrap_around() {
        let end = WallTime::from_millis((NO_CEILING >> COUNTER_BITS) - 1);
        let clock = Hlc::new(&node("n1"));
        let mut last = clock.now(end).unwrap();
        while let Ok(next) = clock.now(end) {
            assert!(next > last);
            last = next;
        }
        for _ in 0..100 {
            assert!(clock.now(wall(1)).is_err());
        }
        let mut local = LocalHlc::new(&node("n1"));
        while local.now(end).is_ok() {}
        assert!(local.now(wall(1)).is_err());
    }

    #[test]
    fn tags_are_stable_across_releases() {
        assert_eq!(NodeTag::of(&node("n1")), NodeTag(0x71d9_af9f_a6ca_c733));
    }

    proptest! {
        #[test]
        fn effects_come_after_their_causes(steps in prop::collection::vec((0..3_usize, 0..3_usize, 0..200_u64), 1..60)) {
            let clocks = ["a", "b", "c"].map(|name| Hlc::new(&node(name)));
            for (from, to, millis) in steps {
                let sent = clocks[from].now(wall(millis)).unwrap();
                let received = clocks[to].observe(sent, wall(200 - millis)).unwrap();
                prop_assert!(received > sent);
            }
        }

        #[test]
        fn a_clock_with_one_owner_keeps_the_same_order_as_a_shared_one(
            steps in prop::collection::vec((any::<bool>(), 0..8_u64), 1..80),
        ) {
            let (shared, mut own) = (Hlc::new(&node("a")), LocalHlc::new(&node("a")));
            let other = Hlc::new(&node("b"));
            let mut last: Option<(HlcTimestamp, HlcTimestamp)> = None;
            for (observes, millis) in steps {
                let wall = wall(millis * 1_000);
                let remote = other.now(wall).unwrap();
                let next = if observes {
                    (shared.observe(remote, wall).unwrap(), own.observe(remote, wall).unwrap())
                } else {
                    (shared.now(wall).unwrap(), own.now(wall).unwrap())
                };
                prop_assert_eq!(next.0, next.1);
                prop_assert!(last.is_none_or(|last| next.0 > last.0));
                last = Some(next);
            }
        }

        #[test]
        fn encodings_preserve_a_timestamp(a: (u64, u64), b: (u64, u64)) {
            let [a, b] = [a, b].map(|(time, tag)| HlcTimestamp { time, node: NodeTag(tag) });
            prop_assert_eq!(HlcTimestamp::from_bytes(a.to_bytes()), a);
            prop_assert_eq!(a.to_bytes().cmp(&b.to_bytes()), a.cmp(&b));
            prop_assert_eq!(a.to_string().parse(), Ok(a));
        }

        #[test]
        fn any_text_is_a_timestamp_or_refused(text in "[0-9a-f.]{0,40}") {
            if let Ok(timestamp) = text.parse::<HlcTimestamp>() {
                prop_assert_eq!(timestamp.to_string().parse(), Ok(timestamp));
            }
        }
    }
}
