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
fn a_limit_is_lifted_after_several_ticks_of_low_backlog() {
    let mut account = Account::default();
    account.hold(WINDOW, WINDOW);
    account.release(WINDOW, WINDOW);
    for _ in 1..LOW_BACKLOG_TICKS {
        account.tick(WINDOW);
        assert_eq!(account.due.take(), Some(Allowance::Bytes(WINDOW)));
    }
    account.tick(WINDOW);
    assert_eq!(account.due.take(), Some(Allowance::Unlimited));
    assert!(account.is_idle());
}

#[test]
fn slow_topics_share_the_budget_of_their_peer() {
    let receive_windows = Arc::new(ReceiveWindows::new(Arc::default(), 1 << 20));
    let one = receive_windows.hold(&topic("t/0"), 1);
    let alone = receive_windows.window_bytes();
    let _others: Vec<_> =
        (1..100).map(|n| receive_windows.hold(&topic(&format!("t/{n}")), 1)).collect();
    assert!(
        receive_windows.window_bytes() * 100 <= 2 << 20 && receive_windows.window_bytes() < alone
    );
    assert!(!receive_windows.is_full());
    let _more = receive_windows.hold(&topic("t/0"), 2 << 20);
    assert!(receive_windows.is_full(), "from here on, the transport's credit is held");
    drop(one);
}

#[test]
fn idle_windows_are_removed() {
    let receive_windows = Arc::new(ReceiveWindows::new(Arc::default(), 1 << 20));
    drop(receive_windows.hold(&topic("small"), 1));
    let large = receive_windows.hold(&topic("large"), 1 << 20);
    receive_windows.tick();
    assert_eq!(receive_windows.windows.lock().keys().collect::<Vec<_>>(), [&topic("large")]);
    drop(large);
    for _ in 0..LOW_BACKLOG_TICKS {
        receive_windows.tick();
    }
    receive_windows.take_due(&mut Vec::new());
    receive_windows.tick();
    assert!(receive_windows.windows.lock().is_empty());
}

proptest! {
    /// Interleaves a sender, its frames and a subscriber arbitrarily, with lost connections. The
    /// held bytes stay bounded, and the sender can always resume.
    #[test]
    fn a_limited_sender_progresses_within_twice_the_window(
        steps in proptest::collection::vec((0_u8..6, 1_u64..200), 0..300),
    ) {
        let mut account = Account::default();
        account.hold(WINDOW, WINDOW);
        let (mut left, mut in_flight) = (0_i64, std::collections::VecDeque::new());
        for (step, bytes) in steps {
            match step {
                0 | 1 if left > 0 => {
                    left -= signed(bytes);
                    in_flight.push_back(bytes);
                }
                2 => if let Some(bytes) = in_flight.pop_front() {
                    account.arrived(bytes, WINDOW);
                    account.hold(bytes, WINDOW);
                },
                3 => account.release(bytes.min(account.held), WINDOW),
                4 => in_flight.clear(),
                _ => {}
            }
            if step == 5 && let Some(Allowance::Bytes(bytes)) = account.due.take() {
                left = signed(bytes);
            }
            prop_assert!(account.held <= 2 * WINDOW + 200, "{} held", account.held);
        }
        in_flight.clear();
        let held = account.held;
        account.release(held, WINDOW);
        account.tick(WINDOW);
        prop_assert_eq!(account.due, Some(Allowance::Bytes(WINDOW)));
    }
}
