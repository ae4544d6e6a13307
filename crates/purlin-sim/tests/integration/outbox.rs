//! The jobs and events of transactions.
//!
//! These tests run in the simulator because it can stop a node between a commit and its delivery.

use std::sync::Arc;

use parking_lot::Mutex;
use purlin::{
    Node, NodeBuilder,
    events::{Expected, NewEvent, Query},
    host::{
        contents::{Contents, Edit},
        restoring::Record,
        selection::Selection,
    },
    tables::{Definition, Json, Table, TableError, Transaction, read_backup_page},
    work::JobFilter,
};
use purlin_sim::{World, ms, secs};

use crate::{
    cells::{alarms, wait},
    cuts::selected_pages_of,
};

const HOSTS: [&str; 3] = ["a", "b", "c"];

/// Returns a cluster with the table `name`, whose one row counts.
fn counting(seed: u64, name: &'static str) -> World {
    let mut world = World::new(seed);
    for host in HOSTS {
        world.start_with(host, |node: NodeBuilder| node.raft_voters(HOSTS)).unwrap();
    }
    wait(&mut world, secs(5));
    if name.contains('{') {
        world
            .on("a", async |node| node.shards().create("shop", 2).await.map(drop))
            .unwrap()
            .unwrap();
    }
    let create = async move |node: Node| {
        node.tables().create(&Definition::new(name, ["id"])).await.map(drop)
    };
    world.on("a", create).unwrap().unwrap();
    world
}

async fn count_of(tx: &Transaction, table: &Table<Json>) -> Result<u64, TableError> {
    let row = tx.get(table, &Json::parse("1")?).await?;
    Ok(row.map_or(0, |it| {
        serde_json::from_str::<serde_json::Value>(it.as_str()).unwrap()["count"].as_u64().unwrap()
    }))
}

