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
        for (resource, held) in machine.claims.held.iter() {
            held.check_invariants(resource);
            for claim in held.granted.iter().chain(&held.queue) {
                let lease = machine.lease(claim.lease).expect("a claim lives as long as its lease");
                assert!(lease.claims.contains(resource));
            }
        }
        let until = machine.leases.next_expiry();
        let next = [until, machine.kv.next_expiry()].into_iter().flatten().min();
        let next = next.filter(|_| machine.shard.is_none_or(Shard::is_open));
        assert_eq!(machine.armed, next, "the timer is set to the next end");
    }
}

impl ResourceState {
    fn check_invariants(&self, resource: &Resource) {
        let tokens: Vec<u64> = self.granted.iter().map(|claim| claim.token).collect();
        assert!(tokens.is_sorted_by(|one, next| one < next), "{resource:?} {tokens:?}");
        assert!(self.queue.iter().all(|claim| claim.token == 0));
        let exclusive = self.granted.iter().any(|claim| claim.mode == Mode::Exclusive);
        assert!(!exclusive || self.granted.len() == 1, "{resource:?} {:?}", self.granted);
        let permits = self.granted.iter().map(|claim| match claim.mode {
            Mode::Permits { take, of } => (take, of),
            Mode::Exclusive | Mode::Shared => (0, 0),
        });
        let (taken, of) = permits.fold((0, 0), |(taken, _), (take, of)| (taken + take, of));
        assert!(taken <= of, "{resource:?}: {taken} of {of}");
        // No claim waits for a resource that is free.
        assert!(!self.queue.front().is_some_and(|next| {
            let mut without = self.clone();
            without.queue.clear();
            without.fits(next.mode)
        }));
        assert!(!self.granted.is_empty(), "{resource:?} is stored without a holder");
    }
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
