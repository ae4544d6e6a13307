//! Seals packets for all nodes of the cluster, for a caller that has its own socket.

use std::sync::atomic::Ordering;

use purlin_core::{Incarnation, NodeId, NodeName};

use super::{
    Datagrams,
    seal::{Opened, UnsealError},
};

/// The receiver of a packet for all nodes. No node has this incarnation, so such a packet is never
/// accepted as an ordinary datagram, or the reverse.
fn all_nodes() -> NodeId {
    NodeId::new(NodeName::parse("all").expect("the name is valid"), Incarnation(u64::MAX))
}

impl Datagrams {
    /// Seals `payload` so that every node with the gossip key and the cluster's name can open it.
    /// Sends nothing. The numbers of an incarnation's packets grow.
    #[must_use]
    pub fn seal_for_all(&self, payload: &[u8]) -> Vec<u8> {
        let number = self.0.counter.fetch_add(1, Ordering::Relaxed);
        self.0.sealer.load().seal(&all_nodes(), number, payload)
    }

    /// Opens a packet of [`Datagrams::seal_for_all`] in place. The caller must detect replays.
    ///
    /// # Errors
    /// [`UnsealError`].
    pub fn open_for_all<'a>(&self, packet: &'a mut [u8]) -> Result<Opened<'a>, UnsealError> {
        self.0.opener.lock().0.open_as(Some(&all_nodes()), packet)
    }
}
