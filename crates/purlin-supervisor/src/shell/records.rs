//! Reads and writes the replica set on behalf of the cores.

use std::sync::{Arc, atomic::Ordering};

use purlin_core::{HlcTimestamp, NodeId};
use purlin_replica::{Cell, StateError, WriteError};

use super::{STOP_WITHIN, Service, Shell, State, wire::HAS_SPEC};
use crate::{
    core::{ChildInput, Input, Output},
    record::{self, Control, Host, Placement, PlacementState, RecordKey, Spec},
};

impl Service {
    /// Passes the replica set's current value of `key` to its supervisor.
    pub(super) fn reload(&self, key: &[u8]) {
        let Some(key) = RecordKey::from_bytes(key) else {
            self.malformed.fetch_add(1, Ordering::Relaxed);
            return;
        };
        let Ok(shell) = self.shell(key.supervisor()) else {
            self.malformed.fetch_add(1, Ordering::Relaxed);
            return;
        };
        if shell.reload(self, &key).is_err() {
            self.malformed.fetch_add(1, Ordering::Relaxed);
            tracing::debug!(?key, "cannot decode a record of another node");
        }
    }
}

impl Shell {
    /// Publishes this node's host record, which lists the kinds that it can start.
    pub(crate) fn announce(&self, service: &Service, state: &mut State) -> Result<(), StateError> {
        let since = match &state.host {
            Some(host) => host.since,
            None => service.records.now()?,
        };
        let kinds = self.kinds.read().keys().cloned().collect();
        let host = Host { since, kinds, cost: state.cost };
        let key = RecordKey::Host(Arc::clone(&self.name), service.me.clone()).to_bytes();
        service.records.put(key, record::encode(&host), None)?;
        state.host = Some(host.clone());
        self.step_locked(service, state, Input::HostChanged(&service.me, Some(host)));
        Ok(())
    }

    /// Writes a placement. If the replica has a newer one, applies that instead, because the
    /// decision was based on stale data.
    pub(super) fn write(
        &self,
        service: &Service,
        state: &mut State,
        id: &Arc<str>,
        placement: Placement,
    ) -> Vec<Output> {
        let record = RecordKey::Place(Arc::clone(&self.name), Arc::clone(id));
        let value = record::encode_placement(&placement, state.core.extras(id));
        let key = record.to_bytes();
        let mut more = Vec::new();
        state.unwritten.remove(id);
        loop {
            let cell = service.records.get(&key);
            let held = cell.as_ref().and_then(Cell::register).map(|it| it.at);
            // Overwrite a newer record if it cannot be decoded.
            if held > state.core.placement_version(id)
                && self.reload_locked(service, state, &record).is_ok()
            {
                break;
            }
            match service.records.put_if(key.clone(), value.clone(), None, held) {
                Ok(version) => {
                    if matches!(placement.state, PlacementState::Running(_))
                        && placement.node == service.me
                    {
                        state.starting.notify(id, &Ok((version, placement.clone())));
                    }
                    let now = service.clock.now();
                    let input = ChildInput::PlacementWritten(version, placement);
                    state.core.step(now, Input::Child(id, input), &mut more);
                    state.changes.notify(id, &());
                    break;
                }
                // A concurrent write arrived after the read. Retry.
                Err(StateError::Write(WriteError::Overwritten { .. })) => {}
                Err(error) => {
                    tracing::warn!(supervisor = %self.name, %id, %error, "cannot write a placement, retrying");
                    state.unwritten.insert(Arc::clone(id), placement);
                    break;
                }
            }
        }
        more
    }

    /// Retries failed placement writes, unless a later decision or record has superseded them. This
    /// includes assignments to other nodes, which only this node knows about.
    pub(super) fn retry_writes(&self, service: &Service) {
        let mut state = self.state.lock();
        for (id, placement) in std::mem::take(&mut state.unwritten) {
            if state.core.should_retry_write(&id, &placement) {
                let more = self.write(service, &mut state, &id, placement);
                self.perform(service, &mut state, more);
            } else {
                let record = RecordKey::Place(Arc::clone(&self.name), Arc::clone(&id));
                if let Err(error) = self.reload_locked(service, &mut state, &record) {
                    tracing::warn!(supervisor = %self.name, %id, %error, "cannot decode a placement");
                }
            }
            state.reply_to_starters(&id);
        }
    }

