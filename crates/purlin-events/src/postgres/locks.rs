//! The advisory locks with which conflicting writers exclude each other until they commit.
//!
//! An append holds a shared lock on each term of its events. A condition holds an exclusive lock on a
//! term that each matching event must have. So a matching event is either visible to the check, or gets
//! its position after the commit. Every writer locks in the order of the keys, which prevents deadlocks.

use std::collections::BTreeMap;

use purlin_core::Fnv1a;

use super::{Postgres, number, pool::Session};
use crate::{
    append::AppendCommand,
    backend::Commit,
    event::body::{Body, Field},
    query::Alternative,
};

/// The server reserves 64 locks for each connection by default, and tables need some of them.
const LOCKS_MAX: usize = 48;

/// The keys derive from these numbers, so all releases must agree on them.
#[derive(Clone, Copy)]
enum Term {
    AllEvents = 0,
    Stream = 1,
    Id = 2,
    Type = 3,
    Tag = 4,
    Causation = 5,
    Correlation = 6,
    AllRecords = 7,
    Record = 8,
}

/// Whether the lock of each key is exclusive.
#[derive(Debug, Default)]
pub(super) struct Locks(BTreeMap<i32, bool>);

impl Locks {
    /// Excludes every other writer of the scope's events.
    pub(super) fn of_scope() -> Self {
        let mut locks = Self::default();
        locks.exclude(Term::AllEvents, "");
        locks
    }

    pub(super) fn of_stream(stream: &str) -> Self {
        let mut locks = Self::default();
        locks.exclude(Term::Stream, stream);
        locks.within(Term::AllEvents)
    }

    pub(super) fn of_append(command: &AppendCommand, bodies: &[Body<&[u8]>]) -> Self {
        let mut locks = Self::default();
        command.streams(bodies).into_iter().for_each(|stream| locks.exclude(Term::Stream, stream));
        command.unless.iter().flat_map(|(query, _)| &query.0).for_each(|it| locks.guard(it));
        for body in bodies {
            body.text(Field::Id).into_iter().for_each(|id| locks.exclude(Term::Id, id));
            body.tags().for_each(|tag| locks.share(Term::Tag, tag));
            for (term, field) in [
                (Term::Type, Field::Kind),
                (Term::Causation, Field::Causation),
                (Term::Correlation, Field::Correlation),
            ] {
                body.text(field).into_iter().for_each(|value| locks.share(term, value));
            }
        }
        locks.within(Term::AllEvents)
    }

    pub(super) fn of_records(commit: &Commit) -> Self {
        let mut locks = Self::default();
        commit.checks.iter().for_each(|(key, _)| locks.share(Term::Record, key));
        commit.writes.iter().for_each(|(key, _)| locks.exclude(Term::Record, key));
        locks.within(Term::AllRecords)
    }

    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    /// Excludes the writers of the events that `alternative` selects.
    fn guard(&mut self, alternative: &Alternative) {
        let Alternative { types, tags, stream, causation, correlation, prefix: _ } = alternative;
        let required = [
            (Term::Stream, stream.as_ref()),
            (Term::Tag, tags.first()),
            (Term::Causation, causation.as_ref()),
            (Term::Correlation, correlation.as_ref()),
        ];
        match required.into_iter().find_map(|(term, value)| Some((term, value?))) {
            Some((term, value)) => self.exclude(term, value),
            None if types.is_empty() => self.exclude(Term::AllEvents, ""),
            None => types.iter().for_each(|kind| self.exclude(Term::Type, kind)),
        }
    }

    /// Adds a shared lock on `whole`, or replaces too many locks with an exclusive one on it.
    fn within(mut self, whole: Term) -> Self {
        self.share(whole, "");
        if self.0.len() > LOCKS_MAX || self.0[&key(whole, "")] {
            self.0.clear();
            self.exclude(whole, "");
        }
        self
    }

    fn share(&mut self, term: Term, value: &str) {
        self.0.entry(key(term, value)).or_insert(false);
    }

    fn exclude(&mut self, term: Term, value: &str) {
        self.0.insert(key(term, value), true);
    }
}

/// A collision only makes a writer wait.
fn key(term: Term, value: &str) -> i32 {
    let [a, b, c, d, ..] =
        Fnv1a::new().update(&[term as u8]).update(value.as_bytes()).finish().to_le_bytes();
    i32::from_le_bytes([a, b, c, d])
}

impl Postgres {
    /// Waits for `locks`, and then returns the server's time in Unix milliseconds.
    pub(super) async fn lock(&self, session: &mut Session<'_>, locks: Locks) -> sqlx::Result<u64> {
        const LOCK: &str = "
            WITH locked AS MATERIALIZED (
                SELECT CASE WHEN is_exclusive THEN pg_advisory_xact_lock($1::regclass::oid::int, key)
                    ELSE pg_advisory_xact_lock_shared($1::regclass::oid::int, key) END
                FROM unnest($2::int[], $3::bool[]) AS wanted (key, is_exclusive))
            SELECT floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint, count(*) FROM locked";
        let (keys, modes): (Vec<i32>, Vec<bool>) = locks.0.into_iter().unzip();
        number(
            &session.row(sqlx::query(LOCK).bind(&self.sequence).bind(keys).bind(modes)).await?,
            0,
        )
    }
}
