//! Tests a rolling deploy that reorders, adds and drops steps under live workflows.
//!
//! The step count is the number of workflows. All of them wait for a signal when the deploy begins.
//! Half receive it while a node drains, and further workflows start then. For one in five, the old
//! code stores a result that the new code cannot decode. These must finish on an old node, or be
//! named by a rehearsal and parked. A corrected release then finishes the parked workflows.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use parking_lot::Mutex;
use purlin::work::{
    JobError, Work, WorkError,
    engine::{Command, JobCounts, JobId, JobState, JobView, Query, QueryResult},
    workflow::{Flow, FlowError, Step, StepOptions, Workflow},
};
use serde_json::{Value, json};

use super::{list, slow_network};
use crate::{
    Failure, World,
    condition::members,
    ms,
    scenarios::{Scenario, setup::host_names},
    secs,
};

pub(in crate::scenarios) const SCENARIO: Scenario = Scenario {
    name: "work-deploy",
    about: "a rolling deploy reorders steps under as many live workflows as --steps: none is lost \
            or stuck, no step runs twice, and a rehearsal names each workflow that is parked",
    steps: 30,
    one_in: 10,
    run,
    build: slow_network,
};

const KIND: &str = "shipment";
const SIGNAL: &str = "approved";
/// The steps that every release has.
const COMMON_STEPS: [&str; 4] = ["quote", "reserve", "charge", "ship"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Release {
    Old,
    /// Reorders the steps, and cannot decode a quote that is text.
    New,
    /// Like `New`, but decodes every quote.
    Corrected,
}

/// How often each step of each workflow ran.
type StepCounts = Arc<Mutex<BTreeMap<(JobId, &'static str), u32>>>;

fn has_text_quote(id: JobId) -> bool {
    id % 5 == 1
}

async fn shipment(flow: Flow, release: Release) -> Result<(), FlowError> {
    let order = match release {
        Release::Old => ["quote", "reserve", "fax", SIGNAL, "charge", "ship"],
        _ => ["reserve", "quote", SIGNAL, "ship", "email", "charge"],
    };
    for name in order {
        match name {
            SIGNAL => flow.signal_named::<()>(name).await?,
            "quote" if release == Release::New => drop(flow.step::<u64>(name, &()).await?),
            _ => drop(flow.step::<Value>(name, &()).await?),
        }
    }
    Ok(())
}

fn workflow(release: Release, counts: &StepCounts) -> Workflow {
    let workflow = Workflow::new(KIND, move |flow, _: Value| shipment(flow, release));
    let mut workflow = workflow.version(&format!("{release:?}")).at_once(200);
    let own_step = if release == Release::Old { "fax" } else { "email" };
    for name in COMMON_STEPS.into_iter().chain([own_step]) {
        let counts = Arc::clone(counts);
        workflow = workflow.step(StepOptions::new(name), move |step: Step, (): ()| {
            let id = step.job().id();
            *counts.lock().entry((id, name)).or_default() += 1;
            let is_text = release == Release::Old && has_text_quote(id);
            async move {
                tokio::time::sleep(ms(step.job().work().random() % 100)).await;
                Ok::<_, JobError>(if is_text { json!("12 EUR") } else { json!(12) })
            }
        });
    }
    workflow
}

fn run(world: &mut World, workflows: u32) -> Result<(), Failure> {
    let (mut rng, mut hosts) = (world.rng(), host_names(3));
    for host in &hosts {
        // A snapshot every few entries would take most of the time of a large run.
        let snapshot_every = (20 + workflows / 10).to_string();
        world.start_with(host, move |node| {
            node.raft_voters(host_names(3)).set("raft.snapshot_every", &snapshot_every)
        })?;
    }
    let mut deploy = Deploy { world, counts: StepCounts::default(), named: BTreeSet::new() };
    for host in &hosts {
        deploy.serve(host, Release::Old)?;
    }
    let mut ids = deploy.start(workflows.max(1))?;
    deploy.until("all workflows to wait", |counts| counts.suspended == counts.unfinished())?;
    let (early, mut late): (Vec<_>, Vec<_>) = ids.iter().partition(|id| *id % 2 == 0);
    rng.shuffle(&mut hosts);
    for (index, host) in hosts.iter().enumerate() {
        let started = deploy.start(workflows / 10 + 1)?;
        ids.extend(&started);
        late.extend(started);
        deploy.signal(early.iter().copied().skip(index).step_by(hosts.len()).collect())?;
        deploy.world.run_for(rng.jitter(ms(200)))?;
        deploy.check_drain_refusal(host, index + 1 == hosts.len())?;
        deploy.replace(host, Release::New)?;
    }
    deploy.signal(late)?;
    deploy.until("all workflows to end or park", |counts| counts.parked == counts.unfinished())?;
    deploy.check_parked()?;
    deploy.replace(&hosts[0], Release::Corrected)?;
    deploy.until("the parked workflows to end", |counts| counts.unfinished() == 0)?;
    deploy.check_completed(&ids)
}

struct Deploy<'a> {
    world: &'a mut World,
    counts: StepCounts,
    /// The workflows that a rehearsal reported.
    named: BTreeSet<JobId>,
}

impl Deploy<'_> {
    fn on<T, F>(&mut self, host: &str, act: impl FnOnce(Work) -> F) -> Result<T, Failure>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, WorkError>> + Send + 'static,
    {
        let result = self.world.on(host, |node| act(node.workflows().clone()))?;
        result.map_err(|error| self.world.failure(format!("a request on {host} failed: {error}")))
    }

    fn serve(&mut self, host: &str, release: Release) -> Result<(), Failure> {
        self.world.note(format!("{host} serves the release {release:?}"));
        let workflow = workflow(release, &self.counts);
        let rehearsal = self.on(host, async |work| work.serve_workflow(workflow).await)?;
        self.named.extend(rehearsal.stopped.iter().map(|finding| finding.id));
        Ok(())
    }

    /// Drains the node on `host`, and restarts it with `release`.
    fn replace(&mut self, host: &str, release: Release) -> Result<(), Failure> {
        self.world.on(host, async |node| node.drain(None).await)?;
        self.world.crash(host).restart(host)?.until(members(host_names(3)), secs(20))?;
        self.serve(host, release)
    }

    fn start(&mut self, count: u32) -> Result<Vec<JobId>, Failure> {
        self.on("n1", async move |work| {
            let jobs: Vec<_> = (0..count).map(|_| work.job(KIND, &json!({}))).collect();
            Ok(work.enqueue_all(jobs).await?.iter().map(|job| job.id()).collect())
        })
    }

    fn signal(&mut self, ids: Vec<JobId>) -> Result<(), Failure> {
        self.on("n2", async move |work| {
            for ids in ids.chunks(1_000) {
                let send = |id: &JobId| {
                    let (request, name) = (work.request_key(), SIGNAL.to_owned());
                    let (to, payload) = ((*id).into(), "null".into());
                    work.submit(Command::Signal { request, to, name, payload })
                };
                let replies: Vec<_> = ids.iter().map(send).collect();
                for reply in replies {
                    reply.await?;
                }
            }
            Ok(())
        })
    }

    /// Waits until the counts satisfy `holds`, and checks the engine's invariants meanwhile.
    fn until(&mut self, what: &str, holds: fn(JobCounts) -> bool) -> Result<(), Failure> {
        let deadline = self.world.now() + secs(300);
        loop {
            let answers = self.on("n3", async |work| {
                Ok((work.query(Query::Status).await?, work.query(Query::Violations).await?))
            })?;
            let (QueryResult::Status(status), QueryResult::Violations(violations)) = answers else {
                unreachable!("each answer has the name of its query")
            };
            if !violations.is_empty() || self.world.now() >= deadline {
                let what = format!("waited for {what}: {:?}, {violations:?}", status.counts);
                return Err(self.world.failure(what));
            }
            if holds(status.counts) {
                return Ok(());
            }
            self.world.run_for(ms(500))?;
        }
    }

    /// Checks that `purlin drain` would refuse exactly the last node with the old release.
    fn check_drain_refusal(&mut self, host: &str, is_last: bool) -> Result<(), Failure> {
        match self.world.on(host, async |node| node.workflows_only_here().await)? {
            Ok(groups) if groups.is_empty() != is_last => Ok(()),
            other => Err(self.world.failure(format!("only {host} can finish {other:?}"))),
        }
    }

    fn jobs_in(&mut self, state: JobState) -> Result<Vec<JobView>, Failure> {
        let mut jobs = self.on("n1", async |work| list(&work).await)?;
        jobs.retain(|job| job.state == state);
        Ok(jobs)
    }

    fn check_parked(&mut self) -> Result<(), Failure> {
        let parked = self.jobs_in(JobState::Parked)?;
        let violation = if let Some(job) = parked.iter().find(|it| !self.named.contains(&it.id)) {
            format!("no rehearsal named the parked workflow {job:?}")
        } else if let Some(id) = self.named.iter().find(|id| !has_text_quote(**id)) {
            format!("a rehearsal named workflow {id}, which the new release can finish")
        } else if let Some(job) = parked.iter().find(|job| job.attempt > 0) {
            format!("parking cost a try: {job:?}")
        } else if parked.is_empty() {
            "no workflow is parked, although the new release cannot finish some".to_owned()
        } else {
            self.world.tally("named by a rehearsal", self.named.len() as u64);
            self.world.tally("parked until the corrected release", parked.len() as u64);
            return Ok(());
        };
        Err(self.world.failure(violation))
    }

    fn check_completed(&mut self, ids: &[JobId]) -> Result<(), Failure> {
        let completed = self.jobs_in(JobState::Completed)?;
        let counts = self.counts.lock();
        let mut required = ids.iter().flat_map(|id| COMMON_STEPS.map(|step| (*id, step)));
        let violation = if !completed.iter().rev().map(|job| &job.id).eq(ids) {
            format!("{} of {} workflows completed", completed.len(), ids.len())
        } else if let Some((id, step)) = required.find(|step| !counts.contains_key(step)) {
            format!("workflow {id} skipped the step {step}")
        } else if let Some(((id, step), count)) = counts.iter().find(|(_, count)| **count > 1) {
            format!("workflow {id} ran the step {step} {count} times")
        } else {
            self.world.tally("completed workflows", ids.len() as u64);
            self.world.tally("steps that ran once", counts.len() as u64);
            return Ok(());
        };
        Err(self.world.failure(violation))
    }
}
