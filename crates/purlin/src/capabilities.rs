//! The one list of Purlin's own capabilities. Each declares everything else in its own crate.

use std::sync::LazyLock;

use purlin_host::{
    Capability, Metric, Reserved,
    node::{Declaration, Registration},
};

/// In start order. In a simulation, this order determines the seed of each service, so add new
/// capabilities at the end.
pub(crate) const BUILT_IN: &[BuiltIn] = &[
    #[cfg(feature = "pubsub")]
    any_node::<purlin_pubsub::PubSubCapability>(),
    #[cfg(feature = "discovery")]
    cluster_node::<purlin_discovery::DiscoveryCapability>(),
    #[cfg(feature = "health")]
    cluster_node::<purlin_health::HealthCapability>(),
    #[cfg(feature = "data")]
    cluster_node::<purlin_replica::ReplicaCapability>(),
    #[cfg(feature = "flags")]
    cluster_node::<purlin_replica::FlagsCapability>(),
    #[cfg(feature = "data")]
    cluster_node::<purlin_replica::DataCapability>(),
    #[cfg(feature = "cache")]
    any_node::<purlin_cache::CacheCapability>(),
    #[cfg(feature = "names")]
    cluster_node::<purlin_names::NamesCapability>(),
    #[cfg(feature = "supervisor")]
    cluster_node::<purlin_supervisor::SupervisorCapability>(),
    #[cfg(feature = "coordination")]
    cluster_node::<purlin_coordination::CoordinationCapability>(),
    // It takes no seed. The tables and scopes in its shards need it when they start or are restored.
    #[cfg(feature = "shards")]
    cluster_node::<purlin_shards::ShardsCapability>(),
    #[cfg(feature = "programs")]
    cluster_node::<purlin_programs::ProgramsCapability>(),
    #[cfg(feature = "review")]
    cluster_node::<purlin_reviewer::ReviewCapability>(),
    #[cfg(feature = "work")]
    any_node::<purlin_work::WorkCapability>(),
    #[cfg(feature = "work-external")]
    any_node::<purlin_work_external::ExternalCapability>(),
    #[cfg(feature = "chaos")]
    cluster_node::<purlin_chaos::ChaosCapability>(),
    #[cfg(feature = "events")]
    any_node::<purlin_events::EventsCapability>(),
    #[cfg(feature = "tables")]
    any_node::<purlin_tables::TablesCapability>(),
    #[cfg(feature = "pipelines")]
    any_node::<purlin_pipeline::PipelinesCapability>(),
    #[cfg(feature = "cells")]
    cluster_node::<purlin_cells::CellsCapability>(),
    #[cfg(feature = "beam")]
    cluster_node::<purlin_beam::BeamCapability>(),
];

pub(crate) struct BuiltIn {
    pub(crate) declaration: Declaration,
    create: fn() -> Registration,
    needs_cluster: bool,
}

#[allow(dead_code, reason = "the list depends on features")]
const fn any_node<C: Capability + Default>() -> BuiltIn {
    assert!(!matches!(C::RESERVED, [Reserved::Undeclared]), "declare Capability::RESERVED");
    let create = || Registration::new(C::default());
    BuiltIn { declaration: Declaration::of::<C>(), create, needs_cluster: false }
}

#[allow(dead_code, reason = "the list depends on features")]
const fn cluster_node<C: Capability + Default>() -> BuiltIn {
    BuiltIn { needs_cluster: true, ..any_node::<C>() }
}

/// Lists the capabilities of one node. A value in `given` replaces an earlier one of its type.
#[inline(never)]
pub(crate) fn of_node(has_cluster: bool, given: Vec<Registration>) -> Vec<Registration> {
    let built_in = BUILT_IN.iter().filter(|it| has_cluster || !it.needs_cluster);
    let mut all: Vec<_> = built_in.map(|it| (it.create)()).collect();
    for registration in given {
        match all.iter_mut().find(|it| it.declaration.is(&registration.declaration)) {
            Some(earlier) => *earlier = registration,
            None => all.push(registration),
        }
    }
    all
}

/// Lists what the compiled capabilities declare.
// If another crate could inline the list, it would compile the start of each capability again.
#[inline(never)]
pub(crate) fn declarations() -> &'static [Declaration] {
    static ALL: LazyLock<Vec<Declaration>> =
        LazyLock::new(|| BUILT_IN.iter().map(|it| it.declaration).collect());
    &ALL
}

/// Lists the metrics of the compiled capabilities. For `purlin-server` only.
#[doc(hidden)]
pub fn built_in_metrics() -> impl Iterator<Item = Metric> {
    declarations().iter().flat_map(|it| it.metrics).copied()
}

/// Lists what the compiled capabilities reserve. For commands, which have no node.
#[doc(hidden)]
pub fn built_in_reserved() -> impl Iterator<Item = &'static Reserved> {
    declarations().iter().flat_map(|it| it.reserved)
}
