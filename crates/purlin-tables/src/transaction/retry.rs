//! Commits the attempts of a transaction until one has no conflict.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use purlin_core::{Outcome, backoff::Backoff};
use tokio::time::{Instant, sleep, timeout};

use super::{Attempt, Transaction, Turn};
use crate::{
    StoreError, TableError,
    machine::{
        Answer, Checks, Claim, Command, Commit, Conflict, Header, PREFIX_BYTES, Put, Question,
        Reply, encode, rows_prefix,
    },
    store::{Freshness, Group},
};

/// The conflicts after which the next one reserves the transaction's rows.
const CONFLICTS_BEFORE_CLAIM: u32 = 1;
/// A reservation lasts this much longer than four times the last attempt.
const CLAIM_MARGIN: Duration = Duration::from_millis(100);
/// The pauses while another transaction has reserved a row.
const RESERVED_POLL: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(20));

tokio::task_local! {
    /// The transaction whose body runs.
    static ENCLOSING: Transaction;
}

/// The group's revision after a commit, and the number of rows that it has changed.
type Written = (u64, u32);

/// What a transaction keeps between its attempts. It is not generic, so it is compiled once.
struct Retries {
    began: Instant,
    within: Duration,
    attempt_began: Instant,
    conflicts: u32,
    ticket: u64,
    has_reservation: bool,
    turn: Option<Turn>,
    backoff: Backoff,
}

pub(crate) async fn run<T, E, F>(
    within: Duration,
    body: impl FnMut(Transaction) -> F,
) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
    E: From<TableError>,
{
    run_counted(within, body).await.map(|(value, _)| value)
}

pub(crate) async fn run_counted<T, E, F>(
    within: Duration,
    mut body: impl FnMut(Transaction) -> F,
) -> Result<(T, Written), E>
where
    F: Future<Output = Result<T, E>>,
    E: From<TableError>,
{
    let mut retries = Retries::new(within);
    loop {
        let tx = retries.begin()?;
        let running = ENCLOSING.scope(tx.clone(), body(tx.clone()));
        let result = timeout(retries.remaining(), running).await;
        if matches!(result, Ok(Ok(_)))
            && let Some(post) = tx.post_letters()
            && timeout(retries.remaining(), post).await.is_err()
        {
            return Err(retries.timed_out().into());
        }
        let attempt = tx.end();
        let Ok(result) = result else { return Err(retries.timed_out().into()) };
        if let Some(written) = Box::pin(retries.settle(attempt, result.is_ok())).await? {
            return result.map(|value| (value, written));
        }
    }
}

/// Reports an `effect`, such as a job, if it happens in the body of a transaction. For Purlin's own crates.
pub fn report_effect(effect: &'static str, instead: &str) {
    static LOGGED: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());
    if ENCLOSING.try_with(|_| ()).is_err() {
        return;
    }
    metrics::counter!("purlin_tables_outside_effects_total", "effect" => effect).increment(1);
    if LOGGED.lock().insert(effect) {
        tracing::warn!(
            effect,
            "the closure of a transaction makes a direct write, so each attempt repeats it, also one that does not \
             commit: use `{instead}`"
        );
    }
}

/// Converts the error of a request that has none of the transaction's writes.
pub(super) fn not_done(error: TableError) -> TableError {
    match error {
        TableError::Store(StoreError::Unknown(why)) => StoreError::Unavailable(why).into(),
        error => error,
    }
}

fn count(outcome: &'static str) {
    metrics::counter!("purlin_tables_transactions_total", "outcome" => outcome).increment(1);
}

impl Transaction {
    /// Refuses the commit of `inner` if it changes a row that this transaction has read. This one would conflict with
    /// it, and repeat it in each attempt.
    fn check_bypass(&self, inner: &Attempt) -> Result<(), TableError> {
        let outer = self.0.lock();
        let is_listed = |key: &[u8]| outer.listed_row(key).is_some();
        let is_same_group =
            outer.group.as_ref().zip(inner.group.as_ref()).is_some_and(|(a, b)| Arc::ptr_eq(a, b));
        let conflicts = is_same_group
            && inner.writes.keys().any(|key| outer.reads.contains_key(key) || is_listed(key));
        drop(outer);
        let text = "a write inside a transaction changes a row that the transaction has read: write it with `tx.put`, \
                    `tx.delete` or `tx.write`";
        self.record(if conflicts { Err(TableError::Invalid(text.to_owned())) } else { Ok(()) })
    }

    /// A clone may outlive the attempt, and must then fail.
    fn end(self) -> Attempt {
        let ended = || {
            let failure = Some(TableError::Invalid("the transaction has ended".to_owned()));
            Attempt { failure, ..Attempt::default() }
        };
        Arc::try_unwrap(self.0)
            .map_or_else(|it| std::mem::replace(&mut it.lock(), ended()), Mutex::into_inner)
    }
}

impl Retries {
    fn new(within: Duration) -> Self {
        let (began, backoff) = (Instant::now(), RESERVED_POLL);
        Self {
            began,
            within,
            attempt_began: began,
            conflicts: 0,
            ticket: 0,
            has_reservation: false,
            turn: None,
            backoff,
        }
    }

    fn remaining(&self) -> Duration {
        self.within.saturating_sub(self.attempt_began - self.began)
    }

    fn begin(&mut self) -> Result<Transaction, TableError> {
        self.attempt_began = Instant::now();
        if self.remaining().is_zero() {
            return Err(self.timed_out());
        }
        // After a conflict that the log has ordered, this node's copy is fresh enough.
        let starts_fresh = self.conflicts > 0 && self.ticket == 0;
        let attempt = Attempt {
            turn: self.turn.take(),
            has_reservation: self.has_reservation,
            starts_fresh,
            ..Attempt::default()
        };
        Ok(Transaction(Arc::new(Mutex::new(attempt))))
    }

