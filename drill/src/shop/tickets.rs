//! The shop's own Raft machine, which issues the tickets of a queue. No number may repeat.

use std::io;

use purlin::{
    Node,
    consensus::{
        Effects, Group, Machine, Meta,
        snapshot::{SnapshotError, SnapshotReader, SnapshotWriter},
    },
};

use super::{FOUNDERS, Failure, MACHINES, TICKETS};

/// The last number that was issued.
#[derive(Debug, Default)]
pub(super) struct Tickets(u64);

impl Machine for Tickets {
    const NAME: &'static str = "tickets";
    const VERSION: u32 = 1;
    type Command = ();
    type Reply = u64;

    fn apply(&mut self, _: &Meta, (): (), _: &mut Effects) -> u64 {
        self.0 += 1;
        self.0
    }

    fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> io::Result<()> {
        into.record(&self.0)
    }

    fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, SnapshotError> {
        Ok(Self(from.record()?))
    }
}

pub(super) async fn open(node: &Node) -> Result<Group<Tickets>, Failure> {
    let raft = node.raft().ok_or("a group needs raft.voters")?;
    let names = |names: &[&str]| names.iter().map(|name| name.parse()).collect::<Result<_, _>>();
    let (founders, all) = (names(&FOUNDERS)?, names(&MACHINES)?);
    Ok(match FOUNDERS.contains(&node.id().name.as_str()) {
        true => raft.group(TICKETS, &founders).await?,
        false => raft.join(TICKETS, &all).await?,
    })
}
