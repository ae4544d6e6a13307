use proptest::{
    prelude::{Just, ProptestConfig, prop_assert, prop_oneof, proptest},
    strategy::Strategy as Generate,
};

use super::*;

fn at(ms: u64) -> Instant {
    Instant::from_start(Duration::from_millis(ms))
}

fn rule(id: &str) -> Rule {
    Rule {
        id: id.into(),
        restart: Restart::Permanent,
        shutdown: Shutdown::Within(Duration::from_secs(5)),
        backoff: None,
        quarantine: None,
    }
}

const A: ChildNumber = ChildNumber(1);
const B: ChildNumber = ChildNumber(2);
const C: ChildNumber = ChildNumber(3);

fn crash() -> ExitReason {
    ExitReason::failed("boom")
}

/// A lifecycle with the outputs of its last step.
struct Harness {
    lifecycle: Lifecycle,
    out: Vec<Output>,
}

impl Harness {
    fn new(strategy: Strategy, rules: Vec<Rule>) -> Self {
        let lifecycle = Lifecycle::new(strategy, Intensity::default(), 10, rules).unwrap();
        Self { lifecycle, out: Vec::new() }
    }

    /// Booted, with all children up.
    fn up(strategy: Strategy, rules: Vec<Rule>) -> Self {
        let children = rules.len() as u64;
        let mut harness = Self::new(strategy, rules);
        harness.lifecycle.boot(at(0), &mut harness.out);
        for number in 1..=children {
            harness.step(0, Input::Started(ChildNumber(number)));
        }
        assert!(harness.out.contains(&Output::Ready), "{:?}", harness.out);
        harness
    }

    fn step(&mut self, ms: u64, input: Input) -> &[Output] {
        self.out.clear();
        self.lifecycle.step(at(ms), input, &mut self.out);
        &self.out
    }
}

fn start(child: ChildNumber, restarts: u32) -> Output {
    Output::Start { child, restarts }
}

#[test]
fn each_child_starts_after_the_previous_one_is_running() {
    let mut harness = Harness::new(Strategy::OneForOne, vec![rule("a"), rule("b")]);
    harness.lifecycle.boot(at(0), &mut harness.out);
    assert_eq!(harness.out, [start(A, 0)]);
    assert_eq!(harness.step(1, Input::Started(A)), [Output::Up(A), start(B, 0)]);
    assert_eq!(harness.step(2, Input::Started(B)), [Output::Up(B), Output::Ready]);
}

#[test]
fn an_initial_child_that_fails_to_start_shuts_the_supervisor_down() {
    let mut harness = Harness::new(Strategy::OneForOne, vec![rule("a"), rule("b")]);
    harness.lifecycle.boot(at(0), &mut harness.out);
    harness.step(1, Input::Started(A));
    let out = harness.step(2, Input::Exited(B, crash()));
    assert!(matches!(out, [Output::StartFailed(B, _), Output::GiveUp(_)]), "{out:?}");
    assert_eq!(harness.step(3, Input::Shutdown), [Output::Stop(A), Output::WakeAt(at(5_003))]);
    assert_eq!(
        harness.step(4, Input::Exited(A, ExitReason::Shutdown)),
        [Output::Down(A), Output::Done]
    );
}

#[test]
fn one_for_one_restarts_only_the_child_that_failed() {
    let mut harness = Harness::up(Strategy::OneForOne, vec![rule("a"), rule("b")]);
    assert_eq!(
        harness.step(1, Input::Exited(A, crash())),
        [Output::Restarting(A, Duration::ZERO), start(A, 1)]
    );
    assert_eq!(harness.step(2, Input::Started(A)), [Output::Up(A)]);
}

