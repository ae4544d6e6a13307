//! Tests the visible behaviour of texts: characters keep their order, concurrent runs never
//! interleave, nothing is lost, and long texts stay cheap. The join laws are tested in `laws.rs`.

use proptest::prelude::*;
use purlin_core::postcard;
use purlin_crdt::{
    Delta, Lattice, Text, TextError, TextStore,
    text::{BUNCHES_MAX, TEXT_BYTES_MAX},
};

type Doc = Text<u8>;
type Update = Delta<u8, TextStore<u8>>;

/// Joins each text into the other and asserts that they converge.
fn converge(a: &mut Doc, b: &mut Doc) {
    a.join(b);
    b.join(a);
    assert_eq!(a, b);
    assert_eq!(a.to_string(), b.to_string());
}

#[derive(Debug, Clone)]
enum Step {
    /// The replica, the position as a fraction of the length, and the number of characters.
    Insert(u8, u16, u8),
    Delete(u8, u16, u8),
    Join(u8, u8),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let replica = 0..3_u8;
    let step = prop_oneof![
        4 => (replica.clone(), any::<u16>(), 1..6_u8).prop_map(|(replica, at, n)| Step::Insert(replica, at, n)),
        // Extra inserts at the start and the end, where users often type.
        2 => (replica.clone(), prop_oneof![Just(0), Just(u16::MAX)], 1..3_u8)
            .prop_map(|(replica, at, n)| Step::Insert(replica, at, n)),
        2 => (replica.clone(), any::<u16>(), 1..8_u8).prop_map(|(replica, at, n)| Step::Delete(replica, at, n)),
        2 => (replica.clone(), replica).prop_map(|(to, from)| Step::Join(to, from)),
    ];
    prop::collection::vec(step, 0..60)
}

fn scaled(at: u16, to: usize) -> usize {
    usize::from(at) * to / usize::from(u16::MAX)
}

/// Whether `part` is `whole` with characters left out.
fn is_subsequence(part: &[char], whole: &[char]) -> bool {
    let mut rest = whole.iter();
    part.iter().all(|one| rest.any(|other| other == one))
}

