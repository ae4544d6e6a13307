//! User callbacks that merge the state of duplicate processes after a partition.

use std::{fmt, future::Future, pin::Pin, sync::Arc, time::Duration};

use tokio::{task::JoinSet, time::timeout};

/// Timeout of one merge, after which the conflict is resolved without it.
const MERGE_WITHIN: Duration = Duration::from_secs(5);

/// A callback for a lost conflict over a name ([`NameConflict`](crate::NameConflict)) or between copies of a child
/// (the supervisor's `LostCopy`). Runs on the loser's node before the loser is
/// stopped.
///
/// Use it to read the state of the loser, which is still running, and send that state to the
/// winner. It runs in its own task and blocks neither reads nor writes. If it takes more than 5 s
/// or panics, the conflict is resolved without it.
///
/// The node owns the callback, so capturing a handle to the node would keep the node alive forever.
/// Use the handle in the callback's argument instead.
pub trait Merge<L>: Send + Sync + 'static {
    /// Transfers the loser's state to the winner.
    fn merge(&self, lost: L) -> Pin<Box<dyn Future<Output = ()> + Send>>;
}

impl<L, F, Fut> Merge<L> for F
where
    F: Fn(L) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = ()> + Send + 'static,
{
    fn merge(&self, lost: L) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(self(lost))
    }
}

/// Runs `merge` with a timeout. `what` identifies it in logs. Dropping the future aborts the merge.
#[doc(hidden)]
pub async fn run<L: Send + 'static>(
    merge: Arc<dyn Merge<L>>,
    lost: L,
    what: &(dyn fmt::Display + Sync),
) {
    // Use a separate task, so that a panic in user code fails only the merge.
    let mut user = JoinSet::new();
    user.spawn(async move { merge.merge(lost).await });
    match timeout(MERGE_WITHIN, user.join_next()).await {
        Ok(Some(Err(error))) => tracing::error!(%what, %error, "merge failed"),
        Ok(_) => {}
        Err(_late) => tracing::error!(%what, "merge took longer than {MERGE_WITHIN:?}"),
    }
}
