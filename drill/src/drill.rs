//! One run: the clients work while the schedule is applied, and then the invariants are checked.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, Write as _},
    sync::atomic::Ordering,
    time::Duration,
};

use futures_util::future::try_join_all;
use purlin::core::Rng;
use purlin_cli::Shell;
use purlin_client::{Client, Request, Timeouts, api::cluster::Drain};
use tokio::{
    sync::{Mutex, MutexGuard, Notify, RwLock, watch},
    time::{Instant, sleep},
};

use crate::{
    Runner,
    checks::{self, Finding, Listed, Stored, Violation, number_in},
    clients::Load,
    coverage::{self, Coverage},
    record::Record,
    schedule::{Action, Lane, Schedule, Step},
    shop::{FOUNDERS, MACHINES, NAME, Release, TOKEN, lists::List, outside, routes::Report},
    site::{Name, Site, hosts},
};

/// How long a command or the shop may fail while no fault is active.
pub(crate) const OUTAGE_MAX: Duration = Duration::from_secs(60);
/// How long the work may stand still. A subscription repeats the batch of a lost node after 30 s.
const STANDSTILL_MAX: Duration = Duration::from_secs(35);
/// How long the clients work before the first step, and after the last.
const QUIET_FOR: Duration = Duration::from_secs(2);
/// The time without an action after which each member has all writes.
const CALM_AFTER: Duration = Duration::from_secs(3);
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// What a run has found and covered.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RunReport {
    /// Empty if all invariants held.
    pub findings: Vec<Finding>,
    /// The operations that succeeded during each action.
    pub coverage: Coverage,
    /// The checks that gave no verdict, each with the reason.
    pub unchecked: Vec<String>,
    /// The actions and commands, each with its time.
    pub log: Vec<String>,
    /// The folder with the logs of the nodes, if it was kept.
    pub kept: Option<std::path::PathBuf>,
}

/// The state that the clients and the operator share.
pub(crate) struct Drill {
    pub(crate) site: Site,
    pub(crate) shell: Shell,
    /// A client with the URLs of all machines.
    pub(crate) client: Client,
    pub(crate) record: RefCell<Record>,
    pub(crate) report: RefCell<RunReport>,
    /// The members of the cluster, each with the release that it is meant to run, or `None` while the
    /// operator has stopped it.
    pub(crate) members: RefCell<BTreeMap<Name, Option<Release>>>,
    /// The names for new machines, with the one that was used longest ago first.
    pub(crate) spare: RefCell<Vec<Name>>,
    /// The release that new nodes get.
    pub(crate) release: Cell<Release>,
    pub(crate) load: Cell<Load>,
    /// The lists that this run can use.
    pub(crate) lists: Vec<List>,
    pub(crate) has_stale_reads: bool,
    /// Whether each machine has the earlier release of Purlin.
    pub(crate) earlier: RefCell<BTreeMap<Name, bool>>,
    /// The gateways of the shop's cell. Empty in a run without cells.
    pub(crate) gateways: RefCell<Vec<Name>>,
    /// The index of the cell that should be the tenant's home.
    pub(crate) home: Cell<usize>,
    /// When the last complete backup began, and [`Self::unshared_since`] at that time.
    pub(crate) backed_up_at: Cell<Option<(Duration, Duration)>>,
    pub(crate) backup_begins: Notify,
    /// A restore has it exclusively, so that no backup is taken of a cluster that is half restored.
    pub(crate) cluster: RwLock<()>,
    /// Each step has the lock of its [`Lane`].
    lanes: [Mutex<()>; 4],
    /// When the last step began.
    pub(crate) step_began: Cell<Duration>,
    /// The last time at which each member had all writes.
    pub(crate) calm_at: Cell<Duration>,
    /// When the last fault ended. It is in the future while one is active.
    pub(crate) healed_at: Cell<Duration>,
    /// [`Self::unshared_since`] at the beginning of the last fault.
    pub(crate) faults_began: Cell<Duration>,
    /// The machine that the last fault has hit.
    pub(crate) last_hit: Cell<Option<Name>>,
    /// The number of steps that run, and when the last one ended.
    activity: Cell<(usize, Duration)>,
    began: Instant,
}

