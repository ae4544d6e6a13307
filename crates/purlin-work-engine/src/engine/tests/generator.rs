//! Seeded commands, which mostly address existing jobs and sometimes carry extreme values.

use purlin_core::Rng;

use super::*;

pub(super) const NODES: [&str; 3] = ["n1", "n2", "n3"];

pub(super) struct Generator {
    rng: Rng,
    now: Now,
    count: u64,
}

impl Generator {
    pub(super) fn new(seed: u64) -> Self {
        Self { rng: Rng::from_seed(seed), now: START, count: 0 }
    }

    pub(super) fn next(&mut self, engine: &Engine) -> (Now, Command) {
        self.count += 1;
        self.now.log_ms += self.pick(&[0, 0, 1, 30, 900]);
        self.now.wall_ms = START.wall_ms + self.now.log_ms + self.maybe(&[5_000]).unwrap_or(0);
        let running = self.job_where(engine, |state| state == JobState::Running);
        let command = match (self.rng.below(10), engine.job(running)) {
            (0..4, Ok(job)) if job.state == JobState::Running => {
                self.write(engine, running, job.token())
            }
            (0..6, _) => self.of_runner(engine),
            (6..9, _) => self.of_client(engine),
            _ => self.of_operator(engine),
        };
        (self.now, command)
    }

    fn pick<T: Clone>(&mut self, values: &[T]) -> T {
        values[self.rng.below(values.len())].clone()
    }

    fn maybe<T: Clone>(&mut self, values: &[T]) -> Option<T> {
        self.rng.chance(0.25).then(|| self.pick(values))
    }

    fn name(&mut self) -> String {
        self.pick(&["a", "b", "é"]).into()
    }

    fn maybe_name(&mut self) -> Option<String> {
        self.rng.chance(0.3).then(|| self.name())
    }

    fn ms(&mut self) -> u64 {
        self.pick(&[0, 1, 50, 500, 500, 3_000, u64::MAX])
    }

    fn rate(&mut self) -> Option<StartRate> {
        Some(StartRate { count: self.maybe(&[1, 2, u32::MAX])?, per_ms: self.ms() })
    }

    fn job_where(&mut self, engine: &Engine, wanted: fn(JobState) -> bool) -> JobId {
        let ids: Vec<_> =
            engine.jobs.values().filter(|job| wanted(job.state)).map(|job| job.id).collect();
        if ids.is_empty() { self.pick(&[0, 1, u64::MAX]) } else { self.pick(&ids) }
    }

    fn job(&mut self, engine: &Engine) -> NewJob {
        let dependencies = self.maybe(&[1, 2]).unwrap_or(0);
        NewJob {
            queue: self.maybe(&["slow".to_owned()]),
            priority: self.maybe(&[0, 1, 2, 3, 9, 10]),
            tries: self.maybe(&[1, 2, u32::MAX]),
            timeout_ms: self.maybe(&[30]),
            delay_ms: self.maybe(&[10, 2_000, u64::MAX]),
            tenant: self.maybe_name(),
            unique: self.maybe_name().map(|key| UniqueKey {
                key,
                states: self.maybe(&JobState::ALL).into_iter().collect(),
                within_ms: self.maybe(&[0, 2_000, u64::MAX]),
                replace: self.rng.chance(0.5),
            }),
            tags: self.maybe_name().into_iter().collect(),
            metadata: self.maybe(&["[1]".into()]),
            depends_on: (0..dependencies).map(|_| self.job_where(engine, |_| true)).collect(),
            run_if: self.pick(&[RunIf::Completed, RunIf::Failed, RunIf::Ended]),
            ..NewJob::new(self.pick(&["mail", "mail", "order", "order", "order", "unknown"]), "{}")
        }
    }

    fn entry(&mut self) -> JournalEntry {
        JournalEntry {
            kind: self.pick(&[
                EntryKind::Step,
                EntryKind::Undo,
                EntryKind::Child,
                EntryKind::Signal,
            ]),
            name: self.name(),
            state: self.pick(&[EntryState::Started, EntryState::Done, EntryState::Failed]),
            output: self.maybe(&["1".into()]),
            undo: self.maybe_name(),
            signal: self.maybe(&[1, 2]),
            ..JournalEntry::default()
        }
    }

    fn write(&mut self, engine: &Engine, id: JobId, token: u64) -> Command {
        let token = token - u64::from(self.rng.chance(0.05));
        let ending = match self.rng.below(19) {
            0 => return Command::Progress { id, token, percent: 200, note: self.name() },
            1..3 => return Command::Record { id, token, entries: vec![self.entry()] },
            3..6 => {
                return Command::StartChild {
                    id,
                    token,
                    entry: Box::new(self.entry()),
                    job: Box::new(self.job(engine)),
                };
            }
            6 => Ending::Error { error: self.name(), retry_in_ms: self.ms() },
            7 => Ending::Cancel { reason: self.name() },
            8 => discard(),
            9 => Ending::Snooze { delay_ms: self.ms() },
            10 => self.pick(&[Ending::Release, Ending::Restart { args: "2".into() }]),
            11 => Ending::Park { reason: self.name() },
            12 => Ending::Decline { reason: self.name() },
            13..16 => Ending::Suspend(Wait {
                until: self.maybe(&[self.now.wall_ms + 1_000, u64::MAX]),
                signals: self.maybe_name().into_iter().collect(),
                children: engine.jobs[&id].related().collect(),
            }),
            _ => complete(),
        };
        Command::Finish { id, token, ending }
    }

