//! The event store's part of a backup. A page is a scope's name and a [`Piece`] in postcard: format 1.
//!
//! The order of the pieces serves a backup without a cut: checkpoints and snapshots are not ahead of the
//! events, and each event has its key. Projections are omitted, because their code builds them again.
//!
//! With a cut, the keys and the skipped positions also precede the events, so that a scope whose restore is abandoned has them.

use std::{
    borrow::Cow,
    collections::{BTreeMap, VecDeque},
};

use bytes::Bytes;
use futures_util::stream;
use purlin_core::postcard;
use purlin_host::{
    BackupError, BackupPart, BoxFuture, Host, Page, Pages,
    contents::{Contents, Edit},
    cut::{Pinning, Source},
};
use serde::{Deserialize, Serialize};

use crate::{
    Event, EventError, EventStore, Query, Scope, StoreError,
    aggregate::snapshot_key,
    append::{AppendCommand, Draft},
    backend::{CUT_EVENTS_MAX, Commit, Cut, Freshness, ReadRequest},
    event::{
        body::{Body, Field},
        nonce_in,
    },
    first_event::{self, FirstEvent},
    limits::{APPEND_BYTES_MAX, EVENTS_MAX},
    machine::encode,
    scope::RECORDS_PER_PAGE,
    skips::{self, Saved},
    subjects,
    subscription::{DEAD_LETTERS, State},
};

const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
enum Piece {
    /// The records of one subscription, with its name.
    Subscription(String, Vec<(String, Option<Bytes>)>),
    Records(Vec<(String, Option<Bytes>)>),
    /// Events with their ids, positions and times, and encrypted as they are stored.
    Events(Vec<Draft>),
    /// The head, which deleted events may have raised.
    Head(u64),
    /// Streams that have no event left.
    Emptied(Vec<Cut>),
    /// The position and id of the oldest event. It comes first, and tells another history from this one. If all events
    /// were removed, it has the head and no id. The first event follows the piece in its page, where release 0.1.2 ignores it.
    Origin(u64, String, #[serde(skip)] Option<FirstEvent>),
    /// The copy of the keys that precedes the events. Its page has [`Piece::Records`] and one more byte.
    #[serde(skip)]
    EarlyKeys(Vec<(String, Option<Bytes>)>),
}

const PREFIX: &str = "events/";

/// Returns the part that holds `scope`.
pub(crate) fn part_of(scope: &str) -> String {
    format!("{PREFIX}{scope}")
}

/// See [`ReadPage`](purlin_host::contents::ReadPage).
pub fn read_page(page: Page, edit: &Edit, contents: &mut Contents) -> Result<Option<Page>, Page> {
    let Some((scope, piece)) = decode(&page) else { return Err(page) };
    let Some(part) = edit.target(&part_of(&scope)) else { return Ok(None) };
    let tally = contents.of(&part);
    match &piece {
        Piece::Subscription(..) => tally.count("subscription", 1),
        Piece::Events(events) => {
            tally.count("event", events.len() as u64);
            events.iter().for_each(|it| tally.digest((it.position, it.version, comparable(it))));
        }
        Piece::Records(records) => {
            // A refused append leaves a key, so even an empty scope can have more than the backup.
            for (subject, secrets) in subjects::restore::keys_in(records) {
                tally.count("subject", 1);
                secrets.iter().for_each(|secret| tally.list_detail((subject, secret), true));
            }
        }
        Piece::Head(_) | Piece::Emptied(_) | Piece::Origin(..) | Piece::EarlyKeys(_) => {}
    }
    Ok(Some(match edit.new_name.as_deref().and_then(|it| it.strip_prefix(PREFIX)) {
        Some(name) => page_of(name, &piece),
        None => page,
    }))
}

/// Returns the body without an id of the assigned form. An import stores that, but PostgreSQL does not return it.
fn comparable(event: &Draft) -> Cow<'_, [u8]> {
    let is_assigned = |id: &str| nonce_in(id, event.position.unwrap_or(0)).is_some();
    match Body::parse(&event.body[..]) {
        Some(body) if body.text(Field::Id).is_some_and(is_assigned) => {
            body.with(Field::Id, b"").into()
        }
        _ => event.body[..].into(),
    }
}

