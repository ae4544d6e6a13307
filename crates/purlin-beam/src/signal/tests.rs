use super::*;

fn frame(message: &Term) -> Vec<u8> {
    let (from, mut bytes) = (Pid { number: 1, creation: 4, node: "a@h".into() }, Vec::new());
    encode(&Target::Name("to".into()).envelope(&from), Some(message), &mut bytes).unwrap();
    bytes
}

#[test]
fn a_signal_may_arrive_byte_by_byte() {
    let (mut frames, mut signals) = (Frames::default(), Vec::new());
    for byte in [vec![0; 4], frame(&Term::Integer(5))].concat() {
        frames.received.extend([byte]);
        signals.extend(frames.next().unwrap());
    }
    assert_eq!(
        signals,
        [
            Signal::Other,
            Signal::Message { to: Target::Name("to".into()), message: Term::Integer(5) }
        ]
    );
}

#[test]
fn a_stated_length_of_four_gigabytes_closes_the_connection() {
    let mut frames = Frames::default();
    frames.received.extend([0xFF; 4]);
    assert!(frames.next().unwrap_err().0.contains("exceeds limit"));
}
