//! Process groups.

use std::collections::BTreeSet;

use purlin_core::NodeId;
use purlin_fixtures::{TIMEOUT, until};
use purlin_names::SyncTo;
use purlin_process::{Metadata, SpawnOptions};

use crate::fixture::{Add, Cart, Sleeper, cluster_of, none};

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
        node.dist.registry().sync_to(SyncTo::All, TIMEOUT).await.unwrap();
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
    let replies = groups.multi_call::<Cart, Add>("carts", &Add(1), TIMEOUT).await;
    let replies: Vec<u64> = replies.into_iter().map(|(_, reply)| reply.unwrap()).collect();
    assert_eq!(replies, [101; 3]);
    // Watchers see each leave with its reason.
    assert!(nodes[1].dist.groups().leave("carts", &sleeper));
    carts[2].kill();
    until("two are left", || groups.count("carts") == 2).await;
    for node in nodes.iter() {
        let on = groups.members_on("carts", node.id()).len();
        assert_eq!(groups.count_on("carts", node.id()), on);
    }
    let mut reasons = BTreeSet::new();
    while let Some(event) = watch.try_next() {
        reasons.insert(event.unwrap().change.why.as_str());
    }
    assert!(reasons.is_superset(&["crashed", "registered", "unregistered"].into()), "{reasons:?}");
}
