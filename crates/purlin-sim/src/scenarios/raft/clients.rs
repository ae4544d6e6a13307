//! Client operations on the Raft group. Each runs on a host and records its outcome in the history.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use purlin::{
    Node,
    agreement::{
        client::{Coordinator, Guard, KvError, LockOptions},
        coordination::{Condition, Operation, Outcome, Relation, Txn},
    },
    core::NodeName,
};
use purlin_check::linearizability::Act;

use super::book::{Accepted, Grant, How, Shared, Taken, Value};
use crate::{ms, secs};

/// How long a call waits for an answer.
pub(super) const WITHIN: Duration = secs(4);
/// The group that every cluster with voters has.
pub(super) const MAIN: &str = "main";
/// How often a lock holder checks that it still holds the lock.
const LOOK_EVERY: Duration = ms(20);

/// The group under test, and how each node joins it.
#[derive(Debug, Clone)]
pub(super) struct Place {
    pub(super) group: &'static str,
    /// The initial voters.
    pub(super) founders: BTreeSet<NodeName>,
    /// Nodes that may become members later.
    pub(super) joiners: BTreeSet<NodeName>,
}

impl Place {
    /// Returns a client for the group, or `None` if a disk error keeps this incarnation from taking
    /// part.
    pub(super) async fn coordinator(&self, node: &Node) -> Option<Coordinator> {
        if self.group == MAIN {
            return Some(node.coordinator()?.within(WITHIN));
        }
        let raft = node.raft()?;
        let group = match self.joiners.contains(&node.id().name) {
            true => raft.join(self.group, &self.founders).await,
            false => raft.group(self.group, &self.founders).await,
        };
        Some(Coordinator::new(group.ok()?).within(WITHIN))
    }
}

/// A client that performs one operation.
pub(super) struct Client {
    pub(super) node: Node,
    pub(super) place: Place,
    pub(super) book: Shared,
}

/// An operation on one key.
#[derive(Debug, Clone)]
pub(super) enum Ask {
    Put(Value),
    Delete,
    /// Compare-and-set, with the expected value and the new value.
    Cas(Option<Value>, Value),
    Get,
    /// A local read on the leader, under its lease.
    Leased,
    /// Writes two keys atomically. The history records them as one key.
    PutPair(Value),
    GetPair,
}

impl Ask {
    pub(super) fn act(&self) -> Act<Value> {
        match *self {
            Self::Put(value) | Self::PutPair(value) => Act::Write(Some(value)),
            Self::Delete => Act::Write(None),
            Self::Cas(expected, new) => {
                Act::CompareAndSet { expected, new: Some(new), done: false }
            }
            Self::Get | Self::Leased | Self::GetPair => Act::Read(None),
        }
    }
}

fn bytes(value: Value) -> Bytes {
    value.to_string().into()
}

fn value(bytes: &[u8]) -> Value {
    let text = std::str::from_utf8(bytes).expect("only numbers are written");
    text.parse().expect("only numbers are written")
}

fn halves(key: &str) -> [String; 2] {
    [format!("{key}/left"), format!("{key}/right")]
}

fn not_done(error: &KvError) -> How {
    error.outcome().into()
}

impl Client {
    fn now(&self) -> Duration {
        self.node.clock().now().since_start()
    }

    /// Performs the operation and records its outcome under `number`.
    pub(super) async fn ask(self, number: usize, key: &str, ask: Ask) {
        let how = match self.place.coordinator(&self.node).await {
            Some(on) => self.answer(&on, key, ask).await,
            None => How::NotDone,
        };
        let at = self.now();
        self.book.lock().end(number, at, how);
    }

