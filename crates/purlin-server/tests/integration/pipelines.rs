//! Pipelines over real HTTP.

use std::time::Duration;

use futures_util::TryStreamExt as _;
use purlin::{
    Node,
    host::{BackupPart, Page},
    tables::{Definition, Json},
};
use purlin_client::{
    Client, Error,
    api::pipelines::{self as api, PipelineReport},
};
use purlin_pipeline::{
    Failure, Message, Numbering, OnFailure, Pipeline, PipelineError, TableSource, Verdict,
    testing::{TestSink, TestSource, eventually},
};
use tempfile::TempDir;

use crate::cluster::{TOKEN, TestCluster};

/// Starts a pipeline whose sink rejects each payload that is not a number.
pub(crate) fn start(node: &Node, name: &str, source: &TestSource, how: OnFailure) -> TestSink {
    let sink = TestSink::default();
    sink.check(|message| {
        serde_json::from_slice::<u32>(message.payload()).map(drop).map_err(Failure::rejected)
    });
    let flow = Pipeline::read::<Message>(name, source.clone());
    let flow = flow.filter("not-empty", |message| !message.payload().is_empty());
    node.pipelines().start(flow.to(sink.clone()).on_failure(how)).unwrap();
    sink
}

/// The pipeline `p` on one node.
struct Api {
    cluster: TestCluster,
    client: Client,
    source: TestSource,
    sink: TestSink,
    _dir: TempDir,
}

impl Api {
    async fn start(numbering: Numbering, on_failure: OnFailure) -> Self {
        let (dir, source) = (tempfile::tempdir().unwrap(), TestSource::new(numbering));
        let cluster = TestCluster::start_durable(1, dir.path()).await;
        let sink = start(cluster.node(0), "p", &source, on_failure);
        let client = Client::builder([cluster.url(0)]).token(TOKEN).build().unwrap();
        let api = Self { cluster, client, source, sink, _dir: dir };
        api.until(|it| it.nodes.iter().any(|node| !node.partitions.is_empty())).await;
        api
    }

    async fn until(&self, holds: impl Fn(&PipelineReport) -> bool) -> PipelineReport {
        eventually("a state of the pipeline", async || {
            match self.client.call(api::Info::new("p"), ()).await {
                Ok(report) if holds(&report) => Ok(report),
                other => Err(format!("{other:?}")),
            }
        })
        .await
    }

    /// Pushes `messages`, and waits until the ledger has them.
    async fn settle(&self, messages: impl IntoIterator<Item = Message>) {
        messages.into_iter().for_each(|message| drop(self.source.push(message)));
        self.until(|_| self.source.unacknowledged() == 0).await;
    }

    async fn audit(&self) -> api::PipelineAudit {
        self.client.call(api::AuditLedger::new("p").since_ms(600_000), ()).await.unwrap()
    }
}

