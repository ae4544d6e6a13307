//! The program of docs/guide/raft-machine.md.

use std::{collections::BTreeMap, error::Error, io, time::Duration};

use purlin::{
    consensus::{
        Effects,
        Machine,
        Meta,
        // The derives need the name `minicbor` in scope.
        minicbor::{self, Decode, Encode},
        replay::replay,
        snapshot::{SnapshotError, SnapshotReader, SnapshotWriter},
    },
    prelude::*,
};

const VOTERS: [&str; 3] = ["n1", "n2", "n3"];
const HOLD_FOR: Duration = Duration::from_secs(600);
const WITHIN: Duration = Duration::from_secs(60);

/// The buyer who holds each seat. The map is ordered, so all members write the same snapshot.
#[derive(Default)]
struct Seats(BTreeMap<String, String>);

/// Commands stay in the log across releases, so never reuse the number of a field.
#[derive(Encode, Decode)]
struct Hold {
    #[n(0)]
    seat: String,
    #[n(1)]
    buyer: String,
}

impl Machine for Seats {
    const NAME: &'static str = "seats";
    const VERSION: u32 = 1;
    type Command = Hold;
    /// Whether the buyer got the seat.
    type Reply = bool;

    fn apply(&mut self, _: &Meta, Hold { seat, buyer }: Hold, effects: &mut Effects) -> bool {
        if self.0.contains_key(&seat) || effects.timer(&seat, HOLD_FOR).is_err() {
            return false;
        }
        self.0.insert(seat, buyer);
        true
    }

    /// Timers are replicated, so a hold expires even after a leader change.
    fn timeout(&mut self, _: &Meta, seat: &str, _: &mut Effects) {
        self.0.remove(seat);
    }

    fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> io::Result<()> {
        into.record(&self.0)
    }

    fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, SnapshotError> {
        Ok(Self(from.record()?))
    }
}

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let hold = |buyer: &str| Hold { seat: "14c".to_owned(), buyer: buyer.to_owned() };

    // A unit test needs no cluster. Each command has the time that passes before it.
    let seats = replay::<Seats>([(Duration::ZERO, hold("ada")), (2 * HOLD_FOR, hold("bob"))])?;
    assert_eq!(seats.0["14c"], "bob");

    let (authority, data) = (DevAuthority::new()?, tempfile::tempdir()?);
    let mut nodes: Vec<Node> = Vec::new();
    for name in VOTERS {
        let seeds: Vec<_> = nodes.iter().map(Node::cluster_addr).collect();
        let builder = Node::builder().name(name).dev(&authority).join(seeds);
        nodes.push(builder.data_dir(data.path().join(name)).raft_voters(VOTERS).start().await?);
    }

    // The group starts when all its voters have opened it.
    let voters = nodes.iter().map(|node| node.id().name.clone()).collect();
    let mut groups = Vec::new();
    for node in &nodes {
        let raft = node.raft().ok_or("the node was started without voters")?;
        groups.push(raft.group::<Seats>("seats", &voters).await?);
    }

    // Any member accepts commands and reads.
    assert!(groups[0].command(&hold("ada"), WITHIN).await?.reply);
    assert!(!groups[1].command(&hold("bob"), WITHIN).await?.reply);
    let holder = groups[2].linearizable(WITHIN, |seats| seats.0["14c"].clone()).await?;
    assert_eq!(*holder, "ada");
    println!("{} holds seat 14c", *holder);

    for node in nodes {
        node.shutdown().await;
    }
    Ok(())
}
