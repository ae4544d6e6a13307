//! A cut: the states that all stores had at one instant, so that no effect is inside while its cause is outside.
//!
//! Each store reports its position in two rounds. If none has changed, all had these positions between the
//! rounds. Decision 24 has the reasons.

use std::{
    any::Any,
    collections::BTreeMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use parking_lot::Mutex;
use purlin_store::hold::HOLD_MAX;
use tokio::time::{Instant, sleep};

use crate::{BoxFuture, selection::Selection};

/// The limit of the first hold. Each void attempt doubles it.
const FIRST_HOLD: Duration = Duration::from_millis(10);
/// No attempt begins after this time.
const CUT_WITHIN: Duration = Duration::from_secs(25);

/// Why an attempt has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Void {
    /// A store has changed between the rounds.
    Changed,
    /// The stores must be pinned again.
    Lost(String),
}

/// Why there is no cut.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NoCut {
    /// This member runs a release without cuts.
    OldRelease(String),
    Unavailable(String),
}

pub type Round<'a> = BoxFuture<'a, Result<(), Void>>;
pub type Pinning<'a> = BoxFuture<'a, Result<Vec<Box<dyn Participant>>, NoCut>>;

/// Some stores in one cut.
pub trait Participant: Send {
    /// Round 1: notes the positions, and pauses the writers for at most `limit`.
    fn hold(&mut self, _limit: Duration) -> Round<'_> {
        Box::pin(async { Ok(()) })
    }

    /// Runs between the rounds, for a store that cannot pause.
    fn read(&mut self) -> Round<'_> {
        Box::pin(async { Ok(()) })
    }

    /// Round 2: resumes the writers, and fails if a position has changed.
    fn release(&mut self) -> Round<'_> {
        Box::pin(async { Ok(()) })
    }

    /// Adds the stores to `cut`, as they were between the last rounds.
    fn finish(self: Box<Self>, cut: &mut Cut) -> Round<'_>;
}

/// One store as it was at a cut.
pub trait Pinned: Any + fmt::Debug + Send + Sync {
    /// Answers a query, in the encoding of the store's Raft machine.
    fn query(&self, query: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, String>>;

    /// Returns the time of the cut on the clock of the store's group. Its machine knows only that of its last command.
    fn time_ms(&self) -> u64 {
        0
    }
}

/// The stores of one cut.
#[derive(Debug, Default)]
pub struct Cut {
    /// Each store, or why it is unavailable. Its name is that of its Raft group, also if it is embedded.
    pub stores: BTreeMap<String, Result<Arc<dyn Pinned>, String>>,
    /// The keys of `main` that record where data is placed.
    pub placement: BTreeMap<String, Vec<u8>>,
    /// Set when a read finds its pin lost. Another cut may then be complete.
    pub has_lost_pin: Arc<AtomicBool>,
}

impl Cut {
    /// Takes a cut of the participants that `pin` returns. Its argument counts the earlier calls.
    pub async fn take<'a>(pin: &(dyn Fn(u32) -> Pinning<'a> + Sync)) -> Result<Self, NoCut> {
        let (deadline, mut limit, mut pins) = (Instant::now() + CUT_WITHIN, FIRST_HOLD, 0);
        loop {
            let mut participants = pin(pins).await?;
            pins += 1;
            let why = loop {
                match attempt(&mut participants, limit).await {
                    Ok(()) => match finish(participants).await {
                        Ok(cut) => return Ok(cut),
                        Err(void) => break void,
                    },
                    Err(Void::Changed) if Instant::now() < deadline => {}
                    Err(void) => break void,
                }
                // Writers are then held for at most a fifth of the time.
                sleep(4 * limit).await;
                limit = HOLD_MAX.min(2 * limit);
            };
            let why = match why {
                Void::Lost(why) => why,
                Void::Changed => format!("the leaders did not all answer within {HOLD_MAX:?}"),
            };
            if Instant::now() >= deadline {
                return Err(NoCut::Unavailable(why));
            }
            tracing::info!(why, "repeating a cut");
            sleep(HOLD_MAX).await;
        }
    }

    pub fn store(&self, name: &str) -> Result<Arc<dyn Pinned>, String> {
        let missing = || Err(format!("group {name} has no leader"));
        self.stores.get(name).cloned().unwrap_or_else(missing)
    }

    /// Returns the store `name` as its own type.
    pub fn store_as<T: Pinned>(&self, name: &str) -> Result<Arc<T>, String> {
        let store: Arc<dyn Any + Send + Sync> = self.store(name)?;
        store.downcast().map_err(|_other| format!("{name} is in another kind of store"))
    }

    /// Lists the rest of the names of the stores that begin with `start`.
    pub fn names<'a>(&'a self, start: &'a str) -> impl Iterator<Item = &'a str> {
        self.stores.keys().filter_map(move |name| name.strip_prefix(start))
    }
}