#[track_caller]
fn code<T: std::fmt::Debug>(result: Result<T, Error>) -> String {
    match result {
        Err(Error::Refused(problem)) => problem.code.unwrap(),
        other => panic!("expected a refusal: {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_letter_keeps_its_bytes_until_a_replay_succeeds() {
    let test = Api::start(Numbering::Log, OnFailure::DeadLetter).await;
    let (client, bytes) = (&test.client, &b"\xff\x00"[..]);
    let binary = Message::new(bytes).with_key("k").with_header("h", bytes);
    test.settle([binary, Message::new("b"), Message::new("c")]).await;
    let page = client.call(api::ListDeadLetters::new("p").limit(2), ()).await.unwrap();
    let rest = client.call(api::ListDeadLetters::new("p").after(page.next), ()).await.unwrap();
    assert_eq!((page.total, rest.dead_letters.len(), rest.next), (3, 1, None));
    let mut letters = page.dead_letters.iter().chain(&rest.dead_letters);
    let id = letters.find(|it| it.position.as_deref() == Some("0")).unwrap().id;

    assert_eq!(code(client.call(api::Replay::new("p", id), ()).await), "replay_failed");
    assert_eq!(code(client.call(api::DeleteDeadLetters::new("p", false), ()).await), "bad_input");
    let content = client.call(api::GetDeadLetter::new("p", id), ()).await.unwrap();
    assert_eq!((content.payload, content.payload_base64.as_deref()), (None, Some("/wA=")));
    assert_eq!(content.headers[0].value_base64.as_deref(), Some("/wA="));
    assert_eq!(content.key.as_deref(), Some("k"));

    test.sink.check(|it| if it.payload() == "c" { Err(Failure::rejected("c")) } else { Ok(()) });
    let replayed = client.call(api::ReplayPage::new("p"), ()).await.unwrap();
    assert_eq!((replayed.done, replayed.not_done, replayed.next), (2, 1, None));
    assert!(test.sink.messages().iter().any(|message| message.payload() == bytes));
    assert_eq!(code(client.call(api::GetDeadLetter::new("p", id), ()).await), "absent");
    assert_eq!(client.call(api::DeleteDeadLetters::new("p", true), ()).await.unwrap().deleted, 1);
    let audit = test.audit().await;
    assert_eq!((audit.counts.dead, audit.replayed, audit.dead_letters), (3, 2, 0));
    test.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_halted_pipeline_names_its_message_and_continues_after_a_skip() {
    let test = Api::start(Numbering::Log, OnFailure::Halt).await;
    for payload in ["1", "poison", "3"] {
        test.source.push(Message::new(payload).with_key("k"));
    }
    let halted = test.until(|it| it.state == "halted").await;
    assert!(halted.reason.unwrap().starts_with("n1: "));
    assert_eq!(halted.nodes[0].halts[0].position.as_deref(), Some("1"));
    let skip = async |position| test.client.call(api::Skip::new("p").position(position), ()).await;
    assert_eq!(code(skip("first").await), "bad_input");
    assert_eq!(skip("2").await.unwrap().messages, 0);
    assert_eq!(skip("1").await.unwrap().messages, 1);
    test.settle([]).await;
    let trace = test.client.call(api::Trace::new("p", "k"), ()).await.unwrap().deliveries;
    let mut stages = Vec::from_iter(trace.iter().map(|it| (it.position.as_deref(), &*it.stage)));
    stages.sort_unstable();
    assert_eq!(stages, [(Some("0"), "done"), (Some("1"), "dead"), (Some("2"), "done")]);
    test.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_audit_of_a_source_without_positions_is_unproven() {
    let test = Api::start(Numbering::Unnumbered, OnFailure::DeadLetter).await;
    test.settle(["1", ""].map(Message::new)).await;
    let audit = test.audit().await;
    assert_eq!((&*audit.verdict, audit.counts.done, audit.counts.filtered), ("unproven", 1, 1));
    assert_eq!((audit.doubts.len(), &*audit.partitions[0].numbering), (1, "unnumbered"));
    test.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_limits_change_nothing() {
    let test = Api::start(Numbering::Log, OnFailure::DeadLetter).await;
    let limits = || api::SetLimits::new("p");
    test.client.call(limits().rate("5/s").at_once(2), ()).await.unwrap();
    for invalid in [limits(), limits().rate("0"), limits().rate("5/m"), limits().at_once(u32::MAX)]
    {
        assert_eq!(code(test.client.call(invalid, ()).await), "bad_input");
    }
    let report = test.until(|_| true).await;
    assert_eq!((report.nodes[0].rate, report.nodes[0].at_once), (Some(5), 2));
    assert_eq!(report.rate_override.as_deref(), Some("5/s"));
    test.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_stopped_pipeline_can_be_removed() {
    let test = Api::start(Numbering::Log, OnFailure::DeadLetter).await;
    test.settle([Message::new("1")]).await;
    assert_eq!(code(test.client.call(api::Remove::new("p"), ()).await), "wrong_state");
    test.cluster.node(0).pipelines().get("p").stop(Duration::ZERO).await;
    test.until(|it| it.state == "stopped").await;
    assert_eq!(test.audit().await.verdict, "no_hole");
    test.client.call(api::Remove::new("p"), ()).await.unwrap();
    assert_eq!(code(test.client.call(api::Info::new("p"), ()).await), "absent");
    test.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_report_has_the_counts_of_earlier_runs() {
    let test = Api::start(Numbering::Log, OnFailure::DeadLetter).await;
    test.settle([Message::new("1")]).await;
    test.cluster.node(0).pipelines().get("p").stop(Duration::ZERO).await;
    start(test.cluster.node(0), "p", &test.source, OnFailure::DeadLetter);
    let report = test.until(|it| it.state == "running").await;
    assert_eq!((report.counts.done, report.ledger.unwrap().done), (0, 1));
    test.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_finished_partition_cannot_be_rewound() {
    let test = Api::start(Numbering::Log, OnFailure::DeadLetter).await;
    let (node, ledger) = (test.cluster.node(0), r#"{"numbering":"log","is_finished":true}"#);
    let page = format!(r#"{{"pipeline":"p","ledger":["old",{ledger}]}}"#);
    restore(node, "pipelines", [Page::new(1, page.into_bytes())]).await;
    let refusal = node.pipelines().get("p").rewind("old", "0").await.unwrap_err();
    assert!(matches!(&refusal, PipelineError::Conflict(why) if why.contains("ended")), "{refusal}");
    test.cluster.stop().await;
}

fn part<'a>(node: &'a Node, name: &str) -> &'a dyn BackupPart {
    node.host().backup_parts().into_iter().find(|it| it.0 == name).unwrap().1
}

async fn export(node: &Node, name: &str) -> Vec<Page> {
    part(node, name).export(node.host()).try_collect().await.unwrap()
}

async fn restore(node: &Node, name: &str, pages: impl IntoIterator<Item = Page>) {
    for page in pages {
        part(node, name).restore(node.host(), page).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_part_that_a_backup_reads_first_sets_the_ledgers_back() {
    let test = Api::start(Numbering::Log, OnFailure::DeadLetter).await;
    test.settle([Message::new("1")]).await;
    let (node, source) = (test.cluster.node(0), TestSource::default());
    let names = Vec::from_iter(node.host().backup_parts().iter().map(|(name, _)| *name));
    let at = |name| names.iter().position(|it| *it == name).unwrap();
    assert!(part(node, "pipelines").is_read_first() && at("tables") < at("pipelines"));
    let early = export(node, "pipelines").await;

    start(node, "late", &source, OnFailure::DeadLetter);
    let pushed = source.push(Message::new("1"));
    test.settle([Message::new("2")]).await;
    test.until(|_| pushed.is_acknowledged()).await;
    let pipelines = ["p", "late"].map(|name| node.pipelines().get(name));
    for pipeline in &pipelines {
        pipeline.stop(Duration::ZERO).await;
    }
    let first = export(node, "pipelines").await.into_iter().take(1);
    restore(node, "pipelines", first.chain(early)).await;
    let done = async |at: usize| pipelines[at].audit(None).await.unwrap().counts.done;
    assert_eq!((done(0).await, done(1).await), (1, 0));
    // Earlier backups begin each pipeline with this page.
    let page = Page::new(1, br#"{"pipeline":"p","ledger":null}"#.to_vec());
    restore(node, "pipelines", [page]).await;
    assert_eq!(done(0).await, 0);
    test.cluster.stop().await;
}

/// Runs a pipeline from the table `rows` until its ledger has `done` changes and reaches the table's end.
/// Returns the position and the payload of each delivery.
async fn read_rows(node: &Node, done: u64) -> Vec<(u64, String)> {
    let (source, sink) = (TableSource::new(node.tables(), "rows"), TestSink::default());
    let end = node.tables().table("rows").await.unwrap().info().await.unwrap().revision;
    let pipeline = Pipeline::read::<Message>("copy", source).to(sink.clone());
    let pipeline = node.pipelines().start(pipeline).unwrap();
    let audit = eventually("the ledger has all changes", async || {
        let audit = pipeline.audit(None).await.map_err(|why| why.to_string())?;
        let floor = audit.partitions.first().and_then(|it| it.settled_before.as_ref());
        let is_at_end = floor.is_some_and(|floor| floor.parse::<u64>().unwrap() > end);
        if is_at_end { Ok(audit) } else { Err(format!("{audit:?}")) }
    })
    .await;
    assert_eq!((audit.verdict, audit.counts.done), (Verdict::NoHole, done), "{audit:?}");
    pipeline.stop(Duration::ZERO).await;
    let describe = |it: &Message| {
        (it.origin().unwrap().position, String::from_utf8_lossy(it.payload()).into_owned())
    };
    let mut deliveries = Vec::from_iter(sink.messages().iter().map(describe));
    // Different keys have no order.
    deliveries.sort();
    deliveries
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_restore_a_table_source_delivers_only_its_unsettled_changes() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let mut clusters = Vec::new();
    for dir in &dirs {
        clusters.push(TestCluster::start_durable(1, dir.path()).await);
    }
    let [first, second, third] = [0, 1, 2].map(|at| clusters[at].node(0));
    let row = |id: u32, eur: &str| Json::parse(format!(r#"{{"id":{id},"eur":{eur}}}"#)).unwrap();
    let table = first.tables().create(&Definition::new("rows", ["id"])).await.unwrap();
    for id in 1..=3 {
        table.put(&row(id, "1")).await.unwrap();
    }
    read_rows(first, 3).await;
    let ledgers = export(first, "pipelines").await;
    table.put(&row(1, "1.10")).await.unwrap();
    table.put(&row(1, "2")).await.unwrap();
    table.delete(&Json::parse("2").unwrap()).await.unwrap();
    let unsettled = read_rows(first, 6).await;
    restore(second, "tables", export(first, "tables").await).await;
    restore(second, "pipelines", ledgers).await;
    assert_eq!((unsettled.len(), read_rows(second, 6).await), (3, unsettled));

    // The table has not changed since its restore.
    let ledgers = export(second, "pipelines").await;
    restore(third, "tables", export(second, "tables").await).await;
    restore(third, "pipelines", ledgers).await;
    let revision = third.tables().table("rows").await.unwrap().put(&row(4, "4")).await.unwrap();
    let payload = r#"{"change":"put","key":4,"row":{"id":4,"eur":4}}"#.to_owned();
    assert_eq!(read_rows(third, 7).await, [(revision, payload)]);
    for cluster in clusters {
        cluster.stop().await;
    }
}
