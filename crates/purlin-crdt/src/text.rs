//! A text CRDT for collaborative editing.
//!
//! A position must stay valid on every replica despite concurrent inserts and deletes, so it cannot
//! be an index. Here positions form a tree. Characters that one replica types consecutively form a
//! *bunch*. A bunch is anchored before or after a character of its parent bunch, and an in-order
//! traversal of the tree gives the text.
//!
//! Each character has its own dot, so the rule of [`crate::store`] decides every join, and a
//! deleted character leaves only its dot in the causal context. The bunches of deleted text remain,
//! about one per cursor jump. [`Text::prune`] removes them once no insert can still be anchored to
//! them.
//!
//! # Source
//! Weidner, Kleppmann 2023, "The Art of the Fugue" (the tree, and non-interleaving); Weidner's
//! list-positions (bunches). Our additions:
//! - Dots identify characters, so deletes need no tombstones.
//! - Bunches can grow to the left, so repeated prepending does not make the tree deep.
//! - Up to 64 characters are stored together as one bit mask and one string.

mod bunch;
mod codec;
mod edit;
mod join;
mod order;
mod read;

use std::{fmt, ops::Range, sync::OnceLock};

use purlin_core::Dot;

pub use self::edit::Insertion;
use self::{
    bunch::{Bunch, ChildKey, Run, RunKey, window_of},
    order::Segment,
};
use crate::{
    Causal, CausalContext, Delta, Replica,
    context::Dots,
    tree::{Tree, TreeMap},
};

/// The size limit of a text in bytes. An insert beyond it is rejected. Joining the two sides of a
/// partition may exceed the limit, and loses nothing.
pub const TEXT_BYTES_MAX: usize = 1 << 20;

/// The limit on the bunches of a text. At the limit, an insert that needs a new bunch is rejected.
pub const BUNCHES_MAX: usize = 1 << 16;

/// The reason why an edit was rejected. Nothing was changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TextError {
    /// The index is beyond the end of this replica's text. Read the text again.
    #[error("character index {at} is beyond the end of a text of {chars} characters")]
    OutOfRange {
        /// The requested index.
        at: usize,
        /// The length of the text in characters.
        chars: usize,
    },
    /// The text would exceed its size limit. Start another text.
    #[error("text of {bytes} bytes exceeds limit {TEXT_BYTES_MAX}")]
    TooLong {
        /// The size in bytes that the text would have.
        bytes: usize,
    },
    /// The text was edited at too many separate positions. Remove it and write it again.
    #[error("text has {bunches} edit positions, limit {BUNCHES_MAX}: remove it and write it again")]
    TooManyBunches {
        /// The number of bunches in the text.
        bunches: usize,
    },
}

/// The dot store of a text: its characters and the tree of bunches. Clones share their data.
#[derive(Clone)]
pub struct TextStore<R> {
    bunches: TreeMap<Dot<R>, Bunch<R>>,
    /// The bunches by their position in the tree.
    children: TreeMap<ChildKey<R>, ()>,
    runs: TreeMap<RunKey<R>, Run>,
    /// An index of the runs by `(replica, window, bunch counter)`. A remote delete carries only
    /// dots, and uses this index to find its runs.
    windows: TreeMap<(R, u64, u64), ()>,
    /// The cached reading order. Built from the runs and bunches on first use, then updated
    /// incrementally where possible.
    order: OnceLock<Tree<Segment<R>>>,
}

impl<R: Replica> TextStore<R> {
    fn put_bunch(&mut self, dot: Dot<R>, bunch: Bunch<R>) {
        if let Some(child_key) = bunch.child_key(&dot) {
            self.children.insert(child_key, ());
        }
        self.bunches.insert(dot, bunch);
    }

    fn remove_bunch(&mut self, dot: &Dot<R>) {
        if let Some(child_key) = self.bunches.remove(dot).and_then(|bunch| bunch.child_key(dot)) {
            self.children.remove(&child_key);
        }
    }

