//! Anti-entropy: finds differences by comparing digests and fetches them in bounded pieces.

use std::{borrow::Cow, collections::BTreeSet};

use purlin_core::{Instant, NodeId, WallTime, hlc::NodeTag};
use purlin_crdt::{CausalContext, DotLookup as _, DotStore as _, Dots};

use super::{Handshake, Output, Peer, Sync, cell_weight};
use crate::{
    context::{self, ScopedContext, ScopedContexts},
    digest::{FANOUT, Leaf},
    journal::Record,
    slot::Slot,
    store::{Changed, Entries, Joined},
    wire::{GreetingNumbers, Message, Piece, Session},
};

/// A causal context with more gaps is not stored whole with each piece.
const GAPS_IN_PIECE_MAX: usize = 16;

/// An anti-entropy session that this replica started.
#[derive(Debug)]
pub(super) struct Pull {
    session: Session,
    /// The count of started comparisons, including this one.
    number: u64,
    terms: GreetingNumbers,
    pub(super) give_up_at: Instant,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    Requested {
        /// Our root digest when the request was sent.
        root: u64,
    },
    Fetching {
        seen: ScopedContexts,
        /// The peer's branch digests, taken together with `seen`.
        hashes: Vec<u64>,
        branches: Vec<u8>,
        /// Branches to recheck, because other neighbours have since delivered dots that the peer
        /// had observed and may have removed.
        rechecks: BTreeSet<u8>,
        /// Whether an invalid entry was skipped. If so, the peer's causal context is not merged.
        partial: bool,
    },
}

/// A peer's request to compare states.
#[derive(Debug, Clone, Copy)]
pub(super) struct CompareRequest {
    pub(super) session: Session,
    pub(super) terms: GreetingNumbers,
    pub(super) root: u64,
}

/// The fields of a `Pieces` message other than the pieces.
#[derive(Debug, Clone)]
pub(super) struct PiecesHeader {
    pub(super) session: Session,
    pub(super) branch: u8,
    pub(super) next: Option<Slot>,
}

/// The progress of the first comparison with each neighbour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FirstFetches {
    /// The number of neighbours that have answered the greeting.
    pub(crate) neighbours: usize,
    /// Whether one of them may still have entries that this replica lacks.
    pub(crate) is_incomplete: bool,
    /// The entries that all comparisons have fetched so far.
    pub(crate) entries: u64,
}

impl Pull {
    /// Marks branches for a recheck after another neighbour changed their entries. The peer may
    /// have removed those entries, but sends nothing for a branch that was compared before they
    /// arrived. Without a recheck, they would survive the merge of the peer's causal context.
    pub(super) fn mark_for_recheck(&mut self, changed: &[Changed]) {
        let Stage::Fetching { seen, rechecks, .. } = &mut self.stage else { return };
        for Changed { slot, now } in changed {
            let branch = Leaf::of(slot).branch();
            if rechecks.contains(&branch) {
                continue;
            }
            let theirs = context::for_key(seen, slot.key());
            let mut is_known = false;
            now.iter().for_each(|cell| cell.dots(&mut |dot| is_known |= theirs.contains(dot)));
            if is_known {
                rechecks.insert(branch);
            }
        }
    }
}

impl Sync {
    pub(crate) fn first_fetches(&self) -> FirstFetches {
        let answered = self.peers.values().filter(|peer| peer.handshake != Handshake::Pending);
        FirstFetches {
            neighbours: answered.clone().count(),
            is_incomplete: answered.clone().any(|peer| self.may_lack_entries_of(peer)),
            entries: self.counters.entries_pulled,
        }
    }

    fn may_lack_entries_of(&self, peer: &Peer) -> bool {
        // A replica also compares itself with a new, empty neighbour, and that takes many round trips.
        let is_covered = match peer.pull.as_ref().map(|pull| &pull.stage) {
            Some(Stage::Fetching { seen, .. }) => {
                let ours = self.store.history().contexts();
                seen.iter().all(|theirs| ours.iter().all(|ours| ours.seen.covers(&theirs.seen)))
            }
            _ => false,
        };
        peer.shares_keys() && !peer.has_fetched && !is_covered
    }

