use proptest::prelude::*;

use super::*;
use crate::{frame::Frame, reassembly::Reassembly};

const SERVICE: ServiceId = ServiceId(9);

fn bounds() -> Bounds {
    Bounds {
        backlog_bytes_max: 200_000,
        payload_bytes_max: 100_000,
        frame_bytes_max: 1_000,
        credit_bytes: 1_000_000,
    }
}

fn window(credit_bytes: u32) -> Window {
    Window { frame_bytes_max: 1_000, payload_bytes_max: 100_000, credit_bytes }
}

fn attached() -> Outbox {
    let mut outbox = Outbox::new(bounds());
    assert_eq!(outbox.attach(window(1_000_000)), WriteAction::Done);
    outbox
}

fn send(outbox: &mut Outbox, bytes: usize, urgency: Urgency) -> Result<WriteAction, AppendError> {
    outbox.append(SERVICE, urgency, |payload| payload.put(&vec![7; bytes]))
}

/// Acts as the writer until the outbox is empty, and returns the bytes taken.
fn drain(outbox: &mut Outbox) -> Vec<u8> {
    let (mut all, mut batch) = (Vec::new(), Vec::new());
    while outbox.take(&mut batch) {
        all.append(&mut batch);
    }
    all
}

#[test]
fn an_awaited_message_on_an_idle_connection_is_written_by_its_sender() {
    let mut outbox = attached();
    assert_eq!(send(&mut outbox, 10, Urgency::Now), Ok(WriteAction::Write));
    assert_eq!(
        send(&mut outbox, 10, Urgency::Now),
        Ok(WriteAction::Done),
        "the writer will see it"
    );
    assert_eq!(drain(&mut outbox).len(), 2 * (HEADER_BYTES + 10));
    assert_eq!(send(&mut outbox, 10, Urgency::Now), Ok(WriteAction::Write), "idle again");
}

#[test]
fn batched_messages_wake_the_flusher_once() {
    let mut outbox = attached();
    assert_eq!(send(&mut outbox, 10, Urgency::Batch), Ok(WriteAction::Wake));
    assert_eq!(send(&mut outbox, 10, Urgency::Batch), Ok(WriteAction::Done));
    assert!(outbox.begin_turn());
    assert_eq!(drain(&mut outbox).len(), 2 * (HEADER_BYTES + 10));
    assert!(!outbox.begin_turn(), "a late wake-up finds nothing to do");
}

#[test]
fn a_large_buffer_is_written_by_the_sender_that_filled_it() {
    let mut outbox = attached();
    assert_eq!(send(&mut outbox, 10, Urgency::Batch), Ok(WriteAction::Wake));
    assert_eq!(send(&mut outbox, WRITE_NOW_BYTES, Urgency::Batch), Ok(WriteAction::Write));
    drain(&mut outbox);
    assert!(!outbox.begin_turn());
}

#[test]
fn a_corked_connection_writes_once_at_the_end_of_the_batch() {
    let mut outbox = attached();
    outbox.cork();
    assert_eq!(send(&mut outbox, 10, Urgency::Now), Ok(WriteAction::Done));
    assert_eq!(send(&mut outbox, 10, Urgency::Batch), Ok(WriteAction::Done));
    assert_eq!(outbox.uncork(2), WriteAction::Write);
    assert_eq!(drain(&mut outbox).len(), 2 * (HEADER_BYTES + 10));
    outbox.cork();
    assert_eq!(outbox.uncork(2), WriteAction::Done);
}

#[test]
fn an_urgent_message_is_batched_on_a_busy_connection() {
    let mut outbox = attached();
    outbox.cork();
    outbox.uncork(2);
    assert_eq!(send(&mut outbox, 10, Urgency::Now), Ok(WriteAction::Wake));
    assert_eq!(send(&mut outbox, 10, Urgency::Now), Ok(WriteAction::Done));
    assert!(outbox.begin_turn());
    drain(&mut outbox);
    outbox.cork();
    outbox.uncork(1);
    assert_eq!(
        send(&mut outbox, 10, Urgency::Now),
        Ok(WriteAction::Write),
        "batching ends after a single message"
    );
}

#[test]
fn a_full_backlog_refuses_the_whole_message() {
    let mut outbox = Outbox::new(bounds());
    assert_eq!(send(&mut outbox, 99_000, Urgency::Now), Ok(WriteAction::Done), "not attached yet");
    assert_eq!(send(&mut outbox, 99_000, Urgency::Now), Ok(WriteAction::Done));
    let before = outbox.backlog_bytes();
    assert!(matches!(
        send(&mut outbox, 99_000, Urgency::Now),
        Err(AppendError::Full { bound: Bound::Backlog, max: 200_000, .. })
    ));
    assert_eq!(outbox.backlog_bytes(), before);
}

