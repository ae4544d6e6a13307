//! Delta streaming from one bounded log, in which each neighbour has its own position.

use std::collections::BTreeSet;

use purlin_core::{Instant, NodeId, WallTime, hlc::NodeTag};
use purlin_crdt::{DotStore as _, Dots};

use super::{Handshake, InFlight, Output, Sync, delivery::MissedWrites, millis, weight};
use crate::{
    cell::{Cell, StampedValue},
    interest::Interest,
    journal::Record,
    log::{Next, Seq},
    slot::Slot,
    store::{Entries, Update, VALUE_BYTES_MAX},
    wire::Message,
};

const FORGED: &str = "the update contains dots of this node that it never issued";

/// The fields of an `Updates` message other than the delta.
#[derive(Debug, Clone, Copy)]
pub(super) struct BatchHeader {
    pub(super) upto: Seq,
    pub(super) by: u32,
    pub(super) whole: bool,
}

/// Why a received entry is refused.
enum InvalidEntry {
    Future(String),
    TooLarge(String),
}

impl Sync {
    /// Sends the next batch to each neighbour that has none in flight and whose `gather_for`
    /// interval has passed.
    pub(super) fn flush(&mut self, now: Instant, out: &mut Vec<Output>) {
        for (node, peer) in &mut self.peers {
            match peer.handshake {
                Handshake::Agreed(_) if peer.acknowledged == self.number => {}
                Handshake::Agreed(_) | Handshake::Pending => continue,
                // An incompatible peer receives no deltas, so the log retains none for it.
                Handshake::Incompatible(_) => {
                    peer.confirmed = self.log.last();
                    continue;
                }
            }
            let Some(theirs) = &peer.theirs else { continue };
            if now < peer.send_at {
                continue;
            }
            while peer.in_flight.is_none() {
                match self.log.after(peer.confirmed, node, self.config.batch_bytes) {
                    Next::Nothing => break,
                    // The whole batch came from this peer, so there is nothing to send.
                    Next::Batch { upto, update: None } => peer.confirmed = upto,
                    Next::Batch { upto, update: Some(update) } => {
                        let (update, whole) = filter_to(update, &theirs.keeps);
                        let Some(update) = update else {
                            peer.confirmed = upto;
                            continue;
                        };
                        let resend_at = now + self.config.resend_after;
                        peer.in_flight = Some(InFlight { upto, resend_at });
                        peer.send_at = now + self.config.gather_for;
                        let by = theirs.number;
                        let message = Message::Updates { upto, update, by, whole };
                        out.push(Output::Send(node.clone(), message));
                    }
                    Next::TooOld => {
                        // Ask the peer to fetch the evicted writes by anti-entropy.
                        peer.confirmed = self.log.last();
                        peer.missed = Some(MissedWrites::upto(self.store.written()));
                        out.push(Output::Send(node.clone(), Message::Behind));
                        break;
                    }
                }
            }
        }
        self.trim();
    }

    pub(super) fn trim(&mut self) {
        let all = self.peers.values().map(|peer| peer.confirmed).min();
        self.log.confirmed(all.unwrap_or_else(|| self.log.last()));
    }

    pub(super) fn enqueue(&mut self, update: Update) {
        if self.peers.is_empty() {
            // Future neighbours get the write by anti-entropy.
            return;
        }
        let bytes = weight(update.store());
        self.log.push(update, bytes, None);
        self.last_written = self.log.last();
    }

    pub(super) fn handle_updates(
        &mut self,
        now: Instant,
        wall: WallTime,
        from: &NodeId,
        header: BatchHeader,
        update: Update,
        out: &mut Vec<Output>,
    ) {
        if header.by != self.number {
            // The update was filtered for our previous interest. Joining it would mark the dots of
            // the omitted keys as observed.
            self.greet(now, from, out);
            return;
        }
        if let Err(reason) = self.check_dots(update.context()) {
            self.counters.updates_refused += 1;
            let upto = header.upto;
            out.push(Output::Send(from.clone(), Message::Refuse { upto, reason }));
            return;
        }
        let (update, invalid) = self.filter_valid(wall, update);
        if !update.context().is_empty() {
            self.counters.updates_joined += 1;
            if let Some(mut joined) = self.join_streamed(&update, header.whole) {
                self.persist(out, || Record::Update(update.clone()));
                self.forward(from, &mut joined);
                self.after_change(from, joined.changed, out);
            }
        }
        let upto = header.upto;
        match &invalid {
            None => out.push(Output::Send(from.clone(), Message::Confirm { upto })),
            // The valid entries were joined. The sender retries the rest together with later
            // writes.
            Some(reason) => {
                self.counters.updates_refused += 1;
                let reason = reason.clone();
                out.push(Output::Send(from.clone(), Message::Refuse { upto, reason }));
            }
        }
        if self.forwards() {
            self.flush(now, out);
        }
    }

