//! What a running node remembers of lost writes must not harm the writes after a recovery.
//!
//! The node `d` has no vote and never stops. These tests need several complete nodes.

use std::sync::Arc;

use parking_lot::Mutex;
use purlin::{
    Node,
    events::{EventError, NewEvent, Query, Scope, Subscription},
    pipelines::{
        Batch, BoxFuture, Description, EventSource, Failure, Message, Pipeline, Sink, Source,
        TableSource,
    },
    tables::{Definition, Json, Table},
    work::{Cron, JobError, Kind, Worker, engine},
};
use purlin_sim::{World, secs};
use serde::{Deserialize, Serialize};

use crate::catalogue::{recover, recover_on, with_spares};

/// Loses the writes of `act` in a recovery.
fn lose<T>(world: &mut World, act: impl FnOnce(&mut World) -> T) -> T {
    let result = act(world.run_for(secs(3)).unwrap().crash("c").run_for(secs(5)).unwrap());
    world.run_for(secs(5)).unwrap().crash("a").crash("b").restart("c").unwrap();
    recover_on(world, "c", ["a", "b"]);
    // Some groups open only once `main` works.
    world.on("c", recover).unwrap();
    world.run_for(secs(15)).unwrap();
    result
}

fn scope(node: &Node) -> Scope {
    node.event_store().scope("e").unwrap()
}

fn append(world: &mut World, data: &'static str) -> u64 {
    world
        .on("d", async move |node| {
            scope(&node).append([NewEvent::new("Noted", data)]).await.unwrap().last
        })
        .unwrap()
}

fn with_an_event() -> World {
    let mut world = with_spares(&["d"]);
    append(&mut world, "1");
    world
}

/// Stores each payload once for its key, as an exactly-once sink outside the cluster does.
#[derive(Clone, Default)]
struct Received(Arc<Mutex<Vec<(String, String)>>>);

impl Received {
    fn of_pipeline<S: Source>(world: &World, source: impl FnOnce(&Node) -> S) -> Self {
        let sink = Self::default();
        world.at("d", |node| {
            node.pipelines()
                .start(Pipeline::read::<Message>("p", source(node)).to(sink.clone()))
                .unwrap()
        });
        sink
    }

    fn add(&self, key: String, payload: &[u8]) {
        let mut all = self.0.lock();
        if all.iter().all(|it| it.0 != key) {
            all.push((key, String::from_utf8_lossy(payload).into_owned()));
        }
    }

    fn later(&self, world: &mut World) -> Vec<String> {
        world.run_for(secs(40)).unwrap();
        self.0.lock().iter().map(|it| it.1.clone()).collect()
    }
}

impl Sink for Received {
    fn describe(&self) -> Description {
        Description::new("test", "list", "the list has the message")
    }

    fn write(&self, batch: Batch) -> BoxFuture<'_, Result<(), Failure>> {
        batch.iter().for_each(|it| self.add(batch.idempotency_key(it).unwrap(), it.payload()));
        Box::pin(async { Ok(()) })
    }
}

#[test]
fn a_reader_at_a_lost_event_gets_a_notice_and_then_all_new_events() {
    let mut world = with_an_event();
    let lost = lose(&mut world, |world| append(world, "2"));
    let new = ["3", "4"].map(|data| append(&mut world, data));
    let read = async move |node: Node| {
        let mut follow = scope(&node).follow(Query::all(), lost);
        assert!(matches!(follow.next().await, Err(EventError::HistoryChanged { .. })));
        Vec::from_iter(follow.next_page().await.unwrap().iter().map(|it| it.position()))
    };
    assert_eq!(world.on("d", read).unwrap(), new);
}

#[test]
fn a_decision_that_has_read_a_lost_event_is_refused() {
    let mut world = with_an_event();
    let lost = lose(&mut world, |world| append(world, "2"));
    append(&mut world, "3");
    let decide = async move |node: Node| {
        scope(&node).append([NewEvent::new("Noted", "4")]).unless(Query::tag("t"), lost).await
    };
    assert!(world.on("d", decide).unwrap().unwrap_err().to_string().contains("lost event"));
}

#[test]
fn a_scope_that_was_lost_whole_repeats_no_position() {
    for placement in ["voters", "spread"] {
        let mut world = with_spares(&[]);
        world
            .start_with("d", move |node| {
                node.raft_voters(["a", "b", "c"]).set("events.placement", placement)
            })
            .unwrap();
        recover_on(world.run_for(secs(5)).unwrap(), "c", ["a", "b"]);
        assert!(append(&mut world, "1") > 1_000_000, "{placement}");
    }
}

