//! Translates key operations and transactions to etcd requests.

use std::time::Duration;

use bytes::Bytes;
use purlin_services::{
    LogTime,
    error::{CommandError, Refused, RequestError, ServiceError},
    kv::{
        Condition, Entry, GetResult, KvError, KvStore, Listing, Operation, Outcome, Relation, Txn,
    },
    limits,
    resource::Resource,
    validate,
};

use crate::{
    Etcd, EtcdWatch,
    claims::ClaimQueue,
    connection::RetryPolicy,
    wire::{
        Compare, CompareOperand, CompareResult, DeleteRequest, KeyValue, LeaseGrantRequest,
        LeaseResponse, PutRequest, RangeRequest, RangeResponse, Request, RequestOp, Response,
        ResponseOp, TxnRequest, TxnResponse, prefix_end, revision, text,
    },
};

/// Returns the first possible key with `prefix`. etcd does not allow an empty key.
fn range_start(prefix: &str) -> Bytes {
    if prefix.is_empty() { Bytes::from_static(&[0]) } else { prefix.to_owned().into() }
}

fn entry(kv: KeyValue) -> Entry {
    Entry {
        value: kv.value,
        version: kv.version,
        created: kv.create_revision,
        modified: kv.mod_revision,
        lease: (kv.lease > 0).then_some(kv.lease),
        until: None,
    }
}

/// Builds the error for a response that does not match the request.
pub(crate) fn unexpected_reply(reply: &impl std::fmt::Debug) -> RequestError {
    RequestError::Command(CommandError::ReplyLost(format!("unexpected response {reply:?}")))
}

fn refused(field: &str, value: impl ToString, why: &str) -> RequestError {
    refusal(validate::malformed(field, value, why))
}

pub(crate) fn refusal(refused: Refused) -> RequestError {
    CommandError::from(refused).into()
}

impl Etcd {
    pub(crate) async fn range(&self, range: RangeRequest) -> Result<RangeResponse, ServiceError> {
        self.connections
            .call("/etcdserverpb.KV/Range", range, RetryPolicy::Idempotent, self.within)
            .await
    }

    pub(crate) async fn run(
        &self,
        txn: TxnRequest,
        retry: RetryPolicy,
    ) -> Result<TxnResponse, ServiceError> {
        self.connections.call("/etcdserverpb.KV/Txn", txn, retry, self.within).await
    }

