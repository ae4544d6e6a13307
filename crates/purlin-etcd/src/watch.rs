//! Watches that resume after a lost connection.

use std::{
    collections::VecDeque,
    fmt,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_util::Stream;
use purlin_core::{Advice, Outcome};
use purlin_services::{
    error::{RequestError, ServiceError},
    follow::{Follow, FollowStream},
    kv::{Change, Compacted, KvError, Versioned},
};
use tokio::time::sleep;
use tonic::Streaming;

use crate::{
    Etcd,
    connection::{ERROR_PREFIX, RETRY_DELAY},
    wire::{Event, RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse, revision, text},
};

/// A watch's position across connections. Drops duplicate events and joins fragmented revisions.
#[derive(Debug, Default)]
struct Progress {
    /// Everything up to this revision was returned.
    after: u64,
    /// The events of the last, possibly incomplete revision of a fragmented response. The next
    /// fragment continues it. A new connection resends the whole revision.
    unfinished: Vec<Event>,
}

impl Progress {
    /// Resets for a new connection and returns the first revision not yet delivered.
    fn restart(&mut self) -> u64 {
        self.unfinished.clear();
        self.after + 1
    }

    /// Processes a response and returns the new events of all complete revisions.
    fn on_response(&mut self, reply: WatchResponse) -> Vec<Event> {
        let WatchResponse { header, created, events, fragment, .. } = reply;
        let is_notice = events.is_empty() && self.unfinished.is_empty() && !created && !fragment;
        if is_notice {
            // A progress notification. Without it, a watch on idle keys could resume from a
            // revision that has since been compacted.
            self.after = self.after.max(revision(header.as_ref()));
            return events;
        }
        // Members that are behind, and some releases after a reconnection, send events again.
        let after = self.after;
        let fresh = events.into_iter().filter(|event| revision_of(event) > after);
        let mut ready = std::mem::take(&mut self.unfinished);
        ready.extend(fresh);
        let Some(last) = ready.last().map(revision_of) else { return ready };
        if fragment {
            let complete = ready.partition_point(|event| revision_of(event) < last);
            self.unfinished = ready.split_off(complete);
        }
        self.after = ready.last().map_or(self.after, revision_of);
        ready
    }
}

fn revision_of(event: &Event) -> u64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// An ordered, gap-free stream of events for a key range.
pub(crate) struct EventStream {
    etcd: Etcd,
    key: Bytes,
    range_end: Bytes,
    progress: Progress,
    /// The connection's number and its response stream.
    open: Option<(u64, Streaming<WatchResponse>)>,
    /// Whether etcd cancelled the previous watch request.
    was_refused: bool,
    /// The greatest revision at which etcd has accepted the watch or sent a response.
    newest: u64,
    /// Whether the last member that accepted the watch was before `newest`.
    may_be_restored: bool,
}

impl fmt::Debug for EventStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Feed")
            .field("key", &self.key)
            .field("after", &self.progress.after)
            .finish_non_exhaustive()
    }
}

impl EventStream {
    /// Watches the keys from `key` up to `range_end`, or only `key` if `range_end` is empty.
    pub(crate) fn new(etcd: &Etcd, key: Bytes, range_end: Bytes, after: u64) -> Self {
        let progress = Progress { after, ..Progress::default() };
        Self {
            etcd: etcd.clone(),
            key,
            range_end,
            progress,
            open: None,
            was_refused: false,
            newest: 0,
            may_be_restored: false,
        }
    }

