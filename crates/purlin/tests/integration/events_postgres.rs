//! Tests the event store and read models in PostgreSQL. The cases of a test share its server.

use std::{env, time::Duration};

use futures_util::{FutureExt as _, future::join_all};
use purlin::{DevAuthority, Node};
use purlin_events::{
    Conflict, Event, EventError, Expected, HandlerError, NewEvent, Projection, Query, Scope,
    StoreError, Subscription, Tx, conformance,
    sqlx::{self, Executor as _, PgConnection, PgPool, Row as _},
};
use purlin_testkit::{TIMEOUT, TestPostgres, eventually, until_async};
use tempfile::TempDir;

/// Sets how many seconds a commit is held after the later appends.
const HOLD: &str = "PURLIN_HOLD_SECONDS";

#[tokio::test]
async fn the_postgres_back_end_conforms_with_and_without_a_pooler() {
    if !TestPostgres::is_available() {
        return;
    }
    let mut server = TestPostgres::start().await;
    let pooler = server.pooler(4).await;
    let urls = [Some(server.url()), pooler.as_ref().map(|(_, url)| url.clone())];
    join_all(urls.into_iter().flatten().zip(["direct", "pooled"]).map(async |(url, scope)| {
        let (node, _dir) = start(Some(&url)).await;
        Box::pin(conformance::run(&node.event_store().scope(scope).unwrap())).await;
        node.shutdown().await;
    }))
    .await;
    a_local_node_reads_the_same_events(&server.url()).await;
    Box::pin(tables_of_format_1_open(&server.create_database("stored").await)).await;
    server.crash().await;
}

/// No command can reach such a node to accept the loss.
#[tokio::test]
async fn a_node_without_an_http_server_continues_in_an_empty_database_with_higher_positions() {
    if !TestPostgres::is_available() {
        return;
    }
    let mut server = TestPostgres::start().await;
    let (node, _dir) = start(Some(&server.url())).await;
    let (scope, pool) =
        (node.event_store().default_scope(), PgPool::connect_lazy(&server.url()).unwrap());
    scope.append(note(1)).await.unwrap();
    pool.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public").await.unwrap();
    assert!(scope.append(note(2)).await.unwrap().last > 1_000_000);
    node.shutdown().await;
    server.crash().await;
}

#[tokio::test]
async fn events_and_read_models_commit_with_the_rows_of_the_database() {
    if !TestPostgres::is_available() {
        return;
    }
    let mut server = TestPostgres::start().await;
    let ((node, _dir), (other, _other_dir)) =
        (start(Some(&server.url())).await, start(Some(&server.url())).await);
    let (store, pool) = (node.event_store(), &PgPool::connect_lazy(&server.url()).unwrap());
    assert_eq!(store.scopes().await.unwrap(), [""; 0]);
    assert_eq!(
        numbers(pool, "SELECT count(*) FROM pg_tables WHERE tablename ~ 'purlin'").await,
        [0]
    );

    let scope = |name| store.scope(name).unwrap();
    let both = |name| [scope(name), other.event_store().scope(name).unwrap()];
    join_all([
        append_in_commits_and_rolls_back_with_the_callers_rows(scope("rows"), pool).boxed_local(),
        append_in_refuses_a_transaction_that_cannot_keep_its_promise(
            scope("refused"),
            pool,
            &server,
        )
        .boxed_local(),
        a_held_commit_reaches_every_projection_in_order(both("held"), pool).boxed_local(),
        a_read_names_the_transaction_that_blocks_it(scope("blocked"), pool).boxed_local(),
        racing_conditions_admit_one_append(both("race")).boxed_local(),
        a_follower_misses_no_concurrent_append(both("follow")).boxed_local(),
        a_rebuild_replaces_the_schema(store.default_scope(), pool).boxed_local(),
        a_read_model_of_another_history_is_rebuilt(pool).boxed_local(),
        a_setup_cannot_harm_objects_outside_its_schema(scope("apart"), &server).boxed_local(),
        a_foreign_schema_is_refused(scope("foreign"), pool).boxed_local(),
        a_read_model_recovers_lost_commits(scope("lost"), pool).boxed_local(),
        a_replayed_dead_letter_is_applied_once(scope("parked"), pool).boxed_local(),
        replicated_events_reach_a_read_model_but_refuse_append_in(pool).boxed_local(),
    ])
    .await;
    Box::pin(sequences_that_are_behind_their_tables_are_raised(scope("copied"), pool)).await;
    Box::pin(a_connection_lost_in_the_commit_gives_an_unknown_outcome(scope("cut"), pool)).await;
    Box::pin(a_server_restart_loses_nothing(scope("restart"), pool, &mut server)).await;
    Box::pin(a_follower_reports_lost_commits(scope("failover"), &mut server)).await;
    tokio::join!(node.shutdown(), other.shutdown());
    server.crash().await;
}

