//! Serves the requests of other nodes.

use std::sync::{Arc, Weak};

use purlin_cluster::MembersRpc;
use purlin_net::rpc::{Rejection, ServeError};

use crate::{
    backend::partitioned::Partitioned,
    registry::Registry,
    wire::{self, Spec},
};

pub(crate) fn serve(inner: &Arc<Registry>, rpc: &MembersRpc) -> Result<(), ServeError> {
    let stopped = || Rejection::here("this node has ended");
    let weak = Arc::downgrade(inner);
    let upgrade = move || Weak::upgrade(&weak).ok_or_else(stopped);
    let registry = upgrade.clone();
    rpc.serve(wire::GET, move |_, (spec, key)| {
        let found = registry().map(|registry| registry.asked_for(&spec)?.held_here(&key));
        std::future::ready(found)
    })?;
    let registry = upgrade.clone();
    rpc.serve(wire::STORE, move |_, (spec, entries, how)| {
        let stored = registry().and_then(|registry| {
            if registry.node.is_draining() {
                return Err(Rejection::here("this node is being drained"));
            }
            registry.meant(&spec)?.take_in(entries, how)
        });
        std::future::ready(stored)
    })?;
    let registry = upgrade.clone();
    rpc.serve(wire::OFFER, move |_, (spec, offered)| {
        let wanted = registry().and_then(|registry| Ok(registry.meant(&spec)?.wanted(&offered)));
        std::future::ready(wanted)
    })?;
    let registry = upgrade.clone();
    rpc.serve(wire::CHANGE, move |_, (spec, key, change)| {
        let cache = registry().and_then(|registry| {
            if registry.node.is_draining() {
                return Err(Rejection::here("this node is being drained"));
            }
            registry.meant(&spec)
        });
        async move { cache?.change_asked(key, change).await }
    })?;
    let registry = upgrade.clone();
    rpc.serve(wire::CLEAR, move |_, (spec, version)| {
        let cleared = registry().and_then(|registry| {
            registry.node.observe(version)?;
            match registry.asked_for(&spec) {
                Some(cache) => {
                    cache.clear_here().map_err(|error| Rejection::here(error.to_string()))
                }
                None => Ok(()),
            }
        });
        std::future::ready(cleared)
    })?;
    let registry = upgrade.clone();
    rpc.serve(wire::STATS, move |_, ()| {
        let stats = registry().map(|registry| registry.stats());
        std::future::ready(stats)
    })?;
    let registry = upgrade.clone();
    rpc.serve(wire::MISSED, move |context, question| {
        let told = registry().map(|registry| {
            registry.node.neighbours.asked(context.from, question, registry.node.now())
        });
        std::future::ready(told)
    })?;
    let registry = upgrade;
    rpc.serve(wire::TOLD, move |context, told| {
        let taken = registry().map(|registry| {
            registry.invalidate(&told.write);
            registry.node.neighbours.record_push(&context.from, told.at);
        });
        std::future::ready(taken)
    })
}

impl Registry {
    /// Returns the partitioned cache that `spec` names, if it is open here.
    fn asked_for(&self, spec: &Spec) -> Option<Arc<Partitioned>> {
        self.get_as::<Partitioned>(&spec.name).inspect(|cache| cache.heard_of_copies(spec))
    }

    /// Returns the partitioned cache that `spec` names, opening it if necessary.
    fn meant(&self, spec: &Spec) -> Result<Arc<Partitioned>, Rejection> {
        self.open(&spec.name, spec.to_config(), false)
            .map_err(|error| Rejection::here(error.to_string()))?;
        self.asked_for(spec)
            .ok_or_else(|| Rejection::here(format!("cache {} is not partitioned here", spec.name)))
    }
}
