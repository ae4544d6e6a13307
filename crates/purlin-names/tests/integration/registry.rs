//! The registry, including kills, drains and partitions.

use std::{
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use purlin_cluster::OverlayConfig;
use purlin_core::{Advice, Outcome, event_log::Missed};
use purlin_fixtures::{TIMEOUT, TestMember, until};
use purlin_names::{
    ChangeReason, DistConfig, DistError, NameConflict, OnConflict, RegisterOptions, SyncTo,
};
use purlin_net::FaultRule;
use purlin_process::{Address, ExitReason, Metadata, ProcessRef, Processes, SpawnOptions};

use crate::fixture::{Add, Cart, Node, Sleeper, all_see, cluster_of, next, none};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_registered_name_resolves_to_its_process_on_every_node() {
    let nodes = cluster_of(3).await;
    let mut watch = nodes[2].dist.registry().watch("cart:", 0);
    let cart = nodes[0].cart(2).await;
    let registered = nodes[0].dist.registry().register("cart:1", &cart, none()).unwrap();
    assert_eq!(nodes[0].dist.registry().whereis("cart:1").as_ref(), Some(cart.pid()));
    for (node, items) in nodes.iter().zip(3..) {
        until("the node finds the name", || node.has("cart:1", &nodes[0])).await;
        let found = node.dist.registry().lookup("cart:1").unwrap();
        assert_eq!((found.version, found.pid()), (registered.version, Some(cart.pid().clone())));
        let address: Address<Cart> = node.dist.registry().address("cart:1").unwrap().unwrap();
        assert_eq!(address.call(Add(1)).await, Ok(items));
    }
    // Requesting the wrong kind of server fails.
    let other = nodes[2].dist.registry().address::<Sleeper>("cart:1").unwrap_err();
    assert_eq!((other.found.as_str(), other.wanted), ("Cart", "Sleeper"));
    // The name is taken on other nodes too.
    let second = nodes[1].cart(0).await;
    let refused = nodes[1].dist.registry().register("cart:1", &second, none()).unwrap_err();
    assert!(
        matches!(refused, DistError::NameTaken { ref by, .. } if by == cart.pid()),
        "{refused}"
    );
    // The name is removed when its process exits, and watchers receive the reason.
    cart.stop(ExitReason::failed("out of stock"));
    cart.exited().await;
    assert_eq!(nodes[0].dist.registry().lookup("cart:1"), None);
    assert_eq!(next(&mut watch).await, "cart:1 ->n1 registered");
    assert_eq!(next(&mut watch).await, "cart:1 n1>- crashed");
    until("n2 has received the removal", || nodes[1].dist.registry().lookup("cart:1").is_none())
        .await;
    nodes[1].dist.registry().register("cart:1", &second, none()).unwrap();
    assert_eq!(next(&mut watch).await, "cart:1 ->n2 registered");
    second.stop(ExitReason::Normal);
    assert_eq!(next(&mut watch).await, "cart:1 n2>- normal");
    // A resumed watch receives only the events after its revision.
    let mut again = nodes[2].dist.registry().watch("cart:", 2);
    assert_eq!(next(&mut again).await, "cart:1 ->n2 registered");
    assert_eq!(again.revision(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_names_of_an_incarnation_are_removed_with_it() {
    let mut nodes = cluster_of(4).await;
    let seed = nodes[0].transport.local_addr();
    let mut carts = Vec::new();
    for (n, node) in nodes.iter().enumerate() {
        let cart = node.cart(0).await;
        node.dist.registry().register(&format!("of:{}", n + 1), &cart, none()).unwrap();
        carts.push(cart);
    }
    for node in &nodes {
        until("the node has all four names", || {
            node.dist.registry().scan("of:", None, 9).len() == 4
        })
        .await;
    }
    let after = nodes[0].dist.registry().revision();
    let mut watch = nodes[0].dist.registry().watch("of:", after);
    // n4 is killed, n3 is drained.
    nodes.pop().unwrap().kill().await;
    assert_eq!(next(&mut watch).await, "of:4 n4>- node_down");
    let third = nodes.pop().unwrap();
    third.cluster.drain(TIMEOUT).await;
    assert_eq!(next(&mut watch).await, "of:3 n3>- node_drained");
    third.kill().await;
    // A new incarnation of n4 causes the old incarnation's rows to be removed.
    nodes.push(Node::start("n4", 2, &[seed]).await);
    all_see(&nodes).await;
    let cart = nodes[2].cart(0).await;
    nodes[2].dist.registry().register("of:4", &cart, none()).unwrap();
    assert_eq!(next(&mut watch).await, "of:4 ->n4 registered");
    let rows = |node: &Node| node.dist.rows().scan(b"", None, 100).len();
    for node in &nodes {
        until("only the rows of live nodes remain", || rows(node) == 3).await;
    }
    assert_eq!(nodes[0].dist.stats().malformed, 0);
}

/// Partitions the first node from the others, and waits until both sides have detected it.
async fn isolate_first(nodes: &[Node]) {
    let (first, others) = nodes.split_first().unwrap();
    for other in others {
        first.transport.faults().add(FaultRule::partition(other.id().name.clone())).unwrap();
        other.transport.faults().add(FaultRule::partition(first.id().name.clone())).unwrap();
    }
    until("both sides detect the partition", || {
        first.cluster.view().alive().count() == 1
            && others.iter().all(|node| node.cluster.view().alive().count() == others.len())
    })
    .await;
}

async fn heal(nodes: &[Node]) {
    for node in nodes {
        node.transport.faults().clear();
    }
    all_see(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_later_registration_keeps_a_name_after_a_partition_heals() {
    let nodes = cluster_of(3).await;
    let registry = |n: usize| nodes[n].dist.registry();
    let (old, kept) = (nodes[0].cart(5).await, nodes[0].cart(0).await);
    registry(0).register("shop", &old, none()).unwrap();
    registry(0).register("kept", &kept, none()).unwrap();
    for node in &nodes {
        until("the node has both names", || {
            node.has("shop", &nodes[0]) && node.has("kept", &nodes[0])
        })
        .await;
    }
    isolate_first(&nodes).await;
    until("hidden on the other side", || registry(1).lookup("kept").is_none()).await;
    assert!(registry(0).lookup("shop").is_some(), "local names stay visible");
    let new = nodes[1].cart(100).await;
    registry(1).register("shop", &new, none()).unwrap();
    // The loser's items are merged into the winner before the loser is stopped.
    let merged = Arc::new(AtomicUsize::new(0));
    let counting = Arc::clone(&merged);
    registry(0).on_conflict(move |lost: NameConflict| {
        let counting = Arc::clone(&counting);
        async move {
            counting.fetch_add(1, Ordering::SeqCst);
            let mine: ProcessRef<Cart> = lost.process.downcast().unwrap();
            let items = mine.call(Add(0)).await.unwrap();
            let winner: Address<Cart> = lost.registry.address(&lost.winner.key).unwrap().unwrap();
            winner.call(Add(items)).await.unwrap();
        }
    });
    let mut watch = registry(0).watch("shop", registry(0).revision());
    // Start waiting before the heal: the reason is unavailable once the process has exited.
    let end = tokio::spawn(async move { old.exited().await });
    tokio::task::yield_now().await;
    heal(&nodes).await;
    assert_eq!(next(&mut watch).await, "shop n1>n2 conflict");
    let reason = end.await.unwrap();
    assert!(matches!(&reason, ExitReason::Stopped(why) if why.contains("shop")), "{reason}");
    for node in &nodes {
        until("all see one holder", || node.has("shop", &nodes[1]) && node.has("kept", &nodes[0]))
            .await;
    }
    assert_eq!(merged.load(Ordering::SeqCst), 1);
    assert_eq!(new.call(Add(0)).await, Ok(105));
    assert_eq!(nodes[0].dist.stats().conflicts_lost, 1);
    assert_eq!(nodes[1].dist.stats().conflicts_lost, 0, "only one side loses");
    assert!(nodes.iter().all(|node| node.dist.stats().restored == 0), "nothing was sent again");
    // Dropping the node also drops its merge callback.
    drop(watch);
    for node in nodes {
        node.kill().await;
    }
    until("the callback is dropped", || Arc::strong_count(&merged) == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_loser_of_a_name_is_stopped_even_if_the_merge_callback_panics() {
    let nodes = cluster_of(2).await;
    for node in &nodes {
        node.dist.registry().on_conflict(|lost: NameConflict| -> std::future::Ready<()> {
            panic!("deliberate panic while merging {}", lost.mine.key)
        });
    }
    let carts = [nodes[0].cart(0).await, nodes[1].cart(0).await];
    isolate_first(&nodes).await;
    for (node, cart) in nodes.iter().zip(&carts) {
        node.dist.registry().register("shop", cart, none()).unwrap();
    }
    heal(&nodes).await;
    until("one is stopped", || carts.iter().filter(|cart| cart.is_alive()).count() == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_registrations_converge_on_one_holder() {
    let nodes = cluster_of(2).await;
    for round in 0..20 {
        let key = format!("race:{round}");
        let carts = [nodes[0].cart(0).await, nodes[1].cart(0).await];
        let options = || RegisterOptions { on_conflict: OnConflict::Tell, ..Default::default() };
        let both = [0, 1].map(|n| nodes[n].dist.registry().register(&key, &carts[n], options()));
        let holders = || [0, 1].map(|n| nodes[n].dist.registry().whereis(&key));
        until("both agree", || {
            let [a, b] = holders();
            a.is_some() && a == b
        })
        .await;
        let holder = holders()[0].clone().unwrap();
        assert!(carts.iter().any(|cart| *cart.pid() == holder), "{both:?}");
        assert!(carts.iter().all(|cart| cart.is_alive()), "the loser is only notified");
    }
    let lost: u64 = nodes.iter().map(|node| node.dist.stats().conflicts_lost).sum();
    assert!(lost <= 20, "one loser per name at most: {lost}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_the_overlay_members_that_are_not_neighbours_confirm_a_name() {
    let mut nodes: Vec<Node> = Vec::new();
    for n in 1..=5 {
        let seeds = Vec::from_iter(nodes.first().map(|seed| seed.transport.local_addr()));
        let transport = purlin_fixtures::transport(&format!("n{n}"), 1).await;
        let member = TestMember::with_overlay(transport, &seeds, OverlayConfig::forced());
        nodes.push(Node::on(member, DistConfig::default()));
    }
    all_see(&nodes).await;
    let (registry, cart) = (nodes[4].dist.registry(), nodes[4].cart(0).await);
    registry.register("cart", &cart, none()).unwrap();
    assert_eq!(registry.sync_to(SyncTo::All, TIMEOUT).await.unwrap().len(), 4);
    assert!(nodes.iter().all(|node| node.has("cart", &nodes[4])));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sync_to_reports_the_nodes_that_confirmed() {
    let nodes = cluster_of(3).await;
    let registry = nodes[0].dist.registry();
    let cart = nodes[0].cart(0).await;
    for n in 0..500 {
        registry.register(&format!("k:{n}"), &cart, none()).unwrap();
    }
    let confirmed = registry.sync_to(SyncTo::All, TIMEOUT).await.unwrap();
    assert_eq!(confirmed.len(), 2);
    for node in &nodes[1..] {
        assert_eq!(
            node.dist.registry().scan("k:", None, 1_000).len(),
            500,
            "visible without waiting"
        );
        assert_eq!(node.dist.registry().counts(), [(nodes[0].id().clone(), 500)]);
    }
    // Create a partition that the membership has not detected yet.
    let (third, first) = (nodes[2].id().name.clone(), nodes[0].id().name.clone());
    nodes[0].transport.faults().add(FaultRule::partition(third)).unwrap();
    nodes[2].transport.faults().add(FaultRule::partition(first)).unwrap();
    registry.register("late", &cart, none()).unwrap();
    let one = registry.sync_to(SyncTo::Nodes(1), TIMEOUT).await.unwrap();
    assert_eq!(one, [nodes[1].id().clone()]);
    // The call always times out. Repeat it if the machine was too slow even for n2 to confirm.
    let partly_confirmed = async {
        loop {
            let error =
                registry.sync_to(SyncTo::Nodes(2), Duration::from_millis(300)).await.unwrap_err();
            if !error.confirmed.is_empty() {
                break error;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let error = tokio::time::timeout(TIMEOUT, partly_confirmed).await.unwrap();
    assert_eq!((&*error.confirmed, error.wanted), (&[nodes[1].id().clone()][..], 2));
    assert_eq!((error.outcome(), error.advice()), (Outcome::Unknown, Advice::Retry));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_metadata_update_requires_the_latest_version_on_the_owning_node() {
    let nodes = cluster_of(2).await;
    let registry = nodes[0].dist.registry();
    let cart = nodes[0].cart(0).await;
    let meta = |color: &str| Metadata::from_iter([("color", color)]);
    let first = registry.register("a", &cart, meta("red")).unwrap();
    let second = registry.update("a", first.version, meta("green")).unwrap();
    assert!(second.version > first.version && second.since == first.since);
    let refused = registry.update("a", first.version, meta("blue")).unwrap_err();
    assert!(matches!(refused, DistError::Overwritten { is, .. } if is == second.version));
    assert_eq!(refused.advice(), Advice::Retry);
    let larger = |old: &Metadata| old.iter().chain([("size", "xl")]).collect();
    let third = registry.update_with("a", larger).unwrap();
    assert_eq!(
        (third.metadata.get("color"), third.metadata.get("size")),
        (Some("green"), Some("xl"))
    );
    let elsewhere = nodes[1].dist.registry();
    until("the other node has it", || {
        elsewhere.lookup("a").is_some_and(|entry| entry.version == third.version)
    })
    .await;
    let refused = elsewhere.update("a", third.version, none()).unwrap_err();
    let first_name = nodes[0].id().name.clone();
    assert_eq!(refused.advice(), Advice::RetryElsewhere(Some(first_name)));
    assert!(matches!(elsewhere.unregister("a"), Err(DistError::Elsewhere { .. })));
    assert_eq!(elsewhere.unregister("b"), Err(DistError::Absent("b".into())));
    registry.unregister("a").unwrap();
    until("the other node has received the removal", || elsewhere.lookup("a").is_none()).await;
    let mut watch = elsewhere.watch_key("a", 0);
    let reasons: Vec<ChangeReason> =
        std::iter::from_fn(|| watch.try_next()).map(|it| it.unwrap().change.why.clone()).collect();
    assert_eq!(
        (reasons.first(), reasons.last()),
        (Some(&ChangeReason::Registered), Some(&ChangeReason::Unregistered))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_listed_in_ordered_pages() {
    let nodes = cluster_of(2).await;
    let registry = nodes[0].dist.registry();
    let carts = [nodes[0].cart(0).await, nodes[1].cart(0).await];
    for n in 0..25 {
        registry.register(&format!("k:{n:02}"), &carts[0], none()).unwrap();
    }
    registry.register("other", &carts[0], none()).unwrap();
    let mut listed = Vec::new();
    let mut after: Option<String> = None;
    loop {
        let page = registry.scan("k:", after.as_deref(), 10);
        let Some(last) = page.last() else { break };
        after = Some(last.key.to_string());
        listed.extend(page.iter().map(|entry| entry.key.to_string()));
    }
    assert_eq!(listed, (0..25).map(|n| format!("k:{n:02}")).collect::<Vec<_>>());
    let range = registry.range(Bound::Included("k:03"), Bound::Excluded("k:05"), 10);
    assert_eq!(range.iter().map(|entry| &*entry.key).collect::<Vec<_>>(), ["k:03", "k:04"]);
    assert!(registry.range(Bound::Included("z"), Bound::Excluded("a"), 10).is_empty());
    // Shared keys have several processes each and are paged by cursor.
    for (cart, node) in carts.iter().zip(&nodes) {
        for key in ["pool", "pool2"] {
            node.dist.registry().register_shared(key, cart, none()).unwrap();
        }
    }
    until("all four entries are visible", || registry.scan_shared("pool", None, 10).len() == 4)
        .await;
    assert_eq!(registry.count_shared("pool"), 2);
    let first = registry.lookup_shared("pool", None, 1);
    let cursor = purlin_names::Cursor::after(&first[0]).to_string().parse().unwrap();
    let second = registry.lookup_shared("pool", Some(&cursor), 10);
    assert_eq!((first.len(), second.len()), (1, 1));
    assert_eq!(registry.scan_shared("pool", Some(&cursor), 10).len(), 3);
    assert!(registry.unregister_shared("pool", &carts[0]));
    assert!(!registry.unregister_shared("pool", &carts[0]));
    assert_eq!(registry.count_shared("pool"), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_scope_is_a_separate_namespace() {
    let nodes = cluster_of(2).await;
    let (registry, cart) = (nodes[0].dist.registry(), nodes[0].cart(0).await);
    registry.register("other", &cart, none()).unwrap();
    until("the other node has the name", || nodes[1].has("other", &nodes[0])).await;
    let night = registry.scope("night").unwrap();
    assert_eq!(night.lookup("other"), None);
    night.register("other", &cart, none()).unwrap();
    let there = nodes[1].dist.registry().scope("night").unwrap();
    until("the other node has the scope", || there.lookup("other").is_some()).await;
    let scopes = there.scopes("", None, 10);
    assert_eq!(scopes.iter().map(|scope| &**scope).collect::<Vec<_>>(), ["default", "night"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_beyond_a_limit_are_refused() {
    let config = DistConfig {
        entries_max: 3,
        metadata_bytes_max: 16,
        events_max: 2,
        scopes_max: 2,
        ..DistConfig::default()
    };
    let node = Node::with("n1", 1, &[], config).await;
    let registry = node.dist.registry();
    let cart = node.cart(0).await;
    let refused = |key: &str, meta| {
        let meta: Metadata = meta;
        registry.register(key, &cart, meta).unwrap_err().to_string()
    };
    assert_eq!(refused("", none()), "key of 0 bytes is outside 1 to 1024");
    assert_eq!(refused(&"k".repeat(1_025), none()), "key of 1025 bytes is outside 1 to 1024");
    assert_eq!(refused("a\0b", none()), "key contains a zero byte");
    let large = Metadata::from_iter([("note", "more than sixteen")]);
    assert_eq!(refused("a", large), "metadata of 21 bytes exceeds limit 16");
    assert_eq!(
        registry.scope(&"s".repeat(256)).unwrap_err().to_string(),
        "scope of 256 bytes is outside 1 to 255"
    );
    for n in 0..2 {
        registry.register(&format!("k{n}"), &cart, none()).unwrap();
    }
    // A lookup does not create a scope, but a registration does.
    assert_eq!(registry.scope("elsewhere").unwrap().lookup("k"), None);
    let (second, third) = (registry.scope("second").unwrap(), registry.scope("third").unwrap());
    second.register("k", &cart, none()).unwrap();
    let refused = registry.register("k3", &cart, none()).unwrap_err();
    assert_eq!(refused, DistError::TooMany { count: 3, max: 3 });
    registry.unregister("k1").unwrap();
    let refused = third.register("k", &cart, none()).unwrap_err();
    assert_eq!(refused, DistError::TooManyScopes { count: 2, max: 2 });
    // An emptied scope is removed, and is recreated by the next registration.
    assert!(second.lookup("k").is_some());
    second.unregister("k").unwrap();
    assert_eq!(registry.scopes("", None, 10), [Arc::from("default")]);
    third.register("k", &cart, none()).unwrap();
    third.unregister("k").unwrap();
    second.register("k", &cart, none()).unwrap();
    assert!(second.lookup("k").is_some(), "an existing handle finds the recreated scope");
    // A scope quota counts both names and shared keys, and keeps existing entries.
    second.set_quota(Some(1));
    let full = DistError::ScopeFull { scope: "second".into(), count: 1, max: 1 };
    assert_eq!(second.register_shared("more", &cart, none()).unwrap_err(), full);
    assert_eq!(second.register("more", &cart, none()).unwrap_err(), full);
    let groups = node.dist.groups();
    groups.set_quota(Some(0));
    let refused = groups.join("g", &cart, none()).unwrap_err().to_string();
    assert_eq!(refused, "scope \"default\" is full: 0 entries, limit 0");
    groups.set_quota(None);
    let joined = groups.join("g", &cart, none()).unwrap();
    // A metadata update requires the latest version.
    let meta = |n: &str| Metadata::from_iter([("n", n)]);
    let changed = groups.update("g", &cart, joined.version, meta("1")).unwrap();
    let refused = groups.update("g", &cart, joined.version, meta("2")).unwrap_err();
    let (key, expected) = ("g".to_owned(), joined.version);
    assert_eq!(refused, DistError::Overwritten { key, is: changed.version, expected });
    assert_eq!(groups.members("g")[0].metadata, meta("1"));
    let absent = registry.update_shared("g", &cart, joined.version, none()).unwrap_err();
    assert_eq!(absent, DistError::Absent("g".to_owned()));
    // A late watcher receives the range of events that it missed.
    let mut watch = second.watch("", 0);
    assert_eq!(watch.next().await, Err(Missed { first: 1, last: 6 }));
    assert_eq!(watch.next().await.unwrap().revision, 8);
    // All of a process's names are removed when it exits, which frees capacity.
    cart.stop(ExitReason::Normal);
    cart.exited().await;
    assert!(registry.scan("", None, 10).is_empty());
    until("the process's rows are removed", || registry.counts().is_empty()).await;
    // Registering an exited process or a remote process fails.
    let error = registry.register("g", &cart, none()).unwrap_err();
    assert!(matches!(error, DistError::NoProcess(_)), "{error}");
    let foreign = Processes::for_tests();
    let foreign = foreign.spawn_remote::<Cart>(0, SpawnOptions::default()).await.unwrap();
    let error = registry.register("f", &foreign, none()).unwrap_err();
    assert!(matches!(error, DistError::Elsewhere { .. }), "{error}");
}
