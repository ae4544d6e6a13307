//! Starts and restarts the nodes of a scenario.

use std::collections::BTreeSet;

use purlin_core::{NodeId, Rng};

use crate::{Builder, Failure, World, condition::members, ms, secs};

/// Sets the latency that most scenarios use.
pub(super) fn regional_network(world: Builder) -> Builder {
    world.latency(ms(2), ms(5))
}

/// Starts `count` nodes and waits until they see each other.
pub(super) fn form_cluster(world: &mut World, count: usize) -> Result<Vec<String>, Failure> {
    let names = start_all(world, count)?;
    world.until(members(&names), secs(20))?;
    Ok(names)
}

/// Returns `count` host names, starting with `n1`.
pub(super) fn host_names(count: usize) -> Vec<String> {
    (1..=count).map(|n| format!("n{n}")).collect()
}

/// Starts `count` nodes without waiting for them to form a cluster.
pub(super) fn start_all(world: &mut World, count: usize) -> Result<Vec<String>, Failure> {
    let names = host_names(count);
    for name in &names {
        world.start(name)?;
    }
    Ok(names)
}

/// Restarts the hosts in `names` that are down.
pub(super) fn restart_stopped_hosts(world: &mut World, names: &[String]) -> Result<(), Failure> {
    for name in names {
        if !world.is_running(name) {
            world.restart(name)?;
        }
    }
    Ok(())
}

/// The step at which one more node joins.
pub(super) struct LateJoin(usize);

impl LateJoin {
    pub(super) fn draw(rng: &mut Rng, steps: u32) -> Self {
        Self(rng.below(steps.max(1) as usize))
    }

    /// At the drawn step, starts the node, adds it to `names` and returns its name.
    pub(super) fn start_if_due(
        &self,
        world: &mut World,
        step: u32,
        names: &mut Vec<String>,
    ) -> Result<Option<&'static str>, Failure> {
        const NAME: &str = "late";
        if step as usize != self.0 {
            return Ok(None);
        }
        world.start(NAME)?;
        names.push(NAME.to_owned());
        Ok(Some(NAME))
    }
}

/// Detects restarts, for set-up code that needs the scenario's state.
#[derive(Default)]
pub(super) struct SeenIncarnations(BTreeSet<NodeId>);

impl SeenIncarnations {
    /// Returns true once for each incarnation of the node on `host`.
    pub(super) fn is_new(&mut self, world: &World, host: &str) -> bool {
        world.at(host, |node| node.id().clone()).is_some_and(|id| self.0.insert(id))
    }
}