async fn append_in_commits_and_rolls_back_with_the_callers_rows(scope: Scope, pool: &PgPool) {
    // These are the documented grants.
    const SETUP: &str = "
        CREATE ROLE app; CREATE TABLE orders (number bigint); GRANT INSERT ON orders TO app;
        GRANT SELECT ON purlin_formats, purlin_event_scopes TO app;
        GRANT SELECT, INSERT ON purlin_events TO app;
        GRANT SELECT, INSERT, UPDATE ON purlin_event_streams TO app;
        GRANT USAGE ON SEQUENCE purlin_scope_rows TO app";
    scope.info().await.unwrap();
    pool.execute(SETUP).await.unwrap();
    for number in [1, 2] {
        let mut tx = pool.begin().await.unwrap();
        tx.execute("SET LOCAL ROLE app; SET LOCAL search_path = ''").await.unwrap();
        scope.append_to("order", Expected::None, note(number)).append_in(&mut tx).await.unwrap();
        let again = scope.append_to("order", Expected::None, note(9)).append_in(&mut tx).await;
        assert!(matches!(again, Err(EventError::Conflict(Conflict::Version { actual: 1, .. }))));
        let insert = sqlx::query("INSERT INTO public.orders VALUES ($1)").bind(number);
        tx.execute(insert).await.unwrap();
        if number == 1 { tx.rollback().await } else { tx.commit().await }.unwrap();
    }
    assert_eq!(stored(&scope, Query::all()).await, [2]);
    assert_eq!(numbers(pool, "SELECT number FROM orders").await, [2]);
    let events = "SELECT data::bigint FROM purlin_events WHERE scope = 'rows' AND version = 1";
    assert_eq!(numbers(pool, events).await, [2]);
}

async fn append_in_refuses_a_transaction_that_cannot_keep_its_promise(
    scope: Scope,
    pool: &PgPool,
    server: &TestPostgres,
) {
    let refuses = async |tx: &mut PgConnection, reason: &str| {
        let appended = scope.append(note(1)).unless(Query::tag("a"), 0).append_in(tx).await;
        assert!(
            matches!(&appended, Err(EventError::Invalid(it)) if it.contains(reason)),
            "{appended:?}"
        );
    };
    refuses(&mut pool.acquire().await.unwrap(), "needs an open transaction").await;
    let elsewhere = PgPool::connect_lazy(&server.create_database("elsewhere").await).unwrap();
    refuses(&mut elsewhere.begin().await.unwrap(), "not in the database").await;
    let mut tx = pool.begin_with("BEGIN ISOLATION LEVEL REPEATABLE READ").await.unwrap();
    refuses(&mut tx, "use READ COMMITTED").await;
    scope.append(note(2)).append_in(&mut tx).await.unwrap();
    tx.commit().await.unwrap();
    assert_eq!(stored(&scope, Query::all()).await, [2]);

    let mut tx = pool.begin().await.unwrap();
    let tagged = || (0..30).fold(note(3), |event, tag| event.tag(tag.to_string()));
    for _ in 0..30 {
        scope.append(tagged()).append_in(&mut tx).await.unwrap();
    }
    let appended = scope.append(tagged()).append_in(&mut tx).await;
    assert!(appended.unwrap_err().to_string().contains("exceed limit 1000 locks"));
}