    fn of_runner(&mut self, engine: &Engine) -> Command {
        let node = self.pick(&NODES);
        let runner = runner(node);
        match (self.rng.below(16), engine.runners.iter().find(|known| known.id == runner)) {
            (0, _) => Command::Leave { runner },
            (1..3, Some(known)) => {
                let held = known
                    .held
                    .iter()
                    .map(|(token, _)| *token)
                    .filter(|_| self.rng.chance(0.8))
                    .collect();
                Command::Heartbeat { runner, settled: self.count, held }
            }
            (3, _) | (5.., None) => {
                let mut spec = spec(node, self.pick(&[1, 1, 2]));
                (spec.kinds[0].limit, spec.kinds[0].rate) = (self.maybe(&[1, 2]), self.rate());
                spec.queues.push(("slow".into(), self.pick(&[0, 1, u32::MAX])));
                Command::Register(RunnerSpec {
                    lease_ms: 3_000,
                    draining: self.rng.chance(0.1),
                    ..spec
                })
            }
            _ => Command::Claim { runner, number: self.count, max: self.pick(&[1, 3, u32::MAX]) },
        }
    }

    fn of_client(&mut self, engine: &Engine) -> Command {
        let (request, id) = (self.count.to_string(), self.job_where(engine, |_| true));
        let action = self.pick(&[Action::Cancel, Action::Retry, Action::Delete]);
        match self.rng.below(16) {
            0 => Command::EnqueueBatch {
                request,
                jobs: vec![self.job(engine), self.job(engine)],
                callbacks: vec![self.job(engine)],
            },
            1 => Command::Import {
                source: self.name(),
                sequence: self.count,
                jobs: vec![(7, self.job(engine))],
            },
            2 => Command::Signal {
                request,
                to: self.job_where(engine, |state| state == JobState::Suspended).into(),
                name: self.name(),
                payload: "1".into(),
            },
            3 => Command::Signal {
                request,
                to: JobRef::Key { kind: "order".into(), key: self.name() },
                name: self.name(),
                payload: "2".into(),
            },
            4 => Command::Fork { request, id, from: self.maybe_name() },
            5 => Command::Resolve {
                request,
                id: self.job_where(engine, |state| state == JobState::Parked),
                entries: vec![self.entry()],
            },
            6 => Command::MarkUnfit { version: self.pick(&[1, 2]), jobs: vec![(id, self.name())] },
            7..10 => Command::Act { request, action, jobs: Selection::Ids(vec![id]) },
            10 => Command::Act {
                request,
                action,
                jobs: Selection::Filter {
                    filter: Box::new(self.filter()),
                    cursor: self.maybe(&[0, id]),
                },
            },
            _ => Command::Enqueue { request, jobs: vec![self.job(engine)] },
        }
    }

    fn of_operator(&mut self, engine: &Engine) -> Command {
        let wall = self.now.wall_ms;
        let change = match (self.rng.below(14), engine.cron.first()) {
            (0..2, Some(entry)) => {
                return Command::FireCron {
                    name: entry.spec.name.clone(),
                    revision: entry.revision,
                    ticks: vec![wall - 9, wall],
                    next_at: Some(wall + 500),
                };
            }
            (0..3, _) => {
                let cron = CronSpec {
                    name: self.name(),
                    expression: self.name(),
                    job: self.job(engine),
                    ..CronSpec::default()
                };
                return Command::PutCron { cron: Box::new(cron), next_at: Some(wall) };
            }
            (3, _) => return Command::RemoveCron { name: self.name() },
            (4, _) => {
                let capacity = Capacity {
                    jobs_max: self.pick(&[30, u64::MAX]),
                    bytes_max: self.pick(&[30_000, u64::MAX]),
                };
                let retention = Retention {
                    completed_ms: self.ms(),
                    failed_ms: self.ms(),
                    ended_max: self.ms(),
                    archive: self.rng.chance(0.2),
                };
                return Command::Configure { capacity: Some(capacity), retention: Some(retention) };
            }
            (5, _) => self.pick(&[QueueChange::Pause, QueueChange::Drain]),
            (6, _) => QueueChange::LocalLimit(self.maybe(&[1, 2])),
            (7, _) => QueueChange::GlobalLimit(self.pick(&[None, Some(2)])),
            (8, _) => QueueChange::TenantLimit(self.pick(&[None, Some(1)])),
            (9, _) => QueueChange::Rate(self.rate()),
            (10..13, _) => QueueChange::TenantRate(self.rate()),
            _ => QueueChange::Weight(TenantWeight {
                tenant: self.name(),
                weight: self.pick(&[0, 1, 3]),
            }),
        };
        Command::ChangeQueue {
            queue: self.pick(&[DEFAULT_QUEUE, "slow"]).into(),
            changes: vec![QueueChange::Resume, change],
        }
    }

    pub(super) fn filter(&mut self) -> JobFilter {
        JobFilter {
            states: self.maybe(&JobState::ALL).into_iter().collect(),
            queue: self.maybe(&["slow".to_owned()]),
            kind: self.maybe(&["mail".to_owned()]),
            tag: self.maybe_name(),
            tenant: self.maybe_name(),
            parent: self.maybe(&[1, 2, 3]),
            workflows: self.rng.chance(0.2),
        }
    }
}