#[test]
fn one_for_all_restarts_all_children_in_dependency_order() {
    let mut harness = Harness::up(Strategy::OneForAll, vec![rule("a"), rule("b"), rule("c")]);
    let stop_at = Output::WakeAt(at(5_001));
    assert_eq!(
        harness.step(1, Input::Exited(B, crash())),
        [Output::Restarting(B, Duration::ZERO), Output::Stop(C), stop_at.clone()]
    );
    assert_eq!(harness.step(1, Input::Exited(C, ExitReason::Shutdown)), [Output::Stop(A), stop_at]);
    assert_eq!(harness.step(2, Input::Exited(A, ExitReason::Shutdown)), [start(A, 0)]);
    assert_eq!(harness.step(2, Input::Started(A)), [Output::Up(A), start(B, 1)]);
    assert_eq!(harness.step(2, Input::Started(B)), [Output::Up(B), start(C, 0)]);
    assert_eq!(harness.step(2, Input::Started(C)), [Output::Up(C)]);
}

#[test]
fn rest_for_one_does_not_restart_earlier_children() {
    let mut harness = Harness::up(Strategy::RestForOne, vec![rule("a"), rule("b"), rule("c")]);
    harness.step(1, Input::Exited(B, crash()));
    assert!(harness.out.contains(&Output::Stop(C)) && !harness.out.contains(&Output::Stop(A)));
    assert_eq!(harness.step(2, Input::Exited(C, ExitReason::Shutdown)), [start(B, 1)]);
    assert_eq!(harness.step(2, Input::Started(B)), [Output::Up(B), start(C, 0)]);
}

#[test]
fn a_second_crash_in_the_middle_of_a_restart_changes_nothing_about_its_order() {
    let mut harness = Harness::up(Strategy::OneForAll, vec![rule("a"), rule("b"), rule("c")]);
    harness.step(1, Input::Exited(C, crash()));
    assert!(harness.out.contains(&Output::Stop(B)));
    // Child A crashes before it is stopped. It was due to stop, so this is not a second failure.
    assert_eq!(harness.step(1, Input::Exited(A, crash())), [Output::WakeAt(at(5_001))]);
    assert_eq!(harness.step(1, Input::Exited(B, ExitReason::Shutdown)), [start(A, 0)]);
}

#[test]
fn the_fourth_failure_within_the_window_exceeds_the_intensity() {
    let mut harness = Harness::up(Strategy::OneForOne, vec![rule("a")]);
    for ms in [0, 1_000, 2_000] {
        harness.step(ms, Input::Exited(A, crash()));
        assert!(harness.out.contains(&Output::Restarting(A, Duration::ZERO)), "{:?}", harness.out);
        harness.step(ms, Input::Started(A));
    }
    let out = harness.step(5_000, Input::Exited(A, crash()));
    let [Output::GiveUp(ExitReason::Failed(why))] = out else { panic!("{out:?}") };
    assert_eq!(
        &**why,
        "more than 3 restarts in 5s; the last failure was child \"a\": failed: boom"
    );
}

#[test]
fn a_failure_that_left_the_window_no_longer_counts() {
    let mut harness = Harness::up(Strategy::OneForOne, vec![rule("a")]);
    for ms in [0, 1_000, 2_000, 5_001, 6_001, 7_001] {
        harness.step(ms, Input::Exited(A, crash()));
        assert!(harness.out.contains(&Output::Restarting(A, Duration::ZERO)), "at {ms} ms");
        harness.step(ms, Input::Started(A));
    }
}

#[test]
fn the_restart_policy_decides_whether_an_exited_child_is_kept() {
    let transient = Rule { restart: Restart::Transient, ..rule("a") };
    let temporary = Rule { restart: Restart::Temporary, ..rule("b") };
    let mut harness = Harness::up(Strategy::OneForOne, vec![transient, temporary]);
    assert_eq!(harness.step(1, Input::Exited(A, ExitReason::Normal)), [Output::Down(A)]);
    assert_eq!(harness.step(1, Input::Exited(B, crash())), [Output::Down(B), Output::Forgotten(B)]);
    assert_eq!(harness.lifecycle.len(), 1);
}

