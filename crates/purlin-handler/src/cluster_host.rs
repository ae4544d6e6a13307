//! The node as a front sees it.

use std::ops::Deref;

use purlin_cluster::{Cluster, MembersRpc};
use purlin_host::{Capability, Host};
use purlin_net::Transport;

/// The [`Host`] of a node that has joined its cluster. It keeps the node's services alive.
#[derive(Debug)]
pub struct ClusterHost(Host);

impl ClusterHost {
    /// Takes a new reference to `host`.
    ///
    /// # Panics
    /// If `host` belongs to a `LocalNode`.
    #[must_use]
    pub fn of(host: &Host) -> Self {
        assert!(host.rpc().is_ok(), "{host:?} has no cluster");
        Self(host.downgrade().upgrade().expect("the caller holds the host"))
    }

    /// Returns the service of `C`, and starts it if its start was deferred.
    ///
    /// # Panics
    /// If the node lacks `C`. The server compiles a front only together with its capability.
    #[must_use]
    pub fn service<C: Capability>(&self) -> &C::Service {
        self.0.get::<C>().expect("a node has the capability of each of its fronts")
    }

    /// Returns the membership.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        self.rpc().cluster()
    }

    /// Returns the named calls between members.
    #[must_use]
    pub fn rpc(&self) -> &MembersRpc {
        self.0.rpc().expect("checked in ClusterHost::of")
    }

    /// Returns the transport.
    #[must_use]
    pub fn transport(&self) -> &Transport {
        self.0.transport().expect("a node gets its transport before it joins")
    }
}

impl Deref for ClusterHost {
    type Target = Host;

    fn deref(&self) -> &Host {
        &self.0
    }
}
