//! Deliberate bugs, which the simulator switches on to show that its checkers detect them.
//!
//! Without the cargo feature `sabotage` they cannot be switched on, and the compiler removes them.

#[cfg(feature = "sabotage")]
thread_local! {
    static ACTIVE: std::cell::Cell<Option<&'static str>> = const { std::cell::Cell::new(None) };
}

/// The names of all deliberate bugs.
pub const ALL: [&str; 15] = [
    "claim-without-fence",
    "slot-released-twice",
    "acknowledge-before-store",
    "acknowledge-before-flush",
    "checkpoint-before-write",
    "condition-ignored",
    "range-not-validated",
    "acknowledge-before-sink",
    "commit-after-revocation",
    "moved-replica-serves-reads",
    "copy-without-freeze",
    "failover-without-waiting",
    "handover-without-draining",
    "ready-before-votes",
    "cut-groups-independently",
];

/// Returns whether the bug `name` is switched on for the current thread.
#[inline]
#[must_use]
pub fn is_active(name: &str) -> bool {
    debug_assert!(ALL.contains(&name), "{name} is not listed");
    #[cfg(feature = "sabotage")]
    return ACTIVE.get() == Some(name);
    #[cfg(not(feature = "sabotage"))]
    false
}

/// Selects the bug, or none, for the current thread. A simulation runs on one thread.
#[cfg(feature = "sabotage")]
pub fn select(name: Option<&'static str>) {
    ACTIVE.set(name);
}