#[test]
fn backoff_doubles_only_with_consecutive_failures() {
    let backoff = Backoff { first: Duration::from_secs(2), most: Duration::from_secs(6) };
    let rules = vec![Rule { backoff: Some(backoff), ..rule("a") }];
    let mut harness = Harness::up(Strategy::OneForOne, rules);
    let mut now = 0;
    for wait in [2_000, 4_000, 6_000, 6_000] {
        now += 1;
        assert_eq!(
            harness.step(now, Input::Exited(A, crash())),
            [Output::Restarting(A, Duration::from_millis(wait)), Output::WakeAt(at(now + wait))]
        );
        assert_eq!(harness.step(now + wait - 1, Input::Woke), [Output::WakeAt(at(now + wait))]);
        now += wait;
        harness.step(now, Input::Woke);
        assert!(matches!(harness.out[..], [Output::Start { .. }]), "{:?}", harness.out);
        harness.step(now, Input::Started(A));
    }
    harness.step(now + 6_001, Input::Exited(A, crash()));
    assert_eq!(harness.out[0], Output::Restarting(A, Duration::from_secs(2)));
}

#[test]
fn a_quarantined_child_restarts_only_on_request() {
    let limit = Intensity { restarts_max: 1, within: Duration::from_secs(60) };
    let poisonous = Rule { quarantine: Some(limit), ..rule("a") };
    let mut harness = Harness::up(Strategy::OneForOne, vec![poisonous, rule("b")]);
    harness.step(1, Input::Exited(A, crash()));
    harness.step(1, Input::Started(A));
    assert_eq!(harness.step(2, Input::Exited(A, crash())), [Output::Quarantined(A)]);
    harness.out.clear();
    harness.lifecycle.restart(at(3), "a", &mut harness.out).unwrap();
    assert_eq!(harness.out, [start(A, 1)]);
}

#[test]
fn a_child_that_survives_a_kill_is_abandoned() {
    let mut harness = Harness::up(Strategy::OneForOne, vec![rule("a")]);
    assert_eq!(harness.step(0, Input::Shutdown), [Output::Stop(A), Output::WakeAt(at(5_000))]);
    assert_eq!(harness.step(5_000, Input::Woke), [Output::Kill(A), Output::WakeAt(at(10_000))]);
    assert_eq!(
        harness.step(10_000, Input::Woke),
        [Output::Abandoned(A), Output::Down(A), Output::Done]
    );
    // The late exit of an abandoned child is ignored.
    assert_eq!(harness.step(11_000, Input::Exited(A, ExitReason::Killed)), []);
}

#[test]
fn the_kill_policy_skips_the_graceful_stop() {
    let rules = vec![Rule { shutdown: Shutdown::Kill, ..rule("a") }];
    let mut harness = Harness::up(Strategy::OneForOne, rules);
    assert_eq!(harness.step(0, Input::Shutdown)[0], Output::Kill(A));
}

#[test]
fn dynamic_children_are_stopped_all_at_once() {
    let mut harness = Harness::up(Strategy::Dynamic, vec![rule("a"), rule("b")]);
    assert_eq!(
        harness.step(0, Input::Shutdown),
        [Output::Stop(A), Output::Stop(B), Output::WakeAt(at(5_000))]
    );
}

#[test]
fn an_added_child_that_fails_to_start_is_removed() {
    let mut harness = Harness::up(Strategy::OneForOne, vec![rule("a")]);
    harness.out.clear();
    let added = harness.lifecycle.add(at(1), rule("b"), &mut harness.out).unwrap();
    assert_eq!(harness.out, [start(added, 0)]);
    let refused = harness.lifecycle.add(at(1), rule("b"), &mut Vec::new());
    assert_eq!(refused, Err(Refusal::Duplicate("b".into())));
    assert_eq!(
        harness.step(2, Input::Exited(added, crash())),
        [Output::StartFailed(added, crash()), Output::Down(added), Output::Forgotten(added)]
    );
    assert!(harness.lifecycle.add(at(3), rule("b"), &mut Vec::new()).is_ok());
}

