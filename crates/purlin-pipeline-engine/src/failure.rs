//! Why a step, a sink or a source failed, and what the pipeline does next.

use std::{error::Error, fmt, sync::Arc, time::Duration};

const TEXT_BYTES_MAX: usize = 1_000;

/// A failed attempt. `?` converts any error or text to one of kind [`FailureKind::Failed`].
///
/// The attempt may have had an effect, so make steps and sinks safe to repeat.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure(Box<Details>);

// Boxed, because each step of each message returns a `Result` of this size.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Details {
    kind: FailureKind,
    text: String,
    delay: Option<Duration>,
    step: Option<Arc<str>>,
}

/// What follows a [`Failure`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum FailureKind {
    /// The cause is not known. The message is tried again, up to the pipeline's `tries`.
    Failed,
    /// The message is at fault. [`OnFailure`](crate::OnFailure) applies without another try.
    Rejected,
    /// Another system is down, slow or refuses the credentials. The message is tried again without a limit,
    /// and never becomes a dead letter.
    Unavailable,
}

impl Failure {
    /// Creates a failure of kind [`FailureKind::Rejected`].
    pub fn rejected(why: impl fmt::Display) -> Self {
        Self::new(FailureKind::Rejected, why.to_string())
    }

    /// Creates a failure of kind [`FailureKind::Unavailable`].
    pub fn unavailable(why: impl fmt::Display) -> Self {
        Self::new(FailureKind::Unavailable, why.to_string())
    }

    /// Sets the time until the next try, in place of the pipeline's backoff.
    #[must_use]
    pub fn retry_after(mut self, delay: Duration) -> Self {
        self.0.delay = Some(delay);
        self
    }

    /// Returns the kind.
    #[must_use]
    pub fn kind(&self) -> FailureKind {
        self.0.kind
    }

    pub(crate) fn delay(&self) -> Option<Duration> {
        self.0.delay
    }

    /// Returns the step or sink that failed.
    pub(crate) fn step(&self) -> &str {
        self.0.step.as_deref().unwrap_or("steps")
    }

    pub(crate) fn in_step(mut self, step: &Arc<str>) -> Self {
        self.0.step = Some(Arc::clone(step));
        self
    }

    fn new(kind: FailureKind, mut text: String) -> Self {
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        Self(Box::new(Details { kind, text, delay: None, step: None }))
    }
}

impl<E: Into<Box<dyn Error + Send + Sync>>> From<E> for Failure {
    fn from(error: E) -> Self {
        let error = error.into();
        let mut text = error.to_string();
        for cause in std::iter::successors(error.source(), |&cause| cause.source()) {
            let cause = cause.to_string();
            if !text.contains(&cause) {
                text = format!("{text}: {cause}");
            }
        }
        Self::new(FailureKind::Failed, text)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.text)
    }
}
