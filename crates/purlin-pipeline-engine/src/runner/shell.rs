//! The task that owns the core of a pipeline, and performs its I/O.

use std::{
    collections::{BTreeMap, VecDeque},
    panic::{AssertUnwindSafe, catch_unwind},
    pin::pin,
    sync::Arc,
    task::{Context as TaskContext, Poll, Waker},
    time::Duration,
};

use purlin_core::{Instant as Time, sabotage};
use purlin_guard::{Guard, Policy, Rate};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::{Instant, sleep_until, timeout},
};

use super::{
    Context,
    attempt::{self, contain, rate_delay},
    recorder::Recorder,
    session::{CONNECT_WITHIN, Link, Notice, Session, keep_connected},
    spill::Spill,
};
use crate::{
    Ack, DeadLetter, Delivery, Failure, Limits, Message, Partition, Pipeline, Placement, State,
    Status,
    core::{Core, Order, Output, Phase, REPLAYS, Record, Ticket, Window, Write},
    pipeline::Lanes,
    route::Routed,
};

/// The least time between two writes of the ledger, if messages wait for them, and otherwise.
const RECORD_EVERY: Duration = Duration::from_millis(10);
const RECORD_IDLE_EVERY: Duration = Duration::from_secs(1);
/// Reading stops while a write of the ledger takes longer than this.
const RECORD_LATE: Duration = Duration::from_secs(1);
/// The silence of a partition after which its session is started again.
const RESTART_AFTER: Duration = Duration::from_secs(30);
const WATCHDOG_EVERY: Duration = Duration::from_secs(5);
/// How long a drain starts further messages, and how long its source may take to close.
const DRAIN_STARTS_FOR: Duration = Duration::from_millis(500);
const CLOSE_WITHIN: Duration = Duration::from_secs(3);
/// The steps that start before the task looks at its channels again.
const STEPS_PER_TURN: usize = 1_024;
/// Steps that compute for longer than this run in tasks of their own, and so on all cores.
const HEAVY_STEP: Duration = Duration::from_micros(20);
const LETTERS_PER_WRITE: usize = 100;

pub(super) type Request = Box<dyn FnOnce(&mut Shell) + Send>;

/// The result of a task.
enum Ended {
    Steps(Ticket, Result<Option<Vec<Routed>>, Failure>),
    Write(usize, u64, Result<(), Failure>),
    Burial(Vec<Ticket>),
    Recording(Vec<(Partition, Record)>, Vec<bool>),
}

pub(super) struct Shell {
    pub(super) core: Core,
    pub(super) pipeline: Pipeline,
    pub(super) now: Time,
    began: Instant,
    link: Arc<Link>,
    tasks: JoinSet<Ended>,
    /// Each session, with its start if it has not connected.
    sessions: BTreeMap<u64, (Arc<Session>, Option<Time>)>,
    /// The last failure of each part of the source, until it connects or is left to another node.
    source_errors: BTreeMap<Option<String>, (String, Time)>,
    partitions: BTreeMap<u64, Partition>,
    /// The rest of the deliveries that were received last.
    pending: (u64, std::vec::IntoIter<Delivery>),
    demand_since: Time,
    watchdog_at: Time,
    rate: Option<Guard>,
    rate_until: Option<Time>,
    /// The steps that have started, and the count up to which they get tasks of their own.
    steps: u64,
    heavy_until: u64,
    ledger: Recorder,
    writer: u64,
    sequence: u64,
    recorded_at: Time,
    is_recording: bool,
    graveyard: Recorder,
    letters: VecDeque<(Ticket, DeadLetter)>,
    is_burying: bool,
    spill: Spill,
    replays: BTreeMap<u64, oneshot::Sender<Result<(), Failure>>>,
    /// When a drain stops starting messages, and when it abandons the others.
    drain: Option<(Time, Time)>,
}

