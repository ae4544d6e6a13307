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

fn is_in_order(text: &Text<u8>) {
    let store = text.store();
    if let Some(order) = store.order.get() {
        assert_eq!(dots_in(order), dots_in(&store.read()));
    }
}

#[test]
fn typing_elsewhere_keeps_the_order() {
    let (mut here, mut there) = (Text::default(), Text::default());
    here.join_delta(&there.insert(&2, 0, &"0123456789".repeat(100)).unwrap());
    assert_eq!(here.chars(), 1_000);
    here.store().order();
    let follow = |here: &mut Text<u8>, delta: Update| {
        here.join_delta(&delta);
        assert!(here.store().order.get().is_some(), "it need not be read anew");
        is_in_order(here);
    };
    for at in 0..150 {
        follow(&mut here, there.insert(&2, 500 + at, "a").unwrap());
    }
    for at in (300..400).rev() {
        follow(&mut here, there.delete(at..at + 1).unwrap());
    }
    for _ in 0..100 {
        follow(&mut here, there.insert(&2, 20, "b").unwrap());
    }
    follow(&mut here, there.insert(&2, 0, "begin").unwrap());
    follow(&mut here, there.insert(&2, there.chars(), "end").unwrap());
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
    let who = 0..3_usize;
    let step = prop_oneof![
        4 => (who.clone(), any::<u16>(), 1..90_u8).prop_map(|(who, at, n)| Step::Insert(who, at, n)),
        2 => (who.clone(), any::<u16>(), 1..40_u8).prop_map(|(who, at, n)| Step::Delete(who, at, n)),
        6 => (who.clone(), who, any::<bool>()).prop_map(|(to, from, last)| Step::Deliver(to, from, last)),
    ];
    prop::collection::vec(step, 0..80)
}

proptest! {
    /// For any delivery order, the incrementally updated reading order equals a rebuilt one.
    #[test]
    fn the_order_that_is_kept_up_is_the_order_of_the_tree(steps in steps()) {
        let mut texts: Vec<Text<u8>> = vec![Text::default(); 3];
        let mut on_the_way: Vec<Vec<Vec<Update>>> = vec![vec![Vec::new(); 3]; 3];
        for step in steps {
            let scaled = |at: u16, chars: usize| usize::from(at) * chars / usize::from(u16::MAX);
            let (who, delta) = match step {
                Step::Insert(who, at, count) => {
                    let at = scaled(at, texts[who].chars());
                    let text = "x".repeat(count.into());
                    let me = u8::try_from(who).unwrap();
                    (who, texts[who].insert(&me, at, &text).unwrap())
                }
                Step::Delete(who, at, count) => {
                    let chars = texts[who].chars();
                    let at = scaled(at, chars);
                    let upto = chars.min(at + usize::from(count));
                    (who, texts[who].delete(at..upto).unwrap())
                }
                Step::Deliver(to, from, last) => {
                    let waiting = &mut on_the_way[from][to];
                    let delta = if last { waiting.pop() } else { (!waiting.is_empty()).then(|| waiting.remove(0)) };
                    if let Some(delta) = delta {
                        texts[to].store().order();
                        texts[to].join_delta(&delta);
                        is_in_order(&texts[to]);
                    }
                    continue;
                }
            };
            is_in_order(&texts[who]);
            for to in (0..3).filter(|to| *to != who) {
                on_the_way[who][to].push(delta.clone());
            }
        }
    }
}
