//! A machine that panics on only one member.
//!
//! This test runs in the simulator because its nodes share a thread, so one counter can choose that member.

use std::{cell::Cell, io};

use purlin::{
    Node,
    consensus::{
        Effects, Machine, Meta,
        snapshot::{SnapshotError, SnapshotReader, SnapshotWriter},
    },
};
use purlin_sim::secs;

use crate::catalogue::{NAMES, cluster, names};

thread_local! {
    /// The number of calls of `apply` before the one that panics.
    static CALLS_LEFT: Cell<i32> = const { Cell::new(0) };
}

#[derive(Default)]
struct Sum(u64);

impl Machine for Sum {
    const NAME: &'static str = "sum";
    const VERSION: u32 = 1;
    type Command = u64;
    type Reply = ();

    fn apply(&mut self, _: &Meta, number: u64, _: &mut Effects) {
        assert_ne!(CALLS_LEFT.replace(CALLS_LEFT.get() - 1), 0, "a local failure");
        self.0 += number;
    }

    fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> io::Result<()> {
        into.record(&self.0)
    }

    fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, SnapshotError> {
        Ok(Self(from.record()?))
    }
}

#[test]
fn a_leader_or_a_follower_that_halts_alone_gets_the_state_of_the_majority() {
    let open =
        async |node: Node| node.raft().unwrap().group::<Sum>("own", &names("a b c")).await.unwrap();
    let add = async move |node| open(node).await.command(&1, secs(5)).await.is_ok();
    let read =
        async move |node| open(node).await.linearizable(secs(5), |it| it.0).await.unwrap().value;
    // The leader applies a command first.
    for calls in [0, 1] {
        let mut world = cluster(|node| node);
        NAMES.into_iter().for_each(|name| drop(world.on(name, open).unwrap()));
        CALLS_LEFT.set(calls);
        world.on("a", add).unwrap();
        assert!(world.run_for(secs(10)).unwrap().on("a", add).unwrap());
        assert_eq!(NAMES.map(|name| world.on(name, read).unwrap()), [2; 3]);
    }
}
