//! Leased names.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use purlin_core::{Advice, Clock, Instant, NodeId, Outcome, SystemClock, WallTime};
use purlin_fixtures::{FlakyLeases, TIMEOUT, until};
use purlin_names::{
    DistError, LeaseLost, LeaseNameError, LeasedName, LeasedNames, OnConflict, RegisterOptions,
    lease::{Fencing, InMemoryLeases, Leases},
    leased::TOKEN,
};
use purlin_process::{AnyProcess, Context, ExitReason, Info, Metadata, Server, SpawnOptions};

use crate::fixture::{cluster_of, none};

/// A clock that advances only when the test sets it.
#[derive(Debug, Default)]
struct ManualClock(AtomicU64);

impl Clock for ManualClock {
    fn now(&self) -> Instant {
        Instant::from_start(Duration::from_secs(self.0.load(Ordering::SeqCst)))
    }

    fn wall(&self) -> WallTime {
        SystemClock::new().wall()
    }
}

/// A server that forwards its `LeaseLost` notifications to the test.
struct Owner(tokio::sync::mpsc::UnboundedSender<LeaseLost>);

impl Server for Owner {
    const KIND: &'static str = "Owner";
    type Args = tokio::sync::mpsc::UnboundedSender<LeaseLost>;

    async fn init(sender: Self::Args, _ctx: &mut Context<Self>) -> Result<Self, ExitReason> {
        Ok(Self(sender))
    }

    async fn info(&mut self, info: Info, _ctx: &mut Context<Self>) {
        let Info::Message(message) = info else { return };
        if let Ok(lost) = message.downcast::<LeaseLost>() {
            self.0.send(*lost).unwrap();
        }
    }
}