    /// Stores `run` under `key`, or removes the key if `run` is empty.
    fn put_run(&mut self, key: RunKey<R>, run: Run) {
        if run.mask == 0 {
            self.windows.remove(&window_of(&key));
            self.runs.remove(&key);
        } else {
            let window = window_of(&key);
            if self.runs.insert(key, run).is_none() {
                self.windows.insert(window, ());
            }
        }
    }

    /// Adds the characters of `run`. None of them may be in the text yet.
    fn add_run(&mut self, key: &RunKey<R>, run: &Run) {
        let mut all = self.runs.get(key).cloned().unwrap_or_default();
        all.add(run);
        self.put_run(key.clone(), all);
    }
}

impl<R> Default for TextStore<R> {
    fn default() -> Self {
        Self {
            bunches: TreeMap::default(),
            children: TreeMap::default(),
            runs: TreeMap::default(),
            windows: TreeMap::default(),
            order: OnceLock::new(),
        }
    }
}

impl<R: PartialEq> PartialEq for TextStore<R> {
    fn eq(&self, other: &Self) -> bool {
        self.bunches == other.bunches && self.runs == other.runs
    }
}

impl<R: Eq> Eq for TextStore<R> {}

impl<R: fmt::Debug> fmt::Debug for TextStore<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TextStore")
            .field("bunches", &self.bunches)
            .field("runs", &self.runs)
            .finish_non_exhaustive()
    }
}

/// A text that every replica may edit at any position.
///
/// Indices count characters (Unicode scalar values) in this replica's current text.
///
/// # Guarantees
/// Characters keep their relative order. Concurrent inserts at one position appear one after the
/// other, never interleaved. Concurrent deletes of a character delete it once. Text inserted into a
/// concurrently deleted range survives. An insert that arrives before the insert it is anchored to
/// appears at the end until that one arrives.
///
/// # Units and limits
/// An insert is rejected beyond [`TEXT_BYTES_MAX`] and [`BUNCHES_MAX`]. The cost of an insert, a
/// delete or a delta join barely depends on the length of the text, except that locating a remote
/// delta scans the segments (up to 64 characters each) before it. After joining a full state or
/// several changes at once, the next read, insert or delete rebuilds the reading order.
pub type Text<R> = Causal<R, TextStore<R>>;

impl<R: Replica> Text<R> {
    /// Inserts `text` before the character `at`, as `replica`.
    ///
    /// # Errors
    /// [`TextError`]; nothing was changed.
    pub fn insert(
        &mut self,
        replica: &R,
        at: usize,
        text: &str,
    ) -> Result<Delta<R, TextStore<R>>, TextError> {
        let insertion = self.store().insertion(replica, at, text)?;
        Ok(match insertion.dots() {
            0 => self.remove_with(|_| Dots::default()),
            dots => self.write_with(replica, dots, |store, first| store.insert(insertion, first)),
        })
    }

    /// Deletes the characters in `range`. Concurrent inserts into the range survive.
    ///
    /// # Errors
    /// [`TextError::OutOfRange`]; nothing was changed.
    pub fn delete(&mut self, range: Range<usize>) -> Result<Delta<R, TextStore<R>>, TextError> {
        let mut done = Ok(());
        let delta = self.remove_with(|store| match store.delete(range) {
            Ok(dots) => dots,
            Err(error) => {
                done = Err(error);
                Dots::default()
            }
        });
        done.map(|()| delta)
    }

    /// Returns the length of the text in characters.
    #[must_use]
    pub fn chars(&self) -> usize {
        self.store().chars()
    }

    /// Removes the metadata of deleted text that is in `stable`, the dots seen by every replica.
    /// Sound only if no update concurrent with the deletes can still arrive.
    pub fn prune(&mut self, stable: &CausalContext<R>) {
        self.change_locally(|store| store.prune(stable));
    }
}

impl<R: Replica> fmt::Display for Text<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store().fmt(f)
    }
}

#[cfg(test)]
mod tests;
