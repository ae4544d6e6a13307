//! The machine of the global group: the cells, the home of each tenant, and the global keys.

use std::{collections::BTreeMap, io, ops::Bound};

use minicbor::{Decode, Encode};
use purlin_consensus::{
    Effects, Machine, Meta,
    hosted::{decode_whole, encoded},
    machine::QueryReply,
    snapshot::{SnapshotError, SnapshotReader, SnapshotWriter},
};
use purlin_core::{WallTime, invariants::Violations};

use super::{
    CELLS_MAX, Epoch, TENANTS_MAX,
    keys::{Keys, POSITION_BITS, Read, Record, Write},
};
use crate::CellError;

const STANDBYS_MAX: usize = 8;
/// A copy that has missed more epochs counts all of its writes as lost.
const STARTS_MAX: usize = 64;
const PAGE_HOMES: usize = 256;
/// The most closed parts that a gateway learns. A restore closes one tenant at a time, and keeps those that fail.
const CLOSED_MAX: usize = 1_000;

/// A restore writes this global key. It upgrades the machine, and in version 2 the write calls [`Directory::raise`].
pub(crate) const RAISE_KEY: &str = "purlin/restored/numbers";
/// Epochs and the versions of global keys exceed this after that call. The version of a tenant's key has only the bits below it.
pub(crate) const RAISED_MIN: u64 = 1 << (u64::BITS - POSITION_BITS);

/// The start of the global keys that record which tenants each cell's latest backup has. Only a scan with this prefix lists them.
pub(crate) const COVERAGE_PREFIX: &str = "purlin/backed-up/";

/// A part of a backup that a cell has begun to load. It is the global key [`Closed::key`], with an empty value.
#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct Closed {
    #[n(0)]
    pub(crate) cell: String,
    #[n(1)]
    pub(crate) part: String,
    /// The version of the key.
    #[n(2)]
    pub(crate) version: u64,
}

impl Closed {
    pub(crate) const PREFIX: &str = "purlin/closed/";

    pub(crate) fn key(cell: &str, part: &str) -> String {
        format!("{}{cell}/{part}", Self::PREFIX)
    }

    pub(crate) fn scan() -> Read {
        Read::Scan(Self::PREFIX.to_owned(), String::new(), CLOSED_MAX)
    }

    /// Returns the first key of each part. Two cells that both counted would block each other.
    pub(crate) fn first_of_each(records: &[Record]) -> Vec<Self> {
        let mut all = Vec::from_iter(records.iter().filter_map(Self::of));
        all.sort_by(|a, b| (&a.part, a.version).cmp(&(&b.part, b.version)));
        all.dedup_by(|later, first| later.part == first.part);
        all
    }

    fn of(record: &Record) -> Option<Self> {
        let (cell, part) = record.key.strip_prefix(Self::PREFIX)?.split_once('/')?;
        Some(Self { cell: cell.to_owned(), part: part.to_owned(), version: record.version() })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) struct CellRecord {
    /// Distinguishes two clusters that use one name.
    #[n(0)]
    pub(crate) id: u64,
    #[n(1)]
    pub(crate) region: String,
}

/// Where a tenant lives.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Assignment {
    #[n(0)]
    pub(crate) cell: String,
    #[n(1)]
    pub(crate) standbys: Vec<String>,
    #[n(2)]
    pub(crate) lease_ms: u64,
    /// The target of a change, and its phase.
    #[n(3)]
    pub(crate) change: Option<(String, Phase)>,
    /// The latest epochs, in order. Never empty.
    #[n(4)]
    pub(crate) starts: Vec<Start>,
    /// Earlier epochs belong to a removed tenant of this name.
    #[n(5)]
    pub(crate) first_epoch: Epoch,
    /// The directory's version at the last change.
    #[n(6)]
    pub(crate) version: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub(crate) enum Phase {
    /// The home serves, and the target fetches its data.
    #[n(0)]
    CatchUp,
    /// The home closes its copy, and the target fetches the rest. A home that is its own target resumes.
    #[n(1)]
    Handover,
    /// As `Handover`, but the lease is revoked, and the target waits for the rest only until it has expired.
    #[n(2)]
    Failover,
    /// The home closes its copy, and then the tenant ends.
    #[n(3)]
    Removal,
}

/// The beginning of an epoch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Start {
    #[n(0)]
    pub(crate) epoch: Epoch,
    /// The head of the new home's copy.
    #[n(1)]
    pub(crate) position: u64,
    /// The position up to which that copy equals the previous epoch. Later writes of that epoch are lost.
    #[n(2)]
    pub(crate) shared: u64,
    /// Whether the epoch began without the closed copy of the previous home.
    #[n(3)]
    pub(crate) is_forced: bool,
}

