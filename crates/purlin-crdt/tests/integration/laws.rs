//! Tests the CRDT laws for every type, with random histories of three replicas.
//!
//! Joins are commutative, associative and idempotent. Reordered, duplicated or batched deltas give
//! the same result as joining full states. Reads agree with a naive model that records every
//! operation and the operations it had seen.

use std::{collections::BTreeSet, fmt::Debug};

use proptest::prelude::*;
use purlin_core::postcard;
use purlin_core::{Hlc, HlcTimestamp, Incarnation, NodeId, NodeName, WallTime};
use purlin_crdt::{
    AwLwwMap, Causal, Delta, DotFun, DotMap, DotSet, DotStore, DwFlag, EwFlag, GCounter, GSet,
    Lattice, LwwRegister, MvRegister, OrMap, OrSet, PnCounter, ResettableCounter, RwSet, Text,
    TextStore,
    mutator::{
        counter::{self, Accounts, Addition},
        nested::{self, NestedMap},
    },
};

const REPLICAS: u8 = 3;

/// A replicated type under test: how to apply an operation and how to join its delta.
trait Subject: Lattice + Clone + PartialEq + Debug + Default {
    type Op: Clone + Debug;
    type Update: Clone + Lattice;
    fn apply(&mut self, replica: u8, at: HlcTimestamp, op: &Self::Op) -> Self::Update;
    fn receive(&mut self, update: &Self::Update);
}

#[derive(Debug, Clone)]
enum Step<Op> {
    /// A replica applies an operation.
    Apply(u8, Op),
    /// A replica joins the delta at this index (modulo the history's length), possibly as a
    /// duplicate.
    Deliver(u8, usize),
    /// A replica joins two deltas merged into one.
    DeliverBatch(u8, usize, usize),
    /// A replica joins another replica's full state.
    Join(u8, u8),
}

fn steps<Op: Clone + Debug + 'static>(
    op: impl Strategy<Value = Op> + 'static,
) -> impl Strategy<Value = Vec<Step<Op>>> {
    let replica = 0..REPLICAS;
    let step = prop_oneof![
        4 => (replica.clone(), op).prop_map(|(at, op)| Step::Apply(at, op)),
        3 => (replica.clone(), any::<usize>()).prop_map(|(to, n)| Step::Deliver(to, n)),
        1 => (replica.clone(), any::<usize>(), any::<usize>()).prop_map(|(to, a, b)| Step::DeliverBatch(to, a, b)),
        1 => (replica.clone(), replica).prop_map(|(to, from)| Step::Join(to, from)),
    ];
    prop::collection::vec(step, 0..40)
}

struct History<S: Subject> {
    replicas: Vec<S>,
    updates: Vec<S::Update>,
}

fn run<S: Subject>(steps: &[Step<S::Op>]) -> History<S> {
    let mut replicas = vec![S::default(); usize::from(REPLICAS)];
    let mut updates: Vec<S::Update> = Vec::new();
    let node = NodeId::new(NodeName::parse("n").unwrap(), Incarnation(1));
    let clock = Hlc::new(&node);
    for step in steps {
        match step {
            Step::Apply(at, op) => {
                let now = clock.now(WallTime::from_millis(1)).unwrap();
                let before = replicas[usize::from(*at)].clone();
                let update = replicas[usize::from(*at)].apply(*at, now, op);
                // Joining the delta into the previous state must have the same effect as the
                // operation.
                let mut redone = before;
                redone.receive(&update);
                assert_eq!(redone, replicas[usize::from(*at)], "delta of {op:?}");
                updates.push(update);
            }
            Step::Deliver(to, n) if !updates.is_empty() => {
                let update = &updates[n % updates.len()];
                replicas[usize::from(*to)].receive(update);
            }
            Step::DeliverBatch(to, a, b) if !updates.is_empty() => {
                let mut batch = updates[a % updates.len()].clone();
                batch.join(&updates[b % updates.len()]);
                let mut apart = replicas[usize::from(*to)].clone();
                apart.receive(&updates[a % updates.len()]);
                apart.receive(&updates[b % updates.len()]);
                replicas[usize::from(*to)].receive(&batch);
                assert_eq!(
                    replicas[usize::from(*to)],
                    apart,
                    "a batch has the same effect as its deltas"
                );
            }
            Step::Join(to, from) => {
                let other = replicas[usize::from(*from)].clone();
                replicas[usize::from(*to)].join(&other);
            }
            Step::Deliver(..) | Step::DeliverBatch(..) => {}
        }
    }
    History { replicas, updates }
}

