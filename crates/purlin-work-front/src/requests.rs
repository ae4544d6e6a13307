//! The request bodies for jobs and queues, with their conversion to the engine's types.

use purlin_work::{
    Enqueue, Kind, Unique, Work, WorkError,
    engine::{
        Action, JobFilter, JobState, Json, KindView, NewJob, QueueChange, RunIf, Selection,
        TenantWeight, UniqueKey, limits,
    },
};
use utoipa::ToSchema;

use super::fields::{Fields, Parsed, entries, letters, mismatch, number};

const JOB_FIELDS: &str = "kind args queue priority tries timeout after at tenant unique \
    unique_states unique_within replace tags metadata depends_on run_if workflow";

/// Checks one job for `POST /v1/jobs` without a node, and returns its JSON text. Missing fields are
/// taken from the JSON object `defaults`.
///
/// # Errors
/// A message that names the invalid field and the remedy.
pub fn prepare_job(json: &str, defaults: &str) -> Result<String, String> {
    let fields = Fields::parse(json, JOB_FIELDS)?.or(Fields::parse(defaults, JOB_FIELDS)?);
    let request = JobRequest::read(&fields)?;
    let job = NewJob::new(&request.kind, request.args.clone());
    request.apply_to(job).validate().map_err(|refusal| refusal.message)?;
    Ok(fields.to_json())
}

/// A job or workflow. An omitted option has the value that its kind has registered.
#[derive(Debug, ToSchema)]
pub(crate) struct JobRequest {
    /// The name of the worker or workflow.
    pub(crate) kind: String,
    /// At most 256 KiB; default `{}`.
    #[schema(required = false)]
    args: Json,
    queue: Option<String>,
    /// From 0, which runs first, to 9.
    priority: Option<u8>,
    tries: Option<u32>,
    /// The time limit of one try, such as `30s`.
    #[schema(value_type = Option<String>)]
    timeout: Option<u64>,
    /// The delay before the start, such as `5m`.
    #[schema(value_type = Option<String>)]
    after: Option<u64>,
    /// The earliest start, as RFC 3339 or Unix milliseconds.
    #[schema(value_type = Option<String>)]
    at: Option<u64>,
    /// The key for fair turns and limits.
    tenant: Option<String>,
    /// If a job of this kind has this key, it is returned and no job is added.
    unique: Option<String>,
    /// The states in which that job counts. Default: all for a workflow; those that wait for a try,
    /// with `replace` and no `unique_within`; and otherwise all but cancelled and discarded.
    #[schema(required = false)]
    unique_states: Vec<JobState>,
    /// The age up to which that job counts, such as `1h`.
    #[schema(value_type = Option<String>)]
    unique_within: Option<u64>,
    /// Gives that job the new arguments and options, if it is waiting for a try. A `queue` or
    /// `tenant` that differs from that job's is refused.
    #[schema(required = false)]
    replace: bool,
    #[schema(required = false)]
    tags: Vec<String>,
    metadata: Option<Json>,
    /// The jobs that must end first.
    #[schema(required = false)]
    depends_on: Vec<u64>,
    /// How they must end: `completed` (default), `failed` or `ended`.
    #[schema(value_type = Option<String>)]
    run_if: RunIf,
    /// Requires the kind to be a workflow.
    #[schema(required = false)]
    workflow: bool,
}

impl JobRequest {
    pub(crate) fn parse(json: &str) -> Parsed<Self> {
        Self::read(&Fields::parse(json, JOB_FIELDS)?)
    }

