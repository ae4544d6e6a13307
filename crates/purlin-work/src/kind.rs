//! The options of a kind of job.

pub(crate) mod json;

use std::{sync::Arc, time::Duration};

use base64::{Engine as _, prelude::BASE64_STANDARD_NO_PAD as BASE64};
use purlin_work_engine::{
    Command, Engine, JobState, KindSpec, NewJob, Now, RunnerId, RunnerSpec, StartRate, UniqueKey,
};
use ring::digest;
use serde::{Deserialize, Serialize};

use crate::{Backoff, WorkError, backoff::millis};

/// A longer unique key is stored as its hash.
const READABLE_KEY_BYTES_MAX: usize = 64;

/// The name and the options of a kind of job. Cheap to clone.
///
/// The name is stored with each job, so it must stay the same across releases.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Kind(Arc<Options>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Options {
    spec: KindSpec,
    rules: EnqueueRules,
    backoff: Backoff,
    outlives_lease: bool,
}

/// The options that the enqueuing node applies. They are stored with the kind, for nodes without
/// its code.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct EnqueueRules {
    version: u8,
    unique: Option<UniqueKey>,
    unique_by: Option<Vec<String>>,
    per: Option<String>,
    tags: Vec<String>,
    encrypted: bool,
}

const RULES_VERSION: u8 = 1;

impl Kind {
    /// Creates a kind with 20 tries and no timeout, in the queue `default`.
    pub fn new(name: impl Into<String>) -> Self {
        Self(Arc::default()).with(|options| options.spec.name = name.into())
    }

    /// Sets the queue.
    pub fn queue(self, queue: impl Into<String>) -> Self {
        self.with(|options| options.spec.queue = Some(queue.into()))
    }

    /// Sets the number of failed tries after which a job is discarded.
    pub fn tries(self, tries: u32) -> Self {
        self.with(|options| options.spec.tries = Some(tries))
    }

    /// Fails a try that runs longer than `timeout`.
    pub fn timeout(self, timeout: Duration) -> Self {
        self.with(|options| options.spec.timeout_ms = Some(millis(timeout)))
    }

    /// Sets the delay between tries.
    pub fn backoff(self, backoff: Backoff) -> Self {
        self.with(|options| options.backoff = backoff)
    }

    /// Sets the priority, from 0, which runs first, to 9.
    pub fn priority(self, priority: u8) -> Self {
        self.with(|options| options.spec.priority = Some(priority))
    }

    /// Adds a tag to each job.
    pub fn tag(self, tag: impl Into<String>) -> Self {
        self.with(|options| options.rules.tags.push(tag.into()))
    }

    pub(crate) fn tags(&self) -> &[String] {
        &self.0.rules.tags
    }

    /// Encrypts the arguments and the [output](crate::Job::log) with the node's
    /// [`Keys`](crate::Keys).
    ///
    /// Results, errors, metadata and the [`per`](Self::per) argument stay readable. Unique
    /// arguments are stored as an unsalted hash, which does not hide a value that can be guessed.
    pub fn encrypted(self) -> Self {
        self.with(|options| options.rules.encrypted = true)
    }

    /// Makes an enqueue return an existing job instead of creating a duplicate.
    pub fn unique(self, unique: Unique) -> Self {
        self.with(|options| {
            (options.rules.unique, options.rules.unique_by) = (Some(unique.key), unique.arguments);
        })
    }

    /// Uses the value of `argument` as the tenant. Tenants take fair turns, and each has its own
    /// [`rate`](Self::rate) and [`limit`](Self::limit).
    pub fn per(self, argument: impl Into<String>) -> Self {
        self.with(|options| options.rules.per = Some(argument.into()))
    }

    /// Starts at most `count` jobs in any `period`, in the whole cluster.
    pub fn rate(self, count: u32, period: Duration) -> Self {
        self.with(|options| options.spec.rate = Some(StartRate { count, per_ms: millis(period) }))
    }