fn joined<L: Lattice + Clone>(a: &L, b: &L) -> L {
    let mut both = a.clone();
    both.join(b);
    both
}

/// Asserts the laws that hold for all types, and returns the converged state.
fn laws<S: Subject>(steps: &[Step<S::Op>]) -> S {
    let History { replicas, updates } = run::<S>(steps);
    let [a, b, c] = [0, 1, 2].map(|n| &replicas[n]);
    assert_eq!(joined(a, b), joined(b, a), "commutative");
    assert_eq!(joined(&joined(a, b), c), joined(a, &joined(b, c)), "associative");
    assert_eq!(joined(a, a), *a, "idempotent");
    assert_eq!(joined(&joined(a, b), b), joined(a, b), "monotone");
    let all = joined(&joined(a, b), c);
    // Join every delta once into an empty replica, in order and in reverse.
    let mut forward = S::default();
    updates.iter().for_each(|update| forward.receive(update));
    let mut backward = S::default();
    updates.iter().rev().for_each(|update| backward.receive(update));
    assert_eq!(forward, all, "joining deltas equals joining states");
    assert_eq!(backward, all, "the order of deltas does not matter");
    all
}

macro_rules! subject {
    ($type:ty, $op:ty, $update:ty, |$state:ident, $replica:ident, $at:ident, $o:ident| $apply:expr, $receive:ident) => {
        impl Subject for $type {
            type Op = $op;
            type Update = $update;
            fn apply(&mut self, $replica: u8, $at: HlcTimestamp, $o: &$op) -> $update {
                let _ = ($replica, $at);
                let $state = self;
                $apply
            }
            fn receive(&mut self, update: &$update) {
                self.$receive(update);
            }
        }
    };
}

#[derive(Debug, Clone)]
enum SetOp {
    Insert(u8),
    Remove(u8),
}

fn set_ops() -> impl Strategy<Value = SetOp> {
    prop_oneof![(0..4_u8).prop_map(SetOp::Insert), (0..4_u8).prop_map(SetOp::Remove)]
}

#[derive(Debug, Clone)]
enum MapOp {
    Insert(u8, u8),
    Remove(u8),
    Clear,
}

fn map_ops() -> impl Strategy<Value = MapOp> {
    prop_oneof![
        6 => (0..4_u8, any::<u8>()).prop_map(|(key, value)| MapOp::Insert(key, value)),
        3 => (0..4_u8).prop_map(MapOp::Remove),
        1 => Just(MapOp::Clear),
    ]
}

type Nested = OrMap<u8, u8, DotMap<u8, DotSet<u8>>>;

