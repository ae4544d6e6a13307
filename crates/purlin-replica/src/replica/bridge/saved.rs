//! Writes entries to the pages of a backup, and joins these pages at a restore.
//!
//! In the same federation, a replica gets its dots and its causal context back, as if it had been cut off since the backup.
//!
//! In a new federation, the backups of several replicas merge in any order, and a write that several of them have counts
//! once. The entries get [new dots](crate::renumber), so a join removes nothing. Only texts keep their dots. The other dots
//! of their writers stay gaps in the causal context, up to a limit. Closing these gaps affects only the texts that were removed.

use purlin_core::{Dot, Fnv1a, Incarnation, NodeId, NodeName, hlc::NodeTag};
use purlin_crdt::{CausalContext, DotLookup as _, DotStore as _, Dots, store::dots_of};
use serde::{Deserialize, Serialize};

use super::{GAPS_MAX, PAGE_DOTS_MAX, Receiver, decode, encode};
use crate::{Cell, ExportedEntry, ReplicaSet, renumber::Writers, slot::Slot};

/// The maximum size of an encoded span.
const SPAN_BYTES: usize = 30;
/// Leaves room below [`GAPS_MAX`] for the gaps of other backups, and of later writes.
const KEPT_GAPS_MAX: usize = GAPS_MAX / 4;

type Spans = Vec<(NodeTag, u64, u64)>;

/// Backups store this type, so only append variants.
#[derive(Serialize, Deserialize)]
enum Page {
    /// Entries with their original dots, and the writers after renumbering all earlier pages.
    Entries(Writers, Vec<(Slot, Cell)>),
    /// The dots that the replica has removed.
    Removed(Spans),
    /// The dots of the texts' writers that no text has.
    OutsideTexts(Spans),
}

/// Returns the entries and the causal context of `set`, as pages of about `bytes_max`.
#[must_use]
pub fn save(set: &ReplicaSet, bytes_max: usize) -> Vec<Vec<u8>> {
    // Read the context first: a dot that it has and a later entry lacks was removed.
    let mut seen = set.inner.sync.lock().store().history().with_pruned();
    let (mut entries, mut stored, mut in_texts) = (set.snapshot(), Vec::new(), Vec::new());
    for (_, cell) in &entries {
        cell.dots(&mut |dot| stored.push(*dot));
        cell.text().into_iter().for_each(|text| text.dots(&mut |dot| in_texts.push(*dot)));
    }
    let removed = missing(&seen, &context_of(stored), bytes_max).into_iter().map(Page::Removed);
    let in_texts = context_of(in_texts);
    seen.retain(|incarnation| in_texts.has_incarnation(incarnation));
    let outside = missing(&seen, &in_texts, bytes_max).into_iter().map(Page::OutsideTexts);
    // The new dots of each prefix are then consecutive, so its receivers have no gaps.
    entries.sort_unstable_by(|(a, _), (b, _)| a.key().cmp(b.key()));
    let time = (set.inner.transport.node(), set.clock().wall(), set.clock().now());
    let mut writers = Writers::new(Fnv1a::hash(format!("{time:?}").as_bytes()));
    let mut bytes = 0;
    let ends_page = |(slot, cell): &(Slot, Cell)| {
        bytes = if bytes >= bytes_max { 0 } else { bytes } + slot.key().len() + cell.bytes() + 32;
        bytes >= bytes_max
    };
    let pages = entries.split_inclusive(ends_page).map(|entries| {
        let page = Page::Entries(writers.clone(), entries.to_vec());
        entries.iter().for_each(|(_, cell)| drop(writers.renumber(cell.clone())));
        page
    });
    pages.chain(removed).chain(outside).map(|page| encode(&page)).collect()
}

fn context_of(mut dots: Vec<Dot<NodeTag>>) -> CausalContext<NodeTag> {
    // In order, each insertion appends.
    dots.sort_unstable();
    dots.into_iter().collect()
}