    fn timed_out(&self) -> TableError {
        count("timed_out");
        let Self { within, conflicts, .. } = self;
        TableError::TimedOut(format!(
            "the transaction did not end within {within:?}, with {conflicts} conflicts; nothing was written"
        ))
    }

    /// Returns `None` if the transaction must run again. Otherwise the result of its body is valid.
    async fn settle(
        &mut self,
        mut attempt: Attempt,
        is_ok: bool,
    ) -> Result<Option<Written>, TableError> {
        let (failure, is_unreachable) = match attempt.failure.take() {
            Some(error) => (is_ok.then_some(error.clone()), matches!(error, TableError::Store(_))),
            None => (None, false),
        };
        // After a failure the reads are only validated, because a stale one may have caused it.
        let commits = is_ok && failure.is_none() && !attempt.writes.is_empty();
        if commits {
            ENCLOSING.try_with(|outer| outer.check_bypass(&attempt)).unwrap_or(Ok(()))?;
            report_effect("row", "tx.put");
        }
        let reply = match attempt.group.clone().filter(|_| !is_unreachable) {
            Some(group) => {
                self.send(&group, &attempt, commits).await.map(|reply| (reply, Some(group)))
            }
            None => Ok((Reply::Done(0, 0), None)),
        };
        if let Some(outbox) =
            attempt.outbox.take().filter(|_| matches!(reply, Ok((Reply::Done(..), _)) | Err(_)))
        {
            Arc::clone(&outbox.group).outboxes.wake(outbox);
        }
        let is_unknown = |error: &TableError| error.outcome() == Outcome::Unknown;
        match reply
            .inspect_err(|error| count(if is_unknown(error) { "unknown" } else { "not_done" }))?
        {
            (Reply::Done(revision, changed), _) => {
                count(if is_ok && failure.is_none() { "done" } else { "not_done" });
                failure.map_or(Ok(Some((revision, changed))), Err)
            }
            (Reply::Conflict(conflict), Some(group)) => {
                self.turn = attempt.turn.take();
                self.prepare_retry(&group, conflict).await;
                Ok(None)
            }
            _ => Err(TableError::unreadable()),
        }
    }

    async fn send(
        &mut self,
        group: &Group,
        attempt: &Attempt,
        commits: bool,
    ) -> Result<Reply, TableError> {
        // The attempt may have used the id of a lost table, which another table can have by now.
        if group.handles.checked() != attempt.recovery {
            return Ok(Reply::Conflict(Conflict { ticket: self.ticket, ..Conflict::default() }));
        }
        let revision =
            |row: &Option<Bytes>| row.as_ref().map_or(0, |row| Header::split(row).0.revision);
        let rows = attempt.reads.iter().map(|(key, (row, _))| (&key[..], revision(row))).collect();
        let checks = Checks { rows, ranges: attempt.ranges.clone() };
        let claims = self.conflicts >= CONFLICTS_BEFORE_CLAIM;
        if !commits && !self.has_reservation {
            if attempt.requests <= usize::from(attempt.starts_fresh) {
                return Ok(Reply::Done(0, 0));
            } else if !claims {
                return match Box::pin(group.ask(&Question::Validate(checks), Freshness::LATEST))
                    .await?
                {
                    Answer::Valid(true) => Ok(Reply::Done(0, 0)),
                    _ => Ok(Reply::Conflict(Conflict::default())),
                };
            }
        }
        let writes = attempt.writes.iter().filter(|_| commits).map(|(key, put)| {
            (
                &key[..],
                put.as_ref().map(|it| Put {
                    json: &it.json[..],
                    version: it.version,
                    is_version_assumed: it.is_version_assumed,
                    ttl: it.ttl,
                }),
            )
        });
        let claim = claims.then(|| attempt.claim(self.attempt_began.elapsed() * 4 + CLAIM_MARGIN));
        self.has_reservation = claims;
        let command = encode(&Command::Commit(Commit {
            checks,
            writes: writes.collect(),
            ticket: self.ticket,
            claim,
        }));
        group.send(command).await.map_err(|error| if commits { error } else { not_done(error) })
    }

    async fn prepare_retry(
        &mut self,
        group: &Group,
        Conflict { ticket, key, is_reserved }: Conflict,
    ) {
        metrics::counter!("purlin_tables_conflicts_total").increment(1);
        (self.conflicts, self.ticket) = (self.conflicts + 1, ticket);
        if is_reserved {
            sleep(self.backoff.advance()).await;
        }
        // The holder of a reservation must not queue behind a transaction that its reservation blocks.
        if !key.is_empty()
            && !self.has_reservation
            && self.turn.as_ref().is_none_or(|turn| turn.key != key)
        {
            self.turn = None;
            self.turn = Arc::clone(&group.turns).take(key.to_vec()).await;
        }
    }
}

impl Attempt {
    /// Names the rows that this attempt has used, or their tables if there are many.
    fn claim(&self, lasts: Duration) -> Claim {
        let keys = BTreeSet::from_iter(self.reads.keys().chain(self.writes.keys()));
        let mut prefixes =
            BTreeSet::from_iter(self.ranges.iter().map(|it| rows_prefix(it.select.table).to_vec()));
        let are_few = keys.len() + prefixes.len() <= Claim::PREFIXES_MAX;
        prefixes.extend(
            keys.into_iter()
                .map(|key| key[..if are_few { key.len() } else { PREFIX_BYTES }].to_vec()),
        );
        let for_ms = u64::try_from(lasts.as_millis()).unwrap_or(u64::MAX);
        Claim {
            prefixes: prefixes.into_iter().take(Claim::PREFIXES_MAX).map(Bytes::from).collect(),
            for_ms,
        }
    }
}