    /// Runs at most `limit` jobs of each tenant at once, in the whole cluster. Jobs without a
    /// tenant count as one tenant. A queue's limit covers all tenants together.
    pub fn limit(self, limit: u32) -> Self {
        self.with(|options| options.spec.limit = Some(limit))
    }

    /// Lets a running job continue when its node cannot renew the lease, as in an outage of the
    /// store. Another node may then start the job too, so two tries can overlap.
    ///
    /// When the store returns, the node claims the job again for the same try, and so keeps its
    /// result. If the job has gone to another node, the result is refused, and the handler is
    /// stopped after one more lease. [`Job::progress`](crate::Job::progress) fails in the meantime.
    /// A workflow cannot have this option.
    pub fn outlive_lease(self) -> Self {
        self.with(|options| options.outlives_lease = true)
    }

    /// Marks the jobs as workflows. A cancellation only notifies their handler.
    pub fn workflow(self) -> Self {
        self.with(|options| options.spec.workflow = true)
    }

    /// Identifies the code of a workflow.
    pub fn version(self, version: u64) -> Self {
        self.with(|options| options.spec.version = version)
    }

    /// Returns the name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.0.spec.name
    }

    /// Returns the name of the queue.
    #[must_use]
    pub fn queue_name(&self) -> &str {
        self.0.spec.queue.as_deref().unwrap_or(purlin_work_engine::limits::DEFAULT_QUEUE)
    }

    /// Returns whether the jobs are workflows.
    #[must_use]
    pub fn is_workflow(&self) -> bool {
        self.0.spec.workflow
    }

    /// Returns whether the kind has an option that is stored with each job at its enqueue.
    pub(crate) fn changes_new_jobs(&self) -> bool {
        let Options { spec, rules, .. } = &*self.0;
        spec.queue.is_some()
            || spec.priority.is_some()
            || *rules != EnqueueRules { version: rules.version, ..EnqueueRules::default() }
    }

    /// Sets the version of a plain job's kind that has none.
    pub(crate) fn or_version(self, version: u64) -> Self {
        if self.0.spec.version == 0 && !self.is_workflow() { self.version(version) } else { self }
    }

    /// Checks the options without a store. With `args`, which is JSON text, it also checks that a
    /// job with these arguments can be enqueued.
    ///
    /// # Errors
    /// The error that a registration or an enqueue would return.
    pub fn check(&self, args: Option<&str>) -> Result<(), WorkError> {
        let (mut job, mut kind) = (NewJob::new(self.name(), args.unwrap_or("{}")), self.clone());
        if args.is_none() {
            kind = kind.with(|it| (it.rules.per, it.rules.unique_by) = (None, Some(Vec::new())));
        }
        kind.apply(&mut job, None)?;
        let id = RunnerId { node: "check".to_owned(), incarnation: 1, session: 1 };
        let kinds = vec![self.to_spec()];
        let runner = RunnerSpec { id, lease_ms: 10_000, kinds, ..RunnerSpec::default() };
        let enqueue = Command::Enqueue { request: "check".to_owned(), jobs: vec![job] };
        let mut engine = Engine::default();
        for command in [Command::Register(runner), enqueue] {
            engine.apply(Now::default(), command).into_result()?;
        }
        Ok(())
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.0.rules.encrypted
    }

    pub(crate) fn outlives_lease(&self) -> bool {
        self.0.outlives_lease
    }

    pub(crate) fn retry_delay(&self, attempt: u32, random: u64) -> Duration {
        self.0.backoff.delay(attempt, random)
    }

    pub(crate) fn to_spec(&self) -> KindSpec {
        let rules = EnqueueRules { version: RULES_VERSION, ..self.0.rules.clone() };
        let options = serde_json::to_string(&rules).expect("the rules contain no map");
        KindSpec { options: options.into(), ..self.0.spec.clone() }
    }

    /// Reads the options that a node has registered. They lack the backoff and
    /// [`outlive_lease`](Self::outlive_lease).
    ///
    /// # Errors
    /// The options are of a newer release.
    pub fn from_spec(spec: KindSpec) -> Result<Self, WorkError> {
        let rules = serde_json::from_str::<Option<EnqueueRules>>(&spec.options);
        match rules.map(Option::unwrap_or_default) {
            Ok(rules) if rules.version <= RULES_VERSION => {
                Ok(Self(Arc::new(Options { spec, rules, ..Options::default() })))
            }
            _ => Err(WorkError::Invalid(format!(
                "kind {:?} has options of a newer release: enqueue it on an upgraded node",
                spec.name
            ))),
        }
    }

    /// Fills in the options that `job` leaves unset. `unique` overrides the kind's rule.
    pub(crate) fn apply(&self, job: &mut NewJob, unique: Option<Unique>) -> Result<(), WorkError> {
        let Options { spec, rules, .. } = &*self.0;
        job.queue = job.queue.take().or_else(|| spec.queue.clone());
        job.priority = job.priority.or(spec.priority);
        job.tries = job.tries.or(spec.tries);
        job.timeout_ms = job.timeout_ms.or(spec.timeout_ms);
        job.workflow = spec.workflow;
        job.tags.retain(|tag| !rules.tags.contains(tag));
        job.tags.extend_from_slice(&rules.tags);
        let (key, unique_by) = match &unique {
            Some(unique) => (Some(&unique.key), &unique.arguments),
            None => (rules.unique.as_ref(), &rules.unique_by),
        };
        job.unique = key.cloned().map(|key| if spec.workflow { key } else { key.debouncing() });
        let per = rules.per.as_ref().filter(|_| job.tenant.is_none());
        if per.is_none() && unique_by.is_none() {
            return Ok(());
        }
        let args = json::canonical(&job.args)
            .map_err(|error| WorkError::Invalid(format!("invalid arguments: {error}")))?;
        if let Some(name) = per {
            let value = self.argument(&args, name)?;
            job.tenant = Some(serde_json::from_str(&value).unwrap_or_else(|_| value.clone()));
        }
        if let (Some(unique), Some(names)) = (&mut job.unique, unique_by) {
            unique.key = self.unique_key(&args, names)?;
        }
        Ok(())
    }

    /// The result is stored, so it must be the same in every release.
    fn unique_key(&self, args: &str, names: &[String]) -> Result<String, WorkError> {
        let mut parts = Vec::new();
        for name in names {
            parts.push(format!("{name}={}", self.argument(args, name)?));
        }
        let key = if names.is_empty() { args.to_owned() } else { parts.join(",") };
        if self.is_encrypted() || key.len() > READABLE_KEY_BYTES_MAX {
            return Ok(BASE64.encode(digest::digest(&digest::SHA256, key.as_bytes())));
        }
        Ok(key)
    }

    /// A missing argument is an error, because a misspelt name would give all jobs the same key.
    fn argument(&self, args: &str, name: &str) -> Result<String, WorkError> {
        let fields = json::fields(args).unwrap_or_default();
        let nested = || {
            name.split('.').try_fold(args.into(), |json: purlin_work_engine::Json, field| {
                json::fields(&json).ok()?.remove(field)
            })
        };
        fields.get(name).cloned().or_else(nested).map(|value| value.as_str().to_owned()).ok_or_else(|| {
            let given: Vec<_> = fields.keys().collect();
            WorkError::Invalid(format!(
                "kind {:?} needs the argument {name:?} as a key, but the arguments are {given:?}",
                self.name()
            ))
        })
    }

    fn with(mut self, change: impl FnOnce(&mut Options)) -> Self {
        change(Arc::make_mut(&mut self.0));
        self
    }
}

