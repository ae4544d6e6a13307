//! The world: hosts, the network between them, and time.

mod cells;
mod host_faults;
mod hosts;
mod network_faults;

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin_core::Rng;
use purlin_store::disk::{Step, StepCount};

use crate::{
    condition::Condition,
    failure::Failure,
    host::{Host, Pace},
    link::{Latency, Links},
    net::{Net, SharedNet, Wakers},
    panics,
    sizes::Sizes,
    trace::Trace,
};

/// How often [`World::until`] checks its condition.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// How many notes a failure shows.
const NOTES_SHOWN: usize = 25;

/// A safety property: checked after every step.
type Invariant = Box<dyn FnMut(&World) -> Result<(), String>>;

/// Collects the settings of a [`World`].
#[derive(Debug)]
pub struct Builder {
    seed: u64,
    latency: Latency,
    records: bool,
    tolerates_panics: bool,
    forces_overlay: bool,
    checks_machines: bool,
    replay: Option<String>,
}

impl Builder {
    /// Sets the message latency without faults. Default: 1 to 2 ms.
    #[must_use]
    pub fn latency(mut self, min: Duration, max: Duration) -> Self {
        self.latency = Latency::new(min, max);
        self
    }

    /// Keeps every event of the trace, not only the last 2,000: for comparing traces.
    #[must_use]
    pub fn record(mut self) -> Self {
        self.records = true;
        self
    }

    /// Ignores panics in tasks instead of failing. For programs whose processes are expected to
    /// crash.
    #[must_use]
    pub fn tolerate_panics(mut self) -> Self {
        self.tolerates_panics = true;
        self
    }

    /// Switches the overlay on at any cluster size, with one ring for odd seeds and two for even
    /// seeds. Connections close after 1 s without a message.
    #[must_use]
    pub fn overlay(mut self) -> Self {
        self.forces_overlay = true;
        self
    }

    /// Checks the invariants of Purlin's state machines after each command. That reads their whole
    /// state, so use it with little data.
    #[doc(hidden)]
    #[must_use]
    pub fn check_machines(mut self) -> Self {
        self.checks_machines = true;
        self
    }

    /// Sets the replay command that failures print. By default they print the seed.
    #[must_use]
    pub fn replay(mut self, command: impl Into<String>) -> Self {
        self.replay = Some(command.into());
        self
    }

    /// Creates the world, with no hosts and at time 0.
    #[must_use]
    pub fn build(self) -> World {
        panics::watch();
        // Discard any panic recorded before this world existed.
        drop(panics::take());
        purlin_core::invariants::switch(self.checks_machines);
        let mut rng = Rng::from_seed(self.seed);
        let net = Net::new(Links::new(self.latency), Trace::new(self.records), rng.fork());
        let replay = self.replay.unwrap_or_else(|| format!("World::new({})", self.seed));
        World {
            seed: self.seed,
            replay,
            window: self.latency.min,
            tolerates_panics: self.tolerates_panics,
            forces_overlay: self.forces_overlay,
            net: Arc::new(Mutex::new(net)),
            rng,
            hosts: Vec::new(),
            by_name: BTreeMap::new(),
            now: Duration::ZERO,
            incarnations: 0,
            invariants: Vec::new(),
            tallies: BTreeMap::new(),
            sizes: Sizes::draw(self.seed),
            steps_on_lost_disks: BTreeMap::new(),
            wake: Wakers::new(),
        }
    }
}

