//! The machines on which a drill runs: in the simulator, or as processes.

pub(crate) mod processes;
pub(crate) mod simulated;

use std::{collections::BTreeMap, path::PathBuf};

use tokio::sync::{mpsc, oneshot};

use crate::shop::{MACHINES, Release};

/// The name of a machine: one of [`MACHINES`].
pub(crate) type Name = &'static str;

/// Something that happens to a machine. Each has no effect if the machine is in that state already.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    Start(Release),
    Kill,
    /// Also loses the writes that were not flushed, if the site can do that.
    PowerOff,
    /// Kills the node, and replaces its disk with an empty one.
    Wipe,
    Pause,
    /// Cuts the machine off from the others, but not from the clients.
    Isolate,
    FillDisk,
    /// Ends the three faults above, on all machines.
    Heal,
}

/// A change, and where to report whether it was possible.
type Order = (Name, Change, oneshot::Sender<Result<(), String>>);

/// The drill's access to the machines. The site applies the changes in order.
#[derive(Debug)]
pub(crate) struct Site {
    orders: mpsc::UnboundedSender<Order>,
    urls: BTreeMap<Name, String>,
    /// A temporary folder for the files of the operator, and of the systems outside.
    pub(crate) folder: PathBuf,
}

impl Site {
    /// Takes the HTTP address of each of [`MACHINES`].
    fn new(
        folder: PathBuf,
        addresses: impl Iterator<Item = String>,
    ) -> (Self, mpsc::UnboundedReceiver<Order>) {
        // Each task of the drill waits for its change, which bounds the queue.
        let (orders, received) = mpsc::unbounded_channel();
        let urls = MACHINES.into_iter().zip(addresses.map(|it| format!("http://{it}"))).collect();
        (Self { orders, urls, folder }, received)
    }

    pub(crate) fn url(&self, name: Name) -> &str {
        &self.urls[name]
    }

    /// Fails if a node refuses to start.
    pub(crate) async fn apply(&self, name: Name, change: Change) -> Result<(), String> {
        let (reply, result) = oneshot::channel();
        self.orders.send((name, change, reply)).expect("the site outlives the drill");
        result.await.expect("the site answers each order")
    }
}

/// Returns the file of the systems outside, in a site's folder.
pub(crate) fn effects_file(folder: &std::path::Path) -> PathBuf {
    folder.join("effects.jsonl")
}
