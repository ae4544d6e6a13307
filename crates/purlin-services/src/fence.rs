//! Checks fencing tokens at an external resource.

/// Tracks the newest fencing token that an external resource has seen, and rejects older tokens.
///
/// Use one `Fence` per protected resource, such as a file, a device or another service. Ideally,
/// store its token in the resource so that both are equally durable.
///
/// ```
/// # mod purlin { pub use purlin_services as services; }
/// use purlin::services::fence::Fence;
///
/// let mut fence = Fence::default();
/// assert!(fence.admit(7).is_ok());
/// assert!(fence.admit(9).is_ok());
/// // The holder of 7 was paused, and comes back.
/// assert!(fence.admit(7).is_err());
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Fence {
    newest: u64,
}

impl Fence {
    /// Restores a `Fence` from the newest stored token.
    #[must_use]
    pub fn new(newest: u64) -> Self {
        Self { newest }
    }

    /// Accepts and records `token`, unless it is stale.
    ///
    /// # Errors
    /// [`StaleToken`].
    pub fn admit(&mut self, token: u64) -> Result<(), StaleToken> {
        if token < self.newest {
            return Err(StaleToken { token, newest: self.newest });
        }
        self.newest = token;
        Ok(())
    }

    /// Returns the newest token seen, for the caller to store.
    #[must_use]
    pub fn newest(&self) -> u64 {
        self.newest
    }
}

/// A fencing token older than the newest token seen. The write must be rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("token {token} is stale: the newest token seen is {newest}")]
pub struct StaleToken {
    /// The rejected token.
    pub token: u64,
    /// The newest token seen so far.
    pub newest: u64,
}
