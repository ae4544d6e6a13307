//! A job as the JSON object that PostgreSQL converts to a row of `purlin_jobs`.

use std::borrow::Cow;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use purlin_work_engine::{JobRecord, JobState};
use serde::Serialize;

use super::text;

/// The end of the year 9999. Later times are stored as this time.
const TIME_MS_MAX: u64 = 253_402_300_799_000;

/// The SQL types of [`Fields`].
pub(super) const FIELDS: &str = "id bigint, kind text, queue text, state text, workflow bool,
    args text, result text, error text, attempt bigint, tries bigint, priority smallint,
    tenant text, unique_key text, tags text[], metadata text, parent bigint, node text,
    created_at float8, run_at float8, started_at float8, ended_at float8, expires_at float8,
    fingerprint bigint, page text";

/// Times are in seconds.
#[derive(Serialize)]
pub(super) struct Fields<'a> {
    id: u64,
    kind: Cow<'a, str>,
    queue: Cow<'a, str>,
    state: JobState,
    workflow: bool,
    args: Cow<'a, str>,
    result: Option<Cow<'a, str>>,
    error: Option<Cow<'a, str>>,
    attempt: u32,
    tries: u32,
    priority: u8,
    tenant: Option<Cow<'a, str>>,
    unique_key: Option<Cow<'a, str>>,
    tags: Vec<Cow<'a, str>>,
    metadata: Option<Cow<'a, str>>,
    parent: Option<u64>,
    node: Option<Cow<'a, str>>,
    created_at: f64,
    run_at: f64,
    started_at: Option<f64>,
    ended_at: Option<f64>,
    expires_at: Option<f64>,
    fingerprint: i64,
    page: Option<String>,
}

impl<'a> Fields<'a> {
    pub(super) fn of(record: &'a JobRecord) -> Self {
        let job = &record.detail.job;
        let seconds = |ms: u64| ms.min(TIME_MS_MAX) as f64 / 1e3;
        Self {
            id: job.id,
            kind: text(&job.kind),
            queue: text(&job.queue),
            state: job.state,
            workflow: job.workflow,
            args: text(&job.args),
            result: job.result.as_deref().map(text),
            error: job.error.as_deref().map(text),
            attempt: job.attempt,
            tries: job.tries,
            priority: job.priority,
            tenant: job.tenant.as_deref().map(text),
            unique_key: job.unique_key.as_deref().map(text),
            tags: job.tags.iter().map(|tag| text(tag)).collect(),
            metadata: job.metadata.as_deref().map(text),
            parent: job.parent,
            node: job.node.as_deref().map(text),
            created_at: seconds(job.created_at),
            run_at: seconds(job.run_at),
            started_at: job.started_at.map(seconds),
            ended_at: job.ended_at.map(seconds),
            expires_at: record.expires_at.map(seconds),
            fingerprint: record.fingerprint.cast_signed(),
            page: record.page.as_ref().map(|page| STANDARD.encode(page.as_slice())),
        }
    }
}
