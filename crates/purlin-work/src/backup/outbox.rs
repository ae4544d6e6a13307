//! The rows of `purlin_outbox` that are committed at a cut, and are not jobs yet.
//!
//! A page is [`Rows`] in CBOR: format 2 of the pages of jobs. A restore enqueues them under the request keys that a
//! reader of that outbox uses, so the new cluster needs no outbox, and adds no second job if it has the same one.

use purlin_host::{BackupError, Page};
use purlin_work_engine::{Command, NewJob, RefusalKind, Reply};

use crate::store::{Store, StoreError};

pub(crate) const PART: &str = "jobs/outbox";
pub(crate) const FORMAT: u32 = 2;

/// A row's id, its time of creation, the number of its import or 0, and its job.
pub(crate) type Row = (u64, i64, u64, NewJob);
/// The name of the outbox, the number of the store's last import from it, and some rows.
pub(crate) type Rows = (String, u64, Vec<Row>);

pub(super) fn decode(page: &Page) -> Option<Rows> {
    minicbor::decode(&page.bytes).ok().filter(|_| page.version == FORMAT)
}

pub(super) async fn restore(
    store: &dyn Store,
    (source, saved, rows): Rows,
) -> Result<(), BackupError> {
    let unavailable = |error: StoreError| BackupError::Unavailable(error.to_string());
    // Its number is below all others, so this only repeats the reply to the last import.
    let repeat = Command::Import { source: source.clone(), sequence: 1, jobs: Vec::new() };
    let reply = store.execute(&[repeat]).await.map_err(unavailable)?.pop();
    let Some(Reply::Imported { sequence: last, refused }) = reply else {
        return Err(BackupError::Refused("the job store has too many outboxes".to_owned()));
    };
    // This store has read on after the backup, and its imports have no request keys.
    if store.name() == "postgres" && last > saved.max(1) {
        return Ok(());
    }
    let waits = |(id, _, import, _): &Row| {
        *import == 0 || *import > saved || (*import == last && refused.iter().any(|it| it.0 == *id))
    };
    let enqueue = |(id, created_at, _, job): Row| Command::Enqueue {
        request: format!("{source}/{id}/{created_at}"),
        jobs: vec![job],
    };
    let commands = Vec::from_iter(rows.into_iter().filter(waits).map(enqueue));
    if commands.is_empty() {
        return Ok(());
    }
    for reply in store.execute(&commands).await.map_err(unavailable)? {
        match reply.into_result() {
            Err(refusal) if refusal.kind == RefusalKind::Full => {
                return Err(BackupError::Refused(refusal.message));
            }
            // The original store has refused it too.
            Err(refusal) => tracing::warn!(why = refusal.message, "a row of the outbox is invalid"),
            Ok(_) => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use purlin_work_engine::{Query, QueryResult};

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
            restore(&**work.store(), ("o".to_owned(), 7, rows.clone())).await.unwrap();
        }
        let status = work.query(Query::Status).await.unwrap();
        assert!(matches!(status, QueryResult::Status(it) if it.jobs == 3));
    }
}
