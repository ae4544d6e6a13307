//! Transfers the entries of one cache to their new owners.

use std::{collections::BTreeMap, sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use purlin_cluster::MemberCallError;
use purlin_core::{HlcTimestamp, NodeName};
use purlin_net::{CallOptions, ChannelId};

use super::{BATCH_WITHIN, Partitioned};
use crate::{
    placement::Transfer,
    wire::{OFFER, STORE, StoreCondition},
};

/// The limits of a rebalancing batch: keys per offer, and bytes per transfer.
const BATCH_KEYS: usize = 256;
const BATCH_BYTES: usize = 512 << 10;

/// Why rebalancing stopped early.
pub(crate) enum TransferError {
    /// The membership changed again, so the plan is stale.
    Replan,
    /// Entries could not be sent.
    Failed(String),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pace {
    Limited,
    Full,
}

impl Partitioned {
    /// Offers this node's entries to their new owners and sends the ones that they lack.
    pub(crate) async fn send_transfers(
        &self,
        pace: Pace,
        epoch: u64,
        drops_strays: bool,
    ) -> Result<(), TransferError> {
        let (replicas, rate) = {
            let config = self.state.config.read();
            (config.replicas, config.move_bytes_per_second)
        };
        let transfers: Vec<Transfer<Bytes>> = {
            let mut keys: Vec<Bytes> = self.store().iter().map(|(key, _)| key).collect();
            keys.sort_unstable();
            self.state.node.placement().transfers(keys, replicas)
        };
        let mut by_target: BTreeMap<NodeName, Vec<Bytes>> = BTreeMap::new();
        let mut strays = Vec::new();
        for transfer in transfers {
            if transfer.is_stray {
                strays.push(transfer.key.clone());
            }
            for to in transfer.to {
                by_target.entry(to).or_default().push(transfer.key.clone());
            }
        }
        let versions: Vec<_> = strays
            .iter()
            .filter_map(|key| Some((key, self.store().get(key, self.state.node.now())?.version)))
            .collect();
        for (to, keys) in &by_target {
            for batch in keys.chunks(BATCH_KEYS) {
                if self.state.node.placement().epoch() != epoch {
                    return Err(TransferError::Replan);
                }
                let sent = self.send_batch(to, batch).await.map_err(|error| {
                    TransferError::Failed(format!("cache {}: {to}: {error}", self.state.name))
                })?;
                if pace == Pace::Limited && sent > 0 {
                    let micros = (sent as u64).saturating_mul(1_000_000) / rate.max(1);
                    tokio::time::sleep(Duration::from_micros(micros)).await;
                }
            }
        }
        if drops_strays {
            for (key, version) in versions {
                self.store().forget(key, version);
            }
        }
        Ok(())
    }

    /// Offers a batch and sends the requested entries. Returns the number of bytes sent.
    async fn send_batch(&self, to: &NodeName, keys: &[Bytes]) -> Result<usize, MemberCallError> {
        let now = self.state.node.now();
        let entries: Vec<_> = keys
            .iter()
            .filter_map(|key| Some((key.clone(), self.store().get(key, now)?)))
            .collect();
        let offered: Vec<_> = entries.iter().map(|(k, e)| (k.clone(), e.version)).collect();
        let options = CallOptions { channel: ChannelId::BULK, ..BATCH_WITHIN.into() };
        let rpc = self.state.node.rpc();
        let wanted = rpc.call(to, OFFER, &(self.spec(), offered), options).await?;
        let mut wanted = wanted
            .into_iter()
            .filter_map(|index| entries.get(usize::try_from(index).ok()?))
            .peekable();
        let mut sent = 0;
        while wanted.peek().is_some() {
            let (mut batch, mut bytes) = (Vec::new(), 0);
            while bytes < BATCH_BYTES
                && let Some((key, entry)) = wanted.next()
            {
                let packed = entry.pack(now);
                bytes += key.len() + packed.value_bytes();
                batch.push((key.clone(), packed));
            }
            let count = batch.len() as u64;
            rpc.call(to, STORE, &(self.spec(), batch, StoreCondition::Copy), options).await?;
            self.state.counts.moved.fetch_add(count, Ordering::Relaxed);
            sent += bytes;
        }
        Ok(sent)
    }

    /// Returns the indexes of the offered entries that are missing or older on this node.
    pub(crate) fn missing_indexes(&self, offered: &[(Bytes, HlcTimestamp)]) -> Vec<u32> {
        let now = self.state.node.now();
        let lacks = |key: &Bytes, version: HlcTimestamp| {
            self.store().get(key, now).is_none_or(|stored| stored.version < version)
        };
        (0_u32..)
            .zip(offered)
            .filter(|(_, (key, version))| lacks(key, *version))
            .map(|(index, _)| index)
            .collect()
    }
}
