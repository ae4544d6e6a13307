//! Keeps new copies from filling a node's disk, which would stop all of its groups.
//!
//! A leader adds a member only after that node has reserved the space for its copy. Planners avoid small disks
//! themselves, but several of them can choose the same node at once.

use std::{collections::BTreeMap, time::Duration};

use purlin_core::postcard;
use purlin_core::{NodeName, Outcome};
use purlin_store::SharedLog;
use tokio::time::Instant;

use super::Raft;
use crate::group::{ELIGIBLE, GroupState};

/// With less free space, a log works only until it has filled its reserved segments. The alarm `disk` has the same limit.
const FREE_BYTES_MIN: u64 = 16 << 20;
/// How long space stays reserved for a copy that has not begun, and for one that has.
const BEGIN_WITHIN: Duration = Duration::from_secs(10);
const COPY_WITHIN: Duration = Duration::from_secs(600);

/// The size of each group that this node is about to receive, and when it was reserved.
pub(super) type Reservations = BTreeMap<String, (u64, Instant)>;

/// Asks `node` to reserve `bytes` for its copy of `group`. Earlier releases reserve nothing, and never refuse.
pub(super) async fn reserve_on(
    group: &GroupState,
    node: &NodeName,
    bytes: u64,
    within: Duration,
) -> Result<(), String> {
    let reply =
        match group.call(ELIGIBLE, node, Instant::now() + within, &bytes.to_le_bytes()).await {
            Err(error) if error.outcome() == Outcome::Unknown => {
                return Err(format!("{node} did not reply to the leader {}", group.me));
            }
            // The invitation reports the other errors.
            reply => reply.unwrap_or_default(),
        };
    let refusal = postcard::from_bytes::<(bool, Option<String>)>(&reply).ok().and_then(|it| it.1);
    refusal.map_or(Ok(()), Err)
}

#[doc(hidden)]
impl Raft {
    /// The end of [`Raft::space_refusal`].
    pub const NO_SPACE: &str = "enlarge that disk, or choose another node";

    /// Explains why `node` cannot store `needed` more bytes for `group`. `spare` is its [`Raft::unreserved_bytes`].
    #[must_use]
    pub fn space_refusal(
        node: &NodeName,
        group: &str,
        needed: u64,
        spare: Option<u64>,
    ) -> Option<String> {
        let state = match spare {
            Some(spare) if spare >= needed => return None,
            Some(spare) => format!("has {} MiB beyond its reserve", spare >> 20),
            None => "is full or hangs".to_owned(),
        };
        Some(format!(
            "the disk of {node} {state}, and a new member of group {group} needs about {} MiB: {}",
            needed.div_ceil(1 << 20).max(1),
            Self::NO_SPACE
        ))
    }

    /// Whether this node's disk accepts entries, and has space for another segment of the log.
    #[must_use]
    pub fn has_disk_space(&self) -> bool {
        self.spare_bytes().is_some()
    }

    /// Returns how many bytes can be stored before [`Raft::has_disk_space`] is false, or `None` if it is.
    fn spare_bytes(&self) -> Option<u64> {
        if self.0.registrar.get().is_some_and(|it| it.disk_hangs()) {
            return None;
        }
        let health = self.0.log.lock().as_ref().map(SharedLog::health);
        health.filter(|it| it.has_space() && !it.has_failed())?;
        // Some file systems report no size at all.
        let space = self.0.disk.space(&self.0.config.dir).filter(|(_, total)| *total > 0);
        space.map_or(u64::MAX, |(free, _)| free).checked_sub(FREE_BYTES_MIN)
    }

    /// Estimates the disk space that a new member of group `name` needs. `None` unless this node has entries of it.
    #[purlin_macros::compiled_once]
    pub async fn copy_bytes(&self, name: &str) -> Option<u64> {
        let engine = self.engine(name).ok().filter(|it| it.last().is_some())?;
        Some(engine.copy_bytes().await)
    }

    /// Returns the disk space that further copies may take, or `None` if the disk is full or hangs.
    #[purlin_macros::compiled_once]
    pub async fn unreserved_bytes(&self) -> Option<u64> {
        // A disk that hangs can keep the lock taken.
        self.spare_bytes()?;
        let mut reservations = self.0.reservations.lock().await;
        self.spare_after(&mut reservations).await
    }

    /// Reserves `bytes` for this node's copy of `group`, or explains why not.
    pub(super) async fn reserve(&self, group: &str, bytes: u64) -> Option<String> {
        let mut reservations = self.0.reservations.lock().await;
        reservations.remove(group);
        let spare = self.spare_after(&mut reservations).await;
        let needed = bytes.saturating_sub(self.copy_bytes(group).await.unwrap_or(0));
        let refusal = Self::space_refusal(&self.0.me, group, needed, spare);
        if refusal.is_none() {
            reservations.insert(group.to_owned(), (bytes, Instant::now()));
        }
        refusal
    }

    /// Returns the spare bytes once the reserved copies have arrived, and removes the reservations that have ended.
    async fn spare_after(&self, reservations: &mut Reservations) -> Option<u64> {
        let mut spare = self.spare_bytes()?;
        for (group, (bytes, since)) in reservations.clone() {
            let status = self.status_of(&group);
            let is_copying = status.is_some_and(|it| !it.voters.contains(&self.0.me));
            let lasts = if is_copying { COPY_WITHIN } else { BEGIN_WITHIN };
            match bytes.saturating_sub(self.copy_bytes(&group).await.unwrap_or(0)) {
                missing @ 1.. if since.elapsed() < lasts => spare = spare.saturating_sub(missing),
                _ => _ = reservations.remove(&group),
            }
        }
        Some(spare)
    }
}
