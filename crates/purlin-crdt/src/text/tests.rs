use proptest::prelude::*;

use super::*;

type Update = Delta<u8, TextStore<u8>>;

/// Lists every character of `order` as its bunch and dot counter.
fn dots_in(order: &Tree<Segment<u8>>) -> Vec<(Dot<u8>, u64)> {
    let dots = |segment: &Segment<u8>| {
        let counters = (0..segment.len()).map(|at| segment.counter(at));
        counters.map(|counter| (segment.key.0, counter)).collect::<Vec<_>>()
    };
    order.iter().flat_map(dots).collect()
}

fn assert_order_is_current(text: &Text<u8>) {
    let store = text.store();
    if let Some(order) = store.order.get() {
        assert_eq!(dots_in(order), dots_in(&store.build_order()));
    }
}

#[test]
fn remote_typing_updates_the_reading_order_incrementally() {
    let (mut here, mut there) = (Text::default(), Text::default());
    here.join_delta(&there.insert(&2, 0, &"0123456789".repeat(100)).unwrap());
    assert_eq!(here.chars(), 1_000);
    here.store().order();
    let update_order = |here: &mut Text<u8>, delta: Update| {
        here.join_delta(&delta);
        assert!(here.store().order.get().is_some(), "the reading order was not discarded");
        assert_order_is_current(here);
    };
    for at in 0..150 {
        update_order(&mut here, there.insert(&2, 500 + at, "a").unwrap());
    }
    for at in (300..400).rev() {
        update_order(&mut here, there.delete(at..at + 1).unwrap());
    }
    for _ in 0..100 {
        update_order(&mut here, there.insert(&2, 20, "b").unwrap());
    }
    update_order(&mut here, there.insert(&2, 0, "begin").unwrap());
    update_order(&mut here, there.insert(&2, there.chars(), "end").unwrap());
    assert_eq!(here.to_string(), there.to_string());
}

#[derive(Debug, Clone)]
enum Step {
    Insert(usize, u16, u8),
    Delete(usize, u16, u8),
    /// `(to, from, newest)`: delivers the oldest pending delta, or the newest one out of order.
    Deliver(usize, usize, bool),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let replica = 0..3_usize;
    let step = prop_oneof![
        4 => (replica.clone(), any::<u16>(), 1..90_u8).prop_map(|(replica, at, n)| Step::Insert(replica, at, n)),
        2 => (replica.clone(), any::<u16>(), 1..40_u8).prop_map(|(replica, at, n)| Step::Delete(replica, at, n)),
        6 => (replica.clone(), replica, any::<bool>()).prop_map(|(to, from, last)| Step::Deliver(to, from, last)),
    ];
    prop::collection::vec(step, 0..80)
}

proptest! {
    /// For any delivery order, the incrementally updated reading order equals a rebuilt one.
    #[test]
    fn the_incremental_reading_order_equals_a_rebuilt_one(steps in steps()) {
        let mut texts: Vec<Text<u8>> = vec![Text::default(); 3];
        let mut in_flight: Vec<Vec<Vec<Update>>> = vec![vec![Vec::new(); 3]; 3];
        for step in steps {
            let scaled = |at: u16, chars: usize| usize::from(at) * chars / usize::from(u16::MAX);
            let (replica, delta) = match step {
                Step::Insert(replica, at, count) => {
                    let at = scaled(at, texts[replica].chars());
                    let text = "x".repeat(count.into());
                    let me = u8::try_from(replica).unwrap();
                    (replica, texts[replica].insert(&me, at, &text).unwrap())
                }
                Step::Delete(replica, at, count) => {
                    let chars = texts[replica].chars();
                    let at = scaled(at, chars);
                    let upto = chars.min(at + usize::from(count));
                    (replica, texts[replica].delete(at..upto).unwrap())
                }
                Step::Deliver(to, from, last) => {
                    let waiting = &mut in_flight[from][to];
                    let delta = if last { waiting.pop() } else { (!waiting.is_empty()).then(|| waiting.remove(0)) };
                    if let Some(delta) = delta {
                        texts[to].store().order();
                        texts[to].join_delta(&delta);
                        assert_order_is_current(&texts[to]);
                    }
                    continue;
                }
            };
            assert_order_is_current(&texts[replica]);
            for to in (0..3).filter(|to| *to != replica) {
                in_flight[replica][to].push(delta.clone());
            }
        }
    }
}
