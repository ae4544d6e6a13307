use purlin_work_engine::{Engine, JobState, NewJob, Now, Query, QueryResult};

use super::*;

/// A runner and an engine, between which the test carries the commands. The lease is 8 s, so it is
/// usable for 6 s and the grace period is 1 s.
struct Scenario {
    runner: Runner,
    engine: Engine,
}

fn at(ms: u64) -> Instant {
    Instant::from_start(Duration::from_millis(ms))
}

fn finish(ending: Ending) -> Command {
    Command::Finish { id: 1, token: 1, ending }
}

fn enqueue() -> Vec<Command> {
    vec![Command::Enqueue { request: String::new(), jobs: vec![NewJob::new("k", "{}")] }]
}

impl Scenario {
    fn new(kind: Kind) -> Self {
        let spec = RunnerSpec { lease_ms: 8000, ..RunnerSpec::default() };
        let mut scenario =
            Self { runner: Runner::new(spec, true, Rng::from_seed(1)), engine: Engine::default() };
        scenario.step(0, Input::Offered { kinds: vec![kind], queues: Vec::new() });
        scenario.exchange(0, 0, Vec::new());
        scenario
    }

    /// Starts job 1 with token 1 at time 0.
    fn running(kind: Kind) -> Self {
        let mut scenario = Self::new(kind);
        assert!(matches!(scenario.exchange(0, 0, enqueue())[..], [Output::Start(_)]));
        scenario
    }

    fn step(&mut self, ms: u64, input: Input) -> Vec<Output> {
        let mut out = Vec::new();
        self.runner.step(at(ms), input, &mut out);
        out
    }

    /// Stores a batch, and returns its replies without delivering them.
    fn send(&mut self, ms: u64, commands: Vec<Command>) -> Vec<Input> {
        let mut batch: Vec<_> =
            self.runner.registration(at(ms)).into_iter().chain(commands).collect();
        batch.extend(self.runner.claim_after(&batch));
        let apply = |command: Command| {
            let reply = self.engine.apply(Now { wall_ms: ms, log_ms: ms }, command.clone());
            Input::Replied { sent_at: at(ms), command, reply }
        };
        batch.into_iter().map(apply).collect()
    }

    fn exchange(&mut self, sent_ms: u64, received_ms: u64, commands: Vec<Command>) -> Vec<Output> {
        let replies = self.send(sent_ms, commands);
        replies.into_iter().flat_map(|reply| self.step(received_ms, reply)).collect()
    }

    fn end(&mut self, ms: u64, result: HandlerResult) -> Vec<Output> {
        self.step(ms, Input::HandlerEnded { token: 1, result })
    }
}

#[test]
fn a_lost_claim_reply_costs_no_try() {
    let mut scenario = Scenario::new(Kind::new("k"));
    scenario.send(0, enqueue());
    let out = scenario.exchange(100, 100, Vec::new());
    assert!(matches!(&out[..], [Output::Start(claimed)] if claimed.job.attempt == 1), "{out:?}");
}

#[test]
fn a_claim_reply_after_the_usable_lease_starts_nothing() {
    let mut scenario = Scenario::new(Kind::new("k"));
    assert_eq!(scenario.exchange(0, 6000, enqueue()), []);
    assert!(matches!(scenario.exchange(6000, 6001, Vec::new())[..], [Output::Start(_)]));
}

#[test]
fn the_lease_counts_from_the_request() {
    let mut scenario = Scenario::running(Kind::new("k"));
    scenario.exchange(1000, 5000, vec![Command::Tick]);
    assert!(matches!(scenario.step(6999, Input::TimerFired)[..], [Output::Heartbeat(_)]));
    assert_eq!(
        scenario.step(7000, Input::TimerFired),
        [Output::LeaseLost { jobs: 1 }, Output::Interrupt(1)]
    );
}

#[test]
fn a_late_renewal_does_not_revive_the_lease() {
    let mut scenario = Scenario::running(Kind::new("k"));
    assert!(scenario.exchange(5000, 6000, vec![Command::Tick]).contains(&Output::Interrupt(1)));
    assert_eq!(scenario.runner.must_stop_at(), at(7000));
}

#[test]
fn a_session_ends_only_after_its_handlers() {
    let mut scenario = Scenario::running(Kind::new("k"));
    scenario.step(6000, Input::TimerFired);
    assert!(scenario.send(6500, Vec::new()).is_empty());
    assert_eq!(scenario.step(7000, Input::TimerFired), [Output::Abort(1)]);
    let expected = [finish(Ending::Release), Command::Leave { runner: RunnerId::default() }];
    assert_eq!(scenario.end(7000, None), expected.map(Output::Queue));
}

#[test]
fn a_kind_is_not_claimed_while_its_handler_blocks_a_thread() {
    let kind = Kind::new("k").timeout(Duration::from_millis(100));
    let mut scenario = Scenario::running(kind.clone());
    assert_eq!(scenario.step(100, Input::TimerFired), [Output::Interrupt(1)]);
    assert_eq!(scenario.step(1100, Input::TimerFired), [Output::Abort(1)]);
    assert!(scenario.step(2100, Input::TimerFired).contains(&Output::Stuck { id: 1, kind }));
    assert_eq!(scenario.exchange(2100, 2100, enqueue()), []);
    assert_eq!(scenario.end(3000, Some(Ok("1".into()))), [], "the late result is dropped");
    assert!(matches!(scenario.exchange(3000, 3000, Vec::new())[..], [Output::Start(_)]));
}

#[test]
fn a_cancellation_only_notifies_a_workflow() {
    let mut scenario = Scenario::running(Kind::new("k").workflow());
    assert_eq!(scenario.step(1, Input::CancelRequested(vec![1])), [Output::NotifyCancelled(1)]);
}

#[test]
fn a_drain_does_not_cancel_a_job_whose_handler_mistakes_it_for_a_cancellation() {
    let mut scenario = Scenario::running(Kind::new("k"));
    scenario.step(0, Input::DrainRequested { grace: Duration::ZERO });
    scenario.step(0, Input::TimerFired);
    let out = scenario.end(1, Some(Err(JobError::cancel("interrupted"))));
    assert_eq!(out, [Output::Queue(finish(Ending::Release))]);
}

#[test]
fn a_claim_that_crosses_a_drain_is_returned_unstarted() {
    let mut scenario = Scenario::running(Kind::new("k"));
    let claimed = scenario.send(1, enqueue()).pop().unwrap();
    scenario.step(2, Input::DrainRequested { grace: Duration::from_secs(1) });
    let release = Command::Finish { id: 2, token: 2, ending: Ending::Release };
    assert_eq!(scenario.step(3, claimed), [Output::Queue(release)]);
}

#[test]
fn a_refused_ending_parks_the_job() {
    let mut scenario = Scenario::running(Kind::new("k"));
    let reply = Reply::Refused(RefusalKind::Invalid.with("invalid wait"));
    let refused = Input::Replied { sent_at: at(0), command: finish(Ending::Release), reply };
    let Some(Output::Queue(park)) = scenario.step(1, refused).pop() else { panic!("no command") };
    scenario.exchange(1, 1, vec![park]);
    let answer = scenario.engine.query(Now::default(), &Query::Job(1.into()));
    assert!(matches!(answer, QueryResult::Job(detail) if detail.job.state == JobState::Parked));
}
