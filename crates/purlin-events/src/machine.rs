//! One scope as the state machine of a Raft group.
//!
//! Version 2 adds [`Command::Skip`]. A group keeps version 1 until it needs that, so that a rollback works.
//!
//! | key | value |
//! |---|---|
//! | `e` POSITION | an event: its stamp and its body |
//! | `i` ID | the position of an event whose author gave an id |
//! | `h` TERM, `b` TERM POSITION | the `index` |
//! | `r` KEY | a record: its version and its value |
//! | `p`, `v` | the `head`, and the greatest version of a record |

mod events;
mod head;
mod index;
mod invariants;
#[cfg(test)]
mod tests;

use std::ops::Bound::{Excluded, Included, Unbounded};

use bytes::Bytes;
use minicbor::bytes::ByteVec;
use purlin_consensus::{DiskMachine, Effects, Meta, Rows, machine::QueryReply};
use purlin_core::invariants::Violations;
use purlin_core::postcard;
use serde::{Deserialize, Serialize};

use crate::{
    Conflict, EventError, ScopeInfo,
    append::AppendCommand,
    backend::{Commit, Cut, Listing, ReadRequest, Record},
    limits::PAGE_BYTES,
    skips::Ranges,
};

const EVENTS: u8 = b'e';
const IDS: u8 = b'i';
const RECORDS: u8 = b'r';
const REVISION: u8 = b'v';

/// The record that a recovery or a restore writes. Its number replaces each lower base of a subscription's tokens.
pub(crate) const TOKEN_FLOOR: &str = "f/tokens";

/// Returns the commands after which no fencing token and no position from before `at_us` repeats. The first
/// also requests version 2, which the second needs.
pub(crate) fn raise(at_us: u64, saved: &crate::skips::Saved) -> Vec<ByteVec> {
    let mut commit = Commit::default();
    commit.put(TOKEN_FLOOR.to_owned(), &at_us);
    let (at_us, earlier) = (at_us.saturating_add(saved.lead_us), saved.skips.ranges.clone());
    let commands: [Command; 2] = [Command::Commit(commit), Command::Skip { at_us, earlier }];
    commands.iter().map(|it| encode(it).into()).collect()
}

/// The machine of each scope's group.
#[derive(Debug)]
pub(crate) struct EventMachine;

/// The reply is a `Result<T, Rejection>` in postcard, with the `T` of the method of `Backend`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Command<B = Bytes> {
    Append(AppendCommand<B>),
    Cut(Cut),
    Commit(Commit),
    /// Encoded commands of the other kinds, which succeed or fail separately. `T` lists their replies.
    Merged(Vec<B>),
    /// Raises the floor of new positions, and adds the ranges of a backup. It is never merged.
    Skip {
        at_us: u64,
        earlier: Ranges,
    },
}

/// The first byte of an encoded [`Command::Skip`].
const SKIP_TAG: u8 = 4;

/// The answer is in postcard, unless its variant says otherwise.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Question {
    /// The events as `events::read` writes them, and then the next position or 0, and the head, each
    /// as 8 bytes.
    Read(ReadRequest),
    /// The position as a varint and the row, or nothing.
    Find(String),
    Streams(Listing),
    /// It is news only if the head is beyond this position, or if there is none.
    Info(Option<u64>),
    Get(Vec<String>),
    Scan(Listing),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Rejection {
    Conflict(Conflict),
    Invalid(String),
}

impl From<Conflict> for Rejection {
    fn from(conflict: Conflict) -> Self {
        Self::Conflict(conflict)
    }
}

impl From<Rejection> for EventError {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::Conflict(conflict) => Self::Conflict(conflict),
            Rejection::Invalid(why) => Self::Invalid(why),
        }
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("it is plain data")
}

fn apply(rows: &mut Rows, command: &[u8], now_ms: u64, may_merge: bool) -> Vec<u8> {
    fn done(value: impl Serialize) -> Vec<u8> {
        encode(&Ok::<_, Rejection>(value))
    }
    let invalid =
        |why| encode(&Err::<(), _>(Rejection::Invalid(format!("invalid command: {why}"))));
    match postcard::from_bytes::<Command<&[u8]>>(command) {
        Ok(Command::Append(it)) => encode(&events::append(rows, &it, now_ms)),
        Ok(Command::Cut(cut)) => done(events::cut(rows, &cut)),
        Ok(Command::Commit(it)) => done(commit(rows, &it)),
        Ok(Command::Merged(all)) if may_merge => {
            done(all.iter().map(|it| apply(rows, it, now_ms, false)).collect::<Vec<_>>())
        }
        Ok(Command::Skip { at_us, earlier }) if may_merge => {
            head::raise_floor(rows, at_us, earlier);
            done(())
        }
        Ok(Command::Merged(_) | Command::Skip { .. }) => {
            invalid("merged commands are nested".to_owned())
        }
        Err(why) => invalid(why.to_string()),
    }
}

