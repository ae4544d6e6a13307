use proptest::prelude::*;

use super::*;

const WINDOW: u64 = 1_000;

fn topic(text: &str) -> Topic {
    Topic::parse(text).unwrap()
}

#[test]
fn a_topic_is_limited_only_when_half_a_window_is_held() {
    let mut account = Account::default();
    account.hold(499, WINDOW);
    assert_eq!(account.due, None);
    account.hold(1, WINDOW);
    assert_eq!(account.due, Some(Allowance::Bytes(500)));
}

#[test]
fn a_topic_that_was_quick_for_some_ticks_is_limited_no_more() {
    let mut account = Account::default();
    account.hold(WINDOW, WINDOW);
    account.release(WINDOW, WINDOW);
    for _ in 1..CALM_TICKS {
        account.tick(WINDOW);
        assert_eq!(account.due.take(), Some(Allowance::Bytes(WINDOW)));
    }
    account.tick(WINDOW);
    assert_eq!(account.due.take(), Some(Allowance::Unlimited));
    assert!(account.is_idle());
}

#[test]
fn many_slow_topics_share_what_one_peer_may_have_here() {
    let intake = Arc::new(Intake::new(Arc::default(), 1 << 20));
    let one = intake.hold(&topic("t/0"), 1);
    let alone = intake.window_bytes();
    let _others: Vec<_> = (1..100).map(|n| intake.hold(&topic(&format!("t/{n}")), 1)).collect();
    assert!(intake.window_bytes() * 100 <= 2 << 20 && intake.window_bytes() < alone);
    assert!(!intake.is_full());
    let _more = intake.hold(&topic("t/0"), 2 << 20);
    assert!(intake.is_full(), "from here on, the transport's credit is held");
    drop(one);
}

#[test]
fn windows_of_topics_that_nobody_holds_are_forgotten() {
    let intake = Arc::new(Intake::new(Arc::default(), 1 << 20));
    drop(intake.hold(&topic("small"), 1));
    let large = intake.hold(&topic("large"), 1 << 20);
    intake.tick();
    assert_eq!(intake.windows.lock().keys().collect::<Vec<_>>(), [&topic("large")]);
    drop(large);
    for _ in 0..CALM_TICKS {
        intake.tick();
    }
    intake.take_due(&mut Vec::new());
    intake.tick();
    assert!(intake.windows.lock().is_empty());
}

proptest! {
    /// Interleaves a sender, its frames and a subscriber arbitrarily, with lost connections. The
    /// held bytes stay bounded, and the sender can always resume.
    #[test]
    fn a_limited_sender_never_exceeds_twice_the_window_and_never_stops(
        steps in proptest::collection::vec((0_u8..6, 1_u64..200), 0..300),
    ) {
        let mut account = Account::default();
        account.hold(WINDOW, WINDOW);
        let (mut left, mut on_the_way) = (0_i64, std::collections::VecDeque::new());
        for (step, bytes) in steps {
            match step {
                0 | 1 if left > 0 => {
                    left -= signed(bytes);
                    on_the_way.push_back(bytes);
                }
                2 => if let Some(bytes) = on_the_way.pop_front() {
                    account.arrived(bytes, WINDOW);
                    account.hold(bytes, WINDOW);
                },
                3 => account.release(bytes.min(account.held), WINDOW),
                4 => on_the_way.clear(),
                _ => {}
            }
            if step == 5 && let Some(Allowance::Bytes(bytes)) = account.due.take() {
                left = signed(bytes);
            }
            prop_assert!(account.held <= 2 * WINDOW + 200, "{} held", account.held);
        }
        on_the_way.clear();
        let held = account.held;
        account.release(held, WINDOW);
        account.tick(WINDOW);
        prop_assert_eq!(account.due, Some(Allowance::Bytes(WINDOW)));
    }
}