impl Shell {
    pub(super) async fn run(
        pipeline: Pipeline,
        context: Context,
        mut requests: mpsc::Receiver<Request>,
    ) {
        let ((deliveries, mut delivered), (notices, mut noticed)) =
            (mpsc::channel(2), mpsc::unbounded_channel());
        let link = Arc::new(Link {
            pipeline: Arc::clone(&pipeline.name),
            node: Arc::clone(&context.node),
            notation: pipeline.source.notation(),
            in_flight_max: pipeline.options.in_flight,
            store: Arc::clone(&context.store),
            deliveries,
            notices,
            closing: Default::default(),
            last_id: REPLAYS.into(),
        });
        let parts = match pipeline.source.placement() {
            Placement::EveryNode => vec![None],
            Placement::Leased(parts) => parts.into_iter().map(Some).collect(),
        };
        let connect = |part| keep_connected(Arc::clone(&pipeline.source), Arc::clone(&link), part);
        let sources: JoinSet<()> = parts.into_iter().map(connect).collect();
        let mut shell = Self::new(pipeline, context, link);
        let mut timer = pin!(sleep_until(shell.began));
        while !shell.turn() {
            let deadline = shell.began + shell.deadline().since_start();
            if deadline < timer.deadline() || timer.is_elapsed() {
                timer.as_mut().reset(deadline);
            }
            let wants_more = shell.has_demand() && shell.pending.1.len() == 0;
            let is_busy = shell.is_busy();
            tokio::select! {
                biased;
                Some(notice) = noticed.recv() => shell.read_clock().notice(notice),
                Some(request) = requests.recv() => request(shell.read_clock()),
                Some(Ok(ended)) = shell.tasks.join_next() => shell.read_clock().ended(ended),
                Some((id, more)) = delivered.recv(), if wants_more => {
                    // Their assignment may have been announced after the first branch was polled.
                    while let Ok(notice) = noticed.try_recv() {
                        shell.read_clock().notice(notice);
                    }
                    shell.pending = (id, more.into_iter());
                }
                () = tokio::task::coop::consume_budget(), if is_busy => {}
                () = &mut timer => {}
            }
        }
        shell.tasks.abort_all();
        shell.link.closing.cancel();
        drop(timeout(CLOSE_WITHIN, sources.join_all()).await);
    }

    fn new(pipeline: Pipeline, context: Context, link: Arc<Link>) -> Self {
        let Context { writer, store, spill, limits, .. } = context;
        let mut options = pipeline.options;
        options.spill_bytes *= u64::from(spill.is_some());
        let file = format!("pipeline_{}.spill", pipeline.name);
        let mut shell = Self {
            core: Core::new(options, pipeline.sinks.iter().map(|sink| sink.batching)),
            pipeline,
            now: Time::ZERO,
            began: Instant::now(),
            link,
            tasks: JoinSet::new(),
            sessions: BTreeMap::new(),
            source_errors: BTreeMap::new(),
            partitions: BTreeMap::new(),
            pending: (REPLAYS, Vec::new().into_iter()),
            demand_since: Time::ZERO,
            watchdog_at: Time::ZERO,
            rate: None,
            rate_until: None,
            steps: 0,
            heavy_until: 0,
            ledger: Recorder::new(Arc::clone(&store), "the ledger"),
            writer,
            sequence: 0,
            recorded_at: Time::ZERO,
            is_recording: false,
            graveyard: Recorder::new(store, "dead letters"),
            letters: VecDeque::new(),
            is_burying: false,
            spill: Spill::new(spill.map(|(disk, dir)| (disk, dir.join(file))), options.spill_bytes),
            replays: BTreeMap::new(),
            drain: None,
        };
        shell.set_limits(limits);
        shell
    }

    fn read_clock(&mut self) -> &mut Self {
        let had_demand = self.has_demand();
        self.now = Time::from_start(self.began.elapsed());
        if !had_demand {
            self.demand_since = self.now;
        }
        self
    }

    fn has_demand(&self) -> bool {
        let is_late = self.is_recording && self.now > self.recorded_at + RECORD_LATE;
        self.core.has_demand() && !is_late && !self.spill.is_full()
    }

    fn is_busy(&self) -> bool {
        (self.core.has_step() && self.rate_until.is_none())
            || (self.pending.1.len() > 0 && self.has_demand())
            || !self.core.outputs.is_empty()
    }

    /// Starts all work that may start. Returns whether the pipeline has ended.
    fn turn(&mut self) -> bool {
        self.read_clock();
        while let Some(Ok(ended)) = self.tasks.try_join_next() {
            self.ended(ended);
        }
        if self.drain.is_some_and(|(closes_at, _)| closes_at <= self.now) {
            self.core.phase = Phase::Closing;
        }
        self.take_deliveries();
        self.start_steps();
        self.core.tick(self.now);
        while let Some(Write { sink, group, values }) = self.core.next_batch(self.now) {
            let destination = Arc::clone(&self.pipeline.sinks[sink]);
            let writer = format!("{}/{}", self.pipeline.name, destination.name).into();
            self.tasks.spawn(async move {
                Ended::Write(sink, group, attempt::write(&destination, writer, values).await)
            });
        }
        self.perform_outputs();
        if self.record_at().is_some_and(|at| at <= self.now) {
            self.record();
        }
        if self.watchdog_at <= self.now {
            self.restart_silent();
        }
        self.drain.is_some_and(|(_, abandons_at)| {
            let is_recorded = !self.is_recording && self.record_at().is_none();
            let has_ended = self.core.is_drained() || abandons_at <= self.now;
            (has_ended && is_recorded) || abandons_at + RECORD_LATE <= self.now
        })
    }

