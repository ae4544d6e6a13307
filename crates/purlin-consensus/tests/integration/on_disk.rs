//! Machines on disk: restarts, transfers of rows, damaged files and full disks.

use std::ops::Bound;

use purlin_consensus::{
    DiskMachine, Group, GroupStatus, OnDisk, Rows, RowsConfig, machine::QueryReply,
};
use purlin_services::error::Refused;
use purlin_store::{Disk, RealDisk, disk::CrashStyle};

use super::*;

/// Appends bytes to values. An entry that is applied twice or not at all changes a length.
struct Notes;

const REFUSED: &str = "refused";
const POISON: &str = "poison";

impl DiskMachine for Notes {
    const NAME: &'static str = "notes";
    const VERSION: u32 = 1;
    type Command = (String, u32);
    type Reply = u64;

    fn apply(rows: &mut Rows, _: &Meta, (key, count): (String, u32), _: &mut Effects) -> u64 {
        let mut value = rows.get(key.as_bytes()).map_or_else(Vec::new, |row| row.to_vec());
        value.extend(key.bytes().rev().cycle().take(count as usize));
        rows.put(key.as_bytes(), &value);
        assert_ne!(key, POISON, "no member can apply this");
        value.len() as u64
    }

    /// Answers with the total length of the values whose keys start with `prefix`.
    fn query(rows: &Rows, prefix: &[u8]) -> Option<QueryReply> {
        let rows = rows.range(Bound::Included(prefix), Bound::Unbounded);
        let found = rows.take_while(|(key, _)| key.starts_with(prefix));
        let total: u64 = found.map(|(_, value)| value.len() as u64).sum();
        Some(QueryReply { answer: total.to_be_bytes().to_vec(), is_news: true })
    }

    fn check((key, _): &(String, u32)) -> Result<(), Refused> {
        let refused = Refused::AboveLimit { field: "key".into(), value: 1, limit: 0 };
        if key == REFUSED { Err(refused) } else { Ok(()) }
    }
}

struct Member {
    node: Node,
    group: Group<OnDisk<Notes>>,
}

impl Member {
    fn status(&self) -> GroupStatus {
        self.group.status().unwrap()
    }

    async fn append(&self, key: &str, count: u32) -> u64 {
        self.group.command(&(key.to_owned(), count), TIMEOUT).await.unwrap().reply
    }

    async fn total(&self, prefix: &str) -> u64 {
        let read = self.group.read(prefix.as_bytes(), TIMEOUT).await.unwrap();
        u64::from_be_bytes(read.value.try_into().unwrap())
    }

    /// Waits for a checkpoint of everything that was acknowledged.
    async fn checkpoint(&self) {
        let applied = self.group.read(b"none", TIMEOUT).await.unwrap().index;
        self.node.raft.snapshot("notes").await.unwrap();
        until("a checkpoint is written", || self.status().snapshot >= Some(applied)).await;
    }

    /// Writes enough for the log to be purged, and waits for that.
    async fn purge(&self) {
        let before = self.status().last;
        let key = "padding".repeat(200);
        join_all((0..30).map(|_| self.append(&key, 0))).await;
        for _ in 0..3 {
            self.append(&key, 0).await;
        }
        self.checkpoint().await;
        until("the log is purged", || self.status().purged >= before).await;
    }
}

/// Nodes that keep their disks across restarts.
struct World {
    disks: Vec<FaultyDisk>,
    members: Vec<Option<Member>>,
    voters: BTreeSet<NodeName>,
    incarnation: u64,
    scrub_every: Duration,
}

fn config(dir: PathBuf, scrub_every: Duration) -> (RaftConfig, RowsConfig) {
    let mut config = RaftConfig::new(dir);
    config.log.segment_bytes = 64 << 10;
    config.snapshot_every_bytes = 1 << 10;
    let mut rows = RowsConfig::default();
    (rows.checkpoint_bytes, rows.cache_bytes, rows.scrub_every) = (16 << 10, 64 << 10, scrub_every);
    (config, rows)
}

fn rows_path() -> PathBuf {
    format!("/raft/snapshots/{:016x}.rows", purlin_consensus::node::group_id("notes")).into()
}