impl DiskMachine for EventMachine {
    const NAME: &'static str = "events";
    const VERSION: u32 = 2;
    const COMPARES_STATE: bool = true;
    const STRICT_COMMANDS: bool = false;
    type Command = ByteVec;
    type Reply = ByteVec;

    fn apply(rows: &mut Rows, meta: &Meta, command: ByteVec, _: &mut Effects) -> ByteVec {
        apply(rows, &command, meta.wall.as_millis(), true).into()
    }

    fn since(command: &ByteVec) -> u32 {
        if command.first() == Some(&SKIP_TAG) { 2 } else { 1 }
    }

    fn wants_upgrade(rows: &Rows) -> bool {
        rows.get(&key(RECORDS, TOKEN_FLOOR)).is_some()
    }

    fn find_violations(rows: &Rows, found: &mut Violations) {
        invariants::find(rows, found);
    }

    fn query(rows: &Rows, query: &[u8]) -> Option<QueryReply> {
        let (head, mut is_news) = (|| counter(rows, head::HEAD), true);
        let answer = match postcard::from_bytes(query).ok()? {
            Question::Read(request) => {
                let mut page = Vec::new();
                let next = events::read(rows, &request, &mut page).unwrap_or(0);
                page.extend([next, head()].map(u64::to_le_bytes).as_flattened());
                page
            }
            Question::Find(id) => events::find(rows, &id).map(|it| it.to_row()).unwrap_or_default(),
            Question::Streams(listing) => encode(&events::streams(rows, &listing)),
            Question::Info(known) => {
                let head = head();
                is_news = Some(head) > known;
                encode(&ScopeInfo { head })
            }
            Question::Get(keys) => {
                let get = |it: &String| record(it.as_bytes(), &rows.get(&key(RECORDS, it))?);
                encode(&page(keys.iter().map(get), |it| it.as_ref().map_or(0, |it| it.value.len())))
            }
            Question::Scan(listing) => encode(&scan(rows, &listing)),
        };
        Some(QueryReply { answer, is_news })
    }
}

fn key(letter: u8, text: &str) -> Vec<u8> {
    [&[letter], text.as_bytes()].concat()
}

fn counter(rows: &Rows, letter: u8) -> u64 {
    rows.get(&[letter]).and_then(|row| row.first_chunk().copied()).map_or(0, u64::from_be_bytes)
}

fn set_counter(rows: &mut Rows, letter: u8, value: u64) {
    rows.put(&[letter], &value.to_be_bytes());
}

fn record(key: &[u8], row: &[u8]) -> Option<Record> {
    let (version, value) = row.split_first_chunk()?;
    let (version, value) = (u64::from_be_bytes(*version), Bytes::copy_from_slice(value));
    Some(Record { key: String::from_utf8(key.to_vec()).ok()?, version, value })
}

/// Collects items until their sizes reach [`PAGE_BYTES`].
fn page<T>(items: impl Iterator<Item = T>, size: impl Fn(&T) -> usize) -> Vec<T> {
    let mut bytes = 0;
    let fits = |item: &T| {
        let has_room = bytes < PAGE_BYTES;
        bytes += size(item);
        has_room
    };
    items.take_while(fits).collect()
}

fn scan(rows: &Rows, Listing { prefix, after, limit }: &Listing) -> Vec<Record> {
    let (start, last) = (key(RECORDS, prefix), key(RECORDS, after));
    let from = if after >= prefix { Excluded(&last[..]) } else { Included(&start[..]) };
    let found = rows.range(from, Unbounded).take_while(|(key, _)| key.starts_with(&start));
    page(found.take(*limit).filter_map(|(key, row)| record(&key[1..], &row)), |it| it.value.len())
}

fn commit(rows: &mut Rows, Commit { checks, writes }: &Commit) -> bool {
    let version = |it: &str| Some(u64::from_be_bytes(*rows.get(&key(RECORDS, it))?.first_chunk()?));
    if checks.iter().any(|(key, expected)| version(key).unwrap_or(0) != *expected) {
        return false;
    }
    let revision = counter(rows, REVISION) + 1;
    set_counter(rows, REVISION, revision);
    for (name, value) in writes {
        match value {
            Some(value) => {
                rows.put(&key(RECORDS, name), &[&revision.to_be_bytes(), &value[..]].concat())
            }
            None => rows.delete(&key(RECORDS, name)),
        }
    }
    true
}
