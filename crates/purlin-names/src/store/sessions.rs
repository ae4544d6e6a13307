//! Presences that are tied to a lease instead of a process.

use std::{sync::Arc, time::Duration};

use super::{NewRow, RowStore, Session, SessionLease};
use crate::{
    error::{DistError, check_scope},
    row::{EndReason, Entry, RowKey},
};

impl RowStore {
    /// Writes or renews a row that expires after `lease`.
    pub(crate) fn lease(
        &self,
        new_row: &NewRow<'_>,
        session: &str,
        lease: Duration,
    ) -> Result<Arc<Entry>, DistError> {
        self.check(new_row)?;
        check_session(session)?;
        let session = (Arc::clone(new_row.scope), Arc::from(new_row.key), Arc::from(session));
        let until = self.clock.now() + lease;
        let mut state = self.state.lock();
        let state = &mut *state;
        let entry = match state.sessions.get(&session).copied() {
            None => self.write_new(state, new_row, None)?,
            Some(number) => {
                let at = RowKey { owner: self.me.clone(), number };
                let entry = Arc::clone(state.directory.row(&at).expect("leased rows exist"));
                if entry.metadata == new_row.metadata {
                    entry
                } else {
                    self.rewrite(state, number, new_row.metadata.clone())?
                }
            }
        };
        let number = entry.at.number;
        state.sessions.insert(session.clone(), number);
        if let Some(before) = state.leases.insert(number, SessionLease { session, until }) {
            state.expiries.remove(&(before.until, number));
        }
        state.expiries.insert((until, number));
        if state.expiries.first() == Some(&(until, number)) {
            self.follower.wake();
        }
        Ok(entry)
    }

    /// Removes the row of a session. Returns whether it existed.
    pub(crate) fn release(&self, topic: &str, key: &str, session: &str) -> bool {
        let session: Session = (topic.into(), key.into(), session.into());
        let mut state = self.state.lock();
        let number = state.sessions.get(&session).copied();
        if let Some(number) = number {
            self.end(&mut state, number, EndReason::Asked);
        }
        number.is_some()
    }
}

/// Validates a session name. The empty name is allowed, for keys with a single session.
fn check_session(session: &str) -> Result<(), DistError> {
    if session.is_empty() { Ok(()) } else { check_scope("session", session) }
}
