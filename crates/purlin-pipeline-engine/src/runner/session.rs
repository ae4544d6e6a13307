//! Keeps the source of one node, or of one leased part, connected.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use purlin_core::backoff::Backoff;
use tokio::{
    sync::{Notify, mpsc},
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use super::{Store, attempt::contain};
use crate::{Ack, Acks, BoxFuture, Delivery, Failure, Feed, Notation, Partition, Progress, Source};

const RECONNECT: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(3));
/// The acknowledgements that may wait for a source. Its session is started again if there are more.
const ACKS_MAX: usize = 20_000;

/// What the sessions of a pipeline share.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) pipeline: Arc<str>,
    pub(crate) node: Arc<str>,
    pub(crate) notation: Notation,
    pub(crate) in_flight_max: usize,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) deliveries: mpsc::Sender<(u64, Vec<Delivery>)>,
    /// The shell always reads these, so a source cannot fill the channel.
    pub(crate) notices: mpsc::UnboundedSender<Notice>,
    /// Cancelled after the last acknowledgement of a drain.
    pub(crate) closing: CancellationToken,
    pub(crate) last_id: AtomicU64,
}

impl Link {
    pub(crate) fn next_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }
}

/// One run of a source.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) id: u64,
    pub(crate) link: Arc<Link>,
    pub(crate) part: Option<String>,
    pub(crate) acks: mpsc::Sender<Ack>,
    /// Ends the session.
    pub(crate) restart: Notify,
}

impl Session {
    pub(crate) fn notify(&self, notice: Notice) {
        // The receiver is closed only when the pipeline has stopped.
        drop(self.link.notices.send(notice));
    }
}

/// What a session tells the shell. The numbers are ids of sessions, and then of assignments.
#[derive(Debug)]
pub(crate) enum Notice {
    Opened(Arc<Session>),
    Connected(u64),
    Ended(u64, Option<Failure>),
    Assigned(Partition),
    Progress(u64, Progress),
    Lost(u64, Range<u64>, String),
    Empty(u64, Range<u64>),
    Marked(u64, String),
    Finished(u64, u64),
    Revoked(u64),
}

/// Runs sessions until the pipeline closes.
pub(super) async fn keep_connected(source: Arc<dyn Source>, link: Arc<Link>, part: Option<String>) {
    let mut backoff = RECONNECT;
    loop {
        let lease = match &part {
            Some(part) => link.closing.run_until_cancelled(link.store.lease(part)).await,
            None => Some(Box::pin(std::future::pending()) as BoxFuture<'_, ()>),
        };
        let Some(lease) = lease else { return };
        let (acks, receiver) = mpsc::channel(ACKS_MAX);
        let (id, part, restart) = (link.next_id(), part.clone(), Notify::new());
        let session = Arc::new(Session { id, link: Arc::clone(&link), part, acks, restart });
        session.notify(Notice::Opened(Arc::clone(&session)));
        let (feed, began) = (Feed(Arc::clone(&session)), Instant::now());
        let acks = Acks { receiver, session: Arc::clone(&session) };
        // The lease is released after a failure, because another node may reach the source.
        let failure = tokio::select! {
            biased;
            () = lease => None,
            () = session.restart.notified() => None,
            ended = contain(async { source.run(feed, acks).await }) => ended.err(),
        };
        session.notify(Notice::Ended(id, failure));
        if began.elapsed() > 2 * RECONNECT.max() {
            backoff.reset();
        }
        if link.closing.run_until_cancelled(sleep(backoff.advance())).await.is_none() {
            return;
        }
    }
}
