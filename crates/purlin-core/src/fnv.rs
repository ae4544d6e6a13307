//! The 64-bit FNV-1a hash, for identifiers and digests that must be equal on all nodes.

use std::io;

/// An incremental 64-bit FNV-1a hash (Fowler, Noll and Vo).
///
/// The result is the same on every platform and in every release, so it may be stored and sent.
/// It is not collision-resistant: do not use it on input that an attacker chooses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fnv1a(u64);

impl Fnv1a {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0100_0000_01b3;

    /// Creates the hash of the empty input.
    #[must_use]
    pub const fn new() -> Self {
        Self(Self::OFFSET_BASIS)
    }

    /// Returns the hash of `bytes`.
    #[inline]
    #[must_use]
    pub const fn hash(bytes: &[u8]) -> u64 {
        Self::new().update(bytes).finish()
    }

    /// Appends `bytes` to the input.
    #[inline]
    #[must_use]
    pub const fn update(mut self, mut bytes: &[u8]) -> Self {
        while let [byte, rest @ ..] = bytes {
            self.0 = (self.0 ^ *byte as u64).wrapping_mul(Self::PRIME);
            bytes = rest;
        }
        self
    }

    /// Returns the hash of the input so far.
    #[must_use]
    pub const fn finish(self) -> u64 {
        self.0
    }
}

impl Default for Fnv1a {
    fn default() -> Self {
        Self::new()
    }
}

impl io::Write for Fnv1a {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        *self = self.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::Fnv1a;

    #[test]
    fn hashes_match_the_published_test_vectors() {
        assert_eq!(Fnv1a::hash(b"a"), 0xaf63_dc4c_8601_ec8c);
        assert_eq!(Fnv1a::hash(b"foobar"), 0x8594_4171_f739_67e8);
    }

    #[test]
    fn splitting_the_input_does_not_change_the_hash() {
        assert_eq!(Fnv1a::new().update(b"foo").update(b"bar").finish(), Fnv1a::hash(b"foobar"));
    }
}
