//! Reads and writes the replica set on behalf of the cores.

use std::sync::{Arc, atomic::Ordering};

use purlin_core::{HlcTimestamp, NodeId};
use purlin_replica::{Cell, StateError, WriteError};

use super::{Hub, Room, STOP_WITHIN, State, wire::KNOWS};
use crate::{
    core::Output,
    record::{self, Control, Host, Place, PlaceState, RecordKey, Spec},
};

impl Hub {
    /// Passes the replica set's current value of `key` to its supervisor.
    pub(super) fn hear(&self, key: &[u8]) {
        let Some(key) = RecordKey::from_bytes(key) else {
            self.malformed.fetch_add(1, Ordering::Relaxed);
            return;
        };
        let Ok(room) = self.room(key.supervisor()) else {
            self.malformed.fetch_add(1, Ordering::Relaxed);
            return;
        };
        if room.hear(self, &key).is_err() {
            self.malformed.fetch_add(1, Ordering::Relaxed);
            tracing::debug!(?key, "cannot decode a record of another node");
        }
    }
}

impl Room {
    /// Publishes this node's host record, which lists the kinds that it can start.
    pub(crate) fn announce(&self, hub: &Hub, state: &mut State) -> Result<(), StateError> {
        let since = match &state.host {
            Some(host) => host.since,
            None => hub.records.now()?,
        };
        let kinds = self.kinds.read().keys().cloned().collect();
        let host = Host { since, kinds, cost: state.cost };
        let key = RecordKey::Host(Arc::clone(&self.name), hub.me.clone()).to_bytes();
        hub.records.put(key, record::encode(&host), None)?;
        state.host = Some(host.clone());
        self.step_in(hub, state, |core, now, out| {
            core.host_changed(now, &hub.me, Some(host));
            core.woke(now, out);
        });
        Ok(())
    }

    /// Writes a placement. If the replica has a newer one, applies that instead, because the
    /// decision was based on stale data.
    pub(super) fn write(
        &self,
        hub: &Hub,
        state: &mut State,
        id: &Arc<str>,
        place: Place,
    ) -> Vec<Output> {
        let record = RecordKey::Place(Arc::clone(&self.name), Arc::clone(id));
        let value = record::encode_place(&place, state.core.outlook(id));
        let key = record.to_bytes();
        let mut more = Vec::new();
        state.owed.remove(id);
        loop {
            let cell = hub.records.get(&key);
            let held = cell.as_ref().and_then(Cell::register).map(|it| it.at);
            // Overwrite a newer record if it cannot be decoded.
            if held > state.core.place_version(id) && self.hear_in(hub, state, &record).is_ok() {
                break;
            }
            match hub.records.put_if(key.clone(), value.clone(), None, held) {
                Ok(version) => {
                    if matches!(place.state, PlaceState::Running(_)) && place.node == hub.me {
                        state.starting.tell(id, &Ok((version, place.clone())));
                    }
                    let now = hub.clock.now();
                    state.core.place_written(now, id, version, place, &mut more);
                    state.elsewhere.tell(id, &());
                    break;
                }
                // A concurrent write arrived after the read. Retry.
                Err(StateError::Write(WriteError::Overwritten { .. })) => {}
                Err(error) => {
                    tracing::warn!(supervisor = %self.name, %id, %error, "cannot write a placement, retrying");
                    state.owed.insert(Arc::clone(id), place);
                    break;
                }
            }
        }
        more
    }

    /// Retries failed placement writes, unless a later decision or record has superseded them. This
    /// includes assignments to other nodes, which only this node knows about.
    pub(super) fn pay(&self, hub: &Hub) {
        let mut state = self.state.lock();
        for (id, place) in std::mem::take(&mut state.owed) {
            if state.core.still_decides(&id, &place) {
                let more = self.write(hub, &mut state, &id, place);
                self.carry_out(hub, &mut state, more);
            } else {
                let record = RecordKey::Place(Arc::clone(&self.name), Arc::clone(&id));
                if let Err(error) = self.hear_in(hub, &mut state, &record) {
                    tracing::warn!(supervisor = %self.name, %id, %error, "cannot decode a placement");
                }
            }
            state.settle_starting(&id);
        }
    }

