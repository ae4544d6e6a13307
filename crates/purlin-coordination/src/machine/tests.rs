//! Tests of the coordination machine inside its `Hosted` wrapper.

use purlin_core::WallTime;

use super::*;
use purlin_consensus::{
    erased::{ErasedMachine, Position},
    hosted::{Hosted, Request, Response, Slot, Stamp, decode_whole},
};

mod claims;
mod histories;
mod keys;
mod model;
mod shards;

/// A single-member group with a manually advanced clock.
#[derive(Debug, Default)]
pub(super) struct Group {
    pub(super) hosted: Hosted<Coordination>,
    index: u64,
    pub(super) time: u64,
}

impl Group {
    pub(super) fn put(&mut self, request: &Request) -> Response {
        self.index += 1;
        let at = Position { group: 1, index: self.index, term: 1 };
        let (time, wall) = (LogTime::from_millis(self.time), WallTime::from_millis(self.time));
        let entry = Stamp { term: 1, time, wall }.entry(&request.encode());
        Response::decode(&self.hosted.apply(at, &entry).unwrap().answer).unwrap()
    }

    pub(super) fn run(&mut self, command: &Command) -> Reply {
        self.run_in(None, command)
    }

    pub(super) fn run_in(&mut self, slot: Option<Slot>, command: &Command) -> Reply {
        let reply = match self.put(&Hosted::<Coordination>::request(command, slot)) {
            Response::Done { reply } => decode_whole(&reply).unwrap(),
            other => panic!("{other:?}"),
        };
        self.check_invariants();
        reply
    }

    /// Advances the clock by `millis` and applies the ticks that become due.
    pub(super) fn advance(&mut self, millis: u64) {
        self.time += millis;
        while self.hosted.status().due.is_some_and(|due| due.as_millis() <= self.time) {
            self.put(&Request::Tick);
        }
        self.check_invariants();
    }

    pub(super) fn machine(&self) -> &Coordination {
        self.hosted.machine()
    }

    pub(super) fn copy(&self) -> Self {
        let mut bytes = Vec::new();
        self.hosted.snapshot(&mut bytes).unwrap();
        let mut hosted = Hosted::new();
        hosted.restore(&mut bytes.as_slice()).unwrap();
        Self { hosted, ..*self }
    }

    /// Checks the machine's invariants.
    fn check_invariants(&self) {
        let machine = self.machine();
        // A snapshot round trip restores everything, including derived counters.
        let mut bytes = Vec::new();
        let mut into = SnapshotWriter::new(&mut bytes);
        machine.snapshot(&mut into).unwrap();
        into.finish().unwrap();
        let mut from = bytes.as_slice();
        let restored = Coordination::restore(&mut SnapshotReader::new(&mut from)).unwrap();
        assert_eq!(restored, *machine);
        assert_eq!(Violations::of(|found| machine.find_violations(found)), [""; 0]);
    }
}

#[test]
fn the_invariant_check_finds_a_key_whose_lease_is_gone() {
    let mut group = Group::default();
    let lease = Some(grant(&mut group, 10_000));
    let (key, value) = ("a".to_owned(), Bytes::new());
    group.run(&Command::Put { key, value, if_version: None, ttl_ms: None, lease });
    let machine = Coordination { leases: Leases::default(), ..group.machine().clone() };
    let found = Violations::of(|found| machine.find_violations(found));
    assert!(found[0].starts_with("key \"a\" would outlive its lease"), "{found:?}");
}

pub(super) fn grant(group: &mut Group, ttl_ms: u64) -> u64 {
    match group.run(&Command::Grant { ttl_ms, owner: "me".to_owned() }) {
        Reply::Leased { lease, .. } => lease,
        other => panic!("{other:?}"),
    }
}

pub(super) fn put(key: &str, value: &str) -> Command {
    Command::Put {
        key: key.to_owned(),
        value: Bytes::copy_from_slice(value.as_bytes()),
        if_version: None,
        ttl_ms: None,
        lease: None,
    }
}