subject!(
    GCounter<u8>,
    u8,
    GCounter<u8>,
    |s, r, at, op| s.increment(&r, u64::from(*op)).unwrap(),
    join
);
subject!(PnCounter<u8>, i8, PnCounter<u8>, |s, r, at, op| s.add(&r, i64::from(*op)).unwrap(), join);
subject!(
    ResettableCounter<u8>,
    Option<i8>,
    ResettableCounter<u8>,
    |s, r, at, op| match op {
        Some(by) => s.add(&r, i64::from(*by)).unwrap(),
        None => s.reset(),
    },
    join
);
subject!(GSet<u8>, u8, GSet<u8>, |s, r, at, op| s.insert(*op), join);
subject!(
    OrSet<u8, u8>, SetOp, Delta<u8, DotMap<u8, DotSet<u8>>>,
    |s, r, at, op| match op {
        SetOp::Insert(e) => s.insert(&r, *e),
        SetOp::Remove(e) => s.remove(*e),
    },
    join_delta
);
subject!(
    RwSet<u8, u8>, SetOp, Delta<u8, DotMap<u8, (DotSet<u8>, DotSet<u8>)>>,
    |s, r, at, op| match op {
        SetOp::Insert(e) => s.insert(&r, *e),
        SetOp::Remove(e) => s.remove(&r, *e),
    },
    join_delta
);
subject!(LwwRegister<u8>, u8, LwwRegister<u8>, |s, r, at, op| s.set(at, *op), join);
subject!(
    MvRegister<u8, u8>, Option<u8>, Delta<u8, DotFun<u8, u8>>,
    |s, r, at, op| match op {
        Some(value) => s.set(&r, *value),
        None => s.clear(),
    },
    join_delta
);
subject!(
    EwFlag<u8>, bool, Delta<u8, DotSet<u8>>,
    |s, r, at, op| if *op { s.enable(&r) } else { s.disable() },
    join_delta
);
subject!(
    DwFlag<u8>, bool, Delta<u8, (DotSet<u8>, DotSet<u8>)>,
    |s, r, at, op| if *op { s.enable(&r) } else { s.disable(&r) },
    join_delta
);
subject!(
    AwLwwMap<u8, u8, u8>, MapOp, purlin_crdt::map::AwLwwDelta<u8, u8, u8>,
    |s, r, at, op| match op {
        MapOp::Insert(key, value) => s.insert(&r, at, *key, *value),
        MapOp::Remove(key) => s.remove(*key),
        MapOp::Clear => s.clear(),
    },
    join_delta
);
subject!(
    Nested, MapOp, Delta<u8, DotMap<u8, DotMap<u8, DotSet<u8>>>>,
    |s, r, at, op| match op {
        MapOp::Insert(key, inner) => s.update(&r, *key, |present, dot| {
            let inner = inner % 4;
            let replaced = present.get(&inner).cloned().unwrap_or_default();
            (DotMap::one(inner, DotSet::one(dot)), DotMap::one(inner, replaced))
        }),
        MapOp::Remove(key) => s.remove_key(*key),
        MapOp::Clear => s.clear(),
    },
    join_delta
);

subject!(
    Causal<u8, DotFun<u8, i64>>, i8, Delta<u8, DotFun<u8, i64>>,
    |s, r, at, op| s.mutate(&r, |counts, dot| {
        let count = counter::own_count(counts, &r) + i64::from(*op);
        counter::set_count(counts, dot, count)
    }),
    join_delta
);
subject!(
    Causal<u8, Accounts<u8>>, Option<i8>, Delta<u8, Accounts<u8>>,
    |s, r, at, op| s.mutate(&r, |accounts, dot| match op {
        Some(by) => Addition::new(accounts, &r, i64::from(*by)).unwrap().apply(accounts, dot),
        None => counter::reset(accounts, &dot),
    }),
    join_delta
);
subject!(
    Causal<u8, NestedMap<u8, u8, u8>>, (Vec<u8>, Option<u8>), Delta<u8, NestedMap<u8, u8, u8>>,
    |s, r, at, op| match op {
        (path, Some(value)) => s.mutate(&r, |map, dot| nested::put(map, dot, path.clone(), *value)),
        (path, None) => s.remove_observed(&nested::subtree(s.store(), path)),
    },
    join_delta
);

#[derive(Debug, Clone)]
enum TextOp {
    /// The position, wrapped to the length of the text, and the string to insert.
    Insert(u8, String),
    Delete(u8, u8),
}

fn text_ops() -> impl Strategy<Value = TextOp> {
    prop_oneof![
        3 => (any::<u8>(), "[a-zß–🦀]{1,5}").prop_map(|(at, text)| TextOp::Insert(at, text)),
        1 => (any::<u8>(), 1..5_u8).prop_map(|(at, count)| TextOp::Delete(at, count)),
    ]
}

