//! Connects peers to the layers above them: dialling, readers, services and events.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use purlin_core::backoff::Backoff;

use crate::{
    channel::ChannelId,
    config::TransportConfig,
    connection::Connection,
    dial,
    environment::Environment,
    error::Cause,
    event::PeerEvent,
    network::ReadHalf,
    outbox::Role,
    peer::{Peer, PeerOwner},
    reader::Reader,
    return_path::ReturnPath,
    state::TransportState,
};

impl PeerOwner for TransportState {
    fn config(&self) -> &TransportConfig {
        &self.config
    }

    fn env(&self) -> &Arc<Environment> {
        &self.env
    }

    fn next_connection_id(&self) -> u64 {
        self.next_connection.fetch_add(1, Ordering::Relaxed)
    }

    fn next_delay(&self, backoff: &mut Backoff) -> Duration {
        self.with_rng(|rng| rng.jitter(backoff.advance()))
    }

    fn keep_connected(self: Arc<Self>, peer: Peer) {
        self.spawn(dial::maintain(Arc::downgrade(&self), peer));
    }

    fn dial(self: Arc<Self>, peer: Peer, channel: ChannelId, index: u8) {
        self.spawn(dial::open_lazily(Arc::downgrade(&self), peer, channel, index));
    }

    fn start_reader(
        &self,
        peer: Peer,
        connection: Arc<Connection>,
        half: ReadHalf,
        plain: Vec<u8>,
    ) {
        let reader = Reader {
            frame_bytes_max: self.config.limits.frame_bytes_max,
            payload_bytes_max: self.config.channels[connection.channel.index()].payload_bytes_max,
            services: Arc::clone(&self.services),
            connection,
            peer,
            half,
            plain,
        };
        tokio::spawn(reader.run());
    }

    fn remove_unless_added(&self, peer: &Peer) {
        self.forget_if(peer, |peer| !peer.is_added());
    }

    fn on_peer_up(&self, peer: &Peer) {
        self.emit(PeerEvent::Up { peer: peer.clone() });
        self.offer_revocations(peer);
    }

    fn on_peer_idle(&self, peer: &Peer) {
        self.emit(PeerEvent::Idle { peer: peer.node().clone() });
    }

    fn on_peer_down(&self, peer: &Peer, cause: &Cause) {
        self.emit(PeerEvent::Down { peer: peer.node().clone(), cause: cause.clone() });
    }

    fn on_connection_up(&self, connection: &Connection) {
        self.emit(PeerEvent::ChannelUp {
            peer: connection.node.clone(),
            channel: connection.channel,
        });
        self.close_if_excluded(connection);
    }

    fn on_connection_closed(&self, connection: &Arc<Connection>, was_open: bool, cause: &Cause) {
        let path = ReturnPath(Arc::clone(connection), Role::Reply);
        for service in self.services.load_full().iter().flatten() {
            service.on_close(&path, was_open, cause);
        }
        self.retire(connection);
        if was_open {
            self.emit(PeerEvent::ChannelDown {
                peer: connection.node.clone(),
                channel: connection.channel,
                cause: cause.clone(),
            });
        }
    }
}
