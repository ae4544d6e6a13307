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
}

impl SeedErrors {
    pub(crate) fn contact(&self, addr: SocketAddr, error: Option<&ContactError>) {
        let mut contacts = self.contacts.lock();
        if contacts.contains_key(&addr) || contacts.len() < SEEDS_MAX {
            contacts.insert(addr, error.map(ToString::to_string));
        }
    }

    pub(crate) fn discovered(&self, addrs: &BTreeSet<SocketAddr>) {
        self.contacts.lock().retain(|addr, _| addrs.contains(addr));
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

    pub(crate) fn all(&self) -> Vec<String> {
        let contacts = self.contacts.lock();
        let discovery = self.discovery.lock();
        discovery.iter().chain(contacts.values().flatten()).cloned().collect()
    }
}