/// When two jobs of one kind are duplicates.
///
/// By default an existing job counts until it is cancelled, discarded or removed by retention.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Unique {
    key: UniqueKey,
    /// The arguments from which the key is derived. Empty means all.
    arguments: Option<Vec<String>>,
}

impl Unique {
    /// Compares all arguments.
    pub fn args() -> Self {
        Self::by(&[])
    }

    /// Compares the named arguments.
    pub fn by(arguments: &[&str]) -> Self {
        let mut arguments: Vec<_> = arguments.iter().map(|&name| name.to_owned()).collect();
        arguments.sort();
        Self { key: UniqueKey::default(), arguments: Some(arguments) }
    }

    /// Compares `key` instead of the arguments.
    pub fn key(key: impl Into<String>) -> Self {
        Self { key: UniqueKey { key: key.into(), ..UniqueKey::default() }, arguments: None }
    }

    /// Counts only jobs that were enqueued in the last `window`.
    pub fn within(mut self, window: Duration) -> Self {
        self.key.within_ms = Some(millis(window));
        self
    }

    /// Counts only jobs in these states, such as [`JobState::UNFINISHED`].
    pub fn states(mut self, states: &[JobState]) -> Self {
        self.key.states = states.to_vec();
        self
    }

    /// Gives the existing job the new arguments, start time and options, if it waits for a try.
    /// It keeps its queue and tenant.
    /// Unless states or a window are set, only such a job counts as a duplicate.
    pub fn replace(mut self) -> Self {
        self.key.replace = true;
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(kind: &Kind, args: &str) -> Result<String, WorkError> {
        let mut job = NewJob::new("k", args);
        kind.apply(&mut job, None).map(|()| job.unique.unwrap().key)
    }

    #[test]
    fn a_unique_key_ignores_order_spacing_and_other_arguments() {
        let kind = Kind::new("k").unique(Unique::by(&["b", "a"]));
        let args = r#"{"c": 1, "b": {"y": 2, "x": 1}, "a": "7"}"#;
        assert_eq!(key(&kind, args).unwrap(), r#"a="7",b={"x":1,"y":2}"#);
    }

    #[test]
    fn a_unique_key_keeps_the_digits_of_its_numbers() {
        let args = r#"{"a": [1.10, 2500000000000000000001, "\u0041"]}"#;
        let key = key(&Kind::new("k").unique(Unique::by(&["a"])), args);
        assert_eq!(key.unwrap(), r#"a=[1.10,2500000000000000000001,"A"]"#);
    }

    #[test]
    fn the_unique_key_of_encrypted_arguments_is_a_hash() {
        let kind = Kind::new("k").unique(Unique::args()).encrypted();
        assert_eq!(key(&kind, "{ }").unwrap(), "RBNvo1WzZ4oRRq0W9+hknpT7T8If536DEMBg9hyq/4o");
    }

    #[test]
    fn a_unique_key_can_be_a_nested_field() {
        let kind = Kind::new("k").unique(Unique::by(&["o.id"]));
        assert_eq!(key(&kind, r#"{"o": {"id": 1, "n": 2}}"#).unwrap(), "o.id=1");
    }

    #[test]
    fn a_misspelt_unique_argument_is_an_error() {
        let error = key(&Kind::new("k").unique(Unique::by(&["ordr"])), r#"{"order":1}"#);
        assert!(error.unwrap_err().to_string().ends_with(r#"the arguments are ["order"]"#));
    }

    #[test]
    fn stored_rules_decode_unless_their_version_is_newer() {
        let stored = r#"{"version":1,"unique":{"replace":true},"unique_by":["a"],"per":"b",
            "tags":["t"],"encrypted":true}"#;
        let read =
            |text: &str| Kind::from_spec(KindSpec { options: text.into(), ..KindSpec::default() });
        let kind = Kind::new("").unique(Unique::by(&["a"]).replace()).per("b").tag("t").encrypted();
        assert_eq!(read(stored).unwrap().to_spec(), kind.to_spec());
        assert!(read(&stored.replace('1', "2")).is_err());
    }
}