    /// Starts anti-entropy with a neighbour, or defers it until greetings are exchanged and no
    /// session with it is running.
    pub(super) fn compare(&mut self, now: Instant, with: &NodeId, out: &mut Vec<Output>) {
        let Some(peer) = self.peers.get_mut(with) else { return };
        let greeted = peer.theirs.as_ref().filter(|_| peer.acknowledged == self.number);
        let Some(theirs) = greeted.filter(|_| peer.pull.is_none()) else {
            peer.compare = true;
            return;
        };
        if peer.shared.is_none() {
            peer.compare = false;
            return;
        }
        self.sessions = self.sessions.wrapping_add(1);
        let session = Session(self.sessions);
        let terms = GreetingNumbers { asker: self.number, answerer: theirs.number };
        let root = self.store.digests(&peer.shared).root();
        peer.compare = false;
        self.counters.compared += 1;
        peer.pull = Some(Pull {
            session,
            number: self.counters.compared,
            terms,
            give_up_at: now + self.config.resend_after * 5,
            stage: Stage::Requested { root },
        });
        let seen = self.store.history().contexts().clone();
        let ended = self.ended();
        let compare = Message::Compare { session, terms, root, seen, ended };
        out.push(Output::Send(with.clone(), compare));
    }

    /// Whether `terms` match the current greetings of both replicas. If not, resends our greeting.
    fn greetings_match(
        &mut self,
        now: Instant,
        from: &NodeId,
        terms: GreetingNumbers,
        out: &mut Vec<Output>,
    ) -> bool {
        let theirs = self.peers.get(from).and_then(|peer| peer.theirs.as_ref());
        let greetings_match = terms.answerer == self.number
            && theirs.is_some_and(|theirs| theirs.number == terms.asker);
        if !greetings_match {
            self.greet(now, from, out);
        }
        greetings_match
    }

    pub(super) fn handle_compare(
        &mut self,
        now: Instant,
        from: &NodeId,
        request: &CompareRequest,
        seen: &[ScopedContext],
        ended: &[NodeTag],
        out: &mut Vec<Output>,
    ) {
        self.record_ended(from, seen, ended);
        self.check_delivered(from, seen);
        if !self.greetings_match(now, from, request.terms, out) {
            return;
        }
        let Some(peer) = self.peers.get(from) else { return };
        let session = request.session;
        let digests = self.store.digests(&peer.shared);
        let ours = self.store.history().contexts();
        let covered = match (seen, &ours[..]) {
            ([theirs], [ours]) => theirs.seen.covers(&ours.seen),
            _ => false,
        };
        let ended = self.ended_for(seen);
        let is_equal = request.root == digests.root();
        let response = if is_equal && covered {
            Message::Equal { session, ended }
        } else {
            let hashes = digests.branches();
            let seen = self.store.history().contexts_for(seen);
            Message::Branches { session, seen, ended, hashes }
        };
        if is_equal {
            self.mark_delivered(from);
        }
        out.push(Output::Send(from.clone(), response));
    }

    pub(super) fn handle_equal(
        &mut self,
        now: Instant,
        from: &NodeId,
        session: Session,
        out: &mut Vec<Output>,
    ) {
        let Some(pull) = self.pull(from, session) else { return };
        let Stage::Requested { root } = pull.stage else { return };
        let is_equal = self
            .peers
            .get(from)
            .is_some_and(|peer| self.store.digests(&peer.shared).root() == root);
        self.finish_pull(now, from, session, None, out);
        if is_equal {
            self.mark_delivered(from);
            self.drop_unwanted(now, from, out);
        }
    }

    pub(super) fn handle_branches(
        &mut self,
        now: Instant,
        from: &NodeId,
        session: Session,
        seen: ScopedContexts,
        hashes: Vec<u64>,
        out: &mut Vec<Output>,
    ) {
        let written = self.store.written();
        if seen.iter().any(|context| context.seen.highest(&self.me) > written) {
            self.counters.forged += 1;
            self.peers.get_mut(from).into_iter().for_each(|peer| peer.pull = None);
            return;
        }
        self.check_delivered(from, &seen);
        let Some(peer) = self.peers.get(from) else { return };
        let own = self.store.digests(&peer.shared).branches();
        let branches: Vec<u8> =
            (0..=u8::MAX).filter(|&n| own[usize::from(n)] != hashes[usize::from(n)]).collect();
        let give_up_at = now + self.config.resend_after * 5;
        let Some(pull) = self.pull(from, session) else { return };
        pull.give_up_at = give_up_at;
        let terms = pull.terms;
        match branches.last().copied() {
            None => {
                self.mark_delivered(from);
                self.finish_pull(now, from, session, Some(&seen), out);
                self.drop_unwanted(now, from, out);
            }
            Some(branch) => {
                let rechecks = BTreeSet::new();
                pull.stage = Stage::Fetching { seen, hashes, branches, rechecks, partial: false };
                self.counters.differed += 1;
                self.compare_soon(now);
                self.fetch(from, session, terms, branch, None, out);
            }
        }
    }

