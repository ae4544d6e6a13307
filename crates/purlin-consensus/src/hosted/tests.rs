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
    told: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub(crate) enum Act {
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
    type Command = Act;
    type Reply = u64;

    fn apply(&mut self, meta: &Meta, act: Act, effects: &mut Effects) -> u64 {
        match act {
            Act::Add(by) => self.sum = self.sum.wrapping_add(by),
            Act::Timer(name, after) => {
                effects.timer(&name, Duration::from_millis(after)).unwrap();
            }
            Act::Cancel(name) => effects.cancel(&name),
            Act::Send(what) => {
                let topic = Destination::Topic("t".to_owned());
                effects.send(topic, Bytes::from(what)).unwrap();
            }
            Act::AddLater(by) => effects.append(&Act::Add(by)).unwrap(),
            Act::Watch(node) => effects.monitor(node.parse().unwrap()).unwrap(),
            Act::Forget(node) => effects.demonitor(node.parse().unwrap()),
            Act::Panic => {
                self.sum += 1;
                panic!("poison at {}", meta.index);
            }
            Act::WatchProcess(process) => effects.monitor_process(process).unwrap(),
            Act::Double => self.sum = self.sum.wrapping_mul(2),
        }
        self.sum
    }

    fn check(&self, act: &Act) -> Result<(), Refused> {
        match act {
            Act::Add(value) if *value > 1_000 => {
                let field = "addend".to_owned();
                Err(Refused::AboveLimit { field, value: *value, limit: 1_000 })
            }
            Act::Panic => panic!("cannot even look at it"),
            _ => Ok(()),
        }
    }

    fn since(act: &Act) -> u32 {
        if matches!(act, Act::Double) { 2 } else { 1 }
    }

    fn timeout(&mut self, meta: &Meta, timer: &str, _: &mut Effects) {
        self.told.push(format!("{timer} at {}", meta.time));
    }

    fn node_changed(&mut self, _: &Meta, node: &NodeName, seen: Seen, _: &mut Effects) {
        self.told.push(format!("{node} {seen:?}"));
    }

    fn process_ended(&mut self, _: &Meta, process: &Process, how: &Ended, _: &mut Effects) {
        self.told.push(format!("{} {how:?}", process.pid()));
    }

    fn upgraded(&mut self, _: &Meta, from: u32, to: u32, _: &mut Effects) {
        self.told.push(format!("{from} to {to}"));
    }

    fn resumed(&mut self, _: &Meta, _: &mut Effects) {
        self.told.push("resumed".to_owned());
    }

    fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> io::Result<()> {
        into.record(&self.sum)?;
        into.many(self.told.iter().cloned())
    }

    fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, Cut> {
        let mut ledger = Self { sum: from.record()?, told: Vec::new() };
        from.many(|told| ledger.told.push(told))?;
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

    fn put(&mut self, request: &Request) -> Answer {
        self.put_with_effects(request).0
    }

    fn put_with_effects(&mut self, request: &Request) -> (Answer, Vec<Issued>) {
        self.index += 1;
        let at = Position { group: 7, index: self.index, term: self.term };
        let applied = self.hosted.apply(at, &self.entry(request)).unwrap();
        (Answer::decode(&applied.answer).unwrap(), applied.effects)
    }

    fn act(&mut self, act: &Act) -> Answer {
        self.put(&Hosted::<Ledger>::request(act, None))
    }

    fn act_in(&mut self, slot: Slot, act: &Act) -> Answer {
        self.put(&Hosted::<Ledger>::request(act, Some(slot)))
    }

    fn open(&mut self, ttl_ms: u64) -> u64 {
        match self.put(&Request::Open { ttl_ms }) {
            Answer::Opened { session } => session,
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

    fn told(&self) -> Vec<&str> {
        self.hosted.machine().told.iter().map(String::as_str).collect()
    }
}

fn process(number: u64) -> Process {
    let node = NodeId::new("n2".parse().unwrap(), Incarnation(3));
    Process::from(&Pid { node, process: ProcessId(number) })
}

fn done(reply: u64) -> Answer {
    Answer::Done { reply: minicbor::to_vec(reply).unwrap() }
}

fn slot(session: u64, seq: u64, acked: u64) -> Slot {
    Slot { session, seq, acked }
}

#[test]
fn a_retry_gets_the_first_answer_and_applies_nothing() {
    let mut member = Member::new();
    let session = member.open(60_000);
    assert_eq!(member.act_in(slot(session, 1, 0), &Act::Add(5)), done(5));
    assert_eq!(member.act_in(slot(session, 2, 0), &Act::Add(5)), done(10));
    assert_eq!(member.act_in(slot(session, 1, 0), &Act::Add(5)), done(5));
    assert_eq!(member.hosted.machine().sum, 10);
    // An acknowledged command's reply is dropped, but a duplicate is still not applied.
    assert_eq!(member.act_in(slot(session, 3, 2), &Act::Add(1)), done(11));
    assert_eq!(member.act_in(slot(session, 1, 0), &Act::Add(5)), Answer::Acknowledged);
    assert_eq!(member.hosted.machine().sum, 11);
}

#[test]
fn commands_of_a_session_may_arrive_in_any_order_within_its_window() {
    let mut member = Member::new();
    let session = member.open(60_000);
    assert_eq!(member.act_in(slot(session, 3, 0), &Act::Add(1)), done(1));
    assert_eq!(member.act_in(slot(session, 1, 0), &Act::Add(1)), done(2));
    let ahead = slot(session, WINDOW + 1, 0);
    assert_eq!(member.act_in(ahead, &Act::Add(1)), Answer::OutsideWindow { last: WINDOW });
    assert_eq!(member.act_in(slot(session, WINDOW + 1, 1), &Act::Add(1)), done(3));
}

#[test]
fn a_session_ends_by_the_time_of_the_log_and_not_before() {
    let mut member = Member::new();
    let session = member.open(5_000);
    member.time = 4_999;
    assert_eq!(member.act_in(slot(session, 1, 0), &Act::Add(1)), done(1));
    member.time = 9_998;
    assert_eq!(member.put(&Request::Keep { session }), Answer::Noted);
    assert_eq!(member.hosted.status().due, Some(LogTime::from_millis(14_998)));
    member.time = 14_998;
    assert_eq!(member.act_in(slot(session, 2, 1), &Act::Add(1)), Answer::NoSession);
    assert_eq!(member.hosted.status().sessions, 0);
    assert_eq!(member.hosted.machine().sum, 1);
}

#[test]
fn answers_of_a_session_are_kept_within_a_bound_and_beyond_it_still_known() {
    let mut sessions = Sessions::default();
    sessions.open(1, LogTime::ZERO, 60_000);
    let large = Answer::Done { reply: vec![0; ANSWER_BYTES_MAX / 4] };
    for seq in 1..=5 {
        assert_eq!(sessions.known(&slot(1, seq, 0), LogTime::ZERO), None);
        sessions.remember(&slot(1, seq, 0), &large);
    }
    let known = |sessions: &mut Sessions, seq| sessions.known(&slot(1, seq, 0), LogTime::ZERO);
    assert_eq!(known(&mut sessions, 1), Some(Answer::Forgotten));
    assert_eq!(known(&mut sessions, 2), Some(large));
}

#[test]
fn one_session_too_many_is_refused_with_the_bound() {
    let mut sessions = Sessions::default();
    for id in 0..SESSIONS_MAX as u64 {
        assert_eq!(sessions.open(id, LogTime::ZERO, 1), Answer::Opened { session: id });
    }
    let full = Answer::SessionsFull { limit: SESSIONS_MAX as u64 };
    assert_eq!(sessions.open(u64::MAX, LogTime::ZERO, 1), full);
    sessions.expire(LogTime::from_millis(1_000));
    assert_eq!(sessions.len(), 0);
}

#[test]
fn a_caller_numbers_its_commands_and_acknowledges_what_has_no_gap_before_it() {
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
fn timers_fire_in_order_once_and_never_early_and_survive_a_snapshot() {
    let mut member = Member::new();
    member.act(&Act::Timer("b".to_owned(), 20));
    member.act(&Act::Timer("a".to_owned(), 30));
    member.act(&Act::Timer("c".to_owned(), 20));
    member.act(&Act::Timer("gone".to_owned(), 1));
    member.act(&Act::Cancel("gone".to_owned()));
    member.act(&Act::Timer("c".to_owned(), 40));
    let mut member = member.copy();
    member.time = 19;
    member.put(&Request::Tick);
    assert!(member.told().is_empty());
    member.time = 35;
    member.put(&Request::Tick);
    assert_eq!(member.told(), ["b at 35 ms", "a at 35 ms"]);
    assert_eq!(member.hosted.status().due, Some(LogTime::from_millis(40)));
    member.time = 90;
    member.act(&Act::Add(1));
    assert_eq!(member.told(), ["b at 35 ms", "a at 35 ms", "c at 90 ms"]);
    assert_eq!(member.hosted.status().due, None);
}

#[test]
fn a_flood_of_timers_is_fired_in_pieces() {
    let mut member = Member::new();
    for n in 0..=TIMERS_FIRED_MAX {
        member.act(&Act::Timer(format!("{n:05}"), 10));
    }
    member.time = 10;
    member.put(&Request::Tick);
    assert_eq!(member.told().len(), TIMERS_FIRED_MAX);
    assert_eq!(member.hosted.status().due, Some(LogTime::from_millis(10)));
    member.put(&Request::Tick);
    assert_eq!(member.told().len(), TIMERS_FIRED_MAX + 1);
}

#[test]
fn the_time_of_a_log_never_falls_and_a_stamp_of_an_earlier_leadership_counts_for_nothing() {
    let mut member = Member::new();
    member.time = 100;
    member.put(&Request::Tick);
    member.time = 50;
    member.put(&Request::Tick);
    assert_eq!(member.hosted.status().time, LogTime::from_millis(100));
    // Stamped in term 1, appended in term 3.
    member.time = 9_000;
    let entry = member.entry(&Request::Tick);
    let at = Position { group: 7, index: member.index + 1, term: 3 };
    member.hosted.apply(at, &entry).unwrap();
    assert_eq!(member.hosted.status().time, LogTime::from_millis(100));
}

#[test]
fn a_leaders_clock_begins_where_the_log_stands_and_a_jump_of_the_wall_clock_does_not_move_it() {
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
fn a_timer_fires_although_no_leader_lasts_as_long_as_it() {
    let mut member = Member::new();
    member.act(&Act::Timer("lease".to_owned(), 8_000));
    let (mut clock, mut real) = (LogClock::default(), 0);
    for term in 1.. {
        assert!(real < 20_000, "it is put off for ever");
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
            let said = status.time.after(say_after(status.time, timer)).min(timer);
            let wait = u64::try_from(now.until(said).as_millis()).unwrap();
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
fn messages_wait_in_the_outbox_until_they_are_confirmed_and_keep_their_keys() {
    let mut member = Member::new();
    let send = |what: &str| Hosted::<Ledger>::request(&Act::Send(what.to_owned()), None);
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
fn a_command_that_was_appended_by_an_effect_is_applied_once_however_often_it_is_put_there() {
    let mut member = Member::new();
    let (_, issued) = member.put_with_effects(&Hosted::<Ledger>::request(&Act::AddLater(5), None));
    assert_eq!(issued[0].effect, Effect::Append);
    // Confirming messages does not confirm a command that was not applied.
    member.put(&Request::Ran { through: issued[0].key });
    let mut member = member.copy();
    assert_eq!(member.put(&Request::Appended { key: issued[0].key }), done(5));
    assert_eq!(member.put(&Request::Appended { key: issued[0].key }), Answer::Noted);
    assert_eq!(member.hosted.machine().sum, 5);
}

#[test]
fn a_full_outbox_refuses_with_its_numbers_and_the_command_goes_on() {
    let room = Room { outbox_count: 3, outbox_count_max: 3, ..Hosted::<Ledger>::new().own.room() };
    let mut effects = Effects { asked: Vec::new(), room };
    let refused = effects.append(&Act::Add(1)).unwrap_err();
    let text = refused.to_string();
    assert!(text.starts_with("outbox of 0 bytes and 3 effects has no room for "), "{text}");
    let to = || Destination::Topic("t".to_owned());
    let vast = effects.send(to(), vec![0; 1024 * 1024 + 1].into()).unwrap_err();
    assert_eq!(vast.to_string(), "message of 1048577 bytes exceeds limit 1048576");
    let long = effects.timer(&"n".repeat(257), Duration::ZERO).unwrap_err();
    assert_eq!(long.to_string(), "timer name of 257 bytes exceeds limit 256");
}

#[test]
fn a_watched_node_is_told_of_when_it_changes_and_the_same_is_not_told_twice() {
    let mut member = Member::new();
    let node: NodeName = "n2".parse().unwrap();
    let seen = |seen| Request::NodeSeen { node: "n2".parse().unwrap(), seen };
    member.put(&seen(Seen::Down));
    member.act(&Act::Watch("n2".to_owned()));
    assert_eq!(member.hosted.monitors(), [(node.clone(), None)]);
    for what in [Seen::Up, Seen::Up, Seen::Down] {
        member.put(&seen(what));
    }
    assert_eq!(member.told(), ["n2 Up", "n2 Down"]);
    let mut member = member.copy();
    assert_eq!(member.hosted.monitors(), [(node, Some(Seen::Down))]);
    member.act(&Act::Forget("n2".to_owned()));
    member.put(&seen(Seen::Up));
    assert_eq!(member.told(), ["n2 Up", "n2 Down"]);
}

#[test]
fn the_end_of_a_watched_process_is_told_once_also_behind_a_snapshot_and_a_halt() {
    let ended = |number| Request::ProcessEnded { process: process(number), how: Ended::NoProcess };
    let mut member = Member::new();
    member.act(&Act::WatchProcess(process(7)));
    member.put(&ended(8));
    let mut member = member.copy();
    assert_eq!(member.hosted.processes(), [process(7)].into());
    member.act(&Act::Panic);
    assert!(matches!(member.put(&ended(7)), Answer::Halted { .. }));
    assert!(member.hosted.processes().is_empty(), "nothing can be told to it");
    member.put(&Request::Resume);
    assert_eq!(member.hosted.processes(), [process(7)].into());
    member.put(&ended(7));
    member.put(&ended(7));
    assert_eq!(member.told(), ["resumed", "n2@3#7 NoProcess"]);
}

#[test]
fn a_command_that_panics_halts_every_member_the_same_way_until_it_is_resumed() {
    let (mut one, mut two) = (Member::new(), Member::new());
    for member in [&mut one, &mut two] {
        let session = member.open(60_000);
        member.act(&Act::Timer("t".to_owned(), 5));
        let poisoned = Answer::Poisoned { index: 3, why: "poison at 3".to_owned() };
        assert_eq!(member.act_in(slot(session, 1, 0), &Act::Panic), poisoned);
        let halted = Answer::Halted { index: 3, why: "poison at 3".to_owned() };
        assert_eq!(member.act(&Act::Add(1)), halted);
        assert_eq!(member.act_in(slot(session, 2, 0), &Act::Add(1)), halted);
        // The command that panicked is never applied again.
        assert_eq!(member.act_in(slot(session, 1, 0), &Act::Panic), poisoned);
        member.time = 100;
        assert_eq!(member.put(&Request::Tick), Answer::Noted);
        assert!(member.told().is_empty());
    }
    assert_eq!(one.hosted.digest(), two.hosted.digest());
    // A restarted member starts normally and is still halted.
    let mut one = one.copy();
    assert_eq!(one.hosted.status().halted, Some((3, "poison at 3".to_owned())));
    assert_eq!(one.put(&Request::Resume), Answer::Noted);
    assert_eq!(one.act_in(slot(1, 2, 0), &Act::Add(1)), done(2));
    assert_eq!(one.told(), ["resumed", "t at 100 ms"]);
}

#[test]
fn a_command_that_cannot_be_is_refused_before_it_is_logged() {
    let hosted = Hosted::<Ledger>::new();
    let check = |act: &Act| hosted.check(&Hosted::<Ledger>::request(act, None).encode());
    assert_eq!(check(&Act::Add(1_000)), Ok(()));
    let above = check(&Act::Add(1_001)).unwrap_err();
    assert_eq!(above.to_string(), "addend of 1001 exceeds limit 1000");
    let poison = check(&Act::Panic).unwrap_err().to_string();
    assert!(
        poison.ends_with("makes the machine's check panic: cannot even look at it"),
        "{poison}"
    );
    assert!(matches!(hosted.check(b"\xff\xff"), Err(Refused::Malformed { .. })));
    let vast = hosted.check(&vec![0; REQUEST_BYTES_MAX + 1]).unwrap_err().to_string();
    assert_eq!(vast, "bytes of a command of 4194305 exceeds limit 4194304");
    let body = vec![0xff; 3];
    assert!(hosted.check(&Request::Command { slot: None, since: 1, body }.encode()).is_err());
}

#[test]
fn a_command_of_a_later_version_waits_until_all_members_know_it() {
    let mut member = Member::new();
    assert_eq!(member.act(&Act::Add(3)), done(3));
    assert_eq!(member.act(&Act::Double), Answer::TooNew { since: 2, version: 1 });
    assert_eq!(member.put(&Request::Upgrade { to: 2 }), Answer::Noted);
    assert_eq!(member.act(&Act::Double), done(6));
    assert_eq!(member.put(&Request::Upgrade { to: 1 }), Answer::Noted);
    assert_eq!((member.hosted.status().version, member.told()), (2, vec!["1 to 2"]));
}

#[test]
fn a_member_that_does_not_know_the_groups_version_stops_applying_and_changes_nothing() {
    let mut member = Member::new();
    member.act(&Act::Add(3));
    let before = member.hosted.digest();
    let at = Position { group: 7, index: 2, term: 1 };
    let error = member.hosted.apply(at, &member.entry(&Request::Upgrade { to: 3 })).unwrap_err();
    assert_eq!(
        error.to_string(),
        "the group runs version 3 of machine \"ledger\", and this release knows up to 2: start a \
         newer release here"
    );
    let format = member.hosted.apply(at, &[9, 9, 9]).unwrap_err();
    assert_eq!(format, CannotApply::Format { index: 2, format: 9 });
    assert_eq!(member.hosted.digest(), before);
}

#[test]
fn a_snapshot_that_is_cut_short_or_of_another_kind_is_refused_and_changes_nothing() {
    let mut member = Member::new();
    member.act(&Act::Add(3));
    member.act(&Act::Timer("t".to_owned(), 3));
    let mut bytes = Vec::new();
    member.hosted.snapshot(&mut bytes).unwrap();
    let mut other = Member::new();
    other.act(&Act::Add(8));
    let before = other.hosted.digest();
    for len in 0..bytes.len() {
        assert!(other.hosted.restore(&mut &bytes[..len]).is_err(), "cut at {len}");
    }
    let mut foreign = Vec::new();
    let mut into = SnapshotWriter::new(&mut foreign);
    let (kind, halted) = ("garden".to_owned(), None);
    let (time, processes) = (LogTime::ZERO, None);
    let head = Head { format: 1, kind, version: 1, time, wall_ms: 0, halted, processes };
    into.record(&head).unwrap();
    let error = other.hosted.restore(&mut foreign.as_slice()).unwrap_err();
    assert_eq!(
        error.to_string(),
        "snapshot is of machine \"garden\", version 1, in format 1, and this group runs machine \
         \"ledger\" up to version 2 in format 1"
    );
    assert_eq!(other.hosted.digest(), before);
}

fn acts() -> impl Strategy<Value = Act> {
    let name = || "[abc]";
    prop_oneof![
        4 => (0..50_u64).prop_map(Act::Add),
        2 => (name(), 0..60_u64).prop_map(|(name, after)| Act::Timer(name, after)),
        1 => name().prop_map(Act::Cancel),
        1 => name().prop_map(Act::Send),
        1 => (0..50_u64).prop_map(Act::AddLater),
        1 => name().prop_map(Act::Watch),
        1 => name().prop_map(Act::Forget),
        1 => (0..3_u64).prop_map(|number| Act::WatchProcess(process(number))),
        1 => Just(Act::Double),
    ]
}

/// A request, and how far the leader's clock has moved.
fn requests() -> impl Strategy<Value = (Request, u64)> {
    let slots = prop::option::of((1..3_u64, 1..6_u64, 0..6_u64))
        .prop_map(|slot| slot.map(|(session, seq, acked)| Slot { session, seq, acked }));
    let key = || (1..40_u64, 0..2_u32).prop_map(|(index, n)| EffectKey { index, n });
    let seen = prop_oneof![Just(Seen::Up), Just(Seen::Down)];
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
            Request::ProcessEnded { process: process(number), how: Ended::NodeDown }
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
    fn members_are_equal_and_a_snapshot_anywhere_changes_nothing(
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
        prop_assert_eq!(&one.hosted.own, &two.hosted.own);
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
        let mut answers: BTreeMap<usize, Answer> = BTreeMap::new();
        for n in arrivals {
            let answer = member.act_in(slots[n], &Act::Add(1 << n));
            prop_assert!(matches!(answer, Answer::Done { .. }), "{answer:?}");
            let first = answers.entry(n).or_insert_with(|| answer.clone());
            prop_assert_eq!(&*first, &answer);
        }
        let sum: u64 = answers.keys().map(|n| 1_u64 << n).sum();
        prop_assert_eq!(member.hosted.machine().sum, sum);
    }

    /// Arbitrary bytes in the log crash no member and give the same result on all.
    #[test]
    fn hostile_bytes_are_answered_the_same_everywhere(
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
