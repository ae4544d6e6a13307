//! Runs the typed methods of `purlin-client` against real nodes.

#[expect(clippy::print_stdout, reason = "the program of the guide prints its results")]
mod guide;

use std::time::Duration;

use futures_util::StreamExt as _;
use nix::sys::signal::Signal;
use purlin_client::{
    Advice, Client, Outcome,
    flags::{Actor, Rollout},
    jobs::{JobState, NewJob},
    keys::{PutOptions, Txn},
    stream::{Update, Watch},
};
use serde_json::json;
use tokio::time::timeout;

use crate::support::{Cluster, Sandbox, TIMEOUT};

pub(crate) const WORK_FILE: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../purlin-work-external/work.toml");
/// Names that a careless client would send to another route or object.
const ODD_NAMES: [&str; 5] = ["a/b/../c", "..", "50% + 1?x=#", "grün 日本", "a%2Fb"];
const NOT_UTF8: &[u8] = b"\xff\x00\n";

/// Starts a cluster that has the job kinds of the example work file.
fn cluster_with_work(nodes: u16) -> Cluster {
    Cluster::start_with(Sandbox::new(), nodes, &["--work", WORK_FILE])
}

fn client_of(cluster: &Cluster) -> Client {
    let urls = (1..=cluster.nodes).map(|node| cluster.url(node));
    Client::builder(urls).token_file(cluster.dir().join("admin.token")).build().unwrap()
}

async fn next<T>(watch: &mut Watch<T>) -> T {
    match timeout(TIMEOUT, watch.next()).await.unwrap().unwrap().unwrap() {
        Update::Next(change) => change,
        Update::Gap => panic!("the stream has a gap"),
    }
}

/// One cluster serves all areas, because starting it takes most of the time.
#[tokio::test]
async fn every_typed_method_works_against_a_node() {
    let cluster = cluster_with_work(1);
    let client = client_of(&cluster);
    Box::pin(keys(&client)).await;
    Box::pin(locks(&client)).await;
    Box::pin(data(&client)).await;
    Box::pin(topics_flags_and_members(&client)).await;
    Box::pin(jobs(&client)).await;
    Box::pin(guide::tour(&cluster.url(1), &cluster.dir().join("admin.token"))).await.unwrap();
    assert_eq!(client.keys().get("shop/books").await.unwrap().unwrap().value, "closed");
}

async fn keys(client: &Client) {
    let keys = client.keys();
    let mut watch = keys.watch("", None).await.unwrap();
    for name in ODD_NAMES {
        assert_eq!(keys.put(name, NOT_UTF8).await.unwrap().version, 1);
        assert_eq!(keys.get(name).await.unwrap().unwrap().value, NOT_UTF8);
        let change = next(&mut watch).await;
        assert_eq!((&*change.key, &change.value.unwrap()[..]), (name, NOT_UTF8));
    }
    assert_eq!(keys.list("50% +", None).await.unwrap().entries[0].value, NOT_UTF8);
    assert!(keys.delete("..").await.unwrap());
    assert_eq!((keys.get("..").await.unwrap(), next(&mut watch).await.value), (None, None));

    let create = PutOptions::default().if_version(0).ttl(TIMEOUT * 10);
    keys.put_with("stock", "9", &create).await.unwrap();
    let error = keys.put_with("stock", "8", &create).await.unwrap_err();
    assert_eq!((error.code(), error.outcome()), (Some("version_mismatch"), Outcome::NotDone));
    let txn = Txn::default().if_version("stock", 1).if_value("stock", "9").put("stock", "8");
    let txn = txn.get("stock").delete("none").else_get("stock");
    assert_eq!(keys.transact(&txn).await.unwrap().results[0].version, Some(2));
    let repeated = keys.transact(&txn).await.unwrap();
    assert!(!repeated.succeeded);
    assert_eq!(repeated.results[0].entry.as_ref().unwrap().value, "8");
}

async fn locks(client: &Client) {
    let (keys, request) = (client.keys(), client.lock("books/2031").ttl(TIMEOUT).owner("ada"));
    let lock = request.acquire().await.unwrap();
    assert_eq!(request.acquire().await.unwrap_err().code(), Some("held"));
    keys.put_with("holder", "ada", &PutOptions::default().while_holding(&lock)).await.unwrap();
    let (fenced, token) = (Txn::default().if_holding(&lock).put("books", "closed"), lock.token());
    assert!(lock.is_held() && keys.transact(&fenced).await.unwrap().succeeded);
    drop(lock);
    // The wait is shorter than the lease, so only a release can end it.
    let second = request.clone().wait(TIMEOUT / 2).acquire().await.unwrap();
    assert!(second.token() > token);
    assert!(!keys.transact(&fenced).await.unwrap().succeeded);
    assert_eq!(keys.get("holder").await.unwrap(), None);
    second.release().await;

    let mut leaders = client.observe("scheduler").await.unwrap();
    assert_eq!(next(&mut leaders).await.token, None);
    let leader = client.campaign("scheduler", "here").ttl(TIMEOUT).acquire().await.unwrap();
    assert_eq!(next(&mut leaders).await.value.unwrap(), "here");
    assert!(keys.transact(&Txn::default().if_holding(&leader)).await.unwrap().succeeded);
}

