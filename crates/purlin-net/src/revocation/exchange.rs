//! Passes revocation lists and the cluster's history from node to node.
//!
//! ```text
//! offer | 1 | list id (32) ...     when a peer connects, when the lists change, and every 30 s
//! want  | 2 | list id (32) ...     the offered lists that the receiver lacks
//! list  | 3 | DER
//! history | 4 | number (8) ...     with each offer, if the node has a history
//! ```
//!
//! The receiver verifies the authority's signature, so a member cannot revoke another. A node
//! without lists offers none. A lost message is repaired by the next offer.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use super::LISTS_MAX;
use crate::{
    Cause, ChannelId, History, Incoming, PartitionKey, Peer, Service, ServiceId, Urgency,
    certs::crl::{ListId, RevocationList},
    state::TransportState,
};

pub(crate) const SERVICE: ServiceId = ServiceId(5);
pub(crate) const OFFER_INTERVAL: Duration = Duration::from_secs(30);

const OFFER: u8 = 1;
const WANT: u8 = 2;
const LIST: u8 = 3;
const HISTORY: u8 = 4;

/// Offers this node's lists and its history to `peer`.
pub(crate) fn offer(transport: &TransportState, peer: &Peer) {
    let set = transport.env.trust.revocations();
    let ids: Vec<ListId> = set.lists().iter().map(|list| list.id()).collect();
    send(peer, OFFER, ids.as_flattened());
    if let Some(history) = transport.history() {
        send(peer, HISTORY, &history.encode());
    }
}

/// Adopts the history that a connected peer has announced, or disconnects a peer of another history.
fn on_history(transport: &TransportState, peer: &Peer, body: &[u8]) {
    if let Err(refusal) = transport.accept_history(peer.node(), History::decode(body).as_ref()) {
        transport.on_refusal(peer.address(), Some(peer.node().clone()), true, &refusal);
        let peer = peer.clone();
        // In a task, because this function runs in the reader of a connection that will close.
        transport.spawn(async move { peer.mark_down(&Cause::Handshake(refusal)) });
    }
}

fn send(peer: &Peer, tag: u8, body: &[u8]) {
    if !body.is_empty() {
        drop(peer.send(
            ChannelId::CONTROL,
            SERVICE,
            PartitionKey::ZERO,
            Urgency::Batch,
            |payload| {
                payload.put(&[tag]);
                payload.put(body);
            },
        ));
    }
}

pub(crate) struct ExchangeService(pub(crate) Weak<TransportState>);

impl Service for ExchangeService {
    fn on_frame(&self, frame: Incoming<'_>) {
        let Some(transport) = self.0.upgrade() else { return };
        let Some((tag, body)) = frame.payload().split_first() else { return };
        let (peer, set) = (frame.peer(), transport.env.trust.revocations());
        let ids = body.as_chunks::<32>().0.iter().take(LISTS_MAX);
        match *tag {
            OFFER => {
                let missing: Vec<ListId> =
                    ids.filter(|id| set.get(id).is_none()).copied().collect();
                send(peer, WANT, missing.as_flattened());
            }
            WANT => ids.filter_map(|id| set.get(id)).for_each(|list| send(peer, LIST, list.der())),
            LIST => {
                let added = RevocationList::of_der(body).and_then(|list| {
                    transport.env.trust.add_revocations(&transport.config.tls, Arc::new(list))
                });
                if let Err(error) = added {
                    transport.counters().revocation_lists_refused(1);
                    // Normal while the nodes change from one authority to another.
                    tracing::debug!(peer = %peer.node(), error, "revocation list refused");
                }
            }
            HISTORY => on_history(&transport, peer, body),
            // A message of a later release.
            _ => {}
        }
    }
}
