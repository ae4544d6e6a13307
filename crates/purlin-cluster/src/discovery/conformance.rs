//! Checks a [`Discovery`] implementation against what the trait promises.
//!
//! Implement [`Harness`] for your source (start it, change what it should find, break it) and call
//! [`check`] in a test. Purlin's own sources go through the same check.

use std::{
    collections::BTreeSet,
    fmt,
    net::SocketAddr,
    task::{Context, Poll, Waker},
    time::Duration,
};

use futures_util::future::BoxFuture;

use super::{Discovery, DiscoveryError};

#[doc(hidden)]
#[allow(deprecated, reason = "keeps the released path")]
pub use crate::deprecated::Breach;

/// Controls the source under test for the conformance check.
///
/// Methods that a source cannot support return `false`; the checks that need them are then skipped.
pub trait Harness: Send {
    /// A new source that finds what was last [published](Harness::publish), at first `addrs`.
    fn start<'a>(
        &'a mut self,
        addrs: &'a BTreeSet<SocketAddr>,
    ) -> BoxFuture<'a, Box<dyn Discovery>>;

    /// Makes the source find `addrs` from now on. False if its list can never change.
    fn publish<'a>(&'a mut self, addrs: &'a BTreeSet<SocketAddr>) -> BoxFuture<'a, bool>;

    /// Makes the source fail from now on, until the next publish. False if it cannot fail.
    fn fail(&mut self) -> BoxFuture<'_, bool>;
}

type DiscoveryResult = Result<BTreeSet<SocketAddr>, DiscoveryError>;

/// A violation of the trait's contract.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The violated guarantee, as a sentence.
    pub promise: &'static str,
    /// What happened instead.
    pub evidence: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "discovery contract violated: {}: {}", self.promise, self.evidence)
    }
}

impl std::error::Error for Violation {}

/// The maximum number of reports that a source may make in [`IDLE_PERIOD`] while nothing changes.
const IDLE_REPORTS_MAX: usize = 2;

/// How long the source is watched while nothing happens.
const IDLE_PERIOD: Duration = Duration::from_millis(500);

/// Checks a source through startup, list changes, failure and recovery. Each wait times out after
/// `within`; pass three times the time that your source needs to detect a change.
///
/// # Errors
/// The first [`Violation`].
pub async fn check(harness: &mut impl Harness, within: Duration) -> Result<(), Violation> {
    let first = addrs(&[1, 2, 3]);
    let mut source = harness.start(&first).await;
    describes_itself(&*source)?;
    let early = drop_futures(&mut *source);
    let promise = "the first list is complete, even after dropped futures";
    if early != Some(Ok(first.clone())) {
        expect_list(&mut *source, &first, within, promise).await?;
    }
    expect_idle(&mut *source).await?;

    for (next, promise) in [
        (addrs(&[2, 3, 4]), "a changed list is reported, complete"),
        (addrs(&[4]), "a list without some earlier addresses replaces the longer one"),
    ] {
        if !harness.publish(&next).await {
            break;
        }
        expect_list(&mut *source, &next, within, promise).await?;
    }
    if harness.fail().await {
        expect_error(&mut *source, within).await?;
        let healed = addrs(&[5, 6]);
        harness.publish(&healed).await;
        expect_list(&mut *source, &healed, within, "a failed source recovers automatically")
            .await?;
    }
    expect_idle(&mut *source).await
}

fn addrs(ports: &[u16]) -> BTreeSet<SocketAddr> {
    ports.iter().map(|port| SocketAddr::from(([127, 0, 0, 1], 7400 + port))).collect()
}

fn describes_itself(source: &dyn Discovery) -> Result<(), Violation> {
    let text = source.describe();
    if text.is_empty() || text.contains('\n') || text != source.describe() {
        return Err(Violation {
            promise: "a source describes itself in one stable line",
            evidence: format!("{text:?}"),
        });
    }
    Ok(())
}

/// Polls a few futures once each and drops them unless they are ready, as a `select!` does.
fn drop_futures(source: &mut dyn Discovery) -> Option<DiscoveryResult> {
    let mut context = Context::from_waker(Waker::noop());
    (0..5).find_map(|_| match source.next().as_mut().poll(&mut context) {
        Poll::Ready(update) => Some(update),
        Poll::Pending => None,
    })
}

async fn expect_list(
    source: &mut dyn Discovery,
    expected: &BTreeSet<SocketAddr>,
    within: Duration,
    promise: &'static str,
) -> Result<(), Violation> {
    let mut seen = Vec::new();
    let reached = async {
        loop {
            match source.next().await {
                Ok(list) if list == *expected => return,
                // Errors and intermediate lists are allowed before the expected list.
                other => seen.push(format!("{other:?}")),
            }
        }
    };
    match tokio::time::timeout(within, reached).await {
        Ok(()) => Ok(()),
        Err(_) => Err(Violation {
            promise,
            evidence: format!("expected {expected:?} within {within:?}, got {seen:?}"),
        }),
    }
}

async fn expect_error(source: &mut dyn Discovery, within: Duration) -> Result<(), Violation> {
    let promise = "a failure is reported, and is not an empty list";
    match tokio::time::timeout(within, source.next()).await {
        Ok(Err(_)) => Ok(()),
        Ok(Ok(list)) => Err(Violation { promise, evidence: format!("got the list {list:?}") }),
        Err(_) => {
            Err(Violation { promise, evidence: format!("nothing was reported within {within:?}") })
        }
    }
}

async fn expect_idle(source: &mut dyn Discovery) -> Result<(), Violation> {
    let mut update = Vec::new();
    let watching = async {
        while update.len() <= IDLE_REPORTS_MAX {
            update.push(format!("{:?}", source.next().await));
        }
    };
    match tokio::time::timeout(IDLE_PERIOD, watching).await {
        Err(_) => Ok(()),
        Ok(()) => Err(Violation {
            promise: "while nothing changes, nothing is reported",
            evidence: format!("{} reports within {IDLE_PERIOD:?}: {update:?}", update.len()),
        }),
    }
}