/// Returns `count` characters not used before, so that each can be located in a text.
fn unique_chars(next: &mut u32, count: u8) -> String {
    (0..count)
        .map(|_| {
            *next += 1;
            char::from_u32(0x4e00 + *next).unwrap()
        })
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    #[test]
    fn concurrent_edits_preserve_all_undeleted_characters_in_order(steps in steps()) {
        let mut docs = vec![Doc::default(); 3];
        let mut next = 0;
        let (mut inserted, mut deleted) = (Vec::new(), Vec::new());
        let mut snapshots: Vec<Vec<char>> = Vec::new();
        for step in &steps {
            let earlier = docs.clone();
            match *step {
                Step::Insert(replica, at, count) => {
                    let doc = &mut docs[usize::from(replica)];
                    let (text, at) = (unique_chars(&mut next, count), scaled(at, doc.chars()));
                    let mut expected: Vec<char> = doc.to_string().chars().collect();
                    expected.splice(at..at, text.chars());
                    inserted.extend(text.chars());
                    drop(doc.insert(&replica, at, &text).unwrap());
                    prop_assert_eq!(doc.to_string(), expected.iter().collect::<String>());
                }
                Step::Delete(replica, at, count) => {
                    let doc = &mut docs[usize::from(replica)];
                    let begin = scaled(at, doc.chars());
                    let end = doc.chars().min(begin + usize::from(count));
                    let mut expected: Vec<char> = doc.to_string().chars().collect();
                    deleted.extend(expected.drain(begin..end));
                    drop(doc.delete(begin..end).unwrap());
                    prop_assert_eq!(doc.to_string(), expected.iter().collect::<String>());
                }
                Step::Join(to, from) => {
                    let from = docs[usize::from(from)].clone();
                    docs[usize::from(to)].join(&from);
                }
            }
            for (doc, before) in docs.iter().zip(&earlier) {
                let text: Vec<char> = doc.to_string().chars().collect();
                let (at, old, new) = doc.store().changed_since(before.store());
                let mut patched: Vec<char> = before.to_string().chars().collect();
                let replaced = patched.splice(at..at + old.chars().count(), new.chars());
                prop_assert_eq!(replaced.collect::<String>(), old);
                prop_assert_eq!(&patched, &text);
                prop_assert_eq!(doc.chars(), text.len());
                prop_assert_eq!(doc.store().bytes(), text.iter().map(|c| c.len_utf8()).sum::<usize>());
                // The incrementally updated reading order must equal a rebuilt one.
                let bytes = postcard::to_vec(doc.store()).unwrap();
                let decoded: TextStore<u8> = postcard::from_bytes(&bytes).unwrap();
                prop_assert_eq!(decoded.to_string(), doc.to_string());
                prop_assert_eq!((decoded.chars(), decoded.bytes()), (doc.chars(), doc.store().bytes()));
                snapshots.push(text);
            }
        }
        let mut all = docs[0].clone();
        docs.iter().for_each(|doc| all.join(doc));
        let end: Vec<char> = all.to_string().chars().collect();
        let mut expected: Vec<char> = inserted.into_iter().filter(|it| !deleted.contains(it)).collect();
        let mut read = end.clone();
        expected.sort_unstable();
        read.sort_unstable();
        prop_assert_eq!(read, expected, "exactly the undeleted characters remain");
        for snapshot in snapshots {
            let left: Vec<char> = snapshot.into_iter().filter(|it| end.contains(it)).collect();
            prop_assert!(is_subsequence(&left, &end), "{left:?} in {end:?}");
        }
    }

    #[test]
    fn concurrent_inserts_at_one_position_never_interleave(
        before in 0..4_usize, after in 0..4_usize,
        backward in prop::collection::vec(any::<bool>(), 3), lengths in prop::collection::vec(1..70_usize, 3),
        others in any::<bool>(),
    ) {
        let mut start = Doc::default();
        drop(start.insert(&9, 0, &"<>".repeat(4)).unwrap());
        let at = 4;
        // Delete up to three characters on each side of the insertion point.
        drop(start.delete(at - before..at + after).unwrap());
        let at = at - before;
        let mut docs = Vec::new();
        for replica in 0..3_u8 {
            let n = usize::from(replica);
            let writer = if others { replica } else { 9_u8.saturating_sub(replica) };
            let mut doc = start.clone();
            for typed in 0..lengths[n] {
                let position = if backward[n] { at } else { at + typed };
                drop(doc.insert(&writer, position, &char::from(b'a' + replica).to_string()).unwrap());
            }
            docs.push(doc);
        }
        let mut all = docs[0].clone();
        docs.iter().for_each(|doc| all.join(doc));
        let text = all.to_string();
        for (n, doc) in docs.iter().enumerate() {
            let run = char::from(b'a' + u8::try_from(n).unwrap()).to_string().repeat(lengths[n]);
            prop_assert!(text.contains(&run), "{run} in {text}");
            prop_assert_eq!(doc.chars(), start.chars() + lengths[n]);
        }
        prop_assert_eq!(all.chars(), start.chars() + lengths.iter().sum::<usize>());
    }

    #[test]
    fn hostile_bytes_are_refused_or_obey_the_laws(
        a in prop::collection::vec(0..5_u8, 0..80), b in prop::collection::vec(any::<u8>(), 0..80),
    ) {
        for (a, b) in [(&a, &b), (&b, &a), (&a, &a)] {
            if let (Ok(mut one), Ok(other)) = (postcard::from_bytes::<Doc>(a), postcard::from_bytes::<Doc>(b)) {
                let mut turned = other.clone();
                turned.join(&one);
                one.join(&other);
                let chars = one.chars();
                let bytes = postcard::to_vec(&one).unwrap();
                prop_assert_eq!(&postcard::from_bytes::<Doc>(&bytes).unwrap(), &one);
                drop(one.insert(&1, chars / 2, "x").unwrap());
                prop_assert_eq!(one.chars(), chars + 1);
                drop(one.delete(0..chars + 1).unwrap());
                prop_assert_eq!(one.to_string(), "");
            }
        }
    }

    #[test]
    fn a_corrupt_text_is_refused_or_stays_editable(steps in steps(), at in any::<usize>(), bit in 0..8_u8) {
        let mut doc = Doc::default();
        for step in &steps {
            if let Step::Insert(replica, at, count) = *step {
                drop(doc.insert(&replica, scaled(at, doc.chars()), &"x".repeat(usize::from(count))).unwrap());
            }
        }
        let mut bytes = postcard::to_vec(&doc).unwrap();
        let at = at % bytes.len();
        bytes[at] ^= 1 << bit;
        if let Ok(mut damaged) = postcard::from_bytes::<Doc>(&bytes) {
            damaged.join(&doc);
            let chars = damaged.chars();
            prop_assert_eq!(damaged.to_string().chars().count(), chars);
            drop(damaged.insert(&7, chars, "!").unwrap());
            prop_assert!(damaged.to_string().ends_with('!'));
        }
    }
}

