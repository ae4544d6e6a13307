//! Events survive killed nodes, and a backup with its restore.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher as _, RandomState},
    sync::{Arc, Mutex},
    time::Duration,
};

use nix::sys::signal::Signal;
use purlin_api::eventstore::{Append, AppendRequest, EventInput};
use purlin_client::Client;
use serde_json::json;
use tokio::runtime::Runtime;

use super::{append_three, read, subscribe};
use crate::support::{Cluster, TIMEOUT, get_json, wait_until, wait_until_or};

/// The position and version of each acknowledged event, by its id.
type Acknowledged = Arc<Mutex<BTreeMap<String, (u64, Option<u64>)>>>;

#[test]
fn a_restore_brings_back_events_keys_and_subscriptions() {
    let (old, new) = (Cluster::start(1), Cluster::start(1));
    append_three(&old.sandbox);
    old.sandbox.expect_exit(0, "eventstore append c Named 7 --subject ada --scope people");
    assert_eq!(subscribe(&old.sandbox, "--tag red --name mailer --count 1"), json!([1]));
    let file = old.sandbox.path("backup");
    old.run_ok(1, &["backup", file.to_str().unwrap()]);
    new.run_ok(1, &["restore", file.to_str().unwrap()]);
    for export in ["eventstore export", "eventstore export --scope people"] {
        assert_eq!(new.sandbox.expect_exit(0, export), old.sandbox.expect_exit(0, export));
    }
    assert_eq!(subscribe(&new.sandbox, "--name mailer --count 1"), json!([3]));
    // The old cluster may have assigned any number of further positions.
    let position =
        new.sandbox.json("eventstore append a Sent --expect 2 --tag red")["position"].clone();
    assert!(position.as_u64() > Some(100_000_000), "{position}");
    assert_eq!(subscribe(&new.sandbox, "--name mailer --count 1"), json!([position]));
}

#[test]
fn the_key_of_a_refused_append_does_not_hide_restored_events() {
    let (old, new) = (Cluster::start(1), Cluster::start(1));
    let (append, file) = ("eventstore append a Named 7 --subject ada", old.sandbox.path("backup"));
    old.sandbox.expect_exit(0, append);
    old.sandbox.expect_exit(0, &format!("backup {}", file.display()));
    new.sandbox.expect_exit(1, &format!("{append} --expect 1"));
    new.sandbox.expect_exit(1, "eventstore append a Named 7 --subject zoe --expect 1");
    new.sandbox.expect_exit(0, &format!("restore {} --overwrite", file.display()));
    let export = |cluster: &Cluster| cluster.sandbox.expect_exit(0, "eventstore export");
    assert_eq!(export(&new), export(&old));
}

#[test]
fn the_events_of_a_stored_backup_are_restored() {
    let cluster = Cluster::start(1);
    let stored = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/stored/format-3");
    cluster.run_ok(1, &["restore", &format!("{stored}/backup.purlin"), "--skip-programs"]);
    let exported = cluster.sandbox.expect_exit(0, "eventstore export");
    let recorded = std::fs::read_to_string(format!("{stored}/reads.txt")).unwrap();
    assert!(recorded.contains(&format!("$ eventstore export\n{exported}\n$ ")), "{exported}");
}

#[test]
fn an_overwriting_restore_keeps_later_events_keys_and_deletions() {
    let (cluster, other) = (Cluster::start(1), Cluster::start(1));
    let (user, file) = (&cluster.sandbox, cluster.sandbox.path("backup"));
    user.expect_exit(0, "eventstore append a Named 1 --subject ada");
    user.expect_exit(0, "eventstore append gone Noted 2");
    let restore = format!("restore {} --overwrite", file.display());
    user.expect_exit(0, &format!("backup {}", file.display()));
    for change in ["forget ada", "append a Named 3 --subject ada", "delete gone"] {
        user.expect_exit(0, &format!("eventstore {change}"));
    }
    let before = user.expect_exit(0, "eventstore export");
    user.expect_exit(0, &restore);
    assert_eq!(user.expect_exit(0, "eventstore export"), before);

    other.sandbox.expect_exit(0, "eventstore append b Noted 4");
    assert!(other.sandbox.expect_exit(3, &restore).contains("other events than the backup"));
}