async fn a_held_commit_reaches_every_projection_in_order(
    [scope, other]: [Scope; 2],
    pool: &PgPool,
) {
    let rows = "SELECT number FROM held_log.notes ORDER BY arrival";
    let list = async || other.read_model::<List>().get::<Vec<i64>>("all").await.unwrap().unwrap();
    scope.append(note(1)).await.unwrap();
    let mut tx = pool.begin().await.unwrap();
    scope.append(note(2)).append_in(&mut tx).await.unwrap();
    other.project(List).await.unwrap();
    other.project_into(pool.clone(), Log::<1>).await.unwrap();
    scope.append_to("later", 0, note(3)).await.unwrap();
    let last = other.append_to("later", 1, note(4)).await.unwrap().last;
    assert_eq!(stored(&other, Query::stream("later")).await, [3, 4]);
    assert!(other.seen_by::<List>(1, TIMEOUT).await && other.seen_by::<Log<1>>(1, TIMEOUT).await);
    tokio::time::sleep(Duration::from_secs(env::var(HOLD).map_or(0, |it| it.parse().unwrap())))
        .await;
    assert_eq!(other.info().await.unwrap().head, 1);
    // A reader of one stream has received this position, so it can resume there.
    assert_eq!(other.follow(Query::all(), last).check().await, Ok(()));
    assert_eq!((list().await, numbers(pool, rows).await), (vec![1], vec![1]));

    tx.commit().await.unwrap();
    assert!(
        other.seen_by::<List>(last, TIMEOUT).await && other.seen_by::<Log<1>>(last, TIMEOUT).await
    );
    assert_eq!((list().await, numbers(pool, rows).await), (vec![1, 2, 3, 4], vec![1, 2, 3, 4]));
}

async fn a_read_names_the_transaction_that_blocks_it(scope: Scope, pool: &PgPool) {
    let mut tx = pool.begin().await.unwrap();
    let pid: i32 = tx.fetch_one("SELECT pg_backend_pid()").await.unwrap().get(0);
    scope.append(note(1)).append_in(&mut tx).await.unwrap();
    scope.append(note(2)).await.unwrap();
    let error = scope.read(Query::all()).await.unwrap_err();
    assert!(matches!(error, EventError::Store(StoreError::Unavailable(_))), "{error}");
    assert!(error.to_string().contains(&format!("process {pid} ")), "{error}");
    tx.rollback().await.unwrap();
    assert_eq!(stored(&scope, Query::all()).await, [2]);
}

async fn racing_conditions_admit_one_append(scopes: [Scope; 2]) {
    let conditions: [fn(&str) -> Query; 6] = [
        |key| Query::stream(key),
        |key| Query::tag(key),
        |key| Query::all().of_kinds([key]),
        |key| Query::all().with_causation(key),
        |key| Query::all().in_streams(key),
        |key| (0..60).fold(Query::tag(key), |query, at| query.or(Query::tag(at.to_string()))),
    ];
    for (round, condition) in conditions.into_iter().enumerate() {
        let key = &format!("key{round}");
        let appends = scopes.iter().cycle().take(6).enumerate().map(|(at, scope)| {
            // A common stream would make the writers wait without the lock of the condition.
            let stream = if round == 0 { key.clone() } else { format!("{key}-{at}") };
            let event = NewEvent::new(key, "0").tag(key).stream(stream).causation(key);
            scope.append(event).unless(condition(key), 0).into_future()
        });
        let errors: Vec<_> = join_all(appends).await.into_iter().filter_map(Result::err).collect();
        assert!(errors.iter().all(|it| matches!(it, EventError::Conflict(_))), "{errors:?}");
        assert_eq!(errors.len(), 5, "{}", condition(key));
    }
}

async fn a_follower_misses_no_concurrent_append(scopes: [Scope; 2]) {
    let write = async |(writer, scope): (i64, &Scope)| {
        for number in (0..10).map(|at| 20 * writer + 2 * at) {
            scope.append(vec![note(number), note(number + 1)]).await.unwrap();
        }
    };
    let follow = async {
        let mut follow = scopes[0].follow(Query::all(), 0);
        for position in 1..=120 {
            assert_eq!(follow.next().await.unwrap().position(), position);
        }
    };
    tokio::join!(join_all((0..6).zip(scopes.iter().cycle()).map(write)), follow);
}

