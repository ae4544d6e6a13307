//! Read-only queries of the coordination machine.
//!
//! A member answers a query locally. A node outside the group sends it to a member, so queries and
//! answers are serializable. A remote watch must not cost one reply per log entry, so each answer
//! is flagged with whether it should wake a watcher.

use minicbor::{Decode, Encode};
use purlin_consensus::{
    hosted::{decode_whole, encoded},
    machine::{LogTime, QueryReply},
};

use super::{
    Change, Claim, Compacted, Coordination, Entry, Kind, Page, Resource, ResourceState,
    history::size_of_change, limits,
};

/// Maximum number of holders, and of waiters, listed for one resource.
pub const CLAIMS_NAMED_MAX: usize = 100;
/// The size at which an answer is full. A list of changes exceeds it only if one revision does.
const ANSWER_BYTES_MAX: usize = 1 << 20;

/// A read-only query.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Query {
    /// Reads a key: [`QueryResult::Key`].
    #[n(0)]
    Key {
        /// The key to read.
        #[n(0)]
        key: String,
    },
    /// Lists keys in order: [`QueryResult::Keys`].
    #[n(1)]
    Keys {
        /// The prefix of the keys to list.
        #[n(0)]
        prefix: String,
        /// The key after which the page starts.
        #[n(1)]
        after: Option<String>,
        /// The maximum number of keys.
        #[n(2)]
        most: u64,
    },
    /// The store's revision: [`QueryResult::Revision`].
    #[n(2)]
    Revision,
    /// Reads key changes: [`QueryResult::Changes`] or [`QueryResult::Compacted`]. Wakes a watcher
    /// if any change matches, or if many changes to other keys were scanned.
    #[n(3)]
    Changes {
        /// The revision after which to start.
        #[n(0)]
        after: u64,
        /// The prefix of the watched keys.
        #[n(1)]
        prefix: String,
    },
    /// Reads a resource's holders and waiters: [`QueryResult::Claimants`] with at most one element.
    #[n(4)]
    Held {
        /// The resource to read.
        #[n(0)]
        resource: Resource,
    },
    /// Lists the holders and waiters of all resources of a kind, by name:
    /// [`QueryResult::Claimants`].
    #[n(5)]
    AllHeld {
        /// The kind of resource to list.
        #[n(0)]
        kind: Kind,
        /// The name after which the page starts.
        #[n(1)]
        after: Option<String>,
        /// The maximum number of resources.
        #[n(2)]
        most: u64,
    },
    /// Reads a claim's token: [`QueryResult::Token`]. Wakes a watcher once the claim is granted.
    #[n(6)]
    Granted {
        /// The claimed resource.
        #[n(0)]
        resource: Resource,
        /// The ID of the claim's lease.
        #[n(1)]
        lease: u64,
    },
    /// Reads an election's leader: [`QueryResult::Leader`]. Wakes a watcher if it differs from
    /// `known`.
    #[n(7)]
    Leader {
        /// The election.
        #[n(0)]
        resource: Resource,
        /// The previous answer, if any.
        #[n(1)]
        known: Option<ElectionState>,
    },
    /// Reads whether a barrier round is open: [`QueryResult::Open`]. Wakes a watcher once it is.
    #[n(8)]
    Open {
        /// The name of the barrier.
        #[n(0)]
        barrier: String,
        /// The ID of the round.
        #[n(1)]
        round: u64,
    },
}

