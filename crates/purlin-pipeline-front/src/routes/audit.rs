//! Reports what the ledger of a pipeline proves.

use std::time::Duration;

use axum::Json;
use purlin_api::pipelines::{
    self as api, PipelineAudit, PipelineHole, PipelinePartitionAudit, PipelineSinkAudit,
};
use purlin_core::WallTime;
use purlin_handler::{Module, Problem, build};
use purlin_pipeline::{MissingRange, PartitionAudit, SinkInfo};

use super::{PipelineRequest, connector, counts, problem, word};

pub(super) fn routes() -> Module {
    Module::new().serve::<api::AuditLedger, _>(audit)
}

async fn audit(request: PipelineRequest) -> Result<Json<PipelineAudit>, Problem> {
    let since = request.params.number("since_ms", &(1..=u64::MAX))?.map(Duration::from_millis);
    let audit = Box::pin(request.pipeline.audit(since)).await.map_err(problem)?;
    let sink = |SinkInfo { name, description, .. }| {
        build!(PipelineSinkAudit { name, connector: connector(description) })
    };
    Ok(Json(build!(PipelineAudit {
        name: audit.name,
        verdict: word(audit.verdict),
        doubts: audit.doubts,
        since_at_ms: audit.since.map(WallTime::as_millis),
        until_at_ms: audit.until.as_millis(),
        counts: counts(audit.counts),
        partitions: audit.partitions.into_iter().map(partition).collect(),
        dead_letters: audit.dead_letters,
        replayed: audit.replayed,
        source: connector(audit.source),
        sinks: audit.sinks.into_iter().map(sink).collect(),
    })))
}

fn partition(audit: PartitionAudit) -> PipelinePartitionAudit {
    let hole = |MissingRange { first, last, size, cause, found_at, .. }| {
        build!(PipelineHole { first, last, size, cause, found_at_ms: found_at.as_millis() })
    };
    build!(PipelinePartitionAudit {
        name: audit.name,
        numbering: word(audit.numbering),
        notation: word(audit.notation),
        verdict: word(audit.verdict),
        counts: counts(audit.counts),
        start: audit.from,
        settled_before: audit.settled_before,
        read_end: audit.read_end,
        source_end: audit.source_end,
        holes: audit.holes.into_iter().map(hole).collect(),
        earlier_holes: audit.earlier_holes as u64,
        finished: audit.is_finished,
        updated_at_ms: audit.updated_at.as_millis(),
    })
}