    fn deadline(&self) -> Time {
        let drain =
            self.drain.into_iter().flat_map(|(first, last)| [first, last, last + RECORD_LATE]);
        let timers =
            [self.core.deadline(), self.record_at(), self.rate_until].into_iter().flatten();
        timers.chain(drain.filter(|at| *at > self.now)).fold(self.watchdog_at, Time::min)
    }

    fn take_deliveries(&mut self) {
        let mut space = if self.has_demand() { self.core.space() } else { 0 };
        while space > 0
            && let Some(delivery) = self.pending.1.next()
        {
            space -= 1;
            self.arrive(self.pending.0, delivery);
        }
    }

    fn arrive(&mut self, assignment: u64, delivery: Delivery) {
        self.core.arrive(self.now, assignment, delivery, |message| match &self.pipeline.lanes {
            Lanes::ByKey => message.key().cloned().map_or(Order::Partition, Order::Key),
            Lanes::By(lane) => {
                let key = catch_unwind(AssertUnwindSafe(|| lane(message)));
                key.ok().flatten().map_or(Order::Partition, Order::Key)
            }
            Lanes::None => Order::None,
        });
    }

    fn start_steps(&mut self) {
        self.rate_until = self.rate_until.filter(|until| *until > self.now);
        for _ in 0..STEPS_PER_TURN {
            if !self.core.has_step() || self.rate_until.is_some() {
                return;
            }
            if let Some(Err(refusal)) = self.rate.as_ref().map(Guard::admit) {
                return self.rate_until =
                    Some(self.now + rate_delay(&refusal).unwrap_or(RECORD_EVERY));
            }
            if let Some((ticket, message)) = self.core.next_step(self.now) {
                self.start_step(ticket, message);
            }
        }
    }

    /// Runs the steps here if they neither wait nor compute for long, because a task costs more than they do.
    fn start_step(&mut self, ticket: Ticket, message: Message) {
        let process = Arc::clone(&self.pipeline.process);
        let mut steps = Box::pin(contain(async move { process.run(&message).await }));
        self.steps += 1;
        if self.steps > self.heavy_until {
            let began = (self.steps % 32 == 1).then(Instant::now);
            let polled = steps.as_mut().poll(&mut TaskContext::from_waker(Waker::noop()));
            if began.is_some_and(|began| began.elapsed() > HEAVY_STEP) {
                self.heavy_until = self.steps + 255;
            }
            if let Poll::Ready(result) = polled {
                return self.core.processed(self.now, ticket, result);
            }
        }
        let limit = self.core.options.timeout;
        self.tasks.spawn(async move {
            let late = |_| Err(format!("no result within {limit:?}").into());
            Ended::Steps(ticket, timeout(limit, steps).await.unwrap_or_else(late))
        });
    }

    fn perform_outputs(&mut self) {
        while let Some(output) = self.core.outputs.pop_front() {
            match output {
                Output::Bury(ticket, letter) => self.letters.push_back((ticket, letter)),
                Output::Spill(lane, arrival) => self.spill.push(lane, arrival),
                Output::Load(lane) => {
                    let (count, arrivals) = self.spill.pop(lane);
                    let arrivals = arrivals.unwrap_or_else(|error| {
                        self.restart(None, &format!("cannot read a stalled lane: {error}"));
                        Vec::new()
                    });
                    self.core.loaded(self.now, lane, count, arrivals);
                }
                Output::Replayed(receipt, result) => {
                    self.replays.remove(&receipt).map(|reply| reply.send(result));
                }
            }
        }
        if !self.is_burying && !self.letters.is_empty() {
            self.is_burying = true;
            let count = self.letters.len().min(LETTERS_PER_WRITE);
            let (tickets, letters): (Vec<_>, Vec<_>) = self.letters.drain(..count).unzip();
            let graveyard = self.graveyard.clone();
            self.tasks.spawn(async move {
                graveyard.bury(&letters).await;
                Ended::Burial(tickets)
            });
        }
    }

