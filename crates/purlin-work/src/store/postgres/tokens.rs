//! Keeps fencing tokens rising when the database loses commits.
//!
//! After a failover, no node may know the highest token that was issued. So each batch with a claim
//! first raises the engine's counter to the database's time in microseconds. A store issues fewer
//! than a million tokens a second, so the clock is then ahead of every lost token.

use purlin_work_engine::{Command, Now};

/// Returns the command that must precede `commands`, if they issue tokens. After a failover it raises the ids too.
pub(super) fn floor(commands: &[Command], now: Now, has_failed_over: bool) -> Option<Command> {
    if has_failed_over {
        return Some(Command::raise_tokens_and_ids(now.wall_ms.saturating_mul(1_000)));
    }
    let has_claim = commands.iter().any(|command| matches!(command, Command::Claim { .. }));
    has_claim.then(|| Command::raise_tokens(now.wall_ms.saturating_mul(1_000)))
}
