//! The catalogue's work in the background: comparisons of states, scrubs, the autopilot and surveys.
//!
//! These tests run in the simulator because they wait for hours.

use std::{collections::BTreeSet, io};

use purlin::{
    Node, NodeBuilder,
    consensus::{
        DiskMachine, Effects, Machine, Meta, OnDisk, Rows,
        machine::QueryReply,
        placement::Members,
        snapshot::{SnapshotError, SnapshotReader, SnapshotWriter},
    },
    coordination::{
        CoordinationCapability,
        catalogue::{Autopilot, Catalogue},
    },
    core::NodeName,
    tables::{Definition, Json},
};
use purlin_sim::{World, condition::members, ms, secs};

pub(crate) const NAMES: [&str; 3] = ["a", "b", "c"];

thread_local! {
    static APPLIED: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// Not deterministic: the third member that applies a command gets another result than the first two.
fn outcome() -> u64 {
    APPLIED.replace(APPLIED.get() + 1) % 3 / 2
}

#[derive(Default)]
struct InMemory<const COMPARES: bool>(u64);

impl<const COMPARES: bool> Machine for InMemory<COMPARES> {
    const NAME: &'static str = "in-memory";
    const VERSION: u32 = 1;
    const COMPARES_STATE: bool = COMPARES;
    type Command = bool;
    type Reply = ();

    fn apply(&mut self, _: &Meta, panics: bool, _: &mut Effects) {
        assert!(!panics, "a bad command");
        self.0 = outcome();
    }

    fn snapshot(&self, into: &mut SnapshotWriter<'_>) -> io::Result<()> {
        into.record(&self.0)
    }

    fn restore(from: &mut SnapshotReader<'_>) -> Result<Self, SnapshotError> {
        Ok(Self(from.record()?))
    }
}

struct InRows;

impl DiskMachine for InRows {
    const NAME: &'static str = "in-rows";
    const VERSION: u32 = 1;
    const COMPARES_STATE: bool = true;
    type Command = bool;
    type Reply = ();

    fn apply(rows: &mut Rows, _: &Meta, _: bool, _: &mut Effects) {
        // The difference lies beyond the first step of the hash.
        rows.put(b"a", &vec![0; 1 << 20]);
        rows.put(b"b", &outcome().to_le_bytes());
    }

    fn query(_: &Rows, _: &[u8]) -> Option<QueryReply> {
        None
    }
}

pub(crate) fn cluster(setup: fn(NodeBuilder) -> NodeBuilder) -> World {
    let mut world = World::builder(1).tolerate_panics().build();
    for name in NAMES {
        world.start_with(name, move |node| setup(node.raft_voters(NAMES))).unwrap();
    }
    world.until(members(NAMES), secs(10)).unwrap().run_for(secs(3)).unwrap();
    world
}

fn alarms(world: &mut World) -> Vec<String> {
    let of_node = async |node: Node| node.host().alarms().await;
    let all = world.names().into_iter().flat_map(|name| world.on(&name, of_node).unwrap());
    all.map(|alarm| format!("{}: {}", alarm.code, alarm.text)).collect()
}

/// Returns the alarms some time after one command of `M`.
fn alarms_after<M: Machine<Command = bool>>(command: bool) -> Vec<String> {
    let mut world = cluster(|node| node.set("raft.scrub_every", "5s"));
    apply_once::<M>(&mut world, command);
    alarms(&mut world)
}

/// Sends one command to a new group of `M`, and waits until its members have compared their states.
fn apply_once<M: Machine<Command = bool>>(world: &mut World, command: bool) {
    let open = async |node: Node| {
        let voters = NAMES.map(|name| name.parse().unwrap()).into();
        node.raft().unwrap().group::<M>("own", &voters).await.unwrap()
    };
    NAMES.into_iter().for_each(|name| drop(world.on(name, open).unwrap()));
    let send = async move |node| open(node).await.command(&command, secs(5)).await.is_ok();
    assert_eq!(world.on("a", send).unwrap(), !command);
    world.run_for(secs(12)).unwrap();
}

#[test]
fn only_the_member_whose_state_differs_raises_an_alarm() {
    for alarms in [alarms_after::<InMemory<true>>(false), alarms_after::<OnDisk<InRows>>(false)] {
        assert!(
            matches!(&alarms[..], [one] if one.starts_with("diverged: ") && one.contains("group own")),
            "{alarms:?}"
        );
    }
}

#[test]
fn a_voter_whose_state_differs_does_not_count_for_a_stop() {
    let mut world = cluster(|node| node.set("raft.scrub_every", "5s"));
    apply_once::<InMemory<true>>(&mut world, false);
    let tolerated = async |node: Node| {
        let groups = catalogue(&node).survey().await.majorities(&names(""));
        groups.iter().find(|it| it.group == "own").unwrap().tolerates(&names(""))
    };
    assert_eq!(world.on("a", tolerated).unwrap(), Some(0));
}

#[test]
fn the_states_of_a_machine_that_has_not_opted_in_are_not_compared() {
    assert_eq!(alarms_after::<InMemory<false>>(false), [""; 0]);
}

#[test]
fn each_member_of_a_halted_machine_raises_an_error_with_its_reason() {
    let alarms = alarms_after::<InMemory<true>>(true);
    let count = |text| alarms.iter().filter(|it| it.contains(text)).count();
    assert_eq!(
        ["refuses writes", "this follower", "a bad command"].map(count),
        [1, 2, 3],
        "{alarms:?}"
    );
}

#[test]
fn a_lost_log_of_a_users_group_counts_before_the_group_is_opened_and_right_after() {
    let mut world = with_spares(&["d"]);
    let open = async |node: Node| {
        drop(node.raft().unwrap().group::<InMemory<false>>("own", &names("b c d")).await.unwrap());
        catalogue(&node).unready_reason().await
    };
    let reason = async |node: Node| catalogue(&node).unready_reason().await;
    ["b", "c", "d"].into_iter().for_each(|name| drop(world.on(name, open).unwrap()));
    world.run_for(secs(5)).unwrap().crash("d").lose_disk("d").restart("d").unwrap();
    assert!(world.run_for(secs(3)).unwrap().on("d", reason).unwrap().is_some());
    assert_eq!(world.run_for(secs(8)).unwrap().on("d", reason).unwrap(), None);
    assert!(alarms(&mut world).concat().contains("only when its program opens the group"));
    assert!(world.crash("c").on("d", open).unwrap().is_some());
    drop(world.restart("c").unwrap().on("c", open).unwrap());
    assert_eq!(world.run_for(secs(15)).unwrap().on("d", reason).unwrap(), None);
}

#[test]
fn a_leader_without_space_for_its_checkpoint_is_an_error_with_its_reason() {
    let mut world = World::new(1);
    world.start_with("a", |node| node.raft_voters(["a"])).unwrap();
    let write = async |node: Node| {
        let voters = ["a".parse().unwrap()].into();
        let group = node.raft().unwrap().group::<OnDisk<InRows>>("own", &voters).await.unwrap();
        group.command(&false, secs(5)).await.unwrap();
    };
    world.run_for(secs(3)).unwrap().on("a", write).unwrap();
    let refuses = |world: &mut World, free: u64| {
        world.disk("a").limit(world.disk("a").bytes() + free);
        world.run_for(secs(35)).unwrap();
        alarms(world).iter().any(|it| it.starts_with("disk: group own refuses writes"))
    };
    assert!(refuses(&mut world, 1 << 20));
    assert!(!refuses(&mut world, 1 << 30));
}

#[test]
fn a_scrub_finds_damage_in_embedded_tables_that_no_request_reads() {
    let mut world = World::new(1);
    world.start_with("a", |node| node.set("raft.scrub_every", "5s")).unwrap();
    let fill = async |node: Node| {
        let table = node.tables().create(&Definition::new("t", ["id"])).await.unwrap();
        table
            .put(
                &Json::parse(format!(r#"{{"id":1,"text":"{}"}}"#, "needle".repeat(3_000))).unwrap(),
            )
            .await
            .unwrap();
        node.config().node.data_dir.join("tables_default.rows")
    };
    let path = world.on("a", fill).unwrap();
    world.run_for(secs(6)).unwrap();
    assert_eq!(alarms(&mut world), [""; 0]);
    let bytes = purlin_store::disk::read(&*world.disk("a").mount(), &path).unwrap().unwrap();
    let needles = bytes.windows(12).enumerate().filter(|(_, it)| it == b"needleneedle");
    needles.step_by(500).for_each(|(at, _)| world.disk("a").flip_bit(&path, at, 0));
    world.run_for(secs(15)).unwrap();
    let alarms = alarms(&mut world);
    assert!(alarms.iter().any(|it| it.starts_with("damaged_rows: ")), "{alarms:?}");

    let disk = world.disk("a").mount();
    disk.remove(&path).unwrap();
    world.run_for(secs(30)).unwrap();
    assert_eq!(purlin_store::disk::read(&*disk, &path).unwrap(), None, "it does not start empty");
}

pub(crate) fn catalogue(node: &Node) -> Catalogue {
    node.host().get::<CoordinationCapability>().unwrap().catalogue().unwrap().clone()
}

fn has_autopilot(world: &mut World) -> bool {
    world.run_for(secs(10)).unwrap().at("a", |node| catalogue(node).autopilot().is_some()).unwrap()
}

#[test]
fn the_key_for_the_autopilot_applies_only_to_a_new_cluster() {
    thread_local! {
        static KEY: std::cell::Cell<&'static str> = const { std::cell::Cell::new("true") };
    }
    let setup = |node: NodeBuilder| node.set("raft.autopilot", KEY.get());
    let mut world = cluster(setup);
    let put = async |node: Node| node.kv().unwrap().put("first", "").await.unwrap().revision;
    assert_eq!(world.on("a", put).unwrap(), 1, "the switch is no key yet");
    world.crash("a").restart("a").unwrap();
    assert!(has_autopilot(&mut world));
    world.crash("a").lose_disk("a").restart("a").unwrap();
    assert!(has_autopilot(&mut world));
    KEY.set("false");
    let mut world = cluster(setup);
    KEY.set("true");
    world.crash("b").restart("b").unwrap();
    assert!(!has_autopilot(&mut world));
    world.crash("c").lose_disk("c").restart("c").unwrap();
    assert!(!has_autopilot(&mut world));
}

#[test]
fn the_key_for_the_autopilot_applies_when_a_recovery_starts_main_empty() {
    thread_local! {
        static FOUNDED: std::cell::Cell<&'static str> = const { std::cell::Cell::new("false") };
    }
    let mut world =
        cluster(|node| node.set("raft.autopilot", "true").set("raft.founded", FOUNDED.get()));
    FOUNDED.set("true");
    NAMES.into_iter().for_each(|name| _ = world.crash(name).lose_disk(name));
    NAMES.into_iter().for_each(|name| _ = world.restart(name).unwrap());
    world.run_for(secs(10)).unwrap().on("a", recover).unwrap();
    assert!(has_autopilot(&mut world));
}

pub(crate) fn names(text: &str) -> BTreeSet<NodeName> {
    text.split_whitespace().map(|name| name.parse().unwrap()).collect()
}

pub(crate) fn with_spares(spares: &[&str]) -> World {
    let mut world = cluster(|node| node);
    for name in spares {
        world.start_with(name, |node| node.raft_voters(NAMES)).unwrap();
    }
    world.run_for(secs(5)).unwrap();
    world
}

fn set_main(world: &mut World, voters: &'static str, learners: &'static str) {
    let set = async move |node: Node| {
        node.raft().unwrap().set_members("main", &names(voters), &names(learners), secs(20)).await
    };
    world.on("a", set).unwrap().unwrap();
}

/// Returns the voters that the group with this prefix has half a minute later.
pub(crate) fn later_voters(world: &mut World, prefix: &str) -> BTreeSet<NodeName> {
    let groups = world.run_for(secs(30)).unwrap().at("a", |node| node.raft().unwrap().statuses());
    groups.unwrap().into_iter().find(|it| it.name.starts_with(prefix)).unwrap().voters
}

#[test]
fn a_scope_follows_main_at_once_although_its_last_new_voter_died_during_the_copy() {
    let mut world = with_spares(&["d", "e"]);
    let append = async |node: Node| {
        let event = purlin::events::NewEvent::new("Placed", "1");
        node.event_store().scope("e").unwrap().append([event]).await.unwrap();
    };
    world.on("a", append).unwrap();
    set_main(&mut world, "a b d", "");
    NAMES.into_iter().for_each(|host| _ = world.delay_between(host, "d", ms(100), ms(0)));
    let has_learner = |world: &World| {
        let scope = world.at("a", |node| node.raft().unwrap().status_of("purlin.events.e"));
        scope.flatten().filter(|it| it.learners == names("d")).map(drop).ok_or_else(String::new)
    };
    world.until(("the copy begins", has_learner), secs(30)).unwrap().power_off("d");
    set_main(&mut world, "a b e", "");
    assert_eq!(later_voters(&mut world, "purlin.events.e"), names("a b e"));
}

#[test]
fn an_operator_can_return_to_the_voters_that_the_autopilot_has_replaced() {
    let mut world = with_spares(&["d"]);
    let switch_on = async |node: Node| {
        let autopilot = Autopilot { dead_after: secs(2), groups: BTreeSet::new() };
        catalogue(&node).set_autopilot(Some(&autopilot)).await.unwrap();
    };
    world.on("a", switch_on).unwrap();
    assert_eq!(later_voters(world.crash("c"), "main"), names("a b d"));
    world.restart("c").unwrap().run_for(secs(10)).unwrap();
    set_main(&mut world, "a b c", "");
    assert_eq!(later_voters(&mut world, "main"), names("a b c"));
}

#[test]
fn a_group_follows_the_voters_of_main_while_a_learner_of_main_is_down() {
    let mut world = with_spares(&["d", "e"]);
    set_main(&mut world, "a b c", "e");
    world.crash("e").run_for(secs(20)).unwrap();
    let create =
        async |node: Node| drop(node.tables().create(&Definition::new("t", ["id"])).await.unwrap());
    world.on("a", create).unwrap();
    set_main(&mut world, "a b d", "e");
    assert_eq!(later_voters(&mut world, "purlin.tables"), names("a b d"));
}

#[test]
fn a_new_group_forms_although_its_first_founder_loses_its_disk_after_asking_for_votes() {
    let mut world = World::builder(1).latency(ms(20), ms(20)).build();
    for name in NAMES {
        world.start_with(name, |node| node.raft_voters(NAMES)).unwrap();
    }
    let open = async |node: Node| {
        node.raft().unwrap().group::<InMemory<false>>("own", &names("a b c")).await.unwrap()
    };
    world.run_for(secs(5)).unwrap();
    NAMES.into_iter().for_each(|name| drop(world.on(name, open).unwrap()));
    let status = |world: &World| world.at("b", |it| it.raft().unwrap().status_of("own")).flatten();
    for _ in 0..1_000 {
        if status(&world).is_some_and(|it| it.term > 0) {
            break;
        }
        world.run_for(ms(5)).unwrap();
    }
    world.crash("a").lose_disk("a").run_for(secs(1)).unwrap();
    assert_eq!(status(&world).map(|it| (it.term, it.last)), Some((1, None)), "b has only a vote");
    world.restart("a").unwrap();
    let send = async move |node| open(node).await.command(&false, secs(20)).await.map(drop);
    world.on("a", send).unwrap().unwrap();
}

pub(crate) async fn recover(node: Node) {
    let catalogue = catalogue(&node);
    let failures = catalogue.recover(&catalogue.complete_survey().await.recovery()).await;
    assert!(failures.is_empty(), "{failures:?}");
}

/// Wipes the nodes `lost`, recovers all groups on `survivor`, and starts the wiped nodes again.
pub(crate) fn recover_on(world: &mut World, survivor: &str, lost: [&str; 2]) {
    lost.into_iter().for_each(|name| _ = world.crash(name).lose_disk(name));
    world.run_for(secs(10)).unwrap().on(survivor, recover).unwrap();
    lost.into_iter().for_each(|name| _ = world.restart(name).unwrap());
    world.run_for(secs(10)).unwrap();
}

#[test]
fn a_recovery_does_not_wait_for_the_backoff_of_failed_elections() {
    for lost in [["a", "b"], ["a", "c"], ["b", "c"]] {
        let mut world = cluster(|node| node);
        let began = world.crash(lost[0]).crash(lost[1]).run_for(secs(20)).unwrap().now();
        world.on(&world.running()[0], recover).unwrap();
        assert!(world.now() - began < secs(5), "{:?} of virtual time", world.now() - began);
    }
}

#[test]
fn a_sequence_repeats_no_number_that_only_the_lost_nodes_had() {
    let mut world = cluster(|node| node);
    let next = async |node: Node| node.coordinator().unwrap().sequence("ids").next().await.unwrap();
    (0..3).for_each(|_| _ = world.on("a", next).unwrap());
    world.run_for(secs(2)).unwrap().crash("c").run_for(secs(5)).unwrap();
    let lost = world.on("a", next).unwrap();
    world.crash("a").crash("b").restart("c").unwrap();
    recover_on(&mut world, "c", ["a", "b"]);
    assert!(world.on("c", next).unwrap() > lost);
}

#[test]
fn a_voter_that_the_majority_would_need_is_promoted_only_when_it_has_the_log() {
    let mut world = World::builder(1).latency(ms(5), ms(5)).build();
    for name in ["a", "b"] {
        world.start_with(name, |node| node.raft_voters(["a"])).unwrap();
    }
    let put = async |node: Node| node.kv().unwrap().put("k", "0".repeat(500_000)).await.is_ok();
    world.run_for(secs(5)).unwrap();
    (0..8).for_each(|_| assert!(world.on("a", put).unwrap()));
    let grow = async |node: Node| {
        node.raft().unwrap().replace_members("main", None, &names("a b"), &names(""), secs(5)).await
    };
    // The disk fills only after it has accepted the copy.
    let disk = world.disk("b").clone();
    world.spawn("b", async move |node| {
        while !node.raft().unwrap().has_log("main") {
            tokio::time::sleep(ms(1)).await;
        }
        disk.limit(disk.bytes() + 2_000_000);
    });
    assert_eq!(world.on("a", grow).unwrap().unwrap_err().outcome(), purlin::core::Outcome::Unknown);
    assert!(world.on("a", put).unwrap(), "writes continue");
}

#[test]
fn the_token_of_a_subscription_grows_through_a_recovery() {
    use purlin::events::{NewEvent, Query, Subscription};
    let token = async |node: Node| {
        let scope = node.event_store().scope("e").unwrap();
        let consumer = scope.subscribe(Subscription::new("s", Query::all())).await.unwrap();
        scope.append([NewEvent::new("Happened", "{}")]).await.unwrap();
        let batch = consumer.next().await.unwrap();
        let token = batch.token();
        batch.ack().await.map(|()| token).unwrap()
    };
    let mut world = cluster(|node| node);
    world.on("a", token).unwrap();
    world.run_for(secs(3)).unwrap().crash("c").run_for(secs(5)).unwrap();
    let lost = (0..5).map(|_| world.on("a", token).unwrap()).max().unwrap();
    world.crash("a").crash("b").restart("c").unwrap();
    recover_on(&mut world, "c", ["a", "b"]);
    // The group opens only once `main` works.
    world.on("c", recover).unwrap();
    assert!(world.on("c", token).unwrap() > lost);
}

#[test]
fn a_table_that_is_created_after_a_recovery_has_higher_revisions() {
    let mut world = cluster(|node| node);
    recover_on(&mut world, "c", ["a", "b"]);
    let put = async |node: Node| {
        let table = node.tables().create(&Definition::new("t", ["id"])).await.unwrap();
        table.put(&Json::parse(r#"{"id":1}"#).unwrap()).await.unwrap()
    };
    assert!(world.on("a", put).unwrap() > 1 << 50);
}

#[test]
fn a_node_that_runs_through_a_recovery_writes_into_no_other_table_and_reads_again() {
    let row = || Json::parse(r#"{"id":1}"#).unwrap();
    let create = |name: &'static str| {
        async move |node: Node| node.tables().create(&Definition::new(name, ["id"])).await.unwrap()
    };
    let mut world = with_spares(&["d"]);
    let kept = world.on("d", create("kept")).unwrap();
    world.run_for(secs(3)).unwrap().crash("c").run_for(secs(5)).unwrap();
    let lost = world.on("d", create("lost")).unwrap();
    for table in std::iter::repeat_n(lost.clone(), 50) {
        world.on("d", async move |_| table.put(&row()).await.unwrap()).unwrap();
    }
    world.crash("a").crash("b").restart("c").unwrap();
    recover_on(&mut world, "c", ["a", "b"]);
    world.on("c", recover).unwrap();
    let other = world.on("c", create("other")).unwrap();
    let write = async move |_| (lost.put(&row()).await.is_ok(), lost.put(&row()).await.is_ok());
    assert_eq!(world.on("d", write).unwrap(), (false, false));
    assert_eq!(world.on("c", async move |_| other.info().await.unwrap().rows).unwrap(), 0);
    let read = async move |node: Node| {
        let (kept, key) = (&kept, &Json::parse("1").unwrap());
        node.tables().transact(move |tx| async move { tx.get(kept, key).await }).await
    };
    assert_eq!(world.on("d", read).unwrap().unwrap(), None);
}

#[test]
fn a_watch_on_a_node_without_a_vote_gets_a_gap_after_a_recovery() {
    let mut world = with_spares(&["d"]);
    world.crash("c").run_for(secs(5)).unwrap();
    let watch = async |node: Node| {
        let kv = node.kv().unwrap();
        let mut watch = kv.watch("k", None).await.unwrap();
        for _ in 0..200 {
            kv.put("k", "").await.unwrap();
            watch.next().await.unwrap();
        }
        watch
    };
    let mut watch = world.on("d", watch).unwrap();
    world.crash("a").crash("b").restart("c").unwrap();
    recover_on(&mut world, "c", ["a", "b"]);
    let next = async move |_| tokio::time::timeout(secs(25), watch.next()).await;
    world.on("d", next).unwrap().unwrap().unwrap_err();
}

#[test]
fn embedded_stores_keep_their_data_after_their_records_are_deleted() {
    let mut world = World::new(1);
    world.start_with("a", |node| node).unwrap();
    let fill = async |node: Node| {
        node.tables().create(&Definition::new("t", ["id"])).await.unwrap();
        node.jobs().job("idle", &()).enqueue().await.unwrap();
        node.config().node.data_dir.clone()
    };
    let dir = world.on("a", fill).unwrap();
    let disk = world.crash("a").disk("a").mount();
    for file in ["work_store", "tables_store", "tables_store_default.instance"] {
        disk.remove(&dir.join(file)).unwrap();
    }
    let tables = async |node: Node| node.tables().list().await.unwrap().len();
    assert_eq!(world.restart("a").unwrap().run_for(secs(1)).unwrap().on("a", tables).unwrap(), 1);
    let record = purlin_store::disk::read(&*world.disk("a").mount(), &dir.join("work_store"));
    assert!(record.unwrap().is_some(), "the job store has opened");
}

#[test]
fn a_transaction_that_spans_the_recovery_of_one_group_writes_into_no_other_table() {
    let create = |name: &'static str| {
        async move |node: Node| node.tables().create(&Definition::new(name, ["id"])).await.unwrap()
    };
    let mut world = with_spares(&["d"]);
    let kept = world.on("d", create("kept")).unwrap();
    world.run_for(secs(3)).unwrap().crash("c").run_for(secs(5)).unwrap();
    let lost = world.on("d", create("lost")).unwrap();
    let (resume, resumed) = tokio::sync::watch::channel(false);
    let (report, mut is_done) = tokio::sync::oneshot::channel();
    world.spawn("d", async move |node| {
        let (lost, resumed) = (&lost, &resumed);
        let done = node.tables().transact_within(secs(300), move |tx| async move {
            let put = tx.put(lost, &Json::parse(r#"{"id":1}"#).unwrap());
            resumed.clone().wait_for(|it| *it).await.map(drop).unwrap();
            put
        });
        report.send(done.await.is_ok()).unwrap();
    });
    world.crash("a").crash("b").restart("c").unwrap();
    for prefix in ["main", "purlin.tables"] {
        let recover = async move |node: Node| {
            let raft = node.raft().unwrap();
            let group = raft.names().into_iter().find(|it| it.starts_with(prefix)).unwrap();
            raft.recover(&group, true).await.unwrap();
        };
        world.run_for(secs(10)).unwrap().on("c", recover).unwrap();
    }
    let other = world.run_for(secs(5)).unwrap().on("c", create("other")).unwrap();
    // Another request is the first to notice the loss.
    world.on("d", async move |_| drop(kept.info().await)).unwrap();
    resume.send_replace(true);
    world.run_for(secs(15)).unwrap();
    assert_eq!(is_done.try_recv(), Ok(false));
    assert_eq!(world.on("c", async move |_| other.info().await.unwrap().rows).unwrap(), 0);
}

#[test]
fn a_voter_whose_log_was_cut_short_elects_no_leader_that_lacks_its_entries() {
    let mut world = cluster(|node| node);
    let get =
        async |node: Node| node.kv().unwrap().get("k").await.ok().map(|it| it.entry.is_some());
    let put = async |node: Node| node.kv().unwrap().put("k", "needle").await.unwrap();
    world.crash("c").run_for(secs(5)).unwrap().on("a", put).unwrap();
    let (disk, dir) =
        (world.crash("a").crash("b").disk("b").mount(), std::path::Path::new("/data/raft/log"));
    let path = dir.join(disk.list(dir).unwrap().iter().rfind(|it| it.ends_with(".seg")).unwrap());
    let bytes = purlin_store::disk::read(&*disk, &path).unwrap().unwrap();
    let at = bytes.windows(6).position(|it| it == b"needle").unwrap();
    disk.open(&path, false).unwrap().set_len(at as u64).unwrap();
    world.restart("b").unwrap().restart("c").unwrap().run_for(secs(15)).unwrap();
    assert_eq!(world.on("c", get).unwrap(), None);
    world.restart("a").unwrap().run_for(secs(15)).unwrap().crash("a").run_for(secs(5)).unwrap();
    assert_eq!(world.on("b", get).unwrap(), Some(true), "b votes again");
}

#[test]
fn the_autopilot_keeps_its_settings_while_it_is_off() {
    let switch = async |node: Node| {
        let (catalogue, on) = (
            catalogue(&node),
            Autopilot { dead_after: secs(7), groups: ["own".to_owned()].into() },
        );
        for settings in [Some(&on), None, None] {
            catalogue.set_autopilot(settings).await.unwrap();
        }
        (catalogue.autopilot(), catalogue.last_autopilot() == Some(on))
    };
    assert_eq!(cluster(|node| node).on("a", switch).unwrap(), (None, true));
}

/// Starts `name` with tables of its own, and then creates a table on the voters.
fn add_node_without_tables(world: &mut World, name: &str) {
    world.start_with(name, |node| node.raft_voters(NAMES).set("tables.store", "embedded")).unwrap();
    let create =
        async |node: Node| drop(node.tables().create(&Definition::new("t", ["id"])).await.unwrap());
    world.run_for(secs(5)).unwrap().on("a", create).unwrap();
}

#[test]
fn a_group_follows_the_voters_of_main_although_a_learner_does_not_run_it() {
    let mut world = with_spares(&["d"]);
    add_node_without_tables(&mut world, "e");
    set_main(&mut world, "a b d", "e");
    assert_eq!(later_voters(&mut world, "purlin.tables"), names("a b d"));
}

#[test]
fn the_autopilot_prefers_a_node_that_runs_all_stores() {
    let mut world = with_spares(&["d"]);
    add_node_without_tables(&mut world, "e");
    let switch_on = async |node: Node| {
        let autopilot = Autopilot { dead_after: secs(2), groups: BTreeSet::new() };
        catalogue(&node).set_autopilot(Some(&autopilot)).await.unwrap();
    };
    world.on("a", switch_on).unwrap();
    assert_eq!(later_voters(world.crash("c"), "purlin.tables"), names("a b d"));
}

#[test]
fn a_group_that_has_lost_its_majority_in_a_change_of_voters_is_recovered() {
    let mut world = World::builder(1).latency(ms(20), ms(20)).build();
    for name in NAMES {
        world.start_with(name, |node| node.raft_voters(["a"])).unwrap();
    }
    world.run_for(secs(8)).unwrap().spawn("a", async |node| {
        drop(node.raft().unwrap().set_members("main", &names("a b c"), &names(""), secs(5)).await);
    });
    let status = |world: &World| world.at("b", |it| it.raft().unwrap().status_of("main")).flatten();
    assert!(
        (0..1_000)
            .any(|_| status(world.run_for(ms(5)).unwrap()).is_some_and(|it| it.voters.len() == 3))
    );
    assert!(status(world.crash("a").run_for(secs(10)).unwrap()).unwrap().is_joint);
    world.on("b", recover).unwrap();
    world.on("b", async |node| node.kv().unwrap().put("k", "").await).unwrap().unwrap();
}

#[test]
fn a_restarted_voter_waits_briefly_for_the_leader_of_each_group() {
    let mut world = with_spares(&["d", "e"]);
    let open = async |node: Node| {
        drop(node.raft().unwrap().group::<InMemory<false>>("own", &names("d e")).await.unwrap())
    };
    ["d", "e"].into_iter().for_each(|name| world.on(name, open).unwrap());
    world
        .run_for(secs(5))
        .unwrap()
        .crash("d")
        .crash("e")
        .restart("d")
        .unwrap()
        .on("d", open)
        .unwrap();
    let is_ready = async |node: Node| catalogue(&node).unready_reason().await.is_none();
    assert!(!world.run_for(secs(1)).unwrap().on("d", is_ready).unwrap());
    assert!(world.run_for(secs(5)).unwrap().on("d", is_ready).unwrap());
}

#[test]
fn a_step_that_was_planned_before_a_removal_does_not_add_the_node_again() {
    let mut world = with_spares(&["d"]);
    set_main(&mut world, "a b", "");
    let late = async |node: Node| {
        let before = Some(Members { voters: names("a b c"), learners: names("") });
        node.raft()
            .unwrap()
            .replace_members("main", before, &names("a b c"), &names("d"), secs(20))
            .await
    };
    assert!(world.on("d", late).unwrap().unwrap_err().to_string().contains("changed meanwhile"));
    assert_eq!(later_voters(&mut world, "main"), names("a b"));
}

#[test]
fn a_recovery_starts_a_group_whose_other_founders_were_lost_before_it_formed() {
    let mut world = with_spares(&[]);
    let open = async |node: Node| {
        node.raft().unwrap().group::<InMemory<false>>("own", &names("a b c")).await
    };
    let group = world.on("c", open).unwrap().unwrap();
    recover_on(&mut world, "c", ["a", "b"]);
    world.on("c", async move |_| group.command(&false, secs(5)).await).unwrap().unwrap();
}

#[test]
fn the_balancer_keeps_the_replicas_of_a_node_that_only_it_cannot_reach() {
    let mut world = with_spares(&["d"]);
    let create = async |node: Node| {
        let autopilot = Autopilot { dead_after: secs(2), groups: BTreeSet::new() };
        catalogue(&node).set_autopilot(Some(&autopilot)).await.unwrap();
        node.raft().unwrap().transfer("main", &node.id().name, secs(5)).await.unwrap();
        node.shards().create("s", 4).await.unwrap();
    };
    world.on("a", create).unwrap();
    let votes_of_d = |world: &mut World| {
        let groups =
            world.run_for(secs(30)).unwrap().at("b", |node| node.raft().unwrap().statuses());
        groups.unwrap().iter().filter(|it| it.voters.is_superset(&names("b d"))).count()
    };
    let before = votes_of_d(&mut world);
    assert!(before > 0);
    assert_eq!(votes_of_d(world.cut_streams("a", "d")), before);
}

#[test]
fn a_node_with_a_new_disk_gets_leaderships_only_after_it_has_been_ready_for_a_while() {
    let mut world = with_spares(&[]);
    world.on("a", async |node| node.shards().create("s", 6).await).unwrap().unwrap();
    world
        .run_for(secs(40))
        .unwrap()
        .crash("c")
        .lose_disk("c")
        .run_for(secs(5))
        .unwrap()
        .restart("c")
        .unwrap();
    let ready = async |node: Node| {
        while catalogue(&node).unready_reason().await.is_some() {
            tokio::time::sleep(ms(50)).await;
        }
    };
    world.on("c", ready).unwrap();
    let leads = |node: &Node| node.raft().unwrap().replicas().values().any(|it| it.leads);
    let later = [3, 20].map(|time| world.run_for(secs(time)).unwrap().at("c", leads).unwrap());
    assert_eq!(later, [false, true]);
}

#[test]
fn a_recovered_group_gives_no_vote_to_a_node_with_a_full_disk() {
    let mut world = with_spares(&["d", "e"]);
    world.disk("d").limit(world.disk("d").bytes() + (12 << 20));
    world.crash("b").crash("c").run_for(secs(10)).unwrap().on("a", recover).unwrap();
    assert_eq!(later_voters(&mut world, "main"), names("a e"));
}

#[test]
fn the_step_of_a_removal_gives_no_vote_to_a_node_with_a_full_disk() {
    let mut world = with_spares(&["d"]);
    world.disk("d").limit(world.disk("d").bytes() + (12 << 20));
    let step = async |node: Node| {
        let before = Some(Members { voters: names("a b c"), learners: names("") });
        node.raft()
            .unwrap()
            .replace_members("main", before, &names("a b d"), &names(""), secs(20))
            .await
    };
    assert!(world.on("a", step).unwrap().unwrap_err().to_string().contains("d has a full disk"));
}

#[test]
fn a_voter_of_another_recovery_does_not_keep_a_group_from_growing() {
    let mut world = with_spares(&["d"]);
    world.crash("a").crash("b").run_for(secs(10)).unwrap().on("c", recover).unwrap();
    world.run_for(secs(15)).unwrap().crash("c").crash("d").restart("a").unwrap();
    world.run_for(secs(10)).unwrap().on("a", recover).unwrap();
    world.restart("d").unwrap().run_for(secs(15)).unwrap().lose_disk("b").restart("b").unwrap();
    assert_eq!(later_voters(&mut world, "main"), names("a b"));
}

#[test]
fn new_voters_are_refused_if_their_links_or_disks_leave_no_majority() {
    let mut world = with_spares(&["d"]);
    let refusal = |world: &mut World, voters: &'static str| {
        let set = async move |node: Node| {
            node.raft().unwrap().set_members("main", &names(voters), &names(""), secs(20)).await
        };
        world.on("a", set).unwrap().unwrap_err().to_string()
    };
    assert!(refusal(world.partition(["b"], ["d"]), "b d").contains("links between b, d"));
    assert!(refusal(world.partition(["a"], ["d"]), "a d").contains("links between a, d"));
    world.heal();
    for name in ["c", "d"] {
        world.disk(name).limit(world.disk(name).bytes() + (1 << 20));
    }
    assert!(refusal(world.run_for(secs(10)).unwrap(), "a c").contains("disk of c"));
    assert!(refusal(&mut world, "a d").contains("disk of d"));
    set_main(&mut world, "a b c", "");
}

#[test]
fn a_voter_may_not_leave_two_others_that_have_no_link() {
    let mut world = with_spares(&[]);
    let leave = async |node: Node| node.raft().unwrap().leave("main", secs(20)).await;
    let refusal = world.partition(["b"], ["c"]).on("a", leave).unwrap().unwrap_err();
    assert!(refusal.to_string().contains("links between b, c"), "{refusal}");
    world.heal().run_for(secs(10)).unwrap().on("a", leave).unwrap().unwrap();
}

#[test]
fn a_silent_member_does_not_use_up_a_short_timeout_of_a_change() {
    let mut world = with_spares(&["d", "e"]);
    let set = async |node: Node| {
        node.raft().unwrap().set_members("main", &names("a b d"), &names(""), secs(1)).await
    };
    world.pause("e", secs(5)).on("a", set).unwrap().unwrap();
}
