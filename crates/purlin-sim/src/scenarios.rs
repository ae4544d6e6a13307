//! Named scenarios that check Purlin's guarantees under faults.
//!
//! Each scenario is a function of a seed and a number of steps, defined in a submodule.
//! `cargo xtask sim --list` lists them, `cargo xtask sim --scenario replica --seed 7` replays one,
//! and a sweep runs them with many seeds.

use std::collections::BTreeMap;

#[doc(hidden)]
#[expect(deprecated, reason = "released names")]
pub use crate::deprecated::{Play, Played};
use crate::{Builder, Failure, World, trace::RETAINED_EVENTS};

mod cells;
mod departures;
mod disk_group;
mod events;
mod health;
mod interruptions;
mod membership;
mod names;
mod pipelines;
mod presence;
mod raft;
mod replica;
mod returning_disk;
mod services;
mod setup;
mod shards;
mod singleton;
mod steady;
mod supervised;
mod tables;
mod work;

/// The parameters of one scenario run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunOptions {
    /// The seed for all random choices.
    pub seed: u64,
    /// Number of workload steps before faults are healed. Each scenario defines what a step is.
    pub steps: u32,
}

/// The result of a successful run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunReport {
    /// Virtual duration of the run, in milliseconds.
    pub virtual_millis: u64,
    /// Number of events in the trace.
    pub events: u64,
    /// The trace's digest: equal for equal runs.
    pub digest: u64,
    /// Counts of injected faults and observed outcomes: see [`World::tally`].
    pub tallies: BTreeMap<&'static str, u64>,
}

/// A named workload with its faults and checks.
#[derive(Debug, Clone, Copy)]
pub struct Scenario {
    /// The name used on the command line.
    pub name: &'static str,
    /// A one-sentence description.
    pub about: &'static str,
    /// The default number of steps; 0 if the scenario ignores the step count.
    pub steps: u32,
    /// A sweep runs this scenario for one in every `one_in` seeds. This is 1 except for the largest
    /// scenarios.
    pub one_in: u64,
    run: fn(&mut World, u32) -> Result<(), Failure>,
    build: fn(Builder) -> Builder,
}

/// All scenarios.
pub const ALL: &[Scenario] = &[
    replica::SCENARIO,
    replica::MERGE,
    interruptions::SCENARIO,
    membership::CHAOS,
    membership::UNREACHABLE,
    membership::MASS_RESTART,
    membership::STARVED,
    membership::DEAD_INCARNATIONS,
    membership::STUCK,
    membership::POWER_LOSS,
    membership::UNANNOUNCED_FAILURE,
    membership::SIXTY_FOUR,
    services::PUBSUB,
    services::CALLS,
    names::SCENARIO,
    presence::SCENARIO,
    singleton::SCENARIO,
    supervised::SCENARIO,
    raft::SCENARIO,
    returning_disk::SCENARIO,
    health::SCENARIO,
    work::REPLICATED,
    work::EMBEDDED,
    work::deploy::SCENARIO,
    events::SCENARIO,
    tables::SCENARIO,
    pipelines::SCENARIO,
    shards::SCENARIO,
    cells::SCENARIO,
    steady::SCENARIO,
];

/// Looks up a scenario by name.
#[must_use]
pub fn find(name: &str) -> Option<&'static Scenario> {
    ALL.iter().find(|scenario| scenario.name == name)
}

impl Scenario {
    /// Runs the scenario. The same `options` produces the same trace.
    ///
    /// # Errors
    /// [`Failure`] if a guarantee is violated. It includes the replay command.
    pub fn run(&self, options: RunOptions) -> Result<RunReport, Failure> {
        self.run_with_trace(options, 0, |_| ())
    }

    /// Runs the scenario and passes the last `lines` lines of its trace to `show`, on success or
    /// failure.
    ///
    /// # Errors
    /// As [`Scenario::run`].
    pub fn run_with_trace(
        &self,
        options: RunOptions,
        lines: usize,
        show: impl FnMut(String),
    ) -> Result<RunReport, Failure> {
        self.run_with_inspection(options, lines, show, |_| ())
    }

    /// Like [`Scenario::run_with_trace`], but also passes the final world to `inspect`, on success or
    /// failure.
    ///
    /// # Errors
    /// As [`Scenario::run`].
    pub fn run_with_inspection(
        &self,
        options: RunOptions,
        lines: usize,
        show: impl FnMut(String),
        inspect: impl FnOnce(&World),
    ) -> Result<RunReport, Failure> {
        let world = World::builder(options.seed).replay(self.replay_command(options));
        self.run_in(world, options.steps, lines, show, inspect)
    }

    /// Like [`Scenario::run_with_inspection`], but with [`Builder::overlay`].
    ///
    /// # Errors
    /// As [`Scenario::run`].
    pub fn run_on_overlay(
        &self,
        options: RunOptions,
        lines: usize,
        show: impl FnMut(String),
        inspect: impl FnOnce(&World),
    ) -> Result<RunReport, Failure> {
        let replay = self.replay_command(options) + " --overlay";
        let world = World::builder(options.seed).overlay().replay(replay);
        self.run_in(world, options.steps, lines, show, inspect)
    }

    fn replay_command(&self, RunOptions { seed, steps }: RunOptions) -> String {
        format!("cargo xtask sim --scenario {} --seed {seed} --steps {steps}", self.name)
    }

    fn run_in(
        &self,
        world: Builder,
        steps: u32,
        lines: usize,
        show: impl FnMut(String),
        inspect: impl FnOnce(&World),
    ) -> Result<RunReport, Failure> {
        let builder = (self.build)(world.check_machines());
        let mut world = if lines > RETAINED_EVENTS { builder.record() } else { builder }.build();
        let ended = (self.run)(&mut world, steps);
        world.with_trace(|trace| {
            trace.last_lines(lines).for_each(show);
        });
        inspect(&world);
        ended?;
        let virtual_millis = u64::try_from(world.now().as_millis()).expect("milliseconds fit");
        Ok(world.with_trace(|trace| RunReport {
            virtual_millis,
            events: trace.events(),
            digest: trace.digest(),
            tallies: world.tallies().clone(),
        }))
    }
}
