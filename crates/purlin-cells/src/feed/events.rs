//! Copies an event scope into the scope `SCOPE.from-CELL` of another cell, with its positions and ids.
//!
//! The head of the copy is the cursor, so each event is stored exactly once.

use minicbor::{Decode, Encode, bytes::ByteVec};
use purlin_core::WallTime;
use purlin_events::{Event, EventError, EventStore, EventsCapability, NewEvent, Query};
use tokio::time::{sleep, timeout};

use super::{Limits, service};
use crate::{CellError, gateway::Gateway, wire};

#[derive(Debug, Encode, Decode)]
struct Carried {
    #[n(0)]
    position: u64,
    #[n(1)]
    id: String,
    #[n(2)]
    kind: String,
    #[n(3)]
    schema: u32,
    /// The stream, and the event's version in it.
    #[n(4)]
    stream: Option<(String, u64)>,
    #[n(5)]
    tags: Vec<String>,
    /// `None` if the subject was forgotten.
    #[n(6)]
    data: Option<ByteVec>,
    #[n(7)]
    at_ms: u64,
    /// The causation, correlation, metadata, subject and trace.
    #[n(8)]
    texts: [Option<String>; 5],
}

impl Carried {
    fn of(event: &Event) -> Self {
        let [causation, correlation, metadata, subject] =
            [event.causation(), event.correlation(), event.metadata(), event.subject()]
                .map(|it| it.map(String::from));
        Self {
            position: event.position(),
            id: event.id().into_owned(),
            kind: event.kind().to_owned(),
            schema: event.schema(),
            stream: event.stream().map(|stream| (stream.to_owned(), event.version())),
            tags: event.tags().map(String::from).collect(),
            data: (!event.is_forgotten()).then(|| event.data().to_vec().into()),
            at_ms: event.at().as_millis(),
            texts: [
                causation,
                correlation,
                metadata,
                subject,
                event.trace().map(|it| it.to_string()),
            ],
        }
    }

    fn into_event(self) -> NewEvent {
        let ([causation, correlation, metadata, subject, trace], is_forgotten) =
            (self.texts, self.data.is_none());
        let (stream, version) = self.stream.unzip();
        let event = NewEvent::new(self.kind, self.data.map(Vec::from).unwrap_or_default());
        let event = self.tags.iter().fold(event.id(self.id).schema(self.schema), NewEvent::tag);
        let event = stream.into_iter().fold(event, NewEvent::stream);
        let event = causation.into_iter().fold(event, NewEvent::causation);
        let event = correlation.into_iter().fold(event, NewEvent::correlation);
        let event = metadata.into_iter().fold(event, NewEvent::metadata);
        let event = subject.into_iter().fold(event, NewEvent::subject);
        let event = trace.and_then(|it| it.parse().ok()).into_iter().fold(event, NewEvent::trace);
        let event = event
            .imported_at(WallTime::from_millis(self.at_ms))
            .imported_from(self.position, version);
        if is_forgotten { event.imported_forgotten() } else { event }
    }
}

fn store(gateway: &Gateway) -> Result<EventStore, CellError> {
    service::<EventsCapability, _>(gateway, |events| events.store().clone())
}

fn failed(error: EventError) -> CellError {
    CellError::unavailable(error)
}

pub(super) async fn answer(
    gateway: &Gateway,
    name: &str,
    ask: &[u8],
    limits: Limits,
) -> Result<(ByteVec, u64), CellError> {
    let (last, mut page, mut bytes) = (wire::decode::<Option<(u64, String)>>(ask)?, Vec::new(), 0);
    let Some(scope) = store(gateway)?.existing(name).await.map_err(failed)? else {
        sleep(limits.wait / 4).await;
        return Ok((wire::encode(&page), 0));
    };
    let after = last.as_ref().map_or(0, |(position, _)| *position);
    let mut follow = scope.follow(Query::all(), after);
    let is_lost = match follow.check().await {
        Err(EventError::HistoryChanged { .. }) => true,
        checked => checked.map(|()| false).map_err(failed)?,
    };
    // The event may have been deleted here, but it cannot have another id.
    if let Some((_, id)) = last.filter(|(_, id)| !id.is_empty())
        && (is_lost || scope.event_at(after).await.map_err(failed)?.is_some_and(|it| it.id() != id))
    {
        return Err(CellError::Invalid(format!(
            "the copy of {name} has an event at position {after} that its source lacks: the source was \
             restored or recovered, so begin a new copy with `purlin cells export events:{name} --copied-as NAME`"
        )));
    }
    for event in
        timeout(limits.wait, follow.next_page()).await.unwrap_or(Ok(Vec::new())).map_err(failed)?
    {
        let carried = Carried::of(&event);
        let size = wire::encode(&carried).len();
        if bytes >= limits.bytes_max {
            break;
        }
        bytes += size;
        page.push(carried);
    }
    let sent = page.last().map_or(after, |it| it.position);
    let next = scope.read(Query::all()).after(sent).limit(1).await.map_err(failed)?;
    let head = if next.events.is_empty() { sent } else { scope.info().await.map_err(failed)?.head };
    let behind = scope.distance(sent, head).await.map_err(failed)?;
    Ok((wire::encode(&page), behind))
}

#[derive(Debug)]
pub(super) struct Sink {
    store: EventStore,
    mirror: String,
    /// The position and id of the copy's last event. The outer `None` means that they must be read.
    last: Option<Option<(u64, String)>>,
}

impl Sink {
    pub(super) fn new(gateway: &Gateway, mirror: String) -> Result<Self, CellError> {
        Ok(Self { store: store(gateway)?, mirror, last: None })
    }

    pub(super) async fn ask(&mut self) -> Result<ByteVec, CellError> {
        if self.last.is_none() {
            self.last = Some(Box::pin(self.read_last()).await.map_err(failed)?);
        }
        Ok(wire::encode(&self.last.clone().flatten()))
    }

    async fn read_last(&self) -> Result<Option<(u64, String)>, EventError> {
        let Some(scope) = self.store.existing(&self.mirror).await? else { return Ok(None) };
        let head = scope.info().await?.head;
        let event = if head == 0 { None } else { scope.event_at(head).await? };
        Ok(Some((head, event.map(|it| it.id().into_owned()).unwrap_or_default())))
    }

    pub(super) async fn apply(&mut self, body: &[u8]) -> Result<(), CellError> {
        let page: Vec<Carried> = wire::decode(body)?;
        // A recovery may have shortened the copy since the request, so that the page would leave a hole.
        let stored = Some(Box::pin(self.read_last()).await.map_err(failed)?);
        if std::mem::replace(&mut self.last, stored) != self.last {
            return Ok(());
        }
        let Some(last) = page.last().map(|it| (it.position, it.id.clone())) else { return Ok(()) };
        let events = page.into_iter().map(Carried::into_event).collect();
        self.store.scope(&self.mirror).map_err(failed)?.import(events).await.map_err(failed)?;
        self.last = Some(Some(last));
        Ok(())
    }
}
