//! Turns a list of steps into a workflow.

use std::{
    collections::BTreeMap, future::pending, path::Path, pin::pin, sync::Arc, time::Duration,
};

use purlin_work::{
    JobError,
    engine::Json,
    workflow::{Flow, FlowError, Step, StepOptions, Workflow},
};

use crate::{
    action::{self, Action, Failure, Runners, StepValues},
    long_output::{LongOutput, RESULT},
    table::{Parsed, Table},
    template::is_word,
};

const STEP_KEYS: &[&str] = &["name", "undo", "pivot", "sleep", "signal"];
/// How long a step may take to report that it has stopped, before its try is dropped.
const REPORT_WITHIN: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Definition {
    pub(crate) name: String,
    pub(crate) queue: Option<String>,
    /// The release to which new workflows are pinned.
    pin: Option<String>,
    /// The TOML of the definition, so that each edit is a new version.
    version: String,
    steps: Vec<(String, StepKind)>,
}

#[derive(Debug)]
enum StepKind {
    Action { action: Arc<Action>, undo: Option<Arc<Action>>, undo_by_key: bool, is_pivot: bool },
    Sleep(Duration),
    Signal { signal: String, within: Option<Duration> },
}

impl Definition {
    pub(crate) fn parse(name: &str, table: &Table<'_>, dir: &Path) -> Parsed<Arc<Self>> {
        table.allow(&[&["queue", "pin", "steps"]])?;
        let (mut scope, mut steps) = (action::SCOPE.map(String::from).to_vec(), Vec::new());
        let mut follows_pivot = false;
        for step in table.tables("steps")? {
            let kind = StepKind::parse(&step, &scope, dir)?;
            if follows_pivot && step.get("undo").is_some() {
                return Err(step.error("undo", &"a step after a pivot is never undone: remove it"));
            }
            follows_pivot |= matches!(kind, StepKind::Action { is_pivot: true, .. });
            let name = step.name("name")?.or(step.name("signal")?).filter(|name| is_word(name));
            let Some(name) = name.filter(|name| !scope.contains(&format!("steps.{name}"))) else {
                return Err(step.error("name", &"each step needs its own name, without dots"));
            };
            scope.push(format!("steps.{name}"));
            steps.push((name.to_owned(), kind));
        }
        if steps.is_empty() {
            return Err(table.error("steps", &"a workflow needs at least one step"));
        }
        let (queue, version) = (table.name("queue")?.map(str::to_owned), table.entries.to_string());
        let pin = table.text("pin")?.map(str::to_owned);
        let definition = Arc::new(Self { name: name.to_owned(), queue, pin, version, steps });
        let workflow = definition.workflow(&Arc::default());
        workflow.check().map_err(|error| table.error("", &error))?;
        Ok(definition)
    }

    /// Returns the actions of all steps and undos.
    pub(crate) fn actions(&self) -> impl Iterator<Item = &Arc<Action>> {
        let actions = self.steps.iter().filter_map(|(_, step)| match step {
            StepKind::Action { action, undo, .. } => Some(undo.iter().chain([action])),
            StepKind::Sleep(_) | StepKind::Signal { .. } => None,
        });
        actions.flatten()
    }

    pub(crate) fn signals(&self) -> Vec<&str> {
        let signals = self.steps.iter().filter_map(|(_, step)| match step {
            StepKind::Signal { signal, .. } => Some(signal.as_str()),
            StepKind::Action { .. } | StepKind::Sleep(_) => None,
        });
        signals.collect()
    }

    pub(crate) fn workflow(self: &Arc<Self>, runners: &Arc<Runners>) -> Workflow {
        let definition = Arc::clone(self);
        let run = move |flow: Flow, _args: Json| Arc::clone(&definition).run(flow);
        let mut workflow = Workflow::new(&self.name, run).version(&self.version);
        if let Some(queue) = &self.queue {
            workflow = workflow.queue(queue);
        }
        if let Some(release) = &self.pin {
            workflow = workflow.pin(release);
        }
        let handler = |action: &Arc<Action>, root: &'static str, undo: Option<&Arc<Action>>| {
            let (action, runners) = (Arc::clone(action), Arc::clone(runners));
            let needed = Vec::from_iter(
                undo.iter().flat_map(|it| it.paths_within(RESULT)).map(String::from),
            );
            move |step: Step, input: Json| {
                let long = LongOutput::new(needed.clone());
                run_step(Arc::clone(&action), Arc::clone(&runners), step, (root, input), long)
            }
        };
        for (name, step) in &self.steps {
            let StepKind::Action { action, undo, undo_by_key, is_pivot } = step else { continue };
            let mut options = step_options(name, action, runners);
            if *is_pivot {
                options = options.pivot();
            }
            // A stopped step has no result, which an undo needs unless it is `by_key`.
            if undo.is_some() && !undo_by_key {
                options = options.finish_on_cancel();
            }
            if let Some(undo) = undo {
                let undo_name = format!("{name}.undo");
                options = options.undo(&undo_name);
                let options = step_options(&undo_name, undo, runners);
                let options = if *undo_by_key { options.by_key() } else { options };
                workflow = workflow.undo(options, handler(undo, RESULT, None));
            }
            workflow = workflow.step(options, handler(action, "steps", undo.as_ref()));
        }
        workflow
    }

    /// Runs the steps in order, and returns the result of the last.
    async fn run(self: Arc<Self>, flow: Flow) -> Result<Json, FlowError> {
        let mut results: Vec<(String, Json)> = Vec::new();
        for (name, step) in &self.steps {
            let result = match step {
                StepKind::Action { action, .. } => {
                    // With only the results that it reads, the input survives moves of other steps.
                    let read = results
                        .iter()
                        .filter(|it| !action.paths_within(&format!("steps.{}", it.0)).is_empty());
                    let input: BTreeMap<_, _> = read.cloned().collect();
                    flow.step::<Json>(name, &input).await?
                }
                StepKind::Sleep(duration) => {
                    flow.sleep(*duration).key(name).await?;
                    Json::default()
                }
                StepKind::Signal { signal, within } => {
                    let wait = flow.signal_named::<Json>(signal);
                    let wait = if name == signal { wait } else { wait.key(name) };
                    if let Some(within) = within { wait.within(*within) } else { wait }.await?
                }
            };
            results.push((name.clone(), result));
        }
        Ok(results.pop().unwrap_or_default().1)
    }
}

