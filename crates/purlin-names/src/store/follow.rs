//! Applies remote writes, membership changes and timers to the store.

use bytes::Bytes;
use purlin_cluster::View;
use purlin_core::Instant;
use purlin_replica::{
    Cell,
    follower::{ChangedKey, Follower},
};

use super::{Inner, State};
use crate::{
    directory::{Input, Standing},
    row::{self, End, RowKey},
    stats::increment,
};

impl Follower for Inner {
    fn apply(&self, keys: &[ChangedKey]) {
        let mut state = self.state.lock();
        for changed in keys {
            self.hear(&mut state, &changed.key);
        }
    }

    fn begin_scan(&self) -> Vec<Bytes> {
        increment(&self.counts.compared);
        self.state.lock().directory.rows().map(|row| row.at.to_bytes().into()).collect()
    }

    fn members_changed(&self, view: &View) {
        let members = view.members.iter().map(|member| (member.id.clone(), Standing::from(member)));
        let members = members.collect();
        self.step(&mut self.state.lock(), Input::Members(members));
    }

    fn tick(&self, _is_caught_up: bool) {
        self.woke();
        // End the streams only after the last exit, so that they report every removal.
        if self.processes.is_shutting_down() && self.processes.live() == 0 {
            for events in [&self.names, &self.groups, &self.presences] {
                events.close();
            }
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        let state = self.state.lock();
        let expiry = state.ends.first().map(|&(until, _)| until);
        [state.directory.wake_at(), expiry].into_iter().flatten().min()
    }

    fn has_retries(&self) -> bool {
        !self.state.lock().owed.is_empty()
    }
}

impl Inner {
    /// Passes the replica set's current value of `key` to the directory.
    fn hear(&self, state: &mut State, key: &[u8]) {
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
            Ok(word) => self.step(state, Input::Row(at, Some(word))),
            Err(error) => {
                increment(&self.counts.malformed);
                tracing::debug!(?at, %error, "cannot decode a row of another node");
            }
        }
    }

    fn woke(&self) {
        let mut state = self.state.lock();
        self.step(&mut state, Input::Woke);
        let now = self.clock.now();
        while let Some(&(until, number)) = state.ends.first()
            && until <= now
        {
            self.end(&mut state, number, End::Expired);
        }
        let owed = std::mem::take(&mut state.owed);
        for (number, end) in owed {
            self.tell_end(&mut state, number, end);
        }
    }
}
