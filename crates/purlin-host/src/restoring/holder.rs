//! The disks with restored data that no other node has. That data doubles if another node restores it too.
//!
//! So the restore waits for the node, until the operator has forgotten it or it has an empty disk. The node that then restores
//! the data again discards the earlier disk, and no node runs with a discarded disk.

use std::fmt;

use super::{Mark, Record};

/// A node and its disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Holder {
    pub node: String,
    /// Tells the node's data directory from an earlier or later one.
    pub disk: u64,
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.node, self.disk)
    }
}

impl Holder {
    pub(super) fn decode(text: &str) -> Option<Self> {
        let (node, disk) = text.split_once(' ')?;
        Some(Self { node: node.to_owned(), disk: disk.parse().ok()? })
    }

    fn part(&self) -> String {
        format!("disks/{}/{}", self.node, self.disk)
    }
}

impl Record {
    fn mark_of(&self, holder: &Holder, mark: Mark) -> u64 {
        self.marks.get(&mark.key(&holder.part())).copied().unwrap_or(0)
    }

    /// Whether the operator has removed `holder` from the cluster, and it has not returned since.
    #[must_use]
    pub fn is_forgotten(&self, holder: &Holder) -> bool {
        self.mark_of(holder, Mark::Lost) > self.mark_of(holder, Mark::Returned)
    }

    /// Notes that the operator has removed the node `name`. Returns whether a restore would have waited for it.
    pub fn forget(&mut self, name: &str) -> bool {
        let mut holders = Vec::from_iter(
            [&self.importer, &self.embedded, &self.abandoned].into_iter().flatten().cloned(),
        );
        holders.retain(|it| it.node == name && !self.is_forgotten(it));
        for holder in &holders {
            self.raise(&holder.part(), Mark::Lost, self.mark_of(holder, Mark::Returned) + 1);
        }
        self.node.take_if(|it| it == name).is_some() || !holders.is_empty()
    }

    /// Notes that another node restores the data of `holder` again.
    pub fn discard(&mut self, holder: &Holder) {
        self.raise(&holder.part(), Mark::Discarded, 1);
    }
}

#[cfg(feature = "cluster")]
#[doc(hidden)]
impl crate::Host {
    /// Describes this node. Without a data directory, its data ends with its incarnation.
    ///
    /// # Errors
    /// The data directory is not usable.
    pub async fn as_holder(&self) -> Result<Holder, String> {
        let disk = match self.data_dir() {
            Ok(data) => std::sync::Arc::clone(data).origin(self.clock().wall()).await?,
            Err(_) => self.id().incarnation.0,
        };
        Ok(Holder { node: self.id().name.to_string(), disk })
    }

    /// Notes in `record` that this node runs, if it was forgotten. Explains why it must not, if its disk is discarded.
    pub(super) async fn note_return(&self, record: &mut Record) -> Option<String> {
        let start = format!("disks/{}/", self.id().name);
        record.marks.keys().find(|key| key.starts_with(&start))?;
        let own = self.as_holder().await.ok()?;
        if record.is_forgotten(&own) {
            record.raise(&own.part(), Mark::Returned, record.mark_of(&own, Mark::Lost));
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
        let Record { importer, embedded, .. } = record();
        if importer.iter().chain(&embedded).any(|it| it.node == self.id().name.as_str()) {
            self.fetch_marks().await;
        }
        self.note_return(&mut record()).await.map_or(Ok(()), Err)
    }
}
