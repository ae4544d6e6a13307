//! The back end in a Raft group.

mod merge;

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use bytes::Bytes;
use purlin_backend::StoreError;
use purlin_consensus::{CommandError, Group, OnDisk, ReadError};
use purlin_core::{Advice, Outcome};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use self::merge::Merger;
use crate::{
    Appended, Event, EventError, ScopeInfo, StreamInfo,
    append::AppendCommand,
    backend::{Answer, Backend, Commit, Cut, Freshness, Listing, RawPage, ReadRequest, Record},
    event::body::take_varint,
    machine::{Command, EventMachine, Question, Rejection, encode},
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Longer than a member holds a long poll.
const POLL_TIMEOUT: Duration = Duration::from_secs(30);

/// One scope's group. It also works on a node without a replica.
pub(crate) struct Replicated {
    pub(crate) group: Group<OnDisk<EventMachine>>,
    /// The highest log index that this node has seen. No read answers from before it.
    seen: AtomicU64,
    merger: Merger,
}

impl Replicated {
    /// Also returns the task that sends its commands.
    pub(crate) fn new(group: Group<OnDisk<EventMachine>>) -> (Self, impl Future<Output = ()>) {
        let (merger, task) = Merger::new(group.clone());
        (Self { group, seen: AtomicU64::new(0), merger }, task)
    }

    async fn execute<T: DeserializeOwned>(&self, command: Command) -> Result<T, EventError> {
        let (index, reply) = self.merger.execute(&self.group, encode(&command)).await?;
        self.seen.fetch_max(index, Ordering::Relaxed);
        let reply: Result<T, Rejection> = postcard::from_bytes(&reply)
            .map_err(|why| StoreError::Unknown(format!("cannot decode the reply: {why}")))?;
        Ok(reply?)
    }

    async fn ask(&self, question: Question, age: Freshness) -> Result<Bytes, EventError> {
        let within = if matches!(question, Question::Info(Some(_))) {
            POLL_TIMEOUT
        } else {
            REQUEST_TIMEOUT
        };
        let (question, seen) = (encode(&question), self.seen.load(Ordering::Relaxed));
        let asked = async {
            match age {
                Freshness::Latest => {
                    self.group.read(&question, within).await.map(|it| (it.index, it.value))
                }
                Freshness::Monotonic => {
                    match timeout(within, self.group.long_poll(&question, seen)).await {
                        Ok(read) => read.map(|it| (it.index, it.value)),
                        Err(_) => Err(ReadError::NoQuorum { group: self.group.name().to_owned() }),
                    }
                }
            }
        };
        let (index, answer) = tokio::select! {
            biased;
            read = asked => read.map_err(|error| self.unavailable(&error))?,
            _ = self.group.stopped() => return Err(StoreError::Closed.into()),
        };
        self.seen.fetch_max(index, Ordering::Relaxed);
        Ok(answer.into())
    }

    /// A member with a damaged file stops, so its readers would otherwise see only a missing leader.
    fn unavailable(&self, error: &ReadError) -> StoreError {
        StoreError::Unavailable(match self.group.status().and_then(|status| status.damage) {
            Some(why) => format!("{error}; its file is damaged here (alarm damaged_rows): {why}"),
            None => error.to_string(),
        })
    }

    fn ask_for<T: DeserializeOwned>(&self, question: Question, age: Freshness) -> Answer<'_, T> {
        Box::pin(async move {
            postcard::from_bytes(&self.ask(question, age).await?).ok().ok_or_else(unreadable)
        })
    }
}

fn unreadable() -> EventError {
    StoreError::Unusable("cannot decode the answer of a member: upgrade this node".to_owned())
        .into()
}

fn convert(error: CommandError) -> StoreError {
    match (error.outcome(), error.advice()) {
        (Outcome::Unknown, _) => StoreError::Unknown(error.to_string()),
        (Outcome::NotDone, Advice::GiveUp) => StoreError::Unusable(error.to_string()),
        (Outcome::NotDone, _) => StoreError::Unavailable(error.to_string()),
    }
}

/// Decodes the answer to [`Question::Read`]. The events share its memory.
pub(crate) fn decode_page(answer: Bytes) -> Option<RawPage> {
    let (rest, head) = answer.split_last_chunk()?;
    let (mut rest, next) = rest.split_last_chunk()?;
    let mut events = Vec::new();
    while !rest.is_empty() {
        let (position, length) = (take_varint(&mut rest)?, take_varint(&mut rest)?);
        let row = rest.split_off(..usize::try_from(length).ok()?)?;
        events.push(Event::from_row(position, row, &answer)?);
    }
    let next = Some(u64::from_le_bytes(*next)).filter(|next| *next > 0);
    Some(RawPage { events, next, head: u64::from_le_bytes(*head) })
}

impl Backend for Replicated {
    fn append(&self, command: AppendCommand) -> Answer<'_, Appended> {
        Box::pin(self.execute(Command::Append(command)))
    }

    fn read<'a>(&'a self, request: &'a ReadRequest, age: Freshness) -> Answer<'a, RawPage> {
        let question = Question::Read(request.clone());
        Box::pin(async move { decode_page(self.ask(question, age).await?).ok_or_else(unreadable) })
    }

    fn find<'a>(&'a self, id: &'a str) -> Answer<'a, Option<Event>> {
        Box::pin(async move {
            let answer = self.ask(Question::Find(id.to_owned()), Freshness::Latest).await?;
            let mut row = &answer[..];
            let Some(position) = take_varint(&mut row) else { return Ok(None) };
            Event::from_row(position, row, &answer).map(Some).ok_or_else(unreadable)
        })
    }

    fn streams<'a>(&'a self, listing: &'a Listing) -> Answer<'a, Vec<StreamInfo>> {
        self.ask_for(Question::Streams(listing.clone()), Freshness::Latest)
    }

    fn cut(&self, cut: Cut) -> Answer<'_, u64> {
        Box::pin(self.execute(Command::Cut(cut)))
    }

    fn info(&self, age: Freshness) -> Answer<'_, ScopeInfo> {
        self.ask_for(Question::Info(None), age)
    }

    fn head_after(&self, known: u64) -> Answer<'_, u64> {
        let info = self.ask_for(Question::Info(Some(known)), Freshness::Monotonic);
        Box::pin(async { info.await.map(|ScopeInfo { head }| head) })
    }

    fn get<'a>(&'a self, keys: &'a [String], age: Freshness) -> Answer<'a, Vec<Option<Record>>> {
        self.ask_for(Question::Get(keys.to_vec()), age)
    }

    fn scan<'a>(&'a self, listing: &'a Listing, age: Freshness) -> Answer<'a, Vec<Record>> {
        self.ask_for(Question::Scan(listing.clone()), age)
    }

    fn commit<'a>(&'a self, commit: &'a Commit) -> Answer<'a, bool> {
        Box::pin(self.execute(Command::Commit(commit.clone())))
    }
}
