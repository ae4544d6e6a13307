//! A complete pipeline, and its options.

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    Description, Flow, Input, Message, Placement, Source, process::Dispatch, route::Destination,
};

const NAME_BYTES_MAX: usize = 64;
/// A trace keeps the sinks of a message as bits.
const SINKS_MAX: usize = 32;
const AT_ONCE_MAX: usize = 10_000;
const IN_FLIGHT_MAX: usize = 1_000_000;
/// The longest wait that an option or a failure can ask for.
pub(crate) const DELAY_MAX: Duration = Duration::from_secs(24 * 3_600);

/// A source, steps and routes to sinks. Begin with [`Pipeline::read`].
#[must_use = "a pipeline does nothing until it is started"]
pub struct Pipeline {
    pub(crate) name: Arc<str>,
    pub(crate) source: Arc<dyn Source>,
    pub(crate) steps: Vec<Arc<str>>,
    pub(crate) process: Arc<dyn Dispatch>,
    pub(crate) sinks: Vec<Arc<Destination>>,
    pub(crate) lanes: Lanes,
    pub(crate) options: Options,
}

pub(crate) type LaneOf = Box<dyn Fn(&Message) -> Option<Bytes> + Send + Sync>;

/// Which messages are processed in order.
pub(crate) enum Lanes {
    ByKey,
    By(LaneOf),
    None,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Options {
    pub(crate) limits: Limits,
    pub(crate) tries: u32,
    pub(crate) backoff: Duration,
    pub(crate) timeout: Duration,
    pub(crate) on_failure: OnFailure,
    pub(crate) in_flight: usize,
    pub(crate) in_flight_bytes: usize,
    pub(crate) spill_bytes: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            limits: Limits::default(),
            tries: 5,
            backoff: Duration::from_millis(100),
            timeout: Duration::from_secs(60),
            on_failure: OnFailure::default(),
            in_flight: 10_000,
            in_flight_bytes: 64 << 20,
            spill_bytes: 1 << 30,
        }
    }
}

/// The limits that can change while a pipeline runs. Each applies to one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Limits {
    /// The messages whose steps run at once.
    pub at_once: usize,
    /// The attempts that start per second.
    pub rate: Option<u32>,
    /// Whether no further message starts.
    pub is_paused: bool,
}

impl Default for Limits {
    fn default() -> Self {
        Self { at_once: 32, rate: None, is_paused: false }
    }
}

impl Limits {
    /// Checks the values.
    ///
    /// # Errors
    /// The value that is out of range.
    pub fn check(&self) -> Result<(), String> {
        check_count("at_once", self.at_once, AT_ONCE_MAX)?;
        match self.rate {
            Some(0) => Err("rate must be at least 1; to stop a pipeline, pause it".to_owned()),
            _ => Ok(()),
        }
    }
}

/// What happens to a message that was rejected or has used its tries.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnFailure {
    /// It is stored as a dead letter, and its lane continues.
    #[default]
    DeadLetter,
    /// It is tried again without a limit. Its lane waits, and other lanes continue.
    Retry,
    /// The pipeline stops on this node, until an operator skips the message or resumes the pipeline.
    Halt,
}

impl Pipeline {
    /// Begins a pipeline whose first step takes the messages of `source` as `T`.
    ///
    /// The ledger is stored under `name`, so another name starts another pipeline.
    pub fn read<T: Input>(name: &str, source: impl Source) -> Flow<T> {
        Flow::new(name.into(), Arc::new(source))
    }

    /// Returns the name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Describes the source.
    #[must_use]
    pub fn source(&self) -> Description {
        self.source.describe()
    }

    /// Returns how the positions of the source are written.
    #[must_use]
    pub fn notation(&self) -> crate::Notation {
        self.source.notation()
    }

    /// Returns the limits with which the pipeline starts.
    #[must_use]
    pub fn limits(&self) -> Limits {
        self.options.limits
    }

    /// Processes the messages for which `lane` returns the same text one at a time, in order.
    ///
    /// A source with [`Placement::AnyNode`] is then read by one node at a time.
    ///
    /// By default a message's key is its lane. Messages without one are in order if their source is a log.
    pub fn lane<T: Input, K: ToString>(
        self,
        lane: impl Fn(&T) -> K + Send + Sync + 'static,
    ) -> Self {
        // A message that does not decode has no lane. Its first step reports the failure.
        self.lane_of(move |message| Some(lane(&T::decode(message).ok()?).to_string().into()))
    }

    /// As [`Pipeline::lane`], for a key that a message may lack.
    pub fn lane_of(self, lane: impl Fn(&Message) -> Option<Bytes> + Send + Sync + 'static) -> Self {
        Self { lanes: Lanes::By(Box::new(lane)), ..self }
    }

