//! The state that an agent shares with its tasks.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use purlin_core::Instant;
use purlin_net::{ChannelName, Lane, Transport};

use crate::{
    experiment::suggest,
    fault::{Action, DATAGRAMS, Traffic, WAN},
    host::{Dependencies, ProcessFault},
    protocol::{Tally, millis},
};

/// A tally that a task updates and the agent reports.
pub(super) type SharedTally = Arc<Mutex<Tally>>;

pub(super) struct Context {
    pub(super) name: String,
    pub(super) node: Dependencies,
    pub(super) process_control: OnceLock<Box<dyn Fn(ProcessFault) + Send + Sync>>,
}

impl Context {
    pub(super) fn new(node: Dependencies) -> Self {
        Self {
            name: node.transport.node().name.to_string(),
            node,
            process_control: OnceLock::new(),
        }
    }

    /// Reads the clock of leases, which a clock fault does not shift.
    pub(super) fn now(&self) -> Instant {
        self.node.transport.clock().continuous()
    }

    pub(super) fn control_process(&self, fault: ProcessFault) {
        if let Some(handler) = self.process_control.get() {
            handler(fault);
        }
    }

    /// The transport that `action` affects. `None` for a fault between cells on a node that is no gateway.
    pub(super) fn transport(&self, action: &Action) -> Option<Transport> {
        match action.traffic().is_some_and(Traffic::is_wan) {
            true => self.node.host.wan(),
            false => Some(self.node.transport.clone()),
        }
    }

    pub(super) fn lane(&self, traffic: &Traffic) -> Result<Lane, String> {
        let name = match traffic.channel.as_deref() {
            None | Some(WAN) => return Ok(Lane::Everything),
            Some(DATAGRAMS) => return Ok(Lane::Datagrams),
            Some(name) => name,
        };
        let transport = &self.node.transport;
        let channel = ChannelName::parse(name).ok().and_then(|name| transport.channel(&name));
        channel.map(Lane::Channel).ok_or_else(|| {
            let channels = transport.stats().channels;
            let known: Vec<_> =
                channels.iter().map(|it| it.name.as_str()).chain([DATAGRAMS, WAN]).collect();
            format!("no channel is named {name:?}: {}", suggest(name, &known))
        })
    }

    /// Runs `operation` with a timeout, and counts its result.
    pub(super) async fn measure(
        &self,
        tally: &SharedTally,
        within: Duration,
        operation: BoxFuture<'_, Result<(), String>>,
    ) -> Result<(), String> {
        let started = self.now();
        let result = tokio::time::timeout(within, operation).await;
        let result = result.unwrap_or_else(|_| Err(format!("no reply within {within:?}")));
        let mut tally = tally.lock();
        if result.is_ok() {
            tally.done += 1;
            tally.streak += 1;
            tally.slowest_ms = tally.slowest_ms.max(millis(self.now() - started));
        } else {
            tally.failed += 1;
            tally.streak = 0;
        }
        result
    }
}