pub(crate) async fn run(site: Site, seed: u64, schedule: Schedule, runner: Runner) -> RunReport {
    let drill = Drill::new(site, seed, &schedule, &runner);
    // Its large events are slow to simulate.
    let has_archive = seed.is_multiple_of(2) && schedule.has(Action::Restore);
    let ended = tokio::select! {
        biased;
        ended = Box::pin(drill.operate(&schedule)) => ended,
        never = Box::pin(drill.run_clients(Rng::from_seed(!seed), has_archive)) => match never {},
        () = drill.serve_terminal(&runner) => Ok(()),
    };
    drill.write_history();
    let mut report = drill.report.take();
    report
        .findings
        .extend(ended.err().map(|it| Finding { violation: Violation::Outage, evidence: it }));
    report.findings.extend(checks::of_record(&drill.record.borrow(), &drill.effects()));
    // A torn stream is found after the restore, and again at the end.
    report.findings.dedup();
    report
}

impl Drill {
    fn new(site: Site, seed: u64, schedule: &Schedule, runner: &Runner) -> Self {
        let has_cells = schedule.has(Action::Handover);
        let mut lists = vec![List::Wishes, List::Promotions, List::Tills];
        lists.extend(runner.programs.as_ref().map(|_| List::Printers));
        lists.extend(has_cells.then_some(List::Invoices));
        // The cluster begins with the release that its first such step replaces.
        let first = schedule.actions().find(|it| matches!(it, Action::Upgrade | Action::Downgrade));
        fs::write(site.folder.join("token"), TOKEN).expect("the folder is writable");
        // A stream does not notice a power cut earlier. A node sends a comment every 15 s.
        let mut timeouts = Timeouts::default();
        timeouts.idle = Duration::from_secs(20);
        let urls = MACHINES.map(|name| site.url(name));
        let client = Client::builder(urls).token(TOKEN).timeouts(timeouts).build();
        Self {
            client: client.expect("the URLs are valid"),
            site,
            shell: Shell::default(),
            record: RefCell::default(),
            report: RefCell::default(),
            members: RefCell::default(),
            spare: RefCell::default(),
            release: Cell::new(Release::One),
            load: Cell::new(Load::None),
            lists,
            has_stale_reads: runner.has_stale_reads,
            earlier: RefCell::new(hosts().map(|it| (it, first == Some(Action::Upgrade))).collect()),
            gateways: RefCell::new(if has_cells { FOUNDERS.into() } else { Vec::new() }),
            home: Cell::new(usize::from(seed % 4 < 2)),
            faults_began: Cell::default(),
            backed_up_at: Cell::new(None),
            backup_begins: Notify::new(),
            cluster: RwLock::new(()),
            lanes: Default::default(),
            step_began: Cell::default(),
            calm_at: Cell::default(),
            healed_at: Cell::default(),
            last_hit: Cell::default(),
            activity: Cell::default(),
            began: Instant::now(),
        }
    }

    pub(crate) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    pub(crate) fn note(&self, text: &str) {
        // The name of the folder is random, and equal runs must have equal logs.
        let text = text.replace(&*self.site.folder.to_string_lossy(), "DIR");
        self.report.borrow_mut().log.push(format!("{:7.2} {text}", self.now().as_secs_f64()));
    }

