//! Client operations on the Raft group. Each runs on a host and records its outcome in the history.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use purlin::{
    Node,
    coordination::{
        client::{Coordinator, Guard, KvError, LockOptions},
        machine::{Condition, Operation, Outcome, Relation, Txn},
    },
    core::NodeName,
};
use purlin_check::linearizability::Action;

use super::history::{Accepted, Grant, How, SequenceDraw, SharedObservations, Value};
use crate::{ms, secs};

/// How long a call waits for an answer.
pub(super) const REQUEST_TIMEOUT: Duration = secs(4);
/// The group that every cluster with voters has.
pub(super) const MAIN: &str = "main";
/// How often a lock holder checks that it still holds the lock.
const CHECK_INTERVAL: Duration = ms(20);

/// The group under test, and how each node joins it.
#[derive(Debug, Clone)]
pub(super) struct GroupSpec {
    pub(super) group: &'static str,
    /// The initial voters.
    pub(super) founders: BTreeSet<NodeName>,
    /// Nodes that may become members later.
    pub(super) joiners: BTreeSet<NodeName>,
}

impl GroupSpec {
    /// Returns a client for the group, or `None` if a disk error keeps this incarnation from taking
    /// part.
    pub(super) async fn coordinator(&self, node: &Node) -> Option<Coordinator> {
        if self.group == MAIN {
            return Some(node.coordinator()?.within(REQUEST_TIMEOUT));
        }
        let raft = node.raft()?;
        let group = match self.joiners.contains(&node.id().name) {
            true => raft.join(self.group, &self.founders).await,
            false => raft.group(self.group, &self.founders).await,
        };
        Some(Coordinator::new(group.ok()?).within(REQUEST_TIMEOUT))
    }
}

/// A client that performs one operation.
pub(super) struct Client {
    pub(super) node: Node,
    pub(super) spec: GroupSpec,
    pub(super) observations: SharedObservations,
}

