//! The check that keys, leases and claims agree, and that a shard holds only its own names.

use purlin_core::invariants::Violations;

use super::{
    Coordination, Mode, Resource, ResourceState,
    shard::{Shard, Stage, shard_of},
};

pub(super) fn find(machine: &Coordination, found: &mut Violations) {
    // A shard receives keys, leases and claims in separate commands.
    if machine.shard.is_some_and(|shard| shard.stage == Stage::Filling) {
        return;
    }
    let is_own = |name: &str| machine.shard.is_none_or(|it| shard_of(name, it.count) == it.index);
    let mut bytes = 0;
    for (key, entry) in machine.kv.after("") {
        bytes += (key.len() + entry.value.len()) as u64;
        found.require(is_own(key), format_args!("key {key:?} belongs to another shard"));
        let lists_key = |id| machine.lease(id).is_some_and(|lease| lease.keys.contains(key));
        found.require(
            entry.lease.is_none_or(lists_key),
            format_args!("key {key:?} would outlive its lease {:?}", entry.lease),
        );
    }
    found.compare("the size of the keys", machine.kv.bytes(), bytes);
    for (resource, state) in &machine.claims.held {
        found.require(is_own(&resource.name), format_args!("{resource:?} is in another shard"));
        of_resource(resource, state, found);
        for claim in state.granted.iter().chain(&state.queue) {
            found.require(
                machine.lease(claim.lease).is_some_and(|lease| lease.claims.contains(resource)),
                format_args!("a claim of {resource:?} would outlive its lease {}", claim.lease),
            );
            found.require(
                claim.token <= machine.numbers.last,
                format_args!("a later grant would repeat token {} of {resource:?}", claim.token),
            );
        }
    }
    let next = [machine.leases.next_expiry(), machine.kv.next_expiry()].into_iter().flatten().min();
    let next = next.filter(|_| machine.shard.is_none_or(Shard::is_open));
    found.compare("the time of the next expiry", machine.armed, next);
}

fn of_resource(resource: &Resource, state: &ResourceState, found: &mut Violations) {
    let mut require = |holds, violation: &str| {
        found.require(holds, format_args!("{resource:?} {violation}: {state:?}"));
    };
    let ResourceState { granted, queue } = state;
    require(!granted.is_empty(), "is stored without a holder");
    require(granted.is_sorted_by(|one, next| one.token < next.token), "has falling tokens");
    require(queue.iter().all(|claim| claim.token == 0), "has a waiter with a token");
    let has_exclusive = granted.iter().any(|claim| claim.mode == Mode::Exclusive);
    require(!has_exclusive || granted.len() == 1, "has another holder beside an exclusive one");
    let (taken, of) = granted.iter().fold((0, 0), |(taken, _), claim| match claim.mode {
        Mode::Permits { take, of } => (taken + take, of),
        Mode::Exclusive | Mode::Shared => (0, 0),
    });
    require(taken <= of, "has granted too many permits");
    let holders = ResourceState { granted: granted.clone(), ..ResourceState::default() };
    require(
        !queue.front().is_some_and(|next| holders.fits(next.mode)),
        "is free, but has a waiter",
    );
}
