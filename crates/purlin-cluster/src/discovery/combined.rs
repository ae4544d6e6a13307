//! Combines several discovery sources into one.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::SocketAddr,
};

use futures_util::future::BoxFuture;
use tokio::{sync::mpsc, task::JoinSet};

use super::{Discovery, DiscoveryError};
use crate::seeding::SEEDS_MAX;

type DiscoveryResult = (usize, Result<BTreeSet<SocketAddr>, DiscoveryError>);

/// The union of what several sources report.
///
/// Each source runs in a task of its own, from the first call of [`Discovery::next`] on, so a slow
/// source does not delay the others. Dropping this value stops the tasks. A source that fails
/// contributes its last list. The union has at most 1,024 addresses, and each source has an equal
/// share of them.
#[derive(Debug)]
pub struct Combined {
    described: String,
    waiting: Vec<Box<dyn Discovery>>,
    tasks: JoinSet<()>,
    lists: BTreeMap<usize, BTreeSet<SocketAddr>>,
    failing: BTreeSet<usize>,
    reported: Option<BTreeSet<SocketAddr>>,
    results: mpsc::Receiver<DiscoveryResult>,
    /// Kept here so that the channel stays open even without sources.
    sender: mpsc::Sender<DiscoveryResult>,
}

impl Combined {
    /// Combines `sources`. With no sources, it never reports a list.
    #[must_use]
    pub fn new(sources: Vec<Box<dyn Discovery>>) -> Self {
        let described =
            sources.iter().map(|source| source.describe()).collect::<Vec<_>>().join("; ");
        // Capacity 1: a source waits until earlier results have been received.
        let (sender, results) = mpsc::channel(1);
        Self {
            described,
            waiting: sources,
            tasks: JoinSet::new(),
            lists: BTreeMap::new(),
            failing: BTreeSet::new(),
            reported: None,
            results,
            sender,
        }
    }

    async fn next_list(&mut self) -> Result<BTreeSet<SocketAddr>, DiscoveryError> {
        for (number, source) in std::mem::take(&mut self.waiting).into_iter().enumerate() {
            self.tasks.spawn(run(number, source, self.sender.clone()));
        }
        loop {
            let (number, result) =
                self.results.recv().await.expect("the channel is open: this value holds a sender");
            let was_failing = self.failing.remove(&number);
            self.lists.insert(number, result.inspect_err(|_| _ = self.failing.insert(number))?);
            let union = self.union();
            // Repeating the list after a recovery clears the node's last discovery error.
            if was_failing || self.reported.as_ref() != Some(&union) {
                self.reported = Some(union.clone());
                return Ok(union);
            }
        }
    }

    /// Takes addresses from the sources in turn, so that a long list cannot displace a short one.
    fn union(&self) -> BTreeSet<SocketAddr> {
        let mut lists: VecDeque<_> = self.lists.values().map(BTreeSet::iter).collect();
        let mut union = BTreeSet::new();
        while union.len() < SEEDS_MAX
            && let Some(mut list) = lists.pop_front()
        {
            if let Some(addr) = list.next() {
                union.insert(*addr);
                lists.push_back(list);
            }
        }
        union
    }
}

impl Discovery for Combined {
    fn describe(&self) -> String {
        self.described.clone()
    }

    fn next(&mut self) -> BoxFuture<'_, Result<BTreeSet<SocketAddr>, DiscoveryError>> {
        Box::pin(self.next_list())
    }
}

async fn run(number: usize, mut source: Box<dyn Discovery>, sender: mpsc::Sender<DiscoveryResult>) {
    loop {
        let result = source.next().await;
        if sender.send((number, result)).await.is_err() {
            return;
        }
    }
}
