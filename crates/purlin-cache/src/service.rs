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
    let stopped = || Rejection::here("this node has stopped");
    let weak = Arc::downgrade(inner);
    let upgrade = move || Weak::upgrade(&weak).ok_or_else(stopped);
    let registry = upgrade.clone();
    rpc.serve(wire::GET, move |_, (spec, key)| {
        let found = registry().map(|registry| registry.get_partitioned(&spec)?.get_packed(&key));
        std::future::ready(found)
    })?;
    let registry = upgrade.clone();
    rpc.serve(wire::STORE, move |_, (spec, entries, condition)| {
        let stored = registry().and_then(|registry| {
            if registry.node.is_draining() {
                return Err(Rejection::here("this node is being drained"));
            }
            registry.open_spec(&spec)?.store_entries(entries, condition)
        });
        std::future::ready(stored)
    })?;
    let registry = upgrade.clone();
    rpc.serve(wire::OFFER, move |_, (spec, offered)| {
        let wanted = registry()
            .and_then(|registry| Ok(registry.open_spec(&spec)?.missing_indexes(&offered)));
        std::future::ready(wanted)
    })?;
    let registry = upgrade.clone();
    rpc.serve(wire::CHANGE, move |_, (spec, key, change)| {
        let cache = registry().and_then(|registry| {
            if registry.node.is_draining() {
                return Err(Rejection::here("this node is being drained"));
            }
            registry.open_spec(&spec)
        });
        async move { cache?.handle_change(key, change).await }
    })?;
    let registry = upgrade.clone();
    rpc.serve(wire::CLEAR, move |_, (spec, version)| {
        let cleared = registry().and_then(|registry| {
            registry.node.observe(version)?;
            match registry.get_partitioned(&spec) {
                Some(cache) => {
                    cache.clear_local().map_err(|error| Rejection::here(error.to_string()))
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
    rpc.serve(wire::POLL, move |context, request| {
        let push = registry().map(|registry| {
            registry.node.invalidator.handle_poll(context.from, request, registry.node.now())
        });
        std::future::ready(push)
    })?;
    let registry = upgrade;
    rpc.serve(wire::INVALIDATE, move |context, push| {
        let taken = registry().map(|registry| {
            registry.invalidate(&push.write);
            registry.node.invalidator.record_push(&context.from, push.at);
        });
        std::future::ready(taken)
    })
}

impl Registry {
    /// Returns the partitioned cache that `spec` names, if it is open here.
    fn get_partitioned(&self, spec: &Spec) -> Option<Arc<Partitioned>> {
        self.get_as::<Partitioned>(&spec.name).inspect(|cache| cache.record_remote_copies(spec))
    }

    /// Returns the partitioned cache that `spec` names, opening it if necessary.
    fn open_spec(&self, spec: &Spec) -> Result<Arc<Partitioned>, Rejection> {
        if let Some(cache) = self.get_partitioned(spec) {
            return Ok(cache);
        }
        let opened = self.open_partitioned(&spec.name, spec.to_config());
        let cache = opened.map_err(|error| Rejection::here(error.to_string()))?;
        cache.record_remote_copies(spec);
        Ok(cache)
    }
}