/// An operation on one key.
#[derive(Debug, Clone)]
pub(super) enum Request {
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

impl Request {
    pub(super) fn act(&self) -> Action<Value> {
        match *self {
            Self::Put(value) | Self::PutPair(value) => Action::Write(Some(value)),
            Self::Delete => Action::Write(None),
            Self::Cas(expected, new) => {
                Action::CompareAndSet { expected, new: Some(new), done: false }
            }
            Self::Get | Self::Leased | Self::GetPair => Action::Read(None),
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
    pub(super) async fn request(self, number: usize, key: &str, request: Request) {
        let how = match self.spec.coordinator(&self.node).await {
            Some(coordinator) => self.execute(&coordinator, key, request).await,
            None => How::NotDone,
        };
        let at = self.now();
        self.observations.lock().end(number, at, how);
    }

    async fn execute(&self, coordinator: &Coordinator, key: &str, request: Request) -> How {
        let (kv, act) = (coordinator.kv(), request.act());
        match request {
            Request::Put(new) => match kv.put(key, bytes(new)).await {
                Ok(written) => How::Done(act, Some(written.revision)),
                Err(error) => not_done(&error),
            },
            Request::Delete => match kv.delete(key, None).await {
                Ok((_, revision)) => How::Done(act, Some(revision)),
                Err(error) => not_done(&error),
            },
            Request::Cas(None, new) => {
                let is = |done| Action::CompareAndSet { expected: None, new: Some(new), done };
                match kv.put_if(key, bytes(new), 0).await {
                    Ok(written) => How::Done(is(true), Some(written.revision)),
                    Err(KvError::Conflict { revision, .. }) => How::Done(is(false), Some(revision)),
                    Err(error) => not_done(&error),
                }
            }
            Request::Cas(Some(old), new) => {
                let is = Relation::Equal;
                let condition = Condition::Value { key: key.to_owned(), is, than: bytes(old) };
                let then = vec![put(key, new)];
                let txn = Txn { conditions: vec![condition], then, otherwise: Vec::new() };
                match kv.txn(txn).await {
                    Ok((done, _, revision)) => {
                        let (expected, new) = (Some(old), Some(new));
                        How::Done(Action::CompareAndSet { expected, new, done }, Some(revision))
                    }
                    Err(error) => not_done(&error),
                }
            }
            Request::Get => match kv.get(key).await {
                Ok(got) => {
                    let seen = got.entry.map(|entry| value(&entry.value));
                    How::Done(Action::Read(seen), Some(got.revision))
                }
                Err(error) => not_done(&error),
            },
            Request::Leased => {
                let read = coordinator.group().leased(|machine| {
                    let seen = machine.get(key).map(|entry| value(&entry.value));
                    (seen, machine.revision())
                });
                match read.map(purlin::consensus::group::ReadResult::into_inner) {
                    Ok((seen, revision)) => How::Done(Action::Read(seen), Some(revision)),
                    Err(_) => How::NotDone,
                }
            }
            Request::PutPair(new) => {
                let then = halves(key).iter().map(|half| put(half, new)).collect();
                match kv.txn(Txn { then, ..Txn::default() }).await {
                    Ok((_, _, revision)) => How::Done(act, Some(revision)),
                    Err(error) => not_done(&error),
                }
            }
            Request::GetPair => {
                let then = halves(key).into_iter().map(|key| Operation::Get { key }).collect();
                match kv.txn(Txn { then, ..Txn::default() }).await {
                    Ok((_, outcomes, revision)) => {
                        How::Done(Action::Read(self.pair(&outcomes)), Some(revision))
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
            self.observations.lock().torn.get_or_insert(torn);
        }
        seen[0]
    }

    /// Takes the next sequence number.
    pub(super) async fn number(self) {
        let Some(coordinator) = self.spec.coordinator(&self.node).await else { return };
        let asked = self.now();
        // If the reply is lost, any allocated number is lost too.
        let Ok(number) = coordinator.sequence("numbers").next().await else { return };
        let heard = self.now();
        self.observations.lock().taken.push(SequenceDraw { number, asked, heard });
    }

    /// Acquires a lock, writes under it until `work` has elapsed or the lock is lost, and releases
    /// it.
    pub(super) async fn hold(self, lock: &str, ttl: Duration, wait: Duration, work: Duration) {
        let Some(coordinator) = self.spec.coordinator(&self.node).await else { return };
        let asked = self.now();
        let owner = self.node.id().name.to_string();
        let options =
            LockOptions { ttl, wait: Some(wait), owner: owner.clone(), ..LockOptions::default() };
        let Ok(guard) = coordinator.locks().lock(lock, options).await else { return };
        if !guard.is_held() {
            // The lease expired before the grant arrived.
            return;
        }
        let number = {
            let (mut observations, now) = (self.observations.lock(), self.now());
            let (lock, token) = (lock.to_owned(), guard.token());
            observations.grants.push(Grant {
                lock,
                host: owner,
                token,
                asked,
                from: now,
                last: now,
            });
            observations.grants.len() - 1
        };
        let ends = self.now() + work;
        while guard.is_held() && self.now() < ends {
            self.observations.lock().grants[number].last = self.now();
            self.write(&guard, lock).await;
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        // Write once more. If the lock was lost, the group must refuse this write.
        self.write(&guard, lock).await;
        guard.release(secs(1)).await;
    }

    async fn write(&self, guard: &Guard, lock: &str) {
        let key = format!("fenced/{lock}");
        if let Ok(written) = guard.fenced_write(&key, guard.token().to_string()).await {
            let (token, revision) = (guard.token(), written.revision);
            self.observations.lock().accepted.push(Accepted {
                lock: lock.to_owned(),
                token,
                revision,
            });
        }
    }
}

fn put(key: &str, new: Value) -> Operation {
    Operation::Put { key: key.to_owned(), value: bytes(new), ttl_ms: None, lease: None }
}
