//! The task that owns the core of a pipeline, and performs its I/O.

use std::{
    collections::{BTreeMap, VecDeque},
    panic::{AssertUnwindSafe, catch_unwind},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use purlin_core::Instant as Time;
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{
    Context, attempt,
    inline::Inline,
    recorder::Recorder,
    session::{Link, Notice, keep_connected},
    sources::Sources,
    spill::Spill,
    steps::Steps,
};
use crate::{
    DeadLetter, Delivery, Failure, Limits, Message, Partition, Pipeline, State, Status,
    core::{Core, Order, Output, REPLAYS, Record, Ticket, Write},
    pipeline::Lanes,
    process::{Processed, Routes},
};

const WATCHDOG_EVERY: Duration = Duration::from_secs(5);
/// How long a source may take to close, and how often a delivery is discarded meanwhile.
const CLOSE_WITHIN: Duration = Duration::from_secs(3);
const DISCARD_EVERY: Duration = Duration::from_millis(20);
const LETTERS_PER_WRITE: usize = 100;
/// The replays that may be unfinished. A further one fails.
const REPLAYS_MAX: usize = 10_000;

pub(super) type Request = Box<dyn FnOnce(&mut Shell) + Send>;

/// The result of a task.
pub(super) enum Ended {
    Steps(Ticket, Processed<Routes>),
    Write(usize, u64, Result<(), Failure>),
    Burial(Vec<Ticket>),
    Recording(Vec<(Partition, Record)>, Vec<bool>),
}

pub(super) struct Shell {
    pub(super) core: Core,
    pub(super) pipeline: Pipeline,
    pub(super) now: Time,
    /// Set by a test: stop at once, without a drain and without closing the sessions.
    pub(super) is_crashing: bool,
    began: Instant,
    link: Arc<Link>,
    tasks: JoinSet<Ended>,
    /// One for each sink.
    writes: Vec<Inline>,
    has_new_write: bool,
    sources: Sources,
    /// The rest of the deliveries that were received last.
    pending: (u64, std::vec::IntoIter<Delivery>),
    watchdog_at: Time,
    steps: Steps,
    ledger: Recorder,
    writer: u64,
    sequence: u64,
    dead_letters: Recorder,
    letters: VecDeque<(Ticket, DeadLetter)>,
    is_burying: bool,
    spill: Spill,
    replays: BTreeMap<u64, oneshot::Sender<Result<(), Failure>>>,
}

impl Shell {
    pub(super) async fn run(
        pipeline: Pipeline,
        context: Context,
        requests: mpsc::Receiver<Request>,
    ) {
        let ((deliveries, mut delivered), (notices, noticed)) =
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
        let parts = match pipeline.leased_parts() {
            None => vec![None],
            Some(parts) => parts.into_iter().map(Some).collect(),
        };
        let connect = |part| keep_connected(Arc::clone(&pipeline.source), Arc::clone(&link), part);
        // The sessions share this task. A message that moves between cores costs twice the processor time.
        let mut sessions: FuturesUnordered<_> = parts.into_iter().map(connect).collect();
        let shell = Self::new(pipeline, context, link);
        let closing = shell.link.closing.clone();
        shell.serve(&mut sessions, requests, noticed, &mut delivered).await;
        if !closing.is_cancelled() {
            return;
        }
        // A source that waits in `deliver` may not see its last acknowledgements until that returns.
        let closed = async {
            while !sessions.is_empty() {
                tokio::select! {
                    biased;
                    _ = sessions.next() => {}
                    () = sleep(DISCARD_EVERY) => drop(delivered.try_recv()),
                }
            }
        };
        drop(timeout(CLOSE_WITHIN, closed).await);
    }

    fn new(pipeline: Pipeline, context: Context, link: Arc<Link>) -> Self {
        let Context { writer, store, spill, limits, .. } = context;
        let mut options = pipeline.options;
        options.spill_bytes *= u64::from(spill.is_some());
        let file = format!("pipeline_{}.spill", pipeline.name);
        let mut shell = Self {
            core: Core::new(options, pipeline.sinks.iter().map(|sink| sink.batching)),
            sources: Sources::new(Arc::clone(&pipeline.name)),
            steps: Steps::new(Arc::clone(&pipeline.process)),
            writes: vec![Inline::default(); pipeline.sinks.len()],
            pipeline,
            now: Time::ZERO,
            is_crashing: false,
            began: Instant::now(),
            link,
            tasks: JoinSet::new(),
            has_new_write: false,
            pending: (REPLAYS, Vec::new().into_iter()),
            watchdog_at: Time::ZERO,
            ledger: Recorder::new(Arc::clone(&store), "the ledger"),
            writer,
            sequence: 0,
            dead_letters: Recorder::new(store, "dead letters"),
            letters: VecDeque::new(),
            is_burying: false,
            spill: Spill::new(spill.map(|(disk, dir)| (disk, dir.join(file))), options.spill_bytes),
            replays: BTreeMap::new(),
        };
        shell.set_limits(limits);
        shell
    }

    /// Runs until the core is drained, and then tells the sessions to close. A crash tells them nothing.
    async fn serve(
        mut self,
        sessions: &mut FuturesUnordered<impl Future<Output = ()>>,
        mut requests: mpsc::Receiver<Request>,
        mut noticed: mpsc::UnboundedReceiver<Notice>,
        delivered: &mut mpsc::Receiver<(u64, Vec<Delivery>)>,
    ) {
        let mut timer = pin!(sleep_until(self.began));
        while !self.turn() {
            // A new task waits for this thread. Without this, no write would begin until memory is full.
            if std::mem::take(&mut self.has_new_write) {
                tokio::task::yield_now().await;
            }
            let timers = [self.core.deadline(self.now), self.steps.limited_until];
            let deadline = timers.into_iter().flatten().fold(self.watchdog_at, Time::min);
            let deadline = self.began + deadline.since_start();
            if deadline < timer.deadline() || timer.is_elapsed() {
                timer.as_mut().reset(deadline);
            }
            let (has_demand, has_pending) = (self.has_demand(), self.pending.1.len() > 0);
            let is_busy = self.steps.may_start(&self.core) || (has_demand && has_pending);
            tokio::select! {
                biased;
                Some(notice) = noticed.recv() => self.read_clock().notice(notice),
                Some(request) = requests.recv() => request(self.read_clock()),
                Some(Ok(ended)) = self.tasks.join_next() => self.read_clock().ended(ended),
                Some((id, more)) = delivered.recv(), if has_demand && !has_pending => {
                    // Their assignment may have been announced after the first branch was polled.
                    while let Ok(notice) = noticed.try_recv() {
                        self.read_clock().notice(notice);
                    }
                    self.pending = (id, more.into_iter());
                }
                () = &mut timer => {}
                // After the others, because a source can use up the task's budget at each poll.
                Some(()) = sessions.next() => {}
                () = tokio::task::coop::consume_budget(), if is_busy => {}
            }
            if self.is_crashing {
                return self.tasks.shutdown().await;
            }
        }
        self.link.closing.cancel();
        // These have nothing to acknowledge, and their broker may not answer.
        self.sources.connecting().for_each(|(session, _)| session.restart.notify_one());
    }

    fn read_clock(&mut self) -> &mut Self {
        let now = Time::from_start(self.began.elapsed());
        if self.has_demand() {
            self.core.demand_time = self.core.demand_time + (now - self.now);
        }
        self.now = now;
        self
    }

    fn has_demand(&self) -> bool {
        self.core.has_demand(self.now) && !self.spill.is_full()
    }

    /// Starts all work that may start. Returns whether the pipeline has ended.
    fn turn(&mut self) -> bool {
        let now = self.read_clock().now;
        if self.watchdog_at <= now {
            self.watchdog_at = now + WATCHDOG_EVERY;
            self.sources.restart_silent(&mut self.core, now);
            self.spill.retry();
        }
        while let Some(Ok(ended)) = self.tasks.try_join_next() {
            self.ended(ended);
        }
        // A full batch goes first, so that its sink works during the steps. Those may fill the other batches.
        self.write_batches(true);
        if !self.has_new_write {
            self.admit_pending();
            self.steps.start(&mut self.core, now, &mut self.tasks);
        }
        self.core.tick(now);
        self.write_batches(false);
        // An output can revoke assignments, which makes further batches ready.
        while !self.core.outputs.is_empty() {
            self.perform_outputs();
            self.write_batches(false);
        }
        self.bury();
        self.record();
        self.core.is_drained(now)
    }

    fn admit_pending(&mut self) {
        if self.has_demand() {
            while !self.core.is_full()
                && let Some(delivery) = self.pending.1.next()
            {
                self.arrive(self.pending.0, delivery);
            }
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

    fn write_batches(&mut self, must_be_full: bool) {
        while let Some(Write { sink, group, values }) = self.core.next_batch(self.now, must_be_full)
        {
            let destination = Arc::clone(&self.pipeline.sinks[sink]);
            let writer = format!("{}/{}", self.pipeline.name, destination.name).into();
            let mut write =
                Box::pin(async move { attempt::write(&destination, writer, values).await });
            if let Some(Some(result)) = self.writes[sink].run(|| write.as_mut().now_or_never()) {
                self.core.written(self.now, sink, group, result);
            } else {
                self.has_new_write = true;
                self.tasks.spawn(async move { Ended::Write(sink, group, write.await) });
            }
        }
    }

    fn perform_outputs(&mut self) {
        while let Some(output) = self.core.outputs.pop_front() {
            match output {
                Output::Bury(ticket, letter) => self.letters.push_back((ticket, letter)),
                Output::Spill(lane, arrival) => self.spill.push(lane, arrival),
                Output::Load(lane) => self.load(lane),
                Output::Replayed(receipt, result) => {
                    self.replays.remove(&receipt).map(|reply| reply.send(result));
                }
            }
        }
    }

    fn load(&mut self, lane: u64) {
        let (count, arrivals) = self.spill.pop(lane, self.core.load_max());
        let arrivals = arrivals.unwrap_or_else(|error| {
            let why = format!("cannot read a stalled lane: {error}");
            self.restart(None, &why);
            // The unreadable messages may include any of the replays.
            for reply in std::mem::take(&mut self.replays).into_values() {
                drop(reply.send(Err(Failure::unavailable(&why))));
            }
            Vec::new()
        });
        self.core.loaded(self.now, lane, count, arrivals);
    }

    fn bury(&mut self) {
        if self.is_burying || self.letters.is_empty() {
            return;
        }
        self.is_burying = true;
        let count = self.letters.len().min(LETTERS_PER_WRITE);
        let (tickets, letters): (Vec<_>, Vec<_>) = self.letters.drain(..count).unzip();
        let recorder = self.dead_letters.clone();
        self.tasks.spawn(async move {
            recorder.bury(&letters).await;
            Ended::Burial(tickets)
        });
    }

    fn record(&mut self) {
        let Some(records) = self.core.next_records(self.now) else { return };
        let with_partition = |(id, record)| (self.sources.partitions[&id].clone(), record);
        let records = Vec::from_iter(records.into_iter().map(with_partition));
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
                self.core.recorded();
                for (record, is_owner) in records.into_iter().zip(are_owners) {
                    self.sources.acknowledge(&mut self.core, self.now, record, is_owner);
                }
            }
        }
    }

    fn notice(&mut self, notice: Notice) {
        self.sources.notice(&mut self.core, self.now, notice);
    }

    pub(super) fn restart(&mut self, partition: Option<&str>, why: &str) {
        self.sources.restart(&mut self.core, self.now, partition, why);
    }

    pub(super) fn set_limits(&mut self, limits: Limits) {
        self.core.options.limits = limits;
        self.steps.set_rate(&self.pipeline.name, limits.rate);
    }

    pub(super) fn replay(&mut self, message: Message) -> oneshot::Receiver<Result<(), Failure>> {
        let ((reply, result), receipt) = (oneshot::channel(), self.link.next_id());
        if self.replays.len() < REPLAYS_MAX {
            self.replays.insert(receipt, reply);
            self.arrive(REPLAYS, Delivery::new(message, receipt));
        } else {
            drop(
                reply.send(Err(Failure::unavailable(format!(
                    "{REPLAYS_MAX} replays are unfinished"
                )))),
            );
        }
        result
    }

    pub(super) fn status(&mut self) -> Status {
        self.sources.expire_failures(self.now);
        let mut status = self.core.status(self.now, &self.pipeline.sinks);
        let of_source = self.sources.error();
        // The failure of a step or sink says why a lane is stalled.
        let cause = status.error.as_ref().map(|why| format!("; {why}")).unwrap_or_default();
        let of_spill = self.spill.error().map(|why| why + &cause);
        let of_store = self.ledger.error().or_else(|| self.dead_letters.error()).or(of_spill);
        let is_connecting = of_source.is_some() || self.sources.connecting().next().is_some();
        status.state = match status.state {
            State::Running if of_store.is_some() => State::Blocked,
            State::Running if is_connecting => State::Connecting,
            State::Running if !self.sources.has_session() => match self.pipeline.leased_parts() {
                None => State::Connecting,
                Some(_) => State::Standby,
            },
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
