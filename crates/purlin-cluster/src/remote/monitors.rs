//! Monitors across nodes.
//!
//! The monitoring node owns the list of its monitors. It resends them after every reconnect and
//! fires them all when the monitored node goes down. The monitored node only responds. A lost
//! message in either direction can therefore delay an exit notification, but cannot suppress it.
//! Each monitor holds its peer, so the control channel is never closed as idle.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use purlin_core::postcard;
use purlin_core::{Deadline, NodeId};
use purlin_net::{ChannelId, Hold, PartitionKey, PayloadBuf, Peer, SendError, Urgency};
use purlin_process::{DownSink, ExitReason, MonitorId, Monitored, Pid, ProcessId, Target, Unwatch};

use super::{
    Inner, SERVICE, count,
    wire::{Message, Reason},
};

/// This node's monitors on remote processes, and other nodes' monitors on local processes.
pub(crate) struct Monitors {
    per_node_max: usize,
    watches: Mutex<BTreeMap<(NodeId, MonitorId), Watch>>,
    watched: Mutex<BTreeMap<(NodeId, MonitorId), Unwatch>>,
}

struct Watch {
    process: ProcessId,
    sink: Arc<dyn DownSink>,
    /// Only a connected control channel reports the failure of the monitored node.
    _hold: Hold,
}

impl Monitors {
    pub(crate) fn new(per_node_max: usize) -> Self {
        Self {
            per_node_max,
            watches: Mutex::new(BTreeMap::new()),
            watched: Mutex::new(BTreeMap::new()),
        }
    }
}

fn of_node(node: &NodeId) -> std::ops::RangeInclusive<(NodeId, MonitorId)> {
    (node.clone(), MonitorId(0))..=(node.clone(), MonitorId(u64::MAX))
}

/// How long a monitor message may wait while the control channel is full.
const SEND_WITHIN: Duration = Duration::from_secs(5);

impl Inner {
    /// Monitors a remote process.
    pub(crate) fn watch(&self, pid: &Pid, monitor: MonitorId, sink: Arc<dyn DownSink>) -> Unwatch {
        let Some(peer) = self.transport.peer(&pid.node) else {
            sink.down(monitor, pid, &ExitReason::NodeDown(pid.node.clone()));
            return Unwatch::new(|| {});
        };
        let key = (pid.node.clone(), monitor);
        let watch = Watch { process: pid.process, sink, _hold: peer.hold() };
        self.monitors.watches.lock().insert(key.clone(), watch);
        let is_sent =
            self.send_monitor_message(&peer, MonitorMessage::Monitor(monitor, pid.process));
        // The node may also have gone down between the peer lookup and the insertion.
        if !is_sent || self.transport.peer(&pid.node).is_none() {
            let watch = self.monitors.watches.lock().remove(&key);
            if let Some(watch) = watch {
                watch.sink.down(monitor, pid, &ExitReason::NodeDown(pid.node.clone()));
            }
        }
        let remote = Weak::clone(&self.me);
        Unwatch::new(move || {
            if let Some(remote) = remote.upgrade()
                && remote.monitors.watches.lock().remove(&key).is_some()
                && let Some(peer) = remote.transport.peer(&key.0)
            {
                remote.send_monitor_message(&peer, MonitorMessage::Demonitor(monitor));
            }
        })
    }

    /// Handles the exit of a monitored remote process.
    pub(crate) fn on_down(&self, monitor: MonitorId, pid: &Pid, reason: &[u8]) {
        let watch = self.monitors.watches.lock().remove(&(pid.node.clone(), monitor));
        let Some(watch) = watch else { return };
        let reason = postcard::from_bytes::<Reason>(reason).map_or_else(
            |error| ExitReason::failed(format_args!("cannot decode the exit reason: {error}")),
            ExitReason::from,
        );
        watch.sink.down(monitor, pid, &reason);
    }

    /// Fires all monitors on the processes of `node`, and removes its monitors on local processes.
    pub(crate) fn node_down(&self, node: &NodeId) {
        let fired = take_range(&mut self.monitors.watches.lock(), node);
        let unwatched = take_range(&mut self.monitors.watched.lock(), node);
        let reason = ExitReason::NodeDown(node.clone());
        for ((node, monitor), watch) in fired {
            let pid = Pid { node, process: watch.process };
            watch.sink.down(monitor, &pid, &reason);
        }
        // Drop these outside our locks, because removing a monitor takes the process's lock.
        drop(unwatched);
    }

    /// Resends all monitor requests to a reconnected peer, because messages on the old connection
    /// may be lost. Duplicate requests are harmless.
    pub(crate) fn resend_monitors(&self, peer: &Peer) {
        let watches: Vec<_> = self
            .monitors
            .watches
            .lock()
            .range(of_node(peer.node()))
            .map(|((_, monitor), watch)| (*monitor, watch.process))
            .collect();
        for (monitor, process) in watches {
            self.send_monitor_message(peer, MonitorMessage::Monitor(monitor, process));
        }
    }

    /// Reconciles the monitors with the current peer states after peer events were missed.
    pub(crate) fn reconcile_monitors(&self) {
        let nodes: Vec<NodeId> = {
            let watches = self.monitors.watches.lock();
            let mut nodes: Vec<_> = watches.keys().map(|(node, _)| node.clone()).collect();
            nodes.dedup();
            nodes
        };
        for node in nodes {
            match self.transport.peer(&node).filter(|peer| !peer.is_down()) {
                Some(peer) => self.resend_monitors(&peer),
                None => self.node_down(&node),
            }
        }
    }