async fn a_rebuild_replaces_the_schema(scope: Scope, pool: &PgPool) {
    let rows = "SELECT number FROM log.notes ORDER BY arrival";
    let schemas =
        "SELECT generation FROM pg_namespace LEFT JOIN purlin_projections ON schema = nspname
        WHERE nspname ~ '^log' ORDER BY 1";
    let reach = async |sql, expected: &[i64]| {
        until_async(sql, async || try_numbers(pool, sql).await.is_ok_and(|it| it == expected))
            .await;
    };
    scope.append(vec![note(1), note(2)]).await.unwrap();
    let first = scope.project_into(pool.clone(), Log::<1>).await.unwrap();
    reach(rows, &[1, 2]).await;

    // The swap must not drop the user's view.
    pool.execute("CREATE VIEW report AS SELECT * FROM log.notes").await.unwrap();
    scope.rebuild("log").await.unwrap();
    reach("SELECT number FROM \"log@2\".notes ORDER BY arrival", &[1, 2]).await;
    // A new version abandons the second generation.
    scope.project_into(pool.clone(), Log::<2>).await.unwrap();
    reach(schemas, &[1, 3]).await;
    first.stop().await;
    assert_eq!(numbers(pool, "SELECT number FROM report ORDER BY arrival").await, [1, 2]);

    until_async("the status names the view", async || {
        let mut lanes = scope.subscriptions().await.unwrap().into_iter().flat_map(|it| it.lanes);
        lanes.any(|lane| lane.error.is_some_and(|it| it.contains("cannot replace the live")))
    })
    .await;

    pool.execute("DROP VIEW report").await.unwrap();
    scope.append(note(3)).await.unwrap();
    reach(schemas, &[3]).await;
    reach(rows, &[2, 4, 6]).await;
}

async fn a_read_model_of_another_history_is_rebuilt(pool: &PgPool) {
    let rows = "SELECT number FROM history_log.notes ORDER BY arrival";
    for history in [&[1, 2, 3][..], &[4, 5]] {
        let (node, _dir) = start(None).await;
        let scope = node.event_store().scope("history").unwrap();
        until_async("the scope opens", async || scope.info().await.is_ok()).await;
        scope.append(history.iter().copied().map(note).collect::<Vec<_>>()).await.unwrap();
        scope.project_into(pool.clone(), Log::<1>).await.unwrap();
        assert!(scope.seen_by::<Log<1>>(history.len() as u64, TIMEOUT).await);
        assert_eq!(numbers(pool, rows).await, history);
        node.shutdown().await;
    }
}

async fn a_setup_cannot_harm_objects_outside_its_schema(scope: Scope, server: &TestPostgres) {
    let url = server.create_database("apart").await;
    let pool = PgPool::connect_lazy(&url).unwrap();
    pool.execute("CREATE TABLE notes AS SELECT 7::bigint AS number").await.unwrap();
    scope.project_into(pool.clone(), Log::<1>).await.unwrap().stop().await;
    assert_eq!(numbers(&pool, "SELECT number FROM public.notes").await, [7]);

    let first = PgPool::connect_lazy(&format!("{url}?options=-csearch_path%3Dapart_log,public"));
    let error = scope.project_into(first.unwrap(), Log::<1>).await.unwrap_err();
    assert!(error.to_string().contains("first in the search_path"), "{error}");
}

async fn sequences_that_are_behind_their_tables_are_raised(scope: Scope, pool: &PgPool) {
    const RESTART: &str = "
        ALTER SEQUENCE purlin_scope_copied RESTART;
        ALTER TABLE purlin_event_records ALTER version RESTART";
    let consumer = scope.subscribe(Subscription::new("copy", Query::all()).batch(1)).await.unwrap();
    let mut tx = pool.begin().await.unwrap();
    scope.append(note(0)).append_in(&mut tx).await.unwrap();
    tx.rollback().await.unwrap();
    scope.append(vec![note(1), note(2)]).await.unwrap();
    let batch = consumer.next().await.unwrap();
    let token = batch.token();
    batch.ack().await.unwrap();

    pool.execute(RESTART).await.unwrap();
    assert!(consumer.next().await.unwrap().token() > token);
    pool.execute(RESTART).await.unwrap();
    scope.append(note(3)).await.unwrap();
    pool.execute(RESTART).await.unwrap();
    let mut tx = pool.begin().await.unwrap();
    scope.append(note(4)).append_in(&mut tx).await.unwrap();
    tx.commit().await.unwrap();
    assert_eq!(stored(&scope, Query::all()).await, [1, 2, 3, 4]);
}