impl StepKind {
    fn parse(table: &Table<'_>, scope: &[String], dir: &Path) -> Parsed<Self> {
        if let Some(duration) = table.duration("sleep")? {
            table.allow(&[&["name", "sleep"]])?;
            return Ok(Self::Sleep(duration));
        } else if let Some(signal) = table.name("signal")? {
            table.allow(&[&["name", "signal", "within"]])?;
            let within = table.duration("within")?;
            return Ok(Self::Signal { signal: signal.to_owned(), within });
        }
        let action = parse_action(table, STEP_KEYS, scope, dir)?;
        let (mut undo, mut undo_by_key, is_pivot) = (None, false, table.switch("pivot")?);
        if let Some(table) = table.table("undo")? {
            if is_pivot {
                return Err(table.error("", &"a pivot step is never undone: remove one of the two"));
            }
            undo_by_key = table.switch("by_key")?;
            let own = ["job.step_key"].into_iter().chain((!undo_by_key).then_some(RESULT));
            let scope: Vec<_> = action::SCOPE.into_iter().chain(own).map(String::from).collect();
            undo = Some(parse_action(&table, &["by_key"], &scope, dir)?);
        }
        Ok(Self::Action { action, undo, undo_by_key, is_pivot })
    }
}

/// A job is retried whatever its outcome, so only a step has the keys that decide it.
fn parse_action(
    table: &Table<'_>,
    keys: &[&str],
    scope: &[String],
    dir: &Path,
) -> Parsed<Arc<Action>> {
    let own = if table.get("command").is_some() { "not_done" } else { "unreachable_within" };
    Action::parse(table, &[keys, &[own]].concat(), scope, dir)
}

fn step_options(name: &str, action: &Action, runners: &Runners) -> StepOptions {
    // `run_step` enforces the timeout itself, because dropping a try would skip SIGTERM.
    let options = StepOptions::new(name).timeout(action.timeout + runners.grace + REPORT_WITHIN);
    let options = action.tries.into_iter().fold(options, StepOptions::tries);
    action.backoff.into_iter().fold(options, StepOptions::backoff)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StopReason {
    TimedOut,
    Cancelled,
    /// The node is draining or has lost its lease.
    Released,
}

/// Runs one try of a step or an undo. `input` is the value of the placeholder `root`.
async fn run_step(
    action: Arc<Action>,
    runners: Arc<Runners>,
    step: Step,
    (root, input): (&str, Json),
    long: LongOutput,
) -> Result<Json, JobError> {
    let own = StepValues { original_key: step.original_key(), root, input: &input };
    let values = action::values(step.job(), step.key(), step.attempt(), Some(own));
    step.job().log(format_args!("[{}, try {}]", step.name(), step.attempt()));
    let mut reason = None;
    let stop = async { reason = Some(until_stop(&action, &step).await) };
    let result = action.run(&runners, step.job(), &values, pin!(stop), Arc::new(long)).await;
    match (result, reason) {
        (Ok(result), _) => Ok(result),
        // The runner drops this try shortly. An error would cost a try, and start the next here.
        (Err(_), Some(StopReason::Released)) => pending().await,
        (Err(Failure::Unknown(why)), Some(StopReason::TimedOut)) => {
            Err(step.unknown(format!("timed out after {:?}: {why}", action.timeout)))
        }
        (Err(Failure::Unknown(why)), _) => Err(step.unknown(why)),
        // Unlike `discard`, this does not claim that earlier tries had no effect.
        (Err(Failure::Refused(why)), _) => Err(JobError::cancel(why)),
        (Err(Failure::Unreachable(why)), _) => {
            Err(step.unreachable(why, action.unreachable_within))
        }
        (Err(other @ (Failure::NotDone(..) | Failure::NeverDone(_))), _) => Err(other.into_error()),
    }
}

async fn until_stop(action: &Action, step: &Step) -> StopReason {
    // Only the timeout interrupts a call, because its response shows whether it needs an undo.
    tokio::select! {
        biased;
        () = step.cancelled(), if action.is_command() => StopReason::Cancelled,
        () = step.interrupted(), if action.is_command() => StopReason::Released,
        () = tokio::time::sleep(action.timeout) => StopReason::TimedOut,
    }
}