impl Assignment {
    pub(crate) fn start(&self) -> Start {
        self.starts.last().copied().unwrap_or_default()
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.start().epoch
    }

    /// Whether `epoch` belongs to a removed tenant of this name.
    pub(crate) fn is_of_removed(&self, epoch: Epoch) -> bool {
        epoch != Epoch::NONE && epoch < self.first_epoch
    }

    pub(crate) fn phase(&self) -> Option<Phase> {
        self.change.as_ref().map(|(_, phase)| *phase)
    }

    pub(crate) fn has_copy_in(&self, cell: &str) -> bool {
        self.cell == cell || self.standbys.iter().any(|it| it == cell)
    }

    /// The position up to which a copy of `epoch` is valid in the current epoch.
    pub(crate) fn shared_with(&self, epoch: Epoch) -> u64 {
        if self.starts.first().is_some_and(|first| first.epoch > epoch.next()) {
            return 0;
        }
        let later = self.starts.iter().filter(|start| start.epoch > epoch);
        later.map(|start| start.shared).min().unwrap_or(u64::MAX)
    }
}

#[derive(Debug, Clone, Encode, Decode)]
pub(crate) enum Command {
    #[n(0)]
    Register(#[n(0)] String, #[n(1)] CellRecord),
    #[n(1)]
    Forget(#[n(0)] String),
    #[n(2)]
    Write(#[n(0)] Write),
    #[n(3)]
    Tenant(#[n(0)] String, #[n(1)] Change),
    /// Records the group's voters, for the gateways that are not among them.
    #[n(4)]
    Voters(#[n(0)] Vec<String>),
}

/// A change of one tenant's assignment. Operators make the first four, and cells report the others.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) enum Change {
    /// Creates the tenant, or begins or cancels a handover.
    #[n(0)]
    Home {
        #[n(0)]
        cell: String,
        /// Only a new tenant takes these and the lease.
        #[n(1)]
        standbys: Vec<String>,
        #[n(2)]
        lease_ms: u64,
    },
    #[n(1)]
    Standbys(#[n(0)] Vec<String>),
    /// The target, and the epoch that the operator saw.
    #[n(2)]
    Failover(#[n(0)] String, #[n(1)] Epoch),
    #[n(3)]
    Remove,
    /// The target has caught up with the assignment of this version.
    #[n(4)]
    Ready(#[n(0)] u64),
    /// The home has closed its copy, and no other cell has taken over in the assignment of this version.
    #[n(5)]
    Abort(#[n(0)] u64),
    /// The target has closed its copy, from which this epoch can start.
    #[n(6)]
    Complete(#[n(0)] String, #[n(1)] Start),
}

#[derive(Debug, Encode, Decode)]
pub(crate) enum Query {
    /// The changes after a version, for a reader that knows this number of removals.
    #[n(0)]
    Since(#[n(0)] u64, #[n(1)] u64),
    #[n(1)]
    Keys(#[n(0)] Read),
}

/// The answer to [`Query::Since`].
#[derive(Debug, Default, Encode, Decode)]
pub(crate) struct Changes {
    #[n(0)]
    pub(crate) federation: u64,
    /// If this differs from the query, the homes begin at the first.
    #[n(1)]
    pub(crate) removals: u64,
    #[n(2)]
    pub(crate) version: u64,
    #[n(3)]
    pub(crate) cells: Option<BTreeMap<String, CellRecord>>,
    #[n(4)]
    pub(crate) homes: Vec<(String, Assignment)>,
    #[n(5)]
    pub(crate) is_last: bool,
    #[n(6)]
    pub(crate) voters: Vec<String>,
    /// Release 0.1.2 lacks it.
    #[n(7)]
    pub(crate) closed: Option<Vec<Closed>>,
}

#[derive(Debug, Default)]
pub(crate) struct Directory {
    /// Distinguishes this founding of the global group from others.
    federation: u64,
    version: u64,
    removals: u64,
    /// The last epoch of any removed tenant. A new tenant begins above it.
    epoch_floor: Epoch,
    cells: BTreeMap<String, CellRecord>,
    voters: Vec<String>,
    pub(super) homes: BTreeMap<String, Assignment>,
    by_version: BTreeMap<u64, String>,
    keys: Keys,
}

impl Directory {
    /// Returns the version of a written key, or else the directory's.
    pub(super) fn run(&mut self, command: Command) -> Result<u64, CellError> {
        match command {
            Command::Write(write) => return self.keys.write(write, Epoch::NONE, usize::MAX),
            Command::Register(name, record) => self.register(name, record)?,
            Command::Forget(name) => self.forget(&name)?,
            Command::Voters(voters) => self.voters = voters,
            Command::Tenant(tenant, change) => {
                let home = self.changed(&tenant, change)?;
                self.store(tenant, home);
            }
        }
        self.version += 1;
        Ok(self.version)
    }

    /// Lets the epochs of new tenants and the versions of global keys continue from the time, once.
    fn raise(&mut self, now: WallTime) {
        if self.keys.head < RAISED_MIN || self.epoch_floor.0 < RAISED_MIN {
            // The low bits differ from those of a federation that was never restored. All numbers stay below 2⁵³.
            let (period, within) = (now.as_millis() / 8_000, now.as_millis() % 8_000);
            let floor = (period + 1) * RAISED_MIN + 1_024 + within / 2;
            self.epoch_floor = self.epoch_floor.max(Epoch(floor));
            self.keys.head = self.keys.head.max(floor);
        }
    }

    fn register(&mut self, name: String, record: CellRecord) -> Result<(), CellError> {
        match self.cells.get(&name) {
            Some(known) if known.id != record.id => return Err(name_taken(&name)),
            Some(_) => {}
            None => CellError::check_size("the number of cells", self.cells.len() + 1, CELLS_MAX)?,
        }
        self.cells.insert(name, record);
        Ok(())
    }

    fn forget(&mut self, cell: &str) -> Result<(), CellError> {
        self.check_cell(cell)?;
        // A lost home cannot confirm a removal.
        let removed = self
            .homes
            .iter()
            .filter(|(_, it)| it.cell == cell && it.phase() == Some(Phase::Removal));
        for tenant in removed.map(|(tenant, _)| tenant.clone()).collect::<Vec<_>>() {
            self.store(tenant, None);
            self.version += 1;
        }
        let is_target = |home: &Assignment| home.change.as_ref().is_some_and(|(to, _)| to == cell);
        if let Some((tenant, _)) =
            self.homes.iter().find(|(_, it)| it.cell == cell || is_target(it))
        {
            return Err(CellError::Invalid(format!(
                "{cell} is the home of {tenant}: run `purlin cells failover --cell {cell}` first, and \
                 `purlin cells remove` for a tenant without a standby"
            )));
        }
        let affected = self.homes.iter().filter(|(_, home)| home.has_copy_in(cell));
        for (tenant, mut home) in affected.map(|(a, b)| (a.clone(), b.clone())).collect::<Vec<_>>()
        {
            home.standbys.retain(|it| it != cell);
            self.store(tenant, Some(home));
            self.version += 1;
        }
        self.cells.remove(cell);
        Ok(())
    }

    fn check_cell(&self, cell: &str) -> Result<(), CellError> {
        if self.cells.contains_key(cell) {
            return Ok(());
        }
        let known: Vec<_> = self.cells.keys().take(16).map(String::as_str).collect();
        Err(CellError::NotFound(format!("no cell is named {cell:.40?}: use {}", known.join(", "))))
    }

    /// Returns the assignment after `change`, or `None` if the tenant ends.
    fn changed(&self, tenant: &str, change: Change) -> Result<Option<Assignment>, CellError> {
        let mut home = match (self.homes.get(tenant), change) {
            (Some(home), change) => match change_home(tenant, home.clone(), change)? {
                Some(home) => home,
                None => return Ok(None),
            },
            (None, Change::Home { cell, standbys, lease_ms }) => {
                CellError::check_size("the number of tenants", self.homes.len() + 1, TENANTS_MAX)?;
                let first_epoch = self.epoch_floor.next();
                let starts = vec![Start { epoch: first_epoch, ..Start::default() }];
                Assignment {
                    cell,
                    standbys,
                    lease_ms,
                    change: None,
                    starts,
                    first_epoch,
                    version: 0,
                }
            }
            (None, _) => return Err(CellError::no_tenant(tenant)),
        };
        home.standbys.extend(home.change.iter().map(|(to, _)| to.clone()));
        home.standbys.sort();
        home.standbys.dedup();
        home.standbys.retain(|it| *it != home.cell);
        CellError::check_size("the number of standbys", home.standbys.len(), STANDBYS_MAX)?;
        home.standbys.iter().chain([&home.cell]).try_for_each(|cell| self.check_cell(cell))?;
        Ok(Some(home))
    }

    fn store(&mut self, tenant: String, home: Option<Assignment>) {
        let previous = self.homes.remove(&tenant);
        previous.iter().for_each(|it| drop(self.by_version.remove(&it.version)));
        if let Some(home) = home {
            self.insert(tenant, Assignment { version: self.version + 1, ..home });
        } else {
            self.epoch_floor = self.epoch_floor.max(previous.map_or(Epoch::NONE, |it| it.epoch()));
            self.removals += 1;
        }
    }

    fn insert(&mut self, tenant: String, home: Assignment) {
        self.by_version.insert(home.version, tenant.clone());
        self.homes.insert(tenant, home);
    }

    fn since(&self, version: u64, removals: u64) -> Changes {
        let after = if removals == self.removals { version } else { 0 };
        let mut later = self.by_version.range((Bound::Excluded(after), Bound::Unbounded));
        let page = later.by_ref().take(PAGE_HOMES);
        let homes: Vec<_> =
            page.map(|(_, name)| (name.clone(), self.homes[name].clone())).collect();
        let last = homes.last().filter(|_| later.next().is_some()).map(|(_, home)| home.version);
        Changes {
            federation: self.federation,
            removals: self.removals,
            version: last.unwrap_or(self.version),
            cells: (after != self.version).then(|| self.cells.clone()),
            homes,
            is_last: last.is_none(),
            voters: self.voters.clone(),
            closed: Some(self.closed()),
        }
    }

    fn closed(&self) -> Vec<Closed> {
        Closed::first_of_each(&self.keys.read(&Closed::scan()).records)
    }
}

pub(crate) fn name_taken(cell: &str) -> CellError {
    CellError::Invalid(format!(
        "another cluster is the cell {cell}: choose another cells.name, or run `purlin cells forget \
         {cell}` in another cell if that cluster is lost"
    ))
}

fn change_home(
    tenant: &str,
    mut home: Assignment,
    change: Change,
) -> Result<Option<Assignment>, CellError> {
    let (phase, epoch) = (home.phase(), home.epoch());
    let is_target = |cell: &str| home.change.as_ref().is_some_and(|(to, _)| to == cell);
    let refuse = |why: &str| Err(CellError::Invalid(format!("the tenant {tenant} {why}")));
    home.change = match (change, phase) {
        (Change::Standbys(standbys), _) => return Ok(Some(Assignment { standbys, ..home })),
        (Change::Home { cell, .. }, Some(Phase::CatchUp | Phase::Handover | Phase::Failover))
            if is_target(&cell) =>
        {
            return Ok(Some(home));
        }
        // A failover never becomes a handover, because its target may have closed an incomplete copy.
        (Change::Home { .. } | Change::Remove, Some(Phase::Failover)) => {
            return refuse("is failing over: wait, or fail it over to another cell");
        }
        (Change::Home { .. }, Some(Phase::Removal)) => return refuse("is being removed"),
        (Change::Home { cell, .. }, Some(Phase::Handover)) => Some((cell, Phase::Handover)),
        (Change::Home { cell, .. }, _) => (cell != home.cell).then_some((cell, Phase::CatchUp)),
        (Change::Failover(_, seen), _) if seen != epoch => return refuse("has moved meanwhile"),
        (Change::Failover(to, _), _) if !home.has_copy_in(&to) => {
            return refuse(&format!("has no copy in {to:.40}"));
        }
        (Change::Failover(to, _), _) => Some((to, Phase::Failover)),
        (Change::Remove, _) => Some((home.cell.clone(), Phase::Removal)),
        (Change::Ready(version), Some(Phase::CatchUp)) if version == home.version => {
            home.change.take().map(|(to, _)| (to, Phase::Handover))
        }
        (Change::Abort(version), None | Some(Phase::CatchUp | Phase::Handover))
            if version == home.version =>
        {
            Some((home.cell.clone(), Phase::Handover))
        }
        (
            Change::Complete(cell, start),
            Some(Phase::Handover | Phase::Failover | Phase::Removal),
        ) if is_target(&cell) && start.epoch == epoch.next() => {
            if phase == Some(Phase::Removal) {
                return Ok(None);
            }
            home.standbys.push(std::mem::replace(&mut home.cell, cell));
            home.starts.push(start);
            home.starts.drain(..home.starts.len().saturating_sub(STARTS_MAX));
            None
        }
        (Change::Ready(_) | Change::Abort(_) | Change::Complete(..), _) => {
            return refuse("has changed since the report");
        }
    };
    Ok(Some(home))
}

impl Machine for Directory {
    const NAME: &'static str = "cells-directory";
    const VERSION: u32 = 2;
    const COMPARES_STATE: bool = true;
    const STRICT_COMMANDS: bool = false;
    type Command = Command;
    type Reply = Result<u64, CellError>;

    fn apply(&mut self, meta: &Meta, command: Command, _: &mut Effects) -> Self::Reply {
        if let (0, Command::Register(_, cell)) = (self.federation, &command) {
            self.federation = (cell.id ^ meta.wall.as_millis()).max(1);
        }
        if meta.version >= 2 && matches!(&command, Command::Write(it) if it.key == RAISE_KEY) {
            self.raise(meta.wall);
        }
        self.run(command)
    }

    fn wants_upgrade(&self) -> bool {
        !self.keys.read(&Read::Key(RAISE_KEY.to_owned())).records.is_empty()
    }

    fn query(&self, query: &[u8]) -> Option<QueryReply> {
        let answer = match decode_whole(query).ok()? {
            Query::Since(version, removals) => encoded(&self.since(version, removals)),
            Query::Keys(read) => {
                let batch = self.keys.read_without(&read, Some(COVERAGE_PREFIX));
                encoded(&batch.in_history(self.federation, Epoch::NONE))
            }
        };
        Some(QueryReply { answer, is_news: true })
    }

    fn find_violations(&self, found: &mut Violations) {
        for (tenant, home) in &self.homes {
            let mut require = |holds, violation: &str| {
                found.require(holds, format_args!("the tenant {tenant} {violation}: {home:?}"));
            };
            let is_known = |cell| self.cells.contains_key(cell);
            require(home.standbys.iter().chain([&home.cell]).all(is_known), "has an unknown cell");
            require(!home.standbys.contains(&home.cell), "has its home as a standby");
            let target = home.change.as_ref().map(|(to, _)| to);
            require(target.is_none_or(|to| home.has_copy_in(to)), "moves to a cell without a copy");
            let is_next = |one: &Start, next: &Start| next.epoch == one.epoch.next();
            require(home.starts.is_sorted_by(is_next), "skips or repeats an epoch");
            require(home.epoch() >= home.first_epoch, "is in an epoch of a removed tenant");
            require(self.by_version.get(&home.version) == Some(tenant), "is not among the changes");
            require(home.version <= self.version, "is newer than the directory");
        }
        found.compare("the number of changed tenants", self.by_version.len(), self.homes.len());
        self.keys.find_violations(found);
    }

    fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> io::Result<()> {
        into.record(&(self.federation, self.version, self.removals, self.epoch_floor))?;
        into.record(&(self.cells.clone(), self.voters.clone()))?;
        into.many(self.homes.iter().map(|(tenant, home)| (tenant.clone(), home.clone())))?;
        self.keys.snapshot(into)
    }

    fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, SnapshotError> {
        let ((federation, version, removals, epoch_floor), (cells, voters)) =
            (from.record()?, from.record()?);
        let mut directory =
            Self { federation, version, removals, epoch_floor, cells, voters, ..Self::default() };
        from.many(|(tenant, home)| directory.insert(tenant, home))?;
        Ok(Self { keys: Keys::restore(from)?, ..directory })
    }
}
