//! What the members know about the history of their stores. The record of restores carries it to all of them.

use super::{Record, Restoring};

/// A number that belongs to one part of a backup, and only grows. Times are Unix microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mark {
    /// A member has seen the store's tables in PostgreSQL.
    Used,
    /// That member has an HTTP server, through which an operator can restore the store or accept its loss.
    Restorable,
    /// When the operator last accepted the loss of the tables.
    Lost,
    /// Gets the value of [`Mark::Lost`] once the tables exist again.
    Replaced,
    /// When the database's newest timeline began.
    Timeline,
    /// When a member last found another timeline, in which the database may lack commits.
    Failover,
    /// When the last restore of the part ended.
    Restored,
    /// When the operator last forgot a member. For a [`Disk`](super::Disk), how often its node was forgotten.
    Forgotten,
    /// Gets the value of [`Mark::Forgotten`] when a forgotten [`Disk`](super::Disk) runs again.
    Returned,
    /// Another node has restored the data of a [`Disk`](super::Disk) again.
    Discarded,
}

impl Mark {
    /// Returns the key in [`Record::marks`].
    pub(super) fn key(self, part: &str) -> String {
        let name = match self {
            Self::Used => "used",
            Self::Restorable => "restorable",
            Self::Lost => "lost",
            Self::Replaced => "replaced",
            Self::Timeline => "timeline",
            Self::Failover => "failover",
            Self::Restored => "restored",
            Self::Forgotten => "forgotten",
            Self::Returned => "returned",
            Self::Discarded => "discarded",
        };
        format!("{part}/{name}")
    }
}

impl Record {
    /// Raises `mark` of `part` to at least `number`.
    pub fn raise(&mut self, part: &str, mark: Mark, number: u64) {
        let own = self.marks.entry(mark.key(part)).or_default();
        *own = number.max(*own);
    }

    /// Returns the newer record, with the greater of each mark.
    #[cfg(any(test, feature = "cluster"))]
    pub(super) fn merged_with(self, other: Self) -> Self {
        let (mut newer, older) =
            if other.version > self.version { (other, self) } else { (self, other) };
        for (key, number) in older.marks {
            let own = newer.marks.entry(key).or_default();
            *own = number.max(*own);
        }
        newer
    }
}

impl Restoring {
    /// Returns the value of `mark` for `part`, if a member has raised it.
    #[must_use]
    pub fn mark(&self, part: &str, mark: Mark) -> Option<u64> {
        self.0.record.borrow().marks.get(&mark.key(part)).copied()
    }

    /// Returns when the operator accepted the loss of `part`, unless its store exists again.
    #[must_use]
    pub fn accepted_loss(&self, part: &str) -> Option<u64> {
        self.mark(part, Mark::Lost).filter(|at| self.mark(part, Mark::Replaced) < Some(*at))
    }

    /// Returns a future that completes when the store of `part` is next created in place of a lost one.
    pub fn replaced(&self, part: &str) -> impl Future<Output = ()> + use<> {
        let (key, before) = (Mark::Replaced.key(part), self.mark(part, Mark::Replaced));
        let (own, is_raised) =
            (self.clone(), move |it: &Record| it.marks.get(&key).copied() > before);
        // Cannot fail, because `own` has the sender.
        async move { drop(own.0.record.subscribe().wait_for(is_raised).await) }
    }

    /// Notes that the store of `part` has lost all its data.
    pub fn report_loss(&self, part: &'static str) {
        self.0.lost.lock().insert(part);
    }

    /// Notes that the store of `part` exists.
    pub fn clear_loss(&self, part: &str) {
        self.0.lost.lock().remove(part);
    }

    /// Lists the parts whose store was lost when this node last connected to it.
    #[must_use]
    pub fn lost(&self) -> Vec<&'static str> {
        self.0.lost.lock().iter().copied().collect()
    }
}

/// A node without a cluster has no HTTP server and no restore, and so needs no marks.
#[cfg(not(feature = "cluster"))]
#[doc(hidden)]
impl crate::Host {
    #[must_use]
    pub fn http_url(&self) -> Option<String> {
        None
    }

    pub fn raise_marks(&self, _: &str, _: Vec<(Mark, u64)>) -> std::future::Ready<()> {
        std::future::ready(())
    }

    pub fn fetch_marks(&self) -> std::future::Ready<()> {
        std::future::ready(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_record_adds_only_its_marks() {
        let (mut older, newer) = (Record::default(), Record { version: 5, ..Record::default() });
        older.raise("jobs", Mark::Lost, 7);
        let merged = newer.clone().merged_with(older.clone());
        assert_eq!((merged.version, merged.marks["jobs/lost"]), (5, 7));
        assert_eq!(older.merged_with(newer), merged);
    }

    #[test]
    fn an_accepted_loss_does_not_cover_the_next_one() {
        let restoring = Restoring::default();
        for at_us in [5, 6] {
            assert_eq!(restoring.accepted_loss("jobs"), None);
            restoring.0.record.send_modify(|it| it.raise("jobs", Mark::Lost, at_us));
            assert_eq!(restoring.accepted_loss("jobs"), Some(at_us));
            restoring.0.record.send_modify(|it| it.raise("jobs", Mark::Replaced, at_us));
        }
    }
}
