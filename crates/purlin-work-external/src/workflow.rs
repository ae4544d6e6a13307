//! Turns a list of steps into a workflow.

use std::{path::Path, pin::pin, sync::Arc, time::Duration};

use purlin_work::{
    JobError,
    workflow::{Flow, FlowError, Step, StepOptions, Workflow},
};
use serde_json::{Map, Value};

use crate::{
    action::{self, Action, Failure, Runners},
    table::{Parsed, Table},
    template::is_word,
};

const STEP_KEYS: &[&str] = &["name", "undo", "pivot", "sleep", "signal"];

#[derive(Debug)]
pub(crate) struct Definition {
    pub(crate) name: String,
    pub(crate) queue: Option<String>,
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
        table.allow(&[&["queue", "steps"]])?;
        let (mut scope, mut steps) = (action::SCOPE.map(String::from).to_vec(), Vec::new());
        for step in table.tables("steps")? {
            let kind = StepKind::parse(&step, &scope, dir)?;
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
        Ok(Arc::new(Self { name: name.to_owned(), queue, version, steps }))
    }

    pub(crate) fn has_commands(&self) -> bool {
        self.steps.iter().any(|(_, step)| {
            matches!(step, StepKind::Action { action, undo, .. }
                if undo.iter().chain([action]).any(|it| it.is_command()))
        })
    }

    pub(crate) fn workflow(self: &Arc<Self>, runners: &Arc<Runners>) -> Workflow {
        let definition = Arc::clone(self);
        let run = move |flow: Flow, _args: Value| Arc::clone(&definition).run(flow);
        let mut workflow = Workflow::new(&self.name, run).version(&self.version);
        if let Some(queue) = &self.queue {
            workflow = workflow.queue(queue);
        }
        let handler = |action: &Arc<Action>, root: &'static str| {
            let (action, runners) = (Arc::clone(action), Arc::clone(runners));
            move |step: Step, input: Value| {
                run_step(Arc::clone(&action), Arc::clone(&runners), step, root, input)
            }
        };
        for (name, step) in &self.steps {
            let StepKind::Action { action, undo, undo_by_key, is_pivot } = step else { continue };
            let mut options = step_options(name, action);
            if *is_pivot {
                options = options.pivot();
            }
            if let Some(undo) = undo {
                let undo_name = format!("{name}.undo");
                options = options.undo(&undo_name);
                let options = step_options(&undo_name, undo);
                let options = if *undo_by_key { options.by_key() } else { options };
                workflow = workflow.undo(options, handler(undo, "result"));
            }
            workflow = workflow.step(options, handler(action, "steps"));
        }
        workflow
    }

    /// Runs the steps in order, and returns the result of the last.
    async fn run(self: Arc<Self>, flow: Flow) -> Result<Value, FlowError> {
        let mut results: Vec<(String, Value)> = Vec::new();
        for (name, step) in &self.steps {
            let result = match step {
                StepKind::Action { action, .. } => {
                    // With only the results that it reads, the input survives moves of other steps.
                    let read = results.iter().filter(|it| action.reads(&format!("steps.{}", it.0)));
                    let input: Map<_, _> = read.cloned().collect();
                    flow.step::<Value>(name, &input).await?
                }
                StepKind::Sleep(duration) => {
                    flow.sleep(*duration).key(name).await?;
                    Value::Null
                }
                StepKind::Signal { signal, within } => {
                    let wait = flow.signal_named::<Value>(signal);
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
        let action = Action::parse(table, STEP_KEYS, scope, dir)?;
        let (mut undo, mut undo_by_key, is_pivot) = (None, false, table.switch("pivot")?);
        if let Some(table) = table.table("undo")? {
            if is_pivot {
                return Err(table.error("", &"a pivot step is never undone: remove one of the two"));
            }
            undo_by_key = table.switch("by_key")?;
            let own = ["job.step_key"].into_iter().chain((!undo_by_key).then_some("result"));
            let scope: Vec<_> = action::SCOPE.into_iter().chain(own).map(String::from).collect();
            undo = Some(Action::parse(&table, &["by_key"], &scope, dir)?);
        }
        Ok(Self::Action { action, undo, undo_by_key, is_pivot })
    }
}

fn step_options(name: &str, action: &Action) -> StepOptions {
    let options = StepOptions::new(name).timeout(action.timeout);
    let options = action.tries.into_iter().fold(options, StepOptions::tries);
    action.backoff.into_iter().fold(options, StepOptions::backoff)
}

/// Runs one try of a step or an undo. `input` is the value of the placeholder `root`.
async fn run_step(
    action: Arc<Action>,
    runners: Arc<Runners>,
    step: Step,
    root: &str,
    input: Value,
) -> Result<Value, JobError> {
    let job = step.job();
    let mut values = action::values(job, &job.args()?, step.key(), step.attempt());
    values["job"]["step_key"] = step.original_key().into();
    values[root] = input;
    action.run(&runners, job, &values, pin!(step.cancelled())).await.map_err(
        |failure| match failure {
            Failure::Unknown(why) => step.unknown(why),
            // Unlike `discard`, this does not claim that earlier tries had no effect.
            Failure::Refused(why) => JobError::cancel(why),
            other @ Failure::NotDone(..) => other.into_error(),
        },
    )
}