    async fn answer(&self, on: &Coordinator, key: &str, ask: Ask) -> How {
        let (kv, act) = (on.kv(), ask.act());
        match ask {
            Ask::Put(new) => match kv.put(key, bytes(new)).await {
                Ok(written) => How::Done(act, Some(written.revision)),
                Err(error) => not_done(&error),
            },
            Ask::Delete => match kv.delete(key, None).await {
                Ok((_, revision)) => How::Done(act, Some(revision)),
                Err(error) => not_done(&error),
            },
            Ask::Cas(None, new) => {
                let is = |done| Act::CompareAndSet { expected: None, new: Some(new), done };
                match kv.put_if(key, bytes(new), 0).await {
                    Ok(written) => How::Done(is(true), Some(written.revision)),
                    Err(KvError::Conflict { revision, .. }) => How::Done(is(false), Some(revision)),
                    Err(error) => not_done(&error),
                }
            }
            Ask::Cas(Some(old), new) => {
                let is = Relation::Equal;
                let condition = Condition::Value { key: key.to_owned(), is, than: bytes(old) };
                let then = vec![put(key, new)];
                let txn = Txn { conditions: vec![condition], then, otherwise: Vec::new() };
                match kv.txn(txn).await {
                    Ok((done, _, revision)) => {
                        let (expected, new) = (Some(old), Some(new));
                        How::Done(Act::CompareAndSet { expected, new, done }, Some(revision))
                    }
                    Err(error) => not_done(&error),
                }
            }
            Ask::Get => match kv.get(key).await {
                Ok(got) => {
                    let seen = got.entry.map(|entry| value(&entry.value));
                    How::Done(Act::Read(seen), Some(got.revision))
                }
                Err(error) => not_done(&error),
            },
            Ask::Leased => {
                let read = on.group().leased(|machine| {
                    let seen = machine.get(key).map(|entry| value(&entry.value));
                    (seen, machine.revision())
                });
                match read.map(purlin::agreement::group::Seen::into_inner) {
                    Ok((seen, revision)) => How::Done(Act::Read(seen), Some(revision)),
                    Err(_) => How::NotDone,
                }
            }
            Ask::PutPair(new) => {
                let then = halves(key).iter().map(|half| put(half, new)).collect();
                match kv.txn(Txn { then, ..Txn::default() }).await {
                    Ok((_, _, revision)) => How::Done(act, Some(revision)),
                    Err(error) => not_done(&error),
                }
            }
            Ask::GetPair => {
                let then = halves(key).into_iter().map(|key| Operation::Get { key }).collect();
                match kv.txn(Txn { then, ..Txn::default() }).await {
                    Ok((_, outcomes, revision)) => {
                        How::Done(Act::Read(self.pair(&outcomes)), Some(revision))
                    }
                    Err(error) => not_done(&error),
                }
            }
        }
    }

    fn pair(&self, outcomes: &[Outcome]) -> Option<Value> {
        let seen: Vec<Option<Value>> = outcomes
            .iter()
            .map(|outcome| match outcome {
                Outcome::Got(entry) => entry.as_ref().map(|entry| value(&entry.value)),
                Outcome::Written(_) | Outcome::Deleted(_) => None,
            })
            .collect();
        if seen[0] != seen[1] {
            let torn =
                format!("a transaction read {seen:?} where both are always written together");
            self.book.lock().torn.get_or_insert(torn);
        }
        seen[0]
    }

    /// Takes the next sequence number.
    pub(super) async fn number(self) {
        let Some(on) = self.place.coordinator(&self.node).await else { return };
        let asked = self.now();
        // If the reply is lost, any allocated number is lost too.
        let Ok(number) = on.sequence("numbers").next().await else { return };
        let heard = self.now();
        self.book.lock().taken.push(Taken { number, asked, heard });
    }

    /// Acquires a lock, writes under it until `work` has elapsed or the lock is lost, and releases
    /// it.
    pub(super) async fn hold(self, lock: &str, ttl: Duration, wait: Duration, work: Duration) {
        let Some(on) = self.place.coordinator(&self.node).await else { return };
        let asked = self.now();
        let owner = self.node.id().name.to_string();
        let options =
            LockOptions { ttl, wait: Some(wait), owner: owner.clone(), ..LockOptions::default() };
        let Ok(guard) = on.locks().lock(lock, options).await else { return };
        if !guard.is_held() {
            // The lease expired before the grant arrived.
            return;
        }
        let number = {
            let (mut book, now) = (self.book.lock(), self.now());
            let (lock, token) = (lock.to_owned(), guard.token());
            book.grants.push(Grant { lock, host: owner, token, asked, from: now, last: now });
            book.grants.len() - 1
        };
        let ends = self.now() + work;
        while guard.is_held() && self.now() < ends {
            self.book.lock().grants[number].last = self.now();
            self.write(&guard, lock).await;
            tokio::time::sleep(LOOK_EVERY).await;
        }
        // Write once more. If the lock was lost, the group must refuse this write.
        self.write(&guard, lock).await;
        guard.release(secs(1)).await;
    }

    async fn write(&self, guard: &Guard, lock: &str) {
        let key = format!("fenced/{lock}");
        if let Ok(written) = guard.fenced_write(&key, guard.token().to_string()).await {
            let (token, revision) = (guard.token(), written.revision);
            self.book.lock().accepted.push(Accepted { lock: lock.to_owned(), token, revision });
        }
    }
}

fn put(key: &str, new: Value) -> Operation {
    Operation::Put { key: key.to_owned(), value: bytes(new), ttl_ms: None, lease: None }
}
