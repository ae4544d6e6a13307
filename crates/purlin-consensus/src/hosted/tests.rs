//! Tests `Hosted` with a machine that uses all of its features.

use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use purlin_core::{Incarnation, NodeId};
use purlin_process::{Pid, ProcessId};

use super::*;
use crate::machine::{Destination, Effect};

/// Keeps a sum and records the callbacks that it receives.
#[derive(Debug, Default, Clone, PartialEq)]
pub(crate) struct Ledger {
    sum: u64,
    reported: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub(crate) enum TestCommand {
    #[n(0)]
    Add(#[n(0)] u64),
    #[n(1)]
    Timer(#[n(0)] String, #[n(1)] u64),
    #[n(2)]
    Cancel(#[n(0)] String),
    #[n(3)]
    Send(#[n(0)] String),
    #[n(4)]
    AddLater(#[n(0)] u64),
    #[n(5)]
    Watch(#[n(0)] String),
    #[n(6)]
    Panic,
    #[n(7)]
    Forget(#[n(0)] String),
    /// Known since version 2.
    #[n(8)]
    Double,
    #[n(9)]
    WatchProcess(#[n(0)] Process),
}

impl Machine for Ledger {
    const NAME: &'static str = "ledger";
    const VERSION: u32 = 2;
    type Command = TestCommand;
    type Reply = u64;

    fn apply(&mut self, meta: &Meta, act: TestCommand, effects: &mut Effects) -> u64 {
        match act {
            TestCommand::Add(by) => self.sum = self.sum.wrapping_add(by),
            TestCommand::Timer(name, after) => {
                effects.timer(&name, Duration::from_millis(after)).unwrap();
            }
            TestCommand::Cancel(name) => effects.cancel(&name),
            TestCommand::Send(what) => {
                let topic = Destination::Topic("t".to_owned());
                effects.send(topic, Bytes::from(what)).unwrap();
            }
            TestCommand::AddLater(by) => effects.append(&TestCommand::Add(by)).unwrap(),
            TestCommand::Watch(node) => effects.monitor(node.parse().unwrap()).unwrap(),
            TestCommand::Forget(node) => effects.demonitor(node.parse().unwrap()),
            TestCommand::Panic => {
                self.sum += 1;
                panic!("poison at {}", meta.index);
            }
            TestCommand::WatchProcess(process) => effects.monitor_process(process).unwrap(),
            TestCommand::Double => self.sum = self.sum.wrapping_mul(2),
        }
        self.sum
    }

    fn check(&self, act: &TestCommand) -> Result<(), Refused> {
        match act {
            TestCommand::Add(value) if *value > 1_000 => {
                let field = "addend".to_owned();
                Err(Refused::AboveLimit { field, value: *value, limit: 1_000 })
            }
            TestCommand::Panic => panic!("check failed"),
            _ => Ok(()),
        }
    }

    fn since(act: &TestCommand) -> u32 {
        if matches!(act, TestCommand::Double) { 2 } else { 1 }
    }

    fn timeout(&mut self, meta: &Meta, timer: &str, _: &mut Effects) {
        self.reported.push(format!("{timer} at {}", meta.time));
    }

    fn node_changed(&mut self, _: &Meta, node: &NodeName, seen: NodeStatus, _: &mut Effects) {
        self.reported.push(format!("{node} {seen:?}"));
    }

    fn process_ended(&mut self, _: &Meta, process: &Process, how: &ProcessExit, _: &mut Effects) {
        self.reported.push(format!("{} {how:?}", process.pid()));
    }

    fn upgraded(&mut self, _: &Meta, from: u32, to: u32, _: &mut Effects) {
        self.reported.push(format!("{from} to {to}"));
    }

    fn resumed(&mut self, _: &Meta, _: &mut Effects) {
        self.reported.push("resumed".to_owned());
    }

    fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> io::Result<()> {
        into.record(&self.sum)?;
        into.many(self.reported.iter().cloned())
    }

    fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, SnapshotError> {
        let mut ledger = Self { sum: from.record()?, reported: Vec::new() };
        from.many(|reported| ledger.reported.push(reported))?;
        Ok(ledger)
    }
}

/// A member of a group of one, with a log in memory.
#[derive(Default)]
struct Member {
    hosted: Hosted<Ledger>,
    index: u64,
    term: u64,
    time: u64,
}

impl Member {
    fn new() -> Self {
        Self { term: 1, ..Self::default() }
    }

    fn entry(&self, request: &Request) -> Bytes {
        let (term, wall) = (self.term, WallTime::from_millis(1_000_000 + self.time));
        Stamp { term, time: LogTime::from_millis(self.time), wall }.entry(&request.encode())
    }

    fn put(&mut self, request: &Request) -> Response {
        self.put_with_effects(request).0
    }

    fn put_with_effects(&mut self, request: &Request) -> (Response, Vec<IssuedEffect>) {
        self.index += 1;
        let at = Position { group: 7, index: self.index, term: self.term };
        let applied = self.hosted.apply(at, &self.entry(request)).unwrap();
        (Response::decode(&applied.answer).unwrap(), applied.effects)
    }

    fn act(&mut self, act: &TestCommand) -> Response {
        self.put(&Hosted::<Ledger>::request(act, None))
    }

    fn act_in(&mut self, slot: Slot, act: &TestCommand) -> Response {
        self.put(&Hosted::<Ledger>::request(act, Some(slot)))
    }

    fn open(&mut self, ttl_ms: u64) -> u64 {
        match self.put(&Request::Open { ttl_ms }) {
            Response::Opened { session } => session,
            other => panic!("{other:?}"),
        }
    }

    /// Another member, from a snapshot.
    fn copy(&self) -> Self {
        let mut bytes = Vec::new();
        self.hosted.snapshot(&mut bytes).unwrap();
        let mut hosted = Hosted::new();
        hosted.restore(&mut bytes.as_slice()).unwrap();
        Self { hosted, ..*self }
    }

    fn reported(&self) -> Vec<&str> {
        self.hosted.machine().reported.iter().map(String::as_str).collect()
    }
}

fn process(number: u64) -> Process {
    let node = NodeId::new("n2".parse().unwrap(), Incarnation(3));
    Process::from(&Pid { node, process: ProcessId(number) })
}

fn done(reply: u64) -> Response {
    Response::Done { reply: minicbor::to_vec(reply).unwrap() }
}

fn slot(session: u64, seq: u64, acked: u64) -> Slot {
    Slot { session, seq, acked }
}

#[test]
fn a_retried_command_is_not_applied_again() {
    let mut member = Member::new();
    let session = member.open(60_000);
    assert_eq!(member.act_in(slot(session, 1, 0), &TestCommand::Add(5)), done(5));
    assert_eq!(member.act_in(slot(session, 2, 0), &TestCommand::Add(5)), done(10));
    assert_eq!(member.act_in(slot(session, 1, 0), &TestCommand::Add(5)), done(5));
    assert_eq!(member.hosted.machine().sum, 10);
    // An acknowledged command's reply is dropped, but a duplicate is still not applied.
    assert_eq!(member.act_in(slot(session, 3, 2), &TestCommand::Add(1)), done(11));
    assert_eq!(member.act_in(slot(session, 1, 0), &TestCommand::Add(5)), Response::Acknowledged);
    assert_eq!(member.hosted.machine().sum, 11);
}

#[test]
fn commands_of_a_session_may_arrive_in_any_order_within_its_window() {
    let mut member = Member::new();
    let session = member.open(60_000);
    assert_eq!(member.act_in(slot(session, 3, 0), &TestCommand::Add(1)), done(1));
    assert_eq!(member.act_in(slot(session, 1, 0), &TestCommand::Add(1)), done(2));
    let ahead = slot(session, WINDOW + 1, 0);
    assert_eq!(
        member.act_in(ahead, &TestCommand::Add(1)),
        Response::OutsideWindow { last: WINDOW }
    );
    assert_eq!(member.act_in(slot(session, WINDOW + 1, 1), &TestCommand::Add(1)), done(3));
}

#[test]
fn a_session_expires_exactly_at_its_log_time_deadline() {
    let mut member = Member::new();
    let session = member.open(5_000);
    member.time = 4_999;
    assert_eq!(member.act_in(slot(session, 1, 0), &TestCommand::Add(1)), done(1));
    member.time = 9_998;
    assert_eq!(member.put(&Request::Keep { session }), Response::Noted);
    assert_eq!(member.hosted.status().due, Some(LogTime::from_millis(14_998)));
    member.time = 14_998;
    assert_eq!(member.act_in(slot(session, 2, 1), &TestCommand::Add(1)), Response::NoSession);
    assert_eq!(member.hosted.status().sessions, 0);
    assert_eq!(member.hosted.machine().sum, 1);
}

#[test]
fn a_command_whose_reply_was_evicted_is_still_deduplicated() {
    let mut sessions = Sessions::default();
    sessions.open(1, LogTime::ZERO, 60_000);
    let large = Response::Done { reply: vec![0; ANSWER_BYTES_MAX / 4] };
    for seq in 1..=5 {
        assert_eq!(sessions.known(&slot(1, seq, 0), LogTime::ZERO), None);
        sessions.remember(&slot(1, seq, 0), &large);
    }
    let known = |sessions: &mut Sessions, seq| sessions.known(&slot(1, seq, 0), LogTime::ZERO);
    assert_eq!(known(&mut sessions, 1), Some(Response::Forgotten));
    assert_eq!(known(&mut sessions, 2), Some(large));
}

#[test]
fn one_session_too_many_is_refused_with_the_bound() {
    let mut sessions = Sessions::default();
    for id in 0..SESSIONS_MAX as u64 {
        assert_eq!(sessions.open(id, LogTime::ZERO, 1), Response::Opened { session: id });
    }
    let full = Response::SessionsFull { limit: SESSIONS_MAX as u64 };
    assert_eq!(sessions.open(u64::MAX, LogTime::ZERO, 1), full);
    sessions.expire(LogTime::from_millis(1_000));
    assert_eq!(sessions.len(), 0);
}

#[test]
fn a_client_acknowledges_only_a_gapless_prefix_of_its_commands() {
    let mut client = ClientSession::new(9);
    let slots: Vec<Slot> = (0..3).filter_map(|_| client.take()).collect();
    assert_eq!(slots, [slot(9, 1, 0), slot(9, 2, 0), slot(9, 3, 0)]);
    client.answered(2);
    assert_eq!((client.take(), client.outstanding()), (Some(slot(9, 4, 0)), 3));
    client.answered(1);
    client.answered(1);
    assert_eq!((client.take(), client.outstanding()), (Some(slot(9, 5, 2)), 3));
    let taken = std::iter::from_fn(|| client.take()).count() as u64;
    assert_eq!(taken, WINDOW + 2 - 5);
}

#[test]
fn timers_fire_once_in_deadline_order() {
    let mut member = Member::new();
    member.act(&TestCommand::Timer("b".to_owned(), 20));
    member.act(&TestCommand::Timer("a".to_owned(), 30));
    member.act(&TestCommand::Timer("c".to_owned(), 20));
    member.act(&TestCommand::Timer("gone".to_owned(), 1));
    member.act(&TestCommand::Cancel("gone".to_owned()));
    member.act(&TestCommand::Timer("c".to_owned(), 40));
    let mut member = member.copy();
    member.time = 19;
    member.put(&Request::Tick);
    assert!(member.reported().is_empty());
    member.time = 35;
    member.put(&Request::Tick);
    assert_eq!(member.reported(), ["b at 35 ms", "a at 35 ms"]);
    assert_eq!(member.hosted.status().due, Some(LogTime::from_millis(40)));
    member.time = 90;
    member.act(&TestCommand::Add(1));
    assert_eq!(member.reported(), ["b at 35 ms", "a at 35 ms", "c at 90 ms"]);
    assert_eq!(member.hosted.status().due, None);
}

#[test]
fn many_due_timers_fire_in_batches() {
    let mut member = Member::new();
    for n in 0..=TIMERS_FIRED_MAX {
        member.act(&TestCommand::Timer(format!("{n:05}"), 10));
    }
    member.time = 10;
    member.put(&Request::Tick);
    assert_eq!(member.reported().len(), TIMERS_FIRED_MAX);
    assert_eq!(member.hosted.status().due, Some(LogTime::from_millis(10)));
    member.put(&Request::Tick);
    assert_eq!(member.reported().len(), TIMERS_FIRED_MAX + 1);
}

#[test]
fn the_log_time_never_decreases() {
    let mut member = Member::new();
    member.time = 100;
    member.put(&Request::Tick);
    member.time = 50;
    member.put(&Request::Tick);
    assert_eq!(member.hosted.status().time, LogTime::from_millis(100));
}

#[test]
fn a_stamp_from_an_earlier_term_is_ignored() {
    let mut member = Member::new();
    member.time = 100;
    member.put(&Request::Tick);
    // Stamped in term 1, appended in term 3.
    member.time = 9_000;
    let entry = member.entry(&Request::Tick);
    let at = Position { group: 7, index: member.index + 1, term: 3 };
    member.hosted.apply(at, &entry).unwrap();
    assert_eq!(member.hosted.status().time, LogTime::from_millis(100));
}

#[test]
fn a_leaders_clock_continues_from_the_log_time() {
    let at = |millis| purlin_core::Instant::from_start(Duration::from_millis(millis));
    let log = LogTime::from_millis;
    let mut clock = LogClock::default();
    assert_eq!(clock.read(4, log(1_000), at(77)), log(1_000));
    // Later applied times are ignored, because this clock stamped them.
    assert_eq!(clock.read(4, log(1_004), at(87)), log(1_010));
    // After re-election, the time spent as a follower is not counted.
    assert_eq!(clock.read(6, log(1_005), at(5_000)), log(1_005));
    assert_eq!(clock.read(6, log(1_005), at(5_001)), log(1_006));
}

#[test]
fn a_timer_fires_despite_frequent_leader_changes() {
    let mut member = Member::new();
    member.act(&TestCommand::Timer("lease".to_owned(), 8_000));
    let (mut clock, mut real) = (LogClock::default(), 0);
    for term in 1.. {
        assert!(real < 20_000, "the timer is postponed indefinitely");
        // Each leader fails 2.5 seconds after its election, which loses any unrecorded time.
        let ends = real + 2_500;
        loop {
            let status = member.hosted.status();
            let Some(timer) = status.timer else { return };
            let now = clock.read(
                term,
                status.time,
                purlin_core::Instant::from_start(Duration::from_millis(real)),
            );
            let tick_at = status.time.after(tick_delay(status.time, timer)).min(timer);
            let wait = u64::try_from(now.until(tick_at).as_millis()).unwrap();
            if real + wait > ends {
                break;
            }
            real += wait;
            member.time = now.as_millis() + wait;
            member.put(&Request::Tick);
        }
        real = ends;
    }
}

#[test]
fn messages_stay_in_the_outbox_until_they_are_confirmed() {
    let mut member = Member::new();
    let send = |what: &str| Hosted::<Ledger>::request(&TestCommand::Send(what.to_owned()), None);
    let (_, issued) = member.put_with_effects(&send("x"));
    member.put_with_effects(&send("y"));
    assert_eq!(issued.len(), 1);
    let mut next_leader = member.copy();
    let waiting = next_leader.hosted.outbox(None, 10);
    assert_eq!(waiting[0], issued[0]);
    assert_eq!(waiting.len(), 2);
    assert_eq!(next_leader.hosted.outbox(Some(waiting[0].key), 10), waiting[1..]);
    next_leader.put(&Request::Ran { through: waiting[0].key });
    assert_eq!(next_leader.hosted.outbox(None, 10), waiting[1..]);
    next_leader.put(&Request::Ran { through: waiting[1].key });
    assert_eq!(next_leader.hosted.status().outbox, 0);
}

#[test]
fn a_follow_up_command_is_applied_once_however_often_it_is_appended() {
    let mut member = Member::new();
    let (_, issued) =
        member.put_with_effects(&Hosted::<Ledger>::request(&TestCommand::AddLater(5), None));
    assert_eq!(issued[0].effect, Effect::Append);
    // Confirming messages does not confirm a command that was not applied.
    member.put(&Request::Ran { through: issued[0].key });
    let mut member = member.copy();
    assert_eq!(member.put(&Request::Appended { key: issued[0].key }), done(5));
    assert_eq!(member.put(&Request::Appended { key: issued[0].key }), Response::Noted);
    assert_eq!(member.hosted.machine().sum, 5);
}

#[test]
fn an_effect_beyond_a_limit_is_refused_with_its_size() {
    let capacity = EffectCapacity {
        outbox_count: 3,
        outbox_count_max: 3,
        ..Hosted::<Ledger>::new().state.capacity()
    };
    let mut effects = Effects { requests: Vec::new(), capacity };
    let refused = effects.append(&TestCommand::Add(1)).unwrap_err();
    let text = refused.to_string();
    assert!(text.starts_with("outbox of 0 bytes and 3 effects is full: cannot add "), "{text}");
    let to = || Destination::Topic("t".to_owned());
    let vast = effects.send(to(), vec![0; 1024 * 1024 + 1].into()).unwrap_err();
    assert_eq!(vast.to_string(), "message of 1048577 bytes exceeds limit 1048576");
    let long = effects.timer(&"n".repeat(257), Duration::ZERO).unwrap_err();
    assert_eq!(long.to_string(), "timer name of 257 bytes exceeds limit 256");
}

#[test]
fn each_status_change_of_a_monitored_node_is_reported_once() {
    let mut member = Member::new();
    let node: NodeName = "n2".parse().unwrap();
    let seen = |seen| Request::NodeSeen { node: "n2".parse().unwrap(), seen };
    member.put(&seen(NodeStatus::Down));
    member.act(&TestCommand::Watch("n2".to_owned()));
    assert_eq!(member.hosted.monitors(), [(node.clone(), None)]);
    for what in [NodeStatus::Up, NodeStatus::Up, NodeStatus::Down] {
        member.put(&seen(what));
    }
    assert_eq!(member.reported(), ["n2 Up", "n2 Down"]);
    let mut member = member.copy();
    assert_eq!(member.hosted.monitors(), [(node, Some(NodeStatus::Down))]);
    member.act(&TestCommand::Forget("n2".to_owned()));
    member.put(&seen(NodeStatus::Up));
    assert_eq!(member.reported(), ["n2 Up", "n2 Down"]);
}

#[test]
fn the_exit_of_a_monitored_process_is_reported_once() {
    let ended =
        |number| Request::ProcessEnded { process: process(number), how: ProcessExit::NoProcess };
    let mut member = Member::new();
    member.act(&TestCommand::WatchProcess(process(7)));
    member.put(&ended(8));
    let mut member = member.copy();
    assert_eq!(member.hosted.processes(), [process(7)].into());
    member.act(&TestCommand::Panic);
    assert!(matches!(member.put(&ended(7)), Response::Halted { .. }));
    assert!(member.hosted.processes().is_empty(), "a halted machine receives no reports");
    member.put(&Request::Resume);
    assert_eq!(member.hosted.processes(), [process(7)].into());
    member.put(&ended(7));
    member.put(&ended(7));
    assert_eq!(member.reported(), ["resumed", "n2@3#7 NoProcess"]);
}

#[test]
fn a_command_that_panics_halts_every_member_the_same_way_until_it_is_resumed() {
    let (mut one, mut two) = (Member::new(), Member::new());
    for member in [&mut one, &mut two] {
        let session = member.open(60_000);
        member.act(&TestCommand::Timer("t".to_owned(), 5));
        let poisoned = Response::Poisoned { index: 3, why: "poison at 3".to_owned() };
        assert_eq!(member.act_in(slot(session, 1, 0), &TestCommand::Panic), poisoned);
        let halted = Response::Halted { index: 3, why: "poison at 3".to_owned() };
        assert_eq!(member.act(&TestCommand::Add(1)), halted);
        assert_eq!(member.act_in(slot(session, 2, 0), &TestCommand::Add(1)), halted);
        // The command that panicked is never applied again.
        assert_eq!(member.act_in(slot(session, 1, 0), &TestCommand::Panic), poisoned);
        member.time = 100;
        assert_eq!(member.put(&Request::Tick), Response::Noted);
        assert!(member.reported().is_empty());
    }
    assert_eq!(one.hosted.digest(), two.hosted.digest());
    // A restarted member starts normally and is still halted.
    let mut one = one.copy();
    assert_eq!(one.hosted.status().halted, Some((3, "poison at 3".to_owned())));
    assert_eq!(one.put(&Request::Resume), Response::Noted);
    assert_eq!(one.act_in(slot(1, 2, 0), &TestCommand::Add(1)), done(2));
    assert_eq!(one.reported(), ["resumed", "t at 100 ms"]);
}

#[test]
fn an_invalid_command_is_refused_before_it_is_logged() {
    let hosted = Hosted::<Ledger>::new();
    let check = |act: &TestCommand| hosted.check(&Hosted::<Ledger>::request(act, None).encode());
    assert_eq!(check(&TestCommand::Add(1_000)), Ok(()));
    let above = check(&TestCommand::Add(1_001)).unwrap_err();
    assert_eq!(above.to_string(), "addend of 1001 exceeds limit 1000");
    let poison = check(&TestCommand::Panic).unwrap_err().to_string();
    assert!(poison.ends_with("makes the machine's check panic: check failed"), "{poison}");
    assert!(matches!(hosted.check(b"\xff\xff"), Err(Refused::Malformed { .. })));
    let vast = hosted.check(&vec![0; REQUEST_BYTES_MAX + 1]).unwrap_err().to_string();
    assert_eq!(vast, "bytes of a command of 4194305 exceeds limit 4194304");
    let body = vec![0xff; 3];
    assert!(hosted.check(&Request::Command { slot: None, since: 1, body }.encode()).is_err());
}

#[test]
fn a_command_of_a_later_version_is_refused_until_the_upgrade() {
    let mut member = Member::new();
    assert_eq!(member.act(&TestCommand::Add(3)), done(3));
    assert_eq!(member.act(&TestCommand::Double), Response::TooNew { since: 2, version: 1 });
    assert_eq!(member.put(&Request::Upgrade { to: 2 }), Response::Noted);
    assert_eq!(member.act(&TestCommand::Double), done(6));
    assert_eq!(member.put(&Request::Upgrade { to: 1 }), Response::Noted);
    assert_eq!((member.hosted.status().version, member.reported()), (2, vec!["1 to 2"]));
}

#[test]
fn a_member_stops_at_a_marked_command_of_which_it_would_lose_a_part() {
    // `Add(5)` with a second field, and a variant that `TestCommand` lacks.
    for body in [encoded(&(0, (5, true))), encoded(&(99, [0_u8; 0]))] {
        let (mut member, request) =
            (Member::new(), Request::Command { slot: None, since: 1, body });
        assert!(member.hosted.check(&request.encode()).is_err());
        let stamp = Stamp { term: 1, time: LogTime::ZERO, wall: WallTime::from_millis(0) };
        let entry = stamp.entry(&strict::marked(&request.encode()).unwrap());
        let applied = member.hosted.apply(Position { group: 7, index: 1, term: 1 }, &entry);
        assert!(matches!(applied, Err(CannotApply::Command { index: 1, .. })));
        assert_eq!(member.hosted.machine().sum, 0);
        // The log of release 0.1.2 still opens.
        member.put(&request);
    }
}

#[test]
fn a_member_refuses_to_apply_an_unsupported_upgrade() {
    let mut member = Member::new();
    member.act(&TestCommand::Add(3));
    let before = member.hosted.digest();
    let at = Position { group: 7, index: 2, term: 1 };
    let error = member.hosted.apply(at, &member.entry(&Request::Upgrade { to: 3 })).unwrap_err();
    assert_eq!(
        error.to_string(),
        "the group runs version 3 of machine \"ledger\", and this release supports up to 2: \
         start a newer release here"
    );
    let format = member.hosted.apply(at, &[9, 9, 9]).unwrap_err();
    assert_eq!(format, CannotApply::Format { index: 2, format: 9 });
    assert_eq!(member.hosted.digest(), before);
}

#[test]
fn a_truncated_or_foreign_snapshot_leaves_the_state_unchanged() {
    let mut member = Member::new();
    member.act(&TestCommand::Add(3));
    member.act(&TestCommand::Timer("t".to_owned(), 3));
    let mut bytes = Vec::new();
    member.hosted.snapshot(&mut bytes).unwrap();
    let mut other = Member::new();
    other.act(&TestCommand::Add(8));
    let before = other.hosted.digest();
    for len in 0..bytes.len() {
        assert!(other.hosted.restore(&mut &bytes[..len]).is_err(), "cut at {len}");
    }
    let mut foreign = Vec::new();
    let mut into = SnapshotWriter::new(&mut foreign);
    let (kind, halted) = ("garden".to_owned(), None);
    let (time, processes) = (LogTime::ZERO, None);
    let (loading, numbering) = (None, None);
    let head = Header {
        format: 1,
        kind,
        version: 1,
        time,
        wall_ms: 0,
        halted,
        processes,
        loading,
        numbering,
    };
    into.record(&head).unwrap();
    let error = other.hosted.restore(&mut foreign.as_slice()).unwrap_err();
    assert_eq!(
        error.to_string(),
        "snapshot is of machine \"garden\", version 1, in format 1, and this group runs machine \
         \"ledger\" up to version 2 in format 1"
    );
    assert_eq!(other.hosted.digest(), before);
}

fn acts() -> impl Strategy<Value = TestCommand> {
    let name = || "[abc]";
    prop_oneof![
        4 => (0..50_u64).prop_map(TestCommand::Add),
        2 => (name(), 0..60_u64).prop_map(|(name, after)| TestCommand::Timer(name, after)),
        1 => name().prop_map(TestCommand::Cancel),
        1 => name().prop_map(TestCommand::Send),
        1 => (0..50_u64).prop_map(TestCommand::AddLater),
        1 => name().prop_map(TestCommand::Watch),
        1 => name().prop_map(TestCommand::Forget),
        1 => (0..3_u64).prop_map(|number| TestCommand::WatchProcess(process(number))),
        1 => Just(TestCommand::Double),
    ]
}

/// A request, and how far the leader's clock has moved.
fn requests() -> impl Strategy<Value = (Request, u64)> {
    let slots = prop::option::of((1..3_u64, 1..6_u64, 0..6_u64))
        .prop_map(|slot| slot.map(|(session, seq, acked)| Slot { session, seq, acked }));
    let key = || (1..40_u64, 0..2_u32).prop_map(|(index, n)| EffectKey { index, n });
    let seen = prop_oneof![Just(NodeStatus::Up), Just(NodeStatus::Down)];
    let request = prop_oneof![
        8 => (acts(), slots).prop_map(|(act, slot)| Hosted::<Ledger>::request(&act, slot)),
        2 => (1_000..3_000_u64).prop_map(|ttl_ms| Request::Open { ttl_ms }),
        1 => (1..3_u64).prop_map(|session| Request::Close { session }),
        1 => (1..3_u64).prop_map(|session| Request::Keep { session }),
        1 => Just(Request::Tick),
        1 => ("[abc]", seen).prop_map(|(node, seen)| {
            Request::NodeSeen { node: node.parse().unwrap(), seen }
        }),
        1 => (0..3_u64).prop_map(|number| {
            Request::ProcessEnded { process: process(number), how: ProcessExit::NodeDown }
        }),
        1 => key().prop_map(|through| Request::Ran { through }),
        2 => key().prop_map(|key| Request::Appended { key }),
        1 => Just(Request::Upgrade { to: 2 }),
        1 => Just(Request::Resume),
    ];
    (request, prop_oneof![9 => 0..40_u64, 1 => 0..2_000_u64])
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    /// Two members produce the same replies, effects and state, even if one is restored from its
    /// own snapshot at an arbitrary entry.
    #[test]
    fn members_stay_equal_across_a_snapshot_at_any_entry(
        requests in prop::collection::vec(requests(), 1..60),
        cut in any::<prop::sample::Index>(),
    ) {
        let cut = cut.index(requests.len());
        let (mut one, mut two) = (Member::new(), Member::new());
        for (n, (request, passed)) in requests.iter().enumerate() {
            if n == cut {
                two = two.copy();
            }
            for member in [&mut one, &mut two] {
                member.time += passed;
            }
            prop_assert_eq!(one.put_with_effects(request), two.put_with_effects(request));
        }
        prop_assert_eq!(one.hosted.machine(), two.hosted.machine());
        prop_assert_eq!(&one.hosted.state, &two.hosted.state);
        prop_assert_eq!(one.hosted.digest(), two.hosted.digest());
    }

    /// However often and in whatever order the commands of a session arrive, each is applied once
    /// and has one answer.
    #[test]
    fn every_command_of_a_session_is_applied_once(
        arrivals in prop::collection::vec(0..12_usize, 1..80),
    ) {
        let mut member = Member::new();
        let session = member.open(60_000);
        let mut client = ClientSession::new(session);
        let slots: Vec<Slot> = (0..12).filter_map(|_| client.take()).collect();
        let mut answers: BTreeMap<usize, Response> = BTreeMap::new();
        for n in arrivals {
            let answer = member.act_in(slots[n], &TestCommand::Add(1 << n));
            prop_assert!(matches!(answer, Response::Done { .. }), "{answer:?}");
            let first = answers.entry(n).or_insert_with(|| answer.clone());
            prop_assert_eq!(&*first, &answer);
        }
        let sum: u64 = answers.keys().map(|n| 1_u64 << n).sum();
        prop_assert_eq!(member.hosted.machine().sum, sum);
    }

    /// Arbitrary bytes in the log crash no member and give the same result on all.
    #[test]
    fn arbitrary_bytes_give_the_same_result_on_every_member(
        entries in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 1..20),
    ) {
        let (mut one, mut two) = (Member::new(), Member::new());
        for (n, bytes) in entries.iter().enumerate() {
            let at = Position { group: 7, index: n as u64, term: 1 };
            let entry = Stamp { term: 1, ..Stamp::default() }.entry(bytes);
            prop_assert_eq!(one.hosted.apply(at, &entry), two.hosted.apply(at, &entry));
            prop_assert_eq!(one.hosted.apply(at, bytes), two.hosted.apply(at, bytes));
            prop_assert!(one.hosted.restore(&mut bytes.as_slice()).is_err());
        }
        prop_assert_eq!(one.hosted.digest(), two.hosted.digest());
    }
}

impl Member {
    /// Returns a new group that has loaded the state of this one at `time`.
    fn restored(&self, time: u64) -> Self {
        let (mut snapshot, mut target) = (Vec::new(), Self { time, ..Self::new() });
        self.hosted.snapshot(&mut snapshot).unwrap();
        let mut cursor = Some(load::Cursor::Start);
        while let Some((step, next)) = cursor.map(|it| it.read(&self.hosted, &snapshot)) {
            target.put(&Request::Command { slot: None, since: load::LOAD, body: encoded(&step) });
            cursor = next;
        }
        target
    }

    /// Returns the key of a new message, and the index and term that the machine has seen with it.
    fn next_numbers(&mut self) -> [u64; 3] {
        let send = Hosted::<Ledger>::request(&TestCommand::Send(String::new()), None);
        let key = self.put_with_effects(&send).1[0].key;
        let meta = self.hosted.meta(Position { group: 7, index: self.index, term: self.term });
        [key.index, meta.index, meta.term]
    }
}

#[test]
fn a_restored_group_repeats_no_index_term_or_key_of_an_effect() {
    let is_above = |new: [u64; 3], old: [u64; 3]| new.iter().zip(old).all(|(new, old)| *new > old);
    let mut original = Member { index: 500, term: 9, ..Member::new() };
    let (mut first, mut second) = (original.restored(10), original.restored(20));
    assert!(is_above(first.next_numbers(), original.next_numbers()));
    assert!(is_above(second.next_numbers(), first.next_numbers()));
    assert_eq!(first.copy().next_numbers(), first.next_numbers());

    // The clock of the next cluster is behind.
    second.index += 1 << 40;
    let last = second.next_numbers();
    assert!(is_above(second.restored(0).next_numbers(), last));
}
