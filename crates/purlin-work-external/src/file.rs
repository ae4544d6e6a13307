//! The work file: its sections, and their registration with the job store.

use std::{fs::File, io::Read as _, path::Path, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use purlin_work::{
    Cron, JobState, Kind, Missed, Unique,
    engine::{
        Command, Engine, Json, Now, QueueChange, StartRate,
        cron::Schedule,
        limits::{KEY_BYTES_MAX, TABLE_MAX},
    },
    workflow::Workflow,
};
use toml::de::{DeTable, DeValue};

use crate::{
    Host, Trigger,
    action::{self, Action},
    json, registration,
    table::{Parsed, Table, suggestion},
    workflow::Definition,
};

const FILE_BYTES_MAX: usize = 1 << 20;
const JOB_KEYS: &[&str] = &[
    "queue",
    "priority",
    "tags",
    "unique",
    "unique_within",
    "unique_states",
    "per",
    "rate",
    "limit",
    "encrypted",
    "outlive_lease",
];
const TARGET_KEYS: &[&str] = &["job", "workflow", "signal", "key"];
const SCOPE_KEYS: &[&str] = &["subscription", "scope", "types", "tags", "streams", "from"];
/// Marks the stored cron entries that came from a file, and so are removed with their table.
pub(crate) const CRON_PREFIX: &str = "file.";

/// Why a work file cannot be used. The text names the key or the line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct FileError(pub(crate) String);

/// Queues, jobs, cron entries, workflows, triggers and pipelines, read from TOML and checked.
#[derive(Debug, Default)]
pub struct WorkFile {
    pub(crate) queues: Vec<Queue>,
    pub(crate) jobs: Vec<(Kind, Arc<Action>)>,
    pub(crate) workflows: Vec<Arc<Definition>>,
    pub(crate) cron: Vec<CronEntry>,
    triggers: Vec<Trigger>,
    #[cfg(feature = "events")]
    pub(crate) scope_triggers: Vec<crate::scopes::ScopeTrigger>,
    #[cfg(feature = "pipelines")]
    pub(crate) pipelines: Vec<crate::pipeline::Definition>,
    encrypted: Vec<String>,
    /// The hash of the text.
    pub(crate) digest: u64,
}

#[derive(Debug)]
pub(crate) struct Queue {
    pub(crate) name: String,
    pub(crate) at_once: Option<u32>,
    pub(crate) changes: Vec<QueueChange>,
}

#[derive(Debug)]
pub(crate) struct CronEntry {
    pub(crate) name: String,
    pub(crate) kind: String,
    pub(crate) cron: Cron,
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
        file.digest = purlin_core::Fnv1a::hash(text.as_bytes());
        root.allow(&[&["queues", "jobs", "workflows", "cron", "triggers", "pipelines"]])?;
        for (name, table) in root.named_tables("queues")? {
            file.queues.push(parse_queue(name, &table)?);
        }
        for (name, table) in root.named_tables("jobs")? {
            let action = Action::parse(&table, JOB_KEYS, &action::SCOPE.map(String::from), dir)?;
            let kind = parse_kind(name, &table, &action)?;
            kind.check(None).map_err(|error| table.error("", &error))?;
            file.encrypted.extend(table.switch("encrypted")?.then(|| name.to_owned()));
            file.jobs.push((kind, action));
        }
        for (name, table) in root.named_tables("workflows")? {
            if file.kinds().contains(&name) {
                return Err(table.error("", &"a job has the same name"));
            }
            file.workflows.push(Definition::parse(name, &table, dir)?);
        }
        let source = DeTable::parse_recoverable(text).0.into_inner();
        for (name, table) in root.named_tables("cron")? {
            let args = cron_args(&source, name);
            file.cron.push(file.parse_cron(format!("{CRON_PREFIX}{name}"), &table, args)?);
        }
        for table in root.tables("triggers")? {
            file.add_trigger(&table)?;
            check_trigger_key(&root, &table)?;
        }
        for (name, table) in root.named_tables("pipelines")? {
            file.add_pipeline(name, &table, dir)?;
        }
        let counts = [
            ("queues", file.queues.len()),
            ("jobs", file.kinds().len()),
            ("cron", file.cron.len()),
        ];
        if let Some((key, count)) = counts.into_iter().find(|(_, count)| *count > TABLE_MAX) {
            return Err(root.error(key, &format!("{count} entries exceed limit {TABLE_MAX}")));
        }
        Ok(file)
    }

    /// Returns the names of the jobs and workflows.
    #[must_use]
    pub fn kinds(&self) -> Vec<&str> {
        let jobs = self.jobs.iter().map(|(kind, _)| kind.name());
        jobs.chain(self.workflows.iter().map(|it| it.name.as_str())).collect()
    }

    /// Returns the names of the jobs that encrypt their arguments. Their node needs a key.
    #[must_use]
    pub fn encrypted_kinds(&self) -> &[String] {
        &self.encrypted
    }

    /// Whether a job or a step runs an operating-system command.
    #[must_use]
    pub fn has_commands(&self) -> bool {
        #[cfg(feature = "pipelines")]
        if self.pipelines.iter().any(crate::pipeline::Definition::has_commands) {
            return true;
        }
        self.jobs.iter().any(|(_, action)| action.is_command())
            || self.workflows.iter().flat_map(|it| it.actions()).any(|action| action.is_command())
    }

    /// Returns the workflows for a rehearsal. They cannot run commands.
    #[must_use]
    pub fn workflows(&self) -> Vec<Workflow> {
        self.workflows.iter().map(|it| it.workflow(&Arc::default())).collect()
    }

    /// Returns the task that registers all definitions and runs the triggers. It retries while the
    /// store is unavailable. An entry that the store refuses raises the alarm `work_file`, and
    /// is tried again each minute. It delays only the entries that depend on it.
    ///
    /// # Errors
    /// `host` does not run commands although the file has some, or a trigger cannot subscribe. A file
    /// with pipelines is refused, because only the setting `work.file` starts them.
    pub fn serve(mut self, host: Host) -> Result<BoxFuture<'static, ()>, FileError> {
        let Host { work, pubsub, runners, applied, .. } = host;
        if self.has_commands() && runners.exec.is_none() {
            return Err(FileError("the file has commands, but the host runs none".to_owned()));
        }
        #[cfg(feature = "pipelines")]
        if !self.pipelines.is_empty() {
            return Err(FileError("the file has pipelines: name it in work.file".to_owned()));
        }
        let triggers = self.triggers.drain(..).map(|trigger| {
            let kind = trigger.kind.clone();
            trigger.subscribe(&work, &pubsub).map(|task| (kind, task))
        });
        let triggers: Result<Vec<_>, _> = triggers.collect();
        let triggers = triggers.map_err(|error| FileError(format!("triggers: {error}")))?;
        #[cfg(feature = "events")]
        let triggers = self.scope_triggers.drain(..).try_fold(triggers, |mut all, trigger| {
            let Some(store) = host.events.clone() else {
                let text = "a trigger on events needs raft.voters or events.postgres_url_file";
                return Err(FileError(text.to_owned()));
            };
            all.push((trigger.target.kind.clone(), trigger.follow(store, work.clone())));
            Ok(all)
        })?;
        Ok(Box::pin(registration::serve(self, work, Arc::new(runners), triggers, applied)))
    }

    fn parse_cron(
        &self,
        name: String,
        table: &Table<'_>,
        args: Option<&DeValue<'_>>,
    ) -> Parsed<CronEntry> {
        table.allow(&[
            &["schedule", "zone", "missed", "job", "workflow", "args"],
            &["skip_unfinished"],
        ])?;
        let (schedule, zone) = (table.required("schedule")?, table.text("zone")?.unwrap_or(""));
        let parsed = Schedule::parse(schedule, zone).map_err(|error| table.error("", &error))?;
        if schedule.len() > KEY_BYTES_MAX {
            return Err(table.error("schedule", &format!("exceeds limit {KEY_BYTES_MAX} bytes")));
        } else if parsed.next_after(0).is_none() {
            return Err(table.error("schedule", &"matches no date"));
        }
        let missed = match &*table.text("missed")?.unwrap_or("once").to_ascii_lowercase() {
            "once" => Missed::Once,
            "skip" => Missed::Skip,
            "all" => Missed::All,
            _ => return Err(table.error("missed", &"must be once, skip or all")),
        };
        let kind = self.target(table)?;
        let args = args.map_or_else(|| Some("{}".to_owned()), json::from_toml);
        let args = args.ok_or_else(|| table.error("args", &"JSON has no nan and no inf"))?;
        self.check_args(kind, &args).map_err(|why| table.error("args", &why))?;
        let cron =
            Cron::new(&name, schedule, kind).zone(zone).missed(missed).args(&Json::from(args));
        let cron = if table.switch("skip_unfinished")? { cron.skip_unfinished() } else { cron };
        Ok(CronEntry { name, kind: kind.to_owned(), cron })
    }

    /// Checks that a job of the kind `name` with `args` can be enqueued and has all its values.
    fn check_args(&self, name: &str, args: &str) -> Result<(), String> {
        let job = self.jobs.iter().find(|(kind, _)| kind.name() == name);
        let kind = job.map_or_else(|| Kind::new(name), |(kind, _)| kind.clone());
        kind.check(Some(args)).map_err(|error| error.to_string())?;
        let steps = self.workflows.iter().filter(|it| it.name == name).flat_map(|it| it.actions());
        let actions = job.map(|(_, action)| action).into_iter().chain(steps);
        let values = format!(r#"{{"args":{args}}}"#);
        let mut paths = actions.flat_map(|action| action.paths_within("args"));
        let missing = paths.find(|path| json::lookup(&values, path).is_none());
        missing.map_or(Ok(()), |path| Err(format!("{name} reads {{{path}}}, which has no value")))
    }

    fn add_trigger(&mut self, table: &Table<'_>) -> Parsed<()> {
        if table.get("topic").is_none() && SCOPE_KEYS.iter().any(|key| table.get(key).is_some()) {
            table.allow(&[SCOPE_KEYS, TARGET_KEYS])?;
            return self.add_scope_trigger(table);
        }
        table.allow(&[&["topic"], TARGET_KEYS])?;
        let topic = table.required("topic")?;
        purlin_pubsub::Pattern::parse(topic).map_err(|error| table.error("topic", &error))?;
        self.triggers.push(self.parse_trigger(table, topic)?);
        Ok(())
    }

    #[cfg(feature = "events")]
    fn add_scope_trigger(&mut self, table: &Table<'_>) -> Parsed<()> {
        let new = crate::scopes::ScopeTrigger::parse(table, self.parse_trigger(table, "")?)?;
        if self.scope_triggers.iter().any(|it| it.name == new.name && it.scope == new.scope) {
            return Err(table.error("subscription", &"another trigger has the same name"));
        }
        self.scope_triggers.push(new);
        Ok(())
    }

    #[cfg(not(feature = "events"))]
    #[expect(clippy::unused_self, reason = "the feature adds the field")]
    fn add_scope_trigger(&self, table: &Table<'_>) -> Parsed<()> {
        Err(table
            .error("", &"a trigger on events needs the feature \"events\" of the purlin crate"))
    }

    #[cfg(feature = "pipelines")]
    fn add_pipeline(&mut self, name: &str, table: &Table<'_>, dir: &Path) -> Parsed<()> {
        self.pipelines.push(crate::pipeline::Definition::parse(name, table, dir)?);
        Ok(())
    }

    #[cfg(not(feature = "pipelines"))]
    fn add_pipeline(&self, _: &str, table: &Table<'_>, _: &Path) -> Parsed<()> {
        Err(table.error("", &"a pipeline needs the feature \"pipelines\" of the purlin crate"))
    }

    fn parse_trigger(&self, table: &Table<'_>, topic: &str) -> Parsed<Trigger> {
        let kind = self.target(table)?;
        match table.name("signal")? {
            Some(signal) => {
                let (name, key) = (table.required("workflow")?, table.required("key")?);
                let workflow = self.workflows.iter().filter(|it| it.name == name);
                let known: Vec<_> = workflow.flat_map(|it| it.signals()).collect();
                if !known.contains(&signal) {
                    let hint = suggestion(signal, &known);
                    return Err(table.error("signal", &format!("no step waits for it{hint}")));
                }
                Ok(Trigger::signal(topic, name, signal, key))
            }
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

/// Refuses a `key` that would replace another unique key of the trigger's job.
fn check_trigger_key(root: &Table<'_>, trigger: &Table<'_>) -> Parsed<()> {
    let Some((job, key)) = trigger.text("job")?.zip(trigger.text("key")?) else { return Ok(()) };
    for (_, table) in root.named_tables("jobs")?.iter().filter(|(name, _)| *name == job) {
        if table.list("unique")?.is_some_and(|fields| fields != [key]) {
            let text = format!("it would replace jobs.{job}.unique: remove one of the two");
            return Err(trigger.error("key", &text));
        }
    }
    Ok(())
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
    let changes: Vec<_> = changes.into_iter().flatten().collect();
    let command = Command::ChangeQueue { queue: name.to_owned(), changes: changes.clone() };
    let reply = Engine::default().apply(Now::default(), command);
    reply.into_result().map_err(|error| table.error("", &error))?;
    Ok(Queue { name: name.to_owned(), at_once, changes })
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
    kind = parse_unique(table)?.into_iter().fold(kind, Kind::unique);
    if table.switch("outlive_lease")? {
        kind = kind.outlive_lease();
    }
    Ok(if table.switch("encrypted")? { kind.encrypted() } else { kind })
}

fn parse_unique(table: &Table<'_>) -> Parsed<Option<Unique>> {
    let Some(fields) = table.list("unique")? else {
        let stray =
            ["unique_within", "unique_states"].into_iter().find(|it| table.get(it).is_some());
        let refuse = |key| Err(table.error(key, &"requires unique, a list of argument names"));
        return stray.map_or(Ok(None), refuse);
    };
    let unique =
        table.duration("unique_within")?.into_iter().fold(Unique::by(&fields), Unique::within);
    let Some(names) = table.list("unique_states")? else { return Ok(Some(unique)) };
    let mut states: Vec<JobState> = Vec::new();
    for name in names {
        match name.to_ascii_lowercase().as_str() {
            "unfinished" => states.extend(JobState::UNFINISHED),
            "all" => states.extend(JobState::ALL),
            name => {
                states.push(name.parse().map_err(|error| table.error("unique_states", &error))?)
            }
        }
    }
    let states: Vec<_> = JobState::ALL.into_iter().filter(|it| states.contains(it)).collect();
    if states.is_empty() {
        return Err(table.error("unique_states", &"needs at least one state"));
    }
    Ok(Some(unique.states(&states)))
}

/// Finds the `args` of a cron entry in the `source` of the file, where numbers have their digits.
fn cron_args<'a>(source: &'a DeTable<'a>, entry: &str) -> Option<&'a DeValue<'a>> {
    let get = |table: &'a DeTable<'a>, key: &str| {
        let mut entries = table.iter();
        entries.find(|(name, _)| name.get_ref().eq_ignore_ascii_case(key)).map(|it| it.1.get_ref())
    };
    get(get(source, "cron")?.get(entry)?.get_ref().as_table()?, "args")
}
