//! Seeded random fault injection for scenarios.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use purlin_core::Rng;
use purlin_net::ChannelName;
use purlin_store::disk::Step;

#[doc(hidden)]
pub use crate::deprecated::Struck;
use crate::{Failure, World, ms, secs};

/// A kind of fault that [`Chaos`] may choose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Fault {
    /// Up to 30 % of all packets are lost, everywhere or one way between two hosts.
    Loss,
    /// Latency grows by up to 50 ms plus up to 100 ms of jitter, which reorders datagrams.
    Delay,
    /// Up to 20 % of all datagrams are duplicated.
    Duplicate,
    /// A partition into two halves, one isolated host, or a ring in which each host reaches only
    /// its neighbours.
    Partition,
    /// Traffic between two hosts is blocked in one direction.
    OneWay,
    /// Either datagrams or streams are blocked between two hosts.
    Partial,
    /// One channel is blocked between two hosts.
    Channel,
    /// A host is paused for up to 6 s, which exceeds the failure detection timeout.
    Pause,
    /// A host runs only one simulation step per interval of up to 200 ms.
    Slow,
    /// A wall clock is off by up to 3 s. Any two clocks stay within the drift that nodes accept.
    Skew,
    /// A process is killed.
    Crash,
    /// A host loses power; what was not flushed is kept, lost or torn.
    PowerLoss,
    /// A host loses power and later restarts with an empty disk.
    DiskLoss,
    /// A disk becomes full.
    DiskFull,
    /// Flushing takes up to 300 ms.
    SlowDisk,
    /// The next flush reports an error.
    FlushFailure,
    /// A process is killed, or its host loses power, immediately after a step of a background job.
    Interruption,
}

impl Fault {
    /// All fault kinds.
    pub const ALL: [Self; 17] = [
        Self::Loss,
        Self::Delay,
        Self::Duplicate,
        Self::Partition,
        Self::OneWay,
        Self::Partial,
        Self::Channel,
        Self::Pause,
        Self::Slow,
        Self::Skew,
        Self::Crash,
        Self::PowerLoss,
        Self::DiskLoss,
        Self::DiskFull,
        Self::SlowDisk,
        Self::FlushFailure,
        Self::Interruption,
    ];

    /// Returns the name of this fault's counter; see [`World::tally`].
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Loss => "losses",
            Self::Delay => "delays",
            Self::Duplicate => "duplications",
            Self::Partition => "partitions",
            Self::OneWay => "one-way partitions",
            Self::Partial => "partial partitions",
            Self::Channel => "blocked channels",
            Self::Pause => "pauses",
            Self::Slow => "slow hosts",
            Self::Skew => "skewed clocks",
            Self::Crash => "crashes",
            Self::PowerLoss => "power losses",
            Self::DiskLoss => "lost disks",
            Self::DiskFull => "full disks",
            Self::SlowDisk => "slow disks",
            Self::FlushFailure => "failed flushes",
            Self::Interruption => "interrupted jobs",
        }
    }
}

/// How long an interruption waits for the host to reach the chosen background job step.
const INTERRUPTED_WITHIN: Duration = ms(300);

/// The effect of a fault on a host, for scenarios that track expected state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostChange {
    /// No host crashed, lost its disk or restarted.
    Nobody,
    /// This host crashed. It keeps its disk.
    Died(String),
    /// This host is down and has lost its disk.
    LostDisk(String),
    /// This host restarted.
    Restarted(String),
}

/// Chooses from a seed which faults to inject, on which hosts, and when to heal them.
///
/// Crashed hosts restart eventually. If a host is down, `inject` restarts one with probability 0.3.
/// Otherwise it heals the world with probability 0.1.
#[derive(Debug)]
pub struct Chaos {
    rng: Rng,
    names: Vec<String>,
    faults: Vec<Fault>,
    /// The largest forward skew of each clock so far. A host that restarts without its disk derives
    /// its incarnation from the clock alone, so its clock must not go backwards.
    ahead: BTreeMap<String, i64>,
    /// Hosts that lost their disks and have not restarted yet.
    diskless: BTreeSet<String>,
    /// Hosts that are exempt from disk loss.
    keep_disks: BTreeSet<String>,
    happened: BTreeSet<Fault>,
}

