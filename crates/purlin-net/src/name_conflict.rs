//! Keeps a second process from taking the name of a working voter.
//!
//! The later of two incarnations normally wins. But a replaced machine that starts again is later than its
//! replacement, and so is a node that was given a wrong name. So a member that meets a later incarnation at another
//! address first contacts the earlier one. If that replies with `KEEPS_NAME`, the member refuses the later one.

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicBool, Ordering},
};

use purlin_core::NodeId;
use tokio::time::timeout;

use crate::{
    dial,
    handshake::Capabilities,
    refusal::{Refusal, RefusalCode},
    state::TransportState,
};

/// The end of the refusal's text. The refused node recognises it, so it must not change.
const IN_USE: &str = "is running, and keeps its name";

/// The state of this node's own name.
#[derive(Debug, Default)]
pub(crate) struct OwnName {
    /// Whether members refuse later incarnations while this one runs.
    pub(crate) is_kept: AtomicBool,
    /// Whether a member has refused this node, because another process keeps the name.
    pub(crate) is_refused: AtomicBool,
}

impl OwnName {
    /// Handles a peer's refusal of this node.
    pub(crate) fn on_refused(&self, refusal: &Refusal) {
        if refusal.code == RefusalCode::Superseded && refusal.detail.ends_with(IN_USE) {
            self.is_refused.store(true, Ordering::Relaxed);
        }
    }
}

impl TransportState {
    /// Returns what this node presents in a handshake.
    pub(crate) fn capabilities(&self) -> Capabilities {
        match self.own_name.is_kept.load(Ordering::Relaxed) {
            true => Capabilities(Capabilities::OURS.0 | Capabilities::KEEPS_NAME),
            false => Capabilities::OURS,
        }
    }

    /// Refuses the authenticated `node`, which listens at `addr`, if an earlier incarnation keeps its name.
    pub(crate) async fn check_name_is_free(
        &self,
        node: &NodeId,
        addr: SocketAddr,
        capabilities: Capabilities,
    ) -> Result<(), Refusal> {
        // A node that keeps its name has been admitted already. A cluster without a history has no voters.
        if capabilities.keeps_name() || self.history().is_none() {
            return Ok(());
        }
        let Some(at) = self.earlier_address(node).filter(|it| *it != addr) else { return Ok(()) };
        // A frozen node must not make the handshake of its replacement time out.
        let within = self.config.reconnect.connect_within / 3;
        match timeout(within, Box::pin(dial::contact_unchecked(self, at))).await {
            Ok(Ok(it)) if node.supersedes(&it.node) && it.capabilities.keeps_name() => {
                Err(Refusal::new(RefusalCode::Superseded, format!("{} at {at} {IN_USE}", it.node)))
            }
            _ => {
                // Try a stored address only once. If both sides wait for one, their contact times out.
                self.stored_addresses.lock().remove(&node.name);
                Ok(())
            }
        }
    }

    /// Returns where an earlier incarnation of `node` may be running.
    fn earlier_address(&self, node: &NodeId) -> Option<SocketAddr> {
        let peer = self.peers.read().get(&node.name).cloned();
        match peer {
            Some(peer) => (node.supersedes(peer.node()) && !peer.is_down()).then(|| peer.address()),
            None => self.stored_addresses.lock().get(&node.name).copied(),
        }
    }
}
