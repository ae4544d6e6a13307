//! Appends, reads and removes events in rows.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Included, Unbounded},
};

use purlin_consensus::{Rows, disk::Row};

use super::{
    EVENTS, IDS, Rejection, head,
    index::{self, Head, Positions, Term},
    key,
};
use crate::{
    Appended, Conflict, Event, Query, StreamInfo,
    append::{AppendCommand, Facts, Plan, Planned, beyond_head, of_lost_event},
    backend::{CUT_EVENTS_MAX, Cut, Listing, ReadRequest},
    event::{
        Stamp,
        body::{Body, Field, put_varint},
        position_in,
    },
    limits::{CONDITION_EVENTS_MAX, EVENTS_MAX, PAGE_BYTES},
    query::Alternative,
};

/// The most events that one page examines. Commands wait while it does.
const EXAMINED_MAX: usize = 2 * EVENTS_MAX;
/// The number of events after which a page is expected to reach its limit.
const RESERVE_AFTER: usize = 128;

fn event_key(position: u64) -> [u8; 9] {
    let mut key = [EVENTS; 9];
    key[1..].copy_from_slice(&position.to_be_bytes());
    key
}

pub(super) fn body_of(row: &[u8]) -> Option<Body<&[u8]>> {
    Body::parse(Stamp::split(row)?.1)
}

pub(super) fn append(
    rows: &mut Rows,
    command: &AppendCommand<impl AsRef<[u8]>>,
    now_ms: u64,
) -> Result<Appended, Rejection> {
    let bodies = command.bodies().map_err(|error| Rejection::Invalid(error.to_string()))?;
    let (before, floor) = head::read(rows);
    let skips = floor > before && command.events.first().is_some_and(|it| it.position.is_none());
    let mut facts = Facts { head: if skips { floor } else { before }, now_ms, ..Facts::default() };
    for (at, id) in command.ids(&bodies) {
        facts.stored.extend(find(rows, &id).map(|event| (at, event)));
    }
    let mut heads = BTreeMap::new();
    for stream in command.streams(&bodies) {
        let term = Term(index::STREAM, stream.as_bytes());
        let head = heads.entry(term).or_insert_with(|| term.head(rows));
        facts.streams.insert(stream, (head.version, head.is_deleted));
    }
    let reached = before.max(command.floor);
    let planned = match command.plan(&bodies, facts)? {
        Plan::Repeated(appended) => return Ok(appended),
        Plan::Write(planned) => planned,
    };
    if let Some((query, after)) = &command.unless
        && !purlin_core::sabotage::is_active("condition-ignored")
    {
        if *after > reached {
            return Err(Rejection::Invalid(beyond_head(*after, reached)));
        } else if head::is_lost(rows, *after, reached) {
            return Err(Rejection::Invalid(of_lost_event(*after)));
        }
        check_condition(rows, query, *after)?;
    }
    let mut row = Vec::new();
    for &Planned { at, position, stamp } in &planned {
        let body = &bodies[at];
        row.clear();
        stamp.put(&mut row);
        row.extend_from_slice(body.bytes);
        rows.put(&event_key(position), &row);
        if let Some(id) = body.text(Field::Id) {
            rows.put(&key(IDS, id), &position.to_be_bytes());
        }
        for term in index::terms_of(body) {
            let head = heads.entry(term).or_insert_with(|| term.head(rows));
            head.version = if term.0 == index::STREAM { stamp.version } else { 0 };
            term.push(rows, head, position);
        }
    }
    let appended = Appended::of(&planned);
    for (term, head) in
        heads.iter().filter(|(_, head)| appended.stored > 0 && head.last >= appended.first)
    {
        term.store(rows, head);
    }
    if skips {
        head::change_skips(rows, |skips| skips.add([(before, floor)]));
    }
    head::write(rows, reached.max(appended.last), floor);
    Ok(appended)
}

/// Whether an event lies between the two positions.
pub(super) fn has_any(rows: &Rows, range: (u64, u64)) -> bool {
    candidates(rows, &Query::all(), range, false).next().is_some()
}

fn check_condition(rows: &Rows, query: &Query, after: u64) -> Result<(), Rejection> {
    for (examined, (position, row)) in candidates(rows, query, (after, u64::MAX), false).enumerate()
    {
        if body_of(&row).is_some_and(|body| query.selects(&body)) {
            return Err(Conflict::Condition { position }.into());
        } else if examined == CONDITION_EVENTS_MAX {
            return Err(Rejection::Invalid(format!(
                "the condition needs more than {CONDITION_EVENTS_MAX} events to be examined: read its \
                 query first, and pass the position of the last page"
            )));
        }
    }
    Ok(())
}

pub(super) fn find(rows: &Rows, id: &str) -> Option<Event> {
    let at = |position| {
        let row = bytes::Bytes::copy_from_slice(&rows.get(&event_key(position))?);
        Event::from_row(position, &row, &row).filter(|event| event.id() == id)
    };
    let indexed = || Some(u64::from_be_bytes(*rows.get(&key(IDS, id))?.first_chunk()?));
    position_in(id).and_then(at).or_else(|| at(indexed()?))
}