    /// Handles a peer's request to monitor a local process.
    pub(crate) fn on_monitor(&self, peer: &Peer, monitor: MonitorId, process: ProcessId) {
        let key = (peer.node().clone(), monitor);
        {
            let watched = self.monitors.watched.lock();
            if watched.contains_key(&key) {
                return;
            }
            if watched.range(of_node(peer.node())).count() >= self.monitors.per_node_max {
                drop(watched);
                let max = self.monitors.per_node_max;
                let reason = ExitReason::failed(format_args!(
                    "the limit of {max} monitors per node is reached"
                ));
                self.send_down(peer, monitor, process, &reason);
                return;
            }
        }
        let incarnation = self.processes.node().incarnation;
        let found = self.processes.admit(incarnation, Target::Id(process));
        let Some(target) = found.ok().filter(purlin_process::AnyProcess::is_remote) else {
            self.send_down(peer, monitor, process, &ExitReason::NoProcess);
            return;
        };
        let sink = Arc::new(RemoteDownSink {
            remote: Weak::clone(&self.me),
            peer: peer.clone(),
            monitor,
            fired: AtomicBool::new(false),
        });
        let local = self.processes.next_monitor();
        let unwatch = target.watch(local, Arc::clone(&sink) as Arc<dyn DownSink>);
        self.monitors.watched.lock().insert(key.clone(), unwatch);
        // If the process just exited, the monitor fired before the entry was inserted.
        if sink.fired.load(Ordering::SeqCst) {
            let unwatch = self.monitors.watched.lock().remove(&key);
            drop(unwatch);
        }
    }

    /// Handles a peer's request to remove a monitor.
    pub(crate) fn on_demonitor(&self, peer: &Peer, monitor: MonitorId) {
        let unwatch = self.monitors.watched.lock().remove(&(peer.node().clone(), monitor));
        drop(unwatch);
    }

    fn send_down(&self, peer: &Peer, monitor: MonitorId, process: ProcessId, reason: &ExitReason) {
        let mut encoded = Vec::new();
        if let Err(error) = postcard::append(&Reason::from(reason), &mut encoded) {
            tracing::error!(%error, "an exit reason cannot be encoded");
        }
        // If this message is lost, the peer resends its monitor request on the next connection.
        self.send_monitor_message(peer, MonitorMessage::Down(monitor, process, encoded));
    }

    /// Sends a monitor message on the control channel, from a spawned task if the channel is full.
    /// Returns `false` if there is no connection and none can be opened.
    fn send_monitor_message(&self, peer: &Peer, outgoing: MonitorMessage) -> bool {
        let (channel, key) = (ChannelId::CONTROL, PartitionKey::ZERO);
        let sent = peer.send(channel, SERVICE, key, Urgency::Now, |payload| {
            outgoing.message().write(|part| payload.put(part));
        });
        if !matches!(sent, Err(SendError::Full { .. })) {
            return sent.is_ok();
        }
        let deadline = Deadline::after(self.transport.clock().now(), SEND_WITHIN);
        let (peer, remote) = (peer.clone(), Weak::clone(&self.me));
        tokio::spawn(async move {
            let write = |payload: &mut PayloadBuf<'_>| {
                outgoing.message().write(|part| payload.put(part));
            };
            let sent = peer.send_wait(channel, SERVICE, key, deadline, write).await;
            if sent.is_err()
                && let Some(remote) = remote.upgrade()
            {
                count(&remote.counts.answers_unsent);
            }
        });
        true
    }
}

/// An owned monitor message, kept until it can be sent.
enum MonitorMessage {
    Monitor(MonitorId, ProcessId),
    Demonitor(MonitorId),
    Down(MonitorId, ProcessId, Vec<u8>),
}

impl MonitorMessage {
    fn message(&self) -> Message<'_> {
        match self {
            &Self::Monitor(monitor, process) => Message::Monitor { monitor, process },
            &Self::Demonitor(monitor) => Message::Demonitor { monitor },
            Self::Down(monitor, process, reason) => {
                Message::Down { monitor: *monitor, process: *process, reason }
            }
        }
    }
}

fn take_range<V>(
    map: &mut BTreeMap<(NodeId, MonitorId), V>,
    node: &NodeId,
) -> BTreeMap<(NodeId, MonitorId), V> {
    let mut taken = map.split_off(&(node.clone(), MonitorId(0)));
    let mut after = taken.split_off(&(node.clone(), MonitorId(u64::MAX)));
    map.append(&mut after);
    taken
}

/// Forwards a local process's exit to a monitor on another node.
struct RemoteDownSink {
    remote: Weak<Inner>,
    peer: Peer,
    monitor: MonitorId,
    fired: AtomicBool,
}

impl DownSink for RemoteDownSink {
    fn down(&self, _local: MonitorId, process: &Pid, reason: &ExitReason) {
        let Some(remote) = self.remote.upgrade() else { return };
        remote.send_down(&self.peer, self.monitor, process.process, reason);
        self.fired.store(true, Ordering::SeqCst);
        let key = (self.peer.node().clone(), self.monitor);
        let unwatch = remote.monitors.watched.lock().remove(&key);
        drop(unwatch);
    }
}
