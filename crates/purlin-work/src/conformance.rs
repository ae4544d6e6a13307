//! The tests that every [`Store`] must pass. Enable the feature `conformance` and call [`run`].
//!
//! The cases check order, atomicity, durability, clocks and long polls, and then the rules of jobs
//! and workflows across two handles. They do not inject torn writes or partitions, which are
//! specific to a back end.
#![doc = include_str!("conformance/duroxide.md")]

mod client;
mod jobs;
mod storage;
mod workflows;

use std::{panic::AssertUnwindSafe, sync::Arc, time::Duration};

use futures_util::{FutureExt as _, future::BoxFuture};

use self::client::Client;
use crate::store::Store;

/// The time limit of one case.
const CASE_TIMEOUT: Duration = Duration::from_secs(120);

type Case = (&'static str, for<'a> fn(&'a Client, &'a Client) -> BoxFuture<'a, ()>);

macro_rules! cases {
    ($($module:ident::$name:ident,)*) => {
        &[$((stringify!($name), |a, b| Box::pin($module::$name(a, b)))),*]
    };
}

const CASES: &[Case] = cases![
    storage::a_query_sees_the_acknowledged_batches_of_another_handle,
    storage::concurrent_batches_keep_their_order_and_do_not_interleave,
    storage::a_refused_command_changes_nothing_and_the_batch_continues,
    storage::an_abandoned_batch_is_applied_completely_or_not_at_all,
    storage::a_large_batch_is_stored,
    storage::an_oversized_batch_is_not_done,
    storage::a_repeated_request_gets_the_first_reply,
    storage::a_poll_ends_when_another_handle_makes_news,
    storage::a_poll_without_news_answers_after_its_time,
    storage::a_poll_sees_the_batches_of_its_own_handle,
    storage::a_timer_becomes_due_without_a_command,
    jobs::jobs_are_claimed_in_order_with_rising_tokens,
    jobs::concurrent_runners_claim_each_job_once,
    jobs::a_runner_claims_only_its_kinds,
    jobs::a_wrong_token_changes_nothing,
    jobs::the_first_of_two_endings_stands,
    jobs::an_expired_lease_fences_its_runner,
    jobs::a_heartbeat_extends_the_lease,
    jobs::a_delayed_job_is_not_claimed_early,
    jobs::only_errors_cost_a_try,
    jobs::a_cancellation_reaches_waiting_and_running_jobs,
    jobs::only_ended_jobs_are_deleted,
    jobs::concurrent_unique_jobs_become_one,
    jobs::progress_and_counts_are_visible_on_another_handle,
    workflows::the_next_claim_has_the_journal,
    workflows::a_signal_during_a_claim_is_kept_for_the_next,
    workflows::a_child_starts_once_and_wakes_its_parent,
    workflows::a_restart_keeps_signals_but_not_the_journal,
    workflows::only_another_version_claims_a_declined_workflow,
];

/// The results of [`run`].
#[derive(Debug, Default)]
#[must_use = "check that `failed` is empty"]
#[non_exhaustive]
pub struct Report {
    /// The names of the cases that passed.
    pub passed: Vec<&'static str>,
    /// The names of the cases that failed, each with its cause.
    pub failed: Vec<(&'static str, String)>,
}

/// Runs all cases against one store, which must be empty at first.
///
/// `open` returns two handles to the store, on different nodes if the back end has several. When it
/// is called again, it must crash the back end and reopen the same data. Configure frequent
/// snapshots, so that the cases cover them.
///
/// ```
/// use std::sync::Arc;
/// use purlin_store::{FaultyDisk, disk::CrashStyle};
/// use purlin_work::{conformance, store::*, testing::TestClock};
///
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() {
/// let (disk, clock) = (FaultyDisk::new(1), Arc::new(TestClock::new()));
/// let report = conformance::run(async || {
///     disk.crash(CrashStyle::Torn);
///     let store = EmbeddedStore::open(EmbeddedConfig::new("/work"), disk.mount(), clock.clone());
///     let store: Arc<dyn Store> = Arc::new(store.await.unwrap());
///     [store.clone(), store]
/// });
/// assert_eq!(report.await.failed, []);
/// # }
/// ```
pub async fn run(mut open: impl AsyncFnMut() -> [Arc<dyn Store>; 2]) -> Report {
    let mut report = Report::default();
    let stores = open().await;
    for (name, case) in CASES {
        let [a, b] = Client::pair(name, &stores);
        let checked = async {
            case(&a, &b).await;
            a.leave().await;
            b.leave().await;
        };
        report.check(name, Box::pin(checked)).await;
    }

    let [a, b] = Client::pair("crash", &stores);
    let mut state = None;
    let prepare = async { state = Some(storage::before_crash(&a, &b).await) };
    report.check("both_handles_have_the_same_state", Box::pin(prepare)).await;
    drop((a, b, stores));
    let [a, b] = Client::pair("crash", &open().await);
    if let Some(state) = state {
        let compare = storage::after_crash(&a, &b, state);
        report.check("acknowledged_state_survives_a_crash", Box::pin(compare)).await;
    }
    report.check("closing_ends_all_requests", Box::pin(storage::close(&a))).await;
    b.store.close().await;
    report
}

impl Report {
    async fn check(&mut self, name: &'static str, case: BoxFuture<'_, ()>) {
        let case = AssertUnwindSafe(case).catch_unwind();
        let cause = match tokio::time::timeout(CASE_TIMEOUT, case).await {
            Ok(Ok(())) => return self.passed.push(name),
            Ok(Err(panic)) => {
                purlin_core::error::panic_message(&*panic).unwrap_or("panicked").to_owned()
            }
            Err(_) => format!("timed out after {CASE_TIMEOUT:?}"),
        };
        self.failed.push((name, cause));
    }
}
