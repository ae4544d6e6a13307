//! A group of tables as a Raft group.

use std::time::Duration;

use bytes::Bytes;
use minicbor::bytes::ByteVec;
use purlin_backend::{
    GroupClient, GroupManager, Merging, POLL_TIMEOUT, REQUEST_TIMEOUT, StoreError,
};
use purlin_consensus::{DiskMachine, Effects, Meta, OnDisk, ReadError, Rows, machine::QueryReply};
use purlin_core::invariants::Violations;
use purlin_core::postcard;

use super::{Consistency, Freshness, is_news};
use crate::{
    TableError,
    error::Rejection,
    machine::{Answer, Command, Machine, Question, Time, answer, encode},
};

#[derive(Debug)]
pub(crate) struct TableMachine;

fn run<T>(
    rows: &mut Rows,
    meta: &Meta,
    effects: &mut Effects,
    step: impl FnOnce(&mut Machine<'_>) -> T,
) -> T {
    let time = Time { log_ms: meta.time.as_millis(), wall_ms: meta.wall.as_millis() };
    let mut machine = Machine::new(rows, time);
    let result = step(&mut machine);
    if let Some(ms) = machine.finish() {
        effects.timer("work", Duration::from_millis(ms)).expect("it is the only timer");
    }
    result
}

impl DiskMachine for TableMachine {
    const NAME: &'static str = "tables";
    const VERSION: u32 = 1;
    const COMPARES_STATE: bool = true;
    const STRICT_COMMANDS: bool = false;
    type Command = ByteVec;
    type Reply = ByteVec;

    fn apply(rows: &mut Rows, meta: &Meta, command: ByteVec, effects: &mut Effects) -> ByteVec {
        run(rows, meta, effects, |machine| machine.apply(&command)).into()
    }

    fn timeout(rows: &mut Rows, meta: &Meta, _: &str, effects: &mut Effects) {
        run(rows, meta, effects, |machine| machine.work());
    }

    fn find_violations(rows: &Rows, found: &mut Violations) {
        found.add_all(crate::machine::verify::differences(rows));
    }

    /// The query is whether to wait for news, and the question.
    fn query(rows: &Rows, query: &[u8]) -> Option<QueryReply> {
        let (waits, question) = postcard::from_bytes::<(bool, Question<'_>)>(query).ok()?;
        let answer = answer(rows, &question);
        Some(QueryReply { is_news: !waits || is_news(&answer), answer: encode(&answer) })
    }
}

/// Makes a recovered group skip the revisions that its lost logs may have issued.
pub(crate) fn raise_after_recovery(manager: &GroupManager) {
    manager.raise_after_recovery::<OnDisk<TableMachine>>(|floor| {
        vec![encode(&Command::Raise(floor)).into()]
    });
}

impl Merging for TableMachine {
    fn merge(commands: Vec<Bytes>) -> Vec<u8> {
        encode(&Command::Merged(commands.iter().map(|command| &command[..]).collect()))
    }

    fn split(reply: &[u8]) -> Option<Vec<&[u8]>> {
        postcard::from_bytes(reply).ok()
    }
}

#[derive(Debug)]
pub(crate) struct Replicated(pub(crate) GroupClient<TableMachine>);

impl Replicated {
    pub(super) fn local<T>(&self, read: impl FnOnce(&Rows) -> T) -> Result<T, StoreError> {
        let read = self.0.group().stale(|machine| machine.read(read));
        let read = read.map_err(|error| self.0.unavailable(&error))?;
        read.value.map_err(|fault| StoreError::Unavailable(fault.to_string()))
    }

    /// Whether this node's copy lacks an entry that the node has seen.
    pub(super) fn is_behind(&self) -> bool {
        self.0.group().stale(|_| ()).is_ok_and(|copy| copy.index < self.0.seen())
    }

    pub(super) async fn ask(
        &self,
        question: &Question<'_>,
        age: Freshness,
    ) -> Result<Answer, TableError> {
        let (client, group) = (&self.0, self.0.group());
        // The index that the state must include. Without one, the leader must confirm it.
        let before = client.seen();
        let mut least = match age {
            Freshness::Of(Consistency::Linearizable) => None,
            Freshness::Of(Consistency::Leased) => group.leased(|_| ()).ok().map(|it| it.index),
            Freshness::Of(Consistency::Stale) => Some(0),
            Freshness::Monotonic | Freshness::News => Some(client.seen()),
        };
        if question.is_small() && (least == Some(0) || !group.needs_other_member()) {
            let read = |machine: &OnDisk<_>| machine.read(|rows| answer(rows, question));
            let read = match least {
                Some(index) => group
                    .stale_from(
                        index,
                        if index > 0 { REQUEST_TIMEOUT / 4 } else { REQUEST_TIMEOUT },
                        read,
                    )
                    .await
                    .map(|it| (it.index, it.value)),
                None => Box::pin(group.linearizable(REQUEST_TIMEOUT, read))
                    .await
                    .map(|it| (it.index, it.value)),
            };
            match read {
                Ok((index, Ok(answer))) => {
                    match least {
                        None => client.confirm(before, index),
                        Some(_) => client.observe(index),
                    }
                    return Ok(answer?);
                }
                // This node has no usable copy, so another member may answer.
                Ok((_, Err(_))) | Err(ReadError::NotMember { .. } | ReadError::Stopped { .. }) => {}
                // A recovery may have lost that entry.
                Err(ReadError::Behind { .. }) if least.is_some_and(|it| it > 0) => least = None,
                Err(error) => return Err(client.unavailable(&error).into()),
            }
        }
        let query = encode(&(age == Freshness::News, question));
        let within = if age == Freshness::News { POLL_TIMEOUT } else { REQUEST_TIMEOUT };
        let answer = match least {
            Some(index) => Box::pin(client.poll(&query, index, within)).await?,
            None => Box::pin(client.read(&query)).await?,
        };
        let answer = postcard::from_bytes::<Result<Answer, Rejection>>(&answer);
        Ok(answer.ok().ok_or_else(TableError::unreadable)??)
    }
}
