//! The editing sessions that Purlin and the baselines replay. `bench/documents` includes this file.
//!
//! A session starts with an empty document and has [`EDITS`] edits. A round repeats it, so the size
//! of the document does not depend on a contender's speed.

use std::collections::BTreeMap;
use std::error::Error;

pub(crate) type Fallible<T> = Result<T, Box<dyn Error + Send + Sync>>;

const EDITS: usize = 10_000;
const MAP_KEYS: usize = 1_000;

/// One change of a document. Positions count ASCII characters.
pub(crate) enum Edit {
    Insert { at: usize, text: &'static str },
    Delete { at: usize },
    Put { key: String, value: String },
}

/// What a reader sees in a document.
#[derive(Default, PartialEq, Eq)]
pub(crate) struct Content {
    pub(crate) text: String,
    pub(crate) map: BTreeMap<String, String>,
}

/// One replica of a document that has a text and a map.
pub(crate) trait Replica: Sized {
    /// Creates an empty replica. Replicas that exchange changes have different numbers.
    fn new(number: u64) -> Fallible<Self>;

    /// Commits `edit` as a transaction of its own.
    fn edit(&mut self, edit: &Edit) -> Fallible<()>;

    /// Like [`Replica::edit`], and returns the change as it is sent to other replicas.
    fn edit_and_encode(&mut self, edit: &Edit) -> Fallible<Vec<u8>>;

    /// Decodes and applies the change of another replica.
    fn merge(&mut self, change: &[u8]) -> Fallible<()>;

    fn content(&self) -> Content;
}

/// Runs a round of the given number of operations, and returns the number done.
pub(crate) type Round = Box<dyn FnMut(u64) -> Fallible<u64>>;

/// Prepares rounds on `object` (`text` or `map`) with `work` (`edit` or `merge`). A round fails if
/// a session ends with other content than the same edits give a string and a map.
pub(crate) fn prepare<R: Replica>(object: &str, work: &str) -> Fallible<Round> {
    let edits = if object == "text" { typing() } else { puts() };
    let (is_merge, mut changes) = (work == "merge", Vec::new());
    if is_merge {
        let mut author = R::new(1)?;
        changes = edits.iter().map(|edit| author.edit_and_encode(edit)).collect::<Fallible<_>>()?;
    }
    // The expected content by the length of the session. A round's last session may be shorter.
    let mut expected = BTreeMap::new();
    Ok(Box::new(move |operations| {
        let (operations, mut done) = (usize::try_from(operations)?, 0);
        while done < operations {
            let (length, mut replica) = (EDITS.min(operations - done), R::new(2)?);
            if is_merge {
                changes[..length].iter().try_for_each(|change: &Vec<u8>| replica.merge(change))?;
            } else {
                edits[..length].iter().try_for_each(|edit| replica.edit(edit))?;
            }
            if replica.content()
                != *expected.entry(length).or_insert_with(|| model(&edits[..length]))
            {
                return Err(format!("the content is wrong after {length} edits").into());
            }
            done += length;
        }
        Ok(done as u64)
    }))
}

/// Returns keystrokes: 15 % are backspaces, and before 3 % the cursor moves to a random position.
fn typing() -> Vec<Edit> {
    const PROSE: &str = "the quick brown fox jumps over the lazy dog ";
    let (mut random, mut cursor, mut length) = (random(), 0, 0);
    let keystroke = |n: usize| {
        if random(100) < 3 {
            cursor = random(length + 1);
        }
        if cursor > 0 && random(100) < 15 {
            (cursor, length) = (cursor - 1, length - 1);
            return Edit::Delete { at: cursor };
        }
        (cursor, length) = (cursor + 1, length + 1);
        Edit::Insert { at: cursor - 1, text: &PROSE[n % PROSE.len()..][..1] }
    };
    (0..EDITS).map(keystroke).collect()
}

/// Returns puts of distinct values of 16 bytes under random keys.
fn puts() -> Vec<Edit> {
    let mut random = random();
    let put =
        |n| Edit::Put { key: format!("key{:06}", random(MAP_KEYS)), value: format!("{n:016}") };
    (0..EDITS).map(put).collect()
}

/// Returns a linear congruential generator of numbers below a bound, with a fixed seed.
fn random() -> impl FnMut(usize) -> usize {
    let mut state: u64 = 1;
    move |bound| {
        state =
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) as usize % bound
    }
}

fn model(edits: &[Edit]) -> Content {
    let mut content = Content::default();
    for edit in edits {
        match edit {
            Edit::Insert { at, text } => content.text.insert_str(*at, text),
            Edit::Delete { at } => drop(content.text.remove(*at)),
            Edit::Put { key, value } => drop(content.map.insert(key.clone(), value.clone())),
        }
    }
    content
}
