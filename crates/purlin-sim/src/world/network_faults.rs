//! Partitions, loss, duplication and delay.

use std::time::Duration;

use purlin::Node;
use purlin_core::NodeName;
use purlin_net::{
    ChannelName,
    fault::{Direction, Effect, FaultRule, Lane},
};

use super::World;
use crate::{host::Pace, link::LinkFaults, trace::HostId};

impl World {
    fn ids<S: AsRef<str>>(&self, names: impl IntoIterator<Item = S>) -> Vec<HostId> {
        names.into_iter().map(|name| self.id(name.as_ref())).collect()
    }

    fn names_of(&self, ids: &[HostId]) -> String {
        let names: Vec<&str> = ids.iter().map(|id| &*self.hosts[id.index()].name).collect();
        names.join(", ")
    }

    fn change(&mut self, from: HostId, to: HostId, change: impl FnOnce(&mut LinkFaults)) {
        change(self.net.lock().links.link(from, to));
    }

    /// Blocks all traffic between the two sides. Packets already in flight still arrive. Streams
    /// are not reset, so they detect the partition only by timeout.
    pub fn partition<A: AsRef<str>, B: AsRef<str>>(
        &mut self,
        one: impl IntoIterator<Item = A>,
        other: impl IntoIterator<Item = B>,
    ) -> &mut Self {
        let (one, other) = (self.ids(one), self.ids(other));
        self.note(format!(
            "partition between {} and {}",
            self.names_of(&one),
            self.names_of(&other)
        ));
        for &a in &one {
            for &b in &other {
                self.change(a, b, LinkFaults::cut);
                self.change(b, a, LinkFaults::cut);
            }
        }
        self
    }

    /// Partitions `name` from all other hosts.
    pub fn isolate(&mut self, name: &str) -> &mut Self {
        let others: Vec<String> = self.names().into_iter().filter(|other| other != name).collect();
        self.partition([name], others)
    }

    /// Blocks traffic from `from` to `to`. The reverse direction is unaffected.
    pub fn cut_one_way(&mut self, from: &str, to: &str) -> &mut Self {
        self.note(format!("traffic blocked from {from} to {to}"));
        let (from, to) = (self.id(from), self.id(to));
        self.change(from, to, LinkFaults::cut);
        self
    }

    /// Blocks datagrams between `a` and `b`. Streams are unaffected.
    pub fn cut_datagrams(&mut self, a: &str, b: &str) -> &mut Self {
        self.note(format!("datagrams blocked between {a} and {b}"));
        let (a, b) = (self.id(a), self.id(b));
        for (from, to) in [(a, b), (b, a)] {
            self.change(from, to, |faults| faults.datagrams_cut = true);
        }
        self
    }

    /// Blocks streams between `a` and `b`. Datagrams are unaffected.
    pub fn cut_streams(&mut self, a: &str, b: &str) -> &mut Self {
        self.note(format!("streams blocked between {a} and {b}"));
        let (a, b) = (self.id(a), self.id(b));
        for (from, to) in [(a, b), (b, a)] {
            self.change(from, to, |faults| faults.streams_cut = true);
        }
        self
    }

    /// Makes the transports of `a` and `b` drop every message between them on `channel`. Other
    /// channels are unaffected. The fault survives restarts until [`World::heal`].
    ///
    /// # Panics
    /// If either host is not running a node with this channel.
    pub fn cut_channel(&mut self, a: &str, b: &str, channel: &ChannelName) -> &mut Self {
        self.note(format!("channel {channel} blocked between {a} and {b}"));
        for (here, there) in [(a, b), (b, a)] {
            let find = |node: &Node| node.transport().channel(channel);
            let id = self.at(here, find).flatten();
            let id = id.unwrap_or_else(|| panic!("{here} runs no node with a channel {channel}"));
            let rule = FaultRule {
                peer: Some(NodeName::parse(there).expect("hosts with nodes have node names")),
                lane: Lane::Channel(id),
                direction: Direction::Outgoing,
                effect: Effect::Drop { probability: 1.0 },
            };
            let added = self.at(here, |node| node.transport().faults().add(rule.clone()));
            debug_assert!(added.is_some(), "the node is running: its channel was just found");
            self.host_mut(here).channel_cuts.push(rule);
        }
        self
    }

    /// Sets the packet loss probability on all links, from 0 to 1. Lost stream segments are
    /// retransmitted; lost datagrams are not.
    pub fn loss(&mut self, probability: f64) -> &mut Self {
        self.note(format!("{:.0} % of all packets are lost", probability * 100.0));
        self.net.lock().links.global.loss = probability;
        self
    }

    /// As [`World::loss`], one way between two hosts.
    pub fn loss_between(&mut self, from: &str, to: &str, probability: f64) -> &mut Self {
        self.note(format!("{:.0} % are lost from {from} to {to}", probability * 100.0));
        let (from, to) = (self.id(from), self.id(to));
        self.change(from, to, |faults| faults.loss = probability);
        self
    }

    /// Sets the probability that a datagram is duplicated, from 0 to 1. Streams are unaffected,
    /// because TCP removes duplicates.
    pub fn duplicate(&mut self, probability: f64) -> &mut Self {
        self.note(format!("{:.0} % of all datagrams are duplicated", probability * 100.0));
        self.net.lock().links.global.duplicate = probability;
        self
    }

    /// Adds `by` and up to `jitter` to the latency of all links. Jitter reorders datagrams.
    pub fn delay(&mut self, by: Duration, jitter: Duration) -> &mut Self {
        self.note(format!("all links are delayed by {by:?} plus up to {jitter:?}"));
        let mut net = self.net.lock();
        (net.links.global.delay, net.links.global.jitter) = (by, jitter);
        drop(net);
        self
    }

    /// As [`World::delay`], one way between two hosts.
    pub fn delay_between(
        &mut self,
        from: &str,
        to: &str,
        by: Duration,
        jitter: Duration,
    ) -> &mut Self {
        self.note(format!(
            "the link from {from} to {to} is delayed by {by:?} plus up to {jitter:?}"
        ));
        let (from, to) = (self.id(from), self.id(to));
        self.change(from, to, |faults| (faults.delay, faults.jitter) = (by, jitter));
        self
    }

    /// Clears all network faults, pauses, slowdowns and disk faults. Does not restart hosts or
    /// reset clock skew.
    pub fn heal(&mut self) -> &mut Self {
        self.note("healed");
        self.net.lock().links.heal();
        let flush_latency = self.sizes.flush_latency;
        for host in &mut self.hosts {
            host.pace = Pace::Steady;
            host.disk.limit(u64::MAX);
            host.disk.slow_down(flush_latency);
            host.disk.fail_syncs(0);
            host.channel_cuts.clear();
            if let Some(process) = &host.process
                && let Some(node) = &process.node
            {
                process.inside(|| node.transport().faults().clear());
            }
        }
        self
    }
}
