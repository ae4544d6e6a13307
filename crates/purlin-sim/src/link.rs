//! Directed links between hosts, with their latency and faults.

use std::{collections::BTreeMap, time::Duration};

use purlin_core::Rng;

use crate::trace::HostId;

/// The message latency without faults, distributed uniformly between two bounds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Latency {
    /// Minimum latency: a whole number of milliseconds, at least 1. It is also the length of a
    /// simulation step, so a larger minimum makes a simulation faster.
    pub min: Duration,
    /// Maximum latency.
    pub max: Duration,
}

impl Latency {
    /// Creates a latency range from `min` to `max`.
    ///
    /// # Panics
    /// When `min` is less than a millisecond or not a whole number of them, or above `max`.
    #[must_use]
    pub fn new(min: Duration, max: Duration) -> Self {
        let whole = min.subsec_nanos().is_multiple_of(1_000_000) && !min.is_zero();
        assert!(
            whole,
            "the minimum latency {min:?} is not a positive whole number of milliseconds"
        );
        assert!(min <= max, "a latency from {min:?} to {max:?} is an empty range");
        Self { min, max }
    }
}

impl Default for Latency {
    /// One to two milliseconds: a network inside one region.
    fn default() -> Self {
        Self::new(Duration::from_millis(1), Duration::from_millis(2))
    }
}

/// The faults on a link. The default has none.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub(crate) struct LinkFaults {
    pub(crate) streams_cut: bool,
    pub(crate) datagrams_cut: bool,
    pub(crate) loss: f64,
    pub(crate) duplicate: f64,
    pub(crate) delay: Duration,
    pub(crate) jitter: Duration,
}

impl LinkFaults {
    fn and(&self, other: &Self) -> Self {
        Self {
            streams_cut: self.streams_cut || other.streams_cut,
            datagrams_cut: self.datagrams_cut || other.datagrams_cut,
            loss: 1.0 - (1.0 - self.loss) * (1.0 - other.loss),
            duplicate: 1.0 - (1.0 - self.duplicate) * (1.0 - other.duplicate),
            delay: self.delay + other.delay,
            jitter: self.jitter + other.jitter,
        }
    }

    pub(crate) fn cut(&mut self) {
        self.streams_cut = true;
        self.datagrams_cut = true;
    }
}

/// The links between all hosts.
#[derive(Debug)]
pub(crate) struct Links {
    latency: Latency,
    pub(crate) global: LinkFaults,
    links: BTreeMap<(HostId, HostId), LinkFaults>,
}

impl Links {
    pub(crate) fn new(latency: Latency) -> Self {
        Self { latency, global: LinkFaults::default(), links: BTreeMap::new() }
    }

    pub(crate) fn link(&mut self, from: HostId, to: HostId) -> &mut LinkFaults {
        self.links.entry((from, to)).or_default()
    }

    pub(crate) fn heal(&mut self) {
        self.global = LinkFaults::default();
        self.links.clear();
    }

    /// Returns the link's faults combined with the global faults. A host always reaches itself.
    pub(crate) fn faults(&self, from: HostId, to: HostId) -> LinkFaults {
        if from == to {
            return LinkFaults::default();
        }
        match self.links.get(&(from, to)) {
            None => self.global,
            Some(faults) => faults.and(&self.global),
        }
    }

    /// Draws the latency of one message.
    pub(crate) fn delay(&self, faults: &LinkFaults, rng: &mut Rng) -> Duration {
        let usual = self.latency.min + rng.jitter(self.latency.max - self.latency.min);
        if faults.jitter.is_zero() {
            usual + faults.delay
        } else {
            usual + faults.delay + rng.jitter(faults.jitter)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::World;

    #[test]
    fn link_faults_add_to_the_global_faults() {
        let mut links = Links::new(Latency::default());
        let (a, b) = (HostId(0), HostId(1));
        links.global.loss = 0.5;
        links.link(a, b).loss = 0.5;
        links.link(a, b).cut();
        let faults = links.faults(a, b);
        assert!(faults.streams_cut && faults.datagrams_cut);
        assert!((faults.loss - 0.75).abs() < 1e-9);
        assert!(!links.faults(b, a).streams_cut, "the reverse link is unaffected");
        assert_eq!(links.faults(a, a), LinkFaults::default());
        links.heal();
        assert_eq!(links.faults(a, b), LinkFaults::default());
    }

    #[test]
    #[should_panic(expected = "not a positive whole number of milliseconds")]
    fn a_latency_below_the_resolution_of_time_is_refused() {
        drop(World::builder(1).latency(Duration::from_micros(1500), Duration::from_millis(2)));
    }
}