    fn read(fields: &Fields<'_>) -> Parsed<Self> {
        let priority = fields.number("priority", 0, limits::PRIORITY_MAX.into())?;
        let no_args = if fields.has("args") { "null" } else { "{}" };
        let job = Self {
            kind: fields.text("kind")?.ok_or("the field \"kind\" is missing")?,
            args: fields.raw("args").unwrap_or(no_args).into(),
            queue: fields.text("queue")?,
            priority: priority.and_then(|it| it.try_into().ok()),
            tries: fields.number("tries", 1, u32::MAX)?,
            timeout: fields.duration("timeout")?,
            after: fields.duration("after")?,
            at: fields.time("at")?,
            tenant: fields.text("tenant")?,
            unique: fields.text("unique")?,
            unique_states: fields.states("unique_states")?,
            unique_within: fields.duration("unique_within")?,
            replace: fields.flag("replace")?,
            tags: fields.texts("tags")?,
            metadata: fields.json("metadata"),
            depends_on: fields.ids("depends_on")?,
            run_if: match fields.text("run_if")?.map(|it| it.to_ascii_lowercase()).as_deref() {
                None | Some("completed") => RunIf::Completed,
                Some("failed") => RunIf::Failed,
                Some("ended") => RunIf::Ended,
                Some(other) => return Err(mismatch("run_if", "completed, failed or ended", other)),
            },
            workflow: fields.flag("workflow")?,
        };
        job.check().map(|()| job)
    }

    fn check(&self) -> Parsed<()> {
        if self.unique.as_deref() == Some("") {
            return Err("unique is empty: give a key, or omit the field".to_owned());
        }
        if self.unique.is_none()
            && (self.replace || self.unique_within.is_some() || !self.unique_states.is_empty())
        {
            return Err("replace, unique_within and unique_states need a key in unique".to_owned());
        }
        Ok(())
    }

    /// Applies the kind's rules for uniqueness, tenants and encryption.
    pub(crate) async fn build(
        mut self,
        work: &Work,
        kinds: &[KindView],
    ) -> Result<NewJob, WorkError> {
        let kind = match kinds.iter().find(|it| it.name == self.kind).and_then(|it| it.spec.clone())
        {
            Some(spec) if self.workflow && !spec.workflow => {
                let message = format!("{:?} is not a workflow: enqueue it as a job", spec.name);
                return Err(WorkError::Invalid(message));
            }
            Some(spec) => Kind::from_spec(spec)?,
            None => Kind::new(&self.kind),
        };
        let mut draft = Enqueue::<()>::new(work, &kind, &self.args);
        // Otherwise the kind would require the arguments from which it derives these two.
        if let Some(tenant) = &self.tenant {
            draft = draft.tenant(tenant);
        }
        if let Some(key) = &self.unique {
            draft = draft.unique(Unique::key(key));
        }
        let (_, job) = draft.build().await?;
        self.workflow |= job.workflow;
        if self.workflow && self.timeout.is_some() {
            let message = "a workflow has no timeout: set one on each step, or cancel the workflow";
            return Err(WorkError::Invalid(message.to_owned()));
        }
        if self.workflow && self.tries.is_some() {
            let message = "a workflow has no tries: set them on each step";
            return Err(WorkError::Invalid(message.to_owned()));
        }
        let (queue, tenant) = (self.queue.clone(), self.tenant.clone());
        let job = self.apply_to(job);
        check_replacement(work, &job, queue, tenant).await?;
        Ok(job)
    }

    /// Overrides the options that `job` has from its kind.
    fn apply_to(mut self, mut job: NewJob) -> NewJob {
        if self.workflow && self.unique_states.is_empty() {
            self.unique_states = JobState::ALL.to_vec();
        }
        self.tags.retain(|tag| !job.tags.contains(tag));
        job.tags.append(&mut self.tags);
        let (states, within_ms, replace) = (self.unique_states, self.unique_within, self.replace);
        let unique =
            self.unique.map(|key| UniqueKey { key, states, within_ms, replace }.debouncing());
        NewJob {
            queue: self.queue.or(job.queue),
            priority: self.priority.or(job.priority),
            tries: self.tries.or(job.tries),
            timeout_ms: self.timeout.or(job.timeout_ms),
            run_at: self.at,
            delay_ms: self.after,
            tenant: self.tenant.or(job.tenant),
            unique: unique.or(job.unique),
            metadata: self.metadata,
            depends_on: self.depends_on,
            run_if: self.run_if,
            workflow: self.workflow,
            ..job
        }
    }
}

