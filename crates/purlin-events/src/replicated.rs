//! The back end in a Raft group.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use purlin_backend::{
    GroupClient, GroupManager, Merging, POLL_TIMEOUT, REQUEST_TIMEOUT, StoreError,
};
use purlin_consensus::CommandError;
use purlin_core::postcard;
use purlin_host::cut::Pinned;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use crate::{
    Appended, Event, EventError, ScopeInfo, StreamInfo,
    append::AppendCommand,
    backend::{Answer, Backend, Commit, Cut, Freshness, Listing, RawPage, ReadRequest, Record},
    event::body::take_varint,
    machine::{Command, EventMachine, Question, Rejection, encode, raise},
    skips::Saved,
};

/// One scope's group.
pub(crate) struct Replicated {
    pub(crate) client: GroupClient<EventMachine>,
    manager: Arc<GroupManager>,
    /// The last recovery that this node knew when it checked for an empty scope. `u64::MAX` until then.
    raised_after: AtomicU64,
}

impl Merging for EventMachine {
    fn merge(commands: Vec<Bytes>) -> Vec<u8> {
        encode(&Command::Merged(commands))
    }

    fn split(reply: &[u8]) -> Option<Vec<&[u8]>> {
        postcard::from_bytes::<Result<_, Rejection>>(reply).ok()?.ok()
    }
}

impl Replicated {
    pub(crate) fn new(client: GroupClient<EventMachine>, manager: &Arc<GroupManager>) -> Self {
        Self { client, manager: Arc::clone(manager), raised_after: u64::MAX.into() }
    }

    /// A recovery or a restore may have lost a whole scope with the name of this empty one.
    async fn raise_if_empty(&self) -> Result<(), EventError> {
        if self.info(Freshness::Latest).await?.head == 0
            && let Some(at_us) = self.manager.last_loss().await
        {
            self.skip(at_us, Saved::default()).await?;
        }
        Ok(())
    }

    async fn execute<T: DeserializeOwned>(&self, command: Command) -> Result<T, EventError> {
        let recovery = match &command {
            Command::Append(append) => append.recovery,
            _ => None,
        };
        let recovery = recovery.unwrap_or_else(|| self.client.group().last_recovery());
        let reply = self.client.execute_after(recovery, encode(&command)).await?;
        let reply: Result<T, Rejection> = postcard::from_bytes(&reply)
            .map_err(|why| StoreError::Unknown(format!("cannot decode the reply: {why}")))?;
        Ok(reply?)
    }

    async fn ask(&self, question: Question, age: Freshness) -> Result<Bytes, EventError> {
        let waits = matches!(question, Question::Info(Some(_)));
        let within = if waits { POLL_TIMEOUT } else { REQUEST_TIMEOUT };
        Ok(match age {
            Freshness::Latest => self.client.read(&encode(&question)).await?,
            Freshness::Monotonic => {
                self.client.poll(&encode(&question), self.client.seen(), within).await?
            }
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

/// A scope's group as it was at a cut. It answers what a backup reads.
pub(crate) struct AtCut(pub(crate) Arc<dyn Pinned>);

impl AtCut {
    async fn ask(&self, question: Question) -> Result<Vec<u8>, EventError> {
        Ok(self.0.query(encode(&question)).await.map_err(StoreError::Unavailable)?)
    }

    fn ask_for<T: DeserializeOwned>(&self, question: Question) -> Answer<'_, T> {
        Box::pin(async {
            postcard::from_bytes(&self.ask(question).await?).ok().ok_or_else(unreadable)
        })
    }
}

fn not_at_cut<'a, T>() -> Answer<'a, T> {
    Box::pin(async {
        Err(StoreError::Unusable("a backup does not send this request".to_owned()).into())
    })
}

impl Backend for AtCut {
    fn append(&self, _: AppendCommand) -> Answer<'_, Appended> {
        not_at_cut()
    }

    fn read<'a>(&'a self, request: &'a ReadRequest, _: Freshness) -> Answer<'a, RawPage> {
        let question = Question::Read(request.clone());
        Box::pin(async { decode_page(self.ask(question).await?.into()).ok_or_else(unreadable) })
    }

    fn find<'a>(&'a self, _: &'a str) -> Answer<'a, Option<Event>> {
        not_at_cut()
    }

    fn streams<'a>(&'a self, listing: &'a Listing) -> Answer<'a, Vec<StreamInfo>> {
        self.ask_for(Question::Streams(listing.clone()))
    }

    fn cut(&self, _: Cut) -> Answer<'_, u64> {
        not_at_cut()
    }

    fn info(&self, _: Freshness) -> Answer<'_, ScopeInfo> {
        self.ask_for(Question::Info(None))
    }

    fn head_after(&self, _: u64) -> Answer<'_, u64> {
        not_at_cut()
    }

    fn get<'a>(&'a self, keys: &'a [String], _: Freshness) -> Answer<'a, Vec<Option<Record>>> {
        self.ask_for(Question::Get(keys.to_vec()))
    }

    fn scan<'a>(&'a self, listing: &'a Listing, _: Freshness) -> Answer<'a, Vec<Record>> {
        self.ask_for(Question::Scan(listing.clone()))
    }

    fn commit<'a>(&'a self, _: &'a Commit) -> Answer<'a, bool> {
        not_at_cut()
    }
}

impl Backend for Replicated {
    fn is_recoverable(&self) -> bool {
        true
    }

    fn origin(&self) -> Answer<'_, u64> {
        Box::pin(async { Ok(self.client.group().history().await) })
    }

    fn skip(&self, at_us: u64, saved: Saved) -> Answer<'_, ()> {
        Box::pin(async move {
            let deadline = Instant::now() + REQUEST_TIMEOUT;
            for command in raise(at_us, &saved) {
                while let Err(error) =
                    Box::pin(self.client.group().command(&command, REQUEST_TIMEOUT)).await
                {
                    match error {
                        _ if Instant::now() < deadline => sleep(REQUEST_TIMEOUT / 100).await,
                        CommandError::TooNew { .. } if saved.is_cut => {
                            let why =
                                "new events would reuse positions: start and upgrade all members";
                            return Err(StoreError::Unavailable(why.to_owned()).into());
                        }
                        CommandError::TooNew { .. } => {
                            tracing::warn!(
                                group = self.client.group().name(),
                                "a member is down or runs release 0.1.2, so new events may reuse positions"
                            );
                            break;
                        }
                        error => return Err(StoreError::Unavailable(error.to_string()).into()),
                    }
                }
            }
            Ok(())
        })
    }

    fn append(&self, command: AppendCommand) -> Answer<'_, Appended> {
        Box::pin(async {
            let recovery = self.client.group().last_recovery();
            if !command.is_import && self.raised_after.load(Ordering::Relaxed) != recovery {
                Box::pin(self.raise_if_empty()).await?;
                self.raised_after.store(recovery, Ordering::Relaxed);
            }
            self.execute(Command::Append(command)).await
        })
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