#[test]
fn a_named_consumer_leaves_a_paused_node() {
    let cluster = Cluster::start(3);
    let (user, second) = (&cluster.sandbox, cluster.url(2));
    user.expect_exit(0, "eventstore append a Opened");
    let mut consumer = user.spawn("eventstore subscribe --name mailer --count 2");
    user.wait_for_output("eventstore subscriptions --output json", "\"behind\":0");
    cluster.signal(1, Signal::SIGSTOP);
    user.wait_for_output(&format!("--node {second} eventstore append a Paid --id paid"), "");
    let ended = wait_until("the consumer ends", TIMEOUT, || consumer.0.try_wait().unwrap());
    cluster.signal(1, Signal::SIGCONT);
    assert!(ended.success());
}

/// `PURLIN_KILL_ROUNDS` sets the number of rounds. Each kills one, two or all nodes.
#[test]
fn killing_random_nodes_under_load_loses_no_acknowledged_event() {
    let rounds = std::env::var("PURLIN_KILL_ROUNDS").map_or(2, |it| it.parse::<u32>().unwrap());
    let mut cluster = Cluster::start(3);
    cluster.sandbox.expect_exit(0, "eventstore append first Opened");
    let (runtime, acknowledged) = (Runtime::new().unwrap(), Acknowledged::default());
    for writer in 0..6 {
        runtime.spawn(write(cluster.url(writer % 3 + 1), writer, Arc::clone(&acknowledged)));
    }
    let wait_for_appends = |cluster: &Cluster| {
        let wanted = acknowledged.lock().unwrap().len() + 50;
        let poll = || (acknowledged.lock().unwrap().len() >= wanted).then_some(());
        wait_until_or("appends are acknowledged", TIMEOUT, poll, || cluster.logs());
    };
    for round in 0..rounds {
        wait_for_appends(&cluster);
        let mask = RandomState::new().hash_one(round) % 7 + 1;
        let killed: Vec<u16> = (1..=3).filter(|node| mask >> (node - 1) & 1 == 1).collect();
        println!("round {round} kills {killed:?}");
        killed.iter().for_each(|&node| cluster.signal(node, Signal::SIGKILL));
        if killed.len() == 1 {
            wait_for_appends(&cluster);
        }
        killed.iter().for_each(|&node| cluster.start_node(node));
        for node in killed {
            let poll = || get_json(cluster.http_port + node - 1, "/v1/eventstore/default/streams");
            wait_until_or("the restarted node reads", TIMEOUT, poll, || cluster.logs());
        }
    }
    wait_for_appends(&cluster);
    drop(runtime);
    let acknowledged = acknowledged.lock().unwrap();
    println!("{} events were acknowledged", acknowledged.len());
    for node in 1..=3 {
        let [ids, positions, versions] = ["id", "position", "version"]
            .map(|field| read(&cluster.sandbox, &format!("--node {}", cluster.url(node)), field));
        let places = (0..).map(|at| (positions[at].as_u64().unwrap_or(0), versions[at].as_u64()));
        let ids = ids.as_array().unwrap();
        let stored: BTreeMap<_, _> =
            ids.iter().map(|it| it.as_str().unwrap()).zip(places).collect();
        assert_eq!(stored.len(), ids.len(), "n{node} has an event twice");
        for (id, place) in acknowledged.iter() {
            assert_eq!(stored.get(id.as_str()), Some(place), "{id} on n{node}");
        }
    }
}

/// Appends to one stream for ever. It repeats an append until it is acknowledged, and expects the
/// version that it has reached, so a lost event stops it.
async fn write(url: String, writer: u16, acknowledged: Acknowledged) {
    let client = Client::builder([url]).build().unwrap();
    for version in 0..u64::MAX {
        let id = format!("{writer}-{version}");
        let event = EventInput::new("Counted", "{}").stream(writer.to_string()).id(&id);
        let request = AppendRequest::new([event]).expect(version);
        let report = loop {
            match client.call(Append::new("default"), &request).await {
                Ok(report) => break report,
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        };
        acknowledged.lock().unwrap().insert(id, (report.last, report.version));
    }
}
