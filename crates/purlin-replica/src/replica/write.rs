//! Writes of registers, counters, sets and maps.

use std::{sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use purlin_core::{HlcTimestamp, WallTime};

use super::{ReplicaSet, error::StateError, watchers::Origin};
use crate::{
    cell::{Kind, StampedValue},
    slot::Slot,
    store::{Store, WriteEffect, WriteError},
};

impl ReplicaSet {
    /// Makes the set refuse writes while `host` restores `part`.
    #[doc(hidden)]
    pub fn close_during_restores(&self, host: &purlin_host::Host, part: &'static str) {
        self.inner.restoring.get_or_init(|| (host.restoring().clone(), part));
    }

    /// Writes a register, which expires after `ttl` if one is given. Returns the version written.
    ///
    /// # Errors
    /// [`StateError`]; nothing was changed.
    pub fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Option<Duration>,
    ) -> Result<HlcTimestamp, StateError> {
        let written = self.stamp(value.into(), ttl)?;
        let at = written.at;
        self.write(key.into(), |store, slot| store.put_lazy(slot, written).map(Some))?;
        Ok(at)
    }

    /// Writes a register if its version here is still `expected`; `None` expects no value.
    ///
    /// # Errors
    /// [`WriteError::Overwritten`] inside [`StateError`] if the version differs. Writes on two
    /// sides of a partition may both succeed, in which case the later one wins.
    pub fn put_if(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Option<Duration>,
        expected: Option<HlcTimestamp>,
    ) -> Result<HlcTimestamp, StateError> {
        let written = self.stamp(value.into(), ttl)?;
        let at = written.at;
        let put = |store: &mut Store, slot| store.put_lazy_if(slot, written, expected).map(Some);
        self.write(key.into(), put)?;
        Ok(at)
    }

    /// Writes a register that keeps concurrent values.
    ///
    /// # Errors
    /// [`StateError`]; nothing was changed.
    pub fn set_value(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<(), StateError> {
        let value = value.into();
        self.write(key.into(), |store, slot| store.set_value(slot, value).map(Some)).map(drop)
    }

    /// Adds to a counter and returns its value on this replica.
    ///
    /// # Errors
    /// [`StateError`]; nothing was changed.
    pub fn add(&self, key: impl Into<Bytes>, by: i64) -> Result<i128, StateError> {
        let key = key.into();
        self.write(key.clone(), |store, slot| store.add(slot, by).map(Some))?;
        Ok(self.get(&key).map_or(0, |cell| cell.count()))
    }

    /// Adds an element to a set.
    ///
    /// # Errors
    /// [`StateError`]; nothing was changed.
    pub fn insert(
        &self,
        key: impl Into<Bytes>,
        element: impl Into<Bytes>,
    ) -> Result<(), StateError> {
        let element = element.into();
        self.write(key.into(), |store, slot| store.insert(slot, element).map(Some)).map(drop)
    }

    /// Removes an element from a set. Returns `false` if this replica did not have the element.
    ///
    /// # Errors
    /// [`StateError`]; nothing was changed.
    pub fn remove_element(
        &self,
        key: impl Into<Bytes>,
        element: &Bytes,
    ) -> Result<bool, StateError> {
        self.write(key.into(), |store, slot| Ok(store.remove_element(&slot, element)))
    }

    /// Writes a field of a map. Returns the version written.
    ///
    /// # Errors
    /// [`StateError`]; nothing was changed.
    pub fn put_field(
        &self,
        key: impl Into<Bytes>,
        field: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<HlcTimestamp, StateError> {
        let (field, written) = (field.into(), self.stamp(value.into(), None)?);
        let at = written.at;
        self.write(key.into(), |store, slot| store.put_field(slot, field, written).map(Some))?;
        Ok(at)
    }

    /// Removes a field from a map. Returns `false` if this replica did not have the field.
    ///
    /// # Errors
    /// [`StateError`]; nothing was changed.
    pub fn remove_field(&self, key: impl Into<Bytes>, field: &Bytes) -> Result<bool, StateError> {
        self.write(key.into(), |store, slot| Ok(store.remove_field(&slot, field)))
    }

    /// Removes all values that this replica has observed under `key`. Returns `false` if there are
    /// none.
    ///
    /// # Errors
    /// [`StateError`]; nothing was changed.
    pub fn remove(&self, key: impl Into<Bytes>) -> Result<bool, StateError> {
        self.write(key.into(), |store, slot| Ok(store.remove(&slot)))
    }

    /// Removes the observed value of one kind under `key`. Returns `false` if there is none. If the
    /// key holds two kinds after a heal, the other kind remains.
    ///
    /// # Errors
    /// [`WriteError::WrongKind`] inside [`StateError`] when the key holds only another kind.
    pub fn remove_kind(&self, key: impl Into<Bytes>, kind: Kind) -> Result<bool, StateError> {
        self.write(key.into(), |store, slot| store.remove_kind(&slot, kind))
    }

    /// Removes a register if its version here is still `expected`.
    ///
    /// # Errors
    /// [`WriteError::Overwritten`] inside [`StateError`] if the version differs. Nothing was
    /// changed.
    pub fn remove_if(
        &self,
        key: impl Into<Bytes>,
        expected: HlcTimestamp,
    ) -> Result<bool, StateError> {
        let now = self.inner.clock.wall();
        self.write(key.into(), |store, slot| store.remove_if(&slot, expected, now))
    }

    pub(crate) fn stamp(
        &self,
        value: Bytes,
        ttl: Option<Duration>,
    ) -> Result<StampedValue, StateError> {
        // Check this first, because the clock also starts failing soon after the node stops.
        if self.inner.shutdown.refuses.load(Ordering::Relaxed) {
            return Err(StateError::Leaving);
        }
        let at = self.now()?;
        let expires = ttl.map(|ttl| {
            let ttl = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
            WallTime::from_millis(at.millis().as_millis().saturating_add(ttl))
        });
        Ok(StampedValue { at, expires, value })
    }

    pub(crate) fn write<M: Into<WriteEffect>>(
        &self,
        key: Bytes,
        change: impl FnOnce(&mut Store, Slot) -> Result<Option<M>, WriteError>,
    ) -> Result<bool, StateError> {
        let inner = &*self.inner;
        if let Some((restoring, part)) = inner.restoring.get()
            && let Some(why) = restoring.refusal(|pending| pending.has(part))
        {
            return Err(StateError::Restoring(why));
        }
        let mut out = Vec::new();
        let mut sync = inner.sync.lock();
        if inner.shutdown.refuses.load(Ordering::Relaxed) {
            return Err(StateError::Leaving);
        }
        let slot = sync.store().slot(&key)?;
        let keys = sync.store().len();
        if keys >= inner.config.keys_max && sync.store().get(&slot).is_none() {
            return Err(StateError::Full { keys, max: inner.config.keys_max });
        }
        let first_expiry = sync.first_expiry();
        let done =
            sync.write(inner.clock.now(), &slot, |store| change(store, slot.clone()), &mut out)?;
        if done {
            inner.publish(&sync, &slot, &Origin::Here);
        }
        inner.apply_outputs(&sync, out);
        // Only a pending send or a new earliest expiry can move the next deadline forward.
        if sync.has_neighbours() || sync.first_expiry() != first_expiry {
            inner.reschedule_timer(&sync);
        }
        Ok(done)
    }
}
