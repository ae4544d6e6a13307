//! A rolling upgrade between two releases of a machine.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::*;

/// The state of both releases. `adds` is new, and is `None` and not encoded in the old version.
#[derive(Debug, Clone, Copy, Default, Encode, Decode)]
struct LedgerState {
    #[n(0)]
    sum: u64,
    #[n(1)]
    adds: Option<u64>,
}

/// The old release.
#[derive(Debug, Default)]
struct Old(LedgerState);

#[derive(Debug, Clone, Encode, Decode)]
enum OldCommand {
    #[n(0)]
    Add(#[n(0)] u64),
}

impl Machine for Old {
    const NAME: &'static str = "ledger";
    const VERSION: u32 = 1;
    type Command = OldCommand;
    type Reply = u64;

    fn apply(&mut self, _: &Meta, OldCommand::Add(by): OldCommand, _: &mut Effects) -> u64 {
        self.0.sum += by;
        self.0.sum
    }

    fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> io::Result<()> {
        into.record(&self.0)
    }

    fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, SnapshotError> {
        Ok(Self(from.record()?))
    }
}

/// The new release, which can double the sum and counts additions.
#[derive(Debug, Default)]
struct New(LedgerState);

#[derive(Debug, Clone, Encode, Decode)]
enum NewCommand {
    #[n(0)]
    Add(#[n(0)] u64),
    #[n(1)]
    Double,
}

impl Machine for New {
    const NAME: &'static str = "ledger";
    const VERSION: u32 = 2;
    type Command = NewCommand;
    type Reply = u64;

    fn apply(&mut self, meta: &Meta, command: NewCommand, _: &mut Effects) -> u64 {
        match command {
            NewCommand::Add(by) => {
                self.0.sum += by;
                if meta.version >= 2 {
                    *self.0.adds.get_or_insert(0) += 1;
                }
            }
            NewCommand::Double => self.0.sum *= 2,
        }
        self.0.sum
    }

    fn since(command: &NewCommand) -> u32 {
        match command {
            NewCommand::Add(_) => 1,
            NewCommand::Double => 2,
        }
    }

    fn upgraded(&mut self, _: &Meta, _: u32, _: u32, _: &mut Effects) {
        self.0.adds = Some(0);
    }

    fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> io::Result<()> {
        into.record(&self.0)
    }

    fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, SnapshotError> {
        Ok(Self(from.record()?))
    }
}

/// Waits until all nodes have applied the same index, and asserts that their states are equal.
async fn equal_states(nodes: &[&Node]) {
    let mut last = Vec::new();
    until("all members have applied the same index", || {
        last = nodes.iter().map(|node| node.raft.digest("main").unwrap()).collect();
        last.iter().all(|(index, _)| *index == last[0].0)
    })
    .await;
    assert!(last.iter().all(|(_, state)| *state == last[0].1), "the members differ: {last:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_changes_its_version_on_all_members_at_once_when_the_last_is_upgraded() {
    let dir = tempfile::tempdir().unwrap();
    let voters = names(["n1", "n2", "n3"]);
    let mut nodes = vec![Node::start("n1", 1, &[], &dir.path().join("n1")).await];
    for text in ["n2", "n3", "n4"] {
        let seed = nodes[0].transport.local_addr();
        nodes.push(Node::start(text, 1, &[seed], &dir.path().join(text)).await);
    }
    for node in &nodes {
        node.cluster.wait_for_members(4, TIMEOUT).await.unwrap();
    }
    for node in &nodes[..3] {
        node.raft.group::<Old>("main", &voters).await.unwrap();
    }
    // A non-member client that stays on the old release and keeps adding.
    let client = nodes.pop().unwrap();
    let old = client.raft.group::<Old>("main", &voters).await.unwrap();
    let (added, is_done) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
    let adding = tokio::spawn({
        let (old, added, is_done) = (old.clone(), Arc::clone(&added), Arc::clone(&is_done));
        async move {
            while !is_done.load(Ordering::SeqCst) {
                let last = old.command(&OldCommand::Add(1), TIMEOUT).await.unwrap().reply;
                assert_eq!(last, added.fetch_add(1, Ordering::SeqCst) + 1);
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
    });
    let makes_progress = async || {
        let before = added.load(Ordering::SeqCst);
        until("the client makes progress", || added.load(Ordering::SeqCst) > before + 5).await;
    };
    makes_progress().await;

    for upgraded in 1..=3 {
        let (name, incarnation, dir) = nodes.remove(0).kill().await;
        let seed = client.transport.local_addr();
        let node = Node::start(name.as_str(), incarnation + 1, &[seed], &dir).await;
        let new = node.raft.group::<New>("main", &voters).await.unwrap();
        nodes.push(node);
        makes_progress().await;
        let members: Vec<&Node> = nodes.iter().collect();
        equal_states(&members).await;
        if upgraded < 3 {
            let refused = new.command(&NewCommand::Double, TIMEOUT).await.unwrap_err();
            let is_too_new = matches!(refused, CommandError::TooNew { since: 2, version: 1 });
            assert!(is_too_new, "with {upgraded} of 3 upgraded: {refused}");
            assert_eq!(new.status().unwrap().version, 1);
            let adds = new.linearizable(TIMEOUT, |ledger| ledger.0.adds).await.unwrap();
            assert_eq!(adds.into_inner(), None);
        } else {
            until("the new version is in force", || new.status().unwrap().version == 2).await;
            makes_progress().await;
            is_done.store(true, Ordering::SeqCst);
            adding.await.unwrap();
            let sum = added.load(Ordering::SeqCst);
            let doubled = new.command(&NewCommand::Double, TIMEOUT).await.unwrap().reply;
            assert_eq!(doubled, 2 * sum);
            let kept = new.linearizable(TIMEOUT, |ledger| ledger.0).await.unwrap().into_inner();
            let adds = kept.adds.unwrap();
            assert!(0 < adds && adds < sum, "{adds} of {sum} were added in the new version");
            equal_states(&members).await;
            // A client on the old release can still use the old commands.
            assert_eq!(old.command(&OldCommand::Add(1), TIMEOUT).await.unwrap().reply, doubled + 1);
            return;
        }
    }
}