    fn record_at(&self) -> Option<Time> {
        let windows = || self.core.windows.values();
        let pause = match () {
            () if self.is_recording || !windows().any(Window::is_changed) => return None,
            () if self.drain.is_some() => Duration::ZERO,
            () if windows().any(Window::is_urgent) => RECORD_EVERY,
            () => RECORD_IDLE_EVERY,
        };
        Some(self.recorded_at + pause)
    }

    fn record(&mut self) {
        let changed = self.core.windows.iter_mut().filter(|(_, window)| window.is_changed());
        let records =
            Vec::from_iter(changed.map(|(id, it)| (self.partitions[id].clone(), it.take())));
        (self.is_recording, self.recorded_at) = (true, self.now);
        self.sequence += 1;
        let (ledger, sequence, writer) = (self.ledger.clone(), self.sequence, self.writer);
        self.tasks.spawn(async move {
            let are_owners = ledger.record(sequence, writer, &records).await;
            Ended::Recording(records, are_owners)
        });
    }

    fn ended(&mut self, ended: Ended) {
        match ended {
            Ended::Steps(ticket, result) => self.core.processed(self.now, ticket, result),
            Ended::Write(sink, group, result) => self.core.written(self.now, sink, group, result),
            Ended::Burial(tickets) => {
                self.is_burying = false;
                tickets.into_iter().for_each(|ticket| self.core.buried(self.now, ticket));
            }
            Ended::Recording(records, are_owners) => {
                self.is_recording = false;
                for ((partition, record), is_owner) in records.into_iter().zip(are_owners) {
                    self.acknowledge(partition, record, is_owner);
                }
            }
        }
    }

    fn acknowledge(&mut self, partition: Partition, record: Record, is_owner: bool) {
        let (Record { entry, receipts }, id) = (record, partition.0.id);
        let is_assigned = self.partitions.contains_key(&id);
        if is_assigned && !is_owner {
            return self.restart(Some(partition.name()), "another reader has claimed it");
        }
        if let Some(last) = entry.settled.last()
            && (is_assigned || sabotage::is_active("commit-after-revocation"))
        {
            let ack = Ack { partition: partition.clone(), next: last.span.end, receipts };
            if partition.0.session.acks.try_send(ack).is_err() && is_assigned {
                self.restart(Some(partition.name()), "the source takes no acknowledgements");
            }
        }
        if entry.is_finished {
            self.forget(|it| it.0.id == id);
        }
    }

    fn notice(&mut self, notice: Notice) {
        match notice {
            Notice::Opened(session) => {
                self.sessions.insert(session.id, (session, Some(self.now)));
            }
            Notice::Connected(session) => self.connected(session),
            Notice::Ended(id, failure) => self.session_ended(id, failure),
            Notice::Assigned(partition) if self.sessions.contains_key(&partition.0.session.id) => {
                self.connected(partition.0.session.id);
                let window =
                    Window::new(self.now, Arc::clone(&partition.0.name), &partition.0.claimed);
                self.core.windows.insert(partition.0.id, window);
                self.partitions.insert(partition.0.id, partition);
            }
            Notice::Assigned(_) => {}
            Notice::Revoked(id) => self.forget(|it| it.0.id == id),
            Notice::Progress(id, progress) => {
                self.in_window(id, |it, now| it.progress(now, progress))
            }
            Notice::Lost(id, positions, cause) => {
                self.in_window(id, |it, _| it.lost(positions, cause))
            }
            Notice::Empty(id, positions) => self.in_window(id, |it, _| it.empty(positions)),
            Notice::Finished(id, end) => self.in_window(id, |it, _| it.finish(end)),
        }
    }

    fn in_window(&mut self, id: u64, change: impl FnOnce(&mut Window, Time)) {
        if let Some(window) = self.core.windows.get_mut(&id) {
            change(window, self.now);
        }
    }

    fn connected(&mut self, id: u64) {
        if let Some((session, opened_at)) = self.sessions.get_mut(&id) {
            *opened_at = None;
            self.source_errors.remove(&session.part);
        }
    }

    fn session_ended(&mut self, id: u64, failure: Option<Failure>) {
        self.forget(|it| it.0.session.id == id);
        if let (Some((session, _)), Some(failure)) = (self.sessions.remove(&id), failure) {
            self.source_failed(&session, failure.to_string());
        }
    }

