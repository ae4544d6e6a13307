//! Plans the moves that satisfy constraints and balance the load.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use purlin_core::NodeId;
use serde::{Deserialize, Serialize};

use super::{Constraints, Load, Placer};

/// The default load difference between two nodes, in percent, that [`Placer::moves`] tolerates. A
/// guess: smaller values move more children for less benefit.
pub const SLACK_PERCENT_DEFAULT: u32 = 10;

/// A placed child, as input to [`Placer::moves`].
#[derive(Debug, Clone, Copy)]
pub struct PlacedChild<'a> {
    /// The child's id.
    pub id: &'a str,
    /// The child's placement constraints.
    pub wish: &'a Constraints,
    /// The child's current node.
    pub node: &'a NodeId,
    /// Whether the child must stay while its node is a candidate. It still counts as load.
    pub stays: bool,
}

/// A proposed move of a child.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Move {
    /// The child's id.
    pub id: String,
    /// The current node.
    pub from: NodeId,
    /// The destination node.
    pub to: NodeId,
    /// The reason for the move.
    pub why: MoveReason,
}

/// The reason for a move. Moves are proposed in the order of the variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MoveReason {
    /// The node no longer accepts children: it is down, has left, is draining or has weight 0.
    Gone,
    /// The node no longer satisfies the child's hard constraints.
    Unfit,
    /// The child's affinity target is on another node.
    With,
    /// The node has another child with the same anti-affinity tag, and another node has none.
    Apart,
    /// The node has more than its share of the load.
    Load,
}

impl fmt::Display for MoveReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Gone => "its node no longer accepts children",
            Self::Unfit => "its node no longer satisfies its constraints",
            Self::With => "affinity with another child",
            Self::Apart => "anti-affinity with another child",
            Self::Load => "to balance the load",
        })
    }
}

impl Placer {
    /// Plans moves that satisfy all constraints and bring the nodes' loads per weight within
    /// `slack_percent` of each other. Moves for constraints come first. Returns at most `limit`
    /// moves, and at most one per child.
    ///
    /// Counts come from `children`, not from [`add`](Self::add). A child with no eligible node is
    /// not moved. Children linked by affinity are never moved to balance load.
    ///
    /// # Units and limits
    /// Time and memory grow with the number of children, and with children times nodes while loads
    /// are far apart: 100,000 children over 5 nodes take well under a second.
    ///
    /// # Guarantees
    /// After a join, about the new node's share moves, all of it to the new node. Planning again
    /// after all moves gives no further moves, unless constraints conflict or refer to children
    /// that moved.
    #[must_use]
    pub fn moves<'a>(
        &self,
        children: impl IntoIterator<Item = PlacedChild<'a>>,
        slack_percent: u32,
        limit: usize,
    ) -> Vec<Move> {
        let mut plan = Plan::new(self, children.into_iter().collect());
        plan.satisfy_constraints(limit);
        plan.balance_load(slack_percent, limit);
        plan.moves
    }
}

/// A plan under construction, with the counts that result from its moves so far.
struct Plan<'a> {
    after: Placer,
    children: Vec<PlacedChild<'a>>,
    /// Each child's planned node, or `None` if that node is not a candidate.
    at: Vec<Option<usize>>,
    moved: Vec<bool>,
    moves: Vec<Move>,
}

impl<'a> Plan<'a> {
    fn new(placer: &Placer, children: Vec<PlacedChild<'a>>) -> Self {
        let mut after = placer.clone();
        after.former_candidates.clear();
        for node in &mut after.nodes {
            node.load = Load::default();
        }
        let at: Vec<_> = children.iter().map(|child| after.find(child.node)).collect();
        for (child, at) in children.iter().zip(&at) {
            if at.is_some() {
                after.add(child.node, child.wish);
            }
        }
        after.update_costs();
        let moved = vec![false; children.len()];
        Self { after, children, at, moved, moves: Vec::new() }
    }