/// A simulation of hosts that run complete nodes, in virtual time, on the current thread, from one
/// seed.
///
/// Time advances only inside methods that wait, such as [`World::run_for`], [`World::until`],
/// [`World::on`] and [`World::start`]. All randomness comes from the seed. The same seed and calls
/// produce a byte-identical [`Trace`], even in another process.
///
/// Must not be used inside a tokio runtime, because it runs one runtime per host.
///
/// Methods that take a host name panic if the host does not exist. That is a bug in the scenario,
/// regardless of the seed.
///
/// ```
/// use purlin_sim::{World, condition::members, ms, secs};
///
/// # fn main() -> Result<(), purlin_sim::Failure> {
/// let mut world = World::new(7);
/// for name in ["a", "b", "c"] {
///     world.start(name)?;
/// }
/// world.until(members(["a", "b", "c"]), secs(10))?;
/// world.partition(["a", "b"], ["c"]).run_for(secs(5))?;
/// world.on("c", async |node| node.crdt().add("visits", 1))?.expect("a cut refuses no write");
/// world.heal();
/// let counted = |world: &World| world.at("a", |node| node.crdt().get(b"visits")).flatten();
/// world.until(("a has c's visit", move |world: &World| {
///     counted(world).map(drop).ok_or("nothing yet".to_owned())
/// }), secs(10))?;
/// # Ok(()) }
/// ```
pub struct World {
    seed: u64,
    replay: String,
    window: Duration,
    tolerates_panics: bool,
    forces_overlay: bool,
    net: SharedNet,
    rng: Rng,
    hosts: Vec<Host>,
    by_name: BTreeMap<String, usize>,
    now: Duration,
    incarnations: u64,
    invariants: Vec<(String, Invariant)>,
    tallies: BTreeMap<&'static str, u64>,
    sizes: Sizes,
    /// Background job step counts from disks that were replaced.
    steps_on_lost_disks: BTreeMap<Step, StepCount>,
    wake: Wakers,
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("World")
            .field("seed", &self.seed)
            .field("now", &self.now)
            .field("hosts", &self.hosts)
            .finish_non_exhaustive()
    }
}

/// Adds the background job step counts in `more` to `sums`.
pub fn add_steps(sums: &mut BTreeMap<Step, StepCount>, more: &BTreeMap<Step, StepCount>) {
    for (step, count) in more {
        let sum = sums.entry(*step).or_default();
        sum.reached += count.reached;
        sum.interrupted += count.interrupted;
    }
}