subject!(
    Text<u8>, TextOp, Delta<u8, TextStore<u8>>,
    |s, r, at, op| {
        let chars = s.chars();
        match op {
            TextOp::Insert(at, text) => s.insert(&r, usize::from(*at) % (chars + 1), text).unwrap(),
            TextOp::Delete(at, count) => {
                let begin = usize::from(*at) % (chars + 1);
                s.delete(begin..chars.min(begin + usize::from(*count))).unwrap()
            }
        }
    },
    join_delta
);

/// An operation in the naive model, with the earlier operations that its replica had seen.
struct ModelOp<Op> {
    op: Op,
    seen: BTreeSet<usize>,
}

/// Replays steps on sets of operation numbers: the definition of "seen", without any CRDT.
fn model<Op: Clone>(steps: &[Step<Op>]) -> Vec<ModelOp<Op>> {
    let mut seen = vec![BTreeSet::new(); usize::from(REPLICAS)];
    let mut done: Vec<ModelOp<Op>> = Vec::new();
    for step in steps {
        match step {
            Step::Apply(at, op) => {
                let mine = &mut seen[usize::from(*at)];
                done.push(ModelOp { op: op.clone(), seen: mine.clone() });
                mine.insert(done.len() - 1);
            }
            // A delta carries only its own operation, including the dots that it removed.
            Step::Deliver(to, n) if !done.is_empty() => {
                seen[usize::from(*to)].insert(n % done.len());
            }
            Step::DeliverBatch(to, a, b) if !done.is_empty() => {
                seen[usize::from(*to)].extend([a % done.len(), b % done.len()]);
            }
            Step::Join(to, from) => {
                let theirs = seen[usize::from(*from)].clone();
                seen[usize::from(*to)].extend(theirs);
            }
            Step::Deliver(..) | Step::DeliverBatch(..) => {}
        }
    }
    done
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn g_counter_obeys_the_laws(steps in steps(any::<u8>())) {
        let end = laws::<GCounter<u8>>(&steps);
        let sum: u128 = model(&steps).iter().map(|applied| u128::from(applied.op)).sum();
        prop_assert_eq!(end.value(), sum);
    }

    #[test]
    fn pn_counter_obeys_the_laws(steps in steps(any::<i8>())) {
        let end = laws::<PnCounter<u8>>(&steps);
        let sum: i128 = model(&steps).iter().map(|applied| i128::from(applied.op)).sum();
        prop_assert_eq!(end.value(), sum);
    }

    #[test]
    fn resettable_counter_obeys_the_laws(steps in steps(prop::option::weighted(0.8, any::<i8>()))) {
        let end = laws::<ResettableCounter<u8>>(&steps);
        if steps.iter().all(|step| !matches!(step, Step::Apply(_, None))) {
            let sum: i128 = model(&steps).iter().filter_map(|applied| applied.op).map(i128::from).sum();
            prop_assert_eq!(end.value(), sum);
        }
    }

    #[test]
    fn dotted_counter_obeys_the_laws(steps in steps(any::<i8>())) {
        let end = laws::<Causal<u8, DotFun<u8, i64>>>(&steps);
        let sum: i64 = model(&steps).iter().map(|applied| i64::from(applied.op)).sum();
        prop_assert_eq!(counter::counts(end.store()).sum::<i64>(), sum);
    }

    #[test]
    fn dotted_resettable_counter_obeys_the_laws(steps in steps(prop::option::weighted(0.8, any::<i8>()))) {
        laws::<Causal<u8, Accounts<u8>>>(&steps);
    }

    #[test]
    fn path_map_obeys_the_laws(steps in steps((prop::collection::vec(0..2_u8, 1..4), any::<Option<u8>>()))) {
        laws::<Causal<u8, NestedMap<u8, u8, u8>>>(&steps);
    }

    #[test]
    fn g_set_obeys_the_laws(steps in steps(any::<u8>())) {
        let end = laws::<GSet<u8>>(&steps);
        let all: BTreeSet<u8> = model(&steps).iter().map(|applied| applied.op).collect();
        prop_assert_eq!(end.iter().copied().collect::<BTreeSet<_>>(), all);
    }

    #[test]
    fn or_set_obeys_the_laws(steps in steps(set_ops())) {
        let end = laws::<OrSet<u8, u8>>(&steps);
        let done = model(&steps);
        // An add survives unless a remove of the same element had seen it.
        let expected: BTreeSet<u8> = done.iter().enumerate().filter_map(|(n, applied)| match applied.op {
            SetOp::Insert(e) => {
                let removed = done.iter().any(|later| {
                    matches!(later.op, SetOp::Remove(other) if other == e) && later.seen.contains(&n)
                });
                (!removed).then_some(e)
            }
            SetOp::Remove(_) => None,
        }).collect();
        let read: BTreeSet<u8> = end.iter().copied().collect();
        // A re-add replaces the dots it saw, so removing the re-add removes both adds. The model
        // tracks only direct observation, so it may keep an add that the re-add replaced.
        prop_assert!(read.is_subset(&expected), "resurrected: read {read:?}, model {expected:?}");
        for element in &expected {
            let last_unseen = done.iter().enumerate().any(|(n, applied)| {
                matches!(applied.op, SetOp::Insert(e) if e == *element)
                    && !done.iter().any(|later| {
                        matches!(later.op, SetOp::Insert(e) | SetOp::Remove(e) if e == *element)
                            && later.seen.contains(&n)
                    })
            });
            prop_assert!(!last_unseen || read.contains(element), "lost {element}");
        }
    }

    #[test]
    fn rw_set_obeys_the_laws(steps in steps(set_ops())) {
        let end = laws::<RwSet<u8, u8>>(&steps);
        let done = model(&steps);
        for element in 0..4_u8 {
            // The operations on this element that no other operation on it had seen.
            let last: Vec<_> = done.iter().enumerate().filter(|(n, applied)| {
                matches!(applied.op, SetOp::Insert(e) | SetOp::Remove(e) if e == element)
                    && !done.iter().any(|later| {
                        matches!(later.op, SetOp::Insert(e) | SetOp::Remove(e) if e == element)
                            && later.seen.contains(n)
                    })
            }).map(|(_, applied)| matches!(applied.op, SetOp::Insert(_))).collect();
            let expected = !last.is_empty() && last.iter().all(|&is_insert| is_insert);
            prop_assert_eq!(end.contains(&element), expected, "element {}", element);
        }
    }

    #[test]
    fn lww_register_obeys_the_laws(steps in steps(any::<u8>())) {
        let end = laws::<LwwRegister<u8>>(&steps);
        prop_assert_eq!(end.get().copied(), model(&steps).last().map(|applied| applied.op));
    }

    #[test]
    fn mv_register_obeys_the_laws(steps in steps(prop::option::weighted(0.8, any::<u8>()))) {
        let end = laws::<MvRegister<u8, u8>>(&steps);
        let done = model(&steps);
        let unseen = |n: usize| !done.iter().any(|later| later.seen.contains(&n));
        let mut expected: Vec<u8> = done.iter().enumerate()
            .filter(|&(n, _)| unseen(n)).filter_map(|(_, applied)| applied.op).collect();
        let mut read: Vec<u8> = end.values().copied().collect();
        expected.sort_unstable();
        read.sort_unstable();
        prop_assert_eq!(read, expected);
    }

    #[test]
    fn ew_flag_obeys_the_laws(steps in steps(any::<bool>())) {
        let end = laws::<EwFlag<u8>>(&steps);
        let done = model(&steps);
        let unseen = |n: usize| !done.iter().any(|later| later.seen.contains(&n));
        let expected = done.iter().enumerate().any(|(n, applied)| applied.op && unseen(n));
        prop_assert_eq!(end.is_enabled(), expected);
    }

    #[test]
    fn dw_flag_obeys_the_laws(steps in steps(any::<bool>())) {
        let end = laws::<DwFlag<u8>>(&steps);
        let done = model(&steps);
        let last: Vec<bool> = (0..done.len())
            .filter(|n| !done.iter().any(|later| later.seen.contains(n)))
            .map(|n| done[n].op).collect();
        prop_assert_eq!(end.is_enabled(), !last.is_empty() && last.iter().all(|&on| on));
    }

    #[test]
    fn aw_lww_map_obeys_the_laws(steps in steps(map_ops())) {
        let end = laws::<AwLwwMap<u8, u8, u8>>(&steps);
        let done = model(&steps);
        for key in 0..4_u8 {
            let touches = |op: &MapOp| matches!(op, MapOp::Insert(k, _) | MapOp::Remove(k) if *k == key)
                || matches!(op, MapOp::Clear);
            let expected = done.iter().enumerate().rev().find_map(|(n, applied)| match applied.op {
                MapOp::Insert(k, value) if k == key => {
                    let replaced = done.iter().any(|later| touches(&later.op) && later.seen.contains(&n));
                    (!replaced).then_some(value)
                }
                MapOp::Insert(..) | MapOp::Remove(_) | MapOp::Clear => None,
            });
            prop_assert_eq!(end.get(&key).copied(), expected, "key {}", key);
        }
    }

    #[test]
    fn text_obeys_the_laws(steps in steps(text_ops())) {
        // The visible text is compared with a naive model in `text.rs`.
        let end = laws::<Text<u8>>(&steps);
        let bytes = postcard::to_vec(&end).unwrap();
        let again: Text<u8> = postcard::from_bytes(&bytes).unwrap();
        prop_assert_eq!(again.to_string(), end.to_string());
        prop_assert_eq!(again, end);
    }

    #[test]
    fn nested_or_map_obeys_the_laws(steps in steps(map_ops())) {
        laws::<Nested>(&steps);
    }

    #[test]
    fn joining_a_state_in_pieces_equals_joining_it_whole(steps in steps(map_ops()), piece in 1..4_usize) {
        let History { replicas, .. } = run::<AwLwwMap<u8, u8, u8>>(&steps);
        let from = &replicas[0];
        let mut to = replicas[1].clone();
        let whole = joined(&to, from);
        let keys: Vec<u8> = (0..4).collect();
        for range in keys.chunks(piece) {
            let entries: DotMap<u8, _> = from.causal().store().iter()
                .filter(|(key, _)| range.contains(key))
                .map(|(key, kept)| (*key, kept.clone())).collect();
            let before: Vec<_> = to.iter().map(|(key, _)| *key).filter(|key| !range.contains(key)).collect();
            to.causal_mut().join_piece(&entries, range.iter().copied(), from.causal().context());
            let after: Vec<_> = to.iter().map(|(key, _)| *key).filter(|key| !range.contains(key)).collect();
            prop_assert_eq!(before, after, "a piece does not affect other keys");
        }
        to.causal_mut().absorb(from.causal().context());
        prop_assert_eq!(to, whole);
    }

    #[test]
    fn joining_a_nested_map_in_pieces_equals_joining_it_whole(steps in steps(map_ops())) {
        let History { replicas, .. } = run::<Nested>(&steps);
        let (from, mut to) = (&replicas[0], replicas[1].clone());
        let whole = joined(&to, from);
        for key in 0..4 {
            let entries = from.store().iter().filter(|(k, _)| **k == key)
                .map(|(key, kept)| (*key, kept.clone())).collect();
            to.join_piece(&entries, [key], from.context());
        }
        to.absorb(from.context());
        prop_assert_eq!(to, whole);
    }

    #[test]
    fn hostile_bytes_are_refused_or_obey_the_laws(a in prop::collection::vec(any::<u8>(), 0..120), b in prop::collection::vec(any::<u8>(), 0..120)) {
        type Map = Causal<u8, DotMap<u8, DotSet<u8>>>;
        if let (Ok(a), Ok(b)) = (postcard::from_bytes::<Map>(&a), postcard::from_bytes::<Map>(&b)) {
            let both = joined(&a, &b);
            let bytes = postcard::to_vec(&both).unwrap();
            prop_assert_eq!(postcard::from_bytes::<Map>(&bytes).unwrap(), both);
        }
    }
}

