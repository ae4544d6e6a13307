//! Refuses a truncation after which an aggregate could not load.
//!
//! The node that truncates may lack the aggregate's code. So an aggregate marks its name, with an empty record in the
//! place of the snapshot of the stream `NAME-`.

use bytes::Bytes;

use super::{load::snapshot_covers, snapshot_key};
use crate::{
    EventError, Scope,
    backend::{Commit, Freshness},
};

/// The most hyphens in the name of an aggregate that are tried.
const HYPHENS_MAX: usize = 8;

impl Scope {
    /// Marks the aggregate `name`. After a failure, its next stream does so.
    #[purlin_macros::compiled_once]
    pub(super) async fn mark_aggregate(&self, name: &str) {
        let key = snapshot_key(&format!("{name}-"));
        if matches!(self.record(&key, Freshness::Monotonic).await, Ok(None)) {
            let (checks, writes) = (vec![(key.clone(), 0)], vec![(key, Some(Bytes::new()))]);
            self.commit(&Commit { checks, writes }).await.ok();
        }
    }

    /// Checks that the events of `stream` below the version `before` may be removed.
    pub(crate) async fn check_truncation(
        &self,
        stream: &str,
        before: u64,
    ) -> Result<(), EventError> {
        let snapshot = self.record(&snapshot_key(stream), Freshness::Latest).await?;
        let covered = snapshot.as_ref().map_or(0, |it| snapshot_covers(&it.value));
        let mut is_aggregate = snapshot.is_some();
        for (at, _) in stream.match_indices('-').take(HYPHENS_MAX) {
            let mark = snapshot_key(&stream[..=at]);
            is_aggregate =
                is_aggregate || self.record(&mark, Freshness::Monotonic).await?.is_some();
        }
        if !is_aggregate || before <= covered + 1 {
            return Ok(());
        }
        let advice = match covered {
            0 => "it has no snapshot".to_owned(),
            _ => format!(
                "its snapshot has version {covered}, so truncate before {} at most",
                covered + 1
            ),
        };
        Err(EventError::Invalid(format!(
            "the aggregate of {stream:?} could not load after this truncation: {advice}"
        )))
    }
}