/// Retries the registration until the name is free and the service replies.
async fn register(
    names: &LeasedNames,
    key: &str,
    process: &AnyProcess,
    on_conflict: OnConflict,
) -> LeasedName {
    let options = RegisterOptions { on_conflict, ..RegisterOptions::default() };
    let registered = tokio::time::timeout(TIMEOUT, async {
        loop {
            match names.register(key, process, options.clone()).await {
                Ok(leased) => return leased,
                Err(LeaseNameError::Taken { .. } | LeaseNameError::Unknown { .. }) => {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                Err(other) => panic!("{other}"),
            }
        }
    });
    registered.await.unwrap()
}

async fn taken_by(names: &LeasedNames, key: &str, process: &AnyProcess) -> NodeId {
    match names.register(key, process, none()).await {
        Err(LeaseNameError::Taken { key: taken, by }) if taken == key => by,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leased_name_has_one_holder_at_a_time() {
    let nodes = cluster_of(2).await;
    let leases: Arc<dyn Leases> = Arc::new(InMemoryLeases::new(Arc::new(SystemClock::new())));
    let fencing = Fencing { leases, ttl: TIMEOUT };
    let names = |n: usize| nodes[n].dist.registry().linearizable(fencing.clone()).unwrap();
    let names = [names(0), names(1)];
    let [a, b] = [nodes[0].cart(1).await, nodes[0].cart(2).await];
    let c = nodes[1].cart(3).await;
    let [a, b, c] = [&a, &b, &c].map(AnyProcess::from);
    assert_eq!(names[1].holder("ledger").await, Ok(None));
    let fields = Metadata::from_iter([("shop", "oslo"), (TOKEN, "999")]);
    let first = names[0].register("ledger", &a, fields).await.unwrap();
    assert_eq!(names[0].lookup("ledger"), Some(first.clone()));
    let token = first.token.to_string();
    let fields = [("purlin.token", token.as_str()), ("shop", "oslo")];
    assert!(first.entry.metadata.iter().eq(fields), "{:?}", first.entry.metadata);
    assert_eq!(first.entry.pid().as_ref(), Some(a.pid()));
    for names in &names {
        until("it is found", || names.lookup("ledger").as_ref() == Some(&first)).await;
        assert_eq!(names.holder("ledger").await.as_ref(), Ok(&Some(nodes[0].id().clone())));
    }
    // The name is taken for local and remote processes, but not in the unleased registry.
    assert_eq!(&taken_by(&names[0], "ledger", &b).await, nodes[0].id());
    assert_eq!(&taken_by(&names[1], "ledger", &c).await, nodes[0].id());
    nodes[1].dist.registry().register("ledger", &c, none()).unwrap();
    // A rejected registration does not keep the lease.
    let elsewhere = names[1].register("till", &a, none()).await.unwrap_err();
    assert!(matches!(elsewhere, LeaseNameError::Refused(DistError::Elsewhere { .. })));
    let no_key = names[0].register("", &a, none()).await.unwrap_err();
    assert_eq!((no_key.outcome(), no_key.advice()), (Outcome::NotDone, Advice::GiveUp));
    let d = nodes[0].cart(4).await;
    d.kill();
    d.exited().await;
    let ended = names[0].register("till", &d, none()).await.unwrap_err();
    assert!(matches!(ended, LeaseNameError::Refused(DistError::NoProcess(_))), "{ended}");
    let till = register(&names[1], "till", &c, OnConflict::Stop).await;
    // An unregistered name is free immediately.
    names[0].unregister("ledger").await.unwrap();
    assert_eq!(names[0].unregister("ledger").await, Err(DistError::Absent("ledger".into())));
    assert_eq!((names[0].lookup("ledger"), names[0].holder("ledger").await), (None, Ok(None)));
    assert!(a.is_alive());
    let second = names[0].register("ledger", &b, none()).await.unwrap();
    assert!(second.token > first.token);
    // The name is released when its process exits.
    b.stop(ExitReason::Normal);
    let third = register(&names[1], "ledger", &c, OnConflict::Stop).await;
    assert!(third.token > second.token);
    until("n1 finds it", || names[0].lookup("ledger").as_ref() == Some(&third)).await;
    until("n1 finds both", || names[0].lookup("till").as_ref() == Some(&till)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_that_cannot_renew_is_stopped_before_the_name_is_reassigned() {
    let nodes = cluster_of(2).await;
    let clock = Arc::new(ManualClock::default());
    let leases = Arc::new(InMemoryLeases::new(Arc::clone(&clock) as Arc<dyn Clock>));
    // The service's clock is frozen, so no lease expires until the test advances it.
    let ttl = Duration::from_secs(2);
    let flaky_leases = FlakyLeases::new(&leases);
    let short = Fencing { leases: Arc::clone(&flaky_leases) as _, ttl };
    let names = nodes[0].dist.registry().linearizable(short).unwrap();
    let others = Fencing { leases, ttl: TIMEOUT };
    let others = nodes[1].dist.registry().linearizable(others).unwrap();
    let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
    let owner = || nodes[0].processes.spawn::<Owner>(sender.clone(), SpawnOptions::default());
    let (stopped, survivor) = (owner().await.unwrap(), owner().await.unwrap());
    let [stopped, survivor] = [&stopped, &survivor].map(AnyProcess::from);
    let next = nodes[1].cart(0).await;
    let next = AnyProcess::from(&next);
    let ledger = register(&names, "ledger", &stopped, OnConflict::Stop).await;
    let till = register(&names, "till", &survivor, OnConflict::Tell).await;
    flaky_leases.set_unreachable(true);
    let lost = tokio::time::timeout(TIMEOUT, receiver.recv()).await.unwrap().unwrap();
    assert_eq!((&*lost.key, lost.token), ("till", till.token));
    tokio::time::timeout(TIMEOUT, stopped.exited()).await.unwrap();
    assert!(survivor.is_alive());
    assert_eq!((names.lookup("ledger"), names.lookup("till")), (None, None));
    // This node may still hold the lease, so no local process may reuse it with the same token.
    assert_eq!(&taken_by(&names, "ledger", &survivor).await, nodes[0].id());
    assert_eq!(&taken_by(&others, "ledger", &next).await, nodes[0].id());
    let unknown = names.register("new", &survivor, none()).await.unwrap_err();
    assert_eq!((unknown.outcome(), unknown.advice()), (Outcome::Unknown, Advice::Retry));
    assert!(names.holder("ledger").await.is_err());
    clock.0.fetch_add(ttl.as_secs(), Ordering::SeqCst);
    let again = others.register("ledger", &next, none()).await.unwrap();
    assert!(again.token > ledger.token);
    flaky_leases.set_unreachable(false);
    // The pending release now succeeds, after which this node can register the name again.
    let mine = register(&names, "till", &survivor, OnConflict::Stop).await;
    assert!(mine.token > till.token);
    assert_eq!(names.holder("ledger").await, Ok(Some(nodes[1].id().clone())));
}
