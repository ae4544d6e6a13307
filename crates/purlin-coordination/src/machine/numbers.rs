//! The counter of lease ids, fencing tokens and barrier rounds.

/// In a shard, every number has the shard's index as its remainder. A lease of one shard is then
/// never mistaken for a lease of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Numbers {
    pub(super) last: u64,
    pub(super) step: u64,
}

impl Default for Numbers {
    fn default() -> Self {
        Self { last: 0, step: 1 }
    }
}

impl Numbers {
    pub(super) fn next(&mut self) -> u64 {
        self.last += self.step;
        self.last
    }

    /// Makes all later numbers greater than `least`, and keeps their remainder.
    pub(super) fn raise(&mut self, least: u64) {
        self.last += least.saturating_sub(self.last).next_multiple_of(self.step);
    }
}
