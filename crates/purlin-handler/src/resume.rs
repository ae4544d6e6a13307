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
use purlin_api::streams::ReadyReport;
use purlin_cluster::timeline;
use purlin_core::{Incarnation, event_log::Missed};

use crate::{
    Context, Problem,
    sse::{Frames, Next, Source},
};

pub const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// Parses the `Last-Event-ID` header, if there is one. `format` describes valid ids in the error.
pub fn last_event_id<T>(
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
#[must_use]
pub fn event_id(incarnation: Incarnation, seq: u64) -> String {
    format!("{incarnation}.{seq}")
}

/// The position at which a client's stream starts, derived from its last event id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResumeFrom {
    /// The client sent no id.
    Start,
    /// Resume after this sequence number of the current incarnation.
    After(u64),
    /// The id is from another incarnation, so the stream cannot resume.
    OtherIncarnation,
}

impl ResumeFrom {
    /// Reads the position from the `Last-Event-ID` header.
    pub fn read(context: &Context, headers: &HeaderMap) -> Result<Self, Problem> {
        let parse = |id: &str| Self::parse(id, context.host().id().incarnation);
        Ok(last_event_id(headers, "INCARNATION.SEQ", parse)?.unwrap_or(Self::Start))
    }

    fn parse(id: &str, current: Incarnation) -> Option<Self> {
        let (incarnation, seq) = id.split_once('.')?;
        let (incarnation, seq): (u64, u64) = (incarnation.parse().ok()?, seq.parse().ok()?);
        Some(if incarnation == current.0 { Self::After(seq) } else { Self::OtherIncarnation })
    }

    /// The sequence number to resume after, if the stream can resume.
    #[must_use]
    pub fn seq(self) -> Option<u64> {
        match self {
            Self::After(seq) => Some(seq),
            Self::Start | Self::OtherIncarnation => None,
        }
    }
}

/// The next event, or the numbers of those that are no longer retained.
pub type Received<E> = Result<Arc<E>, Missed>;

/// A reader of numbered events.
pub trait EventReader: Send + 'static {
    type Event: Send + Sync;

    fn recv(&mut self) -> impl Future<Output = Received<Self::Event>> + Send;
    fn try_recv(&mut self) -> Option<Received<Self::Event>>;
    fn seq(event: &Self::Event) -> u64;
}

/// Declares a wrapper of a capability's reader that is an [`EventReader`].
#[doc(hidden)]
#[macro_export]
macro_rules! event_reader {
    ($vis:vis $name:ident($reader:ty), $event:ty, $seq:ident) => {
        #[derive(Debug)]
        $vis struct $name($reader);

        impl $crate::resume::EventReader for $name {
            type Event = $event;

            fn recv(&mut self) -> impl Future<Output = $crate::resume::Received<$event>> + Send {
                self.0.next()
            }

            fn try_recv(&mut self) -> Option<$crate::resume::Received<$event>> {
                self.0.try_next()
            }

            fn seq(event: &$event) -> u64 {
                event.$seq
            }
        }
    };
}

event_reader!(pub MemberEvents(timeline::Timeline), timeline::TimelineEntry, seq);

/// Appends an event with the given id to the stream.
pub type Encode<E> = fn(&mut Frames, &str, &E);

/// Responds with a resumable stream that starts with a `ready` event.
///
/// `revisions` ranges from the revision after which a new client starts to the latest revision.
pub fn follow<R: EventReader>(
    context: &Context,
    headers: &HeaderMap,
    revisions: RangeInclusive<u64>,
    open_after: impl FnOnce(u64) -> R,
    encode: Encode<R::Event>,
) -> Result<Response, Problem> {
    let mut stream = context.open_stream()?;
    let from = ResumeFrom::read(context, headers)?;
    let revision = match from {
        ResumeFrom::After(seq) => seq.min(*revisions.end()),
        ResumeFrom::Start => *revisions.start(),
        ResumeFrom::OtherIncarnation => *revisions.end(),
    };
    let source = Resumable::new(context, from, open_after(revision), encode, &mut stream.frames);
    let id = event_id(source.incarnation, revision);
    stream.frames.json("ready", Some(&id), &ReadyReport { revision });
    Ok(stream.respond(source))
}

/// The source of a resumable stream. It gives each event its id and reports gaps.
#[derive(Debug)]
pub struct Resumable<R: EventReader> {
    reader: R,
    incarnation: Incarnation,
    encode: Encode<R::Event>,
    /// Whether the client asked only for retained events, so that older ones are not a gap.
    skips_first_gap: bool,
}

impl Resumable<MemberEvents> {
    /// Opens the membership events. A client that cannot resume starts at the oldest retained one.
    pub fn membership(
        context: &Context,
        from: ResumeFrom,
        encode: Encode<timeline::TimelineEntry>,
        frames: &mut Frames,
    ) -> Self {
        let reader = MemberEvents(context.host().cluster().timeline_after(from.seq().unwrap_or(0)));
        Self {
            skips_first_gap: from.seq().is_none(),
            ..Self::new(context, from, reader, encode, frames)
        }
    }
}

impl<R: EventReader> Resumable<R> {
    fn new(
        context: &Context,
        from: ResumeFrom,
        reader: R,
        encode: Encode<R::Event>,
        frames: &mut Frames,
    ) -> Self {
        if from == ResumeFrom::OtherIncarnation {
            frames.gap("restarted", None);
        }
        Self {
            reader,
            incarnation: context.host().id().incarnation,
            encode,
            skips_first_gap: false,
        }
    }

    /// Appends the events that are available now, up to one chunk.
    pub fn write_available(&mut self, frames: &mut Frames) {
        while !frames.is_full()
            && let Some(next) = self.reader.try_recv()
        {
            self.write(frames, next);
        }
    }

    fn write(&mut self, frames: &mut Frames, next: Received<R::Event>) {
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