#[test]
fn a_sink_takes_no_new_event_for_a_lost_one() {
    let mut world = with_an_event();
    let sink = Received::of_pipeline(&world, |node| EventSource::new(&scope(node)));
    lose(&mut world, |world| append(world, "2"));
    append(&mut world, "3");
    assert_eq!(sink.later(&mut world), ["1", "2", "3"]);
}

#[test]
fn a_consumer_continues_although_its_subscription_was_lost() {
    let (mut world, received) = (with_an_event(), Received::default());
    let list = received.clone();
    let consume = async move |node: Node| {
        let consumer =
            scope(&node).subscribe(Subscription::new("s", Query::all()).only_new()).await.unwrap();
        let running = consumer.run(move |events| {
            events.iter().for_each(|it| list.add(it.id().into(), it.data()));
            async { Ok(()) }
        });
        running.unwrap()
    };
    lose(&mut world, |world| world.on("d", consume).unwrap());
    append(&mut world, "2");
    assert_eq!(received.later(&mut world), ["2"]);
}

#[purlin::event]
#[derive(Debug, Serialize, Deserialize)]
struct Changed {
    by: i32,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Balance(i32);

#[purlin::aggregate]
impl Balance {
    #[command]
    fn change(&self, by: i32) -> Result<Changed, String> {
        if self.0 + by < 0 { Err("too little".to_owned()) } else { Ok(Changed { by }) }
    }

