//! Tests the level 3 service traits. The same guarantees are checked on a Raft group and on a real
//! etcd. The module `etcd` adds etcd-specific failures.

mod etcd;
mod server;

use std::{future::Future, time::Duration};

use purlin::{
    coordination::{
        client::{Coordinator, KvError, LockError, LockOptions, Lost},
        machine::{Condition, Kind, Operation, Outcome, Relation, Resource, Txn, Versioned},
    },
    core::Outcome as CallOutcome,
    etcd::Etcd,
    services::{ElectionService, Follow as _, Holding, KvStore, LockService},
};
use purlin_testkit::{TIMEOUT, TestCluster, in_time, until_async};

use server::Server;

/// Long enough that a stall on a busy machine does not let a lock expire.
const LONG_TTL: Duration = Duration::from_secs(600);

/// All service traits, plus the introspection that the tests need.
trait Services: KvStore + LockService + ElectionService {
    /// Returns the number of waiters for the lock `l`.
    fn waiting(&self) -> impl Future<Output = u64> + Send;
}

impl Services for Coordinator {
    async fn waiting(&self) -> u64 {
        self.locks().held("l").await.unwrap().map_or(0, |held| held.waiting)
    }
}

impl Services for Etcd {
    async fn waiting(&self) -> u64 {
        let claims = self.scan("purlin/locks/l/", None, 9).await.unwrap().entries.len();
        claims.saturating_sub(1) as u64
    }
}

/// Runs a test against a real etcd, if installed, and then against a single-node Raft group.
macro_rules! on_both {
    ($promise:path) => {{
        if server::is_installed() {
            let etcd = Server::start().await;
            $promise(etcd.client().within(TIMEOUT)).await;
        }
        let cluster = TestCluster::builder().voters(1).start(1).await;
        $promise(cluster.coordinator(1)).await;
        cluster.stop().await;
    }};
}

