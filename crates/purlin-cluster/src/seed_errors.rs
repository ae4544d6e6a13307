//! The errors that explain why a node has not found other members.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use parking_lot::Mutex;
use purlin_net::ContactError;

use crate::{discovery::DiscoveryError, seeding::SEEDS_MAX};

/// The latest errors in discovering and contacting seeds. Bounded: one per address.
#[derive(Debug, Default)]
pub(crate) struct SeedErrors {
    contacts: Mutex<BTreeMap<SocketAddr, Option<String>>>,
    discovery: Mutex<Option<String>>,
    /// The addresses of other nodes whose first contact has not ended.
    untried: Mutex<BTreeSet<SocketAddr>>,
}

impl SeedErrors {
    pub(crate) fn contact(&self, addr: SocketAddr, error: Option<&ContactError>) {
        self.untried.lock().remove(&addr);
        let mut contacts = self.contacts.lock();
        if contacts.contains_key(&addr) || contacts.len() < SEEDS_MAX {
            contacts.insert(addr, error.map(ToString::to_string));
        }
    }

    pub(crate) fn discovered(&self, addrs: &BTreeSet<SocketAddr>, own: SocketAddr) {
        let mut contacts = self.contacts.lock();
        contacts.retain(|addr, _| addrs.contains(addr));
        let untried = addrs.iter().filter(|addr| **addr != own && !contacts.contains_key(addr));
        *self.untried.lock() = untried.take(SEEDS_MAX).copied().collect();
        *self.discovery.lock() = None;
    }

    pub(crate) fn discovery(&self, error: &DiscoveryError) {
        *self.discovery.lock() = Some(error.to_string());
    }

    /// Returns the addresses whose last contact failed.
    pub(crate) fn failing(&self) -> Vec<SocketAddr> {
        let contacts = self.contacts.lock();
        contacts.iter().filter(|(_, error)| error.is_some()).map(|(addr, _)| *addr).collect()
    }

    pub(crate) fn untried(&self) -> BTreeSet<SocketAddr> {
        self.untried.lock().clone()
    }

    pub(crate) fn has_reached_any(&self) -> bool {
        self.contacts.lock().values().any(Option::is_none)
    }

    pub(crate) fn all(&self) -> Vec<String> {
        let contacts = self.contacts.lock();
        let discovery = self.discovery.lock();
        discovery.iter().chain(contacts.values().flatten()).cloned().collect()
    }
}
