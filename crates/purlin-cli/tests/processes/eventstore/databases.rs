//! Imports from small databases with the tables of Commanded and Message DB.

use std::{fs, process::Stdio, sync::Arc};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use purlin::events::sqlx::{self, AssertSqlSafe, Connection as _, PgConnection};
use purlin_testkit::TestPostgres;
use serde_json::json;
use tokio::runtime::Runtime;

use super::{pluck, read, subscribe};
use crate::support::{Background, Cluster, TIMEOUT, collect, wait_until};

/// Events 1 and 4 are in `a`, and 3 is in the soft-deleted `b`. Event 2 was hard-deleted. The stream
/// `big` links events 4 and 1, in this order.
const COMMANDED: &str = r#"
    CREATE FUNCTION id(n int) RETURNS uuid LANGUAGE sql AS $$ SELECT lpad(n::text, 32, '0')::uuid $$;
    CREATE TABLE streams (stream_id int8, stream_uuid text, stream_version int8, deleted_at timestamptz);
    CREATE TABLE events (event_id uuid, event_type text, causation_id uuid, correlation_id uuid,
        data COLUMN_TYPE, metadata COLUMN_TYPE, created_at timestamptz DEFAULT '2020-01-01 01:00:00.5+01');
    CREATE TABLE stream_events (event_id uuid, stream_id int8, stream_version int8,
        original_stream_id int8, original_stream_version int8);
    CREATE TABLE subscriptions (subscription_id serial, stream_uuid text, subscription_name text, last_seen int8);
    CREATE TABLE snapshots (source_uuid text, source_type text);
    INSERT INTO streams VALUES (0, '$all', 4, NULL), (1, 'a', 2, NULL), (2, 'b', 1, now()), (3, 'big', 2, NULL);
    INSERT INTO events VALUES (id(1), 'Elixir.Opened', NULL, NULL, '{"n": 1.10}', '{"by": "ada"}'),
        (id(3), 'Elixir.Opened', id(1), id(9), '3', 'null'), (id(4), 'Closed', NULL, NULL, '4', NULL);
    INSERT INTO stream_events VALUES (id(1), 0, 1, 1, 1), (id(3), 0, 3, 2, 1), (id(4), 0, 4, 1, 2),
        (id(1), 1, 1, 1, 1), (id(3), 2, 1, 2, 1), (id(4), 1, 2, 1, 2), (id(4), 3, 1, 1, 2), (id(1), 3, 2, 1, 1);
    INSERT INTO subscriptions VALUES (1, '$all', 'Bank.Mailer', 1), (2, 'a', 'A', 1), (3, 'big', 'Big', 1),
        (4, 'later', 'Idle', NULL);
    INSERT INTO snapshots VALUES ('a', 'Account'), ('"Transfer"-"7"', 'Transfer')"#;

/// Position 2 was rolled back.
const MESSAGE_DB: &str = r#"
    CREATE SCHEMA message_store; SET search_path = message_store;
    CREATE TABLE messages (stream_name text, position int8, type text, data jsonb, metadata jsonb,
        global_position bigserial PRIMARY KEY, id uuid DEFAULT gen_random_uuid(),
        time timestamp DEFAULT '2020-01-01 00:00:00.5');
    INSERT INTO messages VALUES ('account-1', 0, 'Opened', '{"n": 1}');
    SELECT nextval('messages_global_position_seq');
    INSERT INTO messages VALUES ('account-1', 1, 'Paid', NULL,
        '{"causationMessageGlobalPosition": 1, "correlationStreamName": "order-7"}');
    INSERT INTO messages VALUES ('account:position-mail', 0, 'Recorded', '{"position": 1}')"#;

/// A database whose URL is in the file `url`, and a node.
struct Fixture {
    cluster: Cluster,
    server: TestPostgres,
    runtime: Runtime,
}

impl Fixture {
    fn start() -> Option<Self> {
        let runtime = TestPostgres::is_available().then(|| Runtime::new().unwrap())?;
        let (server, cluster) = (runtime.block_on(TestPostgres::start()), Cluster::start(1));
        fs::write(cluster.sandbox.path("url"), format!("{}\r\n", server.url())).unwrap();
        Some(Self { cluster, server, runtime })
    }

    /// Runs `script` in a new session.
    fn session(&self, script: &str) -> PgConnection {
        let mut session = self.runtime.block_on(PgConnection::connect(&self.server.url())).unwrap();
        self.run(&mut session, script);
        session
    }

    fn run(&self, session: &mut PgConnection, script: &str) {
        self.runtime.block_on(sqlx::raw_sql(AssertSqlSafe(script)).execute(session)).unwrap();
    }
}

