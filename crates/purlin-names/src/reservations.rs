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
pub(crate) struct Reservations(Arc<Mutex<BTreeMap<Name, Slot>>>);

/// Scope and key.
pub(crate) type Name = (Arc<str>, Arc<str>);

/// The local state of one leased name.
struct Slot {
    /// The holding process, or `None` while the lease is being acquired or released.
    holder: Option<ProcessId>,
    /// Set to `true` to request a release.
    stop: watch::Sender<bool>,
}

/// Prevents other local callers from requesting a name, until dropped.
pub(crate) struct Reservation {
    all: Weak<Mutex<BTreeMap<Name, Slot>>>,
    pub(crate) name: Name,
}

impl Reservations {
    /// Reserves `name`, or returns `None` if it is already reserved.
    pub(crate) fn reserve(&self, name: Name) -> Option<Reservation> {
        let mut all = self.0.lock();
        if all.contains_key(&name) {
            return None;
        }
        all.insert(name.clone(), Slot { holder: None, stop: watch::Sender::new(false) });
        Some(Reservation { all: Arc::downgrade(&self.0), name })
    }

    /// Requests the release of `name`, if a process holds it. The receiver closes after the release.
    pub(crate) fn request_release(&self, name: &Name) -> Option<watch::Receiver<bool>> {
        let all = self.0.lock();
        let slot = all.get(name).filter(|slot| slot.holder.is_some())?;
        slot.stop.send_replace(true);
        Some(slot.stop.subscribe())
    }
}

impl Reservation {
    /// Sets or clears the holder. Returns a receiver for release requests.
    pub(crate) fn set_holder(&self, holder: Option<ProcessId>) -> Option<watch::Receiver<bool>> {
        let all = self.all.upgrade()?;
        let mut slot = all.lock();
        let slot = slot.get_mut(&self.name)?;
        slot.holder = holder;
        Some(slot.stop.subscribe())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some(all) = self.all.upgrade() {
            all.lock().remove(&self.name);
        }
    }
}