#[test]
fn explicit_requests_move_a_child_to_the_requested_state() {
    let mut harness = Harness::up(Strategy::OneForOne, vec![rule("a"), rule("b")]);
    let out = &mut Vec::new();
    harness.lifecycle.stop(at(1), "a", out).unwrap();
    assert_eq!(out[..], [Output::Stop(A), Output::WakeAt(at(5_001))]);
    assert_eq!(harness.step(2, Input::Exited(A, ExitReason::Shutdown)), [Output::Down(A)]);
    out.clear();
    harness.lifecycle.restart(at(3), "a", out).unwrap();
    assert_eq!(out[..], [start(A, 0)]);
    harness.step(3, Input::Started(A));
    out.clear();
    harness.lifecycle.restart(at(4), "a", out).unwrap();
    assert_eq!(out[..], [Output::Stop(A), Output::WakeAt(at(5_004))]);
    assert_eq!(harness.step(5, Input::Exited(A, ExitReason::Shutdown)), [start(A, 0)]);
    harness.step(5, Input::Started(A));
    out.clear();
    harness.lifecycle.remove(at(6), "a", out).unwrap();
    assert_eq!(
        harness.step(7, Input::Exited(A, ExitReason::Shutdown)),
        [Output::Down(A), Output::Forgotten(A)]
    );
    assert_eq!(harness.lifecycle.stop(at(8), "a", out), Err(Refusal::Unknown("a".into())));
}

#[test]
fn exceeding_the_child_limit_reports_the_limit() {
    let mut lifecycle =
        Lifecycle::new(Strategy::Dynamic, Intensity::default(), 1, [rule("a")]).unwrap();
    assert_eq!(
        lifecycle.add(at(0), rule("b"), &mut Vec::new()),
        Err(Refusal::TooMany { children: 1, children_max: 1 })
    );
}

/// A simulated environment in which children start, fail, hang and exit at random.
struct World {
    lifecycle: Lifecycle,
    strategy: Strategy,
    now: u64,
    /// The live children according to the supervisor's outputs. The value is `true` once started.
    alive: BTreeMap<ChildNumber, bool>,
    stopping: BTreeSet<ChildNumber>,
    stops: Vec<ChildNumber>,
    restarts: Vec<u64>,
    gave_up: bool,
    done: usize,
}

#[derive(Debug, Clone)]
enum Event {
    Starts(usize),
    Crashes(usize),
    EndsNormally(usize),
    ObeysStop(usize),
    TimePasses(u64),
    Adds(u8),
    Stops(u8),
    Restarts(u8),
    Removes(u8),
}

fn event() -> impl Generate<Value = Event> {
    prop_oneof![
        4 => (0..8_usize).prop_map(Event::Starts),
        4 => (0..8_usize).prop_map(Event::Crashes),
        1 => (0..8_usize).prop_map(Event::EndsNormally),
        4 => (0..8_usize).prop_map(Event::ObeysStop),
        3 => (1..4_000_u64).prop_map(Event::TimePasses),
        1 => (0..8_u8).prop_map(Event::Adds),
        1 => (0..8_u8).prop_map(Event::Stops),
        1 => (0..8_u8).prop_map(Event::Restarts),
        1 => (0..8_u8).prop_map(Event::Removes),
    ]
}

fn any_rule(number: u8) -> impl Generate<Value = Rule> {
    let restart = prop_oneof![
        3 => Just(Restart::Permanent), 1 => Just(Restart::Transient), 1 => Just(Restart::Temporary)
    ];
    let shutdown = prop_oneof![
        Just(Shutdown::Within(Duration::from_millis(500))),
        Just(Shutdown::Unbounded),
        Just(Shutdown::Kill)
    ];
    let backoff = proptest::option::of(Just(Backoff {
        first: Duration::from_millis(100),
        most: Duration::from_secs(1),
    }));
    (restart, shutdown, backoff).prop_map(move |(restart, shutdown, backoff)| Rule {
        restart,
        shutdown,
        backoff,
        ..rule(&number.to_string())
    })
}

