//! Writes entries to the pages of a backup, and joins these pages at a restore.
//!
//! The backups of several replicas merge in any order, and a write that several of them have counts once. The entries
//! get [new dots](crate::renumber), so a join removes nothing.
//!
//! Only texts keep their dots. The other dots of their writers stay gaps in the causal context, up to a limit. Closing
//! these gaps affects only the texts that were removed.

use purlin_core::{Fnv1a, Incarnation, NodeId, NodeName};
use purlin_crdt::{CausalContext, DotStore as _, Dots};

use super::{GAPS_MAX, PAGE_DOTS_MAX, Page, Receiver, decode, encode};
use crate::{ExportedEntry, ReplicaSet, renumber::Writer};

/// The maximum size of an encoded span.
const SPAN_BYTES: usize = 30;
/// Leaves room below [`GAPS_MAX`] for the gaps of other backups, and of later writes.
const KEPT_GAPS_MAX: usize = GAPS_MAX / 4;

/// Returns the entries of `set`, as pages of about `bytes_max`.
///
/// The last pages list the dots of the texts' writers that no text has.
#[must_use]
pub fn save(set: &ReplicaSet, bytes_max: usize) -> Vec<Vec<u8>> {
    // Read the context first: a dot that it has and a later entry lacks was removed.
    let mut seen = set.inner.sync.lock().store().history().with_pruned();
    let (mut entries, mut dots) = (Vec::from_iter(set.snapshot()), Vec::new());
    for text in entries.iter().filter_map(|(_, cell)| cell.text()) {
        text.dots(&mut |dot| dots.push(*dot));
    }
    dots.sort_unstable();
    let stored = CausalContext::from_iter(dots);
    // The dots of each prefix are then consecutive, so its receivers have no gaps.
    entries.sort_unstable_by(|(a, _), (b, _)| a.key().cmp(b.key()));
    seen.retain(|incarnation| stored.has_incarnation(incarnation));
    let (mut pages, mut free) = (Vec::<Page>::new(), 0);
    for (&incarnation, mut first, last) in seen.missing_from(&stored) {
        while first <= last {
            if free == 0
                || pages.last().is_some_and(|it| it.removed.len() * SPAN_BYTES >= bytes_max)
            {
                pages.push(Page::default());
                free = PAGE_DOTS_MAX;
            }
            let length = (last - first).min(free - 1) + 1;
            let page = pages.last_mut().expect("the first span has added a page");
            page.removed.push((incarnation, first, first + (length - 1)));
            (first, free) = (first + length, free - length);
        }
    }
    let time = (set.inner.transport.node(), set.clock().wall(), set.clock().now());
    let mut writer = Writer::new(Fnv1a::new().update(format!("{time:?}").as_bytes()).finish());
    let (mut encoded, mut page, mut bytes) = (Vec::new(), Page::default(), 0);
    for (slot, cell) in entries {
        bytes += slot.key().len() + cell.bytes() + 32;
        page.entries.push((slot, writer.renumber(cell)));
        if bytes >= bytes_max {
            encoded.push(encode(&std::mem::take(&mut page)));
            bytes = 0;
        }
    }
    encoded.extend((!page.entries.is_empty()).then(|| encode(&page)));
    encoded.extend(pages.iter().map(encode));
    encoded
}

/// Returns the values in a page of [`save`], or `None` if the page is invalid.
#[must_use]
pub fn saved_values(page: &[u8]) -> Option<Vec<ExportedEntry>> {
    Some(decode::<Page>(page).ok()?.entries.into_iter().map(ExportedEntry::of).collect())
}

/// Joins a page of [`save`], without the keys that begin with one of `omitted`. No node of `set` may have the name and incarnation of one of its writers.
///
/// # Errors
/// The page is invalid, or the set cannot take it.
pub fn join_saved(set: &ReplicaSet, page: &[u8], omitted: &[&str]) -> Result<(), String> {
    let mut page: Page = decode(page)?;
    page.entries
        .retain(|(slot, _)| !omitted.iter().any(|it| slot.key().starts_with(it.as_bytes())));
    let name = NodeName::parse("backup").map_err(|error| error.to_string())?;
    // The authors are gone, so this set's senders must pass the changes on, unlike foreign ones.
    let origin = NodeId::new(name.clone(), Incarnation(1));
    let receiver = Receiver { origin, ..Receiver::new(set, "", name) };
    if receiver.gaps() > KEPT_GAPS_MAX {
        receiver.close_gaps(&page.removed)?;
    }
    receiver.apply(page.entries, &CausalContext::new(), &Dots::default())
}