#[test]
fn an_overflowing_increment_is_refused() {
    let mut counter = PnCounter::<u8>::default();
    counter.add(&1, i64::MAX).unwrap();
    counter.add(&1, i64::MAX).unwrap();
    let error = counter.add(&1, i64::MAX).unwrap_err();
    assert_eq!(error.count, u64::MAX - 1);
    assert_eq!(counter.value(), i128::from(i64::MAX) * 2);
}

#[test]
fn a_thousand_puts_are_a_thousand_keys_on_every_replica() {
    // A limit on the size of one exchange must not limit the number of keys that arrive.
    let node = NodeId::new(NodeName::parse("n").unwrap(), Incarnation(1));
    let clock = Hlc::new(&node);
    let mut writer = AwLwwMap::<u8, u32, u32>::default();
    let mut reader = AwLwwMap::<u8, u32, u32>::default();
    for key in 0..1_000 {
        let at = clock.now(WallTime::from_millis(1)).unwrap();
        let delta = writer.insert(&1, at, key, key);
        if key % 3 != 0 {
            reader.join_delta(&delta);
        }
    }
    assert!(reader.len() < 1_000);
    reader.join(&writer);
    assert_eq!((reader.len(), reader), (1_000, writer));
}

/// Joins each state into the other and returns the encoded size of the result.
fn converged_bytes<S: Lattice + serde::Serialize + PartialEq + Debug>(
    a: &mut S,
    b: &mut S,
) -> usize {
    a.join(b);
    b.join(a);
    assert_eq!(a, b);
    postcard::to_vec(a).unwrap().len()
}

