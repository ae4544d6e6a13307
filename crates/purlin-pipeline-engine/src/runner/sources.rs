//! The shell's view of the source: its sessions, their partitions, and their failures.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use purlin_core::{Instant, sabotage};

use super::session::{Notice, Session};
use crate::{
    Ack, Partition,
    core::{Core, Record, Window},
};

/// The time after which a session is started again, if it has not connected or a partition is silent.
const RESTART_AFTER: Duration = Duration::from_secs(30);
/// How long the failure of a part is shown after this node has last tried it.
const FAILURE_SHOWN_FOR: Duration = Duration::from_secs(10);
/// A session that fails sooner after it has connected is likely to fail again.
const STABLE_AFTER: Duration = Duration::from_secs(5);

pub(super) struct Sources {
    pipeline: Arc<str>,
    sessions: BTreeMap<u64, Open>,
    /// The last failure of each part, until it works again or is left to another node.
    failures: BTreeMap<Option<String>, Failed>,
    /// The same assignments as in the core.
    pub(super) partitions: BTreeMap<u64, Partition>,
}

struct Open {
    session: Arc<Session>,
    opened_at: Instant,
    connected_at: Option<Instant>,
}

struct Failed {
    why: String,
    at: Instant,
    /// Whether a connection disproves the failure. Otherwise an acknowledgement or a stable session does.
    ends_on_connect: bool,
}

impl Open {
    fn is_stable(&self, now: Instant) -> bool {
        self.connected_at.is_some_and(|at| at + STABLE_AFTER <= now)
    }
}

impl Sources {
    pub(super) fn new(pipeline: Arc<str>) -> Self {
        let (sessions, failures, partitions) = Default::default();
        Self { pipeline, sessions, failures, partitions }
    }

    pub(super) fn error(&self) -> Option<String> {
        self.failures.values().next().map(|it| format!("source: {}", it.why))
    }

    pub(super) fn has_session(&self) -> bool {
        !self.sessions.is_empty()
    }

    /// Returns the sessions that have not connected, each with its start.
    pub(super) fn connecting(&self) -> impl Iterator<Item = (&Arc<Session>, Instant)> {
        let connecting = self.sessions.values().filter(|it| it.connected_at.is_none());
        connecting.map(|it| (&it.session, it.opened_at))
    }

    pub(super) fn notice(&mut self, core: &mut Core, now: Instant, notice: Notice) {
        let time = core.demand_time;
        match notice {
            Notice::Opened(session) => {
                self.sessions
                    .insert(session.id, Open { session, opened_at: now, connected_at: None });
            }
            Notice::Connected(session) => self.connected(now, session),
            Notice::Ended(id, failure) => {
                self.forget(core, now, |it| it.0.session.id == id);
                self.expire_failures(now);
                if let (Some(open), Some(failure)) = (self.sessions.remove(&id), failure) {
                    let ends_on_connect = open.connected_at.is_none() || open.is_stable(now);
                    self.failed(now, &open.session, failure.to_string(), ends_on_connect);
                }
            }
            Notice::Assigned(partition) if self.sessions.contains_key(&partition.0.session.id) => {
                self.connected(now, partition.0.session.id);
                let window = Window::new(time, Arc::clone(&partition.0.name), &partition.0.claimed);
                core.windows.insert(partition.0.id, window);
                self.partitions.insert(partition.0.id, partition);
            }
            Notice::Assigned(_) => {}
            Notice::Revoked(id) => self.forget(core, now, |it| it.0.id == id),
            Notice::Progress(id, progress) => change(core, id, |it| it.progress(time, progress)),
            Notice::Lost(id, positions, cause) => change(core, id, |it| it.lost(positions, cause)),
            Notice::Empty(id, positions) => change(core, id, |it| it.empty(positions)),
            Notice::Marked(id, mark) => change(core, id, |it| it.mark(mark)),
            Notice::Finished(id, end) => change(core, id, |it| it.finish(end)),
        }
    }

