//! Resumable streams of numbered events: membership, names, groups, presences and children.
//!
//! Every event has the id `INCARNATION.SEQ`. A client that reconnects sends its last id and receives
//! exactly the later events, or a `gap` if the node no longer retains them. Events are kept only in
//! memory, so an id from another incarnation also produces a `gap`.

use std::{ops::RangeInclusive, sync::Arc};

use axum::{
    http::{HeaderMap, HeaderName},
    response::Response,
};
use purlin::{
    names::{self},
    supervisor::events as children,
};
use purlin_cluster::timeline;
use purlin_core::{Incarnation, event_log::Missed};

use crate::{
    app::App,
    problem::Problem,
    shapes::ReadyReport,
    sse::{Frames, Next, Source},
};

pub(crate) const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// Parses the `Last-Event-ID` header, if there is one. `format` describes valid ids in the error.
pub(crate) fn last_event_id<T>(
    headers: &HeaderMap,
    format: &str,
    parse: impl FnOnce(&str) -> Option<T>,
) -> Result<Option<T>, Problem> {
    let Some(id) = headers.get(LAST_EVENT_ID).filter(|id| !id.is_empty()) else { return Ok(None) };
    let id = id.to_str().unwrap_or("(not text)");
    parse(id).map(Some).ok_or_else(|| {
        let detail = format!("last-event-id must be {format}, not {id:?}");
        Problem::bad_input("last-event-id", id, format, detail)
    })
}

/// Formats the id that [`ResumeFrom::read`] parses.
pub(crate) fn event_id(incarnation: Incarnation, seq: u64) -> String {
    format!("{incarnation}.{seq}")
}

/// The position at which a client's stream starts, derived from its last event id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResumeFrom {
    /// The client sent no id.
    Start,
    /// Resume after this sequence number of the current incarnation.
    After(u64),
    /// The id is from another incarnation, so the stream cannot resume.
    OtherIncarnation,
}

impl ResumeFrom {
    /// Reads the position from the `Last-Event-ID` header.
    pub(crate) fn read(app: &App, headers: &HeaderMap) -> Result<Self, Problem> {
        let parse = |id: &str| Self::parse(id, app.host.id().incarnation);
        Ok(last_event_id(headers, "INCARNATION.SEQ", parse)?.unwrap_or(Self::Start))
    }

    fn parse(id: &str, current: Incarnation) -> Option<Self> {
        let (incarnation, seq) = id.split_once('.')?;
        let (incarnation, seq): (u64, u64) = (incarnation.parse().ok()?, seq.parse().ok()?);
        Some(if incarnation == current.0 { Self::After(seq) } else { Self::OtherIncarnation })
    }

    /// The sequence number to resume after, if the stream can resume.
    pub(crate) fn seq(self) -> Option<u64> {
        match self {
            Self::After(seq) => Some(seq),
            Self::Start | Self::OtherIncarnation => None,
        }
    }
}

/// A reader of numbered events.
pub(crate) trait EventReader: Send + 'static {
    type Event: Send + Sync;

    fn recv(&mut self) -> impl Future<Output = Result<Arc<Self::Event>, Missed>> + Send;
    fn try_recv(&mut self) -> Option<Result<Arc<Self::Event>, Missed>>;
    fn seq(event: &Self::Event) -> u64;
}

macro_rules! event_reader {
    ($reader:ty, $event:ty, $seq:ident) => {
        impl EventReader for $reader {
            type Event = $event;

            fn recv(&mut self) -> impl Future<Output = Result<Arc<$event>, Missed>> + Send {
                self.next()
            }

            fn try_recv(&mut self) -> Option<Result<Arc<$event>, Missed>> {
                self.try_next()
            }

            fn seq(event: &$event) -> u64 {
                event.$seq
            }
        }
    };
}

event_reader!(timeline::Timeline, timeline::TimelineEntry, seq);
event_reader!(names::Watch, names::Event, revision);
event_reader!(children::Events, children::RecordedEvent, revision);

