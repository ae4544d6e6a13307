//! The identity of one founding of a cluster.
//!
//! A cluster that is rebuilt with its old configuration has the same name and certificates as
//! before. Only the history tells a node with a disk from before the rebuild from a member.
//!
//! | this node | the peer | result |
//! |---|---|---|
//! | any | no history, or an earlier release | accepted |
//! | no history | a history | accepted, and this node adopts the history |
//! | earlier data and no history | a restored history | refused, unless the two met before |
//! | a history | the same history | accepted |
//! | a history | another history | refused |
//!
//! A node never changes its history, so it cannot connect two of them. Nodes send their history in
//! the handshake. A node that gets its history later announces it on its open connections.
//!
//! A cluster without Raft has no history until a backup is restored into it, and a disk of an
//! earlier release has none either. Such a disk is recognised by having missed the restore.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use parking_lot::Mutex;
use purlin_core::{Instant, NodeId, NodeName, watch};

use crate::{
    refusal::{Refusal, RefusalCode},
    state::TransportState,
};

/// The maximum number of random numbers in a history.
const NUMBERS_MAX: usize = 16;
/// A history that was derived from the group `main` has two numbers with this difference. Unlike a
/// flag, a number is stored and passed on by earlier releases too.
const MAIN_MARK: u64 = 0x6d61_696e;
/// The maximum number of foreign nodes that are remembered.
const FOREIGN_MAX: usize = 64;
/// The maximum number of peers that a node with earlier data remembers.
const MET_MAX: usize = 1_024;
/// How long a foreign node is reported after its last handshake. It retries about every 2 s.
const FOREIGN_FOR: Duration = Duration::from_secs(30);

/// Identifies one founding of a cluster by 1 to 16 random numbers.
///
/// Two values denote the same history if they share a number. Two nodes can therefore derive it
/// independently, from two versions of a list of random numbers that changes slowly.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct History {
    numbers: BTreeSet<u64>,
    is_restored: bool,
    /// Set only in a handshake. It describes the sender at that moment.
    established: Option<u64>,
}

impl History {
    /// Builds a history from the first 16 of `numbers`. Returns `None` if there are none.
    #[must_use]
    pub fn new(numbers: impl IntoIterator<Item = u64>) -> Option<Self> {
        let numbers: BTreeSet<u64> = numbers.into_iter().take(NUMBERS_MAX).collect();
        (!numbers.is_empty()).then_some(Self { numbers, is_restored: false, established: None })
    }

    /// Marks the history as that of a cluster whose data was restored from a backup.
    #[must_use]
    pub fn restored(self, is_restored: bool) -> Self {
        Self { is_restored, ..self }
    }

    /// Whether the cluster's data was restored from a backup.
    #[must_use]
    pub fn is_restored(&self) -> bool {
        self.is_restored
    }

    /// Marks the history as derived from the logs of the group `main`, if it can take another number.
    #[doc(hidden)]
    #[must_use]
    pub fn of_main(mut self) -> Self {
        if !self.is_of_main() && self.numbers.len() < NUMBERS_MAX {
            self.numbers.extend(self.numbers.first().and_then(|it| it.checked_add(MAIN_MARK)));
        }
        self
    }

    /// Whether the history proves that `main` has existed. One that a program or a restore has set does not.
    #[doc(hidden)]
    #[must_use]
    pub fn is_of_main(&self) -> bool {
        self.numbers()
            .filter_map(|it| it.checked_add(MAIN_MARK))
            .any(|it| self.numbers.contains(&it))
    }

    pub(crate) fn with_established(self, established: Option<u64>) -> Self {
        Self { established, ..self }
    }

    /// Returns what the node that presented this history had passed to `Transport::set_established`.
    #[doc(hidden)]
    #[must_use]
    pub fn established(&self) -> Option<u64> {
        self.established
    }

    /// Returns the numbers in ascending order.
    pub fn numbers(&self) -> impl Iterator<Item = u64> {
        self.numbers.iter().copied()
    }

    /// Whether both values denote the same founding.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        !self.numbers.is_disjoint(&other.numbers)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        self.numbers().flat_map(u64::to_le_bytes).chain([u8::from(self.is_restored)]).collect()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (numbers, rest) = bytes.as_chunks::<8>();
        Some(Self::new(numbers.iter().copied().map(u64::from_le_bytes))?.restored(rest == [1]))
    }
}

/// Shows the lowest number, which is enough for an operator to compare two nodes.
impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.numbers.first().copied().unwrap_or_default())
    }
}

/// A node that was refused, or refused this node, because the two have different histories.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ForeignNode {
    /// The other node.
    pub node: NodeId,
    /// The other node's history.
    pub history: History,
}