    fn fetch(
        &mut self,
        from: &NodeId,
        session: Session,
        terms: GreetingNumbers,
        branch: u8,
        at: Option<Slot>,
        out: &mut Vec<Output>,
    ) {
        let Some(peer) = self.peers.get(from) else { return };
        let leaves = self.store.digests(&peer.shared).leaves(branch);
        let hashes = leaves.map(|leaves| leaves.to_vec()).unwrap_or_default();
        let fetch = Message::Fetch { session, terms, branch, hashes, from: at };
        out.push(Output::Send(from.clone(), fetch));
    }

    #[expect(clippy::too_many_arguments, reason = "the fields of one message")]
    pub(super) fn handle_fetch(
        &mut self,
        now: Instant,
        from: &NodeId,
        session: Session,
        terms: GreetingNumbers,
        branch: u8,
        hashes: &[u64],
        at: Option<Slot>,
        out: &mut Vec<Output>,
    ) {
        // Keys dropped since the comparison began would be treated as deleted.
        if !self.greetings_match(now, from, terms, out) {
            return;
        }
        let (pieces, next) = self.pieces(from, branch, hashes, at);
        out.push(Output::Send(from.clone(), Message::Pieces { session, branch, pieces, next }));
    }

    /// Returns up to one batch of a branch's differing leaves, starting at `at`, and the cursor for
    /// the next batch.
    fn pieces(
        &self,
        with: &NodeId,
        branch: u8,
        theirs: &[u64],
        at: Option<Slot>,
    ) -> (Vec<Piece>, Option<Slot>) {
        let Some(peer) = self.peers.get(with) else { return (Vec::new(), None) };
        let digests = self.store.digests(&peer.shared);
        let ours = digests.leaves(branch).unwrap_or([0; FANOUT]);
        let theirs = |within: u8| theirs.get(usize::from(within)).copied().unwrap_or(0);
        let start = at.as_ref().map(Leaf::of);
        let (mut pieces, mut bytes) = (Vec::new(), 0);
        for within in 0..=u8::MAX {
            let leaf = Leaf::at(branch, within);
            if start.is_some_and(|start| leaf < start) {
                continue;
            }
            // Always send the rest of a leaf that was split across batches.
            let is_resumed = start == Some(leaf);
            if ours[usize::from(within)] == theirs(within) && !is_resumed {
                continue;
            }
            let from = at.clone().filter(|_| is_resumed);
            let mut entries = Entries::default();
            let mut next = None;
            for (slot, cell) in self.store.leaf(leaf) {
                if from.as_ref().is_some_and(|from| slot < from) || !peer.shared.covers(slot.key())
                {
                    continue;
                }
                let weight = cell_weight(slot, cell);
                if bytes > 0 && bytes + weight > self.config.batch_bytes {
                    next = Some(slot.clone());
                    break;
                }
                bytes += weight;
                entries.set(slot.clone(), cell.clone());
            }
            pieces.push(Piece { leaf, from, to: next.clone(), entries });
            if next.is_some() {
                return (pieces, next);
            }
        }
        (pieces, None)
    }

    pub(super) fn handle_pieces(
        &mut self,
        now: Instant,
        wall: WallTime,
        from: &NodeId,
        response: PiecesHeader,
        pieces: Vec<Piece>,
        out: &mut Vec<Output>,
    ) {
        let PiecesHeader { session, branch, next } = response;
        let give_up_at = now + self.config.resend_after * 5;
        let Some(pull) = self.pull(from, session) else { return };
        pull.give_up_at = give_up_at;
        let terms = pull.terms;
        let Stage::Fetching { seen, branches, .. } = &mut pull.stage else { return };
        if branches.last() != Some(&branch) {
            return;
        }
        let seen = seen.clone();
        if next.is_none() {
            branches.pop();
        }
        for piece in pieces {
            if self.join_piece(wall, from, piece, &seen, out).is_err() {
                self.peers.get_mut(from).into_iter().for_each(|peer| peer.pull = None);
                return;
            }
        }
        match self.next_branch(from) {
            Some(branch) => self.fetch(from, session, terms, branch, next, out),
            None => self.finish_pull(now, from, session, Some(&seen), out),
        }
        self.flush(now, out);
    }

    /// Returns the next branch to fetch from `from`, or `None` if none remains.
    fn next_branch(&mut self, from: &NodeId) -> Option<u8> {
        let peer = self.peers.get_mut(from)?;
        let stage = &mut peer.pull.as_mut()?.stage;
        let Stage::Fetching { hashes, branches, rechecks, .. } = stage else { return None };
        if branches.is_empty() && !rechecks.is_empty() {
            let own = self.store.digests(&peer.shared);
            let differs = |branch: &u8| own.branch(*branch) != hashes[usize::from(*branch)];
            branches.extend(std::mem::take(rechecks).into_iter().filter(differs));
        }
        branches.last().copied()
    }