/// Checks that a restore can give a scope this name.
pub fn check_new_name(name: &str) -> Result<(), String> {
    crate::limits::check_name("scope", name).map_err(|error| error.to_string())
}

fn page_of(scope: &str, piece: &Piece) -> Page {
    match piece {
        Piece::Origin(.., Some(first)) => Page::new(FORMAT, encode(&(scope, piece, first))),
        Piece::EarlyKeys(keys) => {
            Page::new(FORMAT, encode(&(scope, Piece::Records(keys.clone()), true)))
        }
        _ => Page::new(FORMAT, encode(&(scope, piece))),
    }
}

fn decode(page: &Page) -> Option<(String, Piece)> {
    let ((scope, mut piece), rest) =
        postcard::take_from_bytes(&page.bytes).ok().filter(|_| page.version == FORMAT)?;
    match &mut piece {
        Piece::Origin(.., first) => *first = postcard::from_bytes(rest).ok(),
        Piece::Records(keys) if !rest.is_empty() => piece = Piece::EarlyKeys(std::mem::take(keys)),
        _ => {}
    }
    Some((scope, piece))
}

/// The scopes that remain to be read, each with its steps.
type Todo = VecDeque<(String, VecDeque<Step>)>;

impl EventStore {
    async fn plan(&self, source: &Source) -> Result<Todo, BackupError> {
        let mut scopes = match &source.cut {
            _ if !source.selection.may_have(PREFIX) => Vec::new(),
            Some(cut) => Box::pin(self.scopes_at(cut)).await.map_err(BackupError::Unavailable)?,
            None => {
                let names = Box::pin(self.names()).await.map_err(convert)?.into_iter();
                names.map(|name| (name.clone(), Ok(self.open(&name)))).collect()
            }
        };
        scopes.retain(|(name, _)| source.selection.has(&part_of(name)));
        let mut todo = Todo::new();
        for (name, scope) in scopes {
            match scope {
                Ok(scope) => todo.push_back((name, [Step::Begin(scope)].into())),
                Err(why) => source.omit([part_of(&name)], BackupError::Unavailable(why))?,
            }
        }
        Ok(todo)
    }
}

async fn next_page(todo: &mut Todo, source: &Source) -> Result<Option<Page>, BackupError> {
    while let Some((name, steps)) = todo.front_mut() {
        let Some(step) = steps.pop_front() else {
            todo.pop_front();
            continue;
        };
        match Box::pin(step.run(source.cut.is_some())).await {
            Ok((next, piece)) => {
                next.into_iter().rev().for_each(|step| steps.push_front(step));
                if let Some((scope, piece)) = piece {
                    return Ok(Some(page_of(scope.name(), &piece)));
                }
            }
            Err(error) => {
                steps.clear();
                source.omit([part_of(name)], convert(error))?;
            }
        }
    }
    Ok(None)
}

/// What an export reads next.
enum Step {
    Begin(Scope),
    Subscription(Scope, Box<State>),
    Records { scope: Scope, prefix: String, after: String, is_early: bool },
    Events { scope: Scope, after: u64, head: Option<u64> },
    Streams { scope: Scope, after: String },
    Skips { scope: Scope, is_early: bool },
}

impl Step {
    fn records(scope: &Scope, prefix: String) -> Self {
        Self::Records { scope: scope.clone(), prefix, after: String::new(), is_early: false }
    }

    fn after_subscriptions(scope: &Scope, is_cut: bool) -> Vec<Self> {
        let skips = |is_early| Self::Skips { scope: scope.clone(), is_early };
        let keys = |is_early| Self::Records {
            scope: scope.clone(),
            prefix: subjects::PREFIX.to_owned(),
            after: String::new(),
            is_early,
        };
        let mut steps = vec![Self::records(scope, subjects::ERASURES.to_owned())];
        // Without a cut, an early key may be erased before the backup ends.
        steps.extend(is_cut.then(|| [skips(true), keys(true)]).into_iter().flatten());
        let snapshots = || Self::records(scope, snapshot_key(""));
        // No snapshot may be ahead of the events: at a cut in a partial restore, and otherwise in the backup.
        steps.extend((!is_cut).then(snapshots));
        steps.push(Self::Events { scope: scope.clone(), after: 0, head: None });
        steps.push(Self::Streams { scope: scope.clone(), after: String::new() });
        steps.extend(is_cut.then(snapshots));
        steps.extend([keys(false), skips(false)]);
        steps
    }

