//! Holds, which keep the control channel to a peer connected.

use purlin_core::NodeId;

use crate::{peer::Peer, transport::Transport};

impl Peer {
    /// Keeps the control channel connected until the result is dropped: it is dialled now, dialled
    /// again after a failure, and never closed as idle. The hold ends when the peer is removed.
    pub fn hold(&self) -> Hold {
        self.add_hold();
        Hold(self.clone())
    }
}

/// Keeps the control channel to one peer connected; see [`Peer::hold`].
#[derive(Debug)]
#[must_use = "dropping the hold releases it"]
pub struct Hold(Peer);

impl Drop for Hold {
    fn drop(&mut self) {
        self.0.remove_hold();
    }
}

/// Holds a changing set of peers. Dropping it releases them.
#[derive(Debug, Default)]
pub struct Holds(Vec<Hold>);

impl Holds {
    /// Holds exactly those of `nodes` that are peers now. A peer that stays in the set is held
    /// without interruption.
    pub fn set<'a>(&mut self, transport: &Transport, nodes: impl IntoIterator<Item = &'a NodeId>) {
        self.0 = nodes.into_iter().filter_map(|node| Some(transport.peer(node)?.hold())).collect();
    }
}