async fn data(client: &Client) {
    let counter = client.counter("visits/eu");
    counter.add(i64::MAX).await.unwrap();
    assert_eq!(counter.add(-1).await.unwrap(), i128::from(i64::MAX - 1));
    assert!(counter.clear().await.unwrap());
    assert_eq!(counter.get().await.unwrap(), 0);
    let (set, map) = (client.set("a/set"), client.map("."));
    for name in ODD_NAMES {
        set.insert(name).await.unwrap();
        map.put(name, NOT_UTF8).await.unwrap();
        assert_eq!(set.list(None).await.unwrap().elements, [name]);
        assert_eq!(map.list(None).await.unwrap().entries[0].key.as_deref(), Some(name));
        assert_eq!(map.get(name).await.unwrap().unwrap(), NOT_UTF8);
        assert!(set.contains(name).await.unwrap());
        assert!(set.remove(name).await.unwrap() && map.remove(name).await.unwrap());
        assert!(!set.contains(name).await.unwrap());
    }
    let register = client.register("motd");
    register.put("hello").await.unwrap();
    assert_eq!(register.get().await.unwrap().unwrap(), "hello");
    assert_eq!(client.counter("motd").add(1).await.unwrap_err().code(), Some("wrong_kind"));
    assert!(register.clear().await.unwrap());
}

async fn topics_flags_and_members(client: &Client) {
    let mut messages = client.subscribe("orders/*").await.unwrap();
    assert_eq!(client.publish("orders/stream", NOT_UTF8).await.unwrap().local_subscribers, 1);
    let message = next(&mut messages).await;
    assert_eq!((&*message.topic, &message.payload[..]), ("orders/stream", NOT_UTF8));

    let (flag, actor) = (client.flag("shop/cart"), Actor::new("7").group("staff"));
    assert_eq!(flag.evaluate(&actor).await.unwrap().because, "unknown");
    flag.roll_out(Rollout::BasisPoints(10_000), "ada", "ready").await.unwrap();
    assert!(flag.evaluate(&actor).await.unwrap().on);
    flag.set_killed(true, "bob", "it loses carts").await.unwrap();
    assert!(!flag.evaluate(&actor.attribute("plan", "free")).await.unwrap().on);

    assert_eq!(client.members().await.unwrap()[0].name, "n1");
}

async fn jobs(client: &Client) {
    let (jobs, hello) = (client.jobs(), NewJob::new("hello", &json!({ "name": "Ada" })).unwrap());
    let (mut changes, once) = (jobs.watch().await.unwrap(), jobs.with_idempotency_key("signup-7"));
    let id = once.enqueue(&hello).await.unwrap().id;
    assert_eq!(once.enqueue(&hello).await.unwrap().id, id);
    assert_eq!(jobs.wait(id, TIMEOUT).await.unwrap().result, Some(json!("Hello, Ada")));
    assert_eq!(next(&mut changes).await.id, id);

    let later = jobs.enqueue_all(&[hello.queue("mail").after(TIMEOUT * 10)]).await.unwrap()[0].id;
    assert!(jobs.cancel(later).await.unwrap());
    assert_eq!(jobs.get(later).await.unwrap().unwrap().state, JobState::Cancelled);
    assert!(jobs.retry(later).await.unwrap());
    assert_eq!(jobs.get(u64::MAX).await.unwrap(), None);

    let order = NewJob::new("order", &json!({ "item": "lamp", "card": "ok" })).unwrap();
    jobs.enqueue(&order.unique("eu/1001")).await.unwrap();
    jobs.signal("order:eu/1001", "approved", &()).await.unwrap();
    assert_eq!(jobs.wait("order:eu/1001", TIMEOUT).await.unwrap().state, JobState::Completed);
    assert!(jobs.query::<String>("order:eu/1001", "reserve").await.unwrap().ends_with("lamp"));
}

#[tokio::test]
async fn a_key_watch_misses_no_change_when_its_node_is_killed() {
    let cluster = Cluster::start(3);
    let keys = client_of(&cluster).keys();
    let mut watch = keys.watch("", None).await.unwrap();
    keys.put("before", "1").await.unwrap();
    assert_eq!(next(&mut watch).await.key, "before");
    cluster.signal(1, Signal::SIGKILL);
    // The stream is not polled meanwhile, so it can find this write only by resuming.
    let written = async {
        while let Err(error) = keys.put("after", "2").await {
            assert_ne!(error.advice(), Advice::GiveUp, "{error}");
        }
    };
    timeout(TIMEOUT, written).await.unwrap();
    assert_eq!(next(&mut watch).await.key, "after");
}

#[tokio::test]
async fn a_member_watch_reports_the_other_node() {
    let cluster = Cluster::start(2);
    let mut events = client_of(&cluster).watch_members().await.unwrap();
    while next(&mut events).await.node.as_deref() != Some("n2") {}
}

#[tokio::test]
async fn a_lock_is_lost_when_no_node_can_renew_it() {
    let cluster = Cluster::start(1);
    let ttl = Duration::from_secs(2);
    let request = client_of(&cluster).lock("books").ttl(ttl).wait(TIMEOUT);
    // A busy machine can lose so short a lease, so try until one has outlasted its time to live.
    let renewed = async {
        loop {
            if let Ok(lock) = request.acquire().await
                && timeout(ttl, lock.lost()).await.is_err()
            {
                return lock;
            }
        }
    };
    let lock = timeout(TIMEOUT, renewed).await.unwrap();
    cluster.signal(1, Signal::SIGSTOP);
    timeout(TIMEOUT, lock.lost()).await.unwrap();
    assert!(!lock.is_held());
}
