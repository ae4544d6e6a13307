//! The machine of one cell's gateways: its identity, its exports and its copies of tenants.

use std::{collections::BTreeMap, io};

use minicbor::{Decode, Encode};
use purlin_consensus::{
    Effects, Machine, Meta,
    machine::QueryReply,
    snapshot::{SnapshotError, SnapshotReader, SnapshotWriter},
};
use purlin_core::invariants::Violations;

use super::{
    Epoch,
    copy::{Progress, Step, TenantCopy},
    keys::{Cursor, Read, Write},
};
use crate::{CellError, Export, wire};

const EXPORTS_MAX: usize = 64;
/// The size of all copies at which a home refuses to grow.
pub(crate) const BYTES_MAX: usize = 256 << 20;
/// The size at which a standby refuses shipments. A whole transfer needs the tenant's size again.
const STANDBY_BYTES_MAX: usize = BYTES_MAX + 2 * super::STORE_BYTES_MAX;

#[derive(Debug, Clone, Encode, Decode)]
pub(crate) enum Command {
    /// Sets the cell's id, unless it has one.
    #[n(0)]
    Found(#[n(0)] u64),
    /// Sets the federation, unless the cell has one.
    #[n(1)]
    Join(#[n(0)] u64),
    /// Declares an export. One that is paused stays paused.
    #[n(2)]
    Export(#[n(0)] Export),
    #[n(3)]
    Unexport(#[n(0)] String),
    /// Pauses or resumes one export, or all.
    #[n(4)]
    Pause(#[n(0)] Option<String>, #[n(1)] bool),
    /// A write to a tenant in an epoch.
    #[n(5)]
    Write(#[n(0)] String, #[n(1)] Epoch, #[n(2)] Write),
    /// Steps of tenants, and the version of the directory that demanded them.
    #[n(6)]
    Steps(#[n(0)] u64, #[n(1)] Vec<(String, Step)>),
    #[n(7)]
    DiscardLosses(#[n(0)] String),
}

/// What a backup asks of the state at its cut.
#[derive(Debug, Encode, Decode)]
pub(crate) enum Question {
    /// The [`Progress`] of each tenant that has keys here, by its name.
    #[n(0)]
    Copies,
    /// A batch of a tenant's keys.
    #[n(1)]
    Changes(#[n(0)] String, #[n(1)] Cursor),
}

#[derive(Debug)]
pub(crate) struct CellState {
    pub(crate) id: u64,
    pub(crate) federation: u64,
    /// The latest version of the directory that a step was based on. A former leader may have an earlier one.
    directory_version: u64,
    pub(crate) exports: BTreeMap<String, Export>,
    pub(crate) copies: BTreeMap<String, TenantCopy>,
    pub(crate) bytes: usize,
}

impl Default for CellState {
    fn default() -> Self {
        let exports = BTreeMap::from([(Export::tenants().name(), Export::tenants())]);
        Self {
            id: 0,
            federation: 0,
            directory_version: 0,
            exports,
            copies: BTreeMap::new(),
            bytes: 0,
        }
    }
}

impl CellState {
    pub(crate) fn progress(&self, tenant: &str) -> Progress {
        self.copies.get(tenant).map(|copy| copy.progress).unwrap_or_default()
    }

    /// Returns the copy of `tenant`, if this cell serves it in `epoch`.
    pub(crate) fn open(&self, tenant: &str, epoch: Epoch) -> Result<&TenantCopy, CellError> {
        let copy = self.copies.get(tenant).filter(|copy| copy.progress.is_open(epoch));
        copy.ok_or_else(|| {
            CellError::Unavailable(format!("the tenant {tenant} is changing its home"))
        })
    }

    /// Returns the version of a written key, and otherwise 0.
    pub(super) fn run(&mut self, command: Command) -> Result<u64, CellError> {
        match command {
            Command::Found(id) if self.id == 0 => self.id = id,
            Command::Join(federation) if self.federation == 0 => self.federation = federation,
            Command::Found(_) | Command::Join(_) => {}
            Command::Export(export) => self.export(export)?,
            Command::Unexport(name) if name == Export::tenants().name() => {
                return Err(CellError::Invalid(
                    "every cell exports tenants: pause it instead".into(),
                ));
            }
            Command::Unexport(name) => {
                drop(self.exports.remove(&name).ok_or_else(|| no_export(&name))?)
            }
            Command::Pause(None, is_paused) => {
                self.exports.values_mut().for_each(|export| export.is_paused = is_paused);
            }
            Command::Pause(Some(name), is_paused) => {
                self.exports.get_mut(&name).ok_or_else(|| no_export(&name))?.is_paused = is_paused;
            }
            Command::Write(tenant, epoch, write) => {
                self.open(&tenant, epoch)?;
                let free = BYTES_MAX.saturating_sub(self.bytes);
                return self.change(tenant, |copy| {
                    let written = copy.keys.write(write, epoch, free);
                    copy.progress.head = copy.keys.head;
                    written
                });
            }
            Command::Steps(version, steps) => self.steps(version, steps)?,
            Command::DiscardLosses(tenant) => {
                self.change(tenant, |it| it.discard_losses(usize::MAX))
            }
        }
        Ok(0)
    }

    fn export(&mut self, mut export: Export) -> Result<(), CellError> {
        let name = export.name();
        let others = || self.exports.iter().filter(|(other, _)| **other != name);
        if let Some((other, _)) = others().find(|(_, other)| other.overlaps(&export)) {
            return Err(CellError::Invalid(format!(
                "{name} overlaps the export {other}: remove one"
            )));
        }
        CellError::check_size("the number of exports", others().count() + 1, EXPORTS_MAX)?;
        export.is_paused |= self.exports.get(&name).is_some_and(|it| it.is_paused);
        self.exports.insert(name, export);
        Ok(())
    }

    fn steps(&mut self, version: u64, steps: Vec<(String, Step)>) -> Result<(), CellError> {
        if version < self.directory_version {
            return Err(CellError::unavailable("this gateway has a stale copy of the directory"));
        }
        self.directory_version = version;
        let mut result = Ok(());
        for (tenant, step) in steps {
            if matches!(step, Step::Receive(..)) && self.bytes > STANDBY_BYTES_MAX {
                result =
                    Err(CellError::unavailable("this cell is full: its tenants exceed 384 MiB"));
            } else {
                self.change(tenant, |copy| copy.step(step));
            }
        }
        result
    }

    fn change<T>(&mut self, tenant: String, change: impl FnOnce(&mut TenantCopy) -> T) -> T {
        let copy = self.copies.entry(tenant.clone()).or_default();
        self.bytes -= copy.bytes();
        let result = change(copy);
        self.bytes += copy.bytes();
        if !copy.has_data() && copy.losses.is_empty() {
            self.copies.remove(&tenant);
        }
        result
    }
}

fn no_export(name: &str) -> CellError {
    CellError::NotFound(format!("this cell has no export {name:.300?}: see `purlin cells ls`"))
}

impl Machine for CellState {
    const NAME: &'static str = "cell";
    const VERSION: u32 = 1;
    const COMPARES_STATE: bool = true;
    const STRICT_COMMANDS: bool = false;
    type Command = Command;
    type Reply = Result<u64, CellError>;

    fn apply(&mut self, _: &Meta, command: Command, _: &mut Effects) -> Self::Reply {
        self.run(command)
    }

    fn query(&self, query: &[u8]) -> Option<QueryReply> {
        let answer = match wire::decode(query).ok()? {
            Question::Copies => {
                let all = self.copies.iter().map(|(tenant, copy)| (tenant, copy.progress));
                wire::encode(&Vec::from_iter(all.filter(|(_, it)| it.epoch > Epoch::NONE)))
            }
            Question::Changes(tenant, cursor) => {
                wire::encode(&self.copies.get(&tenant)?.keys.read(&Read::Changes(cursor)))
            }
        };
        Some(QueryReply { answer: answer.into(), is_news: true })
    }

    fn find_violations(&self, found: &mut Violations) {
        let bytes = self.copies.values().map(TenantCopy::bytes).sum();
        found.compare("the size of the copies", self.bytes, bytes);
        self.copies.values().for_each(|copy| copy.find_violations(found));
    }

    fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> io::Result<()> {
        into.record(&(self.id, self.federation, self.directory_version))?;
        into.record(&self.exports)?;
        into.record(&self.copies.keys().cloned().collect::<Vec<_>>())?;
        self.copies.values().try_for_each(|copy| copy.snapshot(into))
    }

    fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, SnapshotError> {
        let ((id, federation, directory_version), exports) = (from.record()?, from.record()?);
        let mut state = Self { id, federation, directory_version, exports, ..Self::default() };
        for tenant in from.record::<Vec<String>>()? {
            let copy = TenantCopy::restore(from)?;
            state.bytes += copy.bytes();
            state.copies.insert(tenant, copy);
        }
        Ok(state)
    }
}
