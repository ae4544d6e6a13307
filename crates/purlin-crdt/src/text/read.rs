//! Reads a text by traversing its tree of bunches.

use std::{collections::BTreeSet, fmt, ops::Range};

use purlin_core::Dot;

use super::{
    TextStore,
    bunch::{Direction, Run, RunKey, Side},
    order::{CharIndex, Segment},
};
use crate::{
    Replica,
    store::Sum,
    tree::{End, Entries, Tree},
};

impl<R: Replica> TextStore<R> {
    /// Returns the length of the text in characters.
    #[must_use]
    pub fn chars(&self) -> usize {
        self.sum().count
    }

    /// Returns the length of the text in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.sum().bytes
    }

    pub(super) fn sum(&self) -> Sum {
        self.runs.sum(|_, run| Sum {
            count: usize::try_from(run.mask.count_ones()).expect("a window has 64 dots"),
            bytes: run.chars.len(),
            latest: None,
        })
    }

    /// Returns the number of bunches, including those whose characters were all deleted.
    #[must_use]
    pub fn bunches(&self) -> usize {
        self.bunches.len()
    }

    /// Returns the replicas that wrote the stored characters and bunches, in order.
    #[must_use]
    pub fn writers(&self) -> Vec<R> {
        let mut writers: Vec<R> = Vec::new();
        // Seek from one writer to the next instead of scanning every character.
        loop {
            let is_before = |node: &R| writers.last().is_some_and(|last| node <= last);
            let mut bunches = self.bunches.range(|dot| is_before(&dot.node), |_| false);
            let mut runs = self.windows.range(|(node, ..)| is_before(node), |_| false);
            let next =
                [bunches.next().map(|(dot, _)| &dot.node), runs.next().map(|(it, ())| &it.0)];
            let Some(next) = next.into_iter().flatten().min().cloned() else { return writers };
            writers.push(next);
        }
    }

    /// Estimates the encoded size in bytes, excluding the characters themselves.
    #[must_use]
    pub fn overhead(&self) -> usize {
        24 * (self.bunches.len() + self.runs.len())
    }

    pub(super) fn order(&self) -> &Tree<Segment<R>> {
        self.order.get_or_init(|| self.build_order())
    }

    /// The runs of a bunch, by window.
    pub(super) fn runs_of(&self, bunch: &Dot<R>) -> Entries<'_, RunKey<R>, Run> {
        self.runs.range(|(of, _)| of < bunch, |(of, _)| of > bunch)
    }

    /// Builds the reading order by an in-order traversal. It avoids recursion, because the tree may
    /// be as deep as the text is long.
    pub(super) fn build_order(&self) -> Tree<Segment<R>> {
        let known =
            |dot: &Dot<R>| self.bunches.contains_key(dot) || self.runs_of(dot).next().is_some();
        let (mut roots, mut orphans) = (Vec::new(), Vec::new());
        for (dot, bunch) in self.bunches.iter() {
            match &bunch.anchor {
                None => roots.push(dot),
                Some(anchor) if known(&anchor.bunch) => {}
                // The parent bunch was removed or has not arrived, so this bunch goes at the end.
                Some(_) => orphans.push(dot),
            }
        }
        for (bunch, _) in self.runs.keys() {
            if !self.bunches.contains_key(bunch) && orphans.last() != Some(&bunch) {
                orphans.push(bunch);
            }
        }
        orphans.sort_unstable();
        let mut segments = Vec::new();
        let mut todo: Vec<Item<'_, R>> =
            roots.into_iter().chain(orphans).rev().map(Item::Bunch).collect();
        while let Some(item) = todo.pop() {
            match item {
                Item::Segment(segment) => segments.push(segment),
                Item::Bunch(bunch) => {
                    let begin = todo.len();
                    self.read_bunch(bunch, &mut todo);
                    todo[begin..].reverse();
                }
            }
        }
        if segments.iter().map(Segment::len).sum::<usize>() < self.chars() {
            // Some anchors form a cycle, which only corrupt or forged data can cause. Append the
            // unreached runs.
            let reached: BTreeSet<RunKey<R>> = segments.iter().map(|it| it.key.clone()).collect();
            let rest = self.runs.iter().filter(|(key, _)| !reached.contains(*key));
            segments.extend(rest.map(|(key, run)| {
                let (key, grows) = (key.clone(), self.direction_of(&key.0));
                Segment { key, mask: run.mask, grows }
            }));
        }
        segments.into_iter().collect()
    }

    /// Pushes the segments and child bunches of `bunch` to `todo`, in reading order.
    fn read_bunch<'a>(&'a self, bunch: &Dot<R>, todo: &mut Vec<Item<'a, R>>) {
        let grows = self.direction_of(bunch);
        let children = self.children.range(|(of, ..)| of < bunch, |(of, ..)| of > bunch);
        let mut children: Vec<Child<'a, R>> =
            children.map(|((_, at, side, dot), ())| (*at, *side, dot)).collect();
        match grows {
            // Already in reading order.
            Direction::Right => {}
            Direction::Left => {
                children.sort_unstable_by(|a, b| (b.0, a.1, a.2).cmp(&(a.0, b.1, b.2)))
            }
        }
        let runs = self.runs_of(bunch);
        let mut runs: Vec<(u64, u64)> = runs.map(|(key, run)| (key.1, run.mask)).collect();
        // Runs are popped from the back, so put them in reverse reading order.
        match grows {
            Direction::Right => runs.reverse(),
            Direction::Left => {}
        }
        let mut read_to = |bound: Option<u64>, todo: &mut Vec<Item<'a, R>>| {
            while let Some((window, rest)) = runs.last_mut() {
                let mask = bound.map_or(*rest, |bound| grows.before(*rest, *window, bound));
                if mask != 0 {
                    let key = (bunch.clone(), *window);
                    todo.push(Item::Segment(Segment { key, mask, grows }));
                }
                *rest &= !mask;
                if *rest != 0 {
                    return;
                }
                runs.pop();
            }
        };
        for (at, side, dot) in children {
            let bound = match (grows, side) {
                (Direction::Right, Side::Before) | (Direction::Left, Side::After) => at,
                (Direction::Right, Side::After) | (Direction::Left, Side::Before) => {
                    at.saturating_add(1)
                }
            };
            read_to(Some(bound), todo);
            todo.push(Item::Bunch(dot));
        }
        read_to(None, todo);
    }

    pub(super) fn direction_of(&self, bunch: &Dot<R>) -> Direction {
        self.bunches.get(bunch).map_or(Direction::Right, |bunch| bunch.grows)
    }

    /// Returns the segment that contains character `at`, and the character's offset in it.
    pub(super) fn find(&self, at: usize) -> Option<(&Segment<R>, usize)> {
        let mut seek = CharIndex(at);
        let segment = self.order().get(&mut seek)?;
        Some((segment, seek.0))
    }

    /// Returns a stretch that covers all changes since `before`: the index of its first character,
    /// its old content and its new content. It may include unchanged characters.
    ///
    /// If `before` is an earlier clone of this text, the cost depends on the length of the stretch.
    #[must_use]
    pub fn changed_since(&self, before: &Self) -> (usize, String, String) {
        let common = |from| self.order().common(before.order(), from, Segment::sum).count;
        let prefix = common(End::Front);
        let suffix = common(End::Back).min(self.chars().min(before.chars()) - prefix);
        let [old, new] = [before, self].map(|text| text.slice(prefix..text.chars() - suffix));
        (prefix, old, new)
    }

    /// Returns the characters in `range`.
    fn slice(&self, range: Range<usize>) -> String {
        let mut text = String::new();
        self.visit(range, |run, mask, grows| match grows {
            Direction::Right => text.push_str(&run.only(mask).chars),
            Direction::Left => text.extend(run.only(mask).chars.chars().rev()),
        });
        text
    }

    /// Returns the size in bytes of the characters in `range`.
    pub(super) fn bytes_of(&self, range: Range<usize>) -> usize {
        let mut bytes = 0;
        self.visit(range, |run, mask, _| {
            bytes += if mask == run.mask { run.chars.len() } else { run.only(mask).chars.len() };
        });
        bytes
    }

    /// Calls `each` for the segments in `range`, in reading order, with the mask of the characters
    /// that lie in the range.
    fn visit(&self, range: Range<usize>, mut each: impl FnMut(&Run, u64, Direction)) {
        let mut at = range.start;
        while at < range.end
            && let Some((segment, within)) = self.find(at)
        {
            let upto = segment.len().min(within + (range.end - at));
            let mask = segment.first(upto) & !segment.first(within);
            let run = self.runs.get(&segment.key).expect("every segment refers to a stored run");
            each(run, mask, segment.grows);
            at += upto - within;
        }
    }
}

impl<R: Replica> fmt::Display for TextStore<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use fmt::Write as _;
        for segment in self.order().iter() {
            let run = self.runs.get(&segment.key).expect("every segment refers to a stored run");
            match segment.grows {
                Direction::Right if segment.mask == run.mask => f.write_str(&run.chars)?,
                Direction::Right => f.write_str(&run.only(segment.mask).chars)?,
                Direction::Left => {
                    let chars = run.only(segment.mask).chars;
                    chars.chars().rev().try_for_each(|one| f.write_char(one))?;
                }
            }
        }
        Ok(())
    }
}

/// A child bunch: the dot counter and side of its anchor, and its own dot.
type Child<'a, R> = (u64, Side, &'a Dot<R>);

enum Item<'a, R> {
    Bunch(&'a Dot<R>),
    Segment(Segment<R>),
}
