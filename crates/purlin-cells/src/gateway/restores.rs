//! Refuses other cells the data that a restore has closed. A cell's own nodes have the record of its restore.
//!
//! A global key names each part that a cell has begun to load, and each gateway learns those with the directory. So
//! a part stays closed in its copies, in a new home, and after the loss of the cell.

use std::time::Duration;

use purlin_host::Alarm;

use super::{Gateway, WITHIN, view::READ_EVERY};
use crate::{
    CellError,
    capability::backup::{GLOBAL, part_of},
    state::{
        directory::{Closed, Command},
        keys::{Read, Write},
    },
    wire::Place,
};

/// No gateway uses the global keys with an older view. See `Gateway::check_founding`.
pub(crate) const KNOWN_WITHIN: Duration = READ_EVERY.saturating_mul(4);

impl Closed {
    pub(crate) fn explain(&self) -> String {
        let (Self { cell, part, .. }, key) = (self, Self::key(&self.cell, &self.part));
        format!(
            "the cell {cell} has not finished restoring {part}: wait, or repeat or abandon its restore; if {cell} is \
             lost, `purlin cells delete --global {key}` opens the part as it is"
        )
    }
}

impl Gateway {
    pub(super) fn closed_by_restore(&self, part: &str) -> Option<String> {
        self.host.upgrade()?.restoring().refusal(|pending| pending.has(part))
    }

    /// Changes with each step of a restore in this cell.
    pub(crate) fn restore_version(&self) -> Option<u64> {
        Some(self.host.upgrade()?.restoring().version())
    }

    /// Lists the parts that other cells restore, each with the explanation.
    pub(super) fn closed_by_others(&self) -> Vec<(String, String)> {
        let view = self.view.lock();
        let others = view.closed.iter().filter(|it| it.cell != self.config.name);
        others.map(|it| (it.part.clone(), it.explain())).collect()
    }

    /// Fails if another cell restores `part`.
    fn check_open(&self, part: &str) -> Result<(), CellError> {
        let view = self.view.lock();
        let closed = view.closed.iter().find(|it| it.part == part && it.cell != self.config.name);
        closed.map_or(Ok(()), |it| Err(CellError::Unavailable(it.explain())))
    }

    /// As [`Gateway::check_open`], for `key` in `place`. The restores of all cells need Purlin's own global keys.
    pub(super) async fn check_key(&self, place: &Place, key: &str) -> Result<(), CellError> {
        match place {
            Place::Global | Place::AnyVoter if key.starts_with("purlin/") => Ok(()),
            Place::Global | Place::AnyVoter => self.check_open(GLOBAL),
            Place::Home(tenant) | Place::Copy(tenant) => {
                self.check_known(tenant).await?;
                self.check_open(&part_of(tenant))
            }
        }
    }

    /// A watch continues, and a restore reads the changes to find the newest copy.
    pub(super) async fn check_read(&self, place: &Place, read: &Read) -> Result<(), CellError> {
        match read {
            Read::Key(key) | Read::Scan(key, ..) => self.check_key(place, key).await,
            Read::Changes(_) => Ok(()),
        }
    }

    /// Fails if `tenant` has no home while another cell fills a new federation, because it may be in that backup.
    pub(super) async fn check_known(&self, tenant: &str) -> Result<(), CellError> {
        let is_known = || self.view.lock().homes.contains_key(tenant);
        if !is_known() {
            self.read_directory(WITHIN).await.ok();
        }
        match is_known() || self.closed_by_restore(&part_of(tenant)).is_some() {
            true => Ok(()),
            false => self.check_open(GLOBAL),
        }
    }

    pub(super) fn restore_alarm(&self) -> Option<Alarm> {
        Some(Alarm::warning("restore_unfinished", self.closed_by_others().pop()?.1))
    }

    /// Opens the parts that this cell's restore has completed or abandoned.
    pub(super) async fn open_restored_parts(&self) {
        let is_over = |it: &&Closed| {
            it.cell == self.config.name && self.closed_by_restore(&it.part).is_none()
        };
        let over = self.view.lock().closed.iter().filter(is_over).cloned().collect::<Vec<_>>();
        for Closed { cell, part, version } in over.into_iter().filter(|_| self.active().is_some()) {
            let write =
                Write { key: Closed::key(&cell, &part), value: None, expected: Some(version) };
            // The next read of the directory shows whether it must be repeated.
            if self.global_command(Command::Write(write), WITHIN).await.is_err() {
                break;
            }
        }
    }
}
