//! The tie-break that keeps one connection when two nodes dial each other. A pure state machine.
//!
//! Both nodes may dial, because a firewall may let only one direction through, and they often dial
//! simultaneously. Choosing at the acceptor alone fails: each side may choose a different
//! connection, and data sent on the dropped one is lost. So a welcome is only an offer; the
//! *dialler* confirms, data flows after the confirmation, and a dialler that knows a better
//! connection refuses its own.
//!
//! The rule: the dial of the node with the smaller name is *preferred*. Its dialler confirms as
//! soon as it receives the welcome. The other dialler confirms too, unless it has welcomed a
//! preferred dial that is still undecided; then it waits for that one. A preferred dial that never
//! arrives (its direction is black-holed) is never welcomed, so it does not block the other dial.
//!
//! # Source
//! The name comparison is how Erlang distribution settles simultaneous connects; the confirmation
//! step is ours, so that no data is ever sent on a connection the other side drops.

/// A connection's number, drawn at random by its dialler.
pub(crate) type ConnectionNumber = u64;

/// An action that the state machine returns for the caller to perform.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LinkAction {
    /// Answer the hello on this connection with a welcome and wait for its confirmation.
    Welcome(ConnectionNumber),
    /// Answer the hello on this connection with [`crate::handshake::RefusalCode::Duplicate`].
    RefuseDuplicate(ConnectionNumber),
    /// Confirm this dial of ours and use it.
    Confirm(ConnectionNumber),
    /// Use this confirmed connection.
    Use(ConnectionNumber),
    /// Keep this welcomed local dial waiting until a later order confirms or drops it.
    Hold(ConnectionNumber),
    /// Drop this connection; it was never used.
    Drop(ConnectionNumber),
    /// Close this connection, because the peer has already lost it.
    Replace(ConnectionNumber),
}

/// The state of one link: one of the parallel connections of a channel to a peer.
#[derive(Debug, Default)]
pub(crate) struct Link {
    /// Whether our dials are preferred over the peer's.
    preferred: bool,
    /// The connection in use.
    used: Option<ConnectionNumber>,
    /// The last connection that was in use; zero for none.
    last: ConnectionNumber,
    /// The peer's dial that we welcomed and that is not confirmed.
    welcomed: Option<ConnectionNumber>,
    /// Our dial that was welcomed and waits for the peer's to be decided.
    held: Option<ConnectionNumber>,
}

impl Link {
    pub(crate) fn new(preferred: bool) -> Self {
        Self { preferred, ..Self::default() }
    }

    pub(crate) fn used(&self) -> Option<ConnectionNumber> {
        self.used
    }

    /// The previous connection's number, to send in a hello. `None` while a connection is in use:
    /// no dial is needed then, and a hello with its number would make the peer close it.
    pub(crate) fn last(&self) -> Option<ConnectionNumber> {
        self.used.is_none().then_some(self.last)
    }

    /// The peer dialled; `peer_last` is the last connection it knows of.
    pub(crate) fn on_hello(
        &mut self,
        number: ConnectionNumber,
        peer_last: ConnectionNumber,
        out: &mut Vec<LinkAction>,
    ) {
        if let Some(used) = self.used {
            if peer_last != used {
                // The peer dialled before it learnt of the connection in use. Either that
                // connection's confirmation is in flight, or this side will detect that it is
                // broken.
                out.push(LinkAction::RefuseDuplicate(number));
                return;
            }
            // The peer knew the connection in use and is dialling again, so it has lost it.
            self.used = None;
            out.push(LinkAction::Replace(used));
        }
        if let Some(before) = self.welcomed.replace(number) {
            out.push(LinkAction::Drop(before));
        }
        out.push(LinkAction::Welcome(number));
    }

    /// The peer welcomed our dial.
    pub(crate) fn on_welcome(&mut self, number: ConnectionNumber, out: &mut Vec<LinkAction>) {
        if self.used.is_some() {
            out.push(LinkAction::Drop(number));
        } else if self.welcomed.is_some() && !self.preferred {
            if let Some(before) = self.held.replace(number) {
                out.push(LinkAction::Drop(before));
            }
            out.push(LinkAction::Hold(number));
        } else {
            self.confirm(number, out);
        }
    }

    /// The peer confirmed its dial.
    pub(crate) fn on_confirm(&mut self, number: ConnectionNumber, out: &mut Vec<LinkAction>) {
        if self.welcomed != Some(number) {
            out.push(LinkAction::Drop(number));
            return;
        }
        self.welcomed = None;
        self.start_using(number);
        out.push(LinkAction::Use(number));
        if let Some(held) = self.held.take() {
            out.push(LinkAction::Drop(held));
        }
    }

    /// Handles the end of a connection in any state: in use, held or welcomed.
    pub(crate) fn on_ended(&mut self, number: ConnectionNumber, out: &mut Vec<LinkAction>) {
        if self.used == Some(number) {
            self.used = None;
        }
        if self.held == Some(number) {
            self.held = None;
        }
        if self.welcomed == Some(number) {
            self.welcomed = None;
            if let Some(held) = self.held.take() {
                self.confirm(held, out);
            }
        }
    }

    fn confirm(&mut self, number: ConnectionNumber, out: &mut Vec<LinkAction>) {
        self.start_using(number);
        out.push(LinkAction::Confirm(number));
        if let Some(theirs) = self.welcomed.take() {
            out.push(LinkAction::Drop(theirs));
        }
    }

    fn start_using(&mut self, number: ConnectionNumber) {
        assert_eq!(self.used, None, "a link uses one connection at a time");
        self.used = Some(number);
        self.last = number;
    }
}

#[cfg(test)]
mod tests;
