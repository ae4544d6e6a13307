//! The ring of libketama, for sharing keys with memcached clients in other languages.
//!
//! Use [`Ring::new`] unless you need that compatibility: MD5 has no other advantage here.
//!
//! # Reproduced test vectors
//! - libketama's own test: the digest it publishes over the hashes, points and servers of a
//!   million keys on its weighted example servers.
//! - libmemcached's table for the same servers under its `KETAMA_WEIGHTED` behaviour.
//! - spymemcached's `KetamaNodeLocator` tests for four and five servers.
//!
//! The clients hash different strings for a server, so name the nodes as the client does:
//! `10.0.1.1:11211` for libketama and spymemcached, and without the port for libmemcached when the
//! port is the default, 11211. libketama computes a server's share in single precision, and may
//! assign one digest fewer when the share is a whole number. Here the share is exact, as in
//! libmemcached and spymemcached.
//!
//! # Source
//! Jones 2007, libketama.

use md5::{Digest as _, Md5};

use crate::{
    KeyHash, Ring, RingError,
    ring::{Bucket, sort, total_points},
};

/// The number of MD5 digests for a server of average weight. Each digest gives four points.
const DIGESTS: u64 = 40;

/// Hashes `key` for a ring built by [`ring`]. Do not use the result with any other ring.
#[must_use]
pub fn hash(key: &[u8]) -> KeyHash {
    let [first, ..] = points(key);
    KeyHash(first)
}

/// Builds the same ring as libketama: 160 points per server, scaled by its weight relative to the
/// average.
///
/// # Errors
/// As [`Ring::new`].
///
/// ```
/// # mod purlin { pub use purlin_ring as ring; }
/// use purlin::ring::{Bucket, ketama};
/// let servers = ["10.0.1.1:11211", "10.0.1.2:11211"].map(Bucket::new).to_vec();
/// let ring = ketama::ring(servers)?;
/// let owner = ring.owner(ketama::hash(b"cart:42")).expect("the ring has servers");
/// assert_eq!(owner.node, "10.0.1.1:11211");
/// # Ok::<(), purlin_ring::RingError>(())
/// ```
pub fn ring<N: AsRef<str>>(mut nodes: Vec<Bucket<N>>) -> Result<Ring<N>, RingError> {
    sort(&mut nodes)?;
    let count = nodes.len() as u128;
    let weights: u128 = nodes.iter().map(|node| u128::from(node.weight)).sum();
    let digests = |node: &Bucket<N>| {
        let share = u128::from(node.weight) * u128::from(DIGESTS) * count / weights.max(1);
        u64::try_from(share).unwrap_or(u64::MAX)
    };
    let total = total_points(nodes.iter().map(|node| digests(node).saturating_mul(4)))?;
    let mut owned_points = Vec::with_capacity(total);
    for (owner, node) in (0_u32..).zip(&nodes) {
        for n in 0..digests(node) {
            let text = format!("{}-{n}", node.node.as_ref());
            owned_points.extend(points(text.as_bytes()).map(|point| (point, owner)));
        }
    }
    Ok(Ring::from_points(nodes, owned_points))
}

