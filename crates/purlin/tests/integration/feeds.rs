//! One conformance suite, which every feed passes on each of its back ends.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use purlin::{
    DevAuthority, Node,
    cells::{self, CellsCapability},
    coordination::client::{KeyFeed, KvError},
    events::{EventError, EventFeed, NewEvent, Query, Scope},
    feed::{Cursor, Feed, FeedError, Reader},
    shards,
    tables::{Definition, Json, Table, TableError, TableFeed},
    work::{JobFeed, Work},
};
use purlin_testkit::{TestCluster, eventually, in_time, own_address};

/// A store on one node. Each write adds the next number.
trait Subject {
    type Feed: Feed<Error: std::fmt::Debug>;
    fn feed(&self) -> Self::Feed;
    async fn write(&self, number: u64);
    fn number(&self, item: <Self::Feed as Feed>::Item) -> u64;
}

/// `near` and `far` are one empty store on two nodes. `other` has the same name in another cluster.
async fn conform<S: Subject>([near, far, other]: &[S; 3]) {
    write(near, 0..3).await;
    let cursor = a_snapshot_and_its_changes_have_every_write(near).await;
    let cursor = a_stored_cursor_resumes_on_another_node(near, far, &cursor).await;
    a_dropped_read_loses_nothing(near, far, &cursor).await;
    a_cursor_beyond_the_head_is_a_gap(near, &cursor).await;
    a_cursor_of_another_history_is_a_gap(other, &cursor).await;
}

async fn write(subject: &impl Subject, numbers: Range<u64>) {
    for number in numbers {
        subject.write(number).await;
    }
}

/// Returns the numbers of the next `count` changes, sorted, because shards have no common order.
async fn take<S: Subject>(subject: &S, reader: &mut Reader<S::Feed>, count: usize) -> Vec<u64> {
    let mut numbers = Vec::new();
    while numbers.len() < count {
        numbers.push(subject.number(in_time(reader.next()).await.unwrap()));
    }
    numbers.sort_unstable();
    numbers
}

async fn is_gap<F: Feed>(reader: &mut Reader<F>) -> bool {
    matches!(in_time(reader.next()).await, Err(FeedError::Gap(_)))
}

fn stored<F: Feed>(reader: &Reader<F>) -> Cursor {
    reader.cursor().unwrap().to_string().parse().unwrap()
}

async fn a_snapshot_and_its_changes_have_every_write<S: Subject>(subject: &S) -> Cursor {
    let (mut reader, mut seen) = (Reader::new(subject.feed()), BTreeSet::new());
    while let Some(items) = reader.snapshot().await.unwrap() {
        assert_eq!(reader.cursor(), None, "a cursor inside a snapshot would miss the rest");
        seen.extend(items.into_iter().map(|it| subject.number(it)));
    }
    write(subject, 3..5).await;
    while seen.len() < 5 {
        seen.extend(take(subject, &mut reader, 1).await);
    }
    assert_eq!(seen, BTreeSet::from_iter(0..5));
    stored(&reader)
}

async fn a_stored_cursor_resumes_on_another_node<S: Subject>(
    near: &S,
    far: &S,
    cursor: &Cursor,
) -> Cursor {
    write(near, 5..9).await;
    let mut first = Reader::after(near.feed(), cursor.clone());
    let mut numbers = take(near, &mut first, 1).await;
    let mut second = Reader::after(far.feed(), stored(&first));
    numbers.extend(take(far, &mut second, 3).await);
    numbers.sort_unstable();
    assert_eq!(numbers, [5, 6, 7, 8]);
    stored(&second)
}

async fn a_dropped_read_loses_nothing<S: Subject>(near: &S, far: &S, cursor: &Cursor) {
    let mut reader = Reader::after(far.feed(), cursor.clone());
    for number in 9..12 {
        let waited = tokio::time::timeout(Duration::from_millis(20), reader.next()).await;
        assert!(waited.is_err(), "nothing was written");
        near.write(number).await;
        assert_eq!(take(far, &mut reader, 1).await, [number]);
    }
}

