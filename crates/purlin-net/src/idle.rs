//! Closes idle connections: measures their use, and performs the outputs of their [`Exchange`].

pub(crate) mod exchange;

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use purlin_core::Instant;

use self::exchange::{Exchange, Input, Output, Signal, Usage};
use crate::{
    channel::ChannelId, connection::Connection, error::Cause, frame::CloseReason, outbox::Role,
    peer::Peer, return_path::ReturnPath, service::Services,
};

/// How long a retired connection waits for late replies while the overlay is off.
const FINISH_AFTER: Duration = Duration::from_secs(30);

/// The part of a connection's state that only the idle check uses.
#[derive(Debug, Default)]
pub(crate) struct IdleState {
    exchange: Exchange,
    /// The number of sent messages at the last check.
    sent: u64,
    /// The last check that found new messages.
    active_at: Option<Instant>,
    proposed_at: Option<Instant>,
}

impl IdleState {
    /// Returns for how long `connection` has carried no message.
    fn quiet_for(&mut self, connection: &Connection, now: Instant) -> Duration {
        let sent = connection.sent().frames;
        let has_sent = std::mem::replace(&mut self.sent, sent) != sent;
        if connection.has_received.swap(false, Ordering::Relaxed) || has_sent {
            self.active_at = Some(now);
        }
        now - *self.active_at.get_or_insert(now)
    }
}

/// Advances the exchange of an open connection, periodically or with another `input`.
pub(crate) fn check(
    peer: &Peer,
    connection: &Arc<Connection>,
    services: &Services,
    input: Option<Input>,
) {
    let env = connection.env();
    let overlay = env.idle_after();
    let idle_after = overlay.unwrap_or(FINISH_AFTER);
    // Locked until the outputs are performed, so that the reader and the timer keep their order.
    let mut state = connection.idle.lock();
    if overlay.is_none() && input.is_none() && !state.exchange.has_begun() {
        return;
    }
    let now = env.clock.now();
    let is_kept = overlay.is_none() || (connection.channel == ChannelId::CONTROL && peer.is_held());
    let is_idle = state.quiet_for(connection, now) >= idle_after
        && !connection.has_unfinished_work()
        && !owes_reply(services, connection);
    let usage = Usage { is_idle, is_kept, is_flushed: connection.backlog_and_credit().0 == 0 };
    let may_propose = state.proposed_at.is_none_or(|at| now - at >= idle_after);
    let input = input.unwrap_or(Input::Tick { may_propose });
    let mut out = Vec::new();
    state.exchange.step(input, usage, &mut out);
    connection.is_finished.store(state.exchange.is_complete(), Ordering::Release);
    for output in out {
        match output {
            Output::Send(signal) => {
                match signal {
                    Signal::Propose => state.proposed_at = Some(now),
                    Signal::Retire => peer.retire(connection),
                    Signal::Finish => {}
                }
                connection.send_signal(signal);
            }
            Output::Release => peer.release_link(connection),
            Output::Close => connection.close(Cause::Idle, Some(CloseReason::Closing)),
        }
    }
}

fn owes_reply(services: &Services, connection: &Arc<Connection>) -> bool {
    let path = ReturnPath(Arc::clone(connection), Role::Reply);
    services.iter().flatten().any(|service| service.owes_reply(&path))
}