async fn a_foreign_schema_is_refused(scope: Scope, pool: &PgPool) {
    pool.execute("CREATE SCHEMA foreign_log").await.unwrap();
    let error = scope.project_into(pool.clone(), Log::<1>).await.unwrap_err();
    assert!(matches!(&error, EventError::Invalid(it) if it.contains("did not create")), "{error}");
}

async fn a_read_model_recovers_lost_commits(scope: Scope, pool: &PgPool) {
    let losses = [
        "SELECT",
        "DELETE FROM lost_log.notes; UPDATE purlin_projection_lanes SET position = 0 WHERE scope = 'lost'",
        "DROP SCHEMA lost_log CASCADE",
    ];
    scope.project_into(pool.clone(), Log::<1>).await.unwrap();
    for (number, loss) in (1..).zip(losses) {
        pool.execute(loss).await.unwrap();
        let last = scope.append(note(number)).await.unwrap().last;
        assert!(scope.seen_by::<Log<1>>(last, TIMEOUT).await);
        let rows = numbers(pool, "SELECT number FROM lost_log.notes ORDER BY arrival").await;
        assert_eq!(rows, Vec::from_iter(1..=number), "{loss}");
    }
}

async fn a_replayed_dead_letter_is_applied_once(scope: Scope, pool: &PgPool) {
    let rows = "SELECT number FROM parked_log.notes ORDER BY arrival";
    scope.project_into(pool.clone(), Log::<1>).await.unwrap();
    pool.execute("ALTER TABLE parked_log.notes ADD CONSTRAINT odd CHECK (number <> 2)")
        .await
        .unwrap();
    let last = scope.append(vec![note(1), note(2), note(3)]).await.unwrap().last;
    let consumer = scope.consumer("log").await.unwrap();
    until_async("the failing event is parked", async || consumer.park().await.unwrap() == 1).await;
    assert!(scope.seen_by::<Log<1>>(last, TIMEOUT).await);
    pool.execute("ALTER TABLE parked_log.notes DROP CONSTRAINT odd").await.unwrap();
    consumer.replay(None).await.unwrap();
    let last = scope.append(note(4)).await.unwrap().last;
    assert!(scope.seen_by::<Log<1>>(last, TIMEOUT).await);
    assert_eq!(numbers(pool, rows).await, [1, 3, 2, 4]);

    // After a loss of commits, the parked event is delivered in its order.
    const LOSE: &str = "
        ALTER TABLE parked_log.notes DROP CONSTRAINT odd; DELETE FROM parked_log.notes;
        UPDATE purlin_projection_lanes SET position = 0, replayed = 0 WHERE scope = 'parked'";
    pool.execute("ALTER TABLE parked_log.notes ADD CONSTRAINT odd CHECK (number <> 5)")
        .await
        .unwrap();
    scope.append(note(5)).await.unwrap();
    until_async("the failing event is parked", async || consumer.park().await.unwrap() == 1).await;
    pool.execute(LOSE).await.unwrap();
    let last = scope.append(note(6)).await.unwrap().last;
    assert!(scope.seen_by::<Log<1>>(last, TIMEOUT).await);
    assert_eq!(numbers(pool, rows).await, [1, 2, 3, 4, 5, 6]);
    assert_eq!(consumer.replay(None).await, Ok(0));
}

async fn replicated_events_reach_a_read_model_but_refuse_append_in(pool: &PgPool) {
    let (node, _dir) = start(None).await;
    let scope = node.event_store().scope("raft").unwrap();
    let last = scope.append(note(1)).await.unwrap().last;
    let refused = scope.append(note(2)).append_in(&mut pool.begin().await.unwrap()).await;
    assert!(matches!(refused, Err(EventError::Invalid(_))), "{refused:?}");
    scope.project_into(pool.clone(), Log::<1>).await.unwrap();
    assert!(scope.seen_by::<Log<1>>(last, TIMEOUT).await);
    assert_eq!(numbers(pool, "SELECT number FROM raft_log.notes").await, [1]);
    node.shutdown().await;
}