    /// Grants a lease that lasts at least `ttl`. Returns its ID and actual time to live.
    pub(crate) async fn grant(&self, ttl: Duration) -> Result<(u64, Duration), ServiceError> {
        let ttl = ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0);
        let grant = LeaseGrantRequest { ttl };
        // Safe to retry: a duplicate lease expires on its own.
        let (method, retry) = ("/etcdserverpb.Lease/LeaseGrant", RetryPolicy::Idempotent);
        let LeaseResponse { id, ttl } =
            self.connections.call(method, grant, retry, self.within).await?;
        Ok((id, Duration::from_secs(u64::try_from(ttl).unwrap_or_default())))
    }

    /// Runs a transaction with `only_if` as additional conditions.
    pub(crate) async fn txn_if(
        &self,
        mut only_if: Vec<Compare>,
        txn: Txn,
    ) -> Result<(bool, Vec<Outcome>, u64), KvError> {
        txn.check().map_err(refusal)?;
        let mut other_than = Vec::new();
        for condition in txn.conditions {
            match condition {
                Condition::Version { key, is, than } => {
                    only_if.push(Compare::new(
                        key.into(),
                        result(is),
                        CompareOperand::Version(than),
                    ));
                }
                Condition::Modified { key, is, than } => {
                    only_if.push(Compare::new(key.into(), result(is), CompareOperand::Mod(than)));
                }
                Condition::Value { key, is: Relation::NotEqual, than } => {
                    let equal = CompareResult::Equal;
                    other_than.push(Compare::new(key.into(), equal, CompareOperand::Value(than)));
                }
                Condition::Value { key, is, than } => {
                    only_if.push(Compare::new(key.into(), result(is), CompareOperand::Value(than)));
                }
                Condition::Held { resource, token } => {
                    only_if.extend(self.held(&resource, token).await?);
                }
            }
        }
        let mut leases = (Vec::new(), Vec::new());
        let branches = async {
            let then = self.branch(txn.then, &mut leases.0).await?;
            Ok((then, self.branch(txn.otherwise, &mut leases.1).await?))
        };
        let (then, otherwise) = match branches.await {
            Ok(branches) => branches,
            Err(error) => {
                self.revoke_in_background([leases.0, leases.1].concat());
                return Err(error);
            }
        };
        let reads = |branch: &Branch| branch.order.len() == branch.reads;
        let retry = if reads(&then) && reads(&otherwise) {
            RetryPolicy::Idempotent
        } else {
            RetryPolicy::Never
        };
        let request = nested(only_if, other_than, &then.requests, &otherwise.requests);
        let reply = match self.run(request, retry).await {
            Ok(reply) => reply,
            Err(error) => {
                // If the outcome is unknown, revoking the leases could delete keys that were
                // written.
                if error.outcome == purlin_core::Outcome::NotDone {
                    self.revoke_in_background([leases.0, leases.1].concat());
                }
                return Err(RequestError::from(error).into());
            }
        };
        let revision = revision(reply.header.as_ref());
        let (succeeded, responses) = unnested(reply);
        let (branch, unused) = if succeeded { (then, leases.1) } else { (otherwise, leases.0) };
        self.revoke_in_background(unused);
        let outcomes = branch.outcomes(responses)?;
        Ok((succeeded, outcomes, revision))
    }

    /// Returns conditions that are true while the grant with this token is held.
    async fn held(&self, resource: &Resource, token: u64) -> Result<Vec<Compare>, KvError> {
        let Some(queue) = ClaimQueue::of(resource) else {
            let why = "is a semaphore, which etcd does not support";
            return Err(refused("resource", &resource.name, why).into());
        };
        let claim = RangeRequest {
            min_create_revision: token,
            max_create_revision: token,
            keys_only: true,
            ..queue.claims()
        };
        let claim = self.range(claim).await.map_err(RequestError::from)?.kvs.into_iter().next();
        // A deleted claim never returns, so its condition is always false.
        let never = Compare::new(queue.prefix(), CompareResult::Less, CompareOperand::Version(0));
        Ok(match claim {
            Some(claim) if token > 0 => queue.is_held(claim.key, token),
            _ => vec![never],
        })
    }

    /// Translates `operations` into a branch. Adds the leases granted for expiring keys to
    /// `leases`.
    async fn branch(
        &self,
        operations: Vec<Operation>,
        leases: &mut Vec<u64>,
    ) -> Result<Branch, KvError> {
        let is_read = |operation: &Operation| matches!(operation, Operation::Get { .. });
        let reads = operations.iter().filter(|operation| is_read(operation)).count();
        let (mut next_read, mut next_write) = (0, reads);
        let mut order = Vec::with_capacity(operations.len());
        let (mut first, mut then) = (Vec::new(), Vec::new());
        for operation in operations {
            if is_read(&operation) {
                order.push(next_read);
                next_read += 1;
            } else {
                order.push(next_write);
                next_write += 1;
            }
            match operation {
                Operation::Get { key } => {
                    let range = RangeRequest { key: key.into(), ..RangeRequest::default() };
                    first.push(Request::Range(range).into());
                }
                Operation::Put { key, value, ttl_ms, lease } => {
                    let lease = match (ttl_ms, lease) {
                        (Some(ms), _) => {
                            let ttl = Duration::from_millis(ms);
                            let (lease, _) = self.grant(ttl).await.map_err(RequestError::from)?;
                            leases.push(lease);
                            lease
                        }
                        (None, Some(0)) => {
                            return Err(refused("lease", 0, "has ended or never existed").into());
                        }
                        (None, lease) => lease.unwrap_or_default(),
                    };
                    let put = PutRequest { key: key.into(), value, lease, prev_kv: true };
                    then.push(Request::Put(put).into());
                }
                Operation::Delete { key } => {
                    then.push(Request::Delete(DeleteRequest { key: key.into() }).into());
                }
            }
        }
        first.append(&mut then);
        Ok(Branch { requests: first, order, reads })
    }
}

/// The operations of one branch of a transaction. Reads are moved first so that they see the state
/// before the transaction. In etcd, each operation sees the effects of earlier ones.
struct Branch {
    requests: Vec<RequestOp>,
    /// For each original operation, its index in `requests`.
    order: Vec<usize>,
    reads: usize,
}

impl Branch {
    fn outcomes(&self, responses: Vec<ResponseOp>) -> Result<Vec<Outcome>, RequestError> {
        let mut outcomes: Vec<Option<Outcome>> = Vec::with_capacity(responses.len());
        for response in responses {
            outcomes.push(Some(match response.response {
                Some(Response::Range(got)) => Outcome::Got(got.kvs.into_iter().next().map(entry)),
                Some(Response::Put(put)) => {
                    Outcome::Written(put.prev_kv.map_or(0, |before| before.version) + 1)
                }
                Some(Response::Delete(delete)) => Outcome::Deleted(delete.deleted > 0),
                other @ (Some(Response::Txn(_)) | None) => return Err(unexpected_reply(&other)),
            }));
        }
        let in_order = self.order.iter().map(|index| outcomes.get_mut(*index)?.take());
        in_order
            .collect::<Option<Vec<_>>>()
            .ok_or_else(|| unexpected_reply(&"fewer responses than operations"))
    }
}