    /// Returns the steps that follow at once, and the piece that this step has read.
    async fn run(self, is_cut: bool) -> Result<(Vec<Self>, Option<(Scope, Piece)>), EventError> {
        Ok(match self {
            Self::Begin(scope) => {
                let mut steps = Vec::new();
                for state in State::all(&scope, Freshness::Latest).await? {
                    if !state.name().contains('@') {
                        let parked =
                            Self::records(&scope, format!("{DEAD_LETTERS}{}/", state.name()));
                        steps.extend([Self::Subscription(scope.clone(), Box::new(state)), parked]);
                    }
                }
                steps.extend(Self::after_subscriptions(&scope, is_cut));
                (steps, Box::pin(origin(&scope)).await?.map(|it| (scope, it)))
            }
            Self::Subscription(scope, mut state) => {
                let records = state.copy(scope.now_ms());
                (Vec::new(), Some((scope, Piece::Subscription(state.name().to_owned(), records))))
            }
            Self::Records { scope, prefix, after, is_early } => {
                let mut records =
                    scope.scan((&prefix, &after), RECORDS_PER_PAGE, Freshness::Latest).await?;
                let Some(after) = records.last().map(|it| it.key.clone()) else {
                    return Ok((Vec::new(), None));
                };
                records.extend(scope.further_keys(&records).await?);
                let records = records.into_iter().map(|it| (it.key, Some(it.value))).collect();
                let piece =
                    if is_early { Piece::EarlyKeys(records) } else { Piece::Records(records) };
                let next = Self::Records { scope: scope.clone(), prefix, after, is_early };
                (vec![next], Some((scope, piece)))
            }
            Self::Events { scope, after, head: Some(head) } if after >= head => {
                (Vec::new(), (head > 0).then_some((scope, Piece::Head(head))))
            }
            Self::Events { scope, after, head } => {
                let before = head.map_or(u64::MAX, |head| head + 1);
                let request = ReadRequest {
                    query: Query::all(),
                    after,
                    before,
                    is_backward: false,
                    limit: EVENTS_MAX,
                };
                let page = scope.backend().await?.read(&request, Freshness::Latest).await?;
                let head = head.unwrap_or(page.head);
                let next = Self::Events {
                    scope: scope.clone(),
                    after: page.next.unwrap_or(head),
                    head: Some(head),
                };
                let piece = Piece::Events(page.events.iter().map(draft).collect());
                (vec![next], (!page.events.is_empty()).then_some((scope, piece)))
            }
            // It is a plain record, so that release 0.1.2 can still restore the backup.
            Self::Skips { scope, is_early } => {
                let (head, mut commit) = (scope.info().await?.head, Commit::default());
                let mut saved = scope.skips().await?.saved(head, scope.now_ms() * 1_000, is_cut);
                if is_early {
                    saved = saved.early(head, scope.now_ms() * 1_000);
                }
                commit.put(skips::KEY.to_owned(), &saved);
                (Vec::new(), Some((scope, Piece::Records(commit.writes))))
            }
            Self::Streams { scope, after } => {
                let streams = scope.streams("", &after, EVENTS_MAX).await?;
                let next = streams
                    .last()
                    .map(|it| Self::Streams { scope: scope.clone(), after: it.name.clone() });
                let emptied = streams.into_iter().filter(|it| it.events == 0 || it.is_deleted);
                let cut = |it: crate::StreamInfo| Cut {
                    stream: it.name,
                    before: it.version + 1,
                    deletes: it.is_deleted,
                    version_min: it.version,
                };
                let cuts: Vec<_> = emptied.map(cut).collect();
                (
                    next.into_iter().collect(),
                    (!cuts.is_empty()).then_some((scope, Piece::Emptied(cuts))),
                )
            }
        })
    }
}