    /// Plans the moves that constraints require, most urgent first.
    fn satisfy_constraints(&mut self, limit: usize) {
        let mut by_id: BTreeMap<&str, usize> = BTreeMap::new();
        if self.children.iter().any(|child| child.wish.with.is_some()) {
            by_id.extend((0..).zip(&self.children).map(|(n, child)| (child.id, n)));
        }
        for rule in [MoveReason::Gone, MoveReason::Unfit, MoveReason::With, MoveReason::Apart] {
            for n in 0..self.children.len() {
                if self.moves.len() >= limit {
                    return;
                }
                let constraints = self.children[n].wish;
                let with = constraints.with.as_deref().and_then(|id| self.at[*by_id.get(id)?]);
                if !self.moved[n] && self.violation(n, with) == Some(rule) {
                    self.replace(n, with, rule);
                }
            }
        }
    }

    /// Returns the constraint that the child's placement violates, if a move might fix it.
    fn violation(&self, n: usize, with: Option<usize>) -> Option<MoveReason> {
        let child = &self.children[n];
        let Some(at) = self.at[n] else {
            return Some(MoveReason::Gone);
        };
        if child.stays || child.wish.is_empty() {
            return None;
        }
        if !self.after.nodes[at].candidate.fits(child.wish) {
            return Some(MoveReason::Unfit);
        }
        if let Some(with) = with
            && self.after.nodes[with].candidate.fits(child.wish)
        {
            return (with != at).then_some(MoveReason::With);
        }
        let crowded =
            child.wish.apart.as_ref().is_some_and(|tag| self.after.tag_counts(tag, at).0 > 1);
        crowded.then_some(MoveReason::Apart)
    }

    /// Places the child again as if it were new, and plans a move if the node differs.
    fn replace(&mut self, n: usize, with: Option<usize>, why: MoveReason) {
        let child = self.children[n];
        self.after.remove(child.node, child.wish);
        let chosen = self.after.choose(child.id, child.wish, with);
        if self.at[n].is_some() {
            self.after.add(child.node, child.wish);
        }
        if let Ok(to) = chosen
            && Some(to) != self.at[n]
        {
            // Moving to another node that has the same tag is no improvement.
            let tag = child.wish.apart.as_ref().filter(|_| why == MoveReason::Apart);
            if tag.is_none_or(|tag| self.after.tag_counts(tag, to).0 == 0) {
                self.record_move(n, to, why);
            }
        }
    }

    fn record_move(&mut self, n: usize, to: usize, why: MoveReason) {
        let child = self.children[n];
        let node = self.after.nodes[to].candidate.node.clone();
        self.after.remove(child.node, child.wish);
        self.after.add(&node, child.wish);
        (self.at[n], self.moved[n]) = (Some(to), true);
        self.moves.push(Move { id: child.id.to_owned(), from: child.node.clone(), to: node, why });
    }

    /// Moves children from the fullest node to the emptiest until they are within the slack.
    ///
    /// Each move's source exceeds its destination by more than one child, so every move narrows the
    /// gap. No child passes through a third node, which minimises the number of moves.
    fn balance_load(&mut self, slack_percent: u32, limit: usize) {
        // Do not move affinity targets: all their dependants would have to follow.
        let affinity_targets: BTreeSet<&str> =
            self.children.iter().filter_map(|child| child.wish.with.as_deref()).collect();
        let mut donors: Vec<Donor> = self.after.nodes.iter().map(|_| Donor::default()).collect();
        for (n, child) in self.children.iter().enumerate() {
            if !self.moved[n]
                && !child.stays
                && child.wish.with.is_none()
                && !affinity_targets.contains(child.id)
                && let Some(at) = self.at[n]
            {
                donors[at].children.push(n);
            }
        }
        while self.moves.len() < limit {
            let Some((from, to)) = self.widest_gap(slack_percent, &donors) else { break };
            match self.pick_child(from, to, &mut donors[from]) {
                Some(n) => self.record_move(n, to, MoveReason::Load),
                None => {
                    donors[from].exhausted.insert(to);
                }
            }
        }
    }

