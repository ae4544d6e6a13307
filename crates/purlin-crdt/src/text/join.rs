//! Joins another replica's text or delta.

use purlin_core::Dot;

use super::{
    TextStore,
    bunch::{Anchor, Direction, RunKey, Side, each_dot},
    order::{Segment, delete_segments, index_of, insert_segments},
};
use crate::{
    DotLookup, DotStore, Replica,
    context::{WINDOW, bits_of},
    store::{DotChange, Scope},
    tree::Tree,
};

/// The maximum number of runs that a join may delete from and still update the reading order
/// incrementally. Each run costs a scan from the start of the text.
const INCREMENTAL_RUNS_MAX: usize = 16;

/// The items that a join removes: bunches, and a mask of characters per run.
type RemovedItems<R> = (Vec<Dot<R>>, Vec<(RunKey<R>, u64)>);

impl<R: Replica> DotStore<R> for TextStore<R> {
    fn is_empty(&self) -> bool {
        self.bunches.is_empty() && self.runs.is_empty()
    }

    fn dots(&self, visit: &mut dyn FnMut(&Dot<R>)) {
        self.bunches.keys().for_each(&mut *visit);
        self.runs.iter().for_each(|(key, run)| each_dot(key, run.mask, visit));
    }

    fn join(
        &mut self,
        ours: &impl DotLookup<R>,
        other: &Self,
        theirs: &impl DotLookup<R>,
        scope: Scope,
    ) {
        self.join_reporting(ours, other, theirs, scope, &mut |_, _| {});
    }

    fn join_reporting(
        &mut self,
        ours: &impl DotLookup<R>,
        other: &Self,
        theirs: &impl DotLookup<R>,
        _: Scope,
        report: &mut dyn FnMut(DotChange, &Dot<R>),
    ) {
        let (bunches, runs) = self.removed_items(other, theirs);
        let added = self.added_items(ours, other);
        if let Some(mut order) = self.order.take()
            && bunches.is_empty()
            && self.update_order(&mut order, &runs, &added).is_some()
        {
            self.order = order.into();
        }
        for dot in bunches {
            report(DotChange::Removed, &dot);
            self.remove_bunch(&dot);
        }
        for (key, removed) in runs {
            each_dot(&key, removed, &mut |dot| report(DotChange::Removed, dot));
            let run =
                self.runs.get(&key).expect("removed_items returns only stored runs").only(!removed);
            self.put_run(key, run);
        }
        for (dot, bunch) in added.bunches.iter() {
            report(DotChange::Added, dot);
            self.put_bunch(dot.clone(), bunch.clone());
        }
        for (key, run) in added.runs.iter() {
            each_dot(key, run.mask, &mut |dot| report(DotChange::Added, dot));
            self.add_run(key, run);
        }
    }

    fn merge(&mut self, ours: &impl DotLookup<R>, other: &Self, theirs: &impl DotLookup<R>) {
        self.join(ours, other, theirs, Scope::Named);
    }

    fn emptied(&self) -> Self {
        Self::default()
    }
}

impl<R: Replica> TextStore<R> {
    /// Returns the local items that the other replica deleted: in `theirs`, but not in `other`.
    fn removed_items(&self, other: &Self, theirs: &impl DotLookup<R>) -> RemovedItems<R> {
        let (mut bunches, mut runs) = (Vec::new(), Vec::new());
        let all = self.bunches.len() + self.runs.len();
        if let Some(dots) = theirs.as_dots().filter(|dots| dots.spans_len() < all) {
            for (node, first, last) in dots.spans() {
                let here = self.bunches.range(
                    |dot| (&dot.node, dot.counter) < (node, first),
                    |dot| (&dot.node, dot.counter) > (node, last),
                );
                let here = here.filter(|(dot, _)| !other.bunches.contains_key(*dot));
                bunches.extend(here.map(|(dot, _)| dot.clone()));
                let (from, to) = (first / WINDOW, last / WINDOW);
                let here = self.windows.range(
                    |(of, window, _)| (of, *window) < (node, from),
                    |(of, window, _)| (of, *window) > (node, to),
                );
                for ((of, window, counter), ()) in here {
                    let key = (Dot { node: of.clone(), counter: *counter }, *window);
                    let removed = self.removed_mask(&key, other, bits_of(first, last, *window));
                    runs.extend((removed != 0).then_some((key, removed)));
                }
            }
            return (bunches, runs);
        }
        let here = self.bunches.keys();
        let here = here.filter(|dot| theirs.contains(dot) && !other.bunches.contains_key(*dot));
        bunches.extend(here.cloned());
        for key in self.runs.keys() {
            let removed = self.removed_mask(key, other, theirs.window(&key.0.node, key.1));
            runs.extend((removed != 0).then(|| (key.clone(), removed)));
        }
        (bunches, runs)
    }