/// Raises the count, with a job and an event that name it.
async fn count(node: &Node, name: &str, fails: bool) -> Result<(), TableError> {
    let (table, scope) = (node.tables().table(name).await?, node.event_store().default_scope());
    let body = async |tx: Transaction| {
        let count = count_of(&tx, &table).await? + 1;
        tx.enqueue(node.jobs().job("counted", &count))?;
        tx.append(scope.append(NewEvent::new("Counted", count.to_string()).stream("counts")))?;
        tx.put(&table, &Json::parse(format!(r#"{{"id":1,"count":{count}}}"#))?)?;
        if fails { Err(TableError::Invalid("rolled back".to_owned())) } else { Ok(()) }
    };
    node.tables().transact(body).await
}

/// Checks that each count has one job, and one event in order. Returns the count.
fn assert_delivered(world: &mut World, host: &str, name: &'static str) -> u64 {
    let read = async move |node: Node| {
        let table = node.tables().table(name).await.unwrap();
        let count = node.tables().transact(async |tx| count_of(&tx, &table).await).await.unwrap();
        let events = node
            .event_store()
            .default_scope()
            .read(Query::all())
            .limit(1_000)
            .await
            .unwrap()
            .events;
        let events =
            events.iter().map(|it| str::from_utf8(it.data()).unwrap().parse::<u64>().unwrap());
        let (mut jobs, mut cursor) = (0, None);
        loop {
            let page = node.jobs().list(JobFilter::default(), cursor).await.unwrap();
            (jobs, cursor) = (jobs + page.jobs.len() as u64, page.next);
            if cursor.is_none() {
                return (count, Vec::from_iter(events), jobs);
            }
        }
    };
    let (count, events, jobs) = world.on(host, read).unwrap();
    assert_eq!((events, jobs), (Vec::from_iter(1..=count), count));
    count
}

#[test]
fn each_commit_has_one_job_and_one_event_in_order_through_crashes_and_partitions() {
    for seed in 0..3 {
        let (mut world, writes) = (counting(seed, "counts"), Arc::new(Mutex::new(true)));
        for host in HOSTS {
            let writes = Arc::clone(&writes);
            let write = move |node: Node| {
                let writes = Arc::clone(&writes);
                async move {
                    for round in (0..).take_while(|_| *writes.lock()) {
                        Box::pin(count(&node, "counts", round % 3 == 2)).await.ok();
                        tokio::time::sleep(ms(400)).await;
                    }
                }
            };
            world.spawn_on_every_start(host, write);
        }
        let mut rng = world.rng();
        for host in HOSTS {
            wait(&mut world, ms(2_000 + rng.below(400) as u64));
            wait(world.crash(host), secs(3));
            wait(world.restart(host).unwrap(), ms(2_000 + rng.below(400) as u64));
            wait(world.isolate(host), secs(3));
            world.heal();
        }
        *writes.lock() = false;
        wait(&mut world, secs(40));
        assert!(assert_delivered(&mut world, "a", "counts") > 20);
    }
}

#[test]
fn a_node_that_has_never_used_the_table_delivers_for_a_writer_that_has_failed() {
    for name in ["counts", "shop.{acme}.counts"] {
        let mut world = counting(1, name);
        world.on("a", async move |node| count(&node, name, false).await).unwrap().unwrap();
        wait(world.crash("a"), secs(40));
        assert_eq!(assert_delivered(&mut world, "b", name), 1);
    }
}

/// Commits a deletion and `event`.
fn append(
    world: &mut World,
    stream: &'static str,
    expected: Expected,
    event: NewEvent,
) -> Result<(), TableError> {
    let commit = async move |node: Node| {
        let (table, scope) =
            (node.tables().table("counts").await?, node.event_store().default_scope());
        let body = async |tx: Transaction| {
            tx.delete(&table, &Json::parse("1")?)?;
            tx.append(scope.append_to(stream, expected, event.clone()))
        };
        node.tables().transact(body).await
    };
    world.on("a", commit).unwrap()
}

#[test]
fn a_refused_append_becomes_a_dead_letter_and_delays_no_other() {
    let mut world = counting(1, "counts");
    let delete = async |node: Node| {
        let scope = node.event_store().default_scope();
        scope.append(NewEvent::new("Early", "0").stream("gone")).await?;
        scope.delete("gone").await
    };
    world.on("a", delete).unwrap().unwrap();
    append(&mut world, "gone", Expected::Any, NewEvent::new("Late", "1")).unwrap();
    append(&mut world, "open", Expected::Any, NewEvent::new("Personal", "secret").subject("ann"))
        .unwrap();
    let refusal =
        append(&mut world, "open", Expected::None, NewEvent::new("Guarded", "3")).unwrap_err();
    assert!(refusal.to_string().contains("cannot check the condition"), "{refusal}");
    wait(&mut world, secs(5));
    assert!(alarms(&mut world, "b").contains("_outbox_dead"));
    let read = async |node: Node| {
        let events = node.event_store().default_scope().read(Query::all()).await.unwrap().events;
        assert_eq!(Vec::from_iter(events.iter().map(|it| it.data().to_vec())), [b"secret"]);
        let dead = node.tables().table("_outbox_dead").await?.query().all().await?;
        let mut changes = node.tables().table("_outbox").await?.watch(0);
        let mut written = String::new();
        for _ in 0..4 {
            written.extend(changes.next().await?.row.map(|it| it.to_string()));
        }
        Ok::<_, TableError>((dead, written))
    };
    let (dead, written) = world.on("b", read).unwrap().unwrap();
    assert!(
        matches!(&dead[..], [it] if it.as_str().contains("Late") && it.as_str().contains("deleted")),
        "{dead:?}"
    );
    assert!(written.contains("Personal") && !written.contains("secret"), "{written}");
}

#[test]
fn an_invalid_job_or_a_transaction_without_a_table_commits_nothing() {
    let mut world = counting(1, "counts");
    let run = async |node: Node| {
        let (table, job) =
            (node.tables().table("counts").await.unwrap(), node.jobs().job("counted", &1));
        let invalid = async |tx: Transaction| {
            tx.put(&table, &Json::parse(r#"{"id":1,"count":1}"#)?)?;
            tx.enqueue(job.clone().priority(10))
        };
        let alone = async |tx: Transaction| tx.enqueue(job.clone());
        [node.tables().transact(invalid).await, node.tables().transact(alone).await]
    };
    let errors = world.on("a", run).unwrap().map(|it| it.unwrap_err().to_string());
    assert!(errors[0].contains("priority") && errors[1].contains("no table"), "{errors:?}");
    wait(&mut world, secs(10));
    assert_eq!(assert_delivered(&mut world, "b", "counts"), 0);
}

#[test]
fn a_backup_of_a_table_and_the_jobs_has_the_jobs_that_wait_in_the_outbox() {
    let mut world = counting(1, "counts");
    let parts = async |node: Node| {
        node.jobs().queue("default").drain().await.unwrap();
        count(&node, "counts", false).await.unwrap();
        let mut parts = Vec::new();
        for only in ["tables/counts,jobs", "tables/counts"] {
            let (selection, mut contents) =
                (Selection::parse(Some(only), None).unwrap(), Contents::default());
            for page in selected_pages_of(&node, "tables", selection).await {
                read_backup_page(page, &Edit::default(), &mut contents).unwrap();
            }
            parts.push(Vec::from_iter(contents.0.into_keys().filter(|it| it != "jobs/history")));
        }
        parts
    };
    let parts = world.on("a", parts).unwrap();
    assert_eq!(parts, [vec!["tables/_outbox", "tables/counts"], vec!["tables/counts"]]);
}

/// Counts on the hosts `before`, takes a backup of the outbox, counts on the hosts `after`, and restores the backup.
/// No row is delivered meanwhile.
fn restore_outbox_between(world: &mut World, before: &[&str], after: &[&str]) {
    let record = |world: &mut World, record: Record| {
        world.on("a", async move |node| node.host().record_restore(record).await).unwrap().unwrap();
    };
    let count_on = |world: &mut World, hosts: &[&str]| {
        for host in hosts {
            world.on(host, async |node| count(&node, "counts", false).await).unwrap().unwrap();
        }
    };
    record(world, Record { id: "1".to_owned(), is_paused: true, ..Record::default() });
    count_on(world, before);
    let selection = Selection::parse(Some("tables/_outbox"), None).unwrap();
    let pages = world
        .on("a", async move |node| selected_pages_of(&node, "tables", selection).await)
        .unwrap();
    count_on(world, after);
    let restore = async move |node: Node| {
        let (_, part) = node.host().backup_parts().into_iter().find(|it| it.0 == "tables").unwrap();
        for page in pages {
            part.restore(node.host(), page).await.unwrap();
        }
    };
    world.on("a", restore).unwrap();
    record(world, Record::default());
    wait(world, secs(15));
}

#[test]
fn the_restored_rows_of_an_outbox_are_delivered_before_the_newer_ones() {
    let mut world = counting(1, "counts");
    restore_outbox_between(&mut world, &["a"], &["b", "a"]);
    assert_eq!(assert_delivered(&mut world, "b", "counts"), 3);
}

#[test]
fn a_restored_outbox_keeps_the_order_of_commits_whatever_the_clocks_of_their_writers() {
    let mut world = counting(1, "counts");
    world.skew("b", secs(5));
    restore_outbox_between(&mut world, &["b", "a", "b", "c"], &[]);
    assert_eq!(assert_delivered(&mut world, "b", "counts"), 4);
}