    /// Fails if etcd has lost revisions that this watch has seen. It would silently wait for a future one.
    async fn check_revision(&mut self) -> Result<(), Compacted> {
        // The read is linearizable, because the member may only be behind.
        let read = RangeRequest { key: self.key.clone(), keys_only: true, ..Default::default() };
        match self.etcd.range(read).await.map(|reply| revision(reply.header.as_ref())) {
            Ok(current) if current < self.newest => return Err(Compacted { compacted: current }),
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(%error, "cannot read the revision of etcd; resuming the watch again");
                self.open = None;
                sleep(RETRY_DELAY).await;
            }
        }
        self.may_be_restored = false;
        Ok(())
    }

    /// Returns the events of one or more complete revisions. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Vec<Event>, KvError> {
        loop {
            if self.may_be_restored {
                self.check_revision().await?;
            }
            let (link, replies) = match &mut self.open {
                Some(open) => open,
                None => {
                    let create = WatchCreateRequest {
                        key: self.key.clone(),
                        range_end: self.range_end.clone(),
                        start_revision: self.progress.restart(),
                        progress_notify: true,
                        fragment: true,
                    };
                    let create = WatchRequest { create_request: Some(create) };
                    let opened = self.etcd.connections.watch(create).await;
                    self.open.insert(opened.map_err(RequestError::from)?)
                }
            };
            match replies.message().await {
                Ok(Some(WatchResponse { compact_revision, .. })) if compact_revision > 0 => {
                    self.open = None;
                    return Err(Compacted { compacted: compact_revision - 1 }.into());
                }
                Ok(Some(WatchResponse { canceled: true, cancel_reason: why, .. })) => {
                    let link = *link;
                    self.open = None;
                    // An expired token looks like a missing permission, so retry once on a new
                    // connection with a new token.
                    if !std::mem::replace(&mut self.was_refused, true) {
                        self.etcd.connections.disconnect(link);
                        continue;
                    }
                    // Go prints an error as `rpc error: code = ... desc = etcdserver: ...`.
                    let why = why
                        .split_once(ERROR_PREFIX)
                        .map_or(&*why, |(_, error_text)| error_text)
                        .to_owned();
                    let (outcome, advice) = (Outcome::NotDone, Advice::GiveUp);
                    let error = ServiceError { service: "etcd", why, outcome, advice };
                    return Err(RequestError::from(error).into());
                }
                Ok(Some(reply)) => {
                    self.was_refused = false;
                    let current = revision(reply.header.as_ref());
                    self.may_be_restored = reply.created && current < self.newest;
                    self.newest = self.newest.max(current);
                    let events = self.progress.on_response(reply);
                    if !events.is_empty() {
                        return Ok(events);
                    }
                }
                ended @ (Ok(None) | Err(_)) => {
                    tracing::debug!(?ended, "resuming a watch on another connection");
                    let link = *link;
                    self.open = None;
                    self.etcd.connections.disconnect(link);
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }
}

/// An ordered, gap-free stream of key changes in etcd.
///
/// As a [`Stream`], it yields its first error and then ends with `None`.
#[derive(Debug)]
pub struct EtcdWatch {
    stream: FollowStream<Cursor>,
}

impl EtcdWatch {
    pub(crate) fn new(etcd: &Etcd, key: Bytes, range_end: Bytes, after: u64) -> Self {
        let cursor =
            Cursor { feed: EventStream::new(etcd, key, range_end, after), ready: VecDeque::new() };
        Self { stream: FollowStream::new(cursor) }
    }

    /// Waits for the next update. See [`Follow::next`].
    ///
    /// # Errors
    /// [`KvError`] if the stream cannot continue without a gap.
    pub async fn next(&mut self) -> Result<Change, KvError> {
        self.stream.recv().await
    }
}

impl Follow for EtcdWatch {
    type Item = Change;
    type Error = KvError;

    async fn next(&mut self) -> Result<Change, KvError> {
        self.stream.recv().await
    }
}

impl Stream for EtcdWatch {
    type Item = Result<Change, KvError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        Pin::new(&mut self.stream).poll_next(cx)
    }
}

/// The events of a watch, and the changes not yet returned.
#[derive(Debug)]
struct Cursor {
    feed: EventStream,
    ready: VecDeque<Change>,
}

/// Converts an event to a change. Returns `None` if its key is not valid UTF-8.
fn change(event: Event) -> Option<Change> {
    let is_removal = event.is_removal();
    let kv = event.kv?;
    let key = text(&kv.key)?;
    let value = (!is_removal).then_some(Versioned { value: kv.value, version: kv.version });
    Some(Change { revision: kv.mod_revision, key, value })
}

impl Follow for Cursor {
    type Item = Change;
    type Error = KvError;

    async fn next(&mut self) -> Result<Change, KvError> {
        loop {
            if let Some(change) = self.ready.pop_front() {
                return Ok(change);
            }
            self.ready.extend(self.feed.next().await?.into_iter().filter_map(change));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{Header, KeyValue};

    fn reply(revisions: &[u64], fragment: bool) -> WatchResponse {
        let event = |revision: &u64| {
            let kv = KeyValue { mod_revision: *revision, ..KeyValue::default() };
            Event { kind: 0, kv: Some(kv) }
        };
        WatchResponse {
            events: revisions.iter().map(event).collect(),
            fragment,
            ..WatchResponse::default()
        }
    }

    fn revisions(events: &[Event]) -> Vec<u64> {
        events.iter().map(revision_of).collect()
    }

    #[test]
    fn events_that_were_returned_are_not_returned_again() {
        let mut progress = Progress { after: 5, ..Progress::default() };
        assert_eq!(revisions(&progress.on_response(reply(&[4, 5, 6, 6, 7], false))), [6, 6, 7]);
        assert_eq!(revisions(&progress.on_response(reply(&[6, 7], false))), []);
        assert_eq!(revisions(&progress.on_response(reply(&[7, 8], false))), [8]);
    }

    #[test]
    fn a_revision_in_several_parts_is_returned_whole() {
        let mut progress = Progress::default();
        assert_eq!(revisions(&progress.on_response(reply(&[1, 2], true))), [1]);
        assert_eq!(revisions(&progress.on_response(reply(&[2, 2], true))), []);
        assert_eq!(revisions(&progress.on_response(reply(&[2, 3], false))), [2, 2, 2, 2, 3]);
    }

    #[test]
    fn a_connection_that_breaks_inside_a_revision_gives_that_revision_again() {
        let mut progress = Progress::default();
        progress.on_response(reply(&[1, 2], true));
        assert_eq!(progress.restart(), 2);
        assert_eq!(revisions(&progress.on_response(reply(&[2, 2], false))), [2, 2]);
    }

    #[test]
    fn an_idle_watch_resumes_at_the_last_progress_notification() {
        let mut progress = Progress { after: 5, ..Progress::default() };
        let header = Some(Header { revision: 90 });
        let created =
            WatchResponse { header: header.clone(), created: true, ..WatchResponse::default() };
        progress.on_response(created);
        assert_eq!(progress.restart(), 6, "events up to 90 may still come");
        progress.on_response(WatchResponse { header, ..WatchResponse::default() });
        assert_eq!(progress.restart(), 91);
    }
}