    /// Passes the replica set's current value of `key` to the core.
    pub(super) fn hear(&self, hub: &Hub, key: &RecordKey) -> Result<(), record::RecordError> {
        let mut state = self.state.lock();
        self.hear_in(hub, &mut state, key)
    }

    /// Like [`Room::hear`], with the lock already held. Local writes take the same lock, so none
    /// can be newer than the value read.
    pub(super) fn hear_in(
        &self,
        hub: &Hub,
        state: &mut State,
        key: &RecordKey,
    ) -> Result<(), record::RecordError> {
        let cell = hub.records.get(&key.to_bytes());
        let written = cell.as_ref().and_then(Cell::register).map(|it| (it.at, &it.value));
        match key {
            RecordKey::Spec(_, id) => {
                let spec = match written {
                    Some((version, value)) => Some((version, Arc::new(state.reader.read(value)?))),
                    None => None,
                };
                self.step_in(hub, state, |core, now, out| {
                    core.spec_changed(now, id, spec, out);
                });
                state.elsewhere.tell(id, &());
            }
            RecordKey::Place(_, id) => {
                let place = match written {
                    Some((version, _)) if state.core.place_held(id, version) => return Ok(()),
                    Some((version, value)) => Some((version, record::decode_place(value)?)),
                    None => None,
                };
                self.step_in(hub, state, |core, now, out| {
                    core.place_read(now, id, place, out);
                });
                state.elsewhere.tell(id, &());
            }
            RecordKey::Host(_, node) => {
                let host = match written {
                    Some((_, value)) => Some(Host::read(value)?),
                    None => None,
                };
                let is_me = *node == hub.me;
                self.step_in(hub, state, |core, now, out| {
                    core.host_changed(now, node, host.clone());
                    core.woke(now, out);
                });
                if is_me && host.is_none() && state.host.is_some() {
                    // Another node considered this node departed and removed its host record.
                    self.announce(hub, state).ok();
                }
            }
            RecordKey::Control(_) => {
                let control = match written {
                    Some((_, value)) => record::decode::<Control>(value)?,
                    None => Control::default(),
                };
                self.step_in(hub, state, |core, now, out| {
                    core.set_paused(control.paused);
                    core.woke(now, out);
                });
            }
        }
        Ok(())
    }

    pub(super) async fn ask_about(
        self: Arc<Self>,
        hub: &Arc<Hub>,
        id: Arc<str>,
        version: HlcTimestamp,
        asker: NodeId,
    ) {
        let what = (self.name.to_string(), id.to_string(), version);
        let is_known = if asker == hub.me {
            // This node wrote the spec, and its replica no longer has it, so it was removed.
            Some(false)
        } else {
            let answer = hub.rpc.call(&asker.name, KNOWS, &what, STOP_WITHIN).await;
            // Ignore replies from a newer incarnation, which may never have had the spec.
            answer.ok().filter(|(who, _)| *who == asker).map(|(_, is_known)| is_known)
        };
        self.step(hub, |core, now, out| core.knows(now, &id, version, is_known, out));
    }

    pub(super) fn adopt(
        &self,
        hub: &Hub,
        state: &mut State,
        id: &Arc<str>,
        version: HlcTimestamp,
        spec: &Arc<Spec>,
    ) {
        let key = RecordKey::Spec(Arc::clone(&self.name), Arc::clone(id)).to_bytes();
        let cell = hub.records.get(&key);
        let held = cell.as_ref().and_then(Cell::register).map(|it| it.at);
        if held >= Some(version) {
            return;
        }
        match hub.records.put_if(key, spec.to_bytes(), None, held) {
            Ok(version) => {
                let spec = Some((version, Arc::clone(spec)));
                self.step_in(hub, state, |core, now, out| core.spec_changed(now, id, spec, out));
            }
            // A concurrent write arrives as a change. Any other failure is retried by the timer.
            Err(error) => tracing::debug!(%id, %error, "cannot write a spec"),
        }
    }
}
