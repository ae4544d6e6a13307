//! The work file: its sections, and their registration with the job store.

use std::{fs::File, io::Read as _, path::Path, pin::pin, sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, join_all};
use purlin_core::Advice;
use purlin_work::{
    Cron, Job, Kind, Missed, Unique, Work, WorkError, Worker,
    engine::{Query, QueryResult, QueueChange, StartRate, cron::Schedule},
    workflow::Workflow,
};
use serde_json::Value;

use crate::{
    Host, Trigger,
    action::{self, Action, Failure, Runners},
    table::{Parsed, Table, suggestion},
    workflow::Definition,
};

const FILE_BYTES_MAX: usize = 1 << 20;
const JOB_KEYS: &[&str] =
    &["queue", "priority", "tags", "unique", "unique_within", "per", "rate", "limit", "encrypted"];
/// Marks the stored cron entries that came from a file, and so are removed with their table.
const CRON_PREFIX: &str = "file.";
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Why a work file cannot be used. The text names the key or the line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct FileError(pub(crate) String);

/// Queues, jobs, cron entries, workflows and triggers, read from TOML and checked.
#[derive(Debug, Default)]
pub struct WorkFile {
    queues: Vec<Queue>,
    pub(crate) jobs: Vec<(Kind, Arc<Action>)>,
    workflows: Vec<Arc<Definition>>,
    cron: Vec<(String, Cron)>,
    triggers: Vec<Trigger>,
}

#[derive(Debug)]
struct Queue {
    name: String,
    at_once: Option<u32>,
    changes: Vec<QueueChange>,
}

impl WorkFile {
    /// Reads the file at `path`. Commands start in its directory.
    ///
    /// # Errors
    /// The file is unreadable, exceeds 1 MiB or is invalid.
    pub fn load(path: &Path) -> Result<Self, FileError> {
        let read = || -> Result<Self, Box<dyn std::error::Error>> {
            let mut bytes = Vec::new();
            File::open(path)?.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
            if bytes.len() > FILE_BYTES_MAX {
                return Err(format!("the file exceeds limit {FILE_BYTES_MAX} bytes").into());
            }
            let dir = std::path::absolute(path)?.with_file_name("");
            Ok(Self::parse(&purlin_core::text::decode(&bytes)?, &dir)?)
        };
        read().map_err(|error| FileError(format!("{}: {error}", path.display())))
    }

    /// Parses `text`. Commands start in `dir`, which must be absolute.
    ///
    /// # Errors
    /// The first invalid key.
    pub fn parse(text: &str, dir: &Path) -> Result<Self, FileError> {
        let entries = text.parse::<toml::Table>().map_err(|error| {
            // The error's own text quotes the line, which may hold a secret.
            let before = text.bytes().take(error.span().unwrap_or_default().start);
            let line = before.filter(|byte| *byte == b'\n').count() + 1;
            FileError(format!("line {line}: {}", error.message()))
        })?;
        let (root, mut file) = (Table::root(&entries), Self::default());
        root.allow(&[&["queues", "jobs", "workflows", "cron", "triggers"]])?;
        for (name, table) in root.named_tables("queues")? {
            file.queues.push(parse_queue(name, &table)?);
        }
        for (name, table) in root.named_tables("jobs")? {
            let action = Action::parse(&table, JOB_KEYS, &action::SCOPE.map(String::from), dir)?;
            file.jobs.push((parse_kind(name, &table, &action)?, action));
        }
        for (name, table) in root.named_tables("workflows")? {
            if file.kinds().contains(&name) {
                return Err(table.error("", &"a job has the same name"));
            }
            file.workflows.push(Definition::parse(name, &table, dir)?);
        }
        for (name, table) in root.named_tables("cron")? {
            let name = format!("{CRON_PREFIX}{name}");
            file.cron.push((name.clone(), file.parse_cron(&name, &table)?));
        }
        for table in root.tables("triggers")? {
            file.triggers.push(file.parse_trigger(&table)?);
        }
        Ok(file)
    }

    /// Returns the names of the jobs and workflows.
    #[must_use]
    pub fn kinds(&self) -> Vec<&str> {
        let jobs = self.jobs.iter().map(|(kind, _)| kind.name());
        jobs.chain(self.workflows.iter().map(|it| it.name.as_str())).collect()
    }

