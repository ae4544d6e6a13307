//! Keeps fencing tokens rising when the database loses commits.
//!
//! After a failover, no node may know the highest token that was issued. So each batch with a claim
//! first raises the engine's counter to the database's time in microseconds. A store issues fewer
//! than a million tokens a second, so the clock is then ahead of every lost token.

use purlin_work_engine::{Command, Now};

/// What [`Command::LoadBackup`] adds to the token counter of a page of format 1.
const TOKEN_MARGIN: u64 = 1 << 40;

/// Returns the command that must precede `commands`, if they issue tokens.
///
/// It loads an empty backup page, which changes only the counter and which every release applies.
pub(super) fn floor(commands: &[Command], now: Now) -> Option<Command> {
    commands.iter().find(|command| matches!(command, Command::Claim { .. }))?;
    let last_token = now.wall_ms.saturating_mul(1_000).saturating_sub(TOKEN_MARGIN);
    let (time, capacity, retention) = ((0_u8, 0_u8), (0_u8, 0_u8), (0_u8, 0_u8, 0_u8, false));
    let header = (time, 0_u8, last_token, 0_u8, 0_u8, 0_u8, capacity, retention);
    let (is_first, is_last, empty) = (false, false, [0_u8; 0]);
    // The page begins with its format.
    let mut page = vec![1];
    minicbor::encode((header, is_first, is_last, empty, empty, empty, empty), &mut page)
        .expect("encoding to memory cannot fail");
    Some(Command::LoadBackup { page: page.into() })
}
