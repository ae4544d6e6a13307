//! A position in the changes of several shards.

use std::{collections::BTreeMap, fmt, str::FromStr};

use crate::ShardError;

/// A revision of each shard that a scan or a watch has read. It is valid on every node, and can be
/// stored as text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cursor {
    pub(super) generation: u64,
    pub(super) revisions: BTreeMap<u32, u64>,
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.generation)?;
        self.revisions.iter().try_for_each(|(shard, revision)| write!(f, "_{shard}.{revision}"))
    }
}

impl FromStr for Cursor {
    type Err = ShardError;

    fn from_str(text: &str) -> Result<Self, ShardError> {
        let parse = || {
            let (generation, rest) = text.trim().split_once('_')?;
            let pair = |pair: &str| {
                let (shard, revision) = pair.split_once('.')?;
                Some((shard.parse().ok()?, revision.parse().ok()?))
            };
            let revisions = rest.split('_').map(pair).collect::<Option<_>>()?;
            Some(Self { generation: generation.parse().ok()?, revisions })
        };
        parse().ok_or_else(|| {
            ShardError::Invalid(format!(
                "invalid cursor {text:.60?}: pass that of a listing or a watch"
            ))
        })
    }
}
