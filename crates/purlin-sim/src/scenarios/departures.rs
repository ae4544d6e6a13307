//! Makes nodes leave the cluster during faults, by drain or by shutdown.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use purlin::core::NodeId;
use purlin_core::Rng;

use crate::{World, ms, secs};

/// Tracks the nodes that are leaving or have left.
#[derive(Default)]
pub(super) struct Departures {
    /// Hosts that were asked to leave, and whether they have finished leaving.
    leaving: BTreeMap<String, Arc<AtomicBool>>,
    /// Incarnations that have left or are leaving, and whether they were drained.
    pub(super) departed: BTreeMap<NodeId, bool>,
    /// Hosts that are never chosen to leave.
    stay: BTreeSet<String>,
}

impl Departures {
    /// Creates a tracker that never chooses the hosts in `stay`.
    pub(super) fn except(stay: &[&str]) -> Self {
        let stay = stay.iter().map(|&host| host.to_owned()).collect();
        Self { stay, ..Self::default() }
    }

    /// Returns the running hosts that are not leaving.
    pub(super) fn in_service(&self, world: &World) -> Vec<String> {
        world.running().into_iter().filter(|host| !self.leaving.contains_key(host)).collect()
    }

    /// Drains or shuts down a random node and returns its host. Does nothing if fewer than three
    /// hosts are eligible.
    pub(super) fn depart(&mut self, world: &mut World, rng: &mut Rng) -> Option<String> {
        let host = self.choose(world, rng)?;
        self.leave(world, &host, rng.chance(0.6).then_some(secs(2)));
        Some(host)
    }

    /// Picks a random host that may leave, if there are at least three.
    pub(super) fn choose(&self, world: &World, rng: &mut Rng) -> Option<String> {
        let mut hosts = self.in_service(world);
        hosts.retain(|host| !self.stay.contains(host));
        if hosts.len() < 3 {
            return None;
        }
        Some(hosts[rng.below(hosts.len())].clone())
    }

    /// Starts draining the node on `host`, or shuts it down if there is no `deadline`.
    pub(super) fn leave(&mut self, world: &mut World, host: &str, deadline: Option<Duration>) {
        let is_drain = deadline.is_some();
        let has_left = Arc::new(AtomicBool::new(false));
        self.leaving.insert(host.to_owned(), Arc::clone(&has_left));
        self.departed.extend(world.at(host, |node| (node.id().clone(), is_drain)));
        world.note(format!("{host} {}", if is_drain { "is drained" } else { "leaves" }));
        world.tally(if is_drain { "drains" } else { "leaves" }, 1);
        world.spawn(host, async move |node| {
            if is_drain {
                node.drain(deadline).await;
            } else {
                node.shutdown().await;
            }
            has_left.store(true, Ordering::Relaxed);
        });
    }

    /// Kills the processes of nodes that have left. With `all`, also kills those still leaving.
    pub(super) fn kill_departed(&mut self, world: &mut World, all: bool) {
        self.leaving.retain(|host, has_left| {
            let is_running = world.is_running(host);
            if is_running && (all || has_left.load(Ordering::Relaxed)) {
                world.crash(host);
                return false;
            }
            is_running
        });
    }
}

/// Draws the delay after a step. It is usually short, but sometimes long enough for unreachable
/// nodes to be declared down.
pub(super) fn pause(rng: &mut Rng) -> Duration {
    let most = if rng.chance(0.1) { secs(4) } else { ms(150) };
    rng.jitter(most)
}

/// Returns the ids of the running incarnations.
pub(super) fn incarnations(world: &World) -> BTreeSet<NodeId> {
    let hosts = world.running();
    hosts.iter().filter_map(|host| world.at(host, |node| node.id().clone())).collect()
}
