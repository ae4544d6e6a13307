//! Stores a [`Command::Move`] as a deletion, which every release can apply.
//!
//! A deletion does not compare fingerprints, so this node does. An ended job changes only through a
//! retry. Each batch with a retry has a mark, and the database replaces the deletion with an empty
//! batch if it finds a mark that this node has not applied.

use purlin_work_engine::{Action, Command, JobId, Query, QueryResult, Reply, Selection};

use super::{Inner, Session, bytea};
use crate::store::{StoreError, format};

/// No cron entry has this name. Other data that contains it only delays a move.
const MARK: &str = "\0a job is retried";

/// The lock that `purlin_work_append` takes.
const LOCK: &str =
    "SELECT pg_advisory_xact_lock(hashtext('purlin'), 'purlin_work_log'::regclass::oid::int)";

/// Returns a command without an effect, if `commands` contain a retry.
pub(super) fn mark(commands: &[Command]) -> Option<Command> {
    let is_retry = |it: &Command| matches!(it, Command::Act { action: Action::Retry, .. });
    commands.iter().any(is_retry).then(|| Command::RemoveCron { name: MARK.into() })
}

impl Session {
    pub(super) async fn remove_moved(
        &mut self,
        inner: &Inner,
        moved: &[(JobId, u64)],
    ) -> Result<Vec<Reply>, StoreError> {
        let nothing = || vec![Reply::Changed { count: 0, next: None }];
        let records = Query::Records(moved.iter().map(|(id, _)| *id).collect());
        let (Some(applied), QueryResult::Records { jobs, .. }) =
            (self.applied, inner.replica.query(&records).await?)
        else {
            return Ok(nothing());
        };
        let current = jobs.iter().map(|job| (job.detail.job.id, job.fingerprint));
        let ids = Vec::from_iter(current.filter(|job| moved.contains(job)).map(|(id, _)| id));
        if ids.is_empty() {
            return Ok(nothing());
        }
        let (request, jobs) = (String::new(), Selection::Ids(ids));
        let batch = format::encode(&[Command::Act { request, action: Action::Delete, jobs }])?;
        let append = format!(
            "{LOCK}; SELECT * FROM purlin_work_append(CASE
                WHEN EXISTS (SELECT FROM purlin_work_log WHERE number = {number} AND wall_us = {})
                AND NOT EXISTS (SELECT FROM purlin_work_log
                    WHERE number > {number} AND position({} IN batch) > 0)
                THEN {} ELSE {} END)",
            applied.wall_us,
            bytea(MARK.as_bytes()),
            bytea(&batch),
            bytea(&format::encode(&Vec::<Command>::new())?),
            number = applied.number,
        );
        let replies = self.append(inner, &append, &batch).await?;
        Ok(if replies.is_empty() { nothing() } else { replies })
    }
}