    /// Returns the fullest and emptiest nodes whose loads differ by more than the slack, skipping
    /// pairs known to have no movable child.
    fn widest_gap(&self, slack_percent: u32, donors: &[Donor]) -> Option<(usize, usize)> {
        let after = &self.after;
        let sorted = |more| {
            let mut order: Vec<usize> = (0..after.nodes.len()).collect();
            order.sort_by(|&a, &b| after.compare_load(a, b, more));
            order
        };
        let (from, to) = (sorted(0), sorted(1));
        let wide = |from: usize, to: usize| {
            let weight = |at: usize| u128::from(after.nodes[at].candidate.weight);
            let then = after.estimated_load(to) + after.unit;
            after.estimated_load(from) * weight(to) * 100
                > then * weight(from) * (100 + u128::from(slack_percent))
        };
        from.iter().rev().find_map(|&from| {
            let mut wide = to.iter().take_while(|&&to| wide(from, to));
            Some((from, *wide.find(|to| !donors[from].exhausted.contains(to))?))
        })
    }

    /// Picks a child that may move from `from` to `to`. Prefers a child whose home is `to`, and
    /// takes a child whose home is `from` last.
    fn pick_child(&mut self, from: usize, to: usize, donor: &mut Donor) -> Option<usize> {
        donor.find_homes(self);
        let mut cursor = donor.cursors.get(&to).copied().unwrap_or_default();
        let found = loop {
            let Some(&n) = donor.children.get(cursor.next) else {
                if cursor.pass == Pass::AtHome {
                    break None;
                }
                cursor = Cursor { pass: cursor.pass.after(), next: 0 };
                continue;
            };
            let home = donor.homes[cursor.next];
            cursor.next += 1;
            let its_pass = match home {
                Some(home) if home == to => Pass::BelongsThere,
                Some(home) if home == from => Pass::AtHome,
                _ => Pass::Neither,
            };
            if its_pass == cursor.pass && !self.moved[n] && self.may_move(n, from, to) {
                break Some(n);
            }
        };
        donor.cursors.insert(to, cursor);
        found
    }

    fn may_move(&self, n: usize, from: usize, to: usize) -> bool {
        let constraints = self.children[n].wish;
        if constraints.is_empty() {
            return true;
        }
        let crowds = constraints.apart.as_ref().map(|tag| {
            let ((here, zone_here), (there, zone_there)) =
                (self.after.tag_counts(tag, from), self.after.tag_counts(tag, to));
            let zone = |at: usize| &self.after.nodes[at].candidate.zone;
            // Exclude the child itself from the source's counts, and from the destination's zone
            // count if the zone is the same.
            let shared = u64::from(zone(from).is_some() && zone(from) == zone(to));
            (there, zone_there - shared) <= (here - 1, zone_here - 1)
        });
        crowds.unwrap_or(true) && self.after.nodes[to].candidate.fits(constraints)
    }
}

/// A node's movable children, with a search cursor per destination node.
#[derive(Debug, Default)]
struct Donor {
    children: Vec<usize>,
    /// Each child's home node, computed lazily.
    homes: Vec<Option<usize>>,
    cursors: BTreeMap<usize, Cursor>,
    exhausted: BTreeSet<usize>,
}

impl Donor {
    fn find_homes(&mut self, plan: &Plan<'_>) {
        if self.homes.is_empty() {
            let home = |&n: &usize| plan.after.home(plan.children[n].id, plan.children[n].wish);
            self.homes = self.children.iter().map(home).collect();
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct Cursor {
    pass: Pass,
    next: usize,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Pass {
    #[default]
    BelongsThere,
    Neither,
    AtHome,
}

impl Pass {
    fn after(self) -> Self {
        match self {
            Self::BelongsThere => Self::Neither,
            Self::Neither | Self::AtHome => Self::AtHome,
        }
    }
}