#[test]
fn a_removed_element_leaves_no_tombstone() {
    // After 10,000 adds and removes, only one counter for each of the two replicas may remain.
    const BYTES_MAX: usize = 16;
    let clock = Hlc::new(&NodeId::new(NodeName::parse("n").unwrap(), Incarnation(1)));
    let now = || clock.now(WallTime::from_millis(1)).unwrap();
    let (mut set, mut other_set) = (OrSet::<u8, u32>::default(), OrSet::<u8, u32>::default());
    let (mut map, mut other_map) = (AwLwwMap::<u8, u32, u32>::default(), AwLwwMap::default());
    let (mut nested, mut other_nested) = (Nested::default(), Nested::default());
    for n in 0..10_000 {
        let key = u8::try_from(n % 251).unwrap();
        // One replica writes and the other removes. In the map, a removal is also concurrent with a
        // rewrite.
        other_set.join_delta(&set.insert(&1, n));
        set.join_delta(&other_set.remove(n));
        other_map.join_delta(&map.insert(&1, now(), n % 7, n));
        let rewritten = other_map.insert(&2, now(), n % 7, n);
        let removed = map.remove(n % 7);
        other_map.join_delta(&removed);
        map.join_delta(&rewritten);
        drop(map.remove(n % 7));
        let inner = |_: &_, dot| (DotMap::one(key, DotSet::one(dot)), DotMap::default());
        other_nested.join_delta(&nested.update(&1, key, inner));
        nested.join_delta(&other_nested.remove_key(key));
        if n % 1_000 == 999 {
            let bytes = [
                converged_bytes(&mut set, &mut other_set),
                converged_bytes(&mut map, &mut other_map),
                converged_bytes(&mut nested, &mut other_nested),
            ];
            assert!(bytes.iter().all(|&bytes| bytes <= BYTES_MAX), "after {n}: {bytes:?}");
            let gaps =
                [set.context().gaps(), map.causal().context().gaps(), nested.context().gaps()];
            assert_eq!(gaps, [0; 3]);
        }
    }
    assert!(set.store().is_empty() && map.is_empty() && nested.store().is_empty());
    let mut dots = 0;
    set.store().dots(&mut |_| dots += 1);
    assert_eq!(dots, 0);
}
