//! The stored form of a batch, which all back ends share.
//!
//! ```text
//! | format: u8 | engine version: u32, little endian | commands: a CBOR array |
//! ```
//!
//! The engine version is the lowest that can apply the batch, so that older releases read every
//! batch without a new command.

use std::borrow::Borrow;

use minicbor::Encode;
use purlin_work_engine::{Command, VERSION};

use super::{BATCH_BYTES_MAX, StoreError};

/// The version of the layout of batches, snapshot files and tables.
pub(crate) const FORMAT: u8 = 1;

/// The engine version that every release has. It also reads the state after any later command.
pub(super) const FIRST_VERSION: u32 = 1;

/// Returns the bytes with which a snapshot file begins.
pub(super) fn header() -> Vec<u8> {
    header_of(FIRST_VERSION)
}

fn header_of(version: u32) -> Vec<u8> {
    [&[FORMAT][..], &version.to_le_bytes()].concat()
}

/// Returns the engine version that `commands` need.
pub(super) fn version_of(commands: &[impl Borrow<Command>]) -> u32 {
    commands.iter().map(|command| command.borrow().since()).max().unwrap_or(FIRST_VERSION)
}

/// Checks the header of `bytes` and returns the rest.
pub(super) fn body(bytes: &[u8]) -> Result<&[u8], String> {
    let (&[format, version @ ..], body) =
        bytes.split_first_chunk::<5>().ok_or("it is truncated")?;
    check_version("format", format.into(), FORMAT.into())?;
    check_version("engine version", u32::from_le_bytes(version), VERSION)?;
    Ok(body)
}

/// Refuses data of a newer release.
pub(super) fn check_version(name: &str, found: u32, known: u32) -> Result<(), String> {
    if found <= known {
        return Ok(());
    }
    Err(format!("it has {name} {found}, and this release reads {known}: start a newer release"))
}

/// Encodes a batch for a log whose readers are unknown, and so may have any release.
#[cfg(any(test, feature = "postgres"))]
pub(super) fn encode(
    commands: &[impl Borrow<Command> + Encode<()>],
) -> Result<Vec<u8>, StoreError> {
    match version_of(commands) {
        FIRST_VERSION => encode_any_version(commands),
        version => Err(StoreError::Unusable(format!(
            "this store does not accept commands of engine version {version}, because they would \
             stop the nodes of an older release"
        ))),
    }
}

pub(super) fn encode_any_version(
    commands: &[impl Borrow<Command> + Encode<()>],
) -> Result<Vec<u8>, StoreError> {
    let mut batch = header_of(version_of(commands));
    minicbor::encode(commands, &mut batch).expect("encoding to memory cannot fail");
    if batch.len() > BATCH_BYTES_MAX { Err(StoreError::TooLarge(batch.len())) } else { Ok(batch) }
}

pub(super) fn decode(batch: &[u8]) -> Result<Vec<Command>, String> {
    minicbor::decode(body(batch)?).map_err(|error| format!("its commands are invalid: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_batch_with_a_new_command_needs_a_new_release() {
        let adopt = Command::Adopt { kind: Box::default(), jobs: Vec::new(), publish: false };
        let new = [Command::Tick, adopt];
        assert_eq!(encode(&[Command::Tick]).unwrap()[..5], [1, 1, 0, 0, 0]);
        assert_eq!(encode_any_version(&new).unwrap()[..5], [1, 2, 0, 0, 0]);
        assert!(matches!(encode(&new), Err(StoreError::Unusable(_))));
    }
}