async fn a_connection_lost_in_the_commit_gives_an_unknown_outcome(scope: Scope, pool: &PgPool) {
    const SETUP: &str = "
        CREATE FUNCTION disconnect() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(1); RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER disconnect AFTER INSERT ON purlin_events INITIALLY DEFERRED
            FOR EACH ROW WHEN (NEW.scope = 'cut') EXECUTE FUNCTION disconnect()";
    pool.execute(SETUP).await.unwrap();
    let error = scope.append(note(1)).await.unwrap_err();
    assert!(matches!(error, EventError::Store(StoreError::Unknown(_))), "{error}");
}

async fn a_server_restart_loses_nothing(scope: Scope, pool: &PgPool, server: &mut TestPostgres) {
    scope.project_into(pool.clone(), Log::<1>).await.unwrap();
    scope.append_to("s", 0, note(1)).await.unwrap();
    let mut tx = pool.begin().await.unwrap();
    scope.append(note(9)).append_in(&mut tx).await.unwrap();
    scope.append_to("s", 1, note(2)).await.unwrap();
    server.crash().await;
    let error = scope.append(note(9)).await.unwrap_err();
    assert!(matches!(error, EventError::Store(StoreError::Unavailable(_))), "{error}");
    drop(tx);
    server.restart().await;
    let last =
        eventually("an append succeeds", async || scope.append_to("s", 2, note(3)).await.ok());
    assert!(scope.seen_by::<Log<1>>(last.await.last, TIMEOUT).await);
    assert_eq!(stored(&scope, Query::all()).await, [1, 2, 3]);
    assert_eq!(
        numbers(pool, "SELECT number FROM restart_log.notes ORDER BY arrival").await,
        [1, 2, 3]
    );
}

async fn a_follower_reports_lost_commits(scope: Scope, server: &mut TestPostgres) {
    const LOSE: &str = "
        DELETE FROM purlin_events WHERE scope = 'failover' AND position > 1;
        SELECT setval('purlin_scope_failover', 1)";
    const REPLACE: &str =
        "UPDATE purlin_events SET id = 'other' WHERE scope = 'failover' AND position = 2";
    let pool = PgPool::connect_lazy(&server.url()).unwrap();
    let mut follow = scope.follow(Query::all(), 0);
    let mut next = async || {
        let answered = async {
            loop {
                match follow.next().await {
                    Err(EventError::Store(_)) => {
                        tokio::time::sleep(Duration::from_millis(20)).await
                    }
                    next => break next.map(|event| number_of(&event)),
                }
            }
        };
        tokio::time::timeout(TIMEOUT, answered).await.unwrap()
    };
    let append = async |number| {
        eventually("an append succeeds", async || scope.append(note(number)).await.ok()).await;
    };
    scope.append(vec![note(1), note(2)]).await.unwrap();
    assert_eq!((next().await, next().await), (Ok(1), Ok(2)));

    pool.execute(LOSE).await.unwrap();
    assert!(matches!(next().await, Err(EventError::HistoryChanged { position: 2, .. })));
    append(3).await;
    assert_eq!(next().await, Ok(3));

    // The new history is already as long as the old one when the server answers again.
    pool.execute(REPLACE).await.unwrap();
    server.restart().await;
    assert!(matches!(next().await, Err(EventError::HistoryChanged { position: 2, .. })));
    append(4).await;
    assert_eq!(next().await, Ok(4));

    server.restart().await;
    append(5).await;
    assert_eq!(next().await, Ok(5), "a restart without a loss is no error");
}

/// Lists the numbers in one row of Purlin's storage.
struct List;

impl Projection for List {
    const NAME: &str = "list";
    const TYPES: &[&str] = &["Noted"];
    type Tx = Tx;

    async fn apply(&self, tx: &mut Tx, event: &Event) -> Result<(), HandlerError> {
        let mut all: Vec<i64> = tx.get("all").await?.unwrap_or_default();
        all.push(number_of(event));
        Ok(tx.put("all", &all)?)
    }
}

/// Inserts each number, multiplied by the version, into a table.
struct Log<const VERSION: u32>;