fn result(relation: Relation) -> CompareResult {
    match relation {
        Relation::Equal => CompareResult::Equal,
        Relation::NotEqual => CompareResult::NotEqual,
        Relation::Less => CompareResult::Less,
        Relation::Greater => CompareResult::Greater,
    }
}

/// Builds a transaction that runs `then` if all of `only_if` and none of `unless` hold, and
/// `otherwise` if not.
///
/// etcd cannot negate a condition, and every value comparison on an absent key is false, even "not
/// equal". Each of `unless` therefore becomes a nested transaction with its branches swapped.
fn nested(
    only_if: Vec<Compare>,
    unless: Vec<Compare>,
    then: &[RequestOp],
    otherwise: &[RequestOp],
) -> TxnRequest {
    let inmost = then.to_vec();
    let inner = unless.into_iter().rev().fold(inmost, |failure, compare| {
        let txn = TxnRequest { compare: vec![compare], success: otherwise.to_vec(), failure };
        vec![Request::Txn(txn).into()]
    });
    TxnRequest { compare: only_if, success: inner, failure: otherwise.to_vec() }
}

/// Unwraps a nested response. Returns whether the `then` branch ran, and the responses.
fn unnested(reply: TxnResponse) -> (bool, Vec<ResponseOp>) {
    let (mut succeeded, mut responses) = (reply.succeeded, reply.responses);
    while let [ResponseOp { response: Some(Response::Txn(inner)) }] = responses.as_mut_slice() {
        succeeded = !inner.succeeded;
        responses = std::mem::take(&mut inner.responses);
    }
    (succeeded, responses)
}

impl KvStore for Etcd {
    type Watch = EtcdWatch;

    async fn get(&self, key: &str) -> Result<GetResult, KvError> {
        let key = range_start(key);
        let got = self.range(RangeRequest { key, ..RangeRequest::default() }).await;
        let RangeResponse { header, kvs, .. } = got.map_err(RequestError::from)?;
        let entry = kvs.into_iter().next().map(entry);
        Ok(GetResult { entry, revision: revision(header.as_ref()) })
    }

    async fn txn(&self, txn: Txn) -> Result<(bool, Vec<Outcome>, u64), KvError> {
        self.txn_if(Vec::new(), txn).await
    }

    async fn scan(
        &self,
        prefix: &str,
        after: Option<&str>,
        most: usize,
    ) -> Result<Listing, KvError> {
        // The smallest key greater than `key`.
        let key_after = |key: &[u8]| Bytes::from([key, &[0]].concat());
        let mut key = match after {
            Some(after) if after >= prefix => key_after(after.as_bytes()),
            _ => range_start(prefix),
        };
        let (limit, range_end) =
            (most.clamp(1, limits::PAGE_MAX) as u64, prefix_end(prefix.as_bytes()));
        loop {
            let range_end = range_end.clone();
            let range = RangeRequest { key, range_end, limit, ..RangeRequest::default() };
            let RangeResponse { header, kvs, more } =
                self.range(range).await.map_err(RequestError::from)?;
            let last = kvs.last().map(|last| key_after(&last.key));
            let entries = kvs.into_iter().filter_map(|kv| Some((text(&kv.key)?, entry(kv))));
            let entries: Vec<_> = entries.collect();
            match last {
                // This page had only non-UTF-8 keys, so continue with the next.
                Some(last) if more && entries.is_empty() => key = last,
                _ => {
                    let revision = revision(header.as_ref());
                    return Ok(Listing { entries, has_more: more, revision, now: LogTime::ZERO });
                }
            }
        }
    }

    async fn watch(&self, prefix: &str, after: Option<u64>) -> Result<EtcdWatch, KvError> {
        let after = match after {
            Some(after) => after,
            None => self.get(prefix).await?.revision,
        };
        Ok(EtcdWatch::new(self, range_start(prefix), prefix_end(prefix.as_bytes()), after))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_of_a_prefix_end_where_the_next_prefix_begins() {
        assert_eq!(prefix_end(b"a/"), "a0");
        assert_eq!(prefix_end(&[b'a', 0xff, 0xff]), "b");
        assert_eq!(prefix_end(b""), &[0][..]);
    }
}
