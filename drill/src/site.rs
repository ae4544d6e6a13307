//! The machines on which a drill runs: in the simulator, or as processes.

pub(crate) mod processes;
pub(crate) mod simulated;

use std::{collections::BTreeMap, path::PathBuf};

use tokio::sync::{mpsc, oneshot};

use crate::shop::{FOUNDERS, MACHINES, Release};

/// The name of a machine: one of [`hosts`].
pub(crate) type Name = &'static str;

/// The only node of the second cell, and the only voter of the global group. No fault hits it.
pub(crate) const FAR: Name = "far";
/// The cell of the shop, and that of [`FAR`].
pub(crate) const CELLS: [&str; 2] = ["eu", "us"];
const GATEWAY_PORT: u16 = 7500;

pub(crate) fn hosts() -> impl Iterator<Item = Name> {
    MACHINES.into_iter().chain([FAR])
}

/// What a machine starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) release: Release,
    /// Whether the shop was built with the earlier release of Purlin.
    pub(crate) is_earlier: bool,
    /// The gateways of the shop's cell. Empty in a run without cells.
    pub(crate) gateways: Vec<Name>,
}

impl Plan {
    /// Returns the name that `name` has among the gateways of all cells, if it is one.
    fn gateway(&self, name: Name) -> Option<String> {
        (name == FAR || self.gateways.contains(&name)).then(|| gateway_name(name))
    }

    /// Returns the configuration of `name`. `address` gives the address of a machine's gateway.
    fn settings(
        &self,
        name: Name,
        address: impl Fn(Name) -> String,
    ) -> Vec<(&'static str, String)> {
        let (voters, gateways) = if name == FAR {
            (&[FAR][..], &[FAR][..])
        } else {
            (&FOUNDERS[..], &self.gateways[..])
        };
        // A run lasts about a minute, so a lost node must not hold its work for long.
        let mut settings = vec![
            ("raft.voters", voters.join(",")),
            ("cluster.name", cell_of(name).to_owned()),
            ("work.lease", "3s".to_owned()),
            ("shards.replace_after", "15s".to_owned()),
            ("raft.scrub_every", "20s".to_owned()),
        ];
        if !gateways.is_empty() {
            settings.push(("cells.name", cell_of(name).to_owned()));
            settings.push(("cells.gateways", gateways.join(",")));
        }
        if gateways.contains(&name) {
            settings.push(("cells.bind", address(name)));
            settings.push(("cells.seeds", address(FAR)));
            settings.push(("cells.voters", gateway_name(FAR)));
        }
        settings
    }
}

fn cell_of(name: Name) -> &'static str {
    CELLS[usize::from(name == FAR)]
}

fn gateway_name(name: Name) -> String {
    format!("{}--{name}", cell_of(name))
}

/// Something that happens to a machine. Each has no effect if the machine is in that state already.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change {
    Start(Plan),
    Kill,
    /// Also loses the writes that were not flushed.
    PowerOff,
    /// Kills the node, and replaces its disk with an empty one.
    Wipe,
    Pause,
    /// Cuts the machine off from the others, but not from the clients.
    Isolate,
    /// The machine can send to the others, but receives nothing from them.
    Deafen,
    LosePackets,
    FillDisk,
    SlowDisk,
    FailFlush,
    /// Sets the wall clock off by this many milliseconds.
    JumpClock(i64),
    /// Ends the faults from `Pause` on.
    Heal,
}

/// The share of its packets that a machine loses after [`Change::LosePackets`].
const LOSS_PERCENT: u32 = 30;

/// A change, and where to report whether it was possible.
type Order = (Name, Change, oneshot::Sender<Result<(), String>>);

/// The drill's access to the machines. The site applies the changes in order.
#[derive(Debug)]
pub(crate) struct Site {
    orders: mpsc::UnboundedSender<Order>,
    urls: BTreeMap<Name, String>,
    /// A temporary folder for the files of the operator, and of the systems outside.
    pub(crate) folder: PathBuf,
    /// The program that has `purlin cert`, unless the machines are simulated.
    pub(crate) binary: Option<PathBuf>,
}

impl Site {
    /// Takes the HTTP address of each of [`hosts`].
    fn new(
        folder: PathBuf,
        binary: Option<PathBuf>,
        addresses: impl Iterator<Item = String>,
    ) -> (Self, mpsc::UnboundedReceiver<Order>) {
        // Each task of the drill waits for its change, which bounds the queue.
        let (orders, received) = mpsc::unbounded_channel();
        let urls = hosts().zip(addresses.map(|it| format!("http://{it}"))).collect();
        (Self { orders, urls, folder, binary }, received)
    }

    pub(crate) fn url(&self, name: Name) -> &str {
        &self.urls[name]
    }

    /// A start fails if the node refuses it, or if the process before it has failed.
    pub(crate) async fn apply(&self, name: Name, change: Change) -> Result<(), String> {
        let (reply, result) = oneshot::channel();
        self.orders.send((name, change, reply)).expect("the site outlives the drill");
        result.await.expect("the site answers each order")
    }
}
