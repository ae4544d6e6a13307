//! Merges the small commands of one node into few log entries, which saves most of Raft's work.
//!
//! A command is sent at once unless others are in flight. It then waits at most [`WAIT_MAX`].

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use purlin_consensus::{Group, OnDisk};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep_until},
};
use tracing::{Instrument as _, Span};

use super::{Merging, REQUEST_TIMEOUT, convert};
use crate::StoreError;

/// The number of entries in flight at which further commands wait.
const IN_FLIGHT: usize = 2;
const WAIT_MAX: Duration = Duration::from_millis(5);
/// These keep an entry within 1 MiB, and its reply within the size that a session remembers.
const COMMANDS_MAX: usize = 128;
const COMMAND_BYTES_MAX: usize = 8 << 10;

/// The index of the command's entry, and its encoded reply.
type Done = Result<(u64, Bytes), StoreError>;

#[derive(Debug)]
pub(super) struct Merger(mpsc::Sender<Waiting>);

struct Waiting {
    /// The last recovery that was known when the command was made.
    recovery: u64,
    command: Vec<u8>,
    since: Instant,
    span: Span,
    done: oneshot::Sender<Done>,
}

impl Merger {
    /// Also returns the task that sends the commands.
    pub(super) fn new<M: Merging>(group: Group<OnDisk<M>>) -> (Self, impl Future<Output = ()>) {
        let (sender, queue) = mpsc::channel(8 * COMMANDS_MAX);
        (Self(sender), run(group, queue))
    }

    pub(super) async fn execute<M: Merging>(
        &self,
        group: &Group<OnDisk<M>>,
        recovery: u64,
        command: Vec<u8>,
    ) -> Done {
        let since = Instant::now();
        if command.len() > COMMAND_BYTES_MAX {
            return Box::pin(send(group, recovery, command, since)).await;
        }
        let (done, reply) = oneshot::channel();
        let waiting = Waiting { recovery, command, since, span: Span::current(), done };
        self.0.send(waiting).await.map_err(|_stopped| StoreError::Closed)?;
        reply.await.map_err(|_stopped| StoreError::Unknown("the node has stopped".to_owned()))?
    }
}

async fn run<M: Merging>(group: Group<OnDisk<M>>, mut queue: mpsc::Receiver<Waiting>) {
    let (mut in_flight, mut waiting) = (FuturesUnordered::new(), Vec::<Waiting>::new());
    loop {
        let (due, free) =
            (waiting.first().map(|it| it.since + WAIT_MAX), COMMANDS_MAX - waiting.len());
        let is_due = tokio::select! {
            biased;
            Some(()) = in_flight.next() => false,
            1.. = queue.recv_many(&mut waiting, free) => false,
            Some(()) = async { sleep_until(due?).await; Some(()) } => true,
            else => return,
        };
        if is_due || in_flight.len() < IN_FLIGHT || waiting.len() == COMMANDS_MAX {
            waiting.retain(|it| !it.done.is_closed());
            if let Some(span) = waiting.first().map(|it| it.span.clone()) {
                in_flight.push(send_all(&group, std::mem::take(&mut waiting)).instrument(span));
            }
        }
    }
}

async fn send<M: Merging>(
    group: &Group<OnDisk<M>>,
    recovery: u64,
    command: Vec<u8>,
    since: Instant,
) -> Done {
    let within = REQUEST_TIMEOUT.saturating_sub(since.elapsed());
    let done = group.command_after(recovery, &command.into(), within).await.map_err(convert)?;
    Ok((done.index, Vec::from(done.reply).into()))
}

async fn send_all<M: Merging>(group: &Group<OnDisk<M>>, all: Vec<Waiting>) {
    let (since, recovery) = (all[0].since, all.iter().map(|it| it.recovery).min().unwrap_or(0));
    let (mut commands, callers): (Vec<_>, Vec<_>) =
        all.into_iter().map(|it| (it.command, it.done)).unzip();
    let is_merged = commands.len() > 1;
    let command = match is_merged {
        true => M::merge(commands.into_iter().map(Bytes::from).collect()),
        false => commands.remove(0),
    };
    let done = send(group, recovery, command, since).await;
    let replies = match &done {
        Ok((_, reply)) if is_merged => M::split(reply).unwrap_or_default(),
        _ => Vec::new(),
    };
    for (at, caller) in callers.into_iter().enumerate() {
        // Without a reply of its own, a caller gets that of the entry, which is an error.
        let own = |(index, whole): (u64, Bytes)| {
            (index, whole.slice_ref(replies.get(at).unwrap_or(&&whole[..])))
        };
        drop(caller.send(done.clone().map(own)));
    }
}