/// Splits the MD5 digest of `text` into four 32-bit points. Each goes in the upper half of a `u64`,
/// which preserves their order and suits the ring's index of top bits.
fn points(text: &[u8]) -> [u64; 4] {
    let digest: [u8; 16] = Md5::digest(text).into();
    [0, 4, 8, 12].map(|at| {
        let point = digest[at..at + 4].try_into().expect("4 bytes of a 16-byte array");
        u64::from(u32::from_le_bytes(point)) << 32
    })
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use super::*;

    /// The servers of libketama's example, which libmemcached tests with, too.
    fn servers(port: &str) -> Vec<Bucket<String>> {
        let server = |(n, weight)| Bucket { weight, ..Bucket::new(format!("10.0.1.{n}{port}")) };
        (1..).zip([600, 300, 200, 350, 1_000, 800, 950, 100]).map(server).collect()
    }

    fn local(count: u16) -> Ring<String> {
        ring((0..count).map(|n| Bucket::new(format!("127.0.0.1:{}", 10_000 + n))).collect())
            .unwrap()
    }

    #[test]
    fn a_million_keys_match_the_digest_of_libketama() {
        let ring = ring(servers(":11211")).unwrap();
        let mut md5 = Md5::new_with_prefix("\n");
        let mut line = String::new();
        for key in 0..1_000_000 {
            let hash = hash(key.to_string().as_bytes());
            let (point, owner) = ring.owning_point(hash).unwrap();
            line.clear();
            writeln!(line, "{} {} {}", hash.0 >> 32, point >> 32, owner.node).unwrap();
            md5.update(&line);
        }
        let digest = md5.finalize().iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        assert_eq!(digest, "5672b131391f5aa2b280936aec1eea74");
    }

    #[test]
    fn the_table_of_libmemcached_holds() {
        let ring = ring(servers("")).unwrap();
        for (key, hashed, point, server) in [
            ("SVa_]_V41)", 443_691_461, 445_379_617, 7),
            ("*/Z;?V(.\\8", 1_422_915_503, 1_428_303_028, 1),
            ("30C1*Z*S/_", 1_473_165_754, 1_480_075_959, 2),
            ("ERR:EC58G>", 2_148_406_511, 2_168_579_133, 7),
            ("1I=cTMNTKF", 2_882_686_667, 2_885_206_587, 5),
            ("P1[Ma3=K1/", 1_989_324_036, 1_994_028_240, 8),
            ("D[HE+cFXDK", 2_117_036_136, 2_117_124_014, 3),
            ("EM75N0+[X1", 1_558_531_507, 1_559_308_507, 4),
            ("6,cEI`F_P>", 3_972_869_246, 3_974_773_167, 6),
        ] {
            let (found, owner) = ring.owning_point(hash(key.as_bytes())).unwrap();
            let actual = (hash(key.as_bytes()).0 >> 32, found >> 32, owner.node.clone());
            assert_eq!(actual, (hashed, point, format!("10.0.1.{server}")), "{key}");
        }
        let (least, _) = ring.owning_point(KeyHash(0)).unwrap();
        let around = ring.owning_point(hash(b"VDEAAAAA")).unwrap();
        assert_eq!((hash(b"VDEAAAAA").0 >> 32, around.0), (0xfffc_d1b5, least), "past the end");
    }

    #[test]
    fn the_lookups_of_spymemcached_hold() {
        for (count, key, expected) in [
            (4, "dustin", 0),
            (4, "noelani", 2),
            (4, "some other key", 0),
            (4, "7QHNPFVC", 1),
            (4, "N6H4245M", 1),
            (4, "V5XS8C8N", 3),
            (4, "8KR2DKR2", 3),
            (4, "L9KH6X4X", 3),
            (5, "dustin", 0),
            (5, "noelani", 2),
            (5, "some other key", 4),
            (5, "36", 2),
            (5, "10037", 3),
            (5, "22051", 1),
            (5, "49044", 4),
        ] {
            let ring = local(count);
            let owner = ring.owner(hash(key.as_bytes())).unwrap();
            let expected = format!("127.0.0.1:{}", 10_000 + expected);
            assert_eq!(owner.node, expected, "{key} among {count}");
        }
    }

    #[test]
    fn a_ketama_ring_without_weight_has_no_owner() {
        let idle = Bucket { weight: 0, ..Bucket::new("a") };
        assert_eq!(ring(vec![idle]).unwrap().owner(KeyHash(7)), None);
        assert_eq!(ring(Vec::<Bucket<&str>>::new()).unwrap().owner(KeyHash(7)), None);
    }

    #[test]
    fn huge_weights_do_not_exceed_the_point_limit() {
        let idle = Bucket { weight: 0, ..Bucket::new("a") };
        let heavy = vec![Bucket { weight: u32::MAX, ..Bucket::new("a") }, idle];
        assert!(matches!(ring(heavy.clone()), Err(RingError::Twice(_))));
        let heavy = vec![heavy[0].clone(), Bucket { weight: u32::MAX, ..Bucket::new("b") }];
        assert!(ring(heavy).unwrap().owner(KeyHash(7)).is_some());
    }
}
