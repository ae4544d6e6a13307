//! Keeps the embedded parts of a restore on one node. Two nodes would both run its jobs.

use purlin::{
    Node,
    host::{
        restoring::{Disk, Record},
        selection::{Selection, matches},
    },
};
use purlin_core::Fnv1a;
use purlin_route::Problem;

use super::{contents::JOBS, format::BackupSummary, import::refusal, members::is_down, state};

/// What a restore writes to the stores of the node that serves it.
pub(super) struct Embedded<'a> {
    node: &'a Node,
    /// This node, unless the restore has no embedded part.
    me: Option<Disk>,
    /// Identifies the node that has taken the backup, whose other backups have the same jobs. 0 without embedded jobs.
    source: u64,
    pub(super) parts: Selection,
}

/// Lists the kinds of parts of a backup that `node` stores for itself.
#[cfg_attr(
    not(any(feature = "work", feature = "tables")),
    expect(unused_variables, unused_mut, reason = "no store is embedded")
)]
pub(super) fn kinds(node: &Node, summary: &BackupSummary) -> Vec<&'static str> {
    let mut kinds = Vec::new();
    #[cfg(feature = "work")]
    kinds.extend(
        ((summary.counts.jobs > 0 || summary.job_store.is_some())
            && super::jobs::is_embedded(node))
        .then_some(JOBS),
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
        let has_jobs = only.iter().any(|it| it == JOBS);
        let me = match only.is_empty() {
            true => None,
            false => Some(node.host().disk().await.map_err(state::not_recorded)?),
        };
        let parts = Selection { only, skip: selection.skip.clone() };
        let source = Fnv1a::hash(format!("{} {}", summary.cluster, summary.node).as_bytes());
        Ok(Self { node, me, source: source * u64::from(has_jobs), parts })
    }

    /// Returns the lost disk of an earlier attempt, whose embedded parts must begin again. Refuses if another node still has
    /// that disk. A restore that does not continue an attempt is concerned only with the same jobs.
    pub(super) fn check<'r>(
        &self,
        record: &'r Record,
        continues: bool,
    ) -> Result<Option<&'r Disk>, Problem> {
        let earlier = match continues {
            true => record.embedded.as_ref(),
            false => record.abandoned.get(&self.source),
        };
        let earlier = earlier.filter(|it| Some(*it) != self.me.as_ref());
        let Some(disk @ Disk { node: other, .. }) = earlier else { return Ok(None) };
        let is_lost = other == self.node.id().name.as_str()
            || (record.is_forgotten(disk) && is_down(self.node, other));
        let detail = match (is_lost, &self.me) {
            (true, Some(_)) => return Ok(earlier),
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
        (record.embedded, record.jobs_from) = (Some(me.clone()), self.source);
    }
}