/// Refuses a `queue` or `tenant` that would be ignored, because `job` replaces a job with another.
async fn check_replacement(
    work: &Work,
    job: &NewJob,
    queue: Option<String>,
    tenant: Option<String>,
) -> Result<(), WorkError> {
    use purlin_work::engine::{JobRef, Query, QueryResult};
    let is_affected = |it: &&UniqueKey| it.replace && (queue.is_some() || tenant.is_some());
    let Some(unique) = job.unique.as_ref().filter(is_affected) else { return Ok(()) };
    let query = Query::Job(JobRef::Key { kind: job.kind.clone(), key: unique.key.clone() });
    // Unlike a query, a poll does not wait for the outbox. Reading the kinds has made it current.
    let old = match Box::pin(work.poll(query, std::time::Duration::ZERO)).await {
        Ok(QueryResult::Job(old)) if old.journal.is_empty() => old.job,
        Ok(_) | Err(WorkError::Refused(_)) => return Ok(()),
        Err(error) => return Err(error),
    };
    let age = work.clock().wall().as_millis().saturating_sub(old.created_at);
    let waiting = [JobState::Available, JobState::Scheduled, JobState::Retrying, JobState::Waiting];
    let is_replaced = waiting.contains(&old.state)
        && (unique.states.is_empty() || unique.states.contains(&old.state))
        && unique.within_ms.is_none_or(|window| age < window);
    let kept = [("queue", old.queue, queue), ("tenant", old.tenant.unwrap_or_default(), tenant)];
    match kept.iter().find(|(_, old, new)| new.as_ref().is_some_and(|new| new != old)) {
        Some((option, value, _)) if is_replaced => Err(WorkError::Invalid(format!(
            "replace cannot change the {option} {value:?} of job {}: cancel that job first, or \
             omit the {option}",
            old.id
        ))),
        _ => Ok(()),
    }
}

/// Jobs that are enqueued atomically. A single `JobRequest` is also a valid body.
#[derive(Debug, ToSchema)]
pub(crate) struct EnqueueRequest {
    /// 1 to 10,000 jobs.
    pub(crate) jobs: Vec<JobRequest>,
    /// Makes the jobs a batch, even if this list is empty. Each callback runs after the batch,
    /// under its `run_if`.
    pub(crate) callbacks: Option<Vec<JobRequest>>,
}

impl EnqueueRequest {
    pub(crate) fn parse(json: &str) -> Parsed<Self> {
        if !entries(json)?.iter().any(|(name, _)| letters(name).eq(*b"jobs")) {
            return Ok(Self { jobs: vec![JobRequest::parse(json)?], callbacks: None });
        }
        let fields = Fields::parse(json, "jobs callbacks")?;
        let list = |name, min| -> Parsed<Vec<JobRequest>> {
            let (items, max) = (fields.list(name), limits::JOBS_PER_COMMAND_MAX);
            if !(min..=max).contains(&items.len()) {
                return Err(format!("{name} must have {min} to {max} items, not {}", items.len()));
            }
            let job =
                |(at, it)| JobRequest::parse(it).map_err(|why| format!("{name}[{at}]: {why}"));
            items.into_iter().enumerate().map(job).collect()
        };
        let callbacks = fields.raw("callbacks").map(|_| list("callbacks", 0)).transpose()?;
        Ok(Self { jobs: list("jobs", 1)?, callbacks })
    }
}

