//! Tests the conditions under which a node serves a backup, and what it refuses during a restore.

use std::time::Duration;

use bytes::Bytes;
use purlin::{
    Node,
    host::{
        restoring::{Disk, Record},
        selection::Selection,
    },
    net::{ChannelId, FaultRule, fault::Lane},
    replica::{Flag, Reason},
};
use purlin_server::{HttpConfig, Token, backup::Backup};
use purlin_testkit::TestCluster;
use reqwest::Method;
use tokio::time::timeout;

use crate::cluster::TOKEN;

async fn send(node: &Node, method: Method, path: &str, body: Bytes) -> Bytes {
    let config = HttpConfig::new("127.0.0.1:0".parse().unwrap());
    let config = config.with_token(Token::new(TOKEN).unwrap());
    let server = purlin_server::serve(node.clone(), config).await.unwrap();
    let url = format!("http://{}{path}", server.local_addr());
    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    let request = client.request(method, url).bearer_auth(TOKEN).body(body);
    request.send().await.unwrap().bytes().await.unwrap()
}

fn restore_of(parts: &str) -> Record {
    let pending = Selection::parse(Some(parts), None).unwrap();
    Record { id: "1".to_owned(), pending, ..Record::default() }
}

#[tokio::test]
async fn a_node_that_has_not_received_the_data_refuses_a_backup() {
    let mut cluster = TestCluster::start(1).await;
    cluster.nodes[&1].crdt().add("visits", 1).unwrap();
    let partition = FaultRule::partition("n2".parse().unwrap());
    let no_replication = FaultRule { lane: Lane::Channel(ChannelId::STREAM), ..partition };
    cluster.nodes[&1].transport().faults().add(no_replication).unwrap();
    let n2 = cluster.start_node(2).await.clone();
    cluster.until_converged().await;

    let body = send(&n2, Method::GET, "/v1/backup", Bytes::new()).await;
    assert!(
        String::from_utf8_lossy(&body).contains("has not yet received the data of n1"),
        "{body:?}"
    );
}

#[tokio::test]
async fn the_library_refuses_the_parts_that_are_being_restored() {
    let cluster = TestCluster::builder().voters(1).start(1).await;
    let (node, kv) = (&cluster.nodes[&1], cluster.coordinator(1).kv());
    for (part, expected) in [
        ("keys", [true, true, true, false, false]),
        ("crdts", [false, false, false, true, false]),
        ("flags", [false, false, false, false, true]),
    ] {
        node.host().record_restore(restore_of(part)).await.unwrap();
        let refused = [
            kv.get("plan").await.is_err(),
            kv.get_stale("plan").is_err(),
            kv.scan("", None, 1).await.is_err(),
            node.crdt().add("visits", 1).is_err(),
            node.flags().define("cart", Flag::default(), &Reason::default()).is_err(),
        ];
        assert_eq!(refused, expected, "{part}");
    }
}

#[tokio::test]
async fn a_restore_refuses_the_lists_that_would_lack_its_parts_and_creates_no_scope() {
    let cluster = TestCluster::builder().voters(1).start(1).await;
    let node = &cluster.nodes[&1];
    node.host().record_restore(restore_of("events,tables,shards")).await.unwrap();
    for (method, path) in [
        (Method::GET, "/v1/eventstore"),
        (Method::GET, "/v1/tables"),
        (Method::GET, "/v1/shards"),
        (Method::POST, "/v1/eventstore/shop/events"),
    ] {
        let body = send(node, method, path, Bytes::new()).await;
        assert!(String::from_utf8_lossy(&body).contains("has not ended"), "{path}: {body:?}");
    }
    node.event_store().existing("shop").await.unwrap_err();
    node.host().record_restore(Record::default()).await.unwrap();
    assert_eq!(node.event_store().scopes().await.unwrap(), [""; 0]);
}