#[test]
fn concurrently_typed_words_stay_intact() {
    let (mut ada, mut bob) = (Doc::default(), Doc::default());
    drop(ada.insert(&1, 0, "Milk").unwrap());
    converge(&mut ada, &mut bob);
    for (n, letter) in " and Eggs".chars().enumerate() {
        drop(ada.insert(&1, 4 + n, &letter.to_string()).unwrap());
    }
    for (n, letter) in " and Bread".chars().enumerate() {
        drop(bob.insert(&2, 4 + n, &letter.to_string()).unwrap());
    }
    converge(&mut ada, &mut bob);
    let text = ada.to_string();
    assert!(
        ["Milk and Eggs and Bread", "Milk and Bread and Eggs"].contains(&text.as_str()),
        "{text}"
    );
}

#[test]
fn an_insert_into_a_concurrently_deleted_range_keeps_its_position() {
    let (mut ada, mut bob) = (Doc::default(), Doc::default());
    drop(ada.insert(&1, 0, "one two three").unwrap());
    converge(&mut ada, &mut bob);
    drop(ada.delete(4..8).unwrap());
    drop(bob.insert(&2, 7, "-and-a-half").unwrap());
    converge(&mut ada, &mut bob);
    assert_eq!(ada.to_string(), "one -and-a-halfthree");
}

#[test]
fn reordered_deltas_reproduce_the_text() {
    let mut writer = Doc::default();
    let mut updates: Vec<Update> = Vec::new();
    for (at, text) in [(0, "hello"), (5, " world"), (5, ","), (0, "> "), (0, "> ")] {
        updates.push(writer.insert(&1, at, text).unwrap());
    }
    updates.push(writer.delete(2..4).unwrap());
    assert_eq!(writer.to_string(), "> hello, world");
    let mut reader = Doc::default();
    for update in updates.iter().rev().chain(&updates) {
        let bytes = postcard::to_vec(update).unwrap();
        reader.join_delta(&postcard::from_bytes(&bytes).unwrap());
    }
    assert_eq!(reader, writer);
    assert_eq!(reader.to_string(), writer.to_string());
}

#[test]
fn a_refused_edit_changes_nothing() {
    let mut doc = Doc::default();
    drop(doc.insert(&1, 0, "abc").unwrap());
    let before = doc.clone();
    assert_eq!(doc.insert(&1, 4, "x").unwrap_err(), TextError::OutOfRange { at: 4, chars: 3 });
    assert_eq!(doc.delete(2..4).unwrap_err(), TextError::OutOfRange { at: 4, chars: 3 });
    let long = "x".repeat(TEXT_BYTES_MAX - 2);
    assert_eq!(
        doc.insert(&1, 0, &long).unwrap_err(),
        TextError::TooLong { bytes: TEXT_BYTES_MAX + 1 }
    );
    assert_eq!(doc, before);
    drop(doc.insert(&1, 0, "").unwrap());
    assert_eq!(doc, before, "an empty insert uses no dot");
}