impl Chaos {
    /// Creates an injector of all fault kinds for the running hosts of `world`, seeded from the
    /// world.
    #[must_use]
    pub fn new(world: &mut World) -> Self {
        Self {
            rng: world.rng(),
            names: world.running(),
            faults: Fault::ALL.to_vec(),
            ahead: BTreeMap::new(),
            diskless: BTreeSet::new(),
            keep_disks: BTreeSet::new(),
            happened: BTreeSet::new(),
        }
    }

    /// Restricts injection to these fault kinds.
    #[must_use]
    pub fn only(mut self, faults: impl IntoIterator<Item = Fault>) -> Self {
        self.faults = faults.into_iter().collect();
        self
    }

    /// Excludes these fault kinds.
    #[must_use]
    pub fn without(mut self, faults: impl IntoIterator<Item = Fault>) -> Self {
        let excluded: BTreeSet<Fault> = faults.into_iter().collect();
        self.faults.retain(|fault| !excluded.contains(fault));
        self
    }

    /// Returns the fault kinds injected so far.
    #[must_use]
    pub fn happened(&self) -> &BTreeSet<Fault> {
        &self.happened
    }

    /// Adds a host to the fault targets.
    pub fn add_host(&mut self, name: impl Into<String>) {
        self.names.push(name.into());
    }

    /// Exempts a host from disk loss. Use it when the host's guarantees depend on its disk.
    pub fn keep_disk(&mut self, name: impl Into<String>) {
        self.keep_disks.insert(name.into());
    }

    fn any_host(&mut self) -> String {
        let at = self.rng.below(self.names.len());
        self.names[at].clone()
    }

    fn two_hosts(&mut self) -> (String, String) {
        let mut names = self.names.clone();
        self.rng.shuffle(&mut names);
        (names[0].clone(), names[1 % names.len()].clone())
    }

    fn probability(&mut self, of: f64) -> f64 {
        let percent = u32::try_from(self.rng.below(100)).expect("below 100");
        of * f64::from(percent + 1) / 100.0
    }

    /// Injects a random fault, restarts a crashed host, or heals the world.
    ///
    /// # Errors
    /// [`Failure`] if a node fails to restart.
    pub fn inject(&mut self, world: &mut World) -> Result<HostChange, Failure> {
        let down: Vec<String> =
            self.names.iter().filter(|name| !world.is_running(name)).cloned().collect();
        if !down.is_empty() && self.rng.chance(0.3) {
            let name = down[self.rng.below(down.len())].clone();
            return self.restart(world, name);
        }
        if self.rng.chance(0.1) || self.faults.is_empty() {
            world.heal();
            return Ok(HostChange::Nobody);
        }
        let fault = self.faults[self.rng.below(self.faults.len())];
        if fault == Fault::Interruption {
            return self.interrupt(world);
        }
        Ok(self.apply(fault, world))
    }

    /// Picks a background job step that a random host has reached before, and crashes the host if
    /// it reaches that step again within `INTERRUPTED_WITHIN`.
    fn interrupt(&mut self, world: &mut World) -> Result<HostChange, Failure> {
        let name = self.any_host();
        let steps: Vec<Step> = world.disk(&name).steps().into_keys().collect();
        if !world.is_running(&name) || steps.is_empty() {
            return Ok(HostChange::Nobody);
        }
        let step = steps[self.rng.below(steps.len())];
        if !world.interrupt(&name, step, INTERRUPTED_WITHIN)? {
            return Ok(HostChange::Nobody);
        }
        self.happened.insert(Fault::Interruption);
        world.tally(Fault::Interruption.as_str(), 1);
        Ok(HostChange::Died(name))
    }

    /// Heals the world, restarts all hosts that are down, and returns their names. Clock skew is
    /// not reset.
    ///
    /// # Errors
    /// [`Failure`] if a node fails to restart.
    pub fn end(&mut self, world: &mut World) -> Result<Vec<String>, Failure> {
        world.heal();
        let mut restarted = Vec::new();
        for name in self.names.clone() {
            if !world.is_running(&name) {
                self.restart(world, name.clone())?;
                restarted.push(name);
            }
        }
        Ok(restarted)
    }

