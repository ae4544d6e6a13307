//! The commands of one consumer of a group. The script `group.lua` makes each step atomic.

use std::{
    hash::{BuildHasher as _, RandomState},
    ops::Range,
    time::Duration,
};

use purlin_pipeline_engine::{CHUNK_BYTES, CHUNK_MESSAGES, Failure, Notation};
use redis::{Cmd, FromRedisValue, RedisError, Value, aio::MultiplexedConnection, cmd};

const SCRIPT: &str = concat!(include_str!("record.lua"), include_str!("group.lua"));

/// The position of an entry, and its fields.
pub(super) type Entry = (u64, Vec<(Vec<u8>, Vec<u8>)>);

/// One consumer, which exists for one session.
#[derive(Debug)]
pub(super) struct Group {
    redis: MultiplexedConnection,
    stream: String,
    name: String,
    consumer: String,
    claim_after: Duration,
}

/// Where a group starts if it does not exist.
#[derive(Debug, Clone, Copy)]
pub(super) enum Start {
    Oldest,
    End,
    /// At the oldest entry. The pipeline has had a group before, so the earlier ids are lost.
    Again,
}

/// The state of a group, before the read that came with it.
#[derive(Debug)]
pub(super) struct Survey {
    /// The last position that a consumer has received.
    pub(super) delivered: u64,
    /// All entries up to this position are acknowledged or lost.
    pub(super) settled: u64,
    /// The last position that was added.
    pub(super) newest: u64,
    /// The last position that `XDEL` has deleted between other entries, or 0.
    pub(super) deleted: u64,
    pub(super) lag: Option<u64>,
    /// Whether a stopped consumer has pending entries.
    pub(super) has_abandoned: bool,
    pub(super) losses: Vec<Loss>,
}

/// One page of the pending entries.
#[derive(Debug)]
pub(super) struct Claimed {
    /// Where the next page starts, unless this one is empty.
    pub(super) cursor: Option<u64>,
    /// The entries of stopped consumers, each with the position of the entry before it.
    pub(super) entries: Vec<(u64, Entry)>,
    pub(super) losses: Vec<Loss>,
}

/// A loss that Redis remembers until [`Group::forget`], so that it survives the node that found it.
#[derive(Debug)]
pub(super) struct Loss {
    note: String,
    pub(super) positions: Range<u64>,
    pub(super) cause: String,
}

impl Group {
    pub(super) fn new(
        redis: MultiplexedConnection,
        stream: &str,
        name: &str,
        node: &str,
        claim_after: Duration,
    ) -> Self {
        // With a new name, a late read of the previous session cannot leave an entry that no session holds.
        let consumer = format!("{node}/{:016x}", RandomState::new().hash_one(()));
        Self { redis, stream: stream.to_owned(), name: name.to_owned(), consumer, claim_after }
    }

    /// Creates the group if necessary, marks this consumer as alive, and reads up to `count` new entries.
    pub(super) async fn read(
        &self,
        start: Start,
        count: usize,
    ) -> Result<(Survey, Vec<Entry>), Failure> {
        if count > 0
            && let Some(read) = self.try_read(start, count).await?
        {
            return Ok(read);
        }
        let (state, read) = self.query(&self.survey(start, count)).await?;
        Ok((Survey::parse(state)?, entries(read)?))
    }