    /// Returns the parts of the source that need a lease, or `None` if every node reads.
    pub(crate) fn leased_parts(&self) -> Option<Vec<String>> {
        match (self.source.placement(), &self.lanes) {
            (Placement::Leased(parts), _) => Some(parts),
            (Placement::AnyNode, Lanes::By(_)) => Some(vec!["reader".to_owned()]),
            (Placement::EveryNode | Placement::AnyNode, _) => None,
        }
    }

    /// Processes messages in any order.
    pub fn unordered(self) -> Self {
        Self { lanes: Lanes::None, ..self }
    }

    /// Sets the number of messages whose steps run at once on a node, each of another lane. Default 32.
    pub fn at_once(mut self, messages: usize) -> Self {
        self.options.limits.at_once = messages;
        self
    }

    /// Limits the attempts that start per second on a node.
    pub fn rate(mut self, per_second: u32) -> Self {
        self.options.limits.rate = Some(per_second);
        self
    }

    /// Sets the tries of a message's steps, and of each batch. A try runs all steps again. Default 5.
    pub fn tries(mut self, tries: u32) -> Self {
        self.options.tries = tries;
        self
    }

    /// Sets the delay after a first failure. It doubles up to 10 s. Default 100 ms.
    pub fn backoff(mut self, first: Duration) -> Self {
        self.options.backoff = first.min(DELAY_MAX);
        self
    }

    /// Sets the time after which one try of a message's steps fails. Default 60 s.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = timeout;
        self
    }

    /// Sets what happens after the last try.
    pub fn on_failure(mut self, on_failure: OnFailure) -> Self {
        self.options.on_failure = on_failure;
        self
    }

    /// Sets the number of messages in memory at which reading stops. Default 10,000.
    pub fn in_flight(mut self, messages: usize) -> Self {
        self.options.in_flight = messages;
        self
    }

    /// Sets the size of the messages in memory at which reading stops. Default 64 MiB.
    pub fn in_flight_bytes(mut self, bytes: usize) -> Self {
        self.options.in_flight_bytes = bytes;
        self
    }

    /// Sets the size of the temporary files in which the messages of stalled lanes wait. Reading stops at
    /// this size. Default 1 GiB; 0 uses no file.
    ///
    /// At most 64 lanes wait in files. A broker's limit on unacknowledged messages still stops all lanes.
    pub fn spill_bytes(mut self, bytes: u64) -> Self {
        self.options.spill_bytes = bytes;
        self
    }

    /// Checks the names and options. Starting a pipeline does this too.
    ///
    /// # Errors
    /// The first invalid name or option.
    pub fn check(&self) -> Result<(), String> {
        let Options { limits, tries, timeout, in_flight, in_flight_bytes, .. } = self.options;
        check_name("pipeline", &self.name)?;
        limits.check()?;
        check_count("in_flight", in_flight, IN_FLIGHT_MAX)?;
        check_positive([
            ("tries", tries > 0),
            ("timeout", !timeout.is_zero()),
            ("backoff", !self.options.backoff.is_zero()),
            ("in_flight_bytes", in_flight_bytes > 0),
        ])?;
        if self.sinks.len() > SINKS_MAX {
            return Err(format!("{} sinks exceed limit {SINKS_MAX}", self.sinks.len()));
        }
        for (at, sink) in self.sinks.iter().enumerate() {
            check_name("sink", &sink.name)?;
            if self.sinks[..at].iter().any(|other| other.name == sink.name) {
                return Err(format!("two sinks have the name {}", sink.name));
            }
            let batching = sink.batching;
            check_count("the size of a batch", batching.size, IN_FLIGHT_MAX)?;
            check_count("at_once of a sink", batching.at_once, AT_ONCE_MAX)?;
            check_positive([
                ("the bytes of a batch", batching.bytes > 0),
                ("the timeout of a sink", !batching.timeout.is_zero()),
            ])?;
        }
        Ok(())
    }
}

fn check_name(what: &str, name: &str) -> Result<(), String> {
    let is_valid = name.starts_with(|it: char| it.is_ascii_alphanumeric())
        && name.len() <= NAME_BYTES_MAX
        && name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_.".contains(&it));
    is_valid.then_some(()).ok_or_else(|| {
        format!(
            "invalid {what} name {name:.100?}: use 1 to {NAME_BYTES_MAX} letters, digits, `-`, `_` and `.`, \
             and begin with a letter or digit"
        )
    })
}

fn check_count(what: &str, count: usize, max: usize) -> Result<(), String> {
    let is_valid = (1..=max).contains(&count);
    is_valid.then_some(()).ok_or_else(|| format!("{what} must be from 1 to {max}, not {count}"))
}

fn check_positive<const N: usize>(options: [(&str, bool); N]) -> Result<(), String> {
    let zero = options.iter().find(|(_, is_positive)| !is_positive);
    zero.map_or(Ok(()), |(what, _)| Err(format!("{what} must be above 0")))
}

impl fmt::Debug for Pipeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "pipeline {}", self.name)
    }
}
