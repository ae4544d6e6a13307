//! Sends and applies the allowances of per-topic flow control.

use std::sync::{Arc, atomic::Ordering};

use purlin_core::{Instant, NodeId};

use crate::{
    hub::{Hub, TopicLimit},
    peer::PeerLink,
    topic::Topic,
    window::{EXPIRES_AFTER, LIMITED_TOPICS_MAX, ReceiveWindows, SendWindow},
};

impl Hub {
    /// Applies an allowance: how many more bytes of `topic` the peer `from` accepts.
    pub(super) fn apply_allowance(
        &self,
        now: Instant,
        from: &NodeId,
        topic: &str,
        number: u64,
        bytes: Option<u64>,
    ) {
        let Ok(topic) = Topic::parse(topic) else {
            self.totals.malformed.fetch_add(1, Ordering::Relaxed);
            return;
        };
        let mut tables = self.tables.write();
        let Some(peer) = tables.peers.get_mut(from) else { return };
        let has_capacity = peer.limited.len() < LIMITED_TOPICS_MAX;
        match (peer.limited.get_mut(&topic), bytes) {
            (Some(limited), _) if number <= limited.number => {}
            (Some(limited), Some(bytes)) => {
                (limited.number, limited.received_at) = (number, now);
                limited.window.allow(bytes);
            }
            (Some(limited), None) => {
                limited.window.lift();
                peer.limited.remove(&topic);
                self.invalidate(&[topic]);
            }
            (None, Some(bytes)) if has_capacity => {
                let window = Arc::new(SendWindow::new(bytes));
                peer.limited.insert(topic.clone(), TopicLimit { window, number, received_at: now });
                self.invalidate(&[topic]);
            }
            (None, Some(_) | None) => {}
        }
    }

    /// Sends the pending allowances for topics whose local subscribers are behind.
    pub(crate) fn flush_allowances(&self) {
        let all_windows: Vec<_> = {
            let tables = self.tables.read();
            let all_windows = tables.peers.values().filter_map(|peer| {
                Some((Arc::clone(&peer.link), Arc::clone(peer.receive_windows.as_ref()?)))
            });
            all_windows.collect()
        };
        all_windows.iter().for_each(|(link, receive_windows)| send_due(link, receive_windows));
    }

    /// Like [`Hub::flush_allowances`], for the peer whose messages were just delivered. The
    /// background task may not run until the reading thread yields, and a fast peer can send many
    /// MiB in that time.
    pub(crate) fn flush_allowances_to(&self, node: &NodeId, receive_windows: &ReceiveWindows) {
        if !receive_windows.has_due() {
            return;
        }
        let link = self.tables.read().peers.get(node).map(|peer| Arc::clone(&peer.link));
        if let Some(link) = link {
            send_due(&link, receive_windows);
        }
    }

    /// Renews the allowances given to peers, and drops received allowances that have expired. Call
    /// it every second.
    pub(crate) fn renew_allowances(&self) {
        let now = self.clock.now();
        let mut all_windows = Vec::new();
        let mut lifted = Vec::new();
        {
            let mut tables = self.tables.write();
            for peer in tables.peers.values_mut() {
                all_windows.extend(peer.receive_windows.clone());
                peer.limited.retain(|topic, limited| {
                    let holds = now.saturating_since(limited.received_at) < EXPIRES_AFTER;
                    if !holds {
                        limited.window.lift();
                        lifted.push(topic.clone());
                    }
                    holds
                });
            }
            self.invalidate(&lifted);
        }
        all_windows.iter().for_each(|receive_windows| receive_windows.tick());
        self.flush_allowances();
    }
}

fn send_due(link: &PeerLink, receive_windows: &ReceiveWindows) {
    let mut due = Vec::new();
    receive_windows.take_due(&mut due);
    for frame in due {
        // If this send fails, the next tick renews the allowance.
        link.send_interest(&frame);
    }
}
