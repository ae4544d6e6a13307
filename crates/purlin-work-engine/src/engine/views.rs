//! Builds the views of jobs, queues, kinds and totals.

use super::{Engine, index::Class, record::Job, runners::Runner};
use crate::{
    EngineStatus, JobCounts, JobDetail, JobProgress, JobState, JobView, KindView, QueueNode,
    QueueView, WorkflowGroup,
    limits::{BATCH_KIND, DECLARED_PREFIX, DEFAULT_QUEUE},
};

impl Engine {
    pub(super) fn view(&self, job: &Job) -> JobView {
        let (run, links) = (job.run.as_deref(), job.links.as_deref());
        let claim = run.filter(|run| run.token != 0);
        JobView {
            id: job.id,
            kind: self.kind_names.name(job.kind).to_owned(),
            queue: self.queue_names.name(job.queue).to_owned(),
            state: job.state,
            workflow: job.workflow,
            args: job.args.clone(),
            priority: job.priority,
            attempt: run.map_or(0, |run| run.attempt),
            tries: self.tries(job),
            created_at: job.created_at,
            run_at: job.timer().unwrap_or(job.run_at),
            token: job.token(),
            cancel_requested: job.cancel_requested(),
            generation: job.flow.as_ref().map_or(0, |flow| flow.generation),
            steps: job.journal().len().try_into().unwrap_or(u32::MAX),
            tags: job.tags().to_vec(),
            started_at: claim.map(|run| run.started_at),
            node: claim.map(|run| run.node.clone()),
            ended_at: run.filter(|_| job.state.is_ended()).map(|run| run.ended_at),
            result: run.filter(|_| job.state == JobState::Completed).map(|run| run.result.clone()),
            error: job.error().map(str::to_owned),
            timeout_ms: match job.timeout_ms {
                0 => self.kind(job.kind).and_then(|spec| spec.timeout_ms),
                own => Some(own.into()),
            },
            tenant: Some(job.tenant().to_owned()).filter(|tenant| !tenant.is_empty()),
            unique_key: job.unique_key().map(str::to_owned),
            metadata: links.and_then(|links| links.metadata.clone()),
            progress: if job.batch {
                batch_progress(job)
            } else {
                run.and_then(|run| run.progress.clone())
            },
            parent: job.parent(),
            forked_from: links.and_then(|links| links.forked_from),
            cron_tick_at: links.and_then(|links| links.cron_tick_at),
        }
    }

    pub(super) fn detail(&self, job: &Job) -> JobDetail {
        JobDetail {
            job: self.view(job),
            errors: job.run.as_ref().map(|run| run.errors.clone()).unwrap_or_default(),
            depends_on: job.depends_on().to_vec(),
            journal: job.journal().to_vec(),
            signals: job.signals().to_vec(),
            unfit_versions: job.unfit().to_vec(),
            waits_for: job.wait().cloned(),
        }
    }

    pub(super) fn queue_views(&self) -> Vec<QueueView> {
        let view = |(name, queue): (&str, u16)| {
            let mut settings = self.queue(queue).settings.clone();
            let declared =
                settings.weights.extract_if(.., |it| it.tenant.starts_with(DECLARED_PREFIX));
            let declared = Some(declared.map(|it| it.tenant).collect());
            QueueView {
                name: name.to_owned(),
                settings,
                counts: self.counts(&|class| class.queue == queue),
                totals: self.queue(queue).totals,
                nodes: self.queue_nodes(name, queue),
                declared,
            }
        };
        self.queue_names.iter().map(view).collect()
    }