#[test]
fn sequential_typing_leaves_little_metadata() {
    let mut doc = Doc::default();
    for n in 0..2_000 {
        drop(doc.insert(&1, n, "x").unwrap());
    }
    for _ in 0..2_000 {
        drop(doc.insert(&1, 0, "line\n").unwrap());
    }
    assert!(doc.store().bunches() < 5, "{} bunches", doc.store().bunches());
    assert_eq!(doc.chars(), 12_000);
    while doc.chars() > 0 {
        let middle = doc.chars() / 2;
        drop(doc.delete(middle..middle + 1).unwrap());
    }
    assert_eq!(doc.to_string(), "");
    assert!(doc.store().bunches() < 5, "{} bunches", doc.store().bunches());
    let bytes = postcard::to_vec(doc.store()).unwrap();
    assert!(bytes.len() < 60, "{} bytes of an empty text", bytes.len());
    assert_eq!(doc.context().gaps(), 0);
    let seen = doc.context().clone();
    doc.prune(&seen);
    assert_eq!(doc.store().bunches(), 0);
}

#[test]
fn pruning_stable_bunches_moves_no_character() {
    let (mut ada, mut bob) = (Doc::default(), Doc::default());
    for n in 0..200 {
        let at = (n * 7) % (ada.chars() + 1);
        drop(ada.insert(&1, at, "ab").unwrap());
        converge(&mut ada, &mut bob);
        let at = (n * 11) % bob.chars();
        drop(bob.delete(at..at + 1).unwrap());
        converge(&mut ada, &mut bob);
    }
    let (text, bunches) = (ada.to_string(), ada.store().bunches());
    let seen = ada.context().clone();
    ada.prune(&seen);
    assert!(ada.store().bunches() < bunches);
    assert_eq!(ada.to_string(), text);
    drop(bob.insert(&2, 50, "here").unwrap());
    converge(&mut ada, &mut bob);
    assert_eq!(ada.to_string().find("here"), Some(50));
}

#[test]
fn a_deep_tree_of_alternating_writers_stays_readable() {
    let (mut ada, mut bob) = (Doc::default(), Doc::default());
    for n in 0..1_500 {
        let end = ada.chars();
        let update = ada.insert(&1, end, "a").unwrap();
        bob.join_delta(&update);
        let update = bob.insert(&2, end + 1, "b").unwrap();
        ada.join_delta(&update);
        assert_eq!(ada.chars(), 2 * (n + 1));
    }
    assert_eq!(ada.to_string(), "ab".repeat(1_500));
    assert_eq!(ada, bob);
}

#[test]
fn an_insert_beyond_the_bunch_limit_is_refused() {
    let bunch = |counter: u64| ((1_u8, counter), (None::<u8>, 0_u8));
    let bunches: Vec<_> = (1..=u64::try_from(BUNCHES_MAX).unwrap()).map(bunch).collect();
    let (runs, empty) = (Vec::<u8>::new(), Vec::<u8>::new());
    let seen = vec![(1_u8, BUNCHES_MAX, empty)];
    let bytes = postcard::to_vec(&((bunches, runs), seen)).unwrap();
    let mut doc: Doc = postcard::from_bytes(&bytes).unwrap();
    let refused = doc.insert(&1, 0, "x").unwrap_err();
    assert_eq!(refused, TextError::TooManyBunches { bunches: BUNCHES_MAX });
}

#[test]
fn the_changed_stretch_of_a_long_text_is_short() {
    let mut doc = Doc::default();
    drop(doc.insert(&0, 0, &"abc".repeat(100_000)).unwrap());
    for at in [0, 77, 150_001, 300_003] {
        let before = doc.clone();
        drop(doc.insert(&1, at, "X").unwrap());
        let (from, old, new) = doc.store().changed_since(before.store());
        assert!(old.len() <= 128 && new.len() == old.len() + 1, "{old} {new}");
        assert_eq!(new.find('X'), Some(at - from));
    }
}