fn draft(event: &Event) -> Draft {
    Draft {
        body: event.body.bytes.clone(),
        position: Some(event.position),
        version: event.stream().map(|_| event.stamp.version),
        at_ms: Some(event.stamp.at_ms),
        nonce: Some(event.stamp.nonce),
    }
}

/// `at_us` is the time of the restore.
async fn write(scope: &Scope, piece: Piece, at_us: u64) -> Result<(), EventError> {
    let backend = scope.backend().await?;
    let import = || AppendCommand { is_import: true, ..AppendCommand::default() };
    match piece {
        Piece::Subscription(name, writes) => {
            crate::Consumer::new(scope, name).delete().await?;
            scope.commit(&Commit { checks: Vec::new(), writes }).await.map(drop)
        }
        Piece::Origin(position, id, first) => {
            if !Box::pin(has_same_history(scope, (position, &id), first.as_ref())).await? {
                return Err(EventError::Invalid(format!(
                    "scope {} has other events than the backup: restore it under another name with --as, or into a new cluster",
                    scope.name()
                )));
            }
            if let Some(first) = first {
                let mut commit = Commit::default();
                commit.put(first_event::KEY.to_owned(), &first);
                scope.commit(&commit).await?;
            }
            Ok(())
        }
        Piece::Records(writes) if writes.first().is_some_and(|it| it.0 == skips::KEY) => {
            let saved =
                writes[0].1.as_ref().and_then(|it| serde_json::from_slice::<Saved>(it).ok());
            let saved = saved.unwrap_or_default();
            if saved.early_at_us > 0 {
                Box::pin(scope.delete_erased_keys()).await?;
            }
            backend.skip(at_us.max(saved.early_at_us), saved).await
        }
        Piece::Records(writes) | Piece::EarlyKeys(writes) => {
            Box::pin(scope.restore_records(writes)).await
        }
        Piece::Events(mut rest) => {
            // A page from PostgreSQL can exceed one append, because its size is an estimate.
            while !rest.is_empty() {
                let mut bytes = 0;
                let fitting = rest.iter().take_while(|it| {
                    bytes += it.body.len();
                    bytes <= APPEND_BYTES_MAX
                });
                let count = fitting.count().max(1);
                let events = rest.drain(..count).collect();
                let mut command = AppendCommand { events, ..import() };
                skip_removed(scope, &mut command).await?;
                backend.append(command).await?;
            }
            Ok(())
        }
        Piece::Head(floor) => {
            // Like the early skip, the head follows all erasures, and precedes keys that may replace the erased ones.
            Box::pin(scope.delete_erased_keys()).await?;
            backend.append(AppendCommand { floor, ..import() }).await.map(drop)
        }
        Piece::Emptied(cuts) => {
            for some in cuts.chunks(256) {
                let each = some.iter().map(async |cut| {
                    crate::limits::check_text("the stream", &cut.stream)?;
                    while backend.cut(cut.clone()).await? == CUT_EVENTS_MAX as u64 {}
                    Ok::<_, EventError>(())
                });
                futures_util::future::try_join_all(each.collect::<Vec<_>>()).await?;
            }
            Ok(())
        }
    }
}

async fn origin(scope: &Scope) -> Result<Option<Piece>, EventError> {
    let (head, first) = (scope.info().await?.head, scope.recorded_first_event().await?);
    Ok(match scope.oldest_event().await? {
        Some(oldest) => {
            let first = first.unwrap_or_else(|| FirstEvent::of(&oldest));
            Some(Piece::Origin(oldest.position, oldest.id().into(), Some(first)))
        }
        None => (head > 0).then(|| Piece::Origin(head, String::new(), first)),
    })
}

