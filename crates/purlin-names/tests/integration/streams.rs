//! Watches and feeds as streams.

use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use purlin_fixtures::TIMEOUT;
use purlin_names::{FeedItem, FeedOptions};

use crate::fixture::{Node, none};

/// Shuts the node's processes down, then reads `stream` to its end.
async fn collect_after_shutdown<S: Stream>(node: &Node, stream: S) -> Vec<S::Item> {
    node.processes.shutdown(TIMEOUT).await;
    tokio::time::timeout(TIMEOUT, stream.collect()).await.expect("the stream ends")
}

#[tokio::test]
async fn a_watch_ends_after_the_last_removal_of_a_shutdown() {
    let node = Node::start("n1", 1, &[]).await;
    let (watch, cart) = (node.dist.registry().watch("", 0), node.cart(0).await);
    node.dist.registry().register("shop", &cart, none()).unwrap();
    let events = collect_after_shutdown(&node, watch).await;
    let is_registered: Vec<bool> =
        events.into_iter().map(|event| event.unwrap().change.now.is_some()).collect();
    assert_eq!(is_registered, [true, false]);
}

#[tokio::test]
async fn a_feed_ends_with_its_node() {
    let node = Node::start("n1", 1, &[]).await;
    let feed = node.dist.presence().feed("room", None, FeedOptions::default());
    let _ada = node.dist.presence().track_while_held("room", "ada", none()).unwrap();
    let items = collect_after_shutdown(&node, feed).await;
    assert!(matches!(items[..], [FeedItem::Page(_), FeedItem::Diff(_)]), "{items:?}");
}

#[tokio::test]
async fn a_count_feed_ends_with_its_node() {
    let node = Node::start("n1", 1, &[]).await;
    let feed = node.dist.presence().watch_counts("", None, Duration::from_millis(1));
    let _ada = node.dist.presence().track_while_held("room", "ada", none()).unwrap();
    let batches = collect_after_shutdown(&node, feed).await;
    assert_eq!(batches.last().unwrap().topics[0].count, 1);
}
