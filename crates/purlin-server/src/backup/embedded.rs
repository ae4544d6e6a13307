//! Keeps the embedded parts of a restore on one node. Two nodes would both run its jobs.

use purlin::{
    Node,
    host::{
        restoring::{Holder, Record},
        selection::{Selection, matches},
    },
};
use purlin_core::Fnv1a;
use purlin_route::Problem;

use super::{crdts::is_down, format::BackupSummary, import::refusal, state};

/// What a restore writes to the stores of the node that serves it.
pub(super) struct Embedded<'a> {
    node: &'a Node,
    /// This node, unless the restore has no embedded part.
    me: Option<Holder>,
    /// Identifies the node that has taken the backup. Its other backups have the same jobs.
    source: u64,
    pub(super) parts: Selection,
}

/// Lists the kinds of parts of a backup that `node` stores for itself.
#[cfg_attr(
    not(any(feature = "work", feature = "tables")),
    expect(unused_variables, unused_mut, reason = "no store is embedded")
)]
fn kinds(node: &Node, summary: &BackupSummary) -> Vec<&'static str> {
    let mut kinds = Vec::new();
    #[cfg(feature = "work")]
    kinds.extend(
        ((summary.counts.jobs > 0 || summary.job_store.is_some())
            && super::jobs::is_embedded(node))
        .then_some(super::contents::JOBS),
    );
    #[cfg(feature = "tables")]
    if let Ok(tables) = node.host().get::<purlin::tables::TablesCapability>()
        && tables.tables().store() == "embedded"
    {
        let is_saved = |kind: &&str| summary.parts.iter().any(|it| it == kind);
        kinds.extend(["tables", "pipelines"].into_iter().filter(is_saved));
    }
    kinds
}

impl<'a> Embedded<'a> {
    pub(super) async fn of(
        node: &'a Node,
        summary: &BackupSummary,
        selection: &Selection,
    ) -> Result<Self, Problem> {
        let mut only = Vec::new();
        for kind in kinds(node, summary) {
            match selection.has(kind) {
                true => only.push(kind.to_owned()),
                false if selection.skips(kind) => {}
                false => only.extend(selection.only.iter().filter(|it| matches(kind, it)).cloned()),
            }
        }
        let me = match only.is_empty() {
            true => None,
            false => Some(node.host().as_holder().await.map_err(state::not_recorded)?),
        };
        let parts = Selection { only, skip: selection.skip.clone() };
        let source = Fnv1a::hash(format!("{} {}", summary.cluster, summary.node).as_bytes());
        Ok(Self { node, me, source, parts })
    }

    /// Returns the other disk on which an unfinished or abandoned restore of this data has begun.
    fn earlier<'r>(&self, record: &'r Record) -> Option<&'r Holder> {
        let is_other = |it: &&Holder| self.me.as_ref().is_none_or(|me| me != *it);
        record.embedded.as_ref().filter(is_other).filter(|_| record.embedded_source == self.source)
    }

    /// Returns whether the embedded parts must begin again, because the disk of an earlier attempt is lost. Refuses if
    /// another node still has that disk.
    pub(super) fn check(&self, record: &Record, continues: bool) -> Result<bool, Problem> {
        let earlier = self
            .earlier(record)
            .filter(|_| (continues && record.fills_embedded) || self.me.is_some());
        let Some(holder @ Holder { node: other, .. }) = earlier else { return Ok(false) };
        let is_lost = other == self.node.id().name.as_str()
            || (record.is_forgotten(holder) && is_down(self.node, other));
        let detail = match (is_lost, &self.me) {
            (true, Some(_)) => return Ok(true),
            (true, None) => format!(
                "the restore has begun in the embedded stores of {other}, which are lost: repeat it through a node with embedded \
                 stores, or run `purlin restore --abandon`"
            ),
            (false, _) => format!(
                "the restore has begun in the embedded stores of {other}: repeat it through that node. If its disk is lost, run \
                 `purlin forget {other}` first"
            ),
        };
        Err(refusal("partial_node", detail))
    }

    /// Makes this node the one with the embedded parts, after [`Embedded::check`] has passed.
    pub(super) fn claim(&self, record: &mut Record) {
        let Some(me) = &self.me else { return };
        if let Some(lost) = self.earlier(record).cloned() {
            record.discard(&lost);
        }
        (record.embedded, record.embedded_source) = (Some(me.clone()), self.source);
        record.fills_embedded = true;
    }
}
