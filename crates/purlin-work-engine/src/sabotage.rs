//! Deliberate bugs, which the simulator switches on to show that its checkers detect them.
//!
//! Without the cargo feature `sabotage` they cannot be switched on, and the compiler removes them.

/// A deliberate bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sabotage {
    /// A running job accepts writes with the fencing token of an earlier claim.
    ClaimWithoutFence,
    /// The embedded store replies before it has flushed the commands.
    AcknowledgeBeforeStore,
    /// An expired lease releases each of its slots twice.
    SlotReleasedTwice,
}

impl Sabotage {
    /// Returns whether this bug is switched on for the current thread.
    #[inline]
    #[must_use]
    pub fn is_active(self) -> bool {
        purlin_core::sabotage::is_active(self.name())
    }

    /// Selects the bug, or none, for the current thread. A simulation runs on one thread.
    #[cfg(feature = "sabotage")]
    pub fn select(sabotage: Option<Self>) {
        purlin_core::sabotage::select(sabotage.map(Self::name));
    }

    fn name(self) -> &'static str {
        match self {
            Self::ClaimWithoutFence => "claim-without-fence",
            Self::AcknowledgeBeforeStore => "acknowledge-before-store",
            Self::SlotReleasedTwice => "slot-released-twice",
        }
    }
}
