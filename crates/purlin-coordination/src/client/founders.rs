//! Chooses a group's initial members once and stores the choice for all nodes.

use std::collections::BTreeSet;

use purlin_cluster::Selector;
use purlin_consensus::placement::{PlacementError, choose};
use purlin_core::{NameError, NodeName, Outcome};

use super::{Coordinator, KvError};

/// Prefix of the keys that store the initial members of groups.
pub(crate) const FOUNDERS_PREFIX: &str = "raft/founders/";

/// Why a group's initial members could not be determined.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FoundersError {
    /// The members could not be chosen.
    #[error(transparent)]
    Placement(#[from] PlacementError),
    /// The key was not read or written.
    #[error(transparent)]
    Kv(#[from] KvError),
    /// The key holds something other than a list of node names.
    #[error("key {key} holds an invalid node list: {why}")]
    Kept {
        /// The key.
        key: String,
        /// The error for the first invalid name.
        why: NameError,
    },
}

purlin_core::outcomes!(FoundersError {
    // More nodes may join.
    Placement(PlacementError::TooMany { .. }) => NotDone, Retry;
    Placement | Kept => NotDone, GiveUp;
    // A retry finds the key if it was written.
    Kv(error) if is_unknown(error) => Unknown, Retry;
    Kv(error) => error.outcome(), error.advice();
});

fn is_unknown(error: &KvError) -> bool {
    error.outcome() == Outcome::Unknown
}

impl Coordinator {
    /// Returns the initial members of the group `name`, to pass to
    /// [`Raft::group`](purlin_consensus::Raft::group) on every node. Chooses `count` of the
    /// currently available nodes that run Raft and match `among`, spread as evenly as possible over
    /// zones.
    ///
    /// The first caller chooses the members and writes them to the key `raft/founders/NAME`. Later
    /// callers get the same result, regardless of their view and arguments, until the key is
    /// deleted. Delete it when the group has ended, or when the group cannot start because a chosen
    /// node never joins.
    ///
    /// # Errors
    /// [`FoundersError`].
    ///
    /// # Guarantees
    /// All nodes get the same result, even during a partition. The minority side gets an error.
    ///
    /// # Cancel safety
    /// If the future is dropped, the choice may or may not be stored. Call again.
    #[purlin_macros::compiled_once]
    pub async fn founders(
        &self,
        name: &str,
        count: usize,
        among: &Selector,
    ) -> Result<BTreeSet<NodeName>, FoundersError> {
        let (kv, key) = (self.kv(), format!("{FOUNDERS_PREFIX}{name}"));
        loop {
            if let Some(entry) = kv.get(&key).await?.entry {
                let text = String::from_utf8_lossy(&entry.value);
                let names = text.split(',').map(NodeName::parse).collect::<Result<_, _>>();
                return names.map_err(|why| FoundersError::Kept { key, why });
            }
            let able = self.group.eligible_nodes(among).await;
            let founders = choose(name, count, &able, &BTreeSet::new())?;
            let names: Vec<_> = founders.iter().map(NodeName::as_str).collect();
            match kv.put_if(&key, names.join(","), 0).await {
                // Another caller wrote the key first.
                Err(KvError::Conflict { .. }) => {}
                written => return Ok(written.map(|_| founders)?),
            }
        }
    }
}