async fn a_cursor_beyond_the_head_is_a_gap<S: Subject>(subject: &S, cursor: &Cursor) {
    let ahead = cursor.positions().iter().map(|(part, position)| (*part, position + 1_000));
    let mut reader = Reader::after(subject.feed(), Cursor::new(None, ahead));
    assert!(is_gap(&mut reader).await && is_gap(&mut reader).await, "the gap is repeated");
    reader.skip_gap().await.unwrap();
    subject.write(12).await;
    assert_eq!(take(subject, &mut reader, 1).await, [12]);
}

async fn a_cursor_of_another_history_is_a_gap<S: Subject>(other: &S, cursor: &Cursor) {
    // The other store then has the cursor's positions too.
    write(other, 0..15).await;
    let mut reader = Reader::after(other.feed(), cursor.clone());
    assert!(is_gap(&mut reader).await);
    let mut seen = BTreeSet::new();
    while let Some(items) = reader.snapshot().await.unwrap() {
        seen.extend(items.into_iter().map(|it| other.number(it)));
    }
    other.write(15).await;
    while seen.len() < 16 {
        seen.extend(take(other, &mut reader, 1).await);
    }
}

fn key(number: u64) -> String {
    format!("n/{number}")
}

fn number_of(key: &str) -> u64 {
    key["n/".len()..].parse().unwrap()
}

impl Subject for purlin::coordination::client::Kv {
    type Feed = KeyFeed;

    fn feed(&self) -> KeyFeed {
        self.feed("n/")
    }

    async fn write(&self, number: u64) {
        self.put("unwatched", "").await.unwrap();
        self.put(&key(number), "").await.unwrap();
    }

    fn number(&self, item: <KeyFeed as Feed>::Item) -> u64 {
        number_of(&item.key)
    }
}

impl Subject for shards::Store {
    type Feed = shards::StoreFeed;

    fn feed(&self) -> Self::Feed {
        self.feed("n/")
    }

    async fn write(&self, number: u64) {
        self.put(&key(number), "").await.unwrap();
    }

    fn number(&self, item: <Self::Feed as Feed>::Item) -> u64 {
        number_of(&item.key)
    }
}

impl Subject for cells::Store {
    type Feed = cells::StoreFeed;

    fn feed(&self) -> Self::Feed {
        self.feed()
    }

    async fn write(&self, number: u64) {
        eventually("the cell serves", async || self.put(&key(number), "").await.ok()).await;
    }

    fn number(&self, item: cells::Change) -> u64 {
        number_of(&item.key)
    }
}

impl Subject for Table<Json> {
    type Feed = TableFeed;

    fn feed(&self) -> TableFeed {
        self.feed()
    }

