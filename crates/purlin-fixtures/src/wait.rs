//! Waits with a timeout.

use std::time::Duration;

/// The timeout of every wait, long enough for a busy machine. Only a failing test waits this long.
pub const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Awaits `future` for at most [`TIMEOUT`].
pub async fn in_time<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.expect("the operation finishes in time")
}

/// Polls `holds` until it returns true. `what` describes the condition in the failure message.
pub async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    until_async(what, async || holds()).await;
}

/// Like [`until`], for an asynchronous condition.
pub async fn until_async(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    eventually(what, async || holds().await.then_some(())).await;
}

/// Polls `find` until it returns a value.
pub async fn eventually<T>(what: &str, mut find: impl AsyncFnMut() -> Option<T>) -> T {
    let found = tokio::time::timeout(TIMEOUT, async {
        loop {
            match find().await {
                Some(found) => return found,
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    });
    found.await.unwrap_or_else(|_| panic!("timed out waiting until {what}"))
}