/// Returns the dots of `seen` that `stored` lacks, divided into pages.
fn missing(
    seen: &CausalContext<NodeTag>,
    stored: &CausalContext<NodeTag>,
    bytes_max: usize,
) -> Vec<Spans> {
    let (mut pages, mut free) = (Vec::<Spans>::new(), 0);
    for (&incarnation, mut first, last) in seen.missing_from(stored) {
        while first <= last {
            if free == 0 || pages.last().is_some_and(|it| it.len() * SPAN_BYTES >= bytes_max) {
                pages.push(Spans::new());
                free = PAGE_DOTS_MAX;
            }
            let length = (last - first).min(free - 1) + 1;
            let page = pages.last_mut().expect("the first span has added a page");
            page.push((incarnation, first, first + (length - 1)));
            (first, free) = (first + length, free - length);
        }
    }
    pages
}

/// Returns the values in a page of [`save`], or none if the page is invalid.
#[must_use]
pub fn saved_values(page: &[u8]) -> Vec<ExportedEntry> {
    let Ok(Page::Entries(_, entries)) = decode(page) else { return Vec::new() };
    entries.into_iter().map(ExportedEntry::of).collect()
}

/// Joins a page of [`save`] from another federation. No node of `set` may have the name and incarnation of one of its writers.
///
/// # Errors
/// The page is invalid, or the set cannot take it.
pub fn join_saved(set: &ReplicaSet, page: &[u8]) -> Result<(), String> {
    let receiver = receiver(set);
    match decode(page)? {
        Page::Entries(mut writers, entries) => {
            add(&receiver, entries.into_iter().map(|(slot, cell)| (slot, writers.renumber(cell))))
        }
        Page::OutsideTexts(spans) if receiver.gaps() > KEPT_GAPS_MAX => receiver.close_gaps(&spans),
        Page::OutsideTexts(_) | Page::Removed(_) => Ok(()),
    }
}

/// Joins a page of [`save`] from this federation. A value that `set` has removed since then returns, unless its key begins
/// with one of `exported`.
///
/// # Errors
/// The page is invalid, or the set cannot take it.
pub fn rejoin_saved(set: &ReplicaSet, page: &[u8], exported: &[&str]) -> Result<(), String> {
    let receiver = receiver(set);
    let (mut writers, entries) = match decode(page)? {
        Page::Entries(writers, entries) => (writers, entries),
        Page::Removed(spans) => return receiver.close_gaps(&spans),
        Page::OutsideTexts(_) => return Ok(()),
    };
    add(&receiver, entries.iter().cloned())?;
    let returns = |slot: &Slot, cell: &Cell| {
        let present = set.inner.sync.lock().store().get(slot).cloned().unwrap_or_default();
        let (kept, mut is_whole) = (dots_of(&present), true);
        cell.dots(&mut |dot| is_whole &= kept.contains(dot));
        !is_whole && !exported.iter().any(|it| slot.key().starts_with(it.as_bytes()))
    };
    let returning = entries.into_iter().filter_map(|(slot, cell)| {
        let renumbered = writers.renumber(cell.clone());
        returns(&slot, &cell).then_some((slot, renumbered))
    });
    add(&receiver, returning)
}

/// Joins one entry with its original dots.
pub(crate) fn join_entry(set: &ReplicaSet, slot: Slot, cell: Cell) -> Result<(), String> {
    add(&receiver(set), [(slot, cell)].into_iter())
}

/// The authors are gone, so the senders of `set` must pass its changes on, unlike foreign ones.
fn receiver(set: &ReplicaSet) -> Receiver {
    let name = NodeName::parse("backup").expect("it is a valid name");
    Receiver { origin: NodeId::new(name.clone(), Incarnation(1)), ..Receiver::new(set, "", name) }
}

fn add(receiver: &Receiver, entries: impl Iterator<Item = (Slot, Cell)>) -> Result<(), String> {
    receiver.apply(entries.collect(), &CausalContext::new(), &Dots::default())
}