impl World {
    async fn of(count: u64, voters: u64) -> Self {
        let voters = (0..voters).map(|n| name(&format!("n{n}"))).collect();
        let (disks, members) = (0..count).map(|n| (FaultyDisk::new(n), None)).unzip();
        let scrub_every = Duration::from_secs(1);
        let mut world = Self { disks, members, voters, incarnation: 0, scrub_every };
        for n in 0..world.disks.len() {
            world.start(n).await;
        }
        for member in world.members.iter().flatten() {
            member.total("").await;
        }
        world
    }

    async fn start_node(&mut self, n: usize) -> Node {
        let running = self.members.iter().flatten();
        let seeds: Vec<_> = running.map(|member| member.node.transport.local_addr()).collect();
        self.incarnation += 1;
        let (disk, name) = (self.disks[n].mount(), format!("n{n}"));
        let config = config("/raft".into(), self.scrub_every);
        Node::with_rows(disk, &name, self.incarnation, &seeds, config).await
    }

    async fn start(&mut self, n: usize) {
        let node = self.start_node(n).await;
        let group = node.raft.group("notes", &self.voters).await.unwrap();
        self.members[n] = Some(Member { node, group });
    }

    async fn cut_power(&mut self, n: usize) {
        self.disks[n].crash(CrashStyle::Torn);
        self.members[n].take().unwrap().node.kill().await;
    }

    fn at(&self, n: usize) -> &Member {
        self.members[n].as_ref().unwrap()
    }

    async fn add_learner(&self, n: usize) {
        let (raft, learners) = (&self.at(0).node.raft, [self.at(n).node.name.clone()].into());
        let add = || raft.set_members("notes", &self.voters, &learners, TIMEOUT);
        until_done("the learner is added", add).await;
    }

    async fn until_identical(&self) {
        until("all members have the same rows", || {
            let members = self.members.iter().flatten();
            let digests: BTreeSet<_> =
                members.map(|it| it.node.raft.digest("notes").ok()).collect();
            digests.len() == 1 && !digests.contains(&None)
        })
        .await;
    }