    /// Whether a job or a step runs an operating-system command.
    #[must_use]
    pub fn has_commands(&self) -> bool {
        self.jobs.iter().any(|(_, action)| action.is_command())
            || self.workflows.iter().any(|workflow| workflow.has_commands())
    }

    /// Returns the workflows for a rehearsal. They cannot run commands.
    #[must_use]
    pub fn workflows(&self) -> Vec<Workflow> {
        self.workflows.iter().map(|it| it.workflow(&Arc::default())).collect()
    }

    /// Returns the task that registers all definitions and then runs the triggers. It retries
    /// while the store is unavailable.
    ///
    /// # Errors
    /// `host` does not run commands although the file has some, or a trigger cannot subscribe.
    pub fn serve(mut self, host: Host) -> Result<BoxFuture<'static, ()>, FileError> {
        let Host { work, pubsub, runners } = host;
        if self.has_commands() && runners.exec.is_none() {
            return Err(FileError("the file has commands, but the host runs none".to_owned()));
        }
        let triggers = self.triggers.drain(..).map(|trigger| trigger.subscribe(&work, &pubsub));
        let triggers: Result<Vec<_>, _> = triggers.collect();
        let triggers = triggers.map_err(|error| FileError(format!("triggers: {error}")))?;
        let runners = Arc::new(runners);
        Ok(Box::pin(async move {
            while let Err(error) = self.register(&work, &runners).await {
                if error.advice() == Advice::GiveUp {
                    tracing::error!(%error, "cannot register the work file; retrying in a minute");
                    tokio::time::sleep(Duration::from_secs(60)).await;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
            join_all(triggers).await;
        }))
    }

    /// Stores the limits first, so that no job starts without them.
    async fn register(&self, work: &Work, runners: &Arc<Runners>) -> Result<(), WorkError> {
        let mut worker = Worker::new();
        for Queue { name, at_once, changes } in &self.queues {
            work.queue(name).declare(changes).await?;
            if let Some(at_once) = at_once {
                worker = worker.at_once(name, *at_once);
            }
        }
        self.remove_stale_cron(work).await?;
        for (kind, action) in &self.jobs {
            let (action, runners) = (Arc::clone(action), Arc::clone(runners));
            worker = worker.job(kind.clone(), move |job: Job, args: Value| {
                let (action, runners) = (Arc::clone(&action), Arc::clone(&runners));
                async move {
                    let values = action::values(&job, &args, &job.key(), job.attempt());
                    let result = action.run(&runners, &job, &values, pin!(job.cancelled())).await;
                    result.map_err(Failure::into_error)
                }
            });
        }
        work.register(worker).await?;
        for definition in &self.workflows {
            work.serve_workflow(definition.workflow(runners)).await?;
        }
        for (_, cron) in &self.cron {
            work.put_cron(cron.clone()).await?;
        }
        Ok(())
    }

    /// Keeps the entries for other kinds, because other nodes may have other files.
    async fn remove_stale_cron(&self, work: &Work) -> Result<(), WorkError> {
        let QueryResult::Cron(stored) = work.query(Query::Cron).await? else { return Ok(()) };
        for entry in stored {
            if entry.name.starts_with(CRON_PREFIX)
                && self.kinds().contains(&entry.kind.as_str())
                && !self.cron.iter().any(|(name, _)| *name == entry.name)
            {
                work.remove_cron(&entry.name).await?;
            }
        }
        Ok(())
    }

    fn parse_cron(&self, name: &str, table: &Table<'_>) -> Parsed<Cron> {
        table.allow(&[
            &["schedule", "zone", "missed", "job", "workflow", "args"],
            &["skip_unfinished"],
        ])?;
        let (schedule, zone) = (table.required("schedule")?, table.text("zone")?.unwrap_or(""));
        Schedule::parse(schedule, zone).map_err(|error| table.error("", &error))?;
        let missed = match &*table.text("missed")?.unwrap_or("once").to_ascii_lowercase() {
            "once" => Missed::Once,
            "skip" => Missed::Skip,
            "all" => Missed::All,
            _ => return Err(table.error("missed", &"must be once, skip or all")),
        };
        let cron = Cron::new(name, schedule, self.target(table)?).zone(zone).missed(missed);
        let cron = if table.switch("skip_unfinished")? { cron.skip_unfinished() } else { cron };
        Ok(table.get("args").into_iter().fold(cron, |cron, args| cron.args(&to_json(args))))
    }

    fn parse_trigger(&self, table: &Table<'_>) -> Parsed<Trigger> {
        table.allow(&[&["topic", "job", "workflow", "signal", "key"]])?;
        let (topic, kind) = (table.required("topic")?, self.target(table)?);
        purlin_pubsub::Pattern::parse(topic).map_err(|error| table.error("topic", &error))?;
        match table.name("signal")? {
            Some(signal) => Ok(Trigger::signal(
                topic,
                table.required("workflow")?,
                signal,
                table.required("key")?,
            )),
            None => {
                Ok(table.text("key")?.into_iter().fold(Trigger::enqueue(topic, kind), Trigger::key))
            }
        }
    }

    /// Reads `job` or `workflow`, which must name a kind of this file.
    fn target<'a>(&self, table: &Table<'a>) -> Parsed<&'a str> {
        let kinds = self.kinds();
        let (jobs, workflows) = kinds.split_at(self.jobs.len());
        let (key, name, known) = match (table.text("job")?, table.text("workflow")?) {
            (Some(name), None) => ("job", name, jobs),
            (None, Some(name)) => ("workflow", name, workflows),
            _ => return Err(table.error("", &"set either job or workflow")),
        };
        if known.contains(&name) {
            return Ok(name);
        }
        Err(table.error(key, &format!("the file has no {key} {name:?}{}", suggestion(name, known))))
    }
}

