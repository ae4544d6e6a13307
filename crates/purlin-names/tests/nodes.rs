//! Tests names and groups on real nodes in one process, with loopback TLS, kills, drains and
//! partitions.
#![expect(clippy::unwrap_used, reason = "a broken fixture is a failed test")]

#[path = "../../purlin-net/tests/loopback/mod.rs"]
mod loopback;
#[path = "../../purlin-dist/tests/reached/mod.rs"]
mod reached;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use loopback::{PATIENCE, until};
use purlin_cluster::{
    Cluster, ClusterConfig, MembersRpc, Meta, Remote,
    discovery::{Schedule, StaticSeeds},
};
use purlin_core::{
    Advice, Clock, Hlc, Instant, NodeId, Outcome, Rng, SystemClock, WallTime, event_log::Missed,
};
use purlin_names::{
    Counted, Dist, DistConfig, DistError, Entry, Fed, Feed, FeedOptions, FetchConfig, Ground,
    LeaseLost, LeaseNameError, Leased, LeasedNames, Lost, OnConflict, RegisterOptions, RowKey,
    SyncTo, Watch, Why,
    lease::{self, Fencing, InMemoryLeases, Leases},
    leased::TOKEN,
};
use purlin_net::{FaultRule, Transport, rpc::Rpc};
use purlin_process::{
    Address, AnyProcess, Context, Envelope, ExitReason, Handle, Inbound, Info, Message,
    MessageKind, Metadata, ProcessRef, Processes, RemoteServer, Server, SpawnOptions, Undelivered,
};
use purlin_replica::ReplicaSet;
use reached::Reached;

/// A test server that holds an item count.
struct Cart(u64);

/// Adds items and replies with the new total.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
struct Add(u64);

impl Message for Add {
    type Reply = u64;
    const NAME: &'static str = "Cart.add";
}

impl Server for Cart {
    const KIND: &'static str = "Cart";
    type Args = u64;

    async fn init(items: u64, _ctx: &mut Context<Self>) -> Result<Self, ExitReason> {
        Ok(Self(items))
    }
}

impl Handle<Add> for Cart {
    async fn handle(&mut self, add: Add, _ctx: &mut Context<Self>) -> u64 {
        self.0 += add.0;
        self.0
    }
}

impl RemoteServer for Cart {
    fn receive(
        kind: MessageKind,
        payload: &[u8],
        inbound: Inbound,
    ) -> Result<Envelope<Self>, Undelivered> {
        match kind {
            Add::KIND => inbound.decode::<Self, Add>(payload),
            _ => Err(inbound.unknown::<Self>(kind)),
        }
    }
}

/// A second kind of server, which accepts no messages.
struct Sleeper;

impl Server for Sleeper {
    const KIND: &'static str = "Sleeper";
    type Args = ();

    async fn init((): (), _ctx: &mut Context<Self>) -> Result<Self, ExitReason> {
        Ok(Self)
    }
}

impl RemoteServer for Sleeper {
    fn receive(
        kind: MessageKind,
        _payload: &[u8],
        inbound: Inbound,
    ) -> Result<Envelope<Self>, Undelivered> {
        Err(inbound.unknown::<Self>(kind))
    }
}

struct Node {
    transport: Transport,
    cluster: Cluster,
    processes: Processes,
    dist: Dist,
}

impl Node {
    async fn start(name: &str, life: u64, seeds: &[SocketAddr]) -> Self {
        Self::with(name, life, seeds, DistConfig::default()).await
    }

