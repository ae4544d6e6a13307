//! Keys, locks, elections, semaphores, sequences, barriers and leases on real nodes in one process.

use std::{collections::BTreeSet, future::Future, sync::Arc, time::Duration};

use purlin::{
    Node,
    coordination::{
        client::{KvError, LockError, LockOptions, Lost},
        machine::{Condition, Coordination, Kind, Operation, Outcome, Relation, Resource, Txn},
    },
    core::{NodeId, Outcome as CallOutcome},
    names::leased::LeaseNameError,
    process::{AnyProcess, Metadata, SpawnOptions},
    services::lease::{Fencing, Lease, LeaseError, Leases},
    supervisor::{core::Gate, singleton::SingletonRun},
};
use purlin_testkit::{TIMEOUT, TestCluster, until};

use crate::IdleProcess;

/// Long enough that a stall on a busy machine does not let a lock expire.
const LONG_TTL: Duration = Duration::from_secs(600);

fn options(ttl: Duration) -> LockOptions {
    LockOptions { ttl, ..LockOptions::default() }
}

/// Returns the number of waiters for `resource` in the local state of node `n`.
fn waiting(cluster: &TestCluster, n: usize, resource: &Resource) -> usize {
    let read = |machine: &Coordination| machine.held(resource).map_or(0, |held| held.queue.len());
    cluster.coordinator(n).group().stale(read).unwrap().into_inner()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_on_one_node_is_visible_on_every_other_node() {
    let cluster = TestCluster::builder().voters(3).start(4).await;
    let [one, two, outside] = [1, 2, 4].map(|n| cluster.coordinator(n).kv());
    let mut watch = two.watch("a/", None).await.unwrap();
    let first = one.put_if("a/x", "1", 0).await.unwrap();
    assert_eq!(first.version, 1);
    let conflict = two.put_if("a/x", "2", 0).await.unwrap_err();
    assert!(matches!(conflict, KvError::Conflict { version: 1, .. }), "{conflict}");
    assert_eq!(conflict.outcome(), CallOutcome::NotDone);
    // Try every kind of read, on group members and on a non-member.
    for kv in [&one, &two, &outside] {
        assert_eq!(kv.get("a/x").await.unwrap().entry.unwrap().value, "1");
        assert_eq!(kv.get_leased("a/x").await.unwrap().entry.unwrap().version, 1);
        assert_eq!(kv.get("a/none").await.unwrap().entry, None);
    }
    assert!(outside.get_stale("a/x").is_err());
    let key = || "a/x".to_owned();
    let txn = Txn {
        conditions: vec![Condition::Value { key: key(), is: Relation::Equal, than: "1".into() }],
        then: vec![
            Operation::Put { key: key(), value: "2".into(), ttl_ms: None, lease: None },
            Operation::Put { key: "a/y".to_owned(), value: "1".into(), ttl_ms: None, lease: None },
        ],
        otherwise: vec![Operation::Get { key: key() }],
    };
    let (succeeded, outcomes, revision) = outside.txn(txn.clone()).await.unwrap();
    assert!(succeeded && outcomes == [Outcome::Written(2), Outcome::Written(1)]);
    let (succeeded, outcomes, _) = one.txn(txn).await.unwrap();
    assert!(!succeeded);
    assert!(matches!(&outcomes[..], [Outcome::Got(Some(entry))] if entry.value == "2"));
    let page = two.scan("a/", None, 1).await.unwrap();
    assert_eq!((page.entries[0].0.as_str(), page.has_more), ("a/x", true));
    assert_eq!(two.scan("a/", Some("a/x"), 9).await.unwrap().entries.len(), 1);
    assert!(one.delete("a/x", Some(2)).await.unwrap().0);
    // The watch delivers all changes in order and can resume on another node.
    let changes = watch.next_revision().await.unwrap();
    assert_eq!((changes.len(), changes[0].revision), (1, first.revision));
    let changes = watch.next_revision().await.unwrap();
    assert_eq!((changes.len(), changes[1].revision), (2, revision));
    let mut elsewhere = one.watch("a/", Some(watch.revision())).await.unwrap();
    for watch in [&mut watch, &mut elsewhere] {
        let removed = watch.next().await.unwrap();
        assert_eq!((removed.key.as_str(), removed.value), ("a/x", None));
    }
    two.compact(revision).await.unwrap();
    let compacted = |machine: &Coordination| machine.usage().compacted;
    let at = cluster.coordinator(2);
    until("n2 has received the change", || {
        at.group().stale(compacted).unwrap().into_inner() == revision
    })
    .await;
    let mut late = two.watch("a/", Some(0)).await.unwrap();
    assert!(matches!(late.next().await, Err(KvError::Compacted(_))));
    let oversized = one.put("a/x", vec![0; 1024 * 1024 + 1]).await.unwrap_err();
    assert_eq!(oversized.to_string(), "bytes of the value of 1048577 exceeds limit 1048576");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_non_member_is_served_across_leader_changes() {
    let cluster = TestCluster::builder().voters(3).start(4).await;
    let (inside, outside) = (cluster.coordinator(1), cluster.coordinator(4));
    let (kv, remote_kv) = (inside.kv(), outside.kv());
    let mut watch = remote_kv.watch("a/", None).await.unwrap();
    let mut observer = outside.elections().observe("primary");
    assert_eq!(observer.next().await.unwrap(), None);
    // Transfers leadership, so that pending requests must move to the new leader.
    let transfer_leadership = async || {
        let leader = inside.group().leader();
        let next = (1..=3).map(|n| cluster.nodes[&n].id().name.clone());
        let next = next.into_iter().find(|next| Some(next) != leader.as_ref()).unwrap();
        let raft = cluster.nodes[&1].raft().unwrap();
        while raft.transfer("main", &next, TIMEOUT).await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let mut revisions = Vec::new();
    for n in 0..6 {
        if n % 2 == 1 {
            transfer_leadership().await;
        }
        revisions.push(kv.put(&format!("a/{n}"), n.to_string()).await.unwrap().revision);
        kv.put("b/other", n.to_string()).await.unwrap();
        let page = remote_kv.scan("a/", None, 100).await.unwrap();
        assert_eq!(page.entries.len(), n + 1, "a scan sees all acknowledged writes");
    }
    let page = remote_kv.scan("a/", Some("a/1"), 2).await.unwrap();
    let keys: Vec<&str> = page.entries.iter().map(|(key, _)| key.as_str()).collect();
    assert!(keys == ["a/2", "a/3"] && page.has_more);
    for revision in &revisions {
        assert_eq!(watch.next().await.unwrap().revision, *revision);
    }
    // A watch resumes from any retained revision, and fails for a compacted revision.
    let mut again = remote_kv.watch("a/", Some(revisions[3])).await.unwrap();
    assert_eq!(again.next().await.unwrap().key, "a/4");
    kv.compact(revisions[2]).await.unwrap();
    let mut late = remote_kv.watch("a/", Some(0)).await.unwrap();
    assert!(matches!(late.next().await, Err(KvError::Compacted(_))));

    let leadership = inside.elections().campaign("primary", options(LONG_TTL)).await.unwrap();
    assert_eq!(observer.next().await.unwrap().map(|leader| leader.token), Some(leadership.token()));
    assert_eq!(
        outside.elections().leader("primary").await.unwrap().unwrap().token,
        leadership.token()
    );
    let held = inside.locks().lock("door", options(LONG_TTL)).await.unwrap();
    let claimants = outside.locks().held("door").await.unwrap().unwrap();
    assert_eq!(claimants.holders[0].claim.token, held.token());
    let locks = outside.locks();
    let waits = tokio::spawn(async move { locks.lock("door", options(LONG_TTL)).await });
    let door = Resource::new(Kind::Lock, "door");
    until("the request is queued", || waiting(&cluster, 1, &door) == 1).await;
    transfer_leadership().await;
    held.release(TIMEOUT).await;
    // The waiter is notified long before its next poll is due.
    let granted = tokio::time::timeout(TIMEOUT, waits).await.unwrap().unwrap().unwrap();
    assert!(granted.is_held());
    leadership.resign(TIMEOUT).await;
    assert_eq!(observer.next().await.unwrap(), None);
    drop(granted);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_expires_with_its_ttl_or_its_lease() {
    let cluster = TestCluster::builder().voters(3).start(3).await;
    let kv = cluster.coordinator(1).kv();
    let short = Some(Duration::from_millis(100));
    kv.put_with("short", "v".into(), None, short, None).await.unwrap();
    let ends = async { while kv.get("short").await.unwrap().entry.is_some() {} };
    tokio::time::timeout(TIMEOUT, ends).await.unwrap();
    // The lease is renewed every 5 s, so it takes a stall of 15 s to lose it.
    let lease = kv.lease(Duration::from_secs(20), "n1").await.unwrap();
    let number = lease.number();
    kv.put_with("with-lease", "v".into(), None, None, Some(number)).await.unwrap();
    let end = |machine: &Coordination| machine.lease(number).map(|lease| lease.until);
    let read = cluster.coordinator(1).group().linearizable(TIMEOUT, end).await;
    let first = read.unwrap().into_inner().unwrap();
    let at = cluster.coordinator(2);
    until("the lease is renewed", || {
        at.group().stale(end).unwrap().into_inner().is_some_and(|until| until > first)
    })
    .await;
    assert!(kv.get("with-lease").await.unwrap().entry.is_some());
    lease.end(TIMEOUT).await;
    assert_eq!(kv.get("with-lease").await.unwrap().entry, None);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_is_granted_in_request_order() {
    let cluster = TestCluster::builder().voters(3).start(4).await;
    let resource = Resource::new(Kind::Lock, "l");
    let first = cluster.coordinator(1).locks().lock("l", options(LONG_TTL)).await.unwrap();
    let mut waiters = Vec::new();
    // Node 4 is not a member of the group.
    for n in [2, 3, 4] {
        let locks = cluster.coordinator(n).locks();
        // A non-member polls four times per TTL.
        let ttl = if n == 4 { Duration::from_secs(30) } else { LONG_TTL };
        waiters.push(tokio::spawn(async move { locks.lock("l", options(ttl)).await }));
        until("the request is queued", || waiting(&cluster, 1, &resource) == waiters.len()).await;
    }
    let locks = cluster.coordinator(2).locks();
    let taken = locks.lock("l", LockOptions { wait: Some(Duration::ZERO), ..options(LONG_TTL) });
    let taken = taken.await.unwrap_err();
    assert!(matches!(taken, LockError::Taken { .. }), "{taken}");
    let timed_out =
        locks.lock("l", LockOptions { wait: Some(Duration::from_millis(50)), ..options(LONG_TTL) });
    let timed_out = timed_out.await.unwrap_err();
    assert!(matches!(timed_out, LockError::TimedOut { .. }), "{timed_out}");
    until("the timed-out request is withdrawn", || waiting(&cluster, 1, &resource) == 3).await;
    let mut token = first.token();
    first.release(TIMEOUT).await;
    for (n, waiter) in waiters.into_iter().enumerate() {
        let guard = tokio::time::timeout(TIMEOUT, waiter).await.unwrap().unwrap().unwrap();
        assert!(guard.token() > token, "{} after {token}", guard.token());
        token = guard.token();
        until("others wait", || waiting(&cluster, 1, &resource) == 2 - n).await;
        // Dropping the guard also releases the lock.
        drop(guard);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_minority_serves_only_stale_reads() {
    let cluster = TestCluster::builder().voters(3).start(3).await;
    let kv = cluster.coordinator(1).kv();
    kv.put("k", "before").await.unwrap();
    until("n3 has the key", || cluster.coordinator(3).kv().get_stale("k").unwrap().entry.is_some())
        .await;
    cluster.isolate(3);
    let alone = cluster.coordinator(3).within(Duration::from_secs(3)).kv();
    let error = alone.put("k", "alone").await.unwrap_err();
    let read = alone.get("k").await.unwrap_err();
    assert_eq!(read.outcome(), CallOutcome::NotDone);
    assert_eq!(alone.get_stale("k").unwrap().entry.unwrap().value, "before");
    kv.put("k", "after").await.unwrap();
    cluster.heal();
    let healed = cluster.coordinator(3).kv().get("k").await.unwrap().entry.unwrap();
    // A write with an unknown outcome may have been applied. A not-done write must not have been.
    if error.outcome() == CallOutcome::NotDone {
        assert_eq!((healed.value.as_ref(), healed.version), (&b"after"[..], 2));
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_candidate_is_elected_when_the_leader_resigns() {
    let cluster = TestCluster::builder().voters(3).start(3).await;
    let mut observer = cluster.coordinator(3).elections().observe("chief");
    assert_eq!(observer.next().await.unwrap(), None);
    let campaign = |n: usize| {
        let elections = cluster.coordinator(n).elections();
        let owner = format!("n{n}");
        async move {
            let options =
                LockOptions { owner: owner.clone(), value: owner.into(), ..options(LONG_TTL) };
            elections.campaign("chief", options).await
        }
    };
    let first = campaign(1).await.unwrap();
    let seen = observer.next().await.unwrap().unwrap();
    assert_eq!((seen.owner.as_str(), seen.token), ("n1", first.token()));
    let second = tokio::spawn(campaign(2));
    let election = Resource::new(Kind::Election, "chief");
    until("n2 is a candidate", || waiting(&cluster, 3, &election) == 1).await;
    first.proclaim("busy").await.unwrap();
    assert_eq!(observer.next().await.unwrap().unwrap().value, "busy");
    first.resign(TIMEOUT).await;
    let second = tokio::time::timeout(TIMEOUT, second).await.unwrap().unwrap().unwrap();
    assert!(second.token() > seen.token);
    let seen = observer.next().await.unwrap().unwrap();
    assert_eq!((seen.owner.as_str(), seen.value.as_ref()), ("n2", &b"n2"[..]));
    assert_eq!(cluster.coordinator(1).elections().leader("chief").await.unwrap(), Some(seen));
    drop(second);
    assert_eq!(observer.next().await.unwrap(), None);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counting_primitives_keep_exact_counts_across_nodes() {
    let cluster = TestCluster::builder().voters(3).start(3).await;
    let resource = Resource::new(Kind::Semaphore, "s");
    let two = cluster.coordinator(1).semaphore("s", 3).acquire(2, options(LONG_TTL)).await.unwrap();
    let more = {
        let semaphore = cluster.coordinator(2).semaphore("s", 3);
        tokio::spawn(async move { semaphore.acquire(2, options(LONG_TTL)).await })
    };
    until("the request is queued", || waiting(&cluster, 1, &resource) == 1).await;
    two.release(TIMEOUT).await;
    drop(tokio::time::timeout(TIMEOUT, more).await.unwrap().unwrap().unwrap());
    let other =
        cluster.coordinator(3).semaphore("s", 3).acquire(4, options(LONG_TTL)).await.unwrap_err();
    assert!(other.to_string().contains("permits of 4 exceeds limit 3"), "{other}");

    let mut takers = Vec::new();
    for n in [1, 2, 3, 1, 2, 3] {
        let sequence = cluster.coordinator(n).sequence("ids");
        takers.push(tokio::spawn(async move {
            let mut taken = vec![sequence.next().await.unwrap()];
            taken.extend(sequence.take(5).await.unwrap());
            taken
        }));
    }
    let mut numbers = BTreeSet::new();
    for taker in takers {
        numbers.extend(taker.await.unwrap());
    }
    assert_eq!(numbers, (1..=36).collect());

    let arrive = |n: usize| {
        let barrier = cluster.coordinator(n).barrier("b", 3);
        tokio::spawn(async move { barrier.wait(LONG_TTL, "worker").await })
    };
    let early = [arrive(1), arrive(2)];
    let leases = |machine: &Coordination| machine.usage().leases;
    let at = cluster.coordinator(1);
    until("two parties have arrived", || at.group().stale(leases).unwrap().into_inner() == 2).await;
    assert!(early.iter().all(|waiter| !waiter.is_finished()));
    for waiter in early.into_iter().chain([arrive(3)]) {
        tokio::time::timeout(TIMEOUT, waiter).await.unwrap().unwrap().unwrap();
    }
    cluster.stop().await;
}

/// Retries while the group is unreachable: on a busy machine it may have no leader for seconds. All
/// these operations are idempotent.
struct RetryingLeases(Arc<dyn Leases>);

impl RetryingLeases {
    async fn again<T, F: Future<Output = Result<T, LeaseError>>>(
        request: impl Fn() -> F,
    ) -> Result<T, LeaseError> {
        let retried = async {
            loop {
                match request().await {
                    Err(LeaseError::Unreachable(_)) => {}
                    result => return result,
                }
            }
        };
        tokio::time::timeout(TIMEOUT, retried).await.expect("the group becomes available")
    }

    async fn acquire(&self, name: &str, by: &NodeId, ttl: Duration) -> Result<Lease, LeaseError> {
        Self::again(|| self.0.acquire(name, by, ttl)).await
    }

    async fn renew(&self, lease: &Lease, ttl: Duration) -> Result<(), LeaseError> {
        Self::again(|| self.0.renew(lease, ttl)).await
    }

    async fn release(&self, lease: &Lease) -> Result<(), LeaseError> {
        Self::again(|| self.0.release(lease)).await
    }

    async fn holder(&self, name: &str) -> Result<Option<NodeId>, LeaseError> {
        Self::again(|| self.0.holder(name)).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_isolated_holder_loses_its_lock_before_the_next_grant() {
    let cluster = TestCluster::builder().voters(3).start(3).await;
    let ttl = Duration::from_secs(8);
    let guard = cluster.coordinator(1).locks().lock("l", options(ttl)).await.unwrap();
    guard.fenced_write("data", "one").await.unwrap();
    cluster.isolate(1);
    let next = {
        let locks = cluster.coordinator(2).locks();
        tokio::spawn(async move { locks.lock("l", options(LONG_TTL)).await })
    };
    // This work never completes, so only losing the lock can stop it.
    let work = guard.run(std::future::pending::<()>());
    assert_eq!(tokio::time::timeout(TIMEOUT, work).await.unwrap(), Err(Lost));
    assert!(!guard.is_held());
    let next = tokio::time::timeout(TIMEOUT, next).await.unwrap().unwrap().unwrap();
    assert!(!guard.is_held(), "the lock has two holders");
    assert!(next.token() > guard.token());
    next.fenced_write("data", "two").await.unwrap();
    // The former holder reconnects and tries to write with its stale token.
    cluster.heal();
    let late = guard.fenced_write("data", "late").await.unwrap_err();
    assert_eq!(late, LockError::Lost(Lost));
    assert_eq!(cluster.coordinator(1).kv().get("data").await.unwrap().entry.unwrap().value, "two");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_singleton_lease_has_one_holder_at_a_time() {
    let cluster = TestCluster::builder().voters(3).start(3).await;
    let [one, two] = [1, 2].map(|n| RetryingLeases(cluster.nodes[&n].leases().unwrap()));
    let [me, other]: [NodeId; 2] = [1, 2].map(|n| cluster.nodes[&n].id().clone());
    let first = one.acquire("job", &me, LONG_TTL).await.unwrap();
    assert_eq!(one.acquire("job", &me, LONG_TTL).await.unwrap(), first);
    let held = two.acquire("job", &other, LONG_TTL).await.unwrap_err();
    assert_eq!(held, LeaseError::Held { name: "job".to_owned(), by: me.clone() });
    one.renew(&first, LONG_TTL).await.unwrap();
    // Another node finds the lease by its token, as this one would after a restart.
    two.renew(&first, LONG_TTL).await.unwrap();
    assert_eq!(two.holder("job").await.unwrap(), Some(me.clone()));
    one.release(&first).await.unwrap();
    one.release(&first).await.unwrap();
    let ended = one.renew(&first, LONG_TTL).await.unwrap_err();
    assert_eq!(ended, LeaseError::Over("job".to_owned()));
    let second = two.acquire("job", &other, Duration::from_millis(200)).await.unwrap();
    assert!(second.token > first.token);
    let ends = async { while one.holder("job").await.unwrap().is_some() {} };
    tokio::time::timeout(TIMEOUT, ends).await.expect("the lease expires");
    assert_eq!(two.renew(&second, LONG_TTL).await, Err(LeaseError::Over("job".to_owned())));
    assert!(one.acquire("job", &me, LONG_TTL).await.unwrap().token > second.token);
    cluster.stop().await;
}

/// Returns leases of the group `main`, with a TTL long enough for a busy machine.
fn fencing(node: &Node) -> Fencing {
    Fencing { leases: node.leases().unwrap(), ttl: Duration::from_secs(12) }
}

/// Sends its token when dropped.
struct SendOnDrop(tokio::sync::mpsc::UnboundedSender<u64>, u64);

impl Drop for SendOnDrop {
    fn drop(&mut self) {
        self.0.send(self.1).unwrap_or_default();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_singleton_moves_away_from_an_isolated_node() {
    let cluster = TestCluster::builder().voters(3).start(3).await;
    let (sender, mut received) = tokio::sync::mpsc::unbounded_channel();
    let (ended, mut ends) = tokio::sync::mpsc::unbounded_channel();
    for (n, node) in &cluster.nodes {
        let (sender, ended, n) = (sender.clone(), ended.clone(), *n);
        let work = move |turn: SingletonRun| {
            let until_dropped = SendOnDrop(ended.clone(), turn.token);
            sender.send((n, turn.token)).unwrap();
            async move {
                let _until_dropped = until_dropped;
                std::future::pending::<Result<(), String>>().await
            }
        };
        let singleton = node.singleton("job").unwrap().fenced(fencing(node));
        singleton.run(work).await.unwrap();
    }
    let mut next = async || tokio::time::timeout(TIMEOUT, received.recv()).await.unwrap().unwrap();
    let (at, token) = next().await;
    cluster.isolate(at);
    let (then, greater) = next().await;
    assert!(then != at && greater > token, "{greater} on n{then} after {token} on n{at}");
    // The isolated node receives no messages, so it must stop the singleton by its own clock.
    assert_eq!(tokio::time::timeout(TIMEOUT, ends.recv()).await.unwrap(), Some(token));
    cluster.heal();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leased_name_of_an_isolated_node_passes_to_another_process() {
    let cluster = TestCluster::builder().voters(3).start(3).await;
    let names = |n: usize| {
        let node = &cluster.nodes[&n];
        node.registry().linearizable(fencing(node)).unwrap()
    };
    let process = async |n: usize| {
        let processes = cluster.nodes[&n].processes();
        AnyProcess::from(
            &processes.spawn::<IdleProcess>((), SpawnOptions::default()).await.unwrap(),
        )
    };
    let [mine, other] = [process(1).await, process(2).await];
    // Retry while the outcome is unknown.
    let register = async |n: usize, process: &AnyProcess| loop {
        match names(n).register("ledger", process, Metadata::default()).await {
            Err(error) if error.outcome() == CallOutcome::Unknown => {}
            result => return result,
        }
    };
    let first = register(1, &mine).await.unwrap();
    let taken = register(2, &other).await.unwrap_err();
    assert!(matches!(taken, LeaseNameError::Taken { .. }), "{taken}");
    cluster.isolate(1);
    // The lease cannot be renewed: the process is stopped by its own node.
    tokio::time::timeout(TIMEOUT, mine.exited()).await.unwrap();
    let taken_over = async {
        loop {
            match register(2, &other).await {
                Err(LeaseNameError::Taken { .. }) => {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                result => return result.unwrap(),
            }
        }
    };
    let second = tokio::time::timeout(TIMEOUT, taken_over).await.unwrap();
    assert!(second.token > first.token);
    cluster.heal();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_side_with_the_lease_runs_programs() {
    let cluster = TestCluster::builder().voters(3).set("exec.split", "lease").start(3).await;
    let gate = |n: usize| cluster.nodes[&n].programs().supervisor().gate();
    until("all may run programs", || (1..=3).all(|n| gate(n) == Gate::Open)).await;
    cluster.isolate(3);
    until("n3 may not run programs", || matches!(gate(3), Gate::Shut(_))).await;
    until("the majority may run programs", || (1..=2).all(|n| gate(n) == Gate::Open)).await;
    cluster.heal();
    until("all may run programs again", || (1..=3).all(|n| gate(n) == Gate::Open)).await;
    cluster.stop().await;
}

#[tokio::test]
async fn the_library_writes_no_key_during_a_restore_of_the_keys() {
    use purlin::host::restoring::{Record, exempt};

    let cluster = TestCluster::builder().voters(1).start(1).await;
    let (host, kv) = (cluster.nodes[&1].host(), cluster.coordinator(1).kv());
    host.record_restore(Record { id: "1".to_owned(), ..Record::default() }).await.unwrap();
    let refused = kv.put("a", "early").await.unwrap_err();
    assert_eq!(refused.outcome(), purlin::core::Outcome::NotDone, "{refused}");
    exempt(kv.put("a", "restored")).await.unwrap();
    host.record_restore(Record::default()).await.unwrap();
    assert_eq!(kv.put("a", "late").await.unwrap().version, 2);
    cluster.stop().await;
}
