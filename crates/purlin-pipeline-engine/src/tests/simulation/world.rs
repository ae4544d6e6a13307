//! The messages of a seed, and what the brokers and sinks have seen of them.

use std::time::Duration;

use parking_lot::Mutex;
use purlin_core::{Rng, watch};

use crate::{Delivery, Message, Numbering, OnFailure, testing::TestStore};

#[derive(Debug)]
pub(super) struct World {
    pub(super) numbering: Numbering,
    pub(super) on_failure: OnFailure,
    pub(super) partitions: usize,
    pub(super) sinks: usize,
    /// The number of keys in each partition.
    keys: usize,
    /// It makes a few messages fill a block of a spill file.
    padding: bytes::Bytes,
    pub(super) store: TestStore,
    pub(super) rng: Mutex<Rng>,
    state: watch::Sender<State>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// All messages. The index is a message's id and payload.
    pub(super) sent: Vec<Sent>,
    pub(super) logs: Vec<Log>,
    pub(super) members: Vec<u64>,
    pub(super) last_member: u64,
    pub(super) disconnects: u64,
    pub(super) is_healed: bool,
    pub(super) rebalances: u64,
    pub(super) half_full_batches: u64,
    /// The first broken promise. A panic in a connector would only fail one attempt.
    pub(super) violation: Option<String>,
}

/// A partition of the log, or the queue.
#[derive(Debug, Default, Clone)]
pub(super) struct Log {
    pub(super) ids: Vec<usize>,
    pub(super) oldest: usize,
    pub(super) committed: usize,
    pub(super) owner: Option<Owner>,
}

/// The member that may commit, and the rebalance that has chosen it.
pub(super) type Owner = (u64, u64);

#[derive(Debug, Default)]
pub(super) struct Sent {
    pub(super) partition: usize,
    pub(super) position: u64,
    /// The partition, and the key or 0 without one.
    pub(super) lane: (usize, usize),
    /// The member of a queue that has it.
    pub(super) holder: Option<u64>,
    pub(super) is_acknowledged: bool,
    /// Whether it was deleted before its acknowledgement.
    pub(super) is_deleted: bool,
    pub(super) is_filtered: bool,
    pub(super) is_dead: bool,
    pub(super) is_written: [bool; 2],
}

/// What the pipeline does with a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    Done,
    Filtered,
    RejectedByStep,
    RejectedBySink,
}

pub(super) fn is_routed(id: usize, sink: usize) -> bool {
    sink == 0 || id.is_multiple_of(2)
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = Rng::from_seed(seed);
        let numberings = [Numbering::Log, Numbering::Log, Numbering::Queue, Numbering::Unnumbered];
        let numbering = numberings[rng.below(4)];
        let partitions = if numbering == Numbering::Log { 1 + rng.below(4) } else { 1 };
        let state = State { logs: vec![Log::default(); partitions], ..State::default() };
        Self {
            numbering,
            on_failure: [OnFailure::DeadLetter, OnFailure::Retry, OnFailure::Halt][rng.below(3)],
            partitions,
            sinks: 1 + rng.below(2),
            keys: rng.below(5),
            padding: vec![0; if rng.chance(0.2) { 16 << 10 } else { 0 }].into(),
            store: TestStore::default(),
            rng: Mutex::new(rng),
            state: watch::Sender::new(state),
        }
    }

    pub(super) fn below(&self, bound: usize) -> usize {
        self.rng.lock().below(bound)
    }

    pub(super) fn chance(&self, probability: f64) -> bool {
        self.rng.lock().chance(probability)
    }

    pub(super) fn is_faulty(&self, probability: f64) -> bool {
        !self.read().is_healed && self.chance(probability)
    }

    pub(super) fn jitter(&self, millis_max: usize) -> Duration {
        Duration::from_millis(self.below(millis_max + 1) as u64)
    }

    pub(super) fn read(&self) -> watch::Ref<'_, State> {
        self.state.borrow()
    }

    /// Changes the state, and wakes the brokers' sessions.
    pub(super) fn change(&self, change: impl FnOnce(&mut State, &mut Rng)) {
        self.state.send_modify(|state| change(state, &mut self.rng.lock()));
    }

    /// Changes what no session waits for.
    pub(super) fn note(&self, change: impl FnOnce(&mut State)) {
        self.state.send_if_modified(|state| {
            change(state);
            false
        });
    }

    pub(super) async fn until(&self, is_reached: impl Fn(&State) -> bool) {
        drop(self.state.subscribe().wait_for(is_reached).await);
    }

    /// Returns the fate of a message. Under [`OnFailure::Retry`], rejections end with the other faults.
    pub(super) fn fate(&self, id: usize, is_healed: bool) -> Fate {
        match id % 19 {
            7 | 8 => Fate::Filtered,
            _ if is_healed && self.on_failure == OnFailure::Retry => Fate::Done,
            11 => Fate::RejectedByStep,
            16 => Fate::RejectedBySink,
            _ => Fate::Done,
        }
    }

    pub(super) fn publish(&self, partition: usize, count: usize) {
        self.change(|state, rng| {
            for _ in 0..count {
                let (ids, lane) = (&mut state.logs[partition].ids, rng.below(self.keys + 1));
                let (position, lane) = (ids.len() as u64, (partition, lane));
                ids.push(state.sent.len());
                state.sent.push(Sent { partition, position, lane, ..Sent::default() });
            }
        });
    }

    pub(super) fn delivery(&self, id: usize, sent: &Sent) -> Delivery {
        let message = Message::new(id.to_string()).with_header("padding", self.padding.clone());
        let message = match sent.lane {
            (_, 0) => message,
            (partition, key) => message.with_key(format!("{partition}/{key}")),
        };
        Delivery::new(message, sent.position)
    }

    pub(super) fn delete_oldest(&self) {
        // A queue reports only its floor, so its audit cannot see what is deleted before the first one.
        let has_begun = self.store.partitions().values().any(|ledger| ledger.start.is_some());
        if self.numbering != Numbering::Log && !has_begun {
            return;
        }
        self.change(|state, rng| {
            let log = &mut state.logs[rng.below(self.partitions)];
            log.oldest += rng.below(log.ids.len() - log.oldest + 1);
            for id in &log.ids[..log.oldest] {
                state.sent[*id].is_deleted |= !state.sent[*id].is_acknowledged;
            }
        });
    }
}

impl State {
    /// Moves partitions at once. Their previous owners notice that later.
    pub(super) fn rebalance(&mut self, rng: &mut Rng) {
        self.rebalances += 1;
        for log in &mut self.logs {
            if !log.owner.is_some_and(|(it, _)| self.members.contains(&it)) || rng.chance(0.5) {
                let member = self.members.get(rng.below(self.members.len().max(1)));
                log.owner = member.map(|member| (*member, self.rebalances));
            }
        }
    }

    /// Makes the queue deliver the messages of a member again, or of all, as after a timeout.
    pub(super) fn return_messages(&mut self, member: Option<u64>) {
        for sent in &mut self.sent {
            sent.holder.take_if(|holder| member.is_none_or(|member| member == *holder));
        }
    }

    pub(super) fn violate(&mut self, promise: String) {
        self.violation.get_or_insert(promise);
    }
}

impl Sent {
    /// Whether the broker still has it.
    pub(super) fn is_open(&self) -> bool {
        !self.is_acknowledged && !self.is_deleted
    }
}