    async fn with(text: &str, life: u64, seeds: &[SocketAddr], config: DistConfig) -> Self {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let on_loopback = loopback::config(text, life);
        let transport =
            Transport::bind(on_loopback, Arc::clone(&clock), Rng::from_os()).await.unwrap();
        let processes = Processes::new(transport.node().clone(), Arc::clone(&clock));
        let rpc = Rpc::new(&transport);
        let remote = Remote::start(&transport, &processes);
        let meta = Meta::new(transport.advertise());
        let seeds = seeds.iter().map(ToString::to_string);
        let seeds = StaticSeeds::parse(seeds, Schedule::default(), clock, Rng::from_os());
        let seeds = Box::new(seeds.unwrap());
        let cluster =
            Cluster::start(ClusterConfig::new(meta), transport.clone(), seeds, Rng::from_os())
                .unwrap();
        let hlc = Arc::new(Hlc::new(transport.node()));
        let rows =
            ReplicaSet::start(DistConfig::replica(), &transport, hlc, Rng::from_os()).unwrap();
        let rpc = MembersRpc::new(cluster.clone(), transport.clone(), rpc);
        let (members, local) = (cluster.clone(), processes.clone());
        let ground = Ground { cluster: members, rpc, remote, processes: local, rows };
        let dist = Dist::start(config, ground, Rng::from_os()).unwrap();
        Self { transport, cluster, processes, dist }
    }

    fn id(&self) -> &NodeId {
        self.transport.node()
    }

    async fn cart(&self, items: u64) -> ProcessRef<Cart> {
        self.processes.spawn_remote::<Cart>(items, SpawnOptions::default()).await.unwrap()
    }

    fn has(&self, key: &str, of: &Self) -> bool {
        self.dist.registry().lookup(key).is_some_and(|entry| entry.at.owner == *of.id())
    }

    /// Simulates a crash: the node sends no leave message, and its address refuses connections.
    async fn kill(self) {
        self.cluster.stop().await;
        self.transport.close();
    }
}

async fn cluster_of(count: usize) -> Vec<Node> {
    let mut nodes = vec![Node::start("n1", 1, &[]).await];
    let seed = nodes[0].transport.local_addr();
    for n in 2..=count {
        nodes.push(Node::start(&format!("n{n}"), 1, &[seed]).await);
    }
    all_see(&nodes).await;
    nodes
}

async fn all_see(nodes: &[Node]) {
    for node in nodes {
        node.cluster.wait_for_members(nodes.len(), PATIENCE).await.unwrap();
        let left = || node.cluster.view().alive().count();
        until("only these nodes are alive", || left() == nodes.len()).await;
    }
}

/// Returns the next event as a short string.
async fn next(watch: &mut Watch) -> String {
    let event = tokio::time::timeout(PATIENCE, watch.next()).await.expect("an event").unwrap();
    let side = |it: &Option<Arc<Entry>>| {
        it.as_ref().map_or_else(|| "-".into(), |it| it.at.owner.name.to_string())
    };
    let change = &event.change;
    let (before, now) = (side(&change.before), side(&change.now));
    format!("{} {before}>{now} {}", change.entry().key, change.why.as_str())
}