    fn source_failed(&mut self, session: &Session, error: String) {
        let previous = self.source_errors.insert(session.part.clone(), (error.clone(), self.now));
        if previous.is_none_or(|(previous, _)| previous != error) {
            tracing::warn!(pipeline = &*self.pipeline.name, error, "the source has failed");
        }
    }

    fn forget(&mut self, is_chosen: impl Fn(&Partition) -> bool) {
        for (id, _) in self.partitions.extract_if(.., |_, partition| is_chosen(partition)) {
            self.core.revoke(self.now, id);
        }
    }

    /// Ends the session that reads `partition`, or all sessions. Their messages are read again.
    pub(super) fn restart(&mut self, partition: Option<&str>, why: &str) {
        let chosen =
            self.partitions.values().filter(|it| partition.is_none_or(|name| it.name() == name));
        for partition in Vec::from_iter(chosen.cloned()) {
            let (pipeline, session) = (&*self.pipeline.name, &partition.0.session);
            tracing::warn!(
                pipeline,
                partition = partition.name(),
                why,
                "reconnecting to the source"
            );
            session.restart.notify_one();
            self.forget(|it| it.0.session.id == session.id);
        }
    }

    fn restart_silent(&mut self) {
        self.watchdog_at = self.now + WATCHDOG_EVERY;
        let windows = self.core.windows.values();
        let silent = windows.filter(|it| it.silence(self.now, self.demand_since) >= RESTART_AFTER);
        for name in Vec::from_iter(silent.map(|window| Arc::clone(&window.name))) {
            self.restart(Some(&name), "the partition is silent");
        }
        let late = self
            .sessions
            .values()
            .filter(|(_, at)| at.is_some_and(|at| at + CONNECT_WITHIN <= self.now));
        for (session, _) in Vec::from_iter(late.cloned()) {
            self.source_failed(&session, format!("not connected within {CONNECT_WITHIN:?}"));
            session.restart.notify_one();
        }
        let is_tried = |part: &Option<String>| self.sessions.values().any(|it| it.0.part == *part);
        self.source_errors
            .retain(|part, (_, at)| is_tried(part) || *at + 2 * WATCHDOG_EVERY > self.now);
    }

    pub(super) fn set_limits(&mut self, limits: Limits) {
        self.core.options.limits = limits;
        // A burst of a tenth of a second keeps the rate even.
        let rate = limits.rate.map(|rate| Rate::per_second(rate).burst(rate / 10));
        let name = format!("pipeline.{}", self.pipeline.name);
        (self.rate, self.rate_until) =
            (rate.map(|it| Guard::new(&name, Policy::new().rate(it))), None);
    }

    pub(super) fn replay(&mut self, message: Message) -> oneshot::Receiver<Result<(), Failure>> {
        let ((reply, result), receipt) = (oneshot::channel(), self.link.next_id());
        self.replays.insert(receipt, reply);
        self.arrive(REPLAYS, Delivery::new(message, receipt));
        result
    }

    pub(super) fn drain(&mut self, grace: Duration) {
        let grace = grace.min(crate::pipeline::DELAY_MAX);
        self.core.phase = self.core.phase.max(Phase::Draining);
        let times = (self.now + DRAIN_STARTS_FOR.min(grace / 2), self.now + grace);
        self.drain.get_or_insert(times);
    }

    pub(super) fn status(&self) -> Status {
        let mut status = self.core.status(self.now, self.demand_since, &self.pipeline.sinks);
        let of_source = self.source_errors.values().next().map(|(why, _)| format!("source: {why}"));
        let of_store =
            self.ledger.error().or_else(|| self.graveyard.error()).or_else(|| self.spill.error());
        let is_connecting = of_source.is_some() || self.sessions.values().any(|it| it.1.is_some());
        let is_leased = || self.pipeline.source.placement() != Placement::EveryNode;
        status.state = match status.state {
            State::Running if of_store.is_some() => State::Blocked,
            State::Running if is_connecting => State::Connecting,
            State::Running if self.sessions.is_empty() && is_leased() => State::Standby,
            State::Running if self.sessions.is_empty() => State::Connecting,
            state => state,
        };
        status.error = match status.state {
            State::Halted => status.error,
            _ => of_store.or(of_source).or(status.error),
        };
        status.source = self.pipeline.source.describe();
        status.steps = self.pipeline.steps.iter().map(ToString::to_string).collect();
        status
    }
}
