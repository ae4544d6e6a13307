//! The pipelines of one node.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt as _, future::join_all, stream};
use parking_lot::Mutex;
use purlin_cluster::MembersRpc;
use purlin_core::NodeId;
use purlin_host::DataDir;
use purlin_services::lease::Fencing;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use crate::{
    Pipeline, PipelineError, PipelineHandle, PipelineStatus,
    control::{Command, within},
    error::Result,
    run::Run,
    store::{PIPELINES_MAX, Storage},
};

/// The statuses that a listing collects at once.
const STATUSES_AT_ONCE: usize = 64;

/// Starts pipelines on this node, and finds those of the whole cluster. Cheap to clone.
#[derive(Clone)]
pub struct Pipelines(pub(crate) Arc<Node>);

/// What the pipelines of one node share.
pub(crate) struct Node {
    pub(crate) host: purlin_host::WeakHost,
    pub(crate) id: NodeId,
    pub(crate) storage: Arc<Storage>,
    /// `None` on a node without a cluster.
    pub(crate) members: Option<MembersRpc>,
    /// `None` unless the members share the store.
    pub(crate) fencing: Option<Fencing>,
    pub(crate) data: Option<Arc<DataDir>>,
    pub(crate) runtime: Handle,
    pub(crate) runs: Mutex<Runs>,
}

#[derive(Default)]
pub(crate) struct Runs {
    running: BTreeMap<String, (Arc<Run>, AbortOnDropHandle<()>)>,
    started: u64,
    is_closed: bool,
}

impl Pipelines {
    /// Starts a pipeline on this node. It waits neither for other members nor for the source, and the
    /// status shows their failures. Start the pipeline on each node that may run it.
    ///
    /// It runs until [`PipelineHandle::stop`], or until the node stops. Dropping the handle has no effect.
    ///
    /// # Errors
    /// The definition is invalid, the pipeline already runs on this node, or the node is stopping or has
    /// no data dir.
    pub fn start(&self, pipeline: impl Into<Pipeline>) -> Result<PipelineHandle> {
        self.0.start(pipeline.into()).map(|name| self.get(&name))
    }

    /// Returns the handle of the pipeline `name`, on whichever nodes it runs. Its methods report if there
    /// is no such pipeline.
    #[must_use]
    pub fn get(&self, name: &str) -> PipelineHandle {
        PipelineHandle { node: Arc::clone(&self.0), name: name.into() }
    }

    /// Lists the pipelines that run or have a ledger, in the order of their names. It creates no store.
    ///
    /// # Errors
    /// The store did not answer, and no member that answered runs a pipeline.
    #[purlin_macros::compiled_once]
    pub async fn list(&self) -> Result<Vec<PipelineStatus>> {
        let stored = within(async {
            match self.0.storage.find().await? {
                Some(store) => store.names().await,
                None => Ok(Vec::new()),
            }
        });
        let (running, stored) =
            tokio::join!(self.0.ask_all::<Vec<String>>("", Command::Names), stored);
        let mut names = BTreeSet::from_iter(running.answers.into_iter().flat_map(|it| it.1));
        match stored {
            Err(error) if names.is_empty() => return Err(error),
            stored => names.extend(stored.unwrap_or_default()),
        }
        let each = stream::iter(names).map(|name| async move { self.get(&name).status().await });
        let mut all: Vec<_> = each.buffered(STATUSES_AT_ONCE).boxed().collect().await;
        all.retain(|status| !matches!(status, Err(PipelineError::NotFound(_))));
        all.into_iter().collect()
    }
}

impl Node {
    fn start(self: &Arc<Self>, pipeline: Pipeline) -> Result<String> {
        let name = pipeline.name().to_owned();
        let data = self.data.as_ref().ok_or_else(|| {
            let text = "pipelines need a data dir for their ledger: set node.data_dir";
            PipelineError::Unusable(text.to_owned())
        })?;
        let mut runs = self.runs.lock();
        if runs.is_closed {
            return Err(PipelineError::Conflict("this node is stopping".to_owned()));
        } else if runs.running.contains_key(&name) {
            let text = format!("the pipeline {name} already runs on this node: stop it first");
            return Err(PipelineError::Conflict(text));
        } else if runs.running.len() >= PIPELINES_MAX {
            return Err(PipelineError::Full(format!("the pipelines exceed limit {PIPELINES_MAX}")));
        }
        runs.started += 1;
        let _runtime = self.runtime.enter();
        let run = Run::start(self, data, pipeline, runs.started)?;
        runs.running.insert(name.clone(), run);
        Ok(name)
    }

    pub(crate) fn run(&self, name: &str) -> Option<Arc<Run>> {
        self.runs.lock().running.get(name).map(|it| Arc::clone(&it.0))
    }

    pub(crate) fn all_runs(&self) -> Vec<Arc<Run>> {
        self.runs.lock().running.values().map(|it| Arc::clone(&it.0)).collect()
    }

    pub(crate) fn forget(&self, name: &str) {
        let _ended = self.runs.lock().running.remove(name);
    }

    /// Drains all pipelines, and refuses further ones.
    pub(crate) async fn drain(&self, grace: Duration) {
        self.runs.lock().is_closed = true;
        let runs = self.all_runs();
        join_all(runs.iter().map(|run| run.stop(grace)).collect::<Vec<_>>()).await;
    }

    /// Stops all pipelines without a drain.
    pub(crate) fn abort(&self) {
        let closed = Runs { is_closed: true, ..Runs::default() };
        let _ended = std::mem::replace(&mut *self.runs.lock(), closed);
    }

    /// Describes the fault if other members run the pipeline `name` with ledgers of their own.
    pub(crate) async fn unshared(&self, name: &str) -> Option<String> {
        if self.storage.is_shared() {
            return None;
        }
        let nodes = self.ask_all::<Option<usize>>(name, Command::Held).await.answers;
        let (other, _) = nodes.into_iter().find(|(node, _)| *node != self.id.name)?;
        Some(format!(
            "the pipeline {name} also runs on {other}, with another ledger, so both can read the same \
             messages: set raft.voters and replicate the tables, or give the pipelines different names"
        ))
    }
}

impl fmt::Debug for Pipelines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "pipelines of {}", self.0.id)
    }
}
