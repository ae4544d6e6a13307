//! Runs the experiment files of `purlin chaos run` on a simulated cluster.
//!
//! The driver and the agents are the real ones. This module replaces only the HTTP connection and
//! the service manager.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin::chaos::{Driver, Experiment, ProcessFault, Report, Request, RunOptions, Status};
use purlin_core::Instant;

use crate::{Failure, World, condition::members, ms, secs};

const POLL_INTERVAL: Duration = ms(10);
const REPLY_WITHIN: Duration = secs(8);
/// How long the simulated service manager takes to restart a node.
const RESTART_AFTER: Duration = ms(500);

/// A world in which experiments can run.
#[derive(Debug)]
pub struct Runner {
    /// The simulated cluster. Its first host relays for the driver.
    pub world: World,
    requested: Arc<Mutex<Vec<(String, ProcessFault)>>>,
    /// The hosts that an experiment has ended, each with the time of its restart.
    restarts: Vec<(String, Duration)>,
}

impl Runner {
    /// Takes a world whose nodes set `chaos.allow`, for example with your own service on them.
    ///
    /// # Panics
    /// If a host has no node.
    #[must_use]
    pub fn new(mut world: World) -> Self {
        let requested = Arc::new(Mutex::new(Vec::new()));
        for name in world.names() {
            let requested = Arc::clone(&requested);
            world.spawn_on_every_start(&name, move |node| {
                let (name, requested) = (node.id().name.to_string(), Arc::clone(&requested));
                if let Some(chaos) = node.chaos() {
                    chaos.on_process_fault(move |fault| {
                        requested.lock().push((name.clone(), fault))
                    });
                }
                async {}
            });
        }
        Self { world, requested, restarts: Vec::new() }
    }

    /// Starts a cluster like `purlin up --allow-chaos --nodes NODES --zones ZONES`.
    ///
    /// # Errors
    /// [`Failure`] if the cluster does not form.
    pub fn cluster(seed: u64, nodes: usize, zones: usize) -> Result<Self, Failure> {
        let builder = World::builder(seed).replay(format!("the same experiment with seed {seed}"));
        let mut world = builder.latency(ms(5), ms(7)).build();
        let names: Vec<_> = (1..=nodes).map(|number| format!("n{number}")).collect();
        for (index, name) in names.iter().enumerate() {
            let (voters, zone) =
                (names[..nodes.min(5)].to_vec(), format!("zone-{}", index % zones.max(1) + 1));
            world.start_with(name, move |node| {
                node.raft_voters(&voters).zone(&zone).set("chaos.allow", "true")
            })?;
        }
        world.until(members(&names), secs(30))?;
        Ok(Self::new(world))
    }

    /// Runs `experiment` to its end, and passes each progress line to `progress`.
    ///
    /// # Errors
    /// As [`World::run_for`]. An experiment that does not pass is a [`Report`], not an error.
    pub fn run(
        &mut self,
        experiment: Experiment,
        options: RunOptions,
        mut progress: impl FnMut(&str),
    ) -> Result<Report, Failure> {
        let mut driver = self.driver(experiment, options);
        while let Some(lines) = self.step(&mut driver)? {
            lines.iter().for_each(|line| progress(line));
        }
        Ok(driver.report().clone())
    }

    /// Creates a driver for [`Runner::step`].
    pub fn driver(&mut self, experiment: Experiment, options: RunOptions) -> Driver {
        Driver::new(
            experiment,
            options,
            self.world.rng().next_u64(),
            Instant::from_start(self.world.now()),
        )
    }

    /// Performs one request of `driver`. Returns its progress lines, or `None` if the run has ended.
    ///
    /// # Errors
    /// As [`World::run_for`].
    pub fn step(&mut self, driver: &mut Driver) -> Result<Option<Vec<String>>, Failure> {
        let Some(request) = driver.request() else { return Ok(None) };
        let reply = self.relay(request)?;
        let lines =
            driver.step(Instant::from_start(self.world.now()), reply.as_ref().ok_or("no reply"));
        for line in &lines {
            self.world.note(line);
        }
        self.run_for(Driver::INTERVAL)?;
        Ok(Some(lines))
    }

    fn relay(&mut self, request: Request) -> Result<Option<Status>, Failure> {
        let Some(name) = self.world.names().into_iter().next() else { return Ok(None) };
        let (sender, mut reply) = tokio::sync::mpsc::channel(1);
        match self.world.at(&name, |node| node.chaos().is_some()) {
            None => return Ok(None),
            Some(false) => return Err(self.world.failure(purlin::chaos::not_allowed(&name))),
            Some(true) => self.world.spawn(&name, async move |node| {
                drop(sender.try_send(node.chaos().expect("checked above").relay(request).await));
            }),
        };
        let end = self.world.now() + REPLY_WITHIN;
        while !reply.is_closed() && self.world.now() < end {
            self.run_for(POLL_INTERVAL)?;
        }
        Ok(reply.try_recv().ok())
    }

    /// Advances the world, and acts as the owner of each process.
    fn run_for(&mut self, time: Duration) -> Result<(), Failure> {
        let end = self.world.now() + time;
        while self.world.now() < end {
            let now = self.world.run_for(POLL_INTERVAL)?.now();
            let requested = std::mem::take(&mut *self.requested.lock());
            for (name, fault) in requested {
                match fault {
                    _ if !self.world.is_running(&name) => continue,
                    ProcessFault::Pause(length) => self.world.pause(&name, length),
                    ProcessFault::Kill => {
                        self.restarts.push((name.clone(), now + RESTART_AFTER));
                        self.world.crash(&name)
                    }
                    ProcessFault::Restart => {
                        let requested = Arc::clone(&self.requested);
                        self.world.spawn(&name, async move |node| {
                            node.drain(None).await;
                            requested.lock().push((node.id().name.to_string(), ProcessFault::Kill));
                        })
                    }
                };
            }
            for (name, _) in self.restarts.extract_if(.., |(_, at)| *at <= now) {
                self.world.restart(&name)?;
            }
        }
        Ok(())
    }
}