/// Appends a page's events to `into`, each as its position, its length and its row. Returns the last
/// position that was examined, unless the range is exhausted.
pub(super) fn read(rows: &Rows, request: &ReadRequest, into: &mut Vec<u8>) -> Option<u64> {
    let ReadRequest { query, after, before, is_backward, limit } = request;
    let selects_all = query.0.contains(&Alternative::default());
    let (mut count, mut last) = (0, None);
    for (examined, (position, row)) in
        candidates(rows, query, (*after, *before), *is_backward).enumerate()
    {
        if count == *limit || into.len() >= PAGE_BYTES || examined == EXAMINED_MAX {
            return last;
        }
        if selects_all || body_of(&row).is_some_and(|body| query.selects(&body)) {
            if count == RESERVE_AFTER {
                // The rows so far estimate the page's size, which spares copies while it grows.
                into.reserve((into.len() * limit / count).min(PAGE_BYTES));
            }
            put_varint(into, position);
            put_varint(into, row.len() as u64);
            into.extend_from_slice(&row);
            count += 1;
        }
        last = Some(position);
    }
    None
}

/// Lists, in order, the rows of a superset of the events that `query` selects within `range`.
fn candidates<'r>(
    rows: &'r Rows,
    query: &Query,
    range: (u64, u64),
    is_backward: bool,
) -> Box<dyn Iterator<Item = (u64, Row<'r>)> + 'r> {
    let terms: Option<Vec<_>> = query.0.iter().map(|it| narrowest(rows, it, range.0)).collect();
    let Some(terms) = terms else {
        let (from, to) = (event_key(range.0), event_key(range.1));
        let all = match is_backward {
            true => rows.range_back(Excluded(&from), Excluded(&to)),
            false => rows.range(Excluded(&from), Excluded(&to)),
        };
        return Box::new(
            all.filter_map(|(key, row)| Some((u64::from_be_bytes(*key.last_chunk()?), row))),
        );
    };
    let lists =
        terms.iter().flatten().map(|(term, head)| term.positions(rows, head, range, is_backward));
    let positions = merge(lists.collect(), is_backward);
    Box::new(positions.filter_map(|position| Some((position, rows.get(&event_key(position))?))))
}

/// Chooses the index terms to read for `alternative`: those that list the fewest events after `after`.
/// Every matching event is under one of them. Returns `None` if `alternative` has no indexed field.
fn narrowest<'q>(
    rows: &Rows,
    alternative: &'q Alternative,
    after: u64,
) -> Option<Vec<(Term<'q>, Head)>> {
    let Alternative { types, tags, stream, causation, correlation, prefix: _ } = alternative;
    let load = |letter, text: &'q String| {
        let term = Term(letter, text.as_bytes());
        (term, term.head(rows))
    };
    let single =
        [(index::STREAM, stream), (index::CAUSATION, causation), (index::CORRELATION, correlation)];
    let required =
        single.into_iter().filter_map(|(letter, text)| Some(load(letter, text.as_ref()?)));
    let choices = required.chain(tags.iter().map(|tag| load(index::TAG, tag))).map(|it| vec![it]);
    let any_type =
        (!types.is_empty()).then(|| types.iter().map(|it| load(index::KIND, it)).collect());
    let size = |(_, head): &(Term<'_>, Head)| head.count.min(head.last.saturating_sub(after));
    choices.chain(any_type).min_by_key(|terms: &Vec<_>| terms.iter().map(size).sum::<u64>())
}

/// Merges sorted lists, without duplicates.
fn merge(mut lists: Vec<Positions<'_>>, is_backward: bool) -> Positions<'_> {
    if lists.len() == 1 {
        return lists.remove(0);
    }
    let mut lists: Vec<_> = lists.into_iter().map(Iterator::peekable).collect();
    Box::new(std::iter::from_fn(move || {
        lists.retain_mut(|list| list.peek().is_some());
        let firsts = lists.iter_mut().filter_map(|list| list.peek().copied());
        let next = if is_backward { firsts.max() } else { firsts.min() }?;
        for list in &mut lists {
            list.next_if_eq(&next);
        }
        Some(next)
    }))
}

pub(super) fn streams(rows: &Rows, Listing { prefix, after, limit }: &Listing) -> Vec<StreamInfo> {
    let [start, last] = [prefix, after].map(|it| Term(index::STREAM, it.as_bytes()).head_key());
    let from = if after >= prefix { Excluded(&last[..]) } else { Included(&start[..]) };
    let heads = rows.range(from, Unbounded).take_while(|(key, _)| key.starts_with(&start));
    let info = |(key, row): (Row<'_>, Row<'_>)| {
        let (name, head) = (String::from_utf8(key[2..].to_vec()).ok()?, Head::decode(&row)?);
        Some(StreamInfo {
            name,
            version: head.version,
            events: head.count,
            is_deleted: head.is_deleted,
        })
    };
    heads.take(*limit).filter_map(info).collect()
}

pub(super) fn cut(rows: &mut Rows, cut: &Cut) -> u64 {
    let stream = Term(index::STREAM, cut.stream.as_bytes());
    let mut head = stream.head(rows);
    head.version = head.version.max(cut.version_min);
    head.is_deleted |= cut.deletes;
    stream.store(rows, &head);
    let oldest: Vec<u64> =
        stream.positions(rows, &head, (0, u64::MAX), false).take(CUT_EVENTS_MAX).collect();
    let mut removed = 0;
    for position in oldest {
        let row = rows.get(&event_key(position)).map(|row| row.to_vec()).unwrap_or_default();
        let is_old = Stamp::split(&row).is_some_and(|(stamp, _)| stamp.version < cut.before);
        let Some(body) = body_of(&row).filter(|_| is_old) else { break };
        rows.delete(&event_key(position));
        if let Some(id) = body.text(Field::Id) {
            rows.delete(&key(IDS, id));
        }
        index::terms_of(&body).for_each(|term| term.remove(rows, position));
        removed += 1;
    }
    removed
}