#[test]
fn sends_are_refused_until_credit_is_returned() {
    let mut outbox = Outbox::new(bounds());
    outbox.attach(window(100));
    assert!(send(&mut outbox, 99, Urgency::Now).is_ok());
    assert!(send(&mut outbox, 50, Urgency::Now).is_ok(), "one message may overshoot");
    assert_eq!(
        send(&mut outbox, 1, Urgency::Now),
        Err(AppendError::Full { bound: Bound::Credit, bytes: 149, max: 100 })
    );
    assert!(outbox.return_credit(50));
    assert!(send(&mut outbox, 1, Urgency::Now).is_ok());
    assert!(!outbox.return_credit(1_000), "more than was ever sent");
}

#[test]
fn frames_fit_a_peer_that_accepts_less_than_we_do() {
    let mut outbox = Outbox::new(Bounds { frame_bytes_max: 90_000, ..bounds() });
    send(&mut outbox, 80_000, Urgency::Batch).unwrap();
    outbox.attach(window(1_000_000));
    send(&mut outbox, 80_000, Urgency::Batch).unwrap();
    let wire = drain(&mut outbox);
    let (mut at, mut frames) = (0, 0);
    while let Some((_, used)) = Frame::decode(&wire[at..], FRAME_BYTES_LEAST).unwrap() {
        at += used;
        frames += 1;
    }
    assert_eq!((at, frames), (wire.len(), 5 + 81));
}

#[test]
fn an_oversized_payload_is_refused_with_the_limit() {
    let mut outbox = attached();
    assert_eq!(
        send(&mut outbox, 100_001, Urgency::Now),
        Err(AppendError::TooLarge { bytes: 100_001, max: 100_000 })
    );
    assert_eq!(outbox.backlog_bytes(), 0);
}

#[test]
fn a_sender_that_panics_leaves_no_half_message() {
    let mut outbox = attached();
    let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        outbox.append(SERVICE, Urgency::Now, |payload| {
            payload.put(b"half");
            panic!("sender bug");
        })
    }));
    assert!(panicked.is_err());
    assert_eq!(outbox.backlog_bytes(), 0);
    assert_eq!(send(&mut outbox, 10, Urgency::Now), Ok(WriteAction::Write));
    assert_eq!(drain(&mut outbox).len(), HEADER_BYTES + 10);
}

#[test]
fn only_the_first_close_takes_effect() {
    let mut outbox = attached();
    send(&mut outbox, 10, Urgency::Batch).unwrap();
    assert_eq!(outbox.close(Cause::Silent), (HEADER_BYTES + 10, true));
    assert_eq!(outbox.close(Cause::Reset), (0, false));
    assert_eq!(send(&mut outbox, 10, Urgency::Now), Err(AppendError::Closed(Cause::Silent)));
}

proptest! {
    #[test]
    fn the_written_messages_equal_the_accepted_messages(
        sizes in prop::collection::vec(prop_oneof![0_usize..5_000, 1_990_usize..2_005], 1..40)
    ) {
        let mut outbox = attached();
        let mut expected = Vec::new();
        for (at, size) in sizes.iter().enumerate() {
            let message = Vec::from_iter((0..251).cycle().skip(at).take(*size));
            if outbox.append(SERVICE, Urgency::Batch, |payload| payload.put(&message)).is_ok() {
                expected.push(message);
            }
        }
        outbox.begin_turn();
        let wire = if outbox.has_pending() { drain(&mut outbox) } else { Vec::new() };
        let (mut at, mut seen) = (0, Vec::new());
        let mut reassembly = Reassembly::new(100_000);
        while let Some((frame, used)) = Frame::decode(&wire[at..], 1_000).unwrap() {
            at += used;
            match frame.header.kind {
                Kind::Data => seen.push(frame.payload.to_vec()),
                Kind::Fragment => seen.extend(
                    reassembly.push(frame.header, frame.payload).unwrap().map(|whole| whole.to_vec())
                ),
                other => prop_assert!(false, "{other:?}"),
            }
        }
        prop_assert_eq!(at, wire.len());
        prop_assert_eq!(seen, expected);
    }
}

#[test]
fn a_sender_whose_message_did_not_fit_waits_until_the_backlog_shrinks() {
    let mut outbox = Outbox::new(bounds());
    outbox.attach(window(1 << 20));
    while send(&mut outbox, 99_000, Urgency::Now).is_ok() {}
    assert!(!outbox.has_capacity(), "the sender would retry in a busy loop");
    drain(&mut outbox);
    assert!(outbox.has_capacity());
}