    /// As [`Group::read`], with one request. Reads nothing if Redis is full, because it then refuses
    /// transactions.
    pub(super) async fn try_read(
        &self,
        start: Start,
        count: usize,
    ) -> Result<Option<(Survey, Vec<Entry>)>, Failure> {
        // Entries are read outside the script, because copying them through Lua is slow.
        let mut both = redis::pipe();
        both.atomic().add_command(self.survey(start, 0)).cmd("XREADGROUP");
        both.arg(("GROUP", &self.name, &self.consumer, "COUNT", count));
        both.arg(("STREAMS", &self.stream, ">"));
        match both.query_async::<((Value, Value), Value)>(&mut self.redis.clone()).await {
            Ok(((state, _), read)) => Ok(Some((Survey::parse(state)?, entries(read)?))),
            Err(error) if is_out_of_memory(&error) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Takes the entries of stopped consumers from the page of pending entries after `cursor`.
    pub(super) async fn claim(&self, cursor: u64) -> Result<Claimed, Failure> {
        let mut claim = self.script("claim");
        claim.arg((id(cursor), CHUNK_MESSAGES, CHUNK_BYTES));
        let (cursor, claimed, notes): (Option<String>, Value, Vec<String>) =
            self.query(&claim).await?;
        let parse = |pair| {
            let [after, claimed] = array(pair)?;
            Ok((position_of(after)?, entry(claimed)?))
        };
        Ok(Claimed {
            cursor: cursor.as_deref().map(position).transpose()?,
            entries: list(claimed)?.into_iter().map(parse).collect::<Result<_, Failure>>()?,
            losses: losses(notes)?,
        })
    }

    /// Returns the position of the newest entry before `end`.
    pub(super) async fn newest_before(&self, end: u64) -> Result<Option<u64>, Failure> {
        let mut range = cmd("XREVRANGE");
        range.arg((&self.stream, id(end.saturating_sub(1)), "-", "COUNT", 1));
        let newest = list(self.query(&range).await?)?.pop();
        Ok(newest.map(entry).transpose()?.map(|(position, _)| position))
    }

    /// Returns the command that waits for an entry after `position`, without taking it.
    pub(super) fn wait(&self, position: u64, within: Duration) -> Cmd {
        let mut wait = cmd("XREAD");
        wait.arg(("COUNT", 1, "BLOCK", millis(within), "STREAMS", &self.stream, id(position)));
        wait
    }

    pub(super) async fn acknowledge(&self, positions: &[u64]) -> Result<(), Failure> {
        let mut acknowledge = cmd("XACK");
        acknowledge.arg((&self.stream, &self.name));
        for position in positions {
            acknowledge.arg(id(*position));
        }
        self.query(&acknowledge).await
    }

    pub(super) async fn forget(&self, loss: &Loss) -> Result<(), Failure> {
        self.query(cmd("XGROUP").arg(("DELCONSUMER", &self.stream, &self.name, &loss.note))).await
    }

    /// Lets the other consumers claim this one's entries at once.
    pub(super) async fn close(&self) -> Result<(), Failure> {
        self.query(&self.script("close")).await
    }

    fn survey(&self, start: Start, count: usize) -> Cmd {
        let start = match start {
            Start::Oldest => "oldest",
            Start::End => "end",
            Start::Again => "again",
        };
        let mut survey = self.script("survey");
        survey.arg((start, count));
        survey
    }

    fn script(&self, operation: &str) -> Cmd {
        let mut script = cmd("EVAL");
        script.arg((SCRIPT, 1, &self.stream, operation, &self.name, &self.consumer));
        script.arg(millis(self.claim_after));
        script
    }

    async fn query<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, Failure> {
        Ok(command.query_async(&mut self.redis.clone()).await?)
    }
}

impl Survey {
    fn parse(state: Value) -> Result<Self, Failure> {
        let [delivered, settled, newest, deleted, lag, has_abandoned, notes] = array(state)?;
        let lag = Option::<i64>::from_redis_value(lag)?;
        Ok(Self {
            delivered: position_of(delivered)?,
            settled: position_of(settled)?,
            newest: position_of(newest)?,
            deleted: position_of(deleted)?,
            lag: lag.and_then(|lag| u64::try_from(lag).ok()),
            has_abandoned: bool::from_redis_value(has_abandoned)?,
            losses: losses(Vec::from_redis_value(notes)?)?,
        })
    }
}

fn losses(notes: Vec<String>) -> Result<Vec<Loss>, Failure> {
    let parse = |note: String| {
        let [_, cause, after, before, count] = Vec::from_iter(note.split(' '))[..] else {
            return Err(format!("the group has a consumer with the reserved name {note:?}").into());
        };
        let cause = match (cause, count) {
            ("group", _) => {
                "the stream or its group was deleted, so any entry with such an id is lost"
                    .to_owned()
            }
            ("pending", _) => {
                format!("{count} entries were trimmed or deleted while they were pending")
            }
            (_, "0") => "unread entries may have been trimmed or deleted; Redis cannot count them"
                .to_owned(),
            _ => format!("{count} entries were trimmed or deleted before they were read"),
        };
        Ok(Loss { positions: position(after)? + 1..position(before)?, cause, note })
    };
    notes.into_iter().map(parse).collect()
}

/// Reads the answer of `XREADGROUP` for one stream.
fn entries(read: Value) -> Result<Vec<Entry>, Failure> {
    let entries = match read {
        Value::Map(mut streams) => streams.pop().map(|(_, entries)| entries),
        streams => list(streams)?.pop().map(array).transpose()?.map(|[_, entries]| entries),
    };
    list(entries.unwrap_or_default())?.into_iter().map(entry).collect()
}

fn entry(entry: Value) -> Result<Entry, Failure> {
    let [id, fields] = array(entry)?;
    let mut values = list(fields)?.into_iter();
    let mut fields = Vec::with_capacity(values.len() / 2);
    while let Some(pair) = values.next().zip(values.next()) {
        let (Value::BulkString(name), Value::BulkString(value)) = pair else {
            return Err(unexpected());
        };
        fields.push((name, value));
    }
    Ok((position_of(id)?, fields))
}

fn list(value: Value) -> Result<Vec<Value>, Failure> {
    match value {
        Value::Array(values) => Ok(values),
        Value::Nil => Ok(Vec::new()),
        _ => Err(unexpected()),
    }
}

fn array<const N: usize>(value: Value) -> Result<[Value; N], Failure> {
    list(value)?.try_into().ok().ok_or_else(unexpected)
}

fn unexpected() -> Failure {
    "Redis has sent an unexpected answer".into()
}

fn position_of(id: Value) -> Result<u64, Failure> {
    position(&String::from_redis_value(id)?)
}

fn position(id: &str) -> Result<u64, Failure> {
    Notation::StreamId.parse(id).filter(|it| *it < u64::MAX).ok_or_else(|| {
        format!(
            "the entry id {id} exceeds limit {}: let Redis choose the ids",
            self::id(u64::MAX - 1)
        )
        .into()
    })
}

pub(super) fn id(position: u64) -> String {
    Notation::StreamId.format(position)
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn is_out_of_memory(error: &RedisError) -> bool {
    let errors = error.clone().into_server_errors();
    errors.is_some_and(|all| all.iter().any(|(_, error)| error.code() == "OOM"))
}
