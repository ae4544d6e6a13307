//! The code of a workflow, with its types erased.

use std::{fmt, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use purlin_core::Fnv1a;
use purlin_work_engine::limits::NAME_BYTES_MAX;
use serde::{Serialize, de::DeserializeOwned};

use super::{Flow, FlowError, Step, journal::RESERVED_PREFIX};
use crate::{Backoff, JobError, Kind};

/// Enough for a SHA-256 commit id, and short enough for a tag.
const RELEASE_BYTES_MAX: usize = 64;

/// Checks that JSON text decodes as some type.
pub(super) type Accepts = fn(&str) -> serde_json::Result<()>;

/// Decodes the input and calls a user's function, whose future encodes the result.
type Erased<C, E> = Arc<dyn Fn(C, &str) -> serde_json::Result<Encoding<E>> + Send + Sync>;
type Encoding<E> = BoxFuture<'static, Result<serde_json::Result<String>, E>>;

/// A `run` function with its steps and undos. Pass it to
/// [`Work::serve_workflow`](crate::Work::serve_workflow).
#[derive(Clone)]
#[must_use]
pub struct Workflow {
    pub(super) kind: Kind,
    pub(super) version: Fnv1a,
    pub(super) at_once: Option<u32>,
    pub(super) run: Erased<Flow, FlowError>,
    steps: Vec<Arc<StepCode>>,
    undos: Vec<Arc<StepCode>>,
}

/// The code of a step or an undo.
pub(super) struct StepCode {
    pub(super) options: StepOptions,
    pub(super) tries: u32,
    pub(super) body: Erased<Step, JobError>,
    pub(super) accepts_input: Accepts,
    pub(super) accepts_output: Accepts,
}

impl Workflow {
    /// Creates a workflow of the kind `name`.
    pub fn new<A, R, F>(name: &str, run: impl Fn(Flow, A) -> F + Send + Sync + 'static) -> Self
    where
        A: DeserializeOwned,
        R: Serialize,
        F: Future<Output = Result<R, FlowError>> + Send + 'static,
    {
        let (kind, version) = (Kind::new(name), Fnv1a::new());
        Self { kind, version, at_once: None, run: erase(run), steps: Vec::new(), undos: Vec::new() }
    }

    /// Returns the name of the kind.
    #[must_use]
    pub fn name(&self) -> &str {
        self.kind.name()
    }

    /// Sets the queue.
    pub fn queue(self, queue: &str) -> Self {
        self.options(|kind| kind.queue(queue))
    }

    /// Sets how many jobs of the queue this node runs at once. Suspended workflows do not count.
    pub fn at_once(self, limit: u32) -> Self {
        Self { at_once: Some(limit), ..self }
    }

    /// Changes the options of the kind. Tries, timeout and backoff belong in [`StepOptions`].
    ///
    /// Encryption covers the arguments, and the inputs and results in the journal. It does not
    /// cover keys, errors, waiting signals, exposed values or the workflow's result. A child's
    /// arguments are encrypted only if its own kind is, and its result is not.
    pub fn options(self, change: impl FnOnce(Kind) -> Kind) -> Self {
        Self { kind: change(self.kind), ..self }
    }

    /// Adds `text` to the hash that identifies this code. The hash also covers the step names.
    ///
    /// A workflow that does not fit is refused by all nodes with the same hash. So code that
    /// behaves differently needs a different text.
    pub fn version(self, text: &str) -> Self {
        Self { version: self.version.update(text.as_bytes()).update(&[0]), ..self }
    }

    /// Adds a step. [`Step`] describes what its errors mean.
    pub fn step<A, R, F>(
        mut self,
        options: StepOptions,
        body: impl Fn(Step, A) -> F + Send + Sync + 'static,
    ) -> Self
    where
        A: DeserializeOwned,
        R: Serialize + DeserializeOwned,
        F: Future<Output = Result<R, JobError>> + Send + 'static,
    {
        self = self.version(&options.name);
        self.steps.push(Arc::new(StepCode {
            tries: options.tries.unwrap_or(3),
            body: erase(body),
            accepts_input: accepts::<A>,
            accepts_output: accepts::<R>,
            options,
        }));
        self
    }

    /// Adds an undo, which receives the result of its step. If its last try fails, the workflow is
    /// parked.
    pub fn undo<A, R, F>(
        mut self,
        options: StepOptions,
        body: impl Fn(Step, A) -> F + Send + Sync + 'static,
    ) -> Self
    where
        A: DeserializeOwned,
        R: Serialize,
        F: Future<Output = Result<R, JobError>> + Send + 'static,
    {
        self = self.version(&options.name);
        self.undos.push(Arc::new(StepCode {
            tries: options.tries.unwrap_or(10),
            body: erase(body),
            accepts_input: accepts::<A>,
            accepts_output: |_| Ok(()),
            options,
        }));
        self
    }

    pub(super) fn find_step(&self, name: &str) -> Result<&Arc<StepCode>, String> {
        find(&self.steps, "step", name)
    }

    pub(super) fn find_undo(&self, name: &str) -> Result<&Arc<StepCode>, String> {
        find(&self.undos, "undo", name)
    }

    pub(super) fn validate(&self) -> Result<(), String> {
        if self.release().is_some_and(|it| it.is_empty() || it.len() > RELEASE_BYTES_MAX) {
            let name = self.name();
            return Err(format!("`pin` of workflow `{name}` needs 1 to {RELEASE_BYTES_MAX} bytes"));
        }
        for (is_undo, list) in [(false, &self.steps), (true, &self.undos)] {
            for (position, code) in list.iter().enumerate() {
                let StepOptions { name, undo, pivot, strict, by_key, .. } = &code.options;
                let problem = if name.is_empty() || name.len() > NAME_BYTES_MAX {
                    &format!("needs a name of 1 to {NAME_BYTES_MAX} bytes")
                } else if name.starts_with(RESERVED_PREFIX) {
                    &format!("must not start with `{RESERVED_PREFIX}`")
                } else if list[..position].iter().any(|other| other.options.name == *name) {
                    "is defined twice"
                } else if code.tries == 0 || code.options.timeout.is_zero() {
                    "needs tries and a timeout above zero"
                } else if is_undo && (undo.is_some() || *pivot || *strict) {
                    "is an undo, so `undo`, `pivot` and `strict` do not apply"
                } else if !is_undo && *by_key {
                    "is a step: set `by_key` on its undo"
                } else if *pivot && undo.is_some() {
                    "is a pivot, which is never undone: remove `undo` or `pivot`"
                } else if let Some(Err(error)) = undo.as_ref().map(|undo| self.find_undo(undo)) {
                    &format!("cannot be undone: {error}")
                } else {
                    continue;
                };
                return Err(format!("`{name}` of workflow `{}` {problem}", self.name()));
            }
        }
        Ok(())
    }
}

impl fmt::Debug for Workflow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Workflow").field(&self.name()).finish()
    }
}