    /// Removes entries with future timestamps or oversized values from an update, and returns the
    /// first reason.
    ///
    /// Joining marks an update's dots as observed. So if any entry is removed, the context is
    /// reduced to the dots in the accepted entries. The dots that those replaced arrive again with
    /// the retry.
    fn filter_valid(&mut self, wall: WallTime, update: Update) -> (Update, Option<String>) {
        let (invalid, reason) = self.find_invalid(wall, update.store());
        let Some(reason) = reason else {
            return (update, None);
        };
        let valid: Entries = update
            .store()
            .iter()
            .filter(|(slot, _)| !invalid.contains(slot))
            .map(|(slot, cell)| (slot.clone(), cell.clone()))
            .collect();
        let mut dots = Dots::default();
        valid.dots(&mut |dot| dots.insert(*dot));
        (Update::new(valid, dots), Some(reason))
    }

    /// Counts and returns the entries that must be refused, with the first reason.
    pub(super) fn find_invalid(
        &mut self,
        wall: WallTime,
        entries: &Entries,
    ) -> (BTreeSet<Slot>, Option<String>) {
        let latest = wall.as_millis().saturating_add(millis(self.config.drift_max));
        let mut invalid = BTreeSet::new();
        let mut first = None;
        for (slot, cell) in entries.iter() {
            let reason = match self.check_cell(latest, slot, cell) {
                None => continue,
                Some(InvalidEntry::Future(reason)) => {
                    self.counters.future += 1;
                    reason
                }
                Some(InvalidEntry::TooLarge(reason)) => {
                    self.counters.too_large += 1;
                    reason
                }
            };
            first.get_or_insert(reason);
            invalid.insert(slot.clone());
        }
        (invalid, first)
    }

    fn check_cell(&self, latest: u64, slot: &Slot, cell: &Cell) -> Option<InvalidEntry> {
        let future = |written: &&StampedValue| written.at.millis().as_millis() > latest;
        if let Some(written) = cell.writes().find(future) {
            return Some(InvalidEntry::Future(format!(
                "key {slot:?} was written at {}, more than {:?} ahead of this node's clock",
                written.at, self.config.drift_max
            )));
        }
        let bytes = cell.longest();
        (bytes > VALUE_BYTES_MAX).then(|| {
            InvalidEntry::TooLarge(format!(
                "key {slot:?} holds a value of {bytes} bytes, which exceeds limit {VALUE_BYTES_MAX}"
            ))
        })
    }

    /// Checks that `dots` contains no dot of this incarnation that it never issued.
    pub(super) fn check_dots(&mut self, dots: &Dots<NodeTag>) -> Result<(), String> {
        let written = self.store.written();
        if dots.spans().any(|(incarnation, _, last)| *incarnation == self.me && last > written) {
            self.counters.forged += 1;
            return Err(FORGED.to_owned());
        }
        Ok(())
    }

    pub(super) fn handle_confirm(
        &mut self,
        now: Instant,
        from: &NodeId,
        upto: Seq,
        out: &mut Vec<Output>,
    ) {
        let Some(peer) = self.peers.get_mut(from) else { return };
        if peer.in_flight.as_ref().is_some_and(|sent| sent.upto == upto) {
            peer.in_flight = None;
            peer.refused = None;
            peer.confirmed = upto;
            self.flush(now, out);
        }
    }

    /// The batch stays in flight, so that it is sent again after the usual pause.
    pub(super) fn handle_refuse(&mut self, from: &NodeId, reason: String, out: &mut Vec<Output>) {
        if let Some(peer) = self.peers.get_mut(from) {
            peer.refused = Some(reason.clone());
        }
        out.push(Output::Refused(from.clone(), reason));
    }
}

/// Filters `update` to the receiver's interest `keys`, and returns whether all entries remain. All
/// dots stay in the context. Dots of other keys are harmless to the receiver and prevent gaps in
/// its causal context.
fn filter_to(update: Update, keys: &Interest) -> (Option<Update>, bool) {
    if update.store().iter().all(|(slot, _)| keys.covers(slot.key())) {
        return (Some(update), true);
    }
    let (store, dots) = update.into_inner();
    let kept: Entries = store
        .iter()
        .filter(|(slot, _)| keys.covers(slot.key()))
        .map(|(slot, cell)| (slot.clone(), cell.clone()))
        .collect();
    ((!kept.is_empty()).then(|| Update::new(kept, dots)), false)
}