    /// Prints the log if the user has asked for it, and returns when the user interrupts the run.
    async fn serve_terminal(&self, runner: &Runner) {
        let mut printed = 0;
        while !runner.is_interrupted.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(100)).await;
            let log = &self.report.borrow().log;
            for line in &log[std::mem::replace(&mut printed, log.len())..] {
                // The reader may have left.
                drop(runner.is_verbose.then(|| writeln!(io::stderr(), "{line}")));
            }
        }
    }

    fn effects(&self) -> Vec<outside::Effect> {
        outside::effects(&outside::file(&self.site.folder))
    }

    /// Fails with the reason if the operator cannot continue.
    async fn operate(&self, schedule: &Schedule) -> Result<(), String> {
        self.found_cluster(Release::One).await?;
        self.place_tenant(&mut Rng::from_seed(0)).await?;
        self.until_ok("the shop to open", async || self.read_cluster().await.map(drop)).await?;
        self.load.set(Load::Full);
        sleep(QUIET_FOR).await;
        let (begun, _) = watch::channel(0);
        let step = async |(at, step): (usize, &Step)| {
            drop(begun.subscribe().wait_for(|begun| *begun == at).await);
            sleep(step.pause).await;
            let _turn = self.turn(step.action.lane()).await;
            begun.send_replace(at + 1);
            self.run_step(*step).await
        };
        try_join_all(schedule.0.iter().enumerate().map(step)).await?;
        // Only release 2 can handle the gifts that it has accepted.
        if schedule.has(Action::Deploy) {
            self.deploy(Release::Two, &mut Rng::from_seed(0)).await?;
        }
        self.wait_until_ready().await?;
        sleep(QUIET_FOR).await;
        self.load.set(Load::Readers);
        self.check_at_rest().await?;
        self.check_audit().await?;
        self.check_redundancy().await;
        Ok(())
    }

    /// Waits for the end of the step in `lane`, and delays the next one.
    pub(crate) async fn turn(&self, lane: Lane) -> MutexGuard<'_, ()> {
        self.lanes[lane as usize].lock().await
    }

    async fn run_step(&self, Step { action, choices, .. }: Step) -> Result<(), String> {
        let ((running, ended_at), now) = (self.activity.get(), self.now());
        if running == 0 && now > ended_at + CALM_AFTER {
            self.calm_at.set(now.saturating_sub(CALM_AFTER / 3));
        }
        self.activity.set((running + 1, ended_at));
        self.step_began.set(now);
        self.note(&format!("{action} begins"));
        let count = || coverage::operations(&self.record.borrow(), &self.effects());
        let (before, mut rng) = (count(), Rng::from_seed(choices));
        match action.lane() {
            Lane::Faults => Box::pin(self.inject(action, &mut rng)).await?,
            Lane::Machines | Lane::Data | Lane::Tenants => {
                Box::pin(self.act(action, &mut rng)).await?
            }
        }
        self.note(&format!("{action} ends"));
        self.report.borrow_mut().coverage.add(action, before, count());
        self.activity.set((self.activity.get().0 - 1, self.now()));
        Ok(())
    }

    /// Waits until the invariants hold, or until the work stands still. Reports what is violated then.
    async fn check_at_rest(&self) -> Result<(), String> {
        let (mut last, mut changed_at) = (Vec::new(), self.now());
        loop {
            sleep(CHECK_EVERY).await;
            let (events, report) =
                self.until_ok("the shop", async || self.read_cluster().await).await?;
            let listed = self.until_ok("the lists", async || self.read_lists().await).await?;
            let mut found =
                checks::of_cluster(&self.record.borrow(), &self.effects(), &events, &report);
            found.extend(checks::of_lists(&self.record.borrow(), &listed));
            if found != last {
                (last, changed_at) = (found, self.now());
                last.iter().for_each(|it| self.note(&format!("{}: {}", it.violation, it.evidence)));
            }
            if last.is_empty() || self.now() > changed_at + STANDSTILL_MAX {
                self.report.borrow_mut().findings.extend(last);
                return Ok(());
            }
        }
    }

    /// Checks that the audit of the pipeline agrees with the accounts.
    async fn check_audit(&self) -> Result<(), String> {
        let audit =
            async || match self.purlin(self.running()[0], "pipeline audit accounts --json").await {
                Ok(_) => Ok(false),
                Err(text) if text.starts_with("exit code 1") && text.contains("hole") => Ok(true),
                Err(text) => Err(text),
            };
        let has_hole = self.until_ok("the audit", audit).await?;
        let findings = &mut self.report.borrow_mut().findings;
        let found = checks::of_audit(has_hole, findings);
        findings.extend(found);
        Ok(())
    }

    async fn read_lists(&self) -> Result<Listed, String> {
        let mut listed = Listed::new();
        for list in &self.lists {
            for name in self.running() {
                let entries = self.call(name, "list", list).await;
                listed.entry(*list).or_default().push(entries.map_err(|it| it.text)?);
            }
        }
        Ok(listed)
    }

    /// Checks that each member could stop without taking the majority of a group.
    async fn check_redundancy(&self) {
        let check = async || {
            for name in self.running() {
                let trial = self.at(name).send(Request::to(Drain::new().dry_run(true), ())).await;
                trial.map_err(|error| error.to_string())?;
            }
            Ok(())
        };
        if let Err(evidence) = self.until_ok("all votes", check).await {
            let finding = Finding { violation: Violation::FalseReadiness, evidence };
            self.report.borrow_mut().findings.push(finding);
        }
    }

    /// Reads all stores through the first member, and checks that each member serves the shop.
    async fn read_cluster(&self) -> Result<(Vec<Stored>, Report), String> {
        let members = self.running();
        for name in &members {
            let refused = |it: crate::shop::routes::Refusal| format!("{name}: {}", it.text);
            self.call::<Option<String>>(name, "item", &0).await.map_err(refused)?;
        }
        let first = members.first().copied().unwrap_or(FOUNDERS[0]);
        self.call::<u64>(first, "ticket", &()).await.map_err(|it| it.text)?;
        let events = self.read_events(first).await?;
        let orders: BTreeSet<_> =
            events.iter().filter_map(|it| number_in(&it.id, "order")).collect();
        Ok((events, self.call(first, "report", &orders).await.map_err(|it| it.text)?))
    }

    pub(crate) async fn read_events(&self, name: Name) -> Result<Vec<Stored>, String> {
        let (scope, mut events, mut after) = (self.at(name).event_store(NAME), Vec::new(), Some(0));
        while let Some(position) = after {
            let page = scope.read(&[], position).await.map_err(|error| error.to_string())?;
            events.extend(page.events.into_iter().map(|event| Stored {
                id: event.id,
                place: event.stream.zip(event.version),
                is_forgotten: event.forgotten,
            }));
            after = page.next;
        }
        Ok(events)
    }

    /// Returns a client for only this machine.
    pub(crate) fn at(&self, name: Name) -> Client {
        self.client.at(&self.site.url(name).parse().expect("the URL is valid"))
    }

    /// Returns the members that the operator has not stopped.
    pub(crate) fn running(&self) -> Vec<Name> {
        self.members.borrow().iter().filter(|(_, it)| it.is_some()).map(|(name, _)| *name).collect()
    }

    /// Repeats `attempt` until it succeeds, or has failed for [`OUTAGE_MAX`] without a fault.
    pub(crate) async fn until_ok<T>(
        &self,
        awaited: &str,
        mut attempt: impl AsyncFnMut() -> Result<T, String>,
    ) -> Result<T, String> {
        let (began, mut last) = (self.now(), String::new());
        loop {
            let error = match attempt().await {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            if self.now() > began.max(self.healed_at.get()) + OUTAGE_MAX {
                return Err(format!("waited {OUTAGE_MAX:?} for {awaited}: {error}"));
            }
            if error != last {
                self.note(&format!("  waiting for {awaited}: {error}"));
            }
            last = error;
            // Retry quickly at first, to catch a node that reports ready too early.
            sleep(((self.now() - began) / 5).clamp(Duration::from_millis(100), CHECK_EVERY)).await;
        }
    }
}
