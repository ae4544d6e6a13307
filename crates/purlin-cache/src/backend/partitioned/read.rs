//! Reads from near copies and from other owners, with hedging and read repair.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use purlin_cluster::MemberCallError;
use purlin_core::{Deadline, Instant, NodeName};
use purlin_ring::key_hash;

use super::{BATCH_WITHIN, Partitioned, call_options};
use crate::{
    entry::{Entry, Packed},
    error::CacheError,
    stats::count,
    wire::{GET, STORE, StoreCondition},
};

struct ReadResponse {
    name: NodeName,
    result: Result<Option<Packed>, MemberCallError>,
}

impl Partitioned {
    /// Returns the local entry in wire form. A key of invalid length is just a miss.
    pub(crate) fn get_packed(&self, key: &Bytes) -> Option<Packed> {
        let now = self.state.node.now();
        self.store().get(key, now).map(|entry| entry.pack(now))
    }

    /// Looks up a key that is not stored here: on its other owners, nearest first, and then on its
    /// former owners.
    pub(crate) async fn get_remote(&self, key: &Bytes) -> Result<Option<Arc<Entry>>, CacheError> {
        let node = &*self.state.node;
        let (hash, now) = (key_hash(key), node.now());
        let config = self.state.config.read().clone();
        let (mut owners, former) = {
            let placement = node.placement();
            let former = placement.former_owners(hash, config.replicas, now);
            (placement.owners(hash, config.replicas), former)
        };
        let me = &node.me().name;
        let is_mine = owners.contains(me);
        if !is_mine && let Some(copy) = self.near_copy(key, now) {
            return Ok(Some(copy));
        }
        let copies = self.copies.get().map(|copies| (copies, copies.generation(key)));
        owners.retain(|owner| owner != me);
        self.nearest_first(&mut owners);
        let deadline = Deadline::after(now, config.within);
        let mut why = None;
        let mut answered = is_mine;
        let mut missing_at = Vec::new();
        let mut found =
            self.hedged_read(owners, key, deadline, &mut why, &mut answered, &mut missing_at).await;
        if found.is_none() {
            let former: Vec<_> = former.into_iter().filter(|name| name != me).collect();
            found = self
                .hedged_read(former, key, deadline, &mut why, &mut answered, &mut Vec::new())
                .await;
            if found.is_some() {
                count(&self.state.counts.found_elsewhere);
            }
        }
        let Some(packed) = found else {
            return match why {
                Some(why) if !answered => Err(CacheError::Unreachable(why)),
                Some(_) | None => Ok(None),
            };
        };
        let entry = packed.clone().unpack(node.now());
        if self.state.removed_at(key, &entry).is_some() {
            return Ok(None);
        }
        if node.observe(entry.version).is_ok() && is_mine {
            self.merge(key, entry.clone()).ok();
        } else if let Some((copies, generation)) = copies
            && entry.has_fresh_value(node.now())
        {
            copies.insert(key, Entry { known_at: now, ..entry.clone() }, generation);
        }
        self.repair(&missing_at, key, &packed);
        Ok(Some(Arc::new(entry)))
    }

    /// Returns the near copy of `key` if it is certain to reflect all writes older than the lease.
    fn near_copy(&self, key: &Bytes, now: Instant) -> Option<Arc<Entry>> {
        let copy = self.copies.get()?.get(key, now)?;
        let is_trusted = self.state.trusts(&copy, now);
        count(if is_trusted {
            &self.state.counts.near_hits
        } else {
            &self.state.counts.distrusted
        });
        is_trusted.then_some(copy)
    }

    async fn get_from(&self, name: NodeName, key: &Bytes, within: Duration) -> ReadResponse {
        let result =
            self.state.node.rpc().call(&name, GET, &(self.spec(), key.clone()), within).await;
        ReadResponse { name, result }
    }

    /// Sends hedged reads to `nodes` in order, asking the next if one is slow. Returns the first
    /// entry found.
    async fn hedged_read(
        &self,
        nodes: Vec<NodeName>,
        key: &Bytes,
        deadline: Deadline,
        why: &mut Option<String>,
        answered: &mut bool,
        missing_at: &mut Vec<NodeName>,
    ) -> Option<Packed> {
        let hedge_after = self.state.config.read().hedge_after;
        let mut waiting = nodes.into_iter();
        let mut pending = FuturesUnordered::new();
        loop {
            if pending.is_empty() {
                let left = deadline.remaining(self.state.node.now())?;
                pending.push(self.get_from(waiting.next()?, key, left));
            }
            let has_more = !waiting.as_slice().is_empty();
            tokio::select! {
                // Check responses first, because one may make the next request unnecessary.
                biased;
                Some(outcome) = pending.next() => {
                    let ReadResponse { name, result } = outcome;
                    match result {
                        Ok(Some(packed)) => return Some(packed),
                        Ok(None) => {
                            *answered = true;
                            missing_at.push(name);
                        }
                        Err(error) => *why = Some(format!("{name}: {error}")),
                    }
                }
                () = tokio::time::sleep(hedge_after), if has_more => {
                    count(&self.state.counts.hedges);
                    let left = deadline.remaining(self.state.node.now())?;
                    pending.push(self.get_from(waiting.next()?, key, left));
                }
            }
        }
    }

    /// Sorts nodes in this node's zone first, then by round-trip time.
    fn nearest_first(&self, names: &mut [NodeName]) {
        let Some(services) = self.state.node.services() else { return };
        let view = services.cluster.view();
        let zone = view.get(&self.state.node.me().name).and_then(|me| me.meta.zone.clone());
        names.sort_by_cached_key(|name| {
            let member = view.get(name);
            let is_far = zone.is_none() || member.is_none_or(|m| m.meta.zone != zone);
            (is_far, member.and_then(|m| m.rtt).unwrap_or(Duration::MAX))
        });
    }

    /// Read repair: sends the entry to the owners that lack it. Best effort, because the next read
    /// repeats it.
    fn repair(&self, missing_at: &[NodeName], key: &Bytes, packed: &Packed) {
        for name in missing_at {
            let message = (self.spec(), vec![(key.clone(), packed.clone())], StoreCondition::Copy);
            let options = call_options(packed.value_bytes(), BATCH_WITHIN);
            drop(self.state.node.rpc().cast(name, STORE, &message, options));
        }
    }
}
