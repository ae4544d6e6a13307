//! The rows of `purlin_outbox` that are committed at a cut, and are not jobs yet.
//!
//! A page is [`Rows`] in CBOR: format 2 of the pages of jobs. A restore enqueues them under the request keys that a
//! reader of that outbox uses, so the new cluster needs no outbox, and adds no second job if it has the same one.

use std::time::Duration;

use purlin_host::{BackupError, Page, cut::Source};
use purlin_work_engine::{Command, NewJob, Query, QueryResult, QueueChange, Reply};
use tokio::time::{Instant, sleep};

use crate::{
    Work,
    store::{Store, StoreError, pinned},
};

pub(crate) const PART: &str = "jobs/outbox";
pub(crate) const FORMAT: u32 = 2;
/// Begins the refusal of single rows. The other rows of the page are restored, and so can the later pages be.
pub const ROWS_REFUSED: &str = "some rows of the outbox are refused";
/// An outbox that has had no reader for this long counts as retired.
pub(crate) const RETIRED_AFTER_MS: u64 = 7 * 24 * 3_600_000;
/// A reader reports to the store every five seconds.
const REPORT_WITHIN: Duration = Duration::from_secs(7);

/// A row's id, its time of creation, the number of the import that has enqueued it or 0, and its job.
pub(crate) type Row = (u64, i64, u64, NewJob);
/// The name of the outbox, the number of the store's last import from it, the history of both, and some rows.
pub(crate) type Rows = (String, u64, Option<u64>, Vec<Row>);

pub(super) fn decode(page: &Page) -> Option<Rows> {
    minicbor::decode(&page.bytes).ok().filter(|_| page.version == FORMAT)
}

/// Makes the backup partial if an outbox has lost its reader. Call it if this node has no outbox, and so no alive member has.
pub(super) async fn check_readers(work: &Work, source: &Source) -> Result<(), BackupError> {
    let Some(cut) = source.cut.as_deref().filter(|_| source.selection.has(PART)) else {
        return Ok(());
    };
    let Ok(QueryResult::Outboxes(mut all)) = pinned::query(cut, &Query::Outboxes).await else {
        return Ok(());
    };
    let now_ms = work.clock().wall().as_millis();
    all.retain(|it| it.read_at.is_some_and(|at| now_ms.saturating_sub(at) < RETIRED_AFTER_MS));
    // The application may read an outbox itself, which no backup can then reach.
    let deadline = Instant::now() + REPORT_WITHIN;
    while !all.is_empty() && Instant::now() < deadline {
        sleep(REPORT_WITHIN / 20).await;
        if let Ok(QueryResult::Outboxes(now)) = work.store().query(&Query::Outboxes).await {
            all.retain(|it| now.contains(it));
        }
    }
    let why = "no running node has the URL of an outbox: start one with work.outbox_url_file";
    match all.is_empty() {
        true => Ok(()),
        false => source.omit([PART.to_owned()], BackupError::Unavailable(why.to_owned())),
    }
}

pub(super) fn unavailable(error: StoreError) -> BackupError {
    BackupError::Unavailable(error.to_string())
}

/// `history` is the present history of the store and its outbox.
pub(super) async fn restore(
    store: &dyn Store,
    (source, saved, saved_history, rows): Rows,
    history: Option<u64>,
) -> Result<(), BackupError> {
    // Its number is below all others, so this only repeats the reply to the last import.
    let repeat = Command::Import { source: source.clone(), sequence: 1, jobs: Vec::new() };
    let reply = store.execute(&[repeat]).await.map_err(unavailable)?.pop();
    let Some(Reply::Imported { sequence: last, .. }) = reply else {
        return Err(BackupError::Refused("the job store has too many outboxes".to_owned()));
    };
    // The same store has read on in the same outbox, so each row is a job or still there.
    if history.is_some() && history == saved_history && last > saved.max(1) {
        return Ok(());
    }
    let waits = |(_, _, import, _): &Row| *import == 0 || *import > saved;
    let enqueue = |(id, created_at, _, job): Row| Command::Enqueue {
        request: Command::request_of_row(&source, id, created_at),
        jobs: vec![job],
    };
    let (ids, commands): (Vec<_>, Vec<_>) =
        rows.into_iter().filter(waits).map(|row| (row.0, enqueue(row))).unzip();
    if commands.is_empty() {
        return Ok(());
    }
    let commands = despite_drains(store, commands).await.map_err(unavailable)?;
    let replies = store.execute(&commands).await.map_err(unavailable)?;
    let of_rows = commands.iter().zip(replies).filter(|it| matches!(it.0, Command::Enqueue { .. }));
    let refusals = of_rows.zip(ids).filter_map(|((_, it), id)| Some((id, it.into_result().err()?)));
    match &Vec::from_iter(refusals)[..] {
        [] => Ok(()),
        all @ [(id, first), ..] => Err(BackupError::Refused(format!(
            "{ROWS_REFUSED} ({} or more), such as row {id}: {}. If that cannot be mended, \
             `purlin restore --abandon` loses only those rows",
            all.len(),
            first.message
        ))),
    }
}

/// Returns a batch in which the draining queues accept `enqueues`. The restored rows have no outbox to wait in.
async fn despite_drains(
    store: &dyn Store,
    enqueues: Vec<Command>,
) -> Result<Vec<Command>, StoreError> {
    let QueryResult::Queues(mut queues) = store.query(&Query::Queues).await? else {
        return Ok(enqueues);
    };
    queues.retain(|it| it.settings.draining);
    let each = |change: QueueChange| {
        queues.iter().map(move |queue| {
            let pause = queue.settings.paused_at.map(|_| QueueChange::Pause);
            let changes = [change.clone()].into_iter().chain(pause).collect();
            Command::ChangeQueue { queue: queue.name.clone(), changes }
        })
    };
    Ok(each(QueueChange::Resume).chain(enqueues).chain(each(QueueChange::Drain)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestWork;

    #[tokio::test(start_paused = true)]
    async fn each_row_becomes_one_job_whether_or_not_it_was_imported() {
        let work = TestWork::manual();
        let job: NewJob = serde_json::from_str(r#"{"kind": "mail"}"#).unwrap();
        let jobs = vec![(1, job.clone())];
        let import = Command::Import { source: "o".to_owned(), sequence: 7, jobs };
        work.store().execute(&[import]).await.unwrap();
        let rows = Vec::from_iter([(1, 7), (2, 8), (3, 0)].map(|it| (it.0, 0, it.1, job.clone())));
        for _ in 0..2 {
            restore(&**work.store(), ("o".to_owned(), 7, None, rows.clone()), None).await.unwrap();
        }
        let status = work.query(Query::Status).await.unwrap();
        assert!(matches!(status, QueryResult::Status(it) if it.jobs == 3));

        let rows = vec![(4, 0, 0, NewJob { depends_on: vec![99], ..job.clone() }), (5, 0, 0, job)];
        let refused = restore(&**work.store(), ("o".to_owned(), 7, None, rows), None).await;
        assert!(refused.unwrap_err().to_string().contains("row 4: invalid dependency"));
        let status = work.query(Query::Status).await.unwrap();
        assert!(matches!(status, QueryResult::Status(it) if it.jobs == 4));
    }
}