    /// Returns the items of `other` that are new to this replica, whose causal context is `ours`.
    fn added_items(&self, ours: &impl DotLookup<R>, other: &Self) -> Self {
        let mut added = Self::default();
        for (dot, bunch) in other.bunches.iter() {
            if !ours.contains(dot) && !self.bunches.contains_key(dot) {
                added.put_bunch(dot.clone(), bunch.clone());
            }
        }
        for (key, run) in other.runs.iter() {
            let kept_here = self.runs.get(key).map_or(0, |run| run.mask);
            match run.mask & !ours.window(&key.0.node, key.1) & !kept_here {
                0 => {}
                new if new == run.mask => added.put_run(key.clone(), run.clone()),
                new => added.put_run(key.clone(), run.only(new)),
            }
        }
        added
    }

    /// Updates the reading order incrementally for a join that looks like ordinary typing: a few
    /// deletes and one contiguous insert. Otherwise returns `None`, and the order must be rebuilt.
    /// Call it before the join changes the store.
    fn update_order(
        &self,
        order: &mut Tree<Segment<R>>,
        removed: &[(RunKey<R>, u64)],
        added: &Self,
    ) -> Option<()> {
        if removed.len() > INCREMENTAL_RUNS_MAX {
            return None;
        }
        let mut touched = added.bunches.keys().chain(added.runs.keys().map(|key| &key.0));
        if let Some(bunch) = touched.next() {
            if touched.any(|other| other != bunch) {
                return None;
            }
            let (at, grows) = self.insert_index(order, bunch, added)?;
            insert_segments(order, at, &added.runs, grows);
        }
        // Apply deletes last, because the insert may be anchored to a deleted character.
        removed.iter().try_for_each(|(key, mask)| delete_segments(order, key, *mask))
    }

    /// Returns the index at which the new characters of `bunch` in `added` belong, and the bunch's
    /// direction. Returns `None` if that takes a full traversal, for example when another bunch is
    /// anchored in between.
    fn insert_index(
        &self,
        order: &Tree<Segment<R>>,
        bunch: &Dot<R>,
        added: &Self,
    ) -> Option<(usize, Direction)> {
        let has_child_from = |at: u64| {
            let mut here = self
                .children
                .range(|(of, beside, ..)| (of, *beside) < (bunch, at), |(of, ..)| of > bunch);
            here.next().is_some()
        };
        match (self.bunches.get(bunch), added.bunches.get(bunch)) {
            (Some(known), None) => {
                let ((_, window), run) = self.runs_of(bunch).next_back()?;
                let last = window * WINDOW + u64::from(run.mask.ilog2());
                let ((_, window), run) = added.runs.iter().next()?;
                let next = window * WINDOW + u64::from(run.mask.trailing_zeros());
                if next < last || has_child_from(last) {
                    return None;
                }
                let at = index_of(order, bunch, last)?;
                Some((if known.grows == Direction::Right { at + 1 } else { at }, known.grows))
            }
            (None, Some(new)) => {
                if self.runs_of(bunch).next().is_some() || has_child_from(0) {
                    return None;
                }
                let Some(Anchor { bunch: of, at, side }) = &new.anchor else {
                    return None;
                };
                let beside = (of, *at, *side);
                let mut others = self.children.range(
                    |(of, at, side, _)| (of, *at, *side) < beside,
                    |(of, at, side, _)| (of, *at, *side) > beside,
                );
                if others.next().is_some() {
                    return None;
                }
                let at = index_of(order, of, *at)?;
                Some((if *side == Side::After { at + 1 } else { at }, new.grows))
            }
            (Some(_), Some(_)) | (None, None) => None,
        }
    }

    /// Returns the bits of `seen` that the run `key` has in `self` but not in `other`.
    fn removed_mask(&self, key: &RunKey<R>, other: &Self, seen: u64) -> u64 {
        let mask = |text: &Self| text.runs.get(key).map_or(0, |run| run.mask);
        match mask(self) & seen {
            0 => 0,
            kept => kept & !mask(other),
        }
    }
}
