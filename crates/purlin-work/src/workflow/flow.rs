//! The operations of a workflow's `run` function.

use std::{fmt, sync::Arc};

use futures_util::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use purlin_backend::json::{self, Canonical};
use purlin_core::WallTime;
use purlin_work_engine::{Ending, JobId, Json};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use super::{
    Call, ChildCall, FlowError, IntoDuration, SignalCall,
    definition::accepts,
    execution::{Execution, Operation},
};
use crate::{backoff::millis, kind::json::canonical};

/// Runs steps, timers, signals and children for a workflow, and stores their results.
///
/// Calls may be combined with `join!`, `try_join!` and a biased `select!`. When `run` starts again,
/// it receives the stored results in the same order, so it takes the same branches.
///
/// # Limits
/// A journal holds 4,096 entries or 1 MiB, and a full journal parks the workflow. Use
/// [`restart_with`](Self::restart_with) in long loops. New signals and the results of children
/// arrive only while none of the workflow's steps is running.
#[derive(Clone)]
pub struct Flow(pub(super) Arc<Mutex<Execution>>);

impl Flow {
    /// Returns the workflow's id.
    #[must_use]
    pub fn id(&self) -> JobId {
        self.0.lock().id
    }

    /// Runs the step `name`, unless its result is stored.
    pub fn step<T: DeserializeOwned>(&self, name: &str, input: &impl Serialize) -> Call<T> {
        Call::new(self, name, encode(input).map(|input| Operation::Step { input }))
    }

    /// Waits for `duration`, such as `"1h"`. The end is stored, so a restart does not extend it.
    pub fn sleep(&self, duration: impl IntoDuration) -> Call<()> {
        let timer = |duration| Operation::Timer { delay_ms: millis(duration), at: 0 };
        Call::new(self, "sleep", duration.into_duration().map(timer))
    }

    /// Waits until `time`.
    pub fn sleep_until(&self, time: WallTime) -> Call<()> {
        Call::new(self, "sleep_until", Ok(Operation::Timer { delay_ms: 0, at: time.as_millis() }))
    }

    /// Waits for the signal that is named like the type `T`, such as `Approval`. If you rename the
    /// type, keep the old name with [`signal_named`](Self::signal_named).
    pub fn signal<T: DeserializeOwned>(&self) -> Call<T, SignalCall> {
        self.signal_named(signal_name::<T>())
    }

    /// Takes the oldest signal with this name, or waits for one. A signal that does not decode as
    /// `T` is moved to the journal as a failed entry, and the wait continues.
    pub fn signal_named<T: DeserializeOwned>(&self, name: &str) -> Call<T, SignalCall> {
        Call::new(self, name, Ok(Operation::Signal { within_ms: None, accepts: accepts::<T> }))
    }

    /// Enqueues a job or workflow of this kind once, and waits for its result.
    ///
    /// If this workflow fails or is cancelled, it cancels its unfinished children and waits for
    /// them before it undoes its steps. If it completes, they continue.
    pub fn child<T: DeserializeOwned>(
        &self,
        kind: &str,
        args: &impl Serialize,
    ) -> Call<T, ChildCall> {
        let child = |input| Operation::Child { input, undo: None, options: None };
        Call::new(self, kind, encode(args).map(child))
    }

    /// Runs all branches at once, and returns their results in the given order.
    ///
    /// # Errors
    /// The first error. Running steps of other branches still finish, and can be undone.
    pub fn join_all<T, E, F, I>(
        &self,
        branches: I,
    ) -> impl Future<Output = Result<Vec<T>, E>> + use<T, E, F, I>
    where
        F: Future<Output = Result<T, E>>,
        I: IntoIterator<Item = F>,
    {
        async fn numbered<F: Future>((position, branch): (usize, F)) -> (usize, F::Output) {
            (position, branch.await)
        }
        let mut open: FuturesUnordered<_> =
            branches.into_iter().enumerate().map(numbered).collect();
        async move {
            let mut results: Vec<Option<T>> = (0..open.len()).map(|_| None).collect();
            while let Some((position, result)) = open.next().await {
                results[position] = Some(result?);
            }
            Ok(results.into_iter().flatten().collect())
        }
    }

    /// Starts the workflow again with an empty journal, and never returns. `args` is an object with
    /// the arguments of `run` by name.
    ///
    /// The workflow keeps its id and its waiting signals. The steps so far can no longer be undone.
    pub fn restart_with<T, A: Serialize>(&self, args: &A) -> impl Future<Output = T> + use<T, A> {
        let (flow, args) = (self.clone(), encode(args));
        async move {
            match args {
                Ok(args) => flow.0.lock().close(Ending::Restart { args }),
                Err(error) => flow.0.lock().decline(format!("cannot restart: {error}")),
            }
            std::future::poll_fn(|_| std::task::Poll::Pending).await
        }
    }

    /// Reads the store's clock, and stores the time.
    pub fn now(&self) -> Call<WallTime> {
        Call::new(self, "now", Ok(Operation::Value(|now, _| now.to_string())))
    }

    /// Draws a random number, and stores it.
    pub fn random(&self) -> Call<u64> {
        Call::new(self, "random", Ok(Operation::Value(|_, random| random().to_string())))
    }

    /// Draws a random UUID, and stores it.
    pub fn new_id(&self) -> Call<String> {
        let uuid = Operation::Value(|_, random| {
            // The fixed bits are the version and the variant (RFC 9562).
            let mut id =
                format!("{:016x}{:016x}", random() & !0xf000 | 0x4000, random() >> 2 | 1 << 63);
            for position in [20, 16, 12, 8] {
                id.insert(position, '-');
            }
            format!("\"{id}\"")
        });
        Call::new(self, "new_id", Ok(uuid))
    }

    /// Sets the answer to the query `name`. It is stored with the next step or wait, so any node
    /// can [answer](super::WorkflowHandle::query) without running the workflow.
    pub fn expose(&self, name: &str, value: &impl Serialize) {
        match encode(value) {
            Ok(value) => self.0.lock().expose(name, value),
            Err(error) => self.0.lock().decline(format!("cannot expose `{name}`: {error}")),
        }
    }
}

impl fmt::Debug for Flow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Flow").field(&self.id()).finish()
    }
}

/// Returns the name of `T` without its module and its type parameters.
#[must_use]
pub fn signal_name<T>() -> &'static str {
    let name = std::any::type_name::<T>().trim_start_matches('&');
    name.split('<').next().and_then(|path| path.rsplit("::").next()).unwrap_or(name)
}

/// Encodes with sorted keys, so that the order of fields, maps or sets does not change the hash.
pub(super) fn encode(value: &impl Serialize) -> Result<Json, FlowError> {
    fn sorted(
        value: serde_json::Result<Value>,
        text: &dyn Fn() -> serde_json::Result<String>,
    ) -> serde_json::Result<String> {
        let mut value = value?;
        // A `Value` rounds the numbers of embedded JSON text, so that text is sorted instead. The
        // two disagree on an `f32`, which stored hashes have as the `f64` of the `Value`.
        if has_float(&value) {
            let text = text()?;
            if serde_json::from_str::<Value>(&text)? == value {
                return canonical(&text);
            }
        }
        value.sort_all_objects();
        Ok(value.to_string())
    }
    let text = sorted(serde_json::to_value(Canonical(value)), &|| json::to_string(value));
    let invalid = |error| FlowError::new(format!("the value does not encode as JSON: {error}"));
    text.map(Json::from).map_err(invalid)
}

fn has_float(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().any(has_float),
        Value::Object(fields) => fields.values().any(has_float),
        other => other.is_f64(),
    }
}
