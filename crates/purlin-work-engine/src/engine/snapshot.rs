//! The stored form of the engine.
//!
//! A snapshot is the format number, followed by items that each consist of a tag and a value, all
//! in CBOR. Records end at item boundaries. An item refers only to earlier items.

use std::io;

use minicbor::{
    Decoder, Encode,
    bytes::{ByteArray, ByteSlice},
};

use super::{Engine, index::Update, record::Job};
use crate::cbor::encode;

const FORMAT: u32 = 1;
/// A record ends after the item that reaches this size.
const RECORD_BYTES: usize = 256 * 1024;

const END: u8 = 0;
const HEADER: u8 = 1;
const QUEUE: u8 = 2;
const KIND: u8 = 3;
const RUNNER: u8 = 4;
const TENANT: u8 = 5;
const JOB: u8 = 6;
const WAITER: u8 = 7;
const NOTIFYING: u8 = 8;
const CRON: u8 = 9;
const OUTBOX: u8 = 10;
const REQUEST: u8 = 11;
const EVENT: u8 = 12;

impl Engine {
    /// Passes the whole state to `write`, as records of about 256 KiB for [`Restore`].
    ///
    /// # Errors
    /// The first error of `write`.
    pub fn snapshot(&self, write: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let mut out = Writer { record: Vec::new(), write };
        encode(&FORMAT, &mut out.record);
        out.items(HEADER, [&self.header])?;
        out.items(
            QUEUE,
            (0..=u16::MAX).map(|queue| self.queue_names.name(queue)).zip(&self.queues),
        )?;
        out.items(KIND, (0..=u16::MAX).map(|kind| self.kind_names.name(kind)).zip(&self.kinds))?;
        out.items(RUNNER, &self.runners)?;
        out.items(TENANT, &self.tenants.all)?;
        out.items(JOB, self.jobs.values())?;
        out.items(WAITER, &self.waiters)?;
        out.items(NOTIFYING, &self.notifying)?;
        out.items(CRON, &self.cron)?;
        out.items(OUTBOX, &self.outboxes)?;
        out.items(
            REQUEST,
            self.requests.iter().map(|(hash, reply)| {
                (ByteArray::from(hash.to_be_bytes()), <&ByteSlice>::from(reply))
            }),
        )?;
        out.items(EVENT, &self.events)?;
        out.items(END, [self.jobs.len() as u64])?;
        (out.write)(&out.record)
    }
}

struct Writer<'a> {
    record: Vec<u8>,
    write: &'a mut dyn FnMut(&[u8]) -> io::Result<()>,
}

impl Writer<'_> {
    fn items(&mut self, tag: u8, items: impl IntoIterator<Item: Encode<()>>) -> io::Result<()> {
        for item in items {
            if self.record.len() >= RECORD_BYTES {
                (self.write)(&self.record)?;
                self.record.clear();
            }
            encode(&tag, &mut self.record);
            encode(&item, &mut self.record);
        }
        Ok(())
    }
}

/// Rebuilds an [`Engine`] from the records of [`Engine::snapshot`].
#[derive(Debug, Default)]
pub struct Restore {
    engine: Engine,
    started: bool,
    complete: bool,
}

/// A snapshot cannot be restored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// A newer release wrote the snapshot. Upgrade this node.
    #[error(
        "the job snapshot has format {0}, but this release reads format {FORMAT}: upgrade this node"
    )]
    Format(u32),
    /// Records are missing or malformed. Use another snapshot.
    #[error("the job snapshot is damaged: {0}")]
    Damaged(String),
}

impl From<minicbor::decode::Error> for RestoreError {
    fn from(error: minicbor::decode::Error) -> Self {
        Self::Damaged(error.to_string())
    }
}

impl Restore {
    /// Reads the next record.
    ///
    /// # Errors
    /// [`RestoreError`] if the record is malformed or has a newer format.
    pub fn push(&mut self, record: &[u8]) -> Result<(), RestoreError> {
        let mut decoder = Decoder::new(record);
        if !self.started {
            match decoder.u32()? {
                FORMAT => self.started = true,
                other => return Err(RestoreError::Format(other)),
            }
        }
        while decoder.position() < record.len() {
            ensure(!self.complete, "data follows its end")?;
            self.read_item(&mut decoder)?;
        }
        Ok(())
    }

    /// Returns whether the last record has been read.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.complete
    }

    /// Returns the restored engine.
    ///
    /// # Errors
    /// [`RestoreError::Damaged`] if records are missing.
    pub fn finish(self) -> Result<Engine, RestoreError> {
        ensure(self.complete, "it ends early")?;
        let mut engine = self.engine;
        let events = engine.events.iter().map(|event| (event.kind, event.queue));
        events
            .chain(engine.tenants.kinds_and_queues())
            .try_for_each(|(kind, queue)| check_names(&engine, kind, queue))?;
        engine.refresh_all_tenants();
        Ok(engine)
    }

    fn read_item(&mut self, decoder: &mut Decoder<'_>) -> Result<(), RestoreError> {
        let engine = &mut self.engine;
        let number = |count: usize| {
            u16::try_from(count).map_err(|error| RestoreError::Damaged(error.to_string()))
        };
        match decoder.u8()? {
            HEADER => engine.header = decoder.decode()?,
            QUEUE => {
                let (name, queue) = decoder.decode()?;
                engine.queue_names.set(number(engine.queues.len())?, name);
                engine.queues.push(queue);
            }
            KIND => {
                let (name, kind) = decoder.decode()?;
                engine.kind_names.set(number(engine.kinds.len())?, name);
                engine.kinds.push(kind);
            }
            RUNNER => engine.runners.push(decoder.decode()?),
            TENANT => {
                let (key, tenant): ((u16, String), _) = decoder.decode()?;
                ensure(usize::from(key.0) < engine.queues.len(), "a tenant has no queue")?;
                engine.tenants.all.insert(key, tenant);
            }
            JOB => {
                let job: Box<Job> = decoder.decode()?;
                check_names(engine, job.kind, job.queue)?;
                engine.update_indexes(&job, Update::Add);
                ensure(engine.jobs.insert(job.id, job).is_none(), "a job occurs twice")?;
            }
            WAITER => _ = engine.waiters.insert(decoder.decode()?),
            NOTIFYING => _ = engine.notifying.insert(decoder.decode()?),
            CRON => engine.cron.push(decoder.decode()?),
            OUTBOX => engine.outboxes.push(decoder.decode()?),
            REQUEST => {
                let (hash, reply): (ByteArray<16>, &ByteSlice) = decoder.decode()?;
                engine.requests.insert(u128::from_be_bytes(*hash), (**reply).into());
            }
            EVENT => engine.events.push_back(decoder.decode()?),
            END => {
                ensure(decoder.u64()? == engine.jobs.len() as u64, "jobs are missing")?;
                self.complete = true;
            }
            tag => return Err(RestoreError::Damaged(format!("unknown item {tag}"))),
        }
        Ok(())
    }
}

fn check_names(engine: &Engine, kind: u16, queue: u16) -> Result<(), RestoreError> {
    let known = usize::from(kind) < engine.kinds.len() && usize::from(queue) < engine.queues.len();
    ensure(known, "an item has an unknown kind or queue")
}

fn ensure(condition: bool, damage: &str) -> Result<(), RestoreError> {
    if condition { Ok(()) } else { Err(RestoreError::Damaged(damage.into())) }
}