impl World {
    fn apply(&mut self, out: Vec<Output>) {
        for output in out {
            assert_eq!(self.done, 0, "{output:?} after the end");
            match output {
                Output::Start { child, .. } => {
                    let before = self.alive.insert(child, false);
                    assert_eq!(before, None, "{child:?} was started while it was running");
                    assert!(!self.gave_up, "{child:?} was started after giving up");
                }
                Output::Stop(child) | Output::Kill(child) => {
                    assert!(
                        self.alive.contains_key(&child),
                        "{child:?} was stopped while it was not running"
                    );
                    if self.stopping.insert(child) {
                        self.stops.push(child);
                    }
                }
                Output::Abandoned(child) => {
                    self.alive.remove(&child);
                    self.stopping.remove(&child);
                }
                Output::Restarting(..) => self.restarts.push(self.now),
                Output::GiveUp(_) => self.gave_up = true,
                Output::Done => {
                    self.done += 1;
                    assert!(self.alive.is_empty(), "done with {:?} alive", self.alive);
                }
                Output::Up(child) => {
                    assert_eq!(self.alive.get(&child), Some(&true));
                }
                Output::Down(child) | Output::Forgotten(child) | Output::Quarantined(child) => {
                    assert!(!self.alive.contains_key(&child), "{child:?} is down but alive");
                }
                Output::StartFailed(..) | Output::Ready | Output::WakeAt(_) => {}
            }
        }
    }

    fn input(&mut self, input: Input) {
        let mut out = Vec::new();
        self.lifecycle.step(at(self.now), input, &mut out);
        self.apply(out);
    }

    fn exits(&mut self, child: ChildNumber, reason: ExitReason) {
        self.alive.remove(&child);
        self.stopping.remove(&child);
        self.input(Input::Exited(child, reason));
    }

    fn pick(of: impl Iterator<Item = ChildNumber>, at: usize) -> Option<ChildNumber> {
        let all: Vec<_> = of.collect();
        (!all.is_empty()).then(|| all[at % all.len()])
    }

    fn apply_event(&mut self, event: &Event) {
        let mut out = Vec::new();
        match *event {
            Event::Starts(n) => {
                let starting = self.alive.iter().filter(|(_, up)| !**up).map(|(child, _)| *child);
                if let Some(child) = Self::pick(starting, n) {
                    self.alive.insert(child, true);
                    // A child that was asked to stop while starting does not report its start.
                    if !self.stopping.contains(&child) {
                        self.input(Input::Started(child));
                    }
                }
            }
            Event::Crashes(n) => {
                if let Some(child) = Self::pick(self.alive.keys().copied(), n) {
                    self.exits(child, crash());
                }
            }
            Event::EndsNormally(n) => {
                if let Some(child) = Self::pick(self.alive.keys().copied(), n) {
                    self.exits(child, ExitReason::Normal);
                }
            }
            Event::ObeysStop(n) => {
                if let Some(child) = Self::pick(self.stopping.iter().copied(), n) {
                    self.exits(child, ExitReason::Shutdown);
                }
            }
            Event::TimePasses(ms) => {
                self.now += ms;
                self.input(Input::Woke);
            }
            Event::Adds(id) => {
                let added = self.lifecycle.add(at(self.now), rule(&format!("+{id}")), &mut out);
                drop(added);
            }
            Event::Stops(id) => drop(self.lifecycle.stop(at(self.now), &id.to_string(), &mut out)),
            Event::Restarts(id) => {
                drop(self.lifecycle.restart(at(self.now), &id.to_string(), &mut out));
            }
            Event::Removes(id) => {
                drop(self.lifecycle.remove(at(self.now), &id.to_string(), &mut out));
            }
        }
        self.apply(out);
        self.check();
    }

