//! Applies remote writes, membership changes and timers to the store.

use bytes::Bytes;
use purlin_cluster::View;
use purlin_core::Instant;
use purlin_replica::{
    Cell,
    follower::{ChangedKey, Follower},
};

use super::{RowStore, State};
use crate::{
    directory::{Input, MemberStatus},
    row::{self, EndReason, RowKey},
    stats::increment,
};

impl Follower for RowStore {
    fn apply(&self, keys: &[ChangedKey]) {
        let mut state = self.state.lock();
        for changed in keys {
            self.reload(&mut state, &changed.key);
        }
    }

    fn begin_scan(&self) -> Vec<Bytes> {
        increment(&self.counts.compared);
        self.state.lock().directory.rows().map(|row| row.at.to_bytes().into()).collect()
    }

    fn members_changed(&self, view: &View) {
        let members =
            view.members.iter().map(|member| (member.id.clone(), MemberStatus::from(member)));
        let members = members.collect();
        self.step(&mut self.state.lock(), Input::Members(members));
    }

    fn tick(&self, _is_caught_up: bool) {
        self.handle_timers();
        // End the streams only after the last exit, so that they report every removal.
        if self.processes.is_shutting_down() && self.processes.live() == 0 {
            for events in [&self.names, &self.groups, &self.presences] {
                events.close();
            }
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        let state = self.state.lock();
        let expiry = state.expiries.first().map(|&(until, _)| until);
        [state.directory.wake_at(), expiry].into_iter().flatten().min()
    }

    fn has_retries(&self) -> bool {
        !self.state.lock().unreplicated.is_empty()
    }
}

impl RowStore {
    /// Passes the replica set's current value of `key` to the directory.
    fn reload(&self, state: &mut State, key: &[u8]) {
        let Some(at) = RowKey::from_bytes(key) else {
            increment(&self.counts.malformed);
            return;
        };
        let cell = self.rows.get(key);
        let written = cell.as_ref().and_then(Cell::register);
        if at.owner == self.me {
            // The directory already has local rows. Only a removal by another node matters.
            if written.is_none() {
                self.step(state, Input::Row(at, None));
            }
            return;
        }
        let Some(written) = written else {
            self.step(state, Input::Row(at, None));
            return;
        };
        if state.directory.version(&at).is_some_and(|version| version >= written.at) {
            return;
        }
        match row::decode(&at, written.at, &written.value) {
            Ok(value) => self.step(state, Input::Row(at, Some(value))),
            Err(error) => {
                increment(&self.counts.malformed);
                tracing::debug!(?at, %error, "cannot decode a row of another node");
            }
        }
    }

    fn handle_timers(&self) {
        let mut state = self.state.lock();
        self.step(&mut state, Input::Woke);
        let now = self.clock.now();
        while let Some(&(until, number)) = state.expiries.first()
            && until <= now
        {
            self.end(&mut state, number, EndReason::Expired);
        }
        let unreplicated = std::mem::take(&mut state.unreplicated);
        for (number, end) in unreplicated {
            self.replicate_end(&mut state, number, end);
        }
    }
}