fn options(ttl: Duration, owner: &str) -> LockOptions {
    LockOptions { ttl, owner: owner.to_owned(), ..LockOptions::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_behave_the_same_on_both_backends() {
    on_both!(keys);
}

async fn keys(client: impl Services) {
    let mut watch = client.watch("a/", None).await.unwrap();
    let first = client.compare_and_set("a/x", 0, "1").await.unwrap();
    assert_eq!(first.version, 1);
    let conflict = client.compare_and_set("a/x", 0, "2").await.unwrap_err();
    assert!(matches!(conflict, KvError::Conflict { version: 1, .. }), "{conflict}");
    assert_eq!(conflict.outcome(), CallOutcome::NotDone);
    let got = client.get("a/x").await.unwrap();
    let entry = got.entry.unwrap();
    assert_eq!((&entry.value[..], entry.modified), (&b"1"[..], first.revision));
    assert!(got.revision >= first.revision);
    assert_eq!(client.get("a/none").await.unwrap().entry, None);
    let second = client.compare_and_set("a/x", entry.modified, "2").await.unwrap();
    assert_eq!(second.version, 2);
    assert_eq!(client.put("a/y", "1").await.unwrap().version, 1);
    assert_eq!(client.put("b", "1").await.unwrap().version, 1);

    let page = client.scan("a/", None, 1).await.unwrap();
    assert_eq!((page.entries[0].0.as_str(), page.has_more), ("a/x", true));
    let rest = client.scan("a/", Some("a/x"), 9).await.unwrap();
    assert_eq!((rest.entries.len(), rest.entries[0].0.as_str(), rest.has_more), (1, "a/y", false));
    assert_eq!(client.scan("", None, 9).await.unwrap().entries.len(), 3);

    assert!(client.delete("a/x").await.unwrap());
    assert!(!client.delete("a/x").await.unwrap());
    // The watch delivers all changes in order and can resume from a revision.
    let value = |value: &'static str, version| Some(Versioned { value: value.into(), version });
    for (key, value) in
        [("a/x", value("1", 1)), ("a/x", value("2", 2)), ("a/y", value("1", 1)), ("a/x", None)]
    {
        let change = in_time(watch.next()).await.unwrap();
        assert_eq!((change.key.as_str(), change.value), (key, value));
    }
    let mut again = client.watch("a/", Some(first.revision)).await.unwrap();
    assert_eq!(in_time(again.next()).await.unwrap().revision, second.revision);

    let oversized = client.put("a/x", vec![0; 1024 * 1024 + 1]).await.unwrap_err();
    assert_eq!(oversized.outcome(), CallOutcome::NotDone);
    assert_eq!(oversized.to_string(), "bytes of the value of 1048577 exceeds limit 1048576");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_behave_the_same_on_both_backends() {
    on_both!(transactions);
}

async fn transactions(client: impl Services) {
    let key = || "x".to_owned();
    let put = |key: &str, value: &'static str| Operation::Put {
        key: key.to_owned(),
        value: value.into(),
        ttl_ms: None,
        lease: None,
    };
    let get = || Operation::Get { key: key() };
    let value = |is, than: &'static str| Condition::Value { key: key(), is, than: than.into() };
    let other = |key: &str| Condition::Value {
        key: key.to_owned(),
        is: Relation::NotEqual,
        than: "v".into(),
    };
    // Reads see the state before the transaction, regardless of their position in it.
    let then = vec![put("x", "1"), get(), put("y", "v"), Operation::Delete { key: "z".to_owned() }];
    let conditions = vec![Condition::Version { key: key(), is: Relation::Equal, than: 0 }];
    let otherwise = vec![get()];
    let txn = Txn { conditions, then, otherwise };
    let (succeeded, outcomes, revision) = client.txn(txn.clone()).await.unwrap();
    let expected =
        [Outcome::Written(1), Outcome::Got(None), Outcome::Written(1), Outcome::Deleted(false)];
    assert!(succeeded && outcomes == expected, "{outcomes:?}");
    let (succeeded, outcomes, _) = client.txn(txn).await.unwrap();
    assert!(!succeeded);
    assert!(matches!(&outcomes[..], [Outcome::Got(Some(entry))] if entry.value == "1"));
    // Evaluate conditions with x = "1", y = "v" and z absent. An absent key differs from every
    // value.
    for (conditions, holds) in [
        (vec![], true),
        (vec![value(Relation::Equal, "1")], true),
        (vec![value(Relation::Less, "2")], true),
        (vec![value(Relation::Greater, "2")], false),
        (vec![other("x")], true),
        (vec![other("y")], false),
        (vec![other("z")], true),
        (vec![other("x"), other("z")], true),
        (vec![other("x"), other("y"), other("z")], false),
        (vec![value(Relation::Equal, "2"), other("x")], false),
        (vec![Condition::Modified { key: key(), is: Relation::Less, than: revision }], false),
    ] {
        let txn = Txn {
            conditions: conditions.clone(),
            then: vec![get()],
            otherwise: vec![get(), get()],
        };
        let (succeeded, outcomes, _) = client.txn(txn).await.unwrap();
        assert_eq!(
            (succeeded, outcomes.len()),
            if holds { (true, 1) } else { (false, 2) },
            "{conditions:?}"
        );
    }
    // Test a key with a TTL, then a condition on a lock.
    let short = Operation::Put { key: key(), value: "1".into(), ttl_ms: Some(1_000), lease: None };
    client.txn(Txn { then: vec![short], ..Txn::default() }).await.unwrap();
    until_async("the key expires", async || client.get("x").await.unwrap().entry.is_none()).await;
    let guard = client.lock("l", options(LONG_TTL, "")).await.unwrap();
    let is_held = |token| Txn {
        conditions: vec![Condition::Held { resource: Resource::new(Kind::Lock, "l"), token }],
        ..Txn::default()
    };
    assert!(client.txn(is_held(guard.token())).await.unwrap().0);
    for token in [0, guard.token() - 1, guard.token() + 1] {
        assert!(!client.txn(is_held(token)).await.unwrap().0);
    }
    // A key attached to the lock's lease is deleted when the lock is released.
    let lease = Some(guard.lease());
    let bound = Operation::Put { key: key(), value: "1".into(), ttl_ms: None, lease };
    client.txn(Txn { then: vec![bound], ..Txn::default() }).await.unwrap();
    assert_eq!(client.get("x").await.unwrap().entry.unwrap().lease, lease);
    let token = guard.token();
    guard.release(TIMEOUT).await;
    assert!(!client.txn(is_held(token)).await.unwrap().0);
    assert_eq!(client.get("x").await.unwrap().entry, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_backends_grant_locks_in_request_order() {
    on_both!(locks);
}

async fn locks(client: impl Services) {
    let first = client.lock("l", options(LONG_TTL, "ada")).await.unwrap();
    assert!(first.is_held() && first.token() > 0);
    let at_once = LockOptions { wait: Some(Duration::ZERO), ..options(LONG_TTL, "bob") };
    match client.lock("l", at_once.clone()).await.map(|_| ()).unwrap_err() {
        LockError::Taken { name, owner, ends_in } => {
            assert_eq!((name.as_str(), owner.as_str()), ("l", "ada"));
            assert!(ends_in > LONG_TTL / 2 && ends_in <= LONG_TTL, "{ends_in:?}");
        }
        other => panic!("{other}"),
    }
    let briefly = LockOptions { wait: Some(Duration::from_millis(50)), ..options(LONG_TTL, "bob") };
    let late = client.lock("l", briefly).await.map(|_| ()).unwrap_err();
    assert!(matches!(late, LockError::TimedOut { .. }), "{late}");
    assert_eq!(late.outcome(), CallOutcome::NotDone);
    // A lock conflicts neither with a lock of another name nor with an election of the same name.
    client.lock("l/x", at_once.clone()).await.unwrap().release(TIMEOUT).await;
    client.campaign("l", at_once).await.unwrap().release(TIMEOUT).await;

    // Add three waiters. Each is queued before the next requests the lock.
    let (sender, mut received) = tokio::sync::mpsc::unbounded_channel();
    let mut last = first.token();
    let mut waiting = Vec::new();
    for n in 1..=3 {
        let (other, sender) = (client.clone(), sender.clone());
        waiting.push(tokio::spawn(async move {
            let guard = other.lock("l", options(LONG_TTL, "")).await.unwrap();
            sender.send((n, guard.token())).unwrap();
            guard.release(TIMEOUT).await;
        }));
        until_async("the next one waits", async || client.waiting().await == n).await;
    }
    first.release(TIMEOUT).await;
    for n in 1..=3 {
        let (who, token) = in_time(received.recv()).await.unwrap();
        assert_eq!(who, n);
        assert!(token > last, "{token} after {last}");
        last = token;
    }
    for task in waiting {
        in_time(task).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_backends_report_each_new_leader() {
    on_both!(elections);
}

async fn elections(client: impl Services) {
    let mut observer = client.observe("primary");
    assert_eq!(in_time(observer.next()).await.unwrap(), None);
    assert_eq!(client.leader("primary").await.unwrap(), None);
    let candidate =
        |owner: &str| LockOptions { value: "10.0.0.1:80".into(), ..options(LONG_TTL, owner) };
    let ada = client.campaign("primary", candidate("ada")).await.unwrap();
    let leader = in_time(observer.next()).await.unwrap().unwrap();
    assert_eq!((leader.token, leader.owner.as_str()), (ada.token(), "ada"));
    assert_eq!(leader.value, "10.0.0.1:80");
    assert_eq!(client.leader("primary").await.unwrap(), Some(leader));
    let (other, candidate) = (client.clone(), candidate("bob"));
    let bob = tokio::spawn(async move { other.campaign("primary", candidate).await.unwrap() });
    ada.release(TIMEOUT).await;
    let bob = in_time(bob).await.unwrap();
    // The observer may report a period without a leader between ada and bob.
    let leader = loop {
        if let Some(leader) = in_time(observer.next()).await.unwrap() {
            break leader;
        }
    };
    assert_eq!((leader.token, leader.owner.as_str()), (bob.token(), "bob"));
    drop(bob);
    assert_eq!(in_time(observer.next()).await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_backends_refuse_the_write_of_a_paused_holder() {
    on_both!(pause);
}

async fn pause(client: impl Services) {
    // Create shared resources, such as the connection, on this runtime, which is never paused.
    client.get("x").await.unwrap();
    // The holder has its own thread and runtime, so its tasks run only inside `block_on`.
    let (ttl, contender) = (Duration::from_secs(5), client.clone());
    let main = tokio::runtime::Handle::current();
    let test = std::thread::spawn(move || {
        let holder = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let guard = holder.block_on(client.lock("l", options(ttl, "ada"))).unwrap();
        holder.block_on(guard.fenced_write("x", "ada")).unwrap();
        // The holder is now paused. The contender gets the lock when the lease expires.
        let next = main.block_on(in_time(contender.lock("l", options(LONG_TTL, "bob")))).unwrap();
        assert!(next.token() > guard.token());
        assert!(!guard.is_held(), "the holder must detect the expiry on its own clock");
        main.block_on(next.fenced_write("x", "bob")).unwrap();
        let stale = holder.block_on(guard.fenced_write("x", "ada")).unwrap_err();
        assert!(matches!(stale, LockError::Lost(Lost)), "{stale}");
        assert_eq!(stale.outcome(), CallOutcome::NotDone);
        holder.block_on(in_time(guard.run(std::future::pending::<()>()))).unwrap_err();
        let value = main.block_on(contender.get("x")).unwrap().entry.unwrap().value;
        assert_eq!(value, "bob");
        main.block_on(next.release(TIMEOUT));
        // Shutting down the holder's runtime must not wait for this thread.
        holder.shutdown_background();
    });
    tokio::task::spawn_blocking(|| test.join().unwrap()).await.unwrap();
}