    #[apply]
    fn changed(&mut self, event: &Changed) {
        self.0 += event.by;
    }
}

fn change(world: &mut World, host: &str, by: i32) -> bool {
    let dispatch = async move |node: Node| {
        scope(&node).aggregate::<Balance>("1").dispatch(move |it| it.change(by)).await.is_ok()
    };
    world.on(host, dispatch).unwrap()
}

#[test]
fn an_aggregate_does_not_decide_on_lost_events() {
    let mut world = with_an_event();
    assert!(lose(&mut world, |world| change(world, "d", 100)));
    assert_eq!([change(&mut world, "c", 1), change(&mut world, "d", -50)], [true, false]);
}

fn enqueue(world: &mut World) -> u64 {
    world.on("d", async |node| node.jobs().job("idle", &()).enqueue().await.unwrap().id()).unwrap()
}

#[test]
fn a_new_job_does_not_get_the_id_of_a_lost_one() {
    let mut world = with_spares(&["d"]);
    enqueue(&mut world);
    let lost = lose(&mut world, enqueue);
    assert!(enqueue(&mut world) > lost);
}

#[test]
fn a_job_store_that_was_lost_whole_repeats_no_id() {
    let mut world = with_spares(&["d"]);
    recover_on(&mut world, "c", ["a", "b"]);
    assert!(enqueue(&mut world) > 1 << 50);
}

fn job_events(world: &mut World, after: Option<u64>) -> engine::JobEvents {
    let read =
        async move |node: Node| node.jobs().query(engine::Query::Events { after, limit: 9 }).await;
    match world.on("d", read).unwrap().unwrap() {
        engine::QueryResult::Events(page) => page,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_watch_at_a_lost_change_of_a_job_gets_a_gap_and_then_all_new_changes() {
    let mut world = with_spares(&["d"]);
    enqueue(&mut world);
    let lost = lose(&mut world, |world| {
        enqueue(world);
        job_events(world, None).latest
    });
    let new = vec![enqueue(&mut world), enqueue(&mut world)];
    let page = job_events(&mut world, Some(lost));
    assert_eq!((page.gap, Vec::from_iter(page.events.iter().map(|it| it.id))), (true, new));
    let rest = job_events(&mut world, Some(page.events[0].number));
    assert_eq!((rest.gap, &rest.events[..]), (false, &page.events[1..]));
}

#[test]
fn a_worker_stores_its_lost_cron_entry_again() {
    let mut world = with_spares(&["d"]);
    enqueue(&mut world);
    let worker = Worker::new()
        .job(Kind::new("k"), async |_, (): ()| Ok::<_, JobError>(()))
        .cron(Cron::new("c", "@yearly", "k"));
    lose(&mut world, |world| {
        world.on("d", async move |node| node.jobs().register(worker).await.unwrap()).unwrap()
    });
    assert_eq!(
        world.on("d", async |node| node.jobs().cron_entries().await.unwrap().len()).unwrap(),
        1
    );
}

fn put(world: &mut World, id: u32) {
    let put = async move |node: Node| {
        let table = node.tables().create(&Definition::new("t", ["id"])).await.unwrap();
        table.put(&Json::parse(format!(r#"{{"id":{id}}}"#)).unwrap()).await.unwrap();
    };
    world.on("d", put).unwrap();
}

#[test]
fn a_new_table_source_reads_the_changes_from_before_a_recovery() {
    let mut world = with_spares(&["d"]);
    put(&mut world, 1);
    lose(&mut world, |world| put(world, 2));
    put(&mut world, 3);
    let sink = Received::of_pipeline(&world, |node| TableSource::new(node.tables(), "t"));
    let changes = [1, 3].map(|id| format!(r#"{{"change":"put","key":{id},"row":{{"id":{id}}}}}"#));
    assert_eq!(sink.later(&mut world), changes);
}

#[test]
fn a_pipeline_continues_although_the_tables_of_its_ledger_were_lost() {
    let mut world = with_an_event();
    let sink = lose(&mut world, |world| {
        Received::of_pipeline(world, |node| EventSource::new(&scope(node)))
    });
    append(&mut world, "2");
    assert_eq!(sink.later(&mut world), ["1", "2"]);
    world.on("d", async |node| node.pipelines().get("p").audit(None).await).unwrap().unwrap();
}

/// As [`lose`], but `d` is cut off from then on, and so misses the announcement.
fn lose_unnoticed<T>(world: &mut World, act: impl FnOnce(&mut World) -> T) -> T {
    lose(world, |world| {
        let result = act(world);
        world.isolate("d");
        result
    })
}

fn row() -> Json {
    Json::parse(r#"{"id":1}"#).unwrap()
}

/// Returns a handle on `d` of a lost table, and one on `c` of the table that has got its id.
fn with_a_reused_table_id() -> (World, Table<Json>, Table<Json>) {
    let create = |name: &'static str| {
        async move |node: Node| node.tables().create(&Definition::new(name, ["id"])).await.unwrap()
    };
    let mut world = with_spares(&["d"]);
    put(&mut world, 1);
    let lost = lose_unnoticed(&mut world, |world| world.on("d", create("lost")).unwrap());
    let other = world.on("c", create("other")).unwrap();
    (world, lost, other)
}

/// Runs `act` on `d` again and again, before, while and after its partition heals.
fn repeat_while_healing<F: Future<Output = ()> + Send + 'static>(
    world: &mut World,
    act: impl Fn(Node) -> F,
) {
    for second in 0..30 {
        world.spawn("d", &act).run_for(secs(1)).unwrap();
        if second == 1 {
            world.heal();
        }
    }
}

#[test]
fn a_node_that_was_cut_off_during_a_recovery_writes_into_no_other_table() {
    let (mut world, lost, other) = with_a_reused_table_id();
    repeat_while_healing(&mut world, |_| {
        let lost = lost.clone();
        async move { drop(lost.put(&row()).await) }
    });
    assert_eq!(world.on("c", async move |_| other.info().await.unwrap().rows).unwrap(), 0);
    put(&mut world, 2);
}

#[test]
fn a_node_that_was_cut_off_during_a_recovery_reads_no_other_table() {
    let (mut world, lost, other) = with_a_reused_table_id();
    world.on("c", async move |_| other.put(&row()).await).unwrap().unwrap();
    let counts = Arc::new(Mutex::new(Vec::new()));
    repeat_while_healing(&mut world, |_| {
        let (lost, counts) = (lost.clone(), Arc::clone(&counts));
        async move {
            let rows = lost.info().await.map(|it| it.rows);
            counts.lock().push(rows.ok());
        }
    });
    assert_eq!(*counts.lock(), [None; 30]);
}

#[test]
fn a_node_that_was_cut_off_during_a_recovery_does_not_decide_on_lost_events() {
    let mut world = with_an_event();
    assert!(lose_unnoticed(&mut world, |world| change(world, "d", 100)));
    assert!(change(&mut world, "c", 1));
    // The members must remember the recovery through a restart.
    for name in ["a", "b", "c"] {
        world.crash(name).restart(name).unwrap();
    }
    repeat_while_healing(&mut world, |node| async move {
        drop(scope(&node).aggregate::<Balance>("1").dispatch(|it| it.change(-50)).await);
    });
    assert!(change(&mut world, "d", -1));
}

#[test]
fn the_first_command_of_a_node_that_started_after_a_recovery_is_done() {
    let mut world = with_an_event();
    lose(&mut world, |world| _ = world.crash("d"));
    let put = async |node: Node| node.kv().unwrap().put("k", "").await;
    world.restart("d").unwrap().on("d", put).unwrap().unwrap();
}

#[test]
fn a_sharded_store_that_was_lost_whole_repeats_no_revision() {
    let mut world = with_spares(&[]);
    recover_on(&mut world, "c", ["a", "b"]);
    let put = async |node: Node| {
        node.shards().create("s", 1).await.unwrap().put("k", "").await.unwrap().revision
    };
    assert!(world.on("c", put).unwrap() > 1 << 50);
}
