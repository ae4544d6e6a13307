//! Serves all waits of a node with one long poll.

use std::time::Duration;

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use purlin_core::Advice;
use purlin_work_engine::{JobId, JobView, Query, QueryResult, RefusalKind};
use tokio::{
    sync::{Notify, oneshot},
    time::sleep,
};

use crate::{Work, WorkError};

const WAITERS_MAX: usize = 10_000;
const POLL: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(50);

type Ended = Result<Box<JobView>, WorkError>;

#[derive(Default)]
pub(crate) struct Waiters {
    waiting: Mutex<Vec<(JobId, oneshot::Sender<Ended>)>>,
    added: Notify,
}

impl Waiters {
    pub(crate) async fn ended(&self, id: JobId) -> Ended {
        let (sender, receiver) = oneshot::channel();
        {
            let mut waiting = self.waiting.lock();
            if waiting.len() >= WAITERS_MAX {
                // The next round removes abandoned waits.
                self.added.notify_one();
                return Err(WorkError::Overloaded);
            }
            waiting.push((id, sender));
        }
        self.added.notify_one();
        receiver.await.unwrap_or(Err(WorkError::Stopped))
    }

    /// A new wait interrupts the poll, and is first checked by a query. Nothing interrupts that
    /// query, so a stream of new waits cannot starve the old. The query is also linearizable,
    /// whereas a poll may miss a job that another node has just enqueued.
    pub(crate) async fn serve(&self, work: &Work) {
        let mut must_query = true;
        loop {
            must_query |= self.added.notified().now_or_never().is_some();
            let ids = self.ids();
            let asked = ids.len();
            let answer = if must_query && asked > 0 {
                work.query(Query::Ended(ids)).await
            } else {
                tokio::select! {
                    biased;
                    answer = work.poll(Query::Ended(ids), POLL), if asked > 0 => answer,
                    () = self.added.notified() => {
                        must_query = true;
                        continue;
                    }
                }
            };
            must_query = !self.deliver(asked, answer, must_query);
            if must_query {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    fn ids(&self) -> Vec<JobId> {
        let mut waiting = self.waiting.lock();
        waiting.retain(|(_, sender)| !sender.is_closed());
        waiting.iter().map(|&(id, _)| id).collect()
    }

    /// Answers the first `asked` waits. A later wait may follow a retry that the answer predates.
    /// Returns whether the answer was conclusive.
    fn deliver(
        &self,
        asked: usize,
        answer: Result<QueryResult, WorkError>,
        linearizable: bool,
    ) -> bool {
        let mut waiting = self.waiting.lock();
        let mut results = std::collections::BTreeMap::new();
        let conclusive = match answer {
            Ok(QueryResult::Ended { jobs, missing }) => {
                results.extend(jobs.into_iter().map(|job| (job.id, Ok(Box::new(job)))));
                for &id in missing.iter().filter(|_| linearizable) {
                    let text = format!("job {id} does not exist: retention may have removed it");
                    results.insert(id, Err(RefusalKind::NotFound.with(text).into()));
                }
                linearizable || missing.is_empty()
            }
            Err(error)
                if error.advice() != Advice::Retry
                    && error.advice() != Advice::SameRequestIdOnly =>
            {
                results.extend(waiting.iter().map(|&(id, _)| (id, Err(error.clone()))));
                false
            }
            _ => false,
        };
        for (id, sender) in waiting.extract_if(..asked, |(id, _)| results.contains_key(id)) {
            sender.send(results[&id].clone()).ok();
        }
        conclusive
    }
}