/// This node's history, and the nodes that presented another.
#[derive(Debug)]
pub(crate) struct Histories {
    pub(crate) own: watch::Sender<Option<History>>,
    /// Each node with the time of its last handshake.
    foreign: Mutex<BTreeMap<NodeName, (ForeignNode, Instant)>>,
    /// The nodes that this node accepted while it had earlier data and no history.
    met: Mutex<BTreeSet<NodeId>>,
    pub(crate) established: Mutex<Option<u64>>,
}

impl Default for Histories {
    fn default() -> Self {
        Self {
            own: watch::Sender::new(None),
            foreign: Mutex::default(),
            met: Mutex::default(),
            established: Mutex::default(),
        }
    }
}

impl Histories {
    /// Whether this incarnation has presented another history.
    pub(crate) fn is_foreign(&self, node: &NodeId) -> bool {
        self.foreign.lock().get(&node.name).is_some_and(|(known, _)| known.node == *node)
    }

    pub(crate) fn recent_foreign(&self, now: Instant) -> Vec<ForeignNode> {
        let foreign = self.foreign.lock();
        let recent = foreign.values().filter(|(_, at)| now.saturating_since(*at) < FOREIGN_FOR);
        recent.map(|(node, _)| node.clone()).collect()
    }

    fn record_foreign(&self, node: ForeignNode, now: Instant) {
        let mut foreign = self.foreign.lock();
        foreign.insert(node.node.name.clone(), (node, now));
        if foreign.len() > FOREIGN_MAX
            && let Some((oldest, _)) = foreign.iter().min_by_key(|(_, (_, at))| *at)
        {
            let oldest = oldest.clone();
            foreign.remove(&oldest);
        }
    }

    /// Forgets the earlier incarnations of `node`, which was wiped or rescued since.
    fn record_accepted(&self, node: &NodeId) {
        self.foreign.lock().retain(|name, (known, _)| {
            *name != node.name || known.node.incarnation >= node.incarnation
        });
    }
}

impl TransportState {
    pub(crate) fn history(&self) -> Option<History> {
        self.env.trust.histories.own.borrow().clone()
    }

    /// Takes `history` as this node's own, unless it has one. Takes the marks of the same history too.
    pub(crate) fn adopt_history(&self, history: &History) {
        let trust = &self.env.trust;
        let is_new = trust.histories.own.send_if_modified(|own| {
            let before = own.clone();
            let kept = own.get_or_insert_with(|| history.clone().with_established(None));
            kept.is_restored |= history.is_restored && kept.is_same(history);
            if history.is_of_main() && kept.is_same(history) {
                *kept = kept.clone().of_main();
            }
            *own != before
        });
        if is_new {
            tracing::info!(node = %self.config.node, %history, "cluster history set");
            // Announces the history to the connected peers.
            trust.changed.notify_one();
        }
    }

    /// Returns a history that no other node has.
    pub(crate) fn new_history(&self) -> History {
        let number = purlin_core::hlc::NodeTag::of(&self.config.node).0;
        History { numbers: BTreeSet::from([number]), is_restored: false, established: None }
    }

    /// Gives this node a history of its own if its data is older than the restore of `node`.
    fn detect_missed_restore(&self, node: &NodeId, theirs: Option<&History>) {
        if self.config.has_earlier_data
            && theirs.is_some_and(History::is_restored)
            && !self.env.trust.histories.met.lock().contains(node)
        {
            self.adopt_history(&self.new_history());
        }
    }

    /// Refuses and records the authenticated `node` if it has another history.
    pub(crate) fn check_history(
        &self,
        node: &NodeId,
        theirs: Option<&History>,
    ) -> Result<(), Refusal> {
        self.detect_missed_restore(node, theirs);
        let Some((ours, theirs)) = self.history().zip(theirs) else { return Ok(()) };
        if ours.is_same(theirs) {
            return Ok(());
        }
        let foreign = ForeignNode { node: node.clone(), history: theirs.clone() };
        self.env.trust.histories.record_foreign(foreign, self.now());
        let detail = format!(
            "`{}` has history {theirs} and `{}` has history {ours}: their data comes from different \
             foundings of the cluster",
            node.name, self.config.node.name
        );
        Err(Refusal::new(RefusalCode::Cluster, detail))
    }

    /// As [`Self::check_history`], for a node that passed all other checks. A node without a
    /// history first adopts `theirs`.
    pub(crate) fn accept_history(
        &self,
        node: &NodeId,
        theirs: Option<&History>,
    ) -> Result<(), Refusal> {
        self.detect_missed_restore(node, theirs);
        if let Some(theirs) = theirs {
            self.adopt_history(theirs);
        } else if self.config.has_earlier_data && self.history().is_none() {
            let mut met = self.env.trust.histories.met.lock();
            met.retain(|known| known.name != node.name);
            if met.len() < MET_MAX {
                met.insert(node.clone());
            }
        }
        self.check_history(node, theirs)?;
        self.env.trust.histories.record_accepted(node);
        Ok(())
    }
}