    /// Acknowledges what the ledger has stored. It has refused `record` unless the reader `is_owner`.
    pub(super) fn acknowledge(
        &mut self,
        core: &mut Core,
        now: Instant,
        (partition, record): (Partition, Record),
        is_owner: bool,
    ) {
        let (Record { entry, receipts }, id) = (record, partition.0.id);
        let (name, is_assigned) = (Some(partition.name()), self.partitions.contains_key(&id));
        if is_assigned && !is_owner {
            return self.restart(core, now, name, "another reader has claimed it");
        }
        if let Some(last) = entry.settled.last()
            && (is_assigned || sabotage::is_active("commit-after-revocation"))
        {
            self.failures.remove(&partition.0.session.part);
            let ack = Ack { partition: partition.clone(), next: last.span.end, receipts };
            if partition.0.session.acks.try_send(ack).is_err() && is_assigned {
                self.restart(core, now, name, "the source takes no acknowledgements");
            }
        }
        if entry.is_finished {
            self.forget(core, now, |it| it.0.id == id);
        }
    }

    /// Ends the session that reads `partition`, or all sessions. Their messages are read again.
    pub(super) fn restart(
        &mut self,
        core: &mut Core,
        now: Instant,
        partition: Option<&str>,
        why: &str,
    ) {
        let is_chosen = |it: &&Partition| partition.is_none_or(|name| it.name() == name);
        while let Some(chosen) = self.partitions.values().find(is_chosen).cloned() {
            let (pipeline, partition) = (&*self.pipeline, chosen.name());
            tracing::warn!(pipeline, partition, why, "reconnecting to the source");
            chosen.0.session.restart.notify_one();
            self.forget(core, now, |it| it.0.session.id == chosen.0.session.id);
        }
    }

    /// Ends the sessions that do not connect, or have a silent partition.
    pub(super) fn restart_silent(&mut self, core: &mut Core, now: Instant) {
        let windows = core.windows.values();
        let silent = windows.filter(|window| window.silence(core.demand_time) >= RESTART_AFTER);
        for name in Vec::from_iter(silent.map(|window| Arc::clone(&window.name))) {
            self.restart(core, now, Some(&name), "the partition is silent");
        }
        let late = self.connecting().filter(|(_, opened_at)| *opened_at + RESTART_AFTER <= now);
        for session in Vec::from_iter(late.map(|(session, _)| Arc::clone(session))) {
            self.failed(now, &session, format!("not connected within {RESTART_AFTER:?}"), true);
            session.restart.notify_one();
        }
    }

    /// Forgets the failures of parts that have a stable session, or that this node no longer tries.
    pub(super) fn expire_failures(&mut self, now: Instant) {
        self.failures.retain(|part, failed| {
            match self.sessions.values().find(|it| it.session.part == *part) {
                Some(open) => !open.is_stable(now),
                None => failed.at + FAILURE_SHOWN_FOR > now,
            }
        });
    }

    fn connected(&mut self, now: Instant, id: u64) {
        let Some(open) = self.sessions.get_mut(&id) else { return };
        open.connected_at.get_or_insert(now);
        if self.failures.get(&open.session.part).is_some_and(|it| it.ends_on_connect) {
            self.failures.remove(&open.session.part);
        }
    }

    fn failed(&mut self, at: Instant, session: &Session, error: String, ends_on_connect: bool) {
        let failed = Failed { why: error.clone(), at, ends_on_connect };
        if self.failures.insert(session.part.clone(), failed).is_none_or(|it| it.why != error) {
            tracing::warn!(pipeline = &*self.pipeline, error, "the source has failed");
        }
    }

    fn forget(&mut self, core: &mut Core, now: Instant, is_chosen: impl Fn(&Partition) -> bool) {
        for (id, _) in self.partitions.extract_if(.., |_, partition| is_chosen(partition)) {
            core.revoke(now, id);
        }
    }
}

fn change(core: &mut Core, assignment: u64, change: impl FnOnce(&mut Window)) {
    if let Some(window) = core.windows.get_mut(&assignment) {
        change(window);
    }
}