/// Appends an event with the given id to the stream.
pub(crate) type Encode<E> = fn(&mut Frames, &str, &E);

/// Responds with a resumable stream that starts with a `ready` event.
///
/// `revisions` ranges from the revision after which a new client starts to the latest revision.
pub(crate) fn follow<R: EventReader>(
    app: &App,
    headers: &HeaderMap,
    revisions: RangeInclusive<u64>,
    open_after: impl FnOnce(u64) -> R,
    encode: Encode<R::Event>,
) -> Result<Response, Problem> {
    let mut stream = app.open_stream()?;
    let from = ResumeFrom::read(app, headers)?;
    let revision = match from {
        ResumeFrom::After(seq) => seq.min(*revisions.end()),
        ResumeFrom::Start => *revisions.start(),
        ResumeFrom::OtherIncarnation => *revisions.end(),
    };
    let source = Resumable::new(app, from, open_after(revision), encode, &mut stream.frames);
    let id = event_id(source.incarnation, revision);
    stream.frames.json("ready", Some(&id), &ReadyReport { revision });
    Ok(stream.respond(source))
}

/// The source of a resumable stream. It gives each event its id and reports gaps.
pub(crate) struct Resumable<R: EventReader> {
    reader: R,
    incarnation: Incarnation,
    encode: Encode<R::Event>,
    /// Whether the client asked only for retained events, so that older ones are not a gap.
    skips_first_gap: bool,
}

impl Resumable<timeline::Timeline> {
    /// Opens the membership events. A client that cannot resume starts at the oldest retained one.
    pub(crate) fn membership(
        app: &App,
        from: ResumeFrom,
        encode: Encode<timeline::TimelineEntry>,
        frames: &mut Frames,
    ) -> Self {
        let reader = app.host.events_after(from.seq().unwrap_or(0));
        Self {
            skips_first_gap: from.seq().is_none(),
            ..Self::new(app, from, reader, encode, frames)
        }
    }
}

impl<R: EventReader> Resumable<R> {
    fn new(
        app: &App,
        from: ResumeFrom,
        reader: R,
        encode: Encode<R::Event>,
        frames: &mut Frames,
    ) -> Self {
        if from == ResumeFrom::OtherIncarnation {
            frames.gap("restarted", None);
        }
        Self { reader, incarnation: app.host.id().incarnation, encode, skips_first_gap: false }
    }

    /// Appends the events that are available now, up to one chunk.
    pub(crate) fn write_available(&mut self, frames: &mut Frames) {
        while !frames.is_full()
            && let Some(next) = self.reader.try_recv()
        {
            self.write(frames, next);
        }
    }

    fn write(&mut self, frames: &mut Frames, next: Result<Arc<R::Event>, Missed>) {
        let skips_gap = std::mem::take(&mut self.skips_first_gap);
        match next {
            Ok(event) => (self.encode)(frames, &event_id(self.incarnation, R::seq(&event)), &event),
            Err(_) if skips_gap => {}
            Err(missed) => frames.gap("forgotten", Some(missed.last - missed.first + 1)),
        }
    }
}

impl<R: EventReader> Source for Resumable<R> {
    async fn fill(&mut self, frames: &mut Frames) -> Next {
        let next = self.reader.recv().await;
        self.write(frames, next);
        self.write_available(frames);
        Next::More
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_id_of_the_current_incarnation_resumes() {
        let parse = |id| ResumeFrom::parse(id, Incarnation(9));
        assert_eq!(parse("9.3"), Some(ResumeFrom::After(3)));
        assert_eq!(parse("8.77"), Some(ResumeFrom::OtherIncarnation));
        for junk in ["", "9", "9.", ".1", "x.y", "9.1.1", "-9.1", "9 .1"] {
            assert_eq!(parse(junk), None, "{junk:?}");
        }
    }
}
