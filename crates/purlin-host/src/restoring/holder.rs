//! The disks with restored data that no other node has. That data doubles if another node restores it too.
//!
//! So the restore waits for the node, until the operator has forgotten it or it has an empty disk. The node that then restores
//! the data again discards the earlier disk, and no node runs with a discarded disk.

use std::fmt;

use super::{Mark, Record};

/// The data directory of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Disk {
    pub node: String,
    /// Differs for each earlier or later data directory of that node.
    pub id: u64,
}

impl fmt::Display for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.node, self.id)
    }
}

impl Disk {
    pub(super) fn decode(text: &str) -> Option<Self> {
        let (node, id) = text.split_once(' ')?;
        Some(Self { node: node.to_owned(), id: id.parse().ok()? })
    }

    fn part(&self) -> String {
        format!("disks/{}/{}", self.node, self.id)
    }
}

impl Record {
    fn mark_of(&self, disk: &Disk, mark: Mark) -> u64 {
        self.marks.get(&mark.key(&disk.part())).copied().unwrap_or(0)
    }

    /// Lists the disks that may have restored data which no other has.
    fn disks(&self) -> impl Iterator<Item = &Disk> {
        self.importer.iter().chain(&self.embedded).chain(self.abandoned.values())
    }

    /// Whether the operator has removed `disk` from the cluster, and it has not returned since.
    #[must_use]
    pub fn is_forgotten(&self, disk: &Disk) -> bool {
        self.mark_of(disk, Mark::Forgotten) > self.mark_of(disk, Mark::Returned)
    }

    /// Notes that the operator has removed the node `name`. Returns whether a restore would have waited for it.
    pub fn forget(&mut self, name: &str) -> bool {
        let mut disks = Vec::from_iter(self.disks().cloned());
        disks.retain(|it| it.node == name && !self.is_forgotten(it));
        for disk in &disks {
            self.raise(&disk.part(), Mark::Forgotten, self.mark_of(disk, Mark::Returned) + 1);
        }
        self.node.take_if(|it| it == name).is_some() || !disks.is_empty()
    }

    /// Notes that another node restores the data of `disk` again.
    pub fn discard(&mut self, disk: &Disk) {
        self.raise(&disk.part(), Mark::Discarded, 1);
    }
}

#[cfg(feature = "cluster")]
#[doc(hidden)]
impl crate::Host {
    /// Returns this node's disk. Without a data directory, its data ends with its incarnation.
    ///
    /// # Errors
    /// The data directory is not usable.
    pub async fn disk(&self) -> Result<Disk, String> {
        let id = match self.data_dir() {
            Ok(data) => std::sync::Arc::clone(data).origin(self.clock().wall()).await?,
            Err(_) => self.id().incarnation.0,
        };
        Ok(Disk { node: self.id().name.to_string(), id })
    }

    /// Notes in `record` that this node runs, if it was forgotten. Explains why it must not, if its disk is discarded.
    pub(super) async fn note_return(&self, record: &mut Record) -> Option<String> {
        let start = format!("disks/{}/", self.id().name);
        record.marks.keys().find(|key| key.starts_with(&start))?;
        let own = self.disk().await.ok()?;
        if record.is_forgotten(&own) {
            record.raise(&own.part(), Mark::Returned, record.mark_of(&own, Mark::Forgotten));
        }
        (record.mark_of(&own, Mark::Discarded) > 0).then(|| {
            format!(
                "a restore that had begun on this disk of {} has continued on another disk, so counters, texts or jobs would \
                 double: move the data directory aside, and start the node with an empty one",
                own.node
            )
        })
    }

    /// Refuses the start of a node whose disk is discarded. A node that the record names first asks the other members.
    pub(crate) async fn check_disk(&self) -> Result<(), String> {
        let record = || self.restoring().0.record.borrow().clone();
        if record().disks().any(|it| it.node == self.id().name.as_str()) {
            self.fetch_marks().await;
        }
        self.note_return(&mut record()).await.map_or(Ok(()), Err)
    }
}
