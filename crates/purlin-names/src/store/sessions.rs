//! Presences that are tied to a lease instead of a process.

use std::{sync::Arc, time::Duration};

use super::{Draft, Inner, Lease, Session};
use crate::{
    error::{DistError, check_scope},
    row::{End, Entry, RowKey},
};

impl Inner {
    /// Writes or renews a row that expires after `lease`.
    pub(crate) fn lease(
        &self,
        draft: &Draft<'_>,
        session: &str,
        lease: Duration,
    ) -> Result<Arc<Entry>, DistError> {
        self.check(draft)?;
        check_session(session)?;
        let session = (Arc::clone(draft.scope), Arc::from(draft.key), Arc::from(session));
        let until = self.clock.now() + lease;
        let mut state = self.state.lock();
        let state = &mut *state;
        let entry = match state.sessions.get(&session).copied() {
            None => self.write_new(state, draft, None)?,
            Some(number) => {
                let at = RowKey { owner: self.me.clone(), number };
                let entry = Arc::clone(state.directory.row(&at).expect("leased rows exist"));
                if entry.metadata == draft.metadata {
                    entry
                } else {
                    self.rewrite(state, number, draft.metadata.clone())?
                }
            }
        };
        let number = entry.at.number;
        state.sessions.insert(session.clone(), number);
        if let Some(before) = state.leases.insert(number, Lease { session, until }) {
            state.ends.remove(&(before.until, number));
        }
        state.ends.insert((until, number));
        if state.ends.first() == Some(&(until, number)) {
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
            self.end(&mut state, number, End::Asked);
        }
        number.is_some()
    }
}

/// Validates a session name. The empty name is allowed, for keys with a single session.
fn check_session(session: &str) -> Result<(), DistError> {
    if session.is_empty() { Ok(()) } else { check_scope("session", session) }
}