    fn restart(&mut self, world: &mut World, name: String) -> Result<HostChange, Failure> {
        // Clear disk faults first: a node refuses to start on a full or failing disk.
        world.disk(&name).limit(u64::MAX);
        world.disk(&name).fail_syncs(0);
        world.restart(&name)?;
        self.diskless.remove(&name);
        Ok(HostChange::Restarted(name))
    }

    fn apply(&mut self, fault: Fault, world: &mut World) -> HostChange {
        self.happened.insert(fault);
        world.tally(fault.as_str(), 1);
        let (a, b) = self.two_hosts();
        match fault {
            Fault::Loss if self.rng.chance(0.5) => {
                let probability = self.probability(0.3);
                world.loss(probability);
            }
            Fault::Loss => {
                let probability = self.probability(0.3);
                world.loss_between(&a, &b, probability);
            }
            Fault::Delay => {
                let (by, jitter) = (self.rng.jitter(ms(50)), self.rng.jitter(ms(100)));
                world.delay(by, jitter);
            }
            Fault::Duplicate => {
                let probability = self.probability(0.2);
                world.duplicate(probability);
            }
            Fault::Partition => self.partition(world),
            Fault::OneWay => drop(world.cut_one_way(&a, &b)),
            Fault::Partial if self.rng.chance(0.5) => drop(world.cut_datagrams(&a, &b)),
            Fault::Partial => drop(world.cut_streams(&a, &b)),
            Fault::Channel => {
                let channel = ["control", "rpc", "stream", "bulk"][self.rng.below(4)];
                let channel = ChannelName::parse(channel).expect("the channel is built in");
                if world.is_running(&a) && world.is_running(&b) {
                    world.cut_channel(&a, &b, &channel);
                }
            }
            Fault::Pause => {
                let time = self.rng.jitter(secs(6));
                world.pause(&a, time);
            }
            Fault::Slow => {
                let every = self.rng.jitter(ms(200));
                world.slow(&a, every);
            }
            Fault::Skew => {
                let off = i64::try_from(self.rng.below(6_001)).expect("the value fits") - 3_000;
                let ahead = self.ahead.entry(a.clone()).or_default();
                *ahead = off.max(*ahead);
                let off = if self.diskless.contains(&a) { *ahead } else { off };
                world.jump_clock(&a, off);
            }
            Fault::Crash if world.is_running(&a) => {
                world.crash(&a);
                return HostChange::Died(a);
            }
            Fault::PowerLoss if world.is_running(&a) => {
                world.power_off(&a);
                return HostChange::Died(a);
            }
            Fault::DiskLoss if !self.keep_disks.contains(&a) => {
                self.lose_disk(world, &a);
                return HostChange::LostDisk(a);
            }
            Fault::Crash | Fault::PowerLoss | Fault::DiskLoss | Fault::Interruption => {}
            Fault::DiskFull => drop(world.fill_disk(&a)),
            Fault::SlowDisk => {
                let time = self.rng.jitter(ms(300));
                world.slow_disk(&a, time);
            }
            Fault::FlushFailure => drop(world.fail_flushes(&a, 1)),
        }
        HostChange::Nobody
    }

    /// Powers off the host `name` and erases its disk. For scenarios that choose the host
    /// themselves.
    pub fn lose_disk(&mut self, world: &mut World, name: &str) {
        let ahead = self.ahead.get(name).copied().unwrap_or_default();
        world.lose_disk(name).jump_clock(name, ahead);
        self.diskless.insert(name.to_owned());
    }

    fn partition(&mut self, world: &mut World) {
        let mut names = self.names.clone();
        self.rng.shuffle(&mut names);
        match self.rng.below(4) {
            0 => {
                let alone = self.any_host();
                world.isolate(&alone);
            }
            // A ring: only neighbours see each other.
            1 if names.len() > 3 => {
                let size = names.len();
                for (at, one) in names.iter().enumerate() {
                    for (other_at, other) in names.iter().enumerate().skip(at + 2) {
                        if (other_at + 1) % size != at {
                            world.partition([one], [other]);
                        }
                    }
                }
            }
            _ => {
                let (one, other) = names.split_at(names.len() / 2);
                world.partition(one, other);
            }
        }
    }
}