impl<const VERSION: u32> Projection for Log<VERSION> {
    const NAME: &'static str = "log";
    const TYPES: &'static [&'static str] = &["Noted"];
    const VERSION: u32 = VERSION;
    type Tx = PgConnection;

    fn options(subscription: Subscription) -> Subscription {
        subscription.ack_within(Duration::from_secs(3))
    }

    async fn setup(&self, tx: &mut PgConnection) -> Result<(), HandlerError> {
        // A swap must drop each kind of object.
        const SETUP: &str = "
            DROP TABLE IF EXISTS notes;
            CREATE DOMAIN amount AS bigint;
            CREATE FUNCTION zero() RETURNS amount LANGUAGE sql AS 'SELECT 0';
            CREATE TABLE notes (arrival serial PRIMARY KEY, number bigint, unused amount DEFAULT zero());
            CREATE VIEW total AS SELECT sum(number) FROM notes;
            CREATE MATERIALIZED VIEW earlier AS TABLE total;
            CREATE FUNCTION listed() RETURNS SETOF notes LANGUAGE sql AS 'TABLE notes'";
        Ok(tx.execute(SETUP).await.map(drop)?)
    }

    async fn apply(&self, tx: &mut PgConnection, event: &Event) -> Result<(), HandlerError> {
        // The result has a type of this generation, so a statement that another one has prepared fails.
        let insert = sqlx::query("INSERT INTO notes (number) VALUES ($1) RETURNING unused");
        Ok(tx.execute(insert.bind(number_of(event) * i64::from(VERSION))).await.map(drop)?)
    }
}

async fn a_local_node_reads_the_same_events(url: &str) {
    let start = || purlin::LocalNode::builder().name("local").events_url(url).start();
    let (one, other) = (start().await.unwrap(), start().await.unwrap());
    one.event_store().scope("local").unwrap().append(note(7)).await.unwrap();
    assert_eq!(stored(&other.event_store().scope("local").unwrap(), Query::all()).await, [7]);
    one.shutdown(Duration::from_secs(5)).await;
    other.shutdown(Duration::from_secs(5)).await;
}

async fn tables_of_format_1_open(url: &str) {
    let pool = PgPool::connect_lazy(url).unwrap();
    pool.execute(include_str!("../stored/events-postgres-1.sql")).await.unwrap();
    let (node, _dir) = start(Some(url)).await;
    let scope = node.event_store().default_scope();
    // The third event has a subject, and the stream of the fourth was deleted.
    assert_eq!(stored(&scope, Query::all()).await, [1, 2, 3]);
    assert_eq!(stored(&scope, Query::tag("red")).await, [1, 2]);
    let batch = scope.consumer("mailer").await.unwrap().next().await.unwrap();
    assert_eq!(number_of(&batch.events()[0]), 2);
    assert_eq!(scope.append_to("a", 2, note(5)).await.unwrap().last, 5);
    assert!(scope.stream("gone").await.unwrap().unwrap().is_deleted);
    node.shutdown().await;
}

/// Starts a node with its events at `url`, or else in Raft.
async fn start(url: Option<&str>) -> (Node, TempDir) {
    let (dir, authority) = (tempfile::tempdir().unwrap(), DevAuthority::new().unwrap());
    let node = Node::builder().name("n1").dev(&authority).data_dir(dir.path());
    let node = match url {
        Some(url) => node.events_url(url),
        None => node.raft_voters(["n1"]),
    };
    (Box::pin(node.start()).await.unwrap(), dir)
}

fn note(number: i64) -> NewEvent {
    NewEvent::new("Noted", number.to_string())
}

fn number_of(event: &Event) -> i64 {
    str::from_utf8(event.data()).unwrap().parse().unwrap()
}

async fn stored(scope: &Scope, query: Query) -> Vec<i64> {
    scope.read(query).await.unwrap().events.iter().map(number_of).collect()
}

async fn numbers(pool: &PgPool, sql: &'static str) -> Vec<i64> {
    try_numbers(pool, sql).await.unwrap()
}

async fn try_numbers(pool: &PgPool, sql: &'static str) -> sqlx::Result<Vec<i64>> {
    pool.fetch_all(sql).await?.iter().map(|row| row.try_get(0)).collect()
}