async fn attempt(participants: &mut [Box<dyn Participant>], limit: Duration) -> Result<(), Void> {
    let began = Instant::now();
    let mut results =
        join_all(Vec::from_iter(participants.iter_mut().map(|it| it.hold(limit)))).await;
    if results.iter().all(Result::is_ok) {
        results = join_all(Vec::from_iter(participants.iter_mut().map(|it| it.read()))).await;
    }
    let round_1 = began.elapsed();
    results.extend(join_all(Vec::from_iter(participants.iter_mut().map(|it| it.release()))).await);
    let failures = results.into_iter().filter_map(Result::err);
    let void = failures.max_by_key(|it| matches!(it, Void::Lost(_)));
    tracing::debug!(?limit, ?round_1, both = ?began.elapsed(), ?void, "attempted a cut");
    void.map_or(Ok(()), Err)
}

async fn finish(participants: Vec<Box<dyn Participant>>) -> Result<Cut, Void> {
    let mut cut = Cut::default();
    for participant in participants {
        participant.finish(&mut cut).await?;
    }
    Ok(cut)
}

/// A store that cannot take part, with the reason.
#[derive(Debug)]
pub struct Absent(pub String, pub String);

impl Participant for Absent {
    fn finish(self: Box<Self>, cut: &mut Cut) -> Round<'_> {
        cut.stores.insert(self.0, Err(self.1));
        Box::pin(async { Ok(()) })
    }
}

/// A part that a backup lacks, completely or from some page on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Omission {
    pub part: String,
    pub reason: String,
    /// Whether another backup may be complete.
    pub may_pass: bool,
}

/// What the parts of one backup read. The default reads all live data.
#[derive(Debug, Default)]
pub struct Source {
    /// Without a cut, each part reads the live data.
    pub cut: Option<Arc<Cut>>,
    pub selection: Selection,
    /// Whether a part that fails is left out. Otherwise it ends the backup.
    pub may_be_partial: bool,
    omissions: Mutex<Vec<Omission>>,
    shared: Mutex<Vec<Arc<dyn Any + Send + Sync>>>,
}

impl Source {
    #[must_use]
    pub fn new(cut: Option<Cut>, selection: Selection, may_be_partial: bool) -> Self {
        Self { cut: cut.map(Arc::new), selection, may_be_partial, ..Self::default() }
    }

    /// Returns the source of [`BackupPart::export`](crate::BackupPart::export).
    #[must_use]
    pub fn live() -> &'static Self {
        static LIVE: std::sync::LazyLock<Source> = std::sync::LazyLock::new(Source::default);
        &LIVE
    }

    /// Leaves out `parts`, or returns `error` if the backup must be complete.
    pub fn omit<E: fmt::Display>(
        &self,
        parts: impl IntoIterator<Item = String>,
        error: E,
    ) -> Result<(), E> {
        if !self.may_be_partial {
            return Err(error);
        }
        let may_pass = self.cut.as_ref().is_some_and(|it| it.has_lost_pin.load(Ordering::Relaxed));
        let omission = |part| Omission { part, reason: error.to_string(), may_pass };
        self.omissions.lock().extend(parts.into_iter().map(omission));
        Ok(())
    }

    /// Returns the omissions since the last call.
    pub fn take_omissions(&self) -> Vec<Omission> {
        std::mem::take(&mut self.omissions.lock())
    }

    /// Returns the value of type `T` that the parts of this backup share.
    pub fn shared<T: Any + Send + Sync>(&self, make: impl FnOnce() -> T) -> Arc<T> {
        let mut all = self.shared.lock();
        all.iter().find_map(|it| Arc::clone(it).downcast().ok()).unwrap_or_else(|| {
            let value = Arc::new(make());
            all.push(value.clone());
            value
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A store that changes unless it is held for this long.
    struct Slow(Duration, Duration);

    impl Participant for Slow {
        fn hold(&mut self, limit: Duration) -> Round<'_> {
            self.1 = limit;
            Box::pin(async { Ok(()) })
        }

        fn release(&mut self) -> Round<'_> {
            Box::pin(async { if self.1 >= self.0 { Ok(()) } else { Err(Void::Changed) } })
        }

        fn finish(self: Box<Self>, cut: &mut Cut) -> Round<'_> {
            Box::new(Absent("limit".to_owned(), format!("{:?}", self.1))).finish(cut)
        }
    }

    async fn cut(needed_ms: u64) -> Result<Cut, NoCut> {
        let store = move || Box::new(Slow(Duration::from_millis(needed_ms), Duration::ZERO));
        Cut::take(&move |_| Box::pin(async move { Ok(vec![store() as Box<dyn Participant>]) }))
            .await
    }

    #[tokio::test(start_paused = true)]
    async fn the_hold_doubles_until_no_store_changes() {
        assert_eq!(cut(30).await.unwrap().store("limit").unwrap_err(), "40ms");
    }

    #[tokio::test(start_paused = true)]
    async fn a_cut_fails_rather_than_hold_writers_beyond_the_bound() {
        assert!(matches!(cut(251).await, Err(NoCut::Unavailable(why)) if why.contains("250ms")));
    }
}
