//! A sink that records its batches.

use std::{fmt, sync::Arc};

use parking_lot::Mutex;

use super::Faults;
use crate::{Batch, BoxFuture, Description, Failure, Input, Message, Sink};

/// A sink that keeps its batches in memory. Clones share them.
#[derive(Clone, Default)]
pub struct TestSink(Arc<Shared>);

type Check = Box<dyn Fn(&Message) -> Result<(), Failure> + Send>;

#[derive(Default)]
struct Shared {
    batches: Mutex<Vec<Batch>>,
    check: Mutex<Option<Check>>,
    faults: Faults,
}

impl TestSink {
    /// Returns the faults of its writes.
    #[must_use]
    pub fn faults(&self) -> &Faults {
        &self.0.faults
    }

    /// Fails each batch with a message for which `check` fails. This replaces an earlier check.
    pub fn check(&self, check: impl Fn(&Message) -> Result<(), Failure> + Send + 'static) {
        *self.0.check.lock() = Some(Box::new(check));
    }

    /// Returns the batches that it has written, in order.
    #[must_use]
    pub fn batches(&self) -> Vec<Batch> {
        self.0.batches.lock().clone()
    }

    /// Returns the messages that it has written, in order.
    #[must_use]
    pub fn messages(&self) -> Vec<Message> {
        self.0.batches.lock().iter().flat_map(|batch| batch.iter().cloned()).collect()
    }

    /// Returns the values that it has written, in order.
    ///
    /// # Panics
    /// If a message is not a `T`.
    #[must_use]
    pub fn values<T: Input>(&self) -> Vec<T> {
        let decode = |message| T::decode(message).expect("the message must have this type");
        self.messages().iter().map(decode).collect()
    }
}

impl Sink for TestSink {
    fn describe(&self) -> Description {
        Description::new("test", "memory", "the test has the batch")
    }

    fn write(&self, batch: Batch) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            self.0.check.lock().iter().try_for_each(|check| batch.iter().try_for_each(check))?;
            self.0.faults.apply(|| self.0.batches.lock().push(batch)).await
        })
    }
}

impl fmt::Debug for TestSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "test sink with {} batches", self.0.batches.lock().len())
    }
}