    async fn write(&self, number: u64) {
        self.put(&Json::parse(format!(r#"{{"id":{number}}}"#)).unwrap()).await.unwrap();
    }

    fn number(&self, item: <TableFeed as Feed>::Item) -> u64 {
        self.decode_change(&item).unwrap().key.as_str().parse().unwrap()
    }
}

impl Subject for Scope {
    type Feed = EventFeed;

    fn feed(&self) -> EventFeed {
        self.feed(Query::all().of_kinds(["Noted"]))
    }

    async fn write(&self, number: u64) {
        eventually("the scope is open", async || self.info().await.ok()).await;
        let events = vec![NewEvent::new("Noted", key(number)), NewEvent::new("Other", "")];
        self.append(events).await.unwrap();
    }

    fn number(&self, item: <EventFeed as Feed>::Item) -> u64 {
        number_of(str::from_utf8(item.data()).unwrap())
    }
}

impl Subject for Work {
    type Feed = JobFeed;

    fn feed(&self) -> JobFeed {
        self.feed()
    }

    async fn write(&self, number: u64) {
        self.job(&format!("n.{number}"), &()).enqueue().await.unwrap();
    }

    fn number(&self, item: <JobFeed as Feed>::Item) -> u64 {
        number_of(&item.kind)
    }
}

async fn tables(nodes: [&Node; 3]) -> [Table<Json>; 3] {
    let define =
        async |node: &Node| node.tables().create(&Definition::new("t", ["id"])).await.unwrap();
    [define(nodes[0]).await, define(nodes[1]).await, define(nodes[2]).await]
}

#[tokio::test]
async fn the_feeds_of_raft_groups_conform() {
    // The second node has no copy of the groups.
    let (cluster, other) = (TestCluster::builder().voters(1), TestCluster::builder().voters(1));
    let (cluster, other) = tokio::join!(cluster.start(2), other.start(1));
    let nodes = [&cluster.nodes[&1], &cluster.nodes[&2], &other.nodes[&1]];
    Box::pin(conform(&nodes.map(|it| it.kv().unwrap()))).await;
    Box::pin(conform(&tables(nodes).await)).await;
    Box::pin(conform(&nodes.map(|it| it.event_store().default_scope()))).await;
    Box::pin(conform(&nodes.map(|it| it.jobs().clone()))).await;
    let create = async |node: &Node| node.shards().create_with("s", 2, 1).await.unwrap();
    let near = create(nodes[0]).await;
    let far = eventually("the store opens", async || nodes[1].shards().open("s").await.ok()).await;
    Box::pin(conform(&[near, far, create(nodes[2]).await])).await;
    tokio::join!(cluster.stop(), other.stop());
}

#[tokio::test]
async fn a_released_watch_from_a_position_beyond_the_head_reports_a_gap() {
    let cluster = TestCluster::builder().voters(1).start(2).await;
    let first = &cluster.nodes[&1];
    first.shards().create_with("s", 1, 1).await.unwrap();
    // The second node has no copy of the groups.
    for node in cluster.nodes.values() {
        let mut keys = node.kv().unwrap().watch("", Some(1 << 50)).await.unwrap();
        assert!(matches!(in_time(keys.next()).await, Err(KvError::Compacted(_))));

        let store = eventually("it opens", async || node.shards().open("s").await.ok()).await;
        // The text of a cursor ends with the revision of its last shard.
        let own = store.watch("", None).await.unwrap().cursor().to_string();
        let own = own.trim_end_matches(|it: char| it.is_ascii_digit());
        let foreign = format!("{own}{}", 1_u64 << 60).parse().unwrap();
        let mut keys = store.watch("", Some(&foreign)).await.unwrap();
        assert!(matches!(in_time(keys.next()).await, Err(KvError::Compacted(_))));

        let [table, ..] = tables([node; 3]).await;
        assert!(matches!(in_time(table.watch(1 << 60).next()).await, Err(TableError::Gap(_))));

        let scope = node.event_store().default_scope();
        scope.write(0).await;
        let mut events = scope.follow(Query::all(), 1 << 50);
        assert!(matches!(in_time(events.next()).await, Err(EventError::HistoryChanged { .. })));
        scope.write(1).await;
        assert_eq!(scope.number(in_time(events.next()).await.unwrap()), 1);
    }
    cluster.stop().await;
}

#[tokio::test]
async fn the_feeds_of_embedded_stores_conform() {
    let start = async || TestCluster::builder().durable().start(1).await;
    let (cluster, other) = tokio::join!(start(), start());
    let nodes = [&cluster.nodes[&1], &cluster.nodes[&1], &other.nodes[&1]];
    Box::pin(conform(&tables(nodes).await)).await;
    Box::pin(conform(&nodes.map(|it| it.jobs().clone()))).await;
    tokio::join!(cluster.stop(), other.stop());
}

#[tokio::test]
async fn the_feeds_of_cells_conform() {
    let start = async || {
        let cell =
            TestCluster::builder().voters(1).set("cells.name", "eu").set("cells.gateways", "n1");
        let cell = cell.set("cells.voters", "eu--n1").configure(|_, node| {
            let (tls, gossip) =
                DevAuthority::new().unwrap().identity(&"eu--n1".parse().unwrap()).unwrap();
            let node = node.set("cells.bind", own_address().to_string());
            node.capability(CellsCapability::with_identity(tls, gossip))
        });
        let cell = cell.start(1).await;
        let place = async || cell.nodes[&1].cells().set_home("acme", "eu").await.ok();
        eventually("the tenant has a home", place).await;
        cell
    };
    let (cluster, other) = tokio::join!(start(), start());
    let nodes = [&cluster.nodes[&1], &cluster.nodes[&1], &other.nodes[&1]];
    Box::pin(conform(&nodes.map(|it| it.cells().tenant("acme")))).await;
    Box::pin(conform(&nodes.map(|it| it.cells().global()))).await;
    tokio::join!(cluster.stop(), other.stop());
}

#[cfg(feature = "postgres")]
mod postgres {
    use purlin_testkit::TestPostgres;

    use super::*;

    async fn start(url: String) -> TestCluster {
        let configure = move |_, node: purlin::NodeBuilder| {
            node.events_url(&url).postgres_url(&url).set("work.store", "postgres")
        };
        TestCluster::builder().durable().configure(configure).start(1).await
    }

    #[tokio::test]
    async fn the_feeds_of_postgres_conform() {
        if !TestPostgres::is_available() {
            return;
        }
        let mut server = TestPostgres::start().await;
        let other = server.create_database("other").await;
        let all = tokio::join!(start(server.url()), start(server.url()), start(other));
        let nodes = [&all.0.nodes[&1], &all.1.nodes[&1], &all.2.nodes[&1]];
        Box::pin(conform(&nodes.map(|it| it.event_store().default_scope()))).await;
        Box::pin(conform(&nodes.map(|it| it.jobs().clone()))).await;
        tokio::join!(all.0.stop(), all.1.stop(), all.2.stop());
        server.crash().await;
    }

    #[tokio::test]
    async fn jobs_continue_after_a_failover_to_a_standby_that_lacks_their_tables() {
        if !TestPostgres::is_available() {
            return;
        }
        let mut server = TestPostgres::start().await;
        server.copy_to_standby().await;
        let cluster = start(server.url()).await;
        let enqueue = async || cluster.nodes[&1].jobs().job("n.0", &()).enqueue().await.ok();
        let lost = eventually("a job", enqueue).await.id();
        server.fail_over().await;
        assert!(eventually("a job", enqueue).await.id() > lost + 1_000_000);
        cluster.stop().await;
        server.crash().await;
    }

    #[tokio::test]
    async fn a_failover_begins_a_new_history_and_repeats_no_position_or_job_id() {
        if !TestPostgres::is_available() {
            return;
        }
        let mut server = TestPostgres::start().await;
        let cluster = start(server.url()).await;
        let (scope, jobs) =
            (cluster.nodes[&1].event_store().default_scope(), cluster.nodes[&1].jobs());
        let write = async |number| {
            let append = async || scope.append(NewEvent::new("Noted", key(number))).await.ok();
            let enqueue = async || jobs.job(&format!("n.{number}"), &()).enqueue().await.ok();
            (eventually("an append", append).await.last, eventually("a job", enqueue).await.id())
        };
        write(0).await;
        server.copy_to_standby().await;
        let (lost_position, lost_id) = write(1).await;
        let late = cluster.nodes[&1].event_store().scope("late").unwrap();
        late.write(0).await;
        let cursors =
            (Subject::feed(&scope).head().await.unwrap(), jobs.feed().head().await.unwrap());
        server.fail_over().await;
        // The new history is longer than the old one before any reader returns.
        for number in 2..6 {
            let (position, id) = write(number).await;
            assert!(
                position > lost_position + 1_000_000 && id > lost_id + 1_000_000,
                "{position} {id}"
            );
        }
        assert!(is_gap(&mut Reader::after(Subject::feed(&scope), cursors.0)).await);
        assert!(is_gap(&mut Reader::after(jobs.feed(), cursors.1.clone())).await);
        assert!(
            is_gap(&mut Reader::after(jobs.feed(), Cursor::at(None, cursors.1.position()))).await
        );
        let mut released = scope.follow(Query::all(), lost_position);
        assert!(matches!(released.next().await, Err(EventError::HistoryChanged { .. })));
        assert_eq!(scope.number(released.next().await.unwrap()), 2);
        let appended = late.append(NewEvent::new("Noted", "")).await.unwrap();
        assert!(
            appended.last > 1_000_000,
            "a scope that the standby lacks begins again above its lost events"
        );
        cluster.stop().await;
        server.crash().await;
    }
}
