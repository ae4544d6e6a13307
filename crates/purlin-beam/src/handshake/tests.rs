use proptest::{prelude::*, test_runner::RngSeed};

use super::*;

type Ended = Option<Result<Identity, HandshakeError>>;

fn identity(name: &str) -> Identity {
    Identity { name: name.into(), creation: 7, is_visible: false }
}

/// Lets `a@h` dial `b@h`, and passes each packet through `change`. Returns the results of `a` and `b`.
fn run(
    cookie: &[u8],
    existing: Existing,
    mut change: impl FnMut(usize, &mut Vec<u8>),
) -> [Ended; 2] {
    let (a, b) = (identity("a@h"), identity("b@h"));
    let mut sides = [Handshake::accept(&a, b"secret", 1), Handshake::accept(&b, cookie, 2)];
    let (mut out, mut ended, mut numbers) = (Vec::new(), [None, None], 0..);
    sides[0].dial(Arc::clone(&b.name), &mut out);
    for side in [1, 0, 1, 0] {
        for (mut packet, number) in std::mem::take(&mut out).into_iter().zip(&mut numbers) {
            change(number, &mut packet);
            if ended[side].is_none() {
                ended[side] = sides[side].step(&packet, |_| existing, &mut out).transpose();
            }
        }
    }
    ended
}

#[test]
fn only_the_same_cookie_connects() {
    assert_eq!(
        run(b"secret", Existing::None, |_, _| ()),
        [Some(Ok(identity("b@h"))), Some(Ok(identity("a@h")))]
    );
    assert_eq!(run(b"other", Existing::None, |_, _| ()), [None, Some(Err(HandshakeError::Cookie))]);
}

#[test]
fn of_two_dials_that_of_the_greater_name_wins() {
    let refused = Some(Err(HandshakeError::Simultaneous));
    assert_eq!(run(b"secret", Existing::Dialling, |_, _| ()), [refused.clone(), refused]);
}

#[test]
fn an_old_release_is_named() {
    let without_flags = |number, packet: &mut Vec<u8>| {
        packet[1..].iter_mut().take(8).filter(|_| number == 0).for_each(|it| *it = 0)
    };
    assert_eq!(
        run(b"secret", Existing::None, without_flags)[1],
        Some(Err(HandshakeError::Release))
    );
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn fuzz_no_change_of_a_packet_replaces_the_cookie(which in 0..5_usize, at: usize, byte: u8, is_cut: bool) {
        let ended = run(b"other", Existing::None, |number, packet| match (number == which, at % packet.len()) {
            (true, at) if is_cut => packet.truncate(at),
            (true, at) => packet[at] = byte,
            _ => {}
        });
        prop_assert!(!ended.iter().any(|it| matches!(it, Some(Ok(_)))));
    }
}