#[test]
fn an_import_from_commanded_keeps_events_links_and_checkpoints() {
    let Some(fixture) = Fixture::start() else { return };
    let user = &fixture.cluster.sandbox;
    for kind in ["bytea", "jsonb"] {
        let tables = COMMANDED.replace("COLUMN_TYPE", kind);
        let mut session =
            fixture.session(&format!("CREATE SCHEMA {kind}; SET search_path = {kind}; {tables}"));
        let scope = format!("--scope {kind}");
        let import = format!(
            "eventstore import --commanded url --schema {kind} --type Elixir.Opened=Opened {scope}"
        );
        let report = user.json(&import);
        assert_eq!(
            pluck(&report["subscriptions"], "name"),
            json!(["bank.mailer", "a", "big", "idle"])
        );
        assert_eq!(pluck(&report["subscriptions"], "position"), json!([1, 1, 0, 0]));
        assert_eq!(report["process_managers"], json!({ "Transfer": 1 }));
        assert_eq!((&report["snapshots"], &report["soft_deleted_streams"]), (&json!(1), &json!(1)));
        let id = |n: u8| format!("00000000-0000-0000-0000-00000000000{n}");
        for (field, expected) in [
            ("position", json!([1, 3, 4])),
            ("version", json!([1, 1, 2])),
            ("id", json!([id(1), id(3), id(4)])),
            ("type", json!(["Opened", "Opened", "Closed"])),
            ("tags", json!([["link:big"], ["soft-deleted"], ["link:big"]])),
            ("causation", json!([null, id(1), null])),
            ("correlation", json!([null, id(9), null])),
            ("metadata", json!([{ "by": "ada" }, null, null])),
            ("at_ms", json!(vec![1_577_836_800_500_u64; 3])),
        ] {
            assert_eq!(read(user, &scope, field), expected, "{kind} {field}");
        }
        assert!(
            user.expect_exit(0, &format!("eventstore read {scope}")).contains(r#"{"n": 1.10}"#)
        );
        fixture
            .run(&mut session, "UPDATE subscriptions SET last_seen = 3 WHERE subscription_id = 1");
        assert_eq!(user.json(&import)["stored"], 0);
        assert_eq!(subscribe(user, &format!("--name bank.mailer --count 1 {scope}")), json!([4]));
    }
}

#[test]
fn an_import_from_message_db_waits_for_a_transaction_that_fills_a_gap() {
    let Some(fixture) = Fixture::start() else { return };
    let user = &fixture.cluster.sandbox;
    let insert =
        |stream: &str| format!("INSERT INTO message_store.messages VALUES ('{stream}', 0, 'T');");
    let mut other = fixture.session(MESSAGE_DB);
    let report = user.json("eventstore import --message-db url");
    assert_eq!(pluck(&report["subscriptions"], "name"), json!(["account-position-mail"]));
    assert_eq!(read(user, "", "version"), json!([1, 2, 1]));
    assert_eq!(read(user, "", "causation")[1], read(user, "", "id")[0]);
    assert_eq!(read(user, "", "correlation")[1], "order-7");
    assert_eq!(subscribe(user, "--name account-position-mail --count 1"), json!([3]));

    let mut slow = fixture.session(&format!("BEGIN; {}", insert("slow")));
    fixture.run(&mut other, &insert("fast"));
    let mut follow = user.purlin(&["eventstore", "import", "--message-db", "url", "--follow"]);
    let mut follow =
        Background(follow.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap());
    let notes = Arc::default();
    collect(follow.0.stderr.take().unwrap(), Arc::clone(&notes));
    let wait_for_note = |text: &str| {
        wait_until(text, TIMEOUT, || notes.lock().unwrap().concat().contains(text).then_some(()));
    };
    wait_for_note("may fill a gap after position 4");
    assert_eq!(read(user, "--after 4", "stream"), json!([]));
    fixture.run(&mut slow, "COMMIT");
    wait_for_note("following after position 6");
    fixture.run(&mut other, &insert("live"));
    user.wait_for_output("eventstore read", "live@1");
    fixture.run(&mut other, &insert("last"));
    kill(Pid::from_raw(follow.0.id().cast_signed()), Signal::SIGINT).unwrap();
    assert_eq!(follow.0.wait().unwrap().code(), Some(0), "{notes:?}");
    assert_eq!(read(user, "--after 4", "stream"), json!(["slow", "fast", "live", "last"]));
}

#[test]
fn a_refused_database_import_never_prints_the_password() {
    let Some(fixture) = Fixture::start() else { return };
    let (user, url) = (&fixture.cluster.sandbox, fixture.server.url());
    fixture.session(MESSAGE_DB);
    fs::write(user.path("wrong"), url.replace('@', "2@")).unwrap();
    fs::write(user.path("invalid"), url.replace('@', "@[")).unwrap();
    user.expect_exit(0, "eventstore append a T");
    for (code, source, expected) in [
        (1, "--message-db url", "not from this database"),
        (1, "--commanded url", "check --schema"),
        (1, "--message-db wrong", "authentication"),
        (1, "--message-db invalid", "URL"),
        (2, &format!("--message-db {url}"), "name of a file"),
    ] {
        let error = user.expect_exit(code, &format!("eventstore import {source}"));
        assert!(error.contains(expected) && !error.contains(TestPostgres::PASSWORD), "{error}");
    }
}