/// The name and options of a step or an undo.
#[derive(Debug, Clone)]
#[must_use]
pub struct StepOptions {
    pub(super) name: String,
    tries: Option<u32>,
    pub(super) backoff: Backoff,
    pub(super) timeout: Duration,
    pub(super) undo: Option<String>,
    pub(super) pivot: bool,
    pub(super) strict: bool,
    pub(super) by_key: bool,
    pub(super) finishes_on_cancel: bool,
}

impl StepOptions {
    /// Creates the default options. Journals store `name`, so a renamed step runs again.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            tries: None,
            backoff: Backoff::default(),
            timeout: Duration::from_secs(3600),
            undo: None,
            pivot: false,
            strict: false,
            by_key: false,
            finishes_on_cancel: false,
        }
    }

    /// Sets the most tries. The default is 3, and 10 for an undo. A lost lease costs no try.
    pub fn tries(self, tries: u32) -> Self {
        Self { tries: Some(tries), ..self }
    }

    /// Sets the delay between tries.
    pub fn backoff(self, backoff: Backoff) -> Self {
        Self { backoff, ..self }
    }

    /// Sets the time after which a try is dropped, with an unknown outcome. The default is one
    /// hour.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Names the undo that runs if the workflow fails or is cancelled.
    pub fn undo(self, name: impl Into<String>) -> Self {
        Self { undo: Some(name.into()), ..self }
    }

    /// Makes the step commit the workflow. After it succeeds, the workflow ignores cancellation,
    /// and a failure parks it instead of undoing it.
    pub fn pivot(self) -> Self {
        Self { pivot: true, ..self }
    }

    /// Refuses a workflow whose journal has this step with a different input. Otherwise the
    /// difference is only reported.
    pub fn strict(self) -> Self {
        Self { strict: true, ..self }
    }

    /// Lets a running try finish when the workflow is cancelled: [`Step::cancelled`] never completes.
    pub fn finish_on_cancel(self) -> Self {
        Self { finishes_on_cancel: true, ..self }
    }

    /// Declares that an undo needs only [`Step::original_key`]. If the step's outcome is unknown,
    /// the undo runs with `None` as the result, and the step is not repeated.
    pub fn by_key(self) -> Self {
        Self { by_key: true, ..self }
    }
}

pub(super) fn accepts<T: DeserializeOwned>(json: &str) -> serde_json::Result<()> {
    crate::kind::json::read::<T>(json).map(drop)
}

fn erase<C, A, R, E, F>(function: impl Fn(C, A) -> F + Send + Sync + 'static) -> Erased<C, E>
where
    A: DeserializeOwned,
    R: Serialize,
    F: Future<Output = Result<R, E>> + Send + 'static,
{
    Arc::new(move |context, input| {
        let future = function(context, crate::kind::json::read(input)?);
        Ok(Box::pin(async move { Ok(serde_json::to_string(&future.await?)) }))
    })
}

fn find<'a>(
    list: &'a [Arc<StepCode>],
    noun: &str,
    name: &str,
) -> Result<&'a Arc<StepCode>, String> {
    list.iter().find(|code| code.options.name == name).ok_or_else(|| {
        let names: Vec<&str> = list.iter().map(|code| code.options.name.as_str()).collect();
        format!("the code has no {noun} `{name}`; it has [{}]", names.join(", "))
    })
}