impl World {
    /// Creates a world with the default network latency.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self::builder(seed).build()
    }

    /// Returns a builder, to change settings such as latency and trace recording.
    #[must_use]
    pub fn builder(seed: u64) -> Builder {
        Builder {
            seed,
            latency: Latency::default(),
            records: false,
            tolerates_panics: false,
            forces_overlay: false,
            checks_machines: false,
            replay: None,
        }
    }

    /// Returns the seed of this world.
    #[must_use]
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// Virtual time since the beginning.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.now
    }

    /// A generator for the scenario's own choices, drawn from the seed.
    #[must_use]
    pub fn rng(&mut self) -> Rng {
        self.rng.fork()
    }

    /// Calls `inspect` with the trace so far.
    pub fn with_trace<T>(&self, inspect: impl FnOnce(&Trace) -> T) -> T {
        inspect(&self.net.lock().trace)
    }

    /// Adds a note to the trace. Failures show the most recent notes.
    pub fn note(&mut self, note: impl AsRef<str>) -> &mut Self {
        self.net.lock().trace.note(self.now, note.as_ref());
        self
    }

    /// Adds `count` to the counter `what`. A sweep prints the totals to show what its runs covered.
    pub fn tally(&mut self, what: &'static str, count: u64) -> &mut Self {
        if count > 0 {
            *self.tallies.entry(what).or_default() += count;
        }
        self
    }

    /// Returns the counters.
    #[must_use]
    pub fn tallies(&self) -> &BTreeMap<&'static str, u64> {
        &self.tallies
    }

    /// Returns how often each background job step was reached on all hosts, and how often a crash
    /// followed it; see [`World::interrupt`].
    #[must_use]
    pub fn steps(&self) -> BTreeMap<Step, StepCount> {
        let mut sums = self.steps_on_lost_disks.clone();
        for host in &self.hosts {
            add_steps(&mut sums, &host.disk.steps());
        }
        sums
    }

    pub(crate) fn sizes(&self) -> Sizes {
        self.sizes
    }

    /// Creates a failure for a violation that the scenario found, with the current time, recent
    /// notes and replay command.
    #[must_use]
    pub fn failure(&self, what: impl Into<String>) -> Failure {
        let net = self.net.lock();
        let notes = net.trace.last_notes(NOTES_SHOWN).collect();
        Failure::new(what.into(), self.now, notes, self.replay.clone())
    }

    /// Adds an invariant that must hold under all faults. `check` runs after every simulation step,
    /// so keep it cheap.
    pub fn always(
        &mut self,
        property: impl Into<String>,
        check: impl FnMut(&Self) -> Result<(), String> + 'static,
    ) -> &mut Self {
        self.invariants.push((property.into(), Box::new(check)));
        self
    }

    /// Advances the simulation by `time`, rounded up to whole steps.
    ///
    /// # Errors
    /// [`Failure`] when an invariant does not hold or a task panics.
    pub fn run_for(&mut self, time: Duration) -> Result<&mut Self, Failure> {
        let end = self.now + time;
        while self.now < end {
            self.step()?;
        }
        Ok(self)
    }

    /// Advances the simulation until `condition` holds, checking every 10 ms.
    ///
    /// # Errors
    /// [`Failure`] if `within` elapses first, with the condition's name and the observed state.
    /// Also fails like [`World::run_for`].
    pub fn until(
        &mut self,
        condition: impl Into<Condition>,
        within: Duration,
    ) -> Result<&mut Self, Failure> {
        let mut condition = condition.into();
        let end = self.now + within;
        loop {
            let Err(seen) = condition.check(self) else { return Ok(self) };
            if self.now >= end {
                let what = format!("waited {within:?} for {}: {seen}", condition.name());
                return Err(self.failure(what));
            }
            self.run_for(CHECK_INTERVAL)?;
        }
    }

    /// Runs each host for the minimum network latency, so that no message sent in this step can
    /// arrive within it.
    fn step(&mut self) -> Result<(), Failure> {
        let (from, end) = (self.now, self.now + self.window);
        self.net.lock().run_timers(from, &mut self.wake);
        self.call_wakers();
        for host in &mut self.hosts {
            let Some(process) = &host.process else {
                // No process runs, but the kernel still responds while the host has power.
                self.net.lock().deliver(host.id, from, &mut self.wake);
                continue;
            };
            let runs = match &mut host.pace {
                Pace::Steady => true,
                Pace::Paused { until } => match until {
                    Some(until) if *until <= from => {
                        host.pace = Pace::Steady;
                        true
                    }
                    _ => false,
                },
                Pace::Slow { every, next } if *next <= from => {
                    *next = from + *every;
                    true
                }
                Pace::Slow { .. } => false,
            };
            if runs {
                process.step(from, end, &mut self.wake);
            } else {
                self.net.lock().deliver(host.id, from, &mut self.wake);
                self.wake.drain(..).for_each(std::task::Waker::wake);
            }
        }
        self.call_wakers();
        self.now = end;
        self.check()
    }

    fn call_wakers(&mut self) {
        self.wake.drain(..).for_each(std::task::Waker::wake);
    }

    fn check(&mut self) -> Result<(), Failure> {
        if let Some(panic) = panics::take()
            && !self.tolerates_panics
        {
            return Err(self.failure(panic));
        }
        let mut invariants = std::mem::take(&mut self.invariants);
        let mut broken = None;
        for (property, check) in &mut invariants {
            if let Err(seen) = check(self) {
                broken = Some(format!("invariant violated: {property}: {seen}"));
                break;
            }
        }
        self.invariants = invariants;
        broken.map_or(Ok(()), |what| Err(self.failure(what)))
    }
}

impl Drop for World {
    fn drop(&mut self) {
        purlin_core::invariants::switch(false);
        for host in std::mem::take(&mut self.hosts) {
            self.net.lock().power_off(host.id);
            if let Some(process) = host.process {
                process.end();
            }
        }
    }
}