    /// Passes the replica set's current value of `key` to the core.
    pub(super) fn reload(
        &self,
        service: &Service,
        key: &RecordKey,
    ) -> Result<(), record::RecordError> {
        let mut state = self.state.lock();
        self.reload_locked(service, &mut state, key)
    }

    /// Like [`Shell::reload`], with the lock already held. Local writes take the same lock, so none
    /// can be newer than the value read.
    pub(super) fn reload_locked(
        &self,
        service: &Service,
        state: &mut State,
        key: &RecordKey,
    ) -> Result<(), record::RecordError> {
        let cell = service.records.get(&key.to_bytes());
        let written = cell.as_ref().and_then(Cell::register).map(|it| (it.at, &it.value));
        match key {
            RecordKey::Spec(_, id) => {
                let spec = match written {
                    Some((version, value)) => {
                        Some((version, Arc::new(state.reader.read_described(value)?)))
                    }
                    None => None,
                };
                self.step_locked(service, state, Input::Child(id, ChildInput::SpecChanged(spec)));
                state.changes.notify(id, &());
            }
            RecordKey::Place(_, id) => {
                let placement = match written {
                    Some((version, _)) if state.core.placement_stored(id, version) => return Ok(()),
                    Some((version, value)) => Some((version, record::decode_placement(value)?)),
                    None => None,
                };
                let input = ChildInput::PlacementChanged(placement);
                self.step_locked(service, state, Input::Child(id, input));
                state.changes.notify(id, &());
            }
            RecordKey::Host(_, node) => {
                let host = match written {
                    Some((_, value)) => Some(Host::read(value)?),
                    None => None,
                };
                let is_me = *node == service.me;
                self.step_locked(service, state, Input::HostChanged(node, host.clone()));
                if is_me && host.is_none() && state.host.is_some() {
                    // Another node considered this node departed and removed its host record.
                    self.announce(service, state).ok();
                }
            }
            RecordKey::Control(_) => {
                let control = match written {
                    Some((_, value)) => record::decode::<Control>(value)?,
                    None => Control::default(),
                };
                self.step_locked(service, state, Input::Paused(control.paused));
            }
        }
        Ok(())
    }

    pub(super) async fn check_spec(
        self: Arc<Self>,
        service: &Arc<Service>,
        id: Arc<str>,
        version: HlcTimestamp,
        requester: NodeId,
    ) {
        let request = (self.name.to_string(), id.to_string(), version);
        let is_known = if requester == service.me {
            // This node wrote the spec, and its replica no longer has it, so it was removed.
            Some(false)
        } else {
            let result = service.rpc.call(&requester.name, HAS_SPEC, &request, STOP_WITHIN).await;
            // Ignore replies from a newer incarnation, which may never have had the spec.
            result
                .ok()
                .filter(|(responder, _)| *responder == requester)
                .map(|(_, is_known)| is_known)
        };
        self.step(service, Input::Child(&id, ChildInput::SpecChecked { version, is_known }));
    }

    pub(super) fn adopt(
        &self,
        service: &Service,
        state: &mut State,
        id: &Arc<str>,
        version: HlcTimestamp,
        spec: &Arc<Spec>,
    ) {
        let key = RecordKey::Spec(Arc::clone(&self.name), Arc::clone(id)).to_bytes();
        let cell = service.records.get(&key);
        let held = cell.as_ref().and_then(Cell::register).map(|it| it.at);
        if held >= Some(version) {
            return;
        }
        match service.records.put_if(key, spec.to_bytes(), None, held) {
            Ok(version) => {
                let spec = Some((version, Arc::clone(spec)));
                self.step_locked(service, state, Input::Child(id, ChildInput::SpecChanged(spec)));
            }
            // A concurrent write arrives as a change. Any other failure is retried by the timer.
            Err(error) => tracing::debug!(%id, %error, "cannot write a spec"),
        }
    }
}