/// Parses the body of a bulk action.
///
/// Also returns the arguments that the selected jobs must have, each as a path and JSON text.
pub(crate) fn selection(json: &str, action: Action) -> Parsed<(Selection, Vec<(String, &str)>)> {
    let fields = Fields::parse(json, "ids all state queue kind tag tenant args parent workflows")?;
    let args = entries(fields.raw("args").unwrap_or("{}")).map_err(|why| format!("args: {why}"))?;
    let mut filter = JobFilter {
        states: fields.states("state")?,
        queue: fields.text("queue")?,
        kind: fields.text("kind")?,
        tag: fields.text("tag")?,
        tenant: fields.text("tenant")?,
        parent: match fields.ids("parent")?[..] {
            [] if fields.raw("parent").is_none() => None,
            [id] => Some(id),
            _ => return Err("parent must be one job id".to_owned()),
        },
        workflows: fields.flag("workflows")?,
    };
    let has_filter = fields.flag("all")? || !args.is_empty() || filter != JobFilter::default();
    if has_filter == fields.raw("ids").is_some() {
        return Err(r#"give either "ids", or a filter such as "queue", or "all": true"#.to_owned());
    }
    if !has_filter {
        return Ok((Selection::Ids(fields.ids("ids")?), args));
    }
    if action == Action::Retry && filter.states.is_empty() {
        filter.states = vec![JobState::Retrying, JobState::Parked, JobState::Discarded];
    }
    Ok((Selection::Filter { filter: Box::new(filter), cursor: None }, args))
}

/// Parses the limits of a queue.
pub(crate) fn limit_changes(json: &str) -> Parsed<Vec<QueueChange>> {
    const NAMES: &str = "local_limit global_limit tenant_limit rate tenant_rate weights";
    let fields = Fields::parse(json, NAMES)?;
    let mut changes = Vec::new();
    for name in NAMES.split(' ').filter(|name| fields.has(name)) {
        let limit = || fields.number(name, 0, u32::MAX);
        changes.push(match name {
            "local_limit" => QueueChange::LocalLimit(limit()?),
            "global_limit" => QueueChange::GlobalLimit(limit()?),
            "tenant_limit" => QueueChange::TenantLimit(limit()?),
            "rate" => QueueChange::Rate(fields.rate(name)?),
            "tenant_rate" => QueueChange::TenantRate(fields.rate(name)?),
            _ => continue,
        });
    }
    for (tenant, weight) in entries(fields.raw("weights").unwrap_or("{}"))? {
        let weight = number("a weight", weight, 1, 1_000)?;
        changes.push(QueueChange::Weight(TenantWeight { tenant, weight }));
    }
    if changes.is_empty() {
        return Err(format!("give at least one of {}", NAMES.replace(' ', ", ")));
    }
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use purlin_work::engine::StartRate;

    use super::*;

    fn job(fields: &str) -> Parsed<JobRequest> {
        JobRequest::parse(&format!(r#"{{"kind": "a", {fields}}}"#))
    }

    #[test]
    fn field_names_ignore_letter_case_and_separators() {
        for name in ["depends_on", "Depends-On", "dependsOn"] {
            assert_eq!(job(&format!(r#""{name}": [7, "8"]"#)).unwrap().depends_on, [7, 8]);
        }
    }

    #[test]
    fn an_invalid_field_is_refused_with_a_remedy() {
        for (fields, remedy) in [
            (r#""priorty": 1"#, r#"did you mean "priority"?"#),
            (r#""Kind": "b""#, "given twice"),
            (r#""priority": 10"#, "from 0 to 9"),
            (r#""after": 30"#, "with a unit"),
            (r#""at": "2030-01-31 07:00""#, "with an offset"),
            (r#""at": 1896073200"#, "Unix milliseconds"),
            (r#""replace": true"#, "need a key"),
            (r#""unique": """#, "give a key"),
        ] {
            let message = job(fields).unwrap_err();
            assert!(message.contains(remedy), "{fields}: {message}");
        }
    }

    #[test]
    fn all_spellings_of_a_time_agree() {
        for at in [r#""2030-01-31T07:00Z""#, r#""2030-01-31 08:00:00+01:00""#, "1896073200000"] {
            assert_eq!(job(&format!(r#""at": {at}"#)).unwrap().at, Some(1_896_073_200_000));
        }
    }

    #[test]
    fn a_bulk_action_never_selects_all_jobs_by_omission() {
        for json in ["{}", r#"{"state": ""}"#, r#"{"queue": null}"#, r#"{"all": false}"#] {
            selection(json, Action::Cancel).unwrap_err();
        }
        let (jobs, _) = selection(r#"{"ids": []}"#, Action::Cancel).unwrap();
        assert_eq!(jobs, Selection::Ids(Vec::new()));
    }

    #[test]
    fn null_removes_a_limit_and_omission_keeps_it() {
        let changes = limit_changes(r#"{"global_limit": null, "rate": "10/s"}"#).unwrap();
        let rate = StartRate { count: 10, per_ms: 1_000 };
        assert_eq!(changes, [QueueChange::GlobalLimit(None), QueueChange::Rate(Some(rate))]);
    }
}