fn none() -> Metadata {
    Metadata::default()
}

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
    third.cluster.drain(PATIENCE).await;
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
async fn cut_off_first(nodes: &[Node]) {
    let (first, others) = nodes.split_first().unwrap();
    for other in others {
        first.transport.faults().add(FaultRule::cut(other.id().name.clone())).unwrap();
        other.transport.faults().add(FaultRule::cut(first.id().name.clone())).unwrap();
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
    cut_off_first(&nodes).await;
    until("hidden on the other side", || registry(1).lookup("kept").is_none()).await;
    assert!(registry(0).lookup("shop").is_some(), "local names stay visible");
    let new = nodes[1].cart(100).await;
    registry(1).register("shop", &new, none()).unwrap();
    // The loser's items are merged into the winner before the loser is stopped.
    let merged = Arc::new(AtomicUsize::new(0));
    let counting = Arc::clone(&merged);
    registry(0).on_conflict(move |lost: Lost| {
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
        node.dist.registry().on_conflict(|lost: Lost| -> std::future::Ready<()> {
            panic!("deliberate panic while merging {}", lost.mine.key)
        });
    }
    let carts = [nodes[0].cart(0).await, nodes[1].cart(0).await];
    cut_off_first(&nodes).await;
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
async fn sync_to_reports_the_nodes_that_confirmed() {
    let nodes = cluster_of(3).await;
    let registry = nodes[0].dist.registry();
    let cart = nodes[0].cart(0).await;
    for n in 0..500 {
        registry.register(&format!("k:{n}"), &cart, none()).unwrap();
    }
    let confirmed = registry.sync_to(SyncTo::All, PATIENCE).await.unwrap();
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
    nodes[0].transport.faults().add(FaultRule::cut(third)).unwrap();
    nodes[2].transport.faults().add(FaultRule::cut(first)).unwrap();
    registry.register("late", &cart, none()).unwrap();
    let one = registry.sync_to(SyncTo::Nodes(1), PATIENCE).await.unwrap();
    assert_eq!(one, [nodes[1].id().clone()]);
    let error = registry.sync_to(SyncTo::Nodes(2), Duration::from_millis(300)).await.unwrap_err();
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
    let whys: Vec<Why> =
        std::iter::from_fn(|| watch.try_next()).map(|it| it.unwrap().change.why.clone()).collect();
    assert_eq!((whys.first(), whys.last()), (Some(&Why::Registered), Some(&Why::Unregistered)));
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
    assert_eq!(registry.scopes("", None, 10), ["default".into()]);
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_reaches_its_members_on_every_node() {
    let nodes = cluster_of(3).await;
    let mut carts = Vec::new();
    let mut watch = nodes[0].dist.groups().monitor("carts", 0);
    for (n, node) in nodes.iter().enumerate() {
        let cart = node.cart(10).await;
        // n3's member has weight 0 and is never picked.
        let weight = if n == 2 { "0" } else { "5" };
        node.dist.groups().join("carts", &cart, none()).unwrap();
        let metadata = Metadata::from_iter([("weight", weight)]);
        node.dist.groups().join("carts", &cart, metadata).unwrap();
        carts.push(cart);
    }
    let sleeper =
        nodes[1].processes.spawn_remote::<Sleeper>((), SpawnOptions::default()).await.unwrap();
    let weightless = Metadata::from_iter([("weight", "0")]);
    nodes[1].dist.groups().join("carts", &sleeper, weightless).unwrap();
    for node in &nodes {
        node.dist.registry().sync_to(SyncTo::All, PATIENCE).await.unwrap();
    }
    for node in &nodes {
        assert_eq!(node.dist.groups().count("carts"), 4);
        assert_eq!(node.dist.groups().members("carts").len(), 4);
        assert_eq!(node.dist.groups().list("", None, 10), [("carts".into(), 4)]);
        let nearest = node.dist.groups().nearest("carts").unwrap();
        assert_eq!(nearest.at.owner, *node.id());
    }
    let groups = nodes[0].dist.groups();
    assert_eq!(nodes[1].dist.groups().local_members("carts").len(), 2);
    assert_eq!(groups.members_on("carts", nodes[2].id()).len(), 1);
    assert_eq!(groups.counts().iter().map(|(_, count)| count).sum::<usize>(), 4);
    let picked: BTreeSet<NodeId> =
        (0..200).filter_map(|_| groups.pick("carts")).map(|it| it.at.owner.clone()).collect();
    assert_eq!(picked, [nodes[0].id().clone(), nodes[1].id().clone()].into());
    assert_eq!(groups.pick_by("carts", |_| 0), None);
    let published = groups.publish::<Cart, Add>("carts", &Add(90));
    assert_eq!((published.sent, published.skipped, &*published.refused), (3, 1, &[][..]));
    let answers = groups.multi_call::<Cart, Add>("carts", &Add(1), PATIENCE).await;
    let answers: Vec<u64> = answers.into_iter().map(|(_, answer)| answer.unwrap()).collect();
    assert_eq!(answers, [101; 3]);
    // Watchers see each leave with its reason.
    assert!(nodes[1].dist.groups().leave("carts", &sleeper));
    carts[2].kill();
    until("two are left", || groups.count("carts") == 2).await;
    for node in nodes.iter() {
        let on = groups.members_on("carts", node.id()).len();
        assert_eq!(groups.count_on("carts", node.id()), on);
    }
    let mut whys = BTreeSet::new();
    while let Some(event) = watch.try_next() {
        whys.insert(event.unwrap().change.why.as_str());
    }
    assert!(whys.is_superset(&["crashed", "registered", "unregistered"].into()), "{whys:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_stays_present_until_its_last_presence_ends() {
    let mut nodes = cluster_of(3).await;
    let presence = nodes[0].dist.presence().clone();
    let device = |name: &str| Metadata::from_iter([("device", name)]);
    let socket = nodes[1].cart(0).await;
    nodes[1].dist.presence().track("room", "ada", &socket, device("phone")).unwrap();
    let held = nodes[2].dist.presence().track_while_held("room", "ada", device("desk")).unwrap();
    // Renew immediately with a longer lease, so that the presence outlives the first lease.
    let short = Duration::from_secs(2);
    presence.lease("room", "bob", "tab", device("web"), short).unwrap();
    let begun = tokio::time::Instant::now();
    presence.lease("room", "bob", "tab", device("web"), 10 * PATIENCE).unwrap();
    assert_eq!(presence.get("room", "bob").len(), 1, "a writer reads what it wrote");
    until("all three are seen", || presence.count("room") == 3).await;
    assert_eq!(presence.get("room", "ada").len(), 2);
    let keys: Vec<_> = presence.list("room", None, 9).iter().map(|it| it.key.clone()).collect();
    assert_eq!(keys.iter().map(|key| &**key).collect::<Vec<_>>(), ["ada", "ada", "bob"]);
    assert_eq!(presence.topics("r", None, 9), [("room".into(), 3)]);
    let mut watch = presence.watch("room", presence.revision());
    held.update(device("sofa")).unwrap();
    assert_eq!(next(&mut watch).await, "ada n3>n3 updated");
    // A renewed lease stays valid, and an unrenewed one expires.
    tokio::time::sleep_until(begun + 2 * short).await;
    assert_eq!(presence.get("room", "bob").len(), 1);
    presence.lease("room", "bob", "tab", device("web"), Duration::from_millis(100)).unwrap();
    assert_eq!(next(&mut watch).await, "bob n1>- expired");
    assert!(!presence.release("room", "bob", "tab"));
    drop(held);
    assert_eq!(next(&mut watch).await, "ada n3>- unregistered");
    // Kill the node of the last presence.
    nodes.remove(1).kill().await;
    assert_eq!(next(&mut watch).await, "ada n2>- node_down");
    assert_eq!((presence.count("room"), presence.topics("", None, 9).len()), (0, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_reconnects_after_a_drain_causes_no_leave() {
    let mut nodes = cluster_of(2).await;
    let there = nodes[1].dist.presence().clone();
    let (ada, bob) = (
        there.track_while_held("room", "ada", none()).unwrap(),
        there.track_while_held("room", "bob", none()).unwrap(),
    );
    let presence = nodes[0].dist.presence().clone();
    until("both are seen", || presence.count("room") == 2).await;
    let (tell, mut told) = tokio::sync::mpsc::unbounded_channel();
    let handling = presence.on_diff("room", Duration::from_secs(5), move |diff| {
        let tell = tell.clone();
        async move {
            let names = |entries: Vec<&Arc<Entry>>| {
                entries.iter().map(|entry| entry.key.to_string()).collect::<Vec<_>>().join(" ")
            };
            let said = format!(
                "+{} ~{} -{}",
                names(diff.joins.iter().collect()),
                names(diff.updates.iter().map(|update| &update.now).collect()),
                names(diff.leaves.iter().map(|(left, _)| left).collect()),
            );
            tell.send(said.clone()).unwrap();
            assert!(!said.starts_with("+eve"), "a handler may fail");
        }
    });
    // The other node is drained; ada connects here at once, bob does not.
    nodes[1].cluster.drain(PATIENCE).await;
    until("the drained node's presences are removed", || presence.count("room") == 0).await;
    let back = presence.track_while_held("room", "ada", none()).unwrap();
    let mut next = async || tokio::time::timeout(PATIENCE, told.recv()).await.unwrap().unwrap();
    assert_eq!(next().await, "+ ~ada -");
    assert_eq!(next().await, "+ ~ -bob");
    let eve = presence.track_while_held("room", "eve", none()).unwrap();
    assert_eq!(next().await, "+eve ~ -");
    drop(eve);
    assert_eq!(next().await, "+ ~ -eve");
    drop(handling);
    drop(back);
    drop((ada, bob));
    nodes.pop().unwrap().kill().await;
}

/// A client's copy of a topic, built from a feed.
#[derive(Default)]
struct Copy {
    rows: BTreeMap<RowKey, Arc<Entry>>,
    pages: usize,
    is_complete: bool,
}

impl Copy {
    fn take(&mut self, fed: Fed) {
        match fed {
            Fed::Page(page) => {
                if page.first {
                    *self = Self::default();
                }
                assert!(!self.is_complete, "a page after the last");
                self.pages += 1;
                self.is_complete = page.last;
                page.entries.into_iter().for_each(|entry| self.put(entry));
            }
            Fed::Diff(diff) => {
                assert!(!diff.missed);
                diff.leaves.iter().for_each(|(left, _)| drop(self.rows.remove(&left.at)));
                for update in diff.updates {
                    self.rows.remove(&update.before.at);
                    self.put(update.now);
                }
                diff.joins.into_iter().for_each(|entry| self.put(entry));
            }
        }
    }

    fn put(&mut self, entry: Arc<Entry>) {
        let known = self.rows.get(&entry.at);
        if known.is_none_or(|known| known.version < entry.version) {
            self.rows.insert(entry.at.clone(), entry);
        }
    }

    fn keys(&self) -> BTreeSet<String> {
        self.rows.values().map(|entry| entry.key.to_string()).collect()
    }

    async fn until(&mut self, feed: &mut Feed, holds: impl Fn(&Self) -> bool) {
        let waited = tokio::time::timeout(PATIENCE, async {
            while !holds(self) {
                self.take(feed.next().await);
            }
        });
        assert!(waited.await.is_ok(), "the copy has {:?}", self.keys());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_feed_keeps_a_copy_current_across_resumptions() {
    let nodes = [
        Node::with("n1", 1, &[], DistConfig { events_max: 64, ..DistConfig::default() }).await,
        Node::start("n2", 1, &[]).await,
    ];
    nodes[1].cluster.wait_for_members(1, PATIENCE).await.unwrap();
    let presence = nodes[0].dist.presence().clone();
    let come = |n: usize| presence.track_while_held("room", &format!("{n:03}"), none()).unwrap();
    let mut there: BTreeMap<usize, _> = (0..50).map(|n| (n * 2, come(n * 2))).collect();
    let options = FeedOptions { page: 10, calm_for: Duration::ZERO };
    let (mut feed, mut copy) = (presence.feed("room", None, options), Copy::default());
    copy.take(feed.next().await);
    // Change keys both within and after the page that was already sent.
    there.insert(1, come(1));
    there.insert(99, come(99));
    there.remove(&0);
    there.remove(&98);
    there[&2].update(Metadata::from_iter([("mood", "calm")])).unwrap();
    assert_eq!(feed.place(), None, "pages remain");
    let names = |there: &BTreeMap<usize, _>| -> BTreeSet<String> {
        there.keys().map(|n| format!("{n:03}")).collect()
    };
    let whole = names(&there);
    copy.until(&mut feed, |copy| copy.is_complete && copy.keys() == whole).await;
    assert!(copy.pages >= 5 && copy.rows.values().any(|it| it.metadata.get("mood").is_some()));
    // Drop the feed, then resume from its cursor.
    let place = feed.place();
    drop(feed);
    there.remove(&4);
    there.insert(3, come(3));
    let mut feed = presence.feed("room", place, options);
    let (pages, whole) = (copy.pages, names(&there));
    copy.until(&mut feed, |copy| copy.keys() == whole).await;
    assert_eq!(copy.pages, pages, "nothing was sent again");
    // An expired cursor restarts the feed at the first page.
    let place = feed.place();
    drop(feed);
    (200..300).for_each(|n| drop(there.insert(n, come(n))));
    let mut feed = presence.feed("room", place, options);
    let whole = names(&there);
    copy.until(&mut feed, |copy| copy.is_complete && copy.keys() == whole).await;
    assert!(copy.pages >= 15, "{}", copy.pages);
    // A cursor beyond the current revision, as from another incarnation, also restarts the feed.
    let mut feed = presence.feed("room", Some(u64::MAX), options);
    assert!(
        matches!(feed.next().await, Fed::Page(page) if page.first && page.count == there.len())
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_count_feed_reports_counts_per_node() {
    let nodes = cluster_of(2).await;
    let presence = nodes[0].dist.presence().clone();
    let there = nodes[1].dist.presence().clone();
    let held = |n: usize| there.track_while_held("room/1", &format!("{n}"), none()).unwrap();
    let mut others: Vec<_> = (0..3).map(held).collect();
    let here = presence.track_while_held("room/1", "ada", none()).unwrap();
    let elsewhere = presence.track_while_held("street", "bob", none()).unwrap();
    until("all four presences are visible", || presence.count("room/1") == 4).await;
    let mut counts = presence.watch_counts("room/", None, Duration::from_millis(1));
    let said = |counted: Counted| -> Vec<String> {
        let nodes = |nodes: Vec<(NodeId, usize)>| {
            let nodes = nodes.into_iter().map(|(node, count)| format!("{}:{count}", node.name));
            nodes.collect::<Vec<_>>().join(" ")
        };
        let topics = counted.topics.into_iter();
        topics.map(|it| format!("{} {} {}", it.topic, it.count, nodes(it.nodes))).collect()
    };
    let first = counts.next().await;
    assert!(first.first && first.last);
    assert_eq!(said(first), ["room/1 4 n1:1 n2:3"]);
    drop(elsewhere);
    others.truncate(1);
    let mut last = Vec::new();
    while last != ["room/1 2 n1:1 n2:1"] {
        last = said(tokio::time::timeout(PATIENCE, counts.next()).await.expect("a count"));
    }
    let place = counts.place();
    drop(counts);
    drop(here);
    drop(others);
    until("the topic is empty", || presence.count("room/1") == 0).await;
    let mut counts = presence.watch_counts("room/", place, Duration::ZERO);
    let gone = counts.next().await;
    assert!(!gone.first);
    assert_eq!(said(gone), ["room/1 0 "], "only what changed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_presences_of_one_key_are_limited() {
    let config = DistConfig { presences_per_key_max: 2, ..DistConfig::default() };
    let node = Node::with("n1", 1, &[], config).await;
    let presence = node.dist.presence();
    let lease = |key: &str, session: &str| {
        presence.lease("room", key, session, none(), Duration::from_secs(60))
    };
    lease("ada", "a").unwrap();
    lease("ada", "b").unwrap();
    let refused = lease("ada", "c").unwrap_err();
    let expected = DistError::TooManyOfKey { key: "ada".into(), count: 2, max: 2 };
    assert_eq!((&refused, refused.outcome()), (&expected, Outcome::NotDone));
    lease("ada", "a").expect("a renewal needs no capacity");
    lease("bob", "a").expect("another key");
    presence.release("room", "ada", "b");
    lease("ada", "c").expect("the release freed capacity");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_readers_of_a_topic_fetch_each_key_once() {
    let node = Node::start("n1", 1, &[]).await;
    let presence = node.dist.presence();
    let held: Vec<_> = (0..100)
        .map(|n| presence.track_while_held("room", &format!("user:{n}"), none()).unwrap())
        .collect();
    let asked = Arc::new(AtomicUsize::new(0));
    let counting = Arc::clone(&asked);
    let fetcher =
        presence.fetcher(FetchConfig::default(), move |keys: Vec<Arc<str>>| {
            counting.fetch_add(keys.len(), Ordering::SeqCst);
            async move {
                Ok(keys.into_iter().map(|key| (Arc::clone(&key), key.to_uppercase())).collect())
            }
        });
    let readers = (0..1_000).map(|_| {
        let (fetcher, presence) = (fetcher.clone(), presence.clone());
        tokio::spawn(async move {
            let there = presence.list("room", None, 200);
            fetcher.get(there.iter().map(|entry| Arc::clone(&entry.key))).await.unwrap()
        })
    });
    for reader in readers.collect::<Vec<_>>() {
        let names = reader.await.unwrap();
        assert_eq!((names.len(), names["user:7"].as_str()), (100, "USER:7"));
    }
    assert_eq!(asked.load(Ordering::SeqCst), 100);
    drop(held);
}

/// A clock that advances only when the test sets it.
#[derive(Debug, Default)]
struct Hands(AtomicU64);

impl Clock for Hands {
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

    async fn init(tell: Self::Args, _ctx: &mut Context<Self>) -> Result<Self, ExitReason> {
        Ok(Self(tell))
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
) -> Leased {
    let options = RegisterOptions { on_conflict, ..RegisterOptions::default() };
    let registered = tokio::time::timeout(PATIENCE, async {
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
    let fencing = Fencing { leases, ttl: PATIENCE };
    let names = |n: usize| nodes[n].dist.registry().linearizable(fencing.clone()).unwrap();
    let names = [names(0), names(1)];
    let [a, b] = [nodes[0].cart(1).await, nodes[0].cart(2).await];
    let c = nodes[1].cart(3).await;
    let [a, b, c] = [&a, &b, &c].map(AnyProcess::from);
    assert_eq!(names[1].holder("ledger").await, Ok(None));
    let said = Metadata::from_iter([("shop", "oslo"), (TOKEN, "999")]);
    let first = names[0].register("ledger", &a, said).await.unwrap();
    assert_eq!(names[0].lookup("ledger"), Some(first.clone()));
    let token = first.token.to_string();
    let said = [("purlin.token", token.as_str()), ("shop", "oslo")];
    assert!(first.entry.metadata.iter().eq(said), "{:?}", first.entry.metadata);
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
    let hands = Arc::new(Hands::default());
    let leases = Arc::new(InMemoryLeases::new(Arc::clone(&hands) as Arc<dyn Clock>));
    // The service's clock is frozen, so no lease expires until the test advances it.
    let ttl = Duration::from_secs(2);
    let reached = Reached::new(&leases);
    let short = Fencing { leases: Arc::clone(&reached) as _, ttl };
    let names = nodes[0].dist.registry().linearizable(short).unwrap();
    let others = Fencing { leases, ttl: PATIENCE };
    let others = nodes[1].dist.registry().linearizable(others).unwrap();
    let (tell, mut told) = tokio::sync::mpsc::unbounded_channel();
    let owner = || nodes[0].processes.spawn::<Owner>(tell.clone(), SpawnOptions::default());
    let (stopped, goes_on) = (owner().await.unwrap(), owner().await.unwrap());
    let [stopped, goes_on] = [&stopped, &goes_on].map(AnyProcess::from);
    let next = nodes[1].cart(0).await;
    let next = AnyProcess::from(&next);
    let ledger = register(&names, "ledger", &stopped, OnConflict::Stop).await;
    let till = register(&names, "till", &goes_on, OnConflict::Tell).await;
    reached.cut(true);
    let lost = tokio::time::timeout(PATIENCE, told.recv()).await.unwrap().unwrap();
    assert_eq!((&*lost.key, lost.token), ("till", till.token));
    tokio::time::timeout(PATIENCE, stopped.exited()).await.unwrap();
    assert!(goes_on.is_alive());
    assert_eq!((names.lookup("ledger"), names.lookup("till")), (None, None));
    // This node may still hold the lease, so no local process may reuse it with the same token.
    assert_eq!(&taken_by(&names, "ledger", &goes_on).await, nodes[0].id());
    assert_eq!(&taken_by(&others, "ledger", &next).await, nodes[0].id());
    let unknown = names.register("new", &goes_on, none()).await.unwrap_err();
    assert_eq!((unknown.outcome(), unknown.advice()), (Outcome::Unknown, Advice::Retry));
    assert!(names.holder("ledger").await.is_err());
    hands.0.fetch_add(ttl.as_secs(), Ordering::SeqCst);
    let again = others.register("ledger", &next, none()).await.unwrap();
    assert!(again.token > ledger.token);
    reached.cut(false);
    // The pending release now succeeds, after which this node can register the name again.
    let mine = register(&names, "till", &goes_on, OnConflict::Stop).await;
    assert!(mine.token > till.token);
    assert_eq!(names.holder("ledger").await, Ok(Some(nodes[1].id().clone())));
}
