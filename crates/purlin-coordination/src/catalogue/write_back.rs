//! Makes the members write back the records that a recovery of `main` has lost.
//!
//! A node with a log does that within a second, but one without a log does not poll `main`. And neither a
//! recovery nor a founder may act on a missing record before then, or a lost store starts empty unreported.

use std::time::Duration;

use purlin_net::rpc::{Method, ServeError};
use tokio::time::timeout;

use super::Catalogue;

pub(crate) const WRITE_BACK_METHOD: &str = "purlin-catalogue.write-back";
/// The request names one group, or none for all. The reply says whether `main` now has what the receiver knows.
const WRITE_BACK: Method<Option<String>, bool> = Method::internal(WRITE_BACK_METHOD);
const ATTEMPTS: u32 = 3;
const WRITE_WITHIN: Duration = Duration::from_secs(2);
const REPLY_WITHIN: Duration = Duration::from_secs(3);
/// A node that has not written back this long after the announcement was cut off meanwhile.
const SURVIVOR_FOR: Duration = Duration::from_secs(60);

impl Catalogue {
    pub(super) fn serve_write_back(&self) -> Result<(), ServeError> {
        self.serve(
            WRITE_BACK,
            |it, group| async move { Ok(it.write_back_here(group.as_deref()).await) },
        )
    }

    /// Asks all reachable members to write back the record of `group`, or all records and the shard table.
    /// Returns `false` if one has replied that it could not.
    #[purlin_macros::compiled_once]
    pub(super) async fn write_back(&self, group: Option<&str>) -> bool {
        let request = group.map(str::to_owned);
        let (replies, is_written) = tokio::join!(
            self.0.rpc.call_each(self.reachable_others(), WRITE_BACK, &request, REPLY_WITHIN),
            self.write_back_here(group)
        );
        is_written && replies.into_iter().all(|(_, reply)| reply.unwrap_or(true))
    }

    /// Gives all reachable members the time to write back what they have.
    #[purlin_macros::compiled_once]
    pub async fn write_back_all(&self) {
        for _ in 0..ATTEMPTS {
            if self.write_back(None).await {
                return;
            }
        }
    }

    /// Notes that the recovery with the Unix time `at_ms` was announced to this node.
    pub(super) fn note_announcement(&self, at_ms: u64) {
        let (mut announced, now) = (self.0.announced.lock(), self.0.rpc.clock().continuous());
        announced.retain(|_, when| now.saturating_since(*when) <= SURVIVOR_FOR);
        announced.entry(at_ms).or_insert(now);
    }

    /// Whether this node has just taken part in the recovery of `main` at revision `recovery`, which is its Unix
    /// time in microseconds. Any other node writes back late: it was down, frozen or cut off.
    #[must_use]
    pub fn is_survivor_of(&self, recovery: u64) -> bool {
        let (since, now) = (self.0.raft.running_since(), self.0.rpc.clock().continuous());
        let announced = self.0.announced.lock().get(&(recovery / 1_000)).copied();
        announced.is_some_and(|when| since <= when && now.saturating_since(when) <= SURVIVOR_FOR)
    }

    async fn write_back_here(&self, group: Option<&str>) -> bool {
        if !self.may_use_main() || group.is_some_and(|it| !self.has_record(it)) {
            return true;
        }
        let written = async {
            self.refresh(false).await.ok()?;
            let table = self.shard_table().filter(|_| group.is_none());
            if let Some((table, lost)) = table.zip(self.copy().lost_revisions()) {
                table.written_back(lost.end).await;
            }
            Some(())
        };
        self.0.kv.get().is_some() && timeout(WRITE_WITHIN, written).await == Ok(Some(()))
    }
}
