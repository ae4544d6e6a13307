//! Creates and restarts hosts, and runs code on them.

use std::{
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use purlin::{DevAuthority, Environment, Node, NodeBuilder};
use purlin_store::FaultyDisk;

use super::World;
use crate::{
    Failure, crypto,
    host::{Host, HostProcess, Pace, Setup},
    net::node_addr,
    time::Skew,
    trace::HostId,
};

/// How much virtual time [`World::on`] and [`World::start`] wait for a result.
const TIMEOUT: Duration = Duration::from_secs(120);

impl World {
    fn find(&self, name: &str) -> usize {
        let found = self.by_name.get(name);
        *found.unwrap_or_else(|| panic!("no host is called {name:?}; there are {:?}", self.names()))
    }

    pub(super) fn host(&self, name: &str) -> &Host {
        &self.hosts[self.find(name)]
    }

    pub(super) fn host_mut(&mut self, name: &str) -> &mut Host {
        let at = self.find(name);
        &mut self.hosts[at]
    }

    pub(super) fn id(&self, name: &str) -> HostId {
        self.host(name).id
    }

    /// Returns the names of all hosts, in creation order.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        self.hosts.iter().map(|host| host.name.clone()).collect()
    }

    /// Returns the hosts with a running process, in creation order.
    #[must_use]
    pub fn running(&self) -> Vec<String> {
        let running = self.hosts.iter().filter(|host| host.process.is_some());
        running.map(|host| host.name.clone()).collect()
    }

    /// Whether a process runs on the host `name`.
    #[must_use]
    pub fn is_running(&self, name: &str) -> bool {
        self.host(name).process.is_some()
    }

    /// Where the node of `name` listens.
    #[must_use]
    pub fn addr(&self, name: &str) -> SocketAddr {
        self.host(name).addr
    }

    /// Returns the disk of `name`, for injecting faults and reading fault counts.
    #[must_use]
    pub fn disk(&self, name: &str) -> &FaultyDisk {
        &self.host(name).disk
    }

    fn add(&mut self, name: &str, setup: Option<Setup>) {
        assert!(!self.by_name.contains_key(name), "there is a host called {name:?} already");
        let disk = FaultyDisk::new(self.rng.next_u64());
        disk.slow_down(self.sizes.flush_latency);
        let mut net = self.net.lock();
        let id = net.add_host(name);
        let addr = node_addr(net.ip(id));
        drop(net);
        self.by_name.insert(name.to_owned(), self.hosts.len());
        self.hosts.push(Host {
            id,
            name: name.to_owned(),
            addr,
            disk,
            skew: Arc::new(Skew::default()),
            setup,
            programs: Vec::new(),
            pace: Pace::Steady,
            process: None,
            has_booted: false,
            channel_cuts: Vec::new(),
        });
    }

    /// Creates the host `name` and starts a node on it, with a data dir and the existing hosts as
    /// seeds. Returns when the node listens.
    ///
    /// # Errors
    /// [`Failure`] when the node refuses to start; also as [`World::run_for`].
    ///
    /// # Panics
    /// If the host already exists.
    pub fn start(&mut self, name: &str) -> Result<&mut Self, Failure> {
        self.start_with(name, |node| node)
    }

    /// Like [`World::start`], but applies `setup` to the node's builder at every start.
    ///
    /// # Errors
    /// As [`World::start`].
    pub fn start_with(
        &mut self,
        name: &str,
        setup: impl Fn(NodeBuilder) -> NodeBuilder + Send + Sync + 'static,
    ) -> Result<&mut Self, Failure> {
        self.add(name, Some(Arc::new(setup)));
        self.boot(name)
    }

    /// Like [`World::start_with`], but leaves the host stopped until [`World::restart`].
    #[doc(hidden)]
    pub fn add_stopped(
        &mut self,
        name: &str,
        setup: impl Fn(NodeBuilder) -> NodeBuilder + Send + Sync + 'static,
    ) -> &mut Self {
        self.add(name, Some(Arc::new(setup)));
        self
    }

    /// Like [`World::start`], but also spawns `program`, the service under test, at every start.
    ///
    /// # Errors
    /// As [`World::start`].
    pub fn start_running<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        name: &str,
        program: impl Fn(Node) -> F + Send + Sync + 'static,
    ) -> Result<&mut Self, Failure> {
        self.add(name, Some(Arc::new(|node| node)));
        self.spawn_on_every_start(name, program).boot(name)
    }

    /// Creates a host without a node, for code that needs only a network, a disk and a clock.
    ///
    /// # Panics
    /// If the host already exists.
    pub fn start_bare(&mut self, name: &str) -> &mut Self {
        self.add(name, None);
        self.begin(name);
        self
    }

    /// Restarts `name` after a crash, with its current disk.
    ///
    /// # Errors
    /// As [`World::start`].
    ///
    /// # Panics
    /// If the host is still running.
    pub fn restart(&mut self, name: &str) -> Result<&mut Self, Failure> {
        assert!(!self.is_running(name), "{name:?} runs; crash it first");
        self.host_mut(name).pace = Pace::Steady;
        self.boot(name)
    }

    fn begin(&mut self, name: &str) {
        self.note(format!("{name} starts"));
        self.incarnations += 1;
        let process = HostProcess::begin(self.incarnations, self.host(name), &self.net, self.now);
        self.host_mut(name).process = Some(process);
    }

    fn boot(&mut self, name: &str) -> Result<&mut Self, Failure> {
        self.begin(name);
        let Some(setup) = self.host(name).setup.clone() else { return Ok(self) };
        let others: Vec<SocketAddr> =
            self.hosts.iter().filter(|host| host.name != name).map(|host| host.addr).collect();
        let rng = self.rng.fork();
        let is_new = !std::mem::replace(&mut self.host_mut(name).has_booted, true);
        let host = self.host(name);
        let process = host.process.as_ref().expect("the process was just created");
        let mut builder = Node::builder()
            .name(name)
            .dev(authority())
            .bind(host.addr)
            .join(others)
            .data_dir("/data")
            .environment(process.environment(rng));
        if is_new {
            // No member can know this host yet.
            builder = builder.set("raft.founding_wait", "0s");
        }
        if self.forces_overlay {
            builder = builder
                .set("cluster.mesh_members_max", "0")
                .set("cluster.overlay_rings", (2 - self.seed % 2).to_string())
                .set("cluster.idle_after", "1s");
        }
        let starting = process.spawn(setup(self.sizes.apply(builder)).start());
        let end = self.now + TIMEOUT;
        while !starting.is_finished() {
            if self.now >= end {
                return Err(self.failure(format!("{name} did not start within {TIMEOUT:?}")));
            }
            self.step()?;
        }
        let process =
            self.host(name).process.as_ref().expect("no fault is injected during a start");
        let node = match process.result(starting) {
            Some(Ok(node)) => node,
            Some(Err(error)) => {
                let failure = self.failure(format!("{name} refuses to start: {error}"));
                self.end(name);
                return Err(failure);
            }
            None => return Err(self.failure(format!("{name} panicked while it started"))),
        };
        let host = self.host_mut(name);
        let process = host.process.as_mut().expect("no fault is injected during a start");
        for program in &host.programs {
            let future = process.inside(|| program(node.clone()));
            drop(process.spawn(future));
        }
        let cuts = &host.channel_cuts;
        for rule in cuts {
            let added = process.inside(|| node.transport().faults().add(rule.clone()));
            debug_assert!(added.is_some(), "the fault table is not full");
        }
        process.node = Some(node);
        Ok(self)
    }

    /// Returns the environment of a running host, for [`World::on_bare`].
    fn environment(&mut self, name: &str) -> Option<Environment> {
        let rng = self.rng.fork();
        Some(self.host(name).process.as_ref()?.environment(rng))
    }

    /// Runs `act` with the node on the host `name`, and advances the simulation until `act`
    /// completes.
    ///
    /// # Errors
    /// [`Failure`] if no node runs on `name`, if the host crashes meanwhile, or if `act` takes
    /// longer than two virtual minutes. Also fails like [`World::run_for`].
    pub fn on<T, F>(&mut self, name: &str, act: impl FnOnce(Node) -> F) -> Result<T, Failure>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let running = self.host(name).process.as_ref();
        let Some((process, node)) =
            running.and_then(|process| Some((process, process.node.clone()?)))
        else {
            return Err(self.failure(format!("no node runs on {name}")));
        };
        let future = process.inside(|| act(node));
        self.finish(name, future)
    }

    /// As [`World::on`], on a host without a node.
    ///
    /// # Errors
    /// As [`World::on`].
    pub fn on_bare<T, F>(
        &mut self,
        name: &str,
        act: impl FnOnce(Environment) -> F,
    ) -> Result<T, Failure>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let Some(environment) = self.environment(name) else {
            return Err(self.failure(format!("nothing runs on {name}")));
        };
        let process =
            self.host(name).process.as_ref().expect("a host with an environment has a process");
        let future = process.inside(|| act(environment));
        self.finish(name, future)
    }

    fn finish<T: Send + 'static>(
        &mut self,
        name: &str,
        future: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Failure> {
        let at = self.find(name);
        let process =
            self.hosts[at].process.as_ref().expect("the caller checked that the host is running");
        let (number, task) = (process.number, process.spawn(future));
        let end = self.now + TIMEOUT;
        loop {
            let process =
                self.hosts[at].process.as_ref().filter(|process| process.number == number);
            let Some(process) = process else {
                return Err(self.failure(format!("{name} stopped before the code on it finished")));
            };
            if task.is_finished() {
                let result = process.result(task);
                return result.ok_or_else(|| self.failure(format!("the code on {name} panicked")));
            }
            if self.now >= end {
                return Err(self.failure(format!("the code on {name} takes over {TIMEOUT:?}")));
            }
            self.step()?;
        }
    }

    /// Spawns `act` on the host `name` without waiting for it. The task is dropped when the host
    /// crashes; see [`World::spawn_on_every_start`].
    ///
    /// # Panics
    /// When no node runs on `name`.
    pub fn spawn<F>(&mut self, name: &str, act: impl FnOnce(Node) -> F) -> &mut Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let process = self.host(name).process.as_ref();
        let process = process.unwrap_or_else(|| panic!("nothing runs on {name}"));
        let node = process.node.clone().unwrap_or_else(|| panic!("no node runs on {name}"));
        let future = process.inside(|| act(node));
        drop(process.spawn(future));
        self
    }

    /// Spawns `task` on the host `name` now, if its node is running, and again after every restart.
    /// This includes restarts by [`Chaos`](crate::Chaos). Tasks start in registration order.
    ///
    /// # Panics
    /// If the host was created without a node.
    pub fn spawn_on_every_start<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        name: &str,
        task: impl Fn(Node) -> F + Send + Sync + 'static,
    ) -> &mut Self {
        assert!(self.host(name).setup.is_some(), "the host {name:?} has no node");
        if self.is_running(name) {
            self.spawn(name, &task);
        }
        self.host_mut(name).programs.push(Arc::new(move |node| Box::pin(task(node))));
        self
    }

    /// As [`World::spawn`], on a host without a node.
    ///
    /// # Panics
    /// When nothing runs on `name`.
    pub fn spawn_bare<F>(&mut self, name: &str, act: impl FnOnce(Environment) -> F) -> &mut Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let environment = self.environment(name);
        let environment = environment.unwrap_or_else(|| panic!("nothing runs on {name}"));
        let process =
            self.host(name).process.as_ref().expect("a host with an environment has a process");
        let future = process.inside(|| act(environment));
        drop(process.spawn(future));
        self
    }

    /// Calls `inspect` with the node on `name`, to read or write without advancing time. Returns
    /// `None` if no node runs there.
    pub fn at<T>(&self, name: &str, inspect: impl FnOnce(&Node) -> T) -> Option<T> {
        let process = self.host(name).process.as_ref()?;
        let node = process.node.as_ref()?;
        Some(process.inside(|| inspect(node)))
    }
}

/// Returns the CA that all worlds in this process share. Keys are expensive to generate and do not
/// affect scenarios.
pub(super) fn authority() -> &'static DevAuthority {
    static AUTHORITY: OnceLock<DevAuthority> = OnceLock::new();
    AUTHORITY.get_or_init(|| {
        let authority = DevAuthority::timeless().expect("the system's random source works");
        authority.with_crypto(crypto::provider())
    })
}
