//! Nodes that are about to stop, or are being removed.
//!
//! A mark is a key with a time to live. Its value is the node's incarnation, so the next start of that
//! node ends the mark.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use purlin_cluster::drain::Phase;
use purlin_core::NodeName;
use purlin_host::BoxFuture;
use purlin_net::rpc::{Method, ServeError};

use super::{Catalogue, plan::Names};
use crate::{client::KvError, machine::limits};

pub(super) const PREFIX: &str = "raft/catalogue/nodes/";

/// Why no group may count on a node, or give it a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mark {
    /// A caller has reserved its stop.
    Stop,
    /// It is being removed from the cluster.
    Removal,
}

/// The marks in force, each with the revision at which it was made.
pub type Marks = BTreeMap<(NodeName, Mark), u64>;

pub(super) type StopCheck =
    Box<dyn Fn(NodeName) -> BoxFuture<'static, Option<String>> + Send + Sync>;

impl Mark {
    fn word(self) -> &'static str {
        match self {
            Self::Stop => "stop",
            Self::Removal => "removal",
        }
    }

    fn key(self, node: &NodeName) -> String {
        format!("{PREFIX}{node}/{}", self.word())
    }
}

impl Catalogue {
    /// Asks whether a node is draining or about to. Older releases reject it.
    pub const WILL_DRAIN: Method<(), bool> = Method::internal("purlin.will_drain");

    /// Reads the marks linearizably.
    ///
    /// # Errors
    /// The group `main` did not answer.
    #[purlin_macros::compiled_once]
    pub async fn marks(&self) -> Result<Marks, KvError> {
        Ok(self.in_force(self.kv().scan(PREFIX, None, limits::PAGE_MAX).await?.entries))
    }

    /// As [`Catalogue::marks`], but from this node's own log if `main` does not answer in `within`.
    #[purlin_macros::compiled_once]
    pub async fn known_marks(&self, within: Duration) -> Marks {
        if let Ok(Ok(marks)) = tokio::time::timeout(within, self.marks()).await {
            return marks;
        }
        let own = self.kv().scan_stale(PREFIX, None, limits::PAGE_MAX);
        self.in_force(own.map(|page| page.entries).unwrap_or_default())
    }

    fn in_force(&self, entries: Vec<(String, crate::machine::Entry)>) -> Marks {
        let mark = |(key, entry): (String, crate::machine::Entry)| {
            let (node, word) = key.strip_prefix(PREFIX)?.split_once('/')?;
            let mark = [Mark::Stop, Mark::Removal].into_iter().find(|it| it.word() == word)?;
            let (node, marked) =
                (NodeName::recorded(node).ok()?, str::from_utf8(&entry.value).ok()?);
            (self.incarnation(&node) <= marked.parse().ok()?)
                .then_some(((node, mark), entry.created))
        };
        entries.into_iter().filter_map(mark).collect()
    }

    /// Marks `node` for `ttl`. A mark that is in force keeps its revision, and is never shortened.
    ///
    /// # Errors
    /// The group `main` did not answer. It is safe to repeat.
    #[purlin_macros::compiled_once]
    pub async fn mark(
        &self,
        node: &NodeName,
        mark: Mark,
        mut ttl: Duration,
    ) -> Result<(), KvError> {
        let (key, value) = (mark.key(node), self.incarnation(node).to_string());
        let page = self.kv().scan(&key, None, 1).await?;
        match page.entries.first().map(|(_, entry)| entry) {
            Some(entry) if entry.value != value => drop(self.kv().delete(&key, None).await?),
            Some(entry) => ttl = ttl.max(entry.until.map_or(ttl, |until| page.now.until(until))),
            None => {}
        }
        self.kv().put_with(&key, value.into(), None, Some(ttl), None).await.map(drop)
    }

    /// Removes a mark.
    ///
    /// # Errors
    /// The group `main` did not answer. It is safe to repeat.
    #[purlin_macros::compiled_once]
    pub async fn unmark(&self, node: &NodeName, mark: Mark) -> Result<(), KvError> {
        self.kv().delete(&mark.key(node), None).await.map(drop)
    }

    /// Registers the check behind [`Catalogue::other_need`]. Only the first call counts.
    pub fn check_stops_with(
        &self,
        check: impl Fn(NodeName) -> BoxFuture<'static, Option<String>> + Send + Sync + 'static,
    ) {
        self.0.stop_check.get_or_init(|| Box::new(check));
    }

    /// Explains why data outside the Raft groups needs `node` to keep running.
    pub async fn other_need(&self, node: &NodeName) -> Option<String> {
        self.0.stop_check.get()?(node.clone()).await
    }

    /// Counts the drain requests that this node is checking. A drain needs no mark, so that it works
    /// while `main` has no majority.
    #[must_use]
    pub fn drain_intents(&self) -> &Arc<AtomicUsize> {
        &self.0.drain_intents
    }

    /// Whether this node drains, or is checking whether it may.
    #[must_use]
    pub fn will_drain(&self) -> bool {
        self.0.drain_intents.load(Ordering::SeqCst) > 0
            || self.0.rpc.cluster().drain_progress().borrow().phase != Phase::Serving
    }

    pub(super) fn serve_drains(&self) -> Result<(), ServeError> {
        self.serve(Self::WILL_DRAIN, |it, ()| std::future::ready(Ok(it.will_drain())))
    }

    /// Lists those of `nodes` that reply in `within` that they will drain.
    #[purlin_macros::compiled_once]
    pub async fn draining(&self, nodes: &Names, within: Duration) -> Names {
        let others = nodes.iter().filter(|it| **it != self.0.me).cloned().collect();
        let replies = self.0.rpc.call_each(others, Self::WILL_DRAIN, &(), within).await;
        let others = replies.into_iter().filter(|(_, it)| matches!(it, Ok(true))).map(|it| it.0);
        others.chain(nodes.get(&self.0.me).filter(|_| self.will_drain()).cloned()).collect()
    }

    fn incarnation(&self, node: &NodeName) -> u64 {
        self.0.rpc.cluster().view().get(node).map_or(0, |member| member.id.incarnation.0)
    }
}
