//! Checks that configurations written for earlier releases are still accepted.

use super::Key;

/// `released.txt` lists the keys of all releases. Add a line when a release adds a key, and
/// never remove a line.
#[test]
fn every_released_key_is_still_accepted() {
    let known: Vec<String> = Key::all().iter().map(Key::path).collect();
    let released = include_str!("released.txt").lines();
    let missing: Vec<_> = released.filter(|key| !known.iter().any(|now| now == key)).collect();
    assert!(missing.is_empty(), "no longer known: {missing:?}");
}