    fn queue_nodes(&self, name: &str, queue: u16) -> Vec<QueueNode> {
        let is_default = |kind: &u16| {
            self.kind(*kind)
                .is_some_and(|spec| spec.queue.as_deref().unwrap_or(DEFAULT_QUEUE) == name)
        };
        let stored =
            self.index.by_class.keys().filter(|class| class.queue == queue).map(|class| class.kind);
        let kinds: Vec<u16> =
            self.kind_names.iter().map(|(_, kind)| kind).filter(is_default).chain(stored).collect();
        let serves = |runner: &&Runner| {
            runner.running(queue) > 0 || kinds.iter().any(|kind| runner.fits(*kind, &[]))
        };
        let node = |runner: &Runner| QueueNode {
            node: runner.id.node.clone(),
            running: runner.running(queue).try_into().unwrap_or(u32::MAX),
            limit: self.slots(runner, queue),
        };
        self.runners.iter().filter(serves).map(node).collect()
    }

    pub(super) fn kind_views(&self) -> Vec<KindView> {
        let view = |(name, kind): (&str, u16)| KindView {
            name: name.to_owned(),
            spec: self.kind(kind).cloned(),
            nodes: self.nodes(&|runner| runner.fits(kind, &[])),
            counts: self.counts(&|class| class.kind == kind),
        };
        self.kind_names.iter().filter(|(name, _)| *name != BATCH_KIND).map(view).collect()
    }

    pub(super) fn status(&self) -> EngineStatus {
        EngineStatus {
            counts: self.counts(&|_| true),
            jobs: self.jobs.len() as u64,
            bytes: self.bytes(),
            capacity: self.header.capacity,
            retention: self.header.retention,
            long_journals: self.index.long_journals.iter().copied().take(100).collect(),
        }
    }

    pub(super) fn workflow_groups(&self) -> Vec<WorkflowGroup> {
        let mut groups: Vec<WorkflowGroup> = Vec::new();
        for (class, ids) in &self.index.by_class {
            if !class.workflow || class.state.is_ended() {
                continue;
            }
            let kind = self.kind_names.name(class.kind).to_owned();
            let queue = self.queue_names.name(class.queue);
            let excludes_queue = |runner: &Runner| {
                runner.queues.iter().any(|(name, slots)| name == queue && *slots == 0)
            };
            let nodes = self
                .nodes(&|runner| runner.fits(class.kind, &class.unfit) && !excludes_queue(runner));
            let unfit_nodes = self.nodes(&|runner| {
                runner.version(class.kind).is_some_and(|version| class.unfit.contains(&version))
            });
            let same = |group: &WorkflowGroup| {
                group.kind == kind && group.nodes == nodes && group.unfit_nodes == unfit_nodes
            };
            let at = groups.iter().rposition(same).unwrap_or(groups.len());
            if at == groups.len() {
                groups.push(WorkflowGroup {
                    kind,
                    count: 0,
                    examples: Vec::new(),
                    nodes,
                    unfit_nodes,
                });
            }
            let group = &mut groups[at];
            group.count += ids.len() as u64;
            group.examples.extend(ids.iter().take(10 - group.examples.len()));
        }
        groups
    }

    pub(super) fn counts(&self, wanted: &dyn Fn(&Class) -> bool) -> JobCounts {
        let mut counts = JobCounts::default();
        for (class, ids) in self.index.by_class.iter().filter(|(class, _)| wanted(class)) {
            *counts.get_mut(class.state) += ids.len() as u64;
        }
        counts
    }

    /// Returns the sorted names of the nodes with a wanted runner.
    pub(super) fn nodes(&self, wanted: &dyn Fn(&Runner) -> bool) -> Vec<String> {
        let mut nodes = Vec::new();
        for runner in self.runners.iter().filter(|runner| wanted(runner)) {
            if let Err(at) = nodes.binary_search(&runner.id.node) {
                nodes.insert(at, runner.id.node.clone());
            }
        }
        nodes
    }
}

fn batch_progress(job: &Job) -> Option<JobProgress> {
    let links = job.links.as_ref()?;
    let total = links.depends_on.len();
    let ended = total.saturating_sub(links.dependencies_left as usize);
    Some(JobProgress {
        percent: (ended * 100).checked_div(total)?.try_into().ok()?,
        note: format!("{ended} of {total} jobs ended, {} failed", links.dependencies_failed),
    })
}
