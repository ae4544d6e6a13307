//! The parts of an open shared log, used by its handles and by maintenance.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use parking_lot::Mutex;

use crate::{
    disk::Disk,
    log::{Log, Recovered},
    shared::{
        config::SharedLogConfig, group::Group, health::LogState, op::GroupId, reader::Reader,
    },
};

pub(super) struct Inner {
    pub(super) log: Log,
    pub(super) reader: Reader,
    pub(super) groups: Arc<Mutex<BTreeMap<GroupId, Arc<Group>>>>,
    pub(super) config: SharedLogConfig,
    pub(super) log_state: Arc<LogState>,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: PathBuf,
    pub(super) recovered: Recovered,
}

impl Inner {
    pub(super) fn groups(&self) -> Vec<Arc<Group>> {
        self.groups.lock().values().cloned().collect()
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        for group in self.groups.lock().values() {
            group.write_pending_metadata(&self.log);
        }
    }
}