    /// Flips a bit in every stored copy of the value of `key`. Returns their offsets.
    fn damage(&self, n: usize, key: &str) -> Vec<usize> {
        let value: Vec<u8> = key.bytes().rev().collect();
        let image = purlin_store::disk::read(&self.disks[n], &rows_path()).unwrap().unwrap();
        let pages = image.chunks(4096).enumerate().filter(|(_, page)| **page != [0; 4096]);
        let found = pages.filter_map(|(number, page)| {
            Some(number * 4096 + page.windows(value.len()).position(|bytes| bytes == value)?)
        });
        found.inspect(|at| self.disks[n].flip_bit(&rows_path(), *at, 0)).collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_restores_the_checkpoint_and_replays_the_rest_once() {
    let dir = tempfile::tempdir().unwrap();
    for incarnation in 1..=3 {
        let config = config(dir.path().to_owned(), Duration::MAX);
        let node = Node::with_rows(RealDisk::shared(), "n0", incarnation, &[], config).await;
        let group = node.raft.group("notes", &names(["n0"])).await.unwrap();
        let member = Member { node, group };
        assert_eq!(member.total("").await, (incarnation - 1) * 110);
        member.append("a", 100).await;
        member.checkpoint().await;
        assert_eq!(member.append("a", 10).await, incarnation * 110);
        member.node.kill().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_survive_a_power_loss_on_all_nodes() {
    let mut world = World::of(3, 3).await;
    for n in 0..40 {
        world.at(n % 3).append(&format!("key {}", n % 9), 2_000).await;
    }
    for n in 0..3 {
        world.cut_power(n).await;
    }
    for n in 0..3 {
        world.start(n).await;
    }
    for n in 0..3 {
        assert_eq!(world.at(n).total("key").await, 80_000);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_that_panics_leaves_no_rows() {
    let world = World::of(1, 1).await;
    let member = world.at(0);
    member.append("a", 5).await;
    let poisoned = member.group.command(&(POISON.to_owned(), 7), TIMEOUT).await;
    assert!(matches!(poisoned, Err(CommandError::Poisoned { .. })), "{poisoned:?}");
    member.group.resume(TIMEOUT).await.unwrap();
    assert_eq!(member.total("").await, 5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_on_disk_checks_commands_before_the_log() {
    let world = World::of(1, 1).await;
    let refused = world.at(0).group.command(&(REFUSED.to_owned(), 1), TIMEOUT).await;
    assert!(matches!(refused, Err(CommandError::Refused(_))), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_member_receives_the_rows_that_the_log_no_longer_has() {
    let mut world = World::of(2, 1).await;
    // The largest value follows an almost full chunk.
    for (key, count) in [("a", 1_000_000), ("b", 2 << 20), ("c", 10)] {
        world.at(0).append(key, count).await;
    }
    world.at(0).purge().await;
    world.add_learner(1).await;
    assert_eq!(world.at(1).append("c", 1).await, 11);
    world.until_identical().await;
    assert_eq!(world.at(1).status().snapshots_installed, 1);
    world.cut_power(1).await;
    world.start(1).await;
    assert_eq!(world.at(1).total("c").await, 11);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_that_makes_its_member_overdue_is_installed() {
    let mut world = World::of(2, 1).await;
    world.add_learner(1).await;
    world.until_identical().await;
    world.cut_power(1).await;
    for n in 0..30 {
        world.at(0).append(&format!("key {n}"), 34_000).await;
    }
    world.at(0).purge().await;
    world.disks[1].limit(world.disks[1].bytes() + 1_000_000);
    world.start(1).await;
    let is_overdue = || world.at(1).group.status().is_some_and(|it| it.overdue.is_some());
    until("the member is overdue", is_overdue).await;
    world.disks[1].limit(u64::MAX);
    world.until_identical().await;
    until("the rows count as sent", || world.at(0).status().snapshot_bytes_sent >= 1_000_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_in_many_chunks_sends_each_row_once() {
    const TOTAL: u64 = 24 * 500_000;
    let world = World::of(2, 1).await;
    for n in 0..24 {
        world.at(0).append(&format!("key {n}"), 500_000).await;
    }
    world.at(0).purge().await;
    world.add_learner(1).await;
    assert_eq!(world.at(1).total("key").await, TOTAL);
    assert!(world.at(0).status().snapshot_bytes_sent < TOTAL + 100_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_transfer_of_rows_resumes_after_a_restart() {
    const TOTAL: u64 = 3_600_000;
    let mut world = World::of(2, 1).await;
    world.add_learner(1).await;
    world.until_identical().await;
    world.cut_power(1).await;
    for n in 0..30 {
        world.at(0).append(&format!("key {n}"), 120_000).await;
    }
    world.at(0).purge().await;
    // Leaves space for the first chunk only.
    world.disks[1].limit(world.disks[1].bytes() + 5_200_000);
    world.start(1).await;
    until("the transfer stalls", || world.at(1).status().stopped.is_some()).await;
    // The member can refuse the second chunk before the leader has the reply to the first.
    let sent = || world.at(0).status().snapshot_bytes_sent;
    until("the first chunk is acknowledged", || sent() >= 1 << 20).await;
    assert!(sent() < TOTAL);
    world.cut_power(1).await;
    world.disks[1].limit(u64::MAX);
    world.start(1).await;
    assert_eq!(world.at(1).total("key").await, TOTAL);
    assert!(world.at(0).status().snapshot_bytes_sent < TOTAL + 100_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_damaged_rows_gets_a_new_copy_from_the_others() {
    let world = World::of(3, 3).await;
    world.at(0).append("needle", 6).await;
    for n in 0..3 {
        world.at(n).checkpoint().await;
    }
    world.at(0).purge().await;
    let leader = (0..3).find(|n| world.at(*n).status().role == Role::Leader).unwrap_or(0);
    let member = world.at(leader);
    until("the log is purged", || member.status().purged.is_some()).await;
    let log = member.status().log;
    world.damage(leader, "needle");
    until("the member has a new log", || member.status().log != log).await;
    until("the member votes again", || votes(&member.status())).await;
    assert_eq!(member.append("needle", 1).await, 7);
    world.until_identical().await;
    assert_eq!(member.status().damage, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_rows_are_rebuilt_from_a_complete_log() {
    let mut world = World::of(1, 1).await;
    world.at(0).append("needle", 6).await;
    world.at(0).checkpoint().await;
    world.cut_power(0).await;
    world.damage(0, "needle");
    world.start(0).await;
    assert_eq!(world.at(0).total("needle").await, 6);
    assert_eq!(world.at(0).status().damage, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sole_voter_keeps_its_damaged_file() {
    let world = World::of(1, 1).await;
    let member = world.at(0);
    member.append("needle", 6).await;
    member.purge().await;
    let (log, flipped) = (member.status().log, world.damage(0, "needle"));
    until("the damage is reported", || member.status().damage.is_some()).await;
    let is_there = |rows: &Rows| rows.get(b"needle").is_some();
    let read = member.group.stale(|notes| notes.read(is_there)).unwrap();
    assert!(read.is_err(), "{read:?}");
    // Only the original file becomes intact when the same bits are flipped again.
    flipped.into_iter().for_each(|at| world.disks[0].flip_bit(&rows_path(), at, 0));
    until("a scrub finds no damage", || member.status().damage.is_none()).await;
    assert_eq!((member.total("needle").await, member.status().log), (6, log));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sole_voter_without_its_file_starts_empty_only_through_a_recovery() {
    let mut world = World::of(1, 1).await;
    world.at(0).append("needle", 6).await;
    world.at(0).purge().await;
    world.cut_power(0).await;
    world.disks[0].mount().remove(&rows_path()).unwrap();
    world.start(0).await;
    let raft = &world.at(0).node.raft;
    assert_eq!(raft.unusable_groups().len(), 1);
    let part = purlin_consensus::node::RecoveryPart::Continue([].into());
    raft.recover_all(&[("notes".to_owned(), part)]).await.remove(0).unwrap();
    assert_eq!((world.at(0).append("needle", 1).await, raft.unusable_groups().len()), (1, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_that_reads_a_damaged_row_gets_no_reply() {
    let mut world = World::of(0, 1).await;
    world.scrub_every = Duration::from_secs(86_400);
    world.disks.push(FaultyDisk::new(1));
    world.members.push(None);
    world.start(0).await;
    let member = world.at(0);
    member.append("needle", 6).await;
    let keys: Vec<_> = (0..300).map(|n| format!("other {n}")).collect();
    join_all(keys.iter().map(|key| member.append(key, 3_000))).await;
    member.purge().await;
    world.damage(0, "needle");
    // Evicts the damaged page from the cache.
    assert_eq!(member.total("other 1").await + member.total("other 2").await, 666_000);
    let replied = member.group.command_unnumbered(&("needle".to_owned(), 1), TIMEOUT).await;
    assert_eq!(replied.unwrap_err().outcome(), Outcome::Unknown);
    assert!(member.status().damage.is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_checkpoint_without_disk_space_refuses_commands_but_not_reads() {
    let world = World::of(1, 1).await;
    let (member, disk) = (world.at(0), &world.disks[0]);
    member.append("a", 1).await;
    // Enough for the log, but not for a checkpoint of the next command.
    disk.limit(disk.bytes() + 1_000_000);
    member.append("a", 500_000).await;
    purlin_fixtures::until_async("commands are refused", async || {
        let result = member.group.command(&("b".to_owned(), 0), Duration::from_millis(200)).await;
        matches!(result, Err(CommandError::NoSpace { .. }))
    })
    .await;
    assert_eq!(member.total("a").await, 500_001);
    disk.limit(u64::MAX);
    let command = ("b".to_owned(), 0);
    until_done("commands are accepted", async || {
        member.group.command(&command, TIMEOUT).await.map(drop)
    })
    .await;
    member.checkpoint().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ended_group_leaves_no_file_of_rows() {
    let world = World::of(1, 1).await;
    world.at(0).append("a", 1).await;
    world.at(0).node.raft.end("notes", TIMEOUT).await.unwrap();
    let files = || world.disks[0].list(Path::new("/raft/snapshots")).unwrap();
    until("the files are removed", || files().is_empty()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_member_of_a_quiet_group_replays_its_log() {
    let mut world = World::of(2, 1).await;
    world.add_learner(1).await;
    world.at(1).append("a", 5).await;
    until("the group is quiet", || (0..2).all(|n| world.at(n).status().is_quiet)).await;
    world.cut_power(1).await;
    world.start(1).await;
    assert_eq!(world.at(1).total("a").await, 5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_is_reopened_after_a_checkpoint_fails() {
    let world = World::of(1, 1).await;
    let member = world.at(0);
    member.append("a", 5).await;
    world.disks[0].fail_writes(1);
    member.node.raft.snapshot("notes").await.unwrap();
    until("the write has failed", || world.disks[0].faults().writes_refused > 0).await;
    assert_eq!(member.total("a").await, 5);
    assert_eq!(member.status().damage, None);
}