#[tokio::test]
async fn a_counter_is_not_restored_while_the_node_of_an_earlier_attempt_is_down() {
    assert_counter_waits_for_n2(3, Some("n2"), "n2 is down").await;
}

#[tokio::test]
async fn a_counter_is_not_restored_without_a_majority_of_the_members() {
    assert_counter_waits_for_n2(2, None, "do not answer: n2").await;
}

fn disk(node: &str) -> Disk {
    Disk { node: node.to_owned(), ..Disk::default() }
}

async fn assert_counter_waits_for_n2(nodes: usize, importer: Option<&str>, refusal: &str) {
    let cluster = TestCluster::start(nodes).await;
    let node = &cluster.nodes[&1];
    node.crdt().add("visits", 7).unwrap();
    let backup = Backup::parse(send(node, Method::GET, "/v1/backup", Bytes::new()).await).unwrap();
    node.crdt().remove("visits").unwrap();
    let interrupted = Record { importer: importer.map(disk), ..restore_of("crdts") };
    node.host().record_restore(interrupted).await.unwrap();
    let repeat = async || {
        let report = send(node, Method::POST, "/v1/restore/records", backup.data[0].clone()).await;
        (
            String::from_utf8_lossy(&report).contains(refusal),
            node.crdt().read("visits").map(|it| it.count()),
        )
    };
    cluster.isolate(2);
    cluster.until_isolated(2).await;
    assert_eq!(repeat().await, (true, None));
    cluster.heal();
    cluster.until_converged().await;
    assert_eq!(repeat().await, (false, Some(7)));
}

#[tokio::test]
async fn a_takeover_waits_for_the_request_of_the_earlier_command_and_refuses_its_next() {
    let cluster = TestCluster::start(2).await;
    let (first, second) = (cluster.nodes[&1].host(), cluster.nodes[&2].host());
    let request = first.restoring().serve_command("1").await.unwrap();
    first
        .record_restore(Record { node: Some("n1".to_owned()), ..restore_of("keys") })
        .await
        .unwrap();
    let mut takeover = Box::pin(second.take_over_restore(|_| true));
    assert!(timeout(Duration::from_millis(500), &mut takeover).await.is_err());
    drop(request);
    takeover.await.unwrap();
    assert!(first.restoring().permit("1").await.is_none());
}

#[tokio::test]
async fn a_restore_does_not_begin_if_another_has_run_since_its_checks() {
    let cluster = TestCluster::start(2).await;
    let (late, other) = (cluster.nodes[&1].host(), cluster.nodes[&2].host());
    let takeover = late.take_over_restore(|_| true).await.unwrap();
    for record in [restore_of("keys"), Record::default()] {
        other.record_restore(record).await.unwrap();
    }
    late.replace_restore(takeover, restore_of("keys")).await.unwrap_err();
    assert_eq!((late.restoring().unfinished(), other.restoring().unfinished()), (None, None));
}

#[tokio::test]
async fn a_restore_waits_for_a_node_that_no_member_knows_until_it_is_forgotten() {
    let cluster = TestCluster::start(1).await;
    let node = &cluster.nodes[&1];
    node.crdt().add("visits", 7).unwrap();
    let backup = Backup::parse(send(node, Method::GET, "/v1/backup", Bytes::new()).await).unwrap();
    let (serving, importer) = (Some("n9".to_owned()), Some(disk("n9")));
    let interrupted = Record { node: serving, importer, ..restore_of("crdts") };
    node.host().record_restore(interrupted).await.unwrap();
    let refusals = async || {
        let report = send(node, Method::POST, "/v1/restore/records", backup.data[0].clone()).await;
        let takeover = node.host().take_over_restore(|_| true).await;
        (String::from_utf8_lossy(&report).contains("n9 is down"), takeover.is_err())
    };
    assert_eq!(refusals().await, (true, true));
    send(node, Method::POST, "/v1/members/n9/forget", Bytes::new()).await;
    assert_eq!(refusals().await, (false, false));
}