/// Whether `scope` has the origin of a backup, has removed it since, or has nothing that the backup could damage.
async fn has_same_history(
    scope: &Scope,
    (position, id): (u64, &str),
    first: Option<&FirstEvent>,
) -> Result<bool, EventError> {
    if let Some(stored) = scope.event_at(position).await? {
        return Ok(stored.id() == id);
    }
    let own = scope.recorded_first_event().await?;
    let is_unused =
        scope.info().await?.head < position || scope.streams("", "", 1).await?.is_empty();
    match scope.oldest_event().await? {
        None if is_unused => return Ok(true),
        Some(oldest) if oldest.position < position => return Ok(false),
        _ => {}
    }
    let is_same = match (first, own) {
        (Some(first), own) => own.as_ref() == Some(first),
        // The backup is of release 0.1.2, or that release had emptied the scope.
        (None, Some(own)) => own.position > position || (own.position, &*own.id) == (position, id),
        (None, None) => true,
    };
    Ok(is_same && scope.skips().await?.end_of_lost(position).is_none())
}

/// Drops the events that the scope has truncated or deleted since the backup.
async fn skip_removed(scope: &Scope, command: &mut AppendCommand) -> Result<(), EventError> {
    let (head, mut removed, mut keeps) = (scope.info().await?.head, BTreeMap::new(), Vec::new());
    for (draft, body) in command.events.iter().zip(command.bodies()?) {
        let stream = body.text(Field::Stream).filter(|_| draft.position <= Some(head));
        if let Some(stream) = stream.filter(|it| !removed.contains_key(*it)) {
            let info = scope.stream(stream).await?.unwrap_or_default();
            removed.insert(stream.to_owned(), info.version.saturating_sub(info.events));
        }
        keeps.push(stream.is_none_or(|stream| draft.version > Some(removed[stream])));
    }
    let mut keeps = keeps.into_iter();
    command.events.retain(|_| keeps.next() == Some(true));
    Ok(())
}

fn convert(error: EventError) -> BackupError {
    match error {
        EventError::Store(StoreError::Unusable(why)) => BackupError::Refused(why),
        EventError::Store(error) => BackupError::Unavailable(error.to_string()),
        error => BackupError::Refused(error.to_string()),
    }
}

impl BackupPart for EventStore {
    fn pin(&self) -> Pinning<'_> {
        Box::pin(async {
            #[cfg(feature = "postgres")]
            if let crate::store::Source::Postgres(pool) = &self.0.source {
                return Ok(vec![pool.database.pin(crate::postgres::SNAPSHOT).await]);
            }
            Ok(Vec::new())
        })
    }

    fn is_data(&self, page: &Page) -> bool {
        !matches!(
            decode(page),
            Some((_, Piece::Subscription(..) | Piece::Records(_) | Piece::EarlyKeys(_)))
        )
    }

    fn export<'a>(&'a self, _: &'a Host) -> Pages<'a> {
        self.export_from(Source::live()).expect("this part reads any source")
    }

    fn export_from<'a>(&'a self, source: &'a Source) -> Option<Pages<'a>> {
        Some(Box::pin(stream::try_unfold(None, move |todo| async move {
            let mut todo = match todo {
                Some(todo) => todo,
                None => Box::pin(self.plan(source)).await?,
            };
            Ok(next_page(&mut todo, source).await?.map(|page| (page, Some(todo))))
        })))
    }

    fn restore<'a>(&'a self, host: &'a Host, page: Page) -> BoxFuture<'a, Result<(), BackupError>> {
        Box::pin(async move {
            let (name, piece) = decode(&page).ok_or_else(|| BackupError::unreadable(&page))?;
            let scope = self.scope(&name).map_err(convert)?;
            // The first page of a scope waits until its group has formed.
            for _ in 0..10 {
                if !scope.info().await.is_err_and(|error| error.is_temporary()) {
                    break;
                }
            }
            if self.0.kind == purlin_backend::StoreKind::Postgres {
                let origin = async { scope.backend().await?.origin().await };
                self.0.failovers.check(host, &name, origin.await.map_err(convert)?)?;
            }
            let at_us = host.restoring().unfinished().map(|it| it.began_at).filter(|it| *it > 0);
            write(&scope, piece, at_us.unwrap_or_else(|| scope.now_ms() * 1_000))
                .await
                .map_err(convert)
        })
    }
}
