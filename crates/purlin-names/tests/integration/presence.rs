//! Presence, with its diffs, feeds and fetchers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use purlin_core::{NodeId, Outcome};
use purlin_fixtures::{TIMEOUT, until};
use purlin_names::{
    CountBatch, DistConfig, DistError, Entry, Feed, FeedItem, FeedOptions, FetchConfig, RowKey,
};
use purlin_process::Metadata;

use crate::fixture::{Node, cluster_of, next, none};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_stays_present_until_its_last_presence_ends() {
    let mut nodes = cluster_of(3).await;
    let presence = nodes[0].dist.presence().clone();
    let device = |name: &str| Metadata::from_iter([("device", name)]);
    let socket = nodes[1].cart(0).await;
    nodes[1].dist.presence().track("room", "ada", &socket, device("phone")).unwrap();
    let held = nodes[2].dist.presence().track_while_held("room", "ada", device("desk")).unwrap();
    // Renew immediately with a longer lease, so that the presence outlives the first lease.
    let short = Duration::from_millis(500);
    presence.lease("room", "bob", "tab", device("web"), short).unwrap();
    presence.lease("room", "bob", "tab", device("web"), 10 * TIMEOUT).unwrap();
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
    presence.lease("timer", "probe", "", none(), short).unwrap();
    until("a later lease of the same length has expired", || presence.count("timer") == 0).await;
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
    let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
    let handling = presence.on_diff("room", Duration::from_secs(5), move |diff| {
        let sender = sender.clone();
        async move {
            let names = |entries: Vec<&Arc<Entry>>| {
                entries.iter().map(|entry| entry.key.to_string()).collect::<Vec<_>>().join(" ")
            };
            let summary = format!(
                "+{} ~{} -{}",
                names(diff.joins.iter().collect()),
                names(diff.updates.iter().map(|update| &update.now).collect()),
                names(diff.leaves.iter().map(|(left, _)| left).collect()),
            );
            sender.send(summary.clone()).unwrap();
            assert!(!summary.starts_with("+eve"), "a handler may fail");
        }
    });
    // The other node is drained; ada connects here at once, bob does not.
    nodes[1].cluster.drain(TIMEOUT).await;
    until("the drained node's presences are removed", || presence.count("room") == 0).await;
    let back = presence.track_while_held("room", "ada", none()).unwrap();
    let mut next = async || tokio::time::timeout(TIMEOUT, receiver.recv()).await.unwrap().unwrap();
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
struct TopicCopy {
    rows: BTreeMap<RowKey, Arc<Entry>>,
    pages: usize,
    is_complete: bool,
}

impl TopicCopy {
    fn take(&mut self, item: FeedItem) {
        match item {
            FeedItem::Page(page) => {
                if page.first {
                    *self = Self::default();
                }
                assert!(!self.is_complete, "a page after the last");
                self.pages += 1;
                self.is_complete = page.last;
                page.entries.into_iter().for_each(|entry| self.put(entry));
            }
            FeedItem::Diff(diff) => {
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
        let waited = tokio::time::timeout(TIMEOUT, async {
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
    nodes[1].cluster.wait_for_members(1, TIMEOUT).await.unwrap();
    let presence = nodes[0].dist.presence().clone();
    let track = |n: usize| presence.track_while_held("room", &format!("{n:03}"), none()).unwrap();
    let mut there: BTreeMap<usize, _> = (0..50).map(|n| (n * 2, track(n * 2))).collect();
    let options = FeedOptions { page: 10, calm_for: Duration::ZERO };
    let (mut feed, mut copy) = (presence.feed("room", None, options), TopicCopy::default());
    copy.take(feed.next().await);
    // Change keys both within and after the page that was already sent.
    there.insert(1, track(1));
    there.insert(99, track(99));
    there.remove(&0);
    there.remove(&98);
    there[&2].update(Metadata::from_iter([("mood", "calm")])).unwrap();
    assert_eq!(feed.cursor(), None, "pages remain");
    let names = |there: &BTreeMap<usize, _>| -> BTreeSet<String> {
        there.keys().map(|n| format!("{n:03}")).collect()
    };
    let whole = names(&there);
    copy.until(&mut feed, |copy| copy.is_complete && copy.keys() == whole).await;
    assert!(copy.pages >= 5 && copy.rows.values().any(|it| it.metadata.get("mood").is_some()));
    // Drop the feed, then resume from its cursor.
    let cursor = feed.cursor();
    drop(feed);
    there.remove(&4);
    there.insert(3, track(3));
    let mut feed = presence.feed("room", cursor, options);
    let (pages, whole) = (copy.pages, names(&there));
    copy.until(&mut feed, |copy| copy.keys() == whole).await;
    assert_eq!(copy.pages, pages, "nothing was sent again");
    // An expired cursor restarts the feed at the first page.
    let cursor = feed.cursor();
    drop(feed);
    (200..300).for_each(|n| drop(there.insert(n, track(n))));
    let mut feed = presence.feed("room", cursor, options);
    let whole = names(&there);
    copy.until(&mut feed, |copy| copy.is_complete && copy.keys() == whole).await;
    assert!(copy.pages >= 15, "{}", copy.pages);
    // A cursor beyond the current revision, as from another incarnation, also restarts the feed.
    let mut feed = presence.feed("room", Some(u64::MAX), options);
    assert!(
        matches!(feed.next().await, FeedItem::Page(page) if page.first && page.count == there.len())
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
    let describe = |batch: CountBatch| -> Vec<String> {
        let nodes = |nodes: Vec<(NodeId, usize)>| {
            let nodes = nodes.into_iter().map(|(node, count)| format!("{}:{count}", node.name));
            nodes.collect::<Vec<_>>().join(" ")
        };
        let topics = batch.topics.into_iter();
        topics.map(|it| format!("{} {} {}", it.topic, it.count, nodes(it.nodes))).collect()
    };
    let first = counts.next().await;
    assert!(first.first && first.last);
    assert_eq!(describe(first), ["room/1 4 n1:1 n2:3"]);
    drop(elsewhere);
    others.truncate(1);
    let mut last = Vec::new();
    while last != ["room/1 2 n1:1 n2:1"] {
        last = describe(tokio::time::timeout(TIMEOUT, counts.next()).await.expect("a count"));
    }
    let cursor = counts.cursor();
    drop(counts);
    drop(here);
    drop(others);
    until("the topic is empty", || presence.count("room/1") == 0).await;
    let mut counts = presence.watch_counts("room/", cursor, Duration::ZERO);
    let emptied = counts.next().await;
    assert!(!emptied.first);
    assert_eq!(describe(emptied), ["room/1 0 "], "only what changed");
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
    let fetched_keys = Arc::new(AtomicUsize::new(0));
    let counting = Arc::clone(&fetched_keys);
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
    assert_eq!(fetched_keys.load(Ordering::SeqCst), 100);
    drop(held);
}