    /// Joins a piece, skipping invalid entries. Returns `Err` if the piece contains forged dots or
    /// `from` is not a neighbour.
    fn join_piece(
        &mut self,
        wall: WallTime,
        from: &NodeId,
        mut piece: Piece,
        seen: &[ScopedContext],
        out: &mut Vec<Output>,
    ) -> Result<(), ()> {
        let mut dots = Dots::default();
        piece.entries.dots(&mut |dot| dots.insert(*dot));
        if self.check_dots(&dots).is_err() {
            self.counters.updates_refused += 1;
            return Err(());
        }
        let Some(peer) = self.peers.get(from) else { return Err(()) };
        let keys = peer.shared.clone();
        let (invalid, reason) = self.find_invalid(wall, &piece.entries);
        if reason.is_some() {
            self.counters.updates_refused += 1;
            // Leave the local values of those keys unchanged, as if nothing was received for them.
            for slot in &invalid {
                match self.store.get(slot).cloned() {
                    Some(cell) => piece.entries.set(slot.clone(), cell),
                    None => piece.entries.forget(slot),
                }
            }
            if let Some(peer) = self.peers.get_mut(from)
                && let Some(Pull { stage: Stage::Fetching { partial, .. }, .. }) = &mut peer.pull
            {
                *partial = true;
            }
        }
        self.counters.entries_pulled += piece.entries.len() as u64;
        let (start, end) = piece.range();
        let mut joined = Joined::new(self.forwards_fetched());
        let theirs = self.context_for_piece(&piece, seen);
        self.store.join_piece(&keys, &start, end.as_ref(), &piece.entries, &theirs, &mut joined);
        self.persist(out, || Record::Piece { piece, keys, theirs: theirs.into_owned() });
        self.forward(from, &mut joined);
        self.after_change(from, joined.changed, out);
        Ok(())
    }

    /// Returns the part of a peer's causal contexts that the join of `piece` needs.
    ///
    /// A peer that is still copying has about one gap for each entry. If the record of each piece had all
    /// of them, the journal would grow with the square of the entries.
    fn context_for_piece<'a>(
        &self,
        piece: &Piece,
        seen: &'a [ScopedContext],
    ) -> Cow<'a, [ScopedContext]> {
        if seen.iter().all(|it| it.seen.gaps() <= GAPS_IN_PIECE_MAX) {
            return Cow::Borrowed(seen);
        }
        let (start, end) = piece.range();
        let cells = || self.store.range(&start, end.as_ref()).chain(piece.entries.iter());
        let restrict = |theirs: &ScopedContext| {
            let mut seen = CausalContext::new();
            for (_, cell) in cells() {
                cell.dots(&mut |dot| {
                    if theirs.seen.contains(dot) {
                        seen.insert(dot);
                    }
                });
            }
            ScopedContext { keys: theirs.keys.clone(), seen }
        };
        seen.iter().map(restrict).collect()
    }

    fn finish_pull(
        &mut self,
        now: Instant,
        from: &NodeId,
        session: Session,
        seen: Option<&ScopedContexts>,
        out: &mut Vec<Output>,
    ) {
        let Some(pull) = self.pull(from, session) else { return };
        let is_partial = matches!(pull.stage, Stage::Fetching { partial: true, .. });
        let number = pull.number;
        let Some(peer) = self.peers.get_mut(from) else { return };
        (peer.pull, peer.has_fetched) = (None, true);
        peer.fetch_first.iter_mut().for_each(|first| first.comparison_ended(number));
        if is_partial {
            // The replica has not caught up. The next comparison requests the skipped entries
            // again.
            return;
        }
        peer.last_caught_up = Some(now);
        peer.completed = number;
        let keeps_own = peer.theirs.as_ref().is_some_and(|theirs| theirs.keeps_own);
        if let Some(seen) = seen {
            let [_, salted] = self.tags(NodeTag::of(from));
            let author = keeps_own.then_some(salted);
            self.absorb(from, seen, author, out);
            self.persist(out, || Record::Absorb(seen.clone(), author));
        }
        out.push(Output::CaughtUp(from.clone()));
        self.after_comparison(now, from, out);
    }

    fn pull(&mut self, from: &NodeId, session: Session) -> Option<&mut Pull> {
        self.peers.get_mut(from)?.pull.as_mut().filter(|pull| pull.session == session)
    }

    fn compare_soon(&mut self, now: Instant) {
        self.compare_backoff.reset();
        self.compare_at = self.compare_at.min(now + self.compare_backoff.delay());
    }
}