    fn check(&self) {
        let Intensity { restarts_max, within } = Intensity::default();
        let within = u64::try_from(within.as_millis()).unwrap();
        for (first, &from) in self.restarts.iter().enumerate() {
            let in_window = self.restarts[first..].iter().take_while(|&&ms| ms - from <= within);
            let count = in_window.count();
            assert!(
                count <= restarts_max as usize,
                "{count} restarts from {from} ms on: {:?}",
                self.restarts
            );
        }
        let ordered = matches!(self.strategy, Strategy::OneForAll | Strategy::RestForOne);
        if ordered {
            assert!(self.stopping.len() <= 1, "stopped together: {:?}", self.stopping);
        }
    }

    /// Shuts down with children that exit when asked, and checks that the shutdown completes.
    fn shut_down(&mut self) {
        self.stops.clear();
        let before: BTreeSet<_> = self.stopping.clone();
        self.input(Input::Shutdown);
        for _ in 0..1_000 {
            if self.done > 0 {
                break;
            }
            let Some(child) = self.stopping.first().copied() else {
                panic!("nothing is being stopped, and nothing is done: {:?}", self.lifecycle)
            };
            self.exits(child, ExitReason::Shutdown);
        }
        assert_eq!(self.done, 1, "{:?}", self.lifecycle);
        if self.strategy != Strategy::Dynamic {
            let stops: Vec<_> = self.stops.iter().filter(|child| !before.contains(child)).collect();
            assert!(stops.is_sorted_by(|a, b| a > b), "not in reverse order: {stops:?}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn supervisor_invariants_hold_under_random_events(
        strategy in prop_oneof![
            Just(Strategy::OneForOne), Just(Strategy::OneForAll),
            Just(Strategy::RestForOne), Just(Strategy::Dynamic)
        ],
        rules in (0..5_u8).prop_flat_map(|children| {
            (0..children).map(any_rule).collect::<Vec<_>>()
        }),
        events in proptest::collection::vec(event(), 0..120),
    ) {
        let lifecycle = Lifecycle::new(strategy, Intensity::default(), 8, rules).unwrap();
        let mut world = World {
            lifecycle,
            strategy,
            now: 0,
            alive: BTreeMap::new(),
            stopping: BTreeSet::new(),
            stops: Vec::new(),
            restarts: Vec::new(),
            gave_up: false,
            done: 0,
        };
        let mut out = Vec::new();
        world.lifecycle.boot(at(0), &mut out);
        world.apply(out);
        for event in &events {
            world.apply_event(event);
        }
        world.shut_down();
    }

    #[test]
    fn all_children_run_again_after_a_few_crashes(
        strategy in prop_oneof![
            Just(Strategy::OneForOne), Just(Strategy::OneForAll), Just(Strategy::RestForOne)
        ],
        crashes in proptest::collection::vec(0..4_usize, 0..3),
    ) {
        let rules: Vec<_> = (0..4).map(|number| rule(&number.to_string())).collect();
        let mut harness = Harness::up(strategy, rules);
        let mut pending: VecDeque<Output> = VecDeque::new();
        for (turn, crash_at) in crashes.into_iter().enumerate() {
            let child = ChildNumber(crash_at as u64 + 1);
            let now = turn as u64;
            pending.extend(harness.step(now, Input::Exited(child, crash())).iter().cloned());
            while let Some(output) = pending.pop_front() {
                let reaction = match output {
                    Output::Start { child, .. } => Input::Started(child),
                    Output::Stop(child) => Input::Exited(child, ExitReason::Shutdown),
                    _ => continue,
                };
                pending.extend(harness.step(now, reaction).iter().cloned());
            }
            let down: Vec<_> = harness
                .lifecycle
                .children()
                .filter(|(.., state, _)| *state != ChildState::Running)
                .map(|(number, ..)| number)
                .collect();
            prop_assert!(down.is_empty(), "{down:?} stayed down");
        }
    }
}
