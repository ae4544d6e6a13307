//! Kafka. The mock takes seconds to form a group, so each test runs its cases at the same time.

mod cluster;
mod gateway;

use std::{collections::BTreeSet, fs, time::Duration};

use futures_util::future::{join_all, join4, join5};
use purlin_connectors::{KafkaConnection, KafkaSasl, KafkaSink, KafkaSource};
use purlin_fixtures::{TestServer, until, until_async};
use purlin_pipeline_engine::{
    FailureKind::{Rejected, Unavailable},
    MESSAGE_BYTES_MAX, Message, Pipeline, Route, Status,
    conformance::{Case, SourceSystem as _, System as _, check_sink, check_source},
    testing::{Fault, TestRun, TestSink, TestStore},
};
use rdkafka::{
    consumer::{CommitMode, Consumer as _},
    producer::FutureRecord,
    types::{RDKafkaApiKey, RDKafkaRespErr},
};

use self::cluster::{Kafka, PARTITIONS, source};
use crate::brokers::{
    assert_fails, assert_refused, certificates, numbered, start, until_error, write,
};

#[tokio::test(flavor = "multi_thread")]
async fn no_fault_makes_the_source_or_the_sink_lose_a_message() {
    let check = async |case: &Case| {
        let (first, second) = (Kafka::external_or_mock().await, Kafka::external_or_mock().await);
        let cases = [*case];
        tokio::join!(check_source(&first, &cases), check_sink(&second, &cases));
    };
    join_all(Case::ALL.iter().map(check)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_loses_nothing_in_a_rebalance_or_behind_a_full_pipeline() {
    let rebalances = ["range", "cooperative-sticky"].map(a_half_full_batch_survives_a_rebalance);
    tokio::join!(
        join_all(rebalances),
        Box::pin(a_member_with_a_full_pipeline_stays_in_its_group()),
        Box::pin(a_huge_record_is_passed_with_the_protocol_of_kafka_4())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ledger_shows_what_has_happened_to_a_log() {
    Box::pin(join5(
        retention_is_a_hole(),
        markers_are_no_hole_and_no_lag(),
        a_rewind_moves_the_group(),
        a_new_topic_has_a_new_ledger(),
        a_new_group_can_start_at_the_end(),
    ))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connector_reports_why_it_cannot_connect_and_recovers() {
    Box::pin(join4(
        no_thread_waits_for_a_broker_that_is_gone(),
        tls_and_a_changed_password_work(),
        a_broker_can_start_late(),
        a_topic_can_be_missing(),
    ))
    .await;
}

/// Starts a cluster with the topic `t`, whose first partition has `count` records.
async fn topic(count: u64) -> (Kafka, TestStore, TestSink) {
    let kafka = Kafka::mock().await;
    kafka.create("t").await;
    kafka.append("t", Some(0), &numbered(0..count)).await;
    (kafka, TestStore::default(), TestSink::default())
}

async fn until_committed(kafka: &Kafka) {
    until_async("all is committed", async || kafka.unacknowledged("t").await == Some(0)).await;
}

fn payloads(messages: &[Message]) -> BTreeSet<Vec<u8>> {
    messages.iter().map(|message| message.payload().to_vec()).collect()
}

async fn a_half_full_batch_survives_a_rebalance(strategy: &str) {
    let (kafka, store, sink) = topic(10).await;
    kafka.append("t", Some(1), &numbered(10..20)).await;
    kafka.append("t", Some(2), &numbered(20..30)).await;
    let start = |node| {
        let connection = kafka.connection().property("partition.assignment.strategy", strategy);
        let route = Route::sink("test", sink.clone()).size(100).within(Duration::from_secs(3_600));
        let pipeline = Pipeline::read::<Message>("t", source("t", connection)).routes([route]);
        TestRun::start_on(&store, node, pipeline)
    };
    let holds_its_records = |status: &Status| {
        (1..3).contains(&status.partitions.len())
            && status.partitions.iter().all(|it| it.unsettled == 10)
    };
    let first = start("first");
    first.until(|status| status.sinks[0].waiting == 30).await;
    let second = start("second");
    second.until(holds_its_records).await;
    first.until(holds_its_records).await;
    assert_eq!(kafka.unacknowledged("t").await, Some(30));
    tokio::join!(first.drain(), second.drain());
    assert_eq!(payloads(&sink.messages()), payloads(&numbered(0..30)));
    assert_eq!((store.counts().done, store.holes()), (30, Vec::new()));
}

async fn a_member_with_a_full_pipeline_stays_in_its_group() {
    let (kafka, store, sink) = topic(10_000).await;
    sink.faults().always(Fault::Hang);
    let source = source("t", kafka.connection().property("max.poll.interval.ms", "3000"));
    let pipeline = Pipeline::read::<Message>("t", source).to(sink.clone());
    let run = TestRun::start_on(&store, "test", pipeline.in_flight(10).spill_bytes(0));
    run.until(|status| status.oldest_ms > 5_000).await;
    sink.faults().clear();
    run.until(|_| store.counts().done == 10_000).await;
    assert!(
        sink.messages()
            .iter()
            .map(Message::payload)
            .eq(numbered(0..10_000).iter().map(Message::payload))
    );
    assert_eq!(store.partitions()["t/0"].generation, 1);
}

async fn a_huge_record_is_passed_with_the_protocol_of_kafka_4() {
    let (kafka, store, received) = topic(0).await;
    let sink = KafkaSink::new("t", kafka.connection());
    let huge = Message::new(vec![0; MESSAGE_BYTES_MAX + 100]).with_key("k");
    write(&sink, vec![huge.clone()]).await.expect("the mock has no limit");
    let source = KafkaSource::new("t", kafka.connection().property("group.protocol", "consumer"));
    let run = start(&store, source.group("t"), &received);
    run.until(|_| store.counts().dead == 1).await;
    assert_eq!(store.dead_letters()[0].truncated_from, Some(huge.size()));
    until_committed(&kafka).await;
}

/// The mock keeps 5 MB of a partition. Retention overtakes a running consumer, and then a stopped one.
async fn retention_is_a_hole() {
    let (kafka, store, sink) = topic(5).await;
    let overtake = async || {
        for _ in 0..8 {
            kafka.append("t", Some(0), &[Message::new(vec![0; 900_000])]).await;
        }
        kafka.inspect("t", |_, _, ends| ends[0].0.cast_unsigned()).await
    };
    let run = start(&store, source("t", kafka.connection()), &sink);
    run.until(|_| store.counts().done == 5).await;
    let mock = kafka.cluster();
    mock.request_errors(
        RDKafkaApiKey::Fetch,
        &[RDKafkaRespErr::RD_KAFKA_RESP_ERR_NOT_LEADER_FOR_PARTITION; 1_000],
    );
    let first = overtake().await;
    mock.clear_request_errors(RDKafkaApiKey::Fetch);
    run.until(|_| store.partitions()["t/0"].floor == 13).await;
    until_committed(&kafka).await;
    run.drain().await;

    let second = overtake().await;
    let run = start(&store, source("t", kafka.connection()), &sink);
    run.until(|_| store.partitions()["t/0"].floor == 21).await;
    let holes = store.holes();
    assert_eq!(Vec::from_iter(holes.iter().map(|it| it.positions.clone())), [5..first, 13..second]);
    assert!(holes.iter().all(|hole| hole.cause.contains("retention")), "{holes:?}");
    assert_eq!(sink.messages().len() as u64, 21 - (first - 5) - (second - 13));
}

async fn markers_are_no_hole_and_no_lag() {
    let (kafka, store, sink) = topic(2).await;
    let marker = async || {
        let record =
            FutureRecord::to("t").partition(0).key(gateway::MARKER.0).payload(gateway::MARKER.1);
        kafka.producer.send(record, None).await.expect("the broker accepts it");
    };
    marker().await;
    kafka.append("t", Some(0), &[Message::new("x").with_header(gateway::BAD_NAME, "1")]).await;
    let tombstone = FutureRecord::<str, str>::to("t").partition(0).key("k");
    kafka.producer.send(tombstone, None).await.expect("the broker accepts it");
    marker().await;
    let run = start(&store, source("t", kafka.connection()), &sink);
    let has_no_lag = |status: &Status| status.partitions.iter().all(|it| it.lag == Some(0));
    run.until(|status| {
        store.partitions().get("t/0").is_some_and(|it| it.floor == 6) && has_no_lag(status)
    })
    .await;
    assert_eq!((store.counts().done, store.holes()), (4, Vec::new()));
    for (payload, header) in [("x", "purlin-unreadable-header"), ("", "purlin-tombstone")] {
        let is_marked = |it: &Message| it.payload() == payload && it.header(header).is_some();
        assert!(sink.messages().iter().any(is_marked), "{header}");
    }
}

async fn a_rewind_moves_the_group() {
    let (kafka, store, sink) = topic(10).await;
    let run = start(&store, source("t", kafka.connection()), &sink);
    run.until(|_| store.counts().done == 10).await;
    until_committed(&kafka).await;
    sink.faults().always(Fault::Hang);
    run.rewind("t/0", 4).await;
    run.until(|status| status.counts.read == 16).await;
    assert_eq!(kafka.unacknowledged("t").await, Some(6));
    sink.faults().clear();
    run.until(|_| store.counts().repeated == 6).await;
    assert_eq!(payloads(&sink.messages()[10..]), payloads(&numbered(4..10)));
}

/// The old topic has two records that were never settled.
async fn a_new_topic_has_a_new_ledger() {
    let ((old, store, sink), (new, ..)) = (topic(3).await, topic(5).await);
    let run = start(&store, source("t", old.connection()), &sink);
    run.until(|_| store.counts().done == 3).await;
    sink.faults().always(Fault::Hang);
    old.append("t", Some(0), &numbered(3..5)).await;
    run.until(|_| store.partitions()["t/0"].source_end == Some(5)).await;
    run.crash().await;
    let (first, sink) = (sink, TestSink::default());
    let run = start(&store, source("t", new.connection()), &sink);
    run.until(|_| store.counts().done == 8 && store.partitions()["t/0"].is_finished).await;
    let identities = BTreeSet::from_iter(
        [first.messages(), sink.messages()].concat().iter().map(Message::identity),
    );
    assert_eq!((identities.len(), store.partitions()["t/0#2"].floor), (8, 5));
    let [hole] = &store.holes()[..] else { panic!("{:?}", store.holes()) };
    assert!(hole.positions == (3..5) && hole.cause.contains("was deleted"), "{hole:?}");
}

/// The first partition has a committed offset, as after a migration from another program.
async fn a_new_group_can_start_at_the_end() {
    let (kafka, store, sink) = topic(5).await;
    kafka.append("t", Some(1), &numbered(5..10)).await;
    kafka
        .inspect("t", |consumer, mut list, _| {
            list.set_partition_offset("t", 0, rdkafka::Offset::Offset(3)).expect("it is listed");
            consumer.commit(&list, CommitMode::Sync).expect("the group is empty");
        })
        .await;
    let run = start(&store, source("t", kafka.connection()).start_at_end(), &sink);
    run.until(|_| store.counts().done == 2).await;
    kafka.append("t", Some(1), &numbered(10..11)).await;
    run.until(|_| store.counts().done == 3).await;
    assert_eq!(payloads(&sink.messages()), payloads(&[numbered(3..5), numbered(10..11)].concat()));
    assert_eq!(store.partitions()["t/1"].mark, Some(PARTITIONS.to_string()));
    assert_eq!(store.holes(), []);
}

async fn tls_and_a_changed_password_work() {
    if !cfg!(feature = "kafka-tls") {
        return;
    }
    let ((kafka, store, received), dir) = (topic(0).await, certificates());
    let (path, address) =
        (|name| dir.path().join(name), gateway::secure(kafka.address, dir.path()).await);
    let plain = KafkaConnection::new(address.to_string()).tls().sasl(
        KafkaSasl::Plain,
        "purlin",
        path("password"),
    );
    let trusting = plain.clone().ca_file(path("ca.pem"));
    let complete = trusting.clone().identity_files(path("client.pem"), path("client.key"));
    let sink = KafkaSink::new("t", complete.clone());
    assert_fails(write(&sink, numbered(0..1)).await, Unavailable, "cannot read");
    fs::write(path("password"), "expired-secret").expect("it is writable");
    for (connection, text) in [(plain, "certificate verify failed"), (trusting, "")] {
        assert_fails(
            write(&KafkaSink::new("t", connection), numbered(0..1)).await,
            Unavailable,
            text,
        );
    }

    let run = start(&store, source("t", complete), &received);
    let (status, refused) =
        (until_error(&run, "refused").await, write(&sink, numbered(0..1)).await);
    assert!(!format!("{status:?} {refused:?} {sink:?}").contains("-secret"));
    assert_fails(refused, Unavailable, "SASL authentication error");
    fs::write(path("password"), format!("{}\r\n", TestServer::SECRET)).expect("it is writable");
    write(&sink, numbered(0..1)).await.expect("the password is read again");
    run.until(|_| store.counts().done == 1).await;
}

async fn a_broker_can_start_late() {
    let (kafka, store, received) = topic(3).await;
    let connection = KafkaConnection::new(kafka.address.to_string());
    kafka.kill().await;
    let (sink, run) = (
        KafkaSink::new("t", connection.clone()),
        start(&store, source("t", connection), &received),
    );
    until_error(&run, "all brokers are down").await;
    assert_fails(write(&sink, numbered(3..4)).await, Unavailable, "all brokers are down");
    kafka.restart().await;
    write(&sink, numbered(3..4)).await.expect("it connects again");
    run.until(|status| store.counts().done == 4 && status.error.is_none()).await;
}

/// A commit would wait for the session timeout, which is longer than this test waits.
async fn no_thread_waits_for_a_broker_that_is_gone() {
    let kafka = Kafka::mock().await;
    kafka.create("gone").await;
    kafka.append("gone", Some(0), &numbered(0..1)).await;
    // The first delivery follows the commit of the start, and is never acknowledged.
    let sink = TestSink::default();
    sink.faults().always(Fault::Hang);
    let connection =
        KafkaConnection::new(kafka.address.to_string()).property("session.timeout.ms", "200000");
    let connection = connection.property("socket.timeout.ms", "5000");
    let run = start(&TestStore::default(), KafkaSource::new("gone", connection), &sink);
    run.until(|status| status.counts.read == 1).await;
    kafka.kill().await;
    until_error(&run, "").await;
    run.crash().await;
    let has_thread = || {
        let threads = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
        let mut names = threads.filter_map(|it| fs::read_to_string(it.path().join("comm")).ok());
        names.any(|name| name.trim() == "kafka-gone")
    };
    until("the threads have ended", || !has_thread()).await;
}

async fn a_topic_can_be_missing() {
    let (kafka, store, received) = topic(3).await;
    let set = |error| kafka.cluster().topic_error("t", error).expect("it exists");
    set(RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN_TOPIC_OR_PART);
    let run = start(&store, source("t", kafka.connection()), &received);
    until_error(&run, "Unknown topic").await;
    let sink =
        KafkaSink::new("t", kafka.connection().property("topic.metadata.propagation.max.ms", "0"));
    assert_fails(write(&sink, numbered(3..4)).await, Unavailable, "Unknown topic");
    set(RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR);
    run.until(|_| store.counts().done == 3).await;
}

#[tokio::test]
async fn a_key_goes_to_the_partition_that_java_chooses() {
    let (kafka, ..) = topic(0).await;
    // The hashes of these keys in the tests of Java's client, whose sign bit is cleared.
    let hashes = [
        ("21", -973_932_308),
        ("foobar", -790_332_482),
        ("a-little-bit-long-string", -985_981_536),
        ("abc", 479_470_107),
    ];
    let messages =
        hashes.map(|(key, _)| Message::new("").with_key(key).with_header("purlin-tombstone", ""));
    write(&KafkaSink::new("t", kafka.connection()), messages.into()).await.expect("it is written");
    let expected = hashes
        .map(|(key, hash)| ((hash & i32::MAX) % PARTITIONS, false, Message::new("").with_key(key)));
    let records = kafka.records("t").await;
    assert!(expected.iter().all(|it| records.contains(it)), "{records:?}");
}

#[tokio::test]
async fn the_sink_rejects_only_what_the_broker_can_never_accept() {
    let (kafka, ..) = topic(0).await;
    let sink = KafkaSink::new("t", kafka.connection());
    for (error, kind) in [
        (RDKafkaRespErr::RD_KAFKA_RESP_ERR_MSG_SIZE_TOO_LARGE, Rejected),
        (RDKafkaRespErr::RD_KAFKA_RESP_ERR_INVALID_RECORD, Rejected),
        (RDKafkaRespErr::RD_KAFKA_RESP_ERR_TOPIC_AUTHORIZATION_FAILED, Unavailable),
    ] {
        kafka.cluster().request_errors(RDKafkaApiKey::Produce, &[error]);
        assert_fails(write(&sink, numbered(0..1)).await, kind, "");
        write(&sink, numbered(1..2)).await.expect("the next write works");
    }
    assert_eq!(kafka.records("t").await.len(), 3);
}

#[test]
fn invalid_options_are_refused() {
    for (options, text) in [
        ("grup = 'g'", "unknown field `grup`"),
        ("group = ''", "group must not be empty"),
        ("ca_file = 'ca.pem'", "need tls = true"),
        ("tls = true, cert_file = 'c.pem'", "both cert_file and key_file"),
        ("sasl = 'plain', user = 'u'", "all of sasl, user and password_file"),
        ("properties.'enable.auto.commit' = 'true'", "guarantee"),
        ("properties.'topic.auto.offset.reset' = 'latest'", "guarantee"),
        ("properties.'sasl.password' = 'a-secret'", "use the options"),
        ("properties.'fetch.wait' = '1'", "No such configuration property"),
        ("properties.'fetch.min.bytes' = 'many'", "invalid property fetch.min.bytes"),
    ] {
        assert_refused(
            KafkaSource::checked,
            &format!("kafka = 't', brokers = 'k:9092', {options}"),
            text,
        );
    }
    assert_refused(KafkaSource::checked, "kafka = '^t', brokers = 'k:9092'", "invalid topic");
    assert_refused(KafkaSink::checked, "kafka = 't'", "missing field `brokers`");
    assert_refused(KafkaSink::checked, "kafka = 't', brokers = 'u:secret@k:1'", "HOST:PORT");
    assert_refused(
        KafkaSink::checked,
        "kafka = 't', brokers = 'k:1', properties.acks = '1'",
        "guarantee",
    );
}