fn parse_queue(name: &str, table: &Table<'_>) -> Parsed<Queue> {
    table.allow(&[&["at_once", "limit", "rate", "tenant_limit", "tenant_rate"]])?;
    let rate = |(count, per): (u32, Duration)| {
        Some(StartRate { count, per_ms: per.as_millis().try_into().unwrap_or(u64::MAX) })
    };
    let changes = [
        table.count("limit")?.map(Some).map(QueueChange::GlobalLimit),
        table.rate("rate")?.map(rate).map(QueueChange::Rate),
        table.count("tenant_limit")?.map(Some).map(QueueChange::TenantLimit),
        table.rate("tenant_rate")?.map(rate).map(QueueChange::TenantRate),
    ];
    let at_once = table.number("at_once", 0..=10_000)?;
    Ok(Queue { name: name.to_owned(), at_once, changes: changes.into_iter().flatten().collect() })
}

fn parse_kind(name: &str, table: &Table<'_>, action: &Action) -> Parsed<Kind> {
    let priority = table.number("priority", 0..=9)?.and_then(|it| u8::try_from(it).ok());
    let mut kind = Kind::new(name).timeout(action.timeout);
    kind = action.tries.into_iter().fold(kind, Kind::tries);
    kind = action.backoff.into_iter().fold(kind, Kind::backoff);
    kind = priority.into_iter().fold(kind, Kind::priority);
    kind = table.name("queue")?.into_iter().fold(kind, Kind::queue);
    kind = table.list("tags")?.into_iter().flatten().fold(kind, Kind::tag);
    kind = table.text("per")?.into_iter().fold(kind, Kind::per);
    kind = table.count("limit")?.into_iter().fold(kind, Kind::limit);
    if let Some((count, per)) = table.rate("rate")? {
        kind = kind.rate(count, per);
    }
    let within = table.duration("unique_within")?;
    if let Some(fields) = table.list("unique")? {
        kind = kind.unique(within.into_iter().fold(Unique::by(&fields), Unique::within));
    } else if within.is_some() {
        return Err(table.error("unique_within", &"requires unique, a list of argument names"));
    }
    Ok(if table.switch("encrypted")? { kind.encrypted() } else { kind })
}

fn to_json(value: &toml::Value) -> Value {
    match value {
        toml::Value::String(text) => text.as_str().into(),
        toml::Value::Integer(number) => (*number).into(),
        toml::Value::Float(number) => (*number).into(),
        toml::Value::Boolean(is_on) => (*is_on).into(),
        toml::Value::Datetime(time) => time.to_string().into(),
        toml::Value::Array(items) => items.iter().map(to_json).collect(),
        toml::Value::Table(table) => table.iter().map(|(key, it)| (key, to_json(it))).collect(),
    }
}
