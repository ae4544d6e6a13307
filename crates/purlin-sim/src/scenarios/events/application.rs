//! The clients, the follower and the projection that the nodes run.

use purlin::{
    Node,
    events::{
        Event, EventError, EventType, Expected, HandlerError, NewEvent, Projection, Query,
        Subscription, Tx,
    },
};
use purlin_core::Outcome;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::history::{AppendOutcome, Guard, SharedHistory, Stored, StoredEvent};
use crate::{ms, secs};

/// The key of the read model that all lanes change.
pub(super) const TOTAL: &str = "total";
/// The number of hosts that follow and project. More would only make a seed more expensive.
const READERS: usize = 2;
/// Makes a few appends exceed `raft.checkpoint_bytes`.
const PADDING_BYTES: usize = 200;
/// Two events of this size exceed `raft.snapshot_every_bytes` and one chunk of a transfer.
const LARGE_BYTES: usize = 530_000;

#[purlin::event]
#[derive(Debug, Serialize, Deserialize)]
struct Added {
    append: usize,
    part: usize,
    padding: String,
}

fn stored(event: &Event) -> StoredEvent {
    let Added { append, part, padding } = event.decode().expect("the scenario wrote the event");
    assert_eq!(padding, "x".repeat(PADDING_BYTES), "the data of {event:?} has changed");
    StoredEvent { position: event.position(), version: event.version(), append, part }
}

pub(super) fn stream_name(stream: usize) -> String {
    format!("stream-{stream}")
}

/// Adds an event to a value that depends on the order of the events.
pub(super) fn fold(value: u64, position: u64) -> u64 {
    value.wrapping_mul(31).wrapping_add(position)
}

struct Folds;

impl Projection for Folds {
    const NAME: &'static str = "folds";
    const TYPES: &'static [&'static str] = &[Added::NAME];
    type Tx = Tx;

    fn options(subscription: Subscription) -> Subscription {
        // Most faults outlast such a claim.
        subscription.lanes(2).ack_within(secs(1))
    }

    async fn apply(&self, tx: &mut Tx, event: &Event) -> Result<(), HandlerError> {
        let stream = event.stream().unwrap_or_default();
        let (value, total) = (tx.get(stream).await?, tx.get::<u64>(TOTAL).await?);
        tx.put(stream, &fold(value.unwrap_or(0), event.position()))?;
        Ok(tx.put(TOTAL, &(total.unwrap_or(0) + 1))?)
    }
}

/// Opens the scope on the host with the number `host`, and follows and projects it.
pub(super) async fn serve(node: Node, history: SharedHistory, host: usize) {
    let scope = node.event_store().default_scope();
    if host >= READERS {
        return;
    }
    let follower = {
        let followers = &mut history.lock().followers;
        followers.push((host, Vec::new()));
        followers.len() - 1
    };
    let project = async {
        while scope.project(Folds).await.is_err() {
            sleep(ms(300)).await;
        }
    };
    let follow = async {
        let mut follow = scope.follow(Query::of::<Added>(), 0);
        loop {
            match follow.next_page().await {
                Ok(page) => history.lock().followers[follower].1.extend(page.iter().map(stored)),
                Err(_) => sleep(ms(300)).await,
            }
        }
    };
    tokio::join!(project, follow);
}

/// Waits until the scope answers.
pub(super) async fn open(node: Node) -> Result<(), EventError> {
    node.event_store().default_scope().info().await.map(drop)
}

/// Sends the append `number`. With ids, it is sent twice, whatever the first outcome is.
pub(super) async fn append(node: Node, history: SharedHistory, number: usize) {
    let scope = node.event_store().default_scope();
    let request = history.lock().appends[number].request;
    let (stream, tag) = (stream_name(request.stream), format!("tag:{}", request.tag));
    let event = |part| {
        let padding = "x".repeat(PADDING_BYTES);
        let event = NewEvent::of(&Added { append: number, part, padding }).tag(&tag);
        if request.has_ids { event.id(format!("{number}.{part}")) } else { event }
    };
    for attempt in 0..=usize::from(request.has_ids) {
        let events: Vec<_> = (0..request.count).map(event).collect();
        let append = match request.guard {
            Guard::None => scope.append_to(&stream, Expected::Any, events),
            Guard::Version(version) => scope.append_to(&stream, version, events),
            Guard::NoTagAfter(position) => {
                scope.append_to(&stream, Expected::Any, events).unless(Query::tag(&tag), position)
            }
        };
        history.lock().appends[number].tries.push(AppendOutcome::Unknown);
        let outcome = match append.await {
            Ok(appended) => AppendOutcome::Done(appended),
            Err(EventError::Conflict(conflict)) => AppendOutcome::Conflict(conflict),
            Err(error) if error.outcome() == Outcome::Unknown => AppendOutcome::Unknown,
            Err(_) => AppendOutcome::NotDone,
        };
        history.lock().appends[number].tries[attempt] = outcome;
    }
}

/// Adds enough bytes to the log for a purge. If they are stored, a transfer has several chunks.
pub(super) async fn fill_log(node: Node, is_stored: bool) {
    let scope = node.event_store().default_scope();
    let expected = if is_stored { Expected::Any } else { Expected::Exists };
    for _ in 0..2 {
        // After a failure, the run only covers less.
        drop(
            scope.append_to("large", expected, NewEvent::new("Large", vec![1; LARGE_BYTES])).await,
        );
    }
}

/// Reads the events, and the read model once it has them all.
pub(super) async fn read_stored(node: Node) -> Result<Stored, HandlerError> {
    let scope = node.event_store().default_scope();
    let (mut events, mut next, mut head) = (Vec::new(), Some(0), 0);
    while let Some(after) = next {
        let page = scope.read(Query::of::<Added>()).after(after).await?;
        events.extend(page.events.iter().map(stored));
        (next, head) = (page.next, page.position);
    }
    if !scope.seen_by::<Folds>(head, secs(10)).await {
        return Err(format!("the projection is behind: {:?}", scope.subscriptions().await).into());
    }
    let read_model = scope.read_model::<Folds>().list("", None, 100).await?.into_iter().collect();
    match scope.info().await?.head == head {
        true => Ok(Stored { events, read_model }),
        false => Err("events are still being stored".into()),
    }
}