/// The result of a query.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum QueryResult {
    /// The result of reading a key.
    #[n(0)]
    Key {
        /// The key's entry, or `None` if it is absent.
        #[n(0)]
        entry: Option<Entry>,
        /// The store's revision at that moment.
        #[n(1)]
        revision: u64,
    },
    /// A page of keys.
    #[n(1)]
    Keys(#[n(0)] Page),
    /// The store's revision.
    #[n(2)]
    Revision(#[n(0)] u64),
    /// A batch of key changes.
    #[n(3)]
    Changes {
        /// The changes, in revision order.
        #[n(0)]
        changes: Vec<Change>,
        /// The last revision scanned. Request the changes after it next.
        #[n(1)]
        through: u64,
    },
    /// Changes up to this revision are no longer kept.
    #[n(4)]
    Compacted(#[n(0)] u64),
    /// A page of resources with their holders and waiters.
    #[n(5)]
    Claimants {
        /// The resources, ordered by name.
        #[n(0)]
        all: Vec<Claimants>,
        /// Whether more resources follow this page.
        #[n(1)]
        has_more: bool,
    },
    /// The token of a claim; 0 if it is not granted.
    #[n(6)]
    Token(#[n(0)] u64),
    /// The leader of an election.
    #[n(7)]
    Leader(#[n(0)] ElectionState),
    /// Whether all parties have arrived at the barrier.
    #[n(8)]
    Open(#[n(0)] bool),
}

/// The current leadership of an election.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ElectionState {
    /// The leader's claim and owner name, or `None` if there is no leader.
    #[n(0)]
    pub holder: Option<(Claim, String)>,
}

/// A lock, a semaphore or an election that is held or waited for.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Claimants {
    /// The name of the resource.
    #[n(0)]
    pub name: String,
    /// The holders, at most [`CLAIMS_NAMED_MAX`].
    #[n(1)]
    pub holders: Vec<Claimant>,
    /// The waiters in queue order, at most [`CLAIMS_NAMED_MAX`].
    #[n(2)]
    pub queue: Vec<Claimant>,
    /// The total number of waiters.
    #[n(3)]
    pub waiting: u64,
}

/// A holder or waiter of a resource.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Claimant {
    /// The claim.
    #[n(0)]
    pub claim: Claim,
    /// The owner name of the claim's lease.
    #[n(1)]
    pub owner: String,
    /// The lease's remaining time in milliseconds, as of the last applied entry.
    #[n(2)]
    pub left_ms: u64,
}

impl Claimants {
    fn bytes(&self) -> usize {
        let of = |all: &[Claimant]| -> usize {
            all.iter().map(|it| 64 + it.owner.len() + it.claim.value.len()).sum()
        };
        self.name.len() + of(&self.holders) + of(&self.queue)
    }
}

/// The revision, the last fencing token, and the last number of each sequence.
pub(crate) type Counters = (u64, u64, Vec<(String, u64)>);

impl Coordination {
    /// Asks for the [`Counters`]. No encoded [`Query`] begins with this byte.
    pub(crate) const COUNTERS_QUERY: &[u8] = &[0xFE];

    /// Answers a query. Also returns whether the answer should wake a watcher.
    #[must_use]
    pub fn answer(&self, query: &Query) -> (QueryResult, bool) {
        let count = |most: u64| usize::try_from(most).unwrap_or(usize::MAX);
        let answer = match query {
            Query::Key { key } => {
                QueryResult::Key { entry: self.get(key).cloned(), revision: self.revision() }
            }
            Query::Keys { prefix, after, most } => {
                QueryResult::Keys(self.scan(prefix, after.as_deref(), count(*most)))
            }
            Query::Revision => QueryResult::Revision(self.revision()),
            Query::Changes { after, prefix } => return self.changed(*after, prefix),
            Query::Held { resource } => {
                let held = self.held(resource);
                let all = held.map(|held| self.claimants(&resource.name, held));
                QueryResult::Claimants { all: all.into_iter().collect(), has_more: false }
            }
            Query::AllHeld { kind, after, most } => {
                let mut remaining = self.all_held(*kind, after.as_deref());
                let (mut all, mut bytes) = (Vec::new(), 0);
                while all.len() < count(*most).clamp(1, limits::PAGE_MAX)
                    && bytes < ANSWER_BYTES_MAX
                {
                    let Some((name, held)) = remaining.next() else { break };
                    let claimants = self.claimants(name, held);
                    bytes += claimants.bytes();
                    all.push(claimants);
                }
                QueryResult::Claimants { all, has_more: remaining.next().is_some() }
            }
            Query::Granted { resource, lease } => {
                let granted = self.held(resource).into_iter().flat_map(|held| &held.granted);
                let token = granted.filter(|claim| claim.lease == *lease).map(|claim| claim.token);
                let token = token.max().unwrap_or(0);
                return (QueryResult::Token(token), token > 0);
            }
            Query::Leader { resource, known } => {
                let leader = self.election_state(resource);
                let is_news = known.as_ref() != Some(&leader);
                return (QueryResult::Leader(leader), is_news);
            }
            Query::Open { barrier, round } => {
                let is_open = self.round(barrier, *round).is_some_and(|round| round.is_open);
                return (QueryResult::Open(is_open), is_open);
            }
        };
        (answer, true)
    }

    fn changed(&self, after: u64, prefix: &str) -> (QueryResult, bool) {
        let mut most = limits::PAGE_MAX;
        loop {
            let changes = match self.changes(after, prefix, most) {
                Ok(found) => found,
                Err(Compacted { compacted }) => return (QueryResult::Compacted(compacted), true),
            };
            let bytes: usize = changes.changes.iter().map(size_of_change).sum();
            if bytes <= ANSWER_BYTES_MAX || most == 1 {
                let scanned = changes.through - after;
                let is_news = !changes.changes.is_empty() || scanned >= limits::PAGE_MAX as u64;
                let (changes, through) = (changes.changes, changes.through);
                return (QueryResult::Changes { changes, through }, is_news);
            }
            most /= 2;
        }
    }

    fn election_state(&self, resource: &Resource) -> ElectionState {
        let claim = self.held(resource).and_then(|held| held.granted.first());
        let holder = claim.and_then(|claim| {
            let owner = self.lease(claim.lease)?.owner.clone();
            Some((claim.clone(), owner))
        });
        ElectionState { holder }
    }

    fn claimants(&self, name: &str, held: &ResourceState) -> Claimants {
        let claimant = |claim: &Claim| {
            let lease = self.lease(claim.lease);
            let until = lease.map_or(LogTime::ZERO, |lease| lease.until);
            Claimant {
                claim: claim.clone(),
                owner: lease.map_or_else(String::new, |lease| lease.owner.clone()),
                left_ms: until.as_millis().saturating_sub(self.now().as_millis()),
            }
        };
        Claimants {
            name: name.to_owned(),
            holders: held.granted.iter().take(CLAIMS_NAMED_MAX).map(claimant).collect(),
            queue: held.queue.iter().take(CLAIMS_NAMED_MAX).map(claimant).collect(),
            waiting: held.queue.len() as u64,
        }
    }

    pub(super) fn answer_encoded(&self, query: &[u8]) -> Option<QueryReply> {
        if let Some(answer) = self.answer_as_shard(query) {
            return Some(QueryReply { answer, is_news: true });
        }
        if query == Self::COUNTERS_QUERY {
            let counters: Counters =
                (self.revision(), self.last_token(), self.sequences().collect());
            return Some(QueryReply { answer: encoded(&counters), is_news: true });
        }
        let query = decode_whole::<Query>(query).ok()?;
        let (answer, is_news) = self.answer(&query);
        let answer = encoded(&answer);
        Some(QueryReply { answer, is_news })
    }
}
