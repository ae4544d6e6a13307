//! A stand-in for the order, stock, payment and parcel services, with one planned fault per order.

use purlin::work::workflow::Step;
use tokio::sync::Mutex;

const STEPS: [&str; 4] = ["create", "reserve", "charge", "ship"];
const UNDOS: [&str; 3] = ["void", "release", "refund"];
/// The default tries of a step.
const TRIES: u32 = 3;

pub(crate) enum ShopError {
    Refused,
    Unreachable,
    NoReply,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    Refused,
    UnreachableOnce,
    OneReplyLost,
    /// The reply to each of the step's tries is lost.
    AllRepliesLost,
    /// The workflow is cancelled while the step runs.
    Cancelled,
    CrashBeforeEffect,
    CrashAfterEffect,
}

#[derive(Clone)]
pub(crate) struct Order {
    /// The step or undo that has the fault.
    pub(crate) point: &'static str,
    pub(crate) fault: Fault,
    pub(crate) is_injected: bool,
    /// Whether an operator has removed the fault.
    pub(crate) is_repaired: bool,
    /// The effects so far, such as `+payment` and `-payment`.
    pub(crate) effects: Vec<String>,
}

impl Order {
    pub(crate) fn awaits_crash(&self) -> bool {
        matches!(self.fault, Fault::CrashBeforeEffect | Fault::CrashAfterEffect)
    }

    /// Returns the effects that a correct saga leaves.
    pub(crate) fn expected(&self) -> Vec<String> {
        let added = match (STEPS.iter().position(|step| *step == self.point), self.fault) {
            (None, _) => 3,
            (Some(step), Fault::Refused) => step,
            (Some(step), Fault::AllRepliesLost | Fault::Cancelled) => step + 1,
            _ => STEPS.len(),
        };
        let records = &["order", "reservation", "payment", "parcel"][..added];
        let undone = records.iter().rev().filter(|_| added < STEPS.len());
        let added = records.iter().map(|record| format!("+{record}"));
        added.chain(undone.map(|record| format!("-{record}"))).collect()
    }

    fn next_fault(&mut self, step: &Step) -> Option<Fault> {
        if step.name() != self.point {
            // A fault in an undo needs a saga that fails.
            return (step.name() == "ship" && UNDOS.contains(&self.point))
                .then_some(Fault::Refused);
        }
        let is_last_try = step.attempt() == TRIES;
        let is_active = match self.fault {
            Fault::Refused | Fault::Cancelled => !self.is_repaired,
            Fault::AllRepliesLost => !self.is_injected || is_last_try,
            _ => !self.is_injected,
        };
        self.is_injected |= self.fault != Fault::AllRepliesLost || is_last_try;
        is_active.then_some(self.fault)
    }
}

pub(crate) struct Shop {
    pub(crate) orders: Mutex<Vec<Order>>,
    /// The idempotency key, order and record of each effect. The position is the record's id.
    requests: Mutex<Vec<(String, usize, &'static str)>>,
}

impl Shop {
    /// Plans an order for each fault at each step and undo.
    pub(crate) fn new() -> Self {
        let mut orders = Vec::new();
        for point in STEPS.into_iter().chain(UNDOS.into_iter().rev()) {
            let mut faults = vec![Fault::Refused, Fault::UnreachableOnce, Fault::OneReplyLost];
            faults.extend([Fault::CrashBeforeEffect, Fault::CrashAfterEffect]);
            if STEPS.contains(&point) {
                faults.extend([Fault::AllRepliesLost, Fault::Cancelled]);
            }
            for fault in faults {
                let effects = Vec::new();
                orders.push(Order {
                    point,
                    fault,
                    is_injected: false,
                    is_repaired: false,
                    effects,
                });
            }
        }
        Self { orders: Mutex::new(orders), requests: Mutex::default() }
    }

    /// Adds a record, and returns its id.
    pub(crate) async fn add(
        &self,
        step: &Step,
        record: &'static str,
        order: usize,
    ) -> Result<u64, ShopError> {
        self.request(step, '+', record, order).await
    }

    pub(crate) async fn remove(&self, step: &Step, id: u64) -> Result<(), ShopError> {
        let position = usize::try_from(id).expect("an id is a position");
        let (_, order, record) = self.requests.lock().await[position];
        self.request(step, '-', record, order).await.map(drop)
    }

    async fn request(
        &self,
        step: &Step,
        sign: char,
        record: &'static str,
        order: usize,
    ) -> Result<u64, ShopError> {
        let fault = self.orders.lock().await[order].next_fault(step);
        match fault {
            Some(Fault::Refused) => return Err(ShopError::Refused),
            Some(Fault::UnreachableOnce) => return Err(ShopError::Unreachable),
            Some(Fault::CrashBeforeEffect) => std::future::pending().await,
            Some(Fault::Cancelled) => cancel(step).await,
            _ => {}
        }
        let (mut requests, mut orders) = (self.requests.lock().await, self.orders.lock().await);
        // A repeated key returns the first result, and has no second effect.
        let id = requests.iter().position(|(key, ..)| key == step.key()).unwrap_or_else(|| {
            orders[order].effects.push(format!("{sign}{record}"));
            requests.push((step.key().to_owned(), order, record));
            requests.len() - 1
        });
        drop((requests, orders));
        match fault {
            Some(Fault::OneReplyLost | Fault::AllRepliesLost) => Err(ShopError::NoReply),
            Some(Fault::CrashAfterEffect) => std::future::pending().await,
            _ => Ok(id as u64),
        }
    }
}

/// Cancels the step's workflow, and waits until this node has received the request.
async fn cancel(step: &Step) {
    let job = step.job();
    while !job.cancel_requested() {
        drop(job.work().handle::<u64>(job.id()).cancel().await);
        tokio::time::sleep(crate::POLL_INTERVAL).await;
    }
}
