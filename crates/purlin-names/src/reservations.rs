//! Ensures that one local caller at a time acquires, holds or releases a leased name.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use purlin_core::watch;
use purlin_process::ProcessId;

/// The leased names that this node holds, is acquiring or is releasing.
#[derive(Default)]
pub(crate) struct OwnNames(Arc<Mutex<BTreeMap<Name, Own>>>);

/// Scope and key.
pub(crate) type Name = (Arc<str>, Arc<str>);

/// The local state of one leased name.
struct Own {
    /// The holding process, or `None` while the lease is being acquired or released.
    holder: Option<ProcessId>,
    /// Set to `true` to request a release.
    stop: watch::Sender<bool>,
}

/// Prevents other local callers from requesting a name, until dropped.
pub(crate) struct Reserved {
    all: Weak<Mutex<BTreeMap<Name, Own>>>,
    pub(crate) name: Name,
}

impl OwnNames {
    /// Reserves `name`, or returns `None` if it is already reserved.
    pub(crate) fn reserve(&self, name: Name) -> Option<Reserved> {
        let mut all = self.0.lock();
        if all.contains_key(&name) {
            return None;
        }
        all.insert(name.clone(), Own { holder: None, stop: watch::Sender::new(false) });
        Some(Reserved { all: Arc::downgrade(&self.0), name })
    }

    /// Requests the release of `name`, if a process holds it. The receiver closes after the release.
    pub(crate) fn request_release(&self, name: &Name) -> Option<watch::Receiver<bool>> {
        let all = self.0.lock();
        let own = all.get(name).filter(|own| own.holder.is_some())?;
        own.stop.send_replace(true);
        Some(own.stop.subscribe())
    }
}

impl Reserved {
    /// Sets or clears the holder. Returns a receiver for release requests.
    pub(crate) fn set_holder(&self, holder: Option<ProcessId>) -> Option<watch::Receiver<bool>> {
        let all = self.all.upgrade()?;
        let mut own = all.lock();
        let own = own.get_mut(&self.name)?;
        own.holder = holder;
        Some(own.stop.subscribe())
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        if let Some(all) = self.all.upgrade() {
            all.lock().remove(&self.name);
        }
    }
}
