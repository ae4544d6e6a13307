//! The stored form of a batch, which all back ends share.
//!
//! ```text
//! | format: u8 | engine version: u32, little endian | commands: a CBOR array |
//! ```
//!
//! The engine version is the lowest that can apply the batch, so that older releases read every
//! batch without a new command. A [`Command::Log`] or a [`Command::Check`] is stored as a field of
//! a [`Command::Tick`], which those releases skip.

use std::borrow::Borrow;

use minicbor::{Decode, Decoder, Encode, Encoder, encode::Write};
use purlin_work_engine::{Command, VERSION, cbor};

use super::{BATCH_BYTES_MAX, StoreError};

/// The version of the layout of batches, snapshot files and tables.
pub(crate) const FORMAT: u8 = 1;

/// The engine version that every release has. It also reads the state after any later command.
pub(super) const FIRST_VERSION: u32 = 1;

/// A workflow can grow beyond one batch, and its page of a backup must still be stored. A Raft command has 4 MiB.
const RESTORE_BYTES_MAX: usize = (4 << 20) - 4_096;

/// The CBOR of a tick, up to its only field: an array of two, variant 0, and an array of one.
const TICK_WITH_FIELD: [u8; 3] = [0x82, 0x00, 0x81];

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

pub(super) fn encode(commands: &[impl Borrow<Command>]) -> Result<Vec<u8>, StoreError> {
    let mut batch = header_of(version_of(commands));
    let stored: Vec<_> = commands.iter().map(|command| Stored(command.borrow())).collect();
    cbor::encode(&stored, &mut batch);
    let is_restore = commands
        .iter()
        .any(|it| matches!(it.borrow(), Command::LoadBackup { .. } | Command::LoadRequests { .. }));
    if batch.len() > if is_restore { RESTORE_BYTES_MAX } else { BATCH_BYTES_MAX } {
        Err(StoreError::TooLarge(batch.len()))
    } else {
        Ok(batch)
    }
}

pub(super) fn decode(batch: &[u8]) -> Result<Vec<Command>, String> {
    let stored: Vec<Stored<Command>> = minicbor::decode(body(batch)?)
        .map_err(|error| format!("its commands are invalid: {error}"))?;
    Ok(stored.into_iter().map(|Stored(command)| command).collect())
}

/// A command in a batch. Its encoding is the number of its variant and an array of its fields.
struct Stored<T>(T);

impl Encode<()> for Stored<&Command> {
    fn encode<W: Write>(
        &self,
        encoder: &mut Encoder<W>,
        _: &mut (),
    ) -> Result<(), minicbor::encode::Error<W::Error>> {
        if matches!(self.0, Command::Log { .. } | Command::Check { .. }) {
            encoder
                .writer_mut()
                .write_all(&TICK_WITH_FIELD)
                .map_err(minicbor::encode::Error::write)?;
        }
        encoder.encode(self.0)?.ok()
    }
}

impl<'b> Decode<'b, ()> for Stored<Command> {
    fn decode(decoder: &mut Decoder<'b>, _: &mut ()) -> Result<Self, minicbor::decode::Error> {
        let at = decoder.position();
        if decoder.input().get(at..).is_some_and(|rest| rest.starts_with(&TICK_WITH_FIELD)) {
            decoder.set_position(at + TICK_WITH_FIELD.len());
        }
        decoder.decode().map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_batch_with_a_new_command_needs_a_new_release() {
        let adopt = Command::Adopt { kind: Box::default(), jobs: Vec::new(), publish: false };
        assert_eq!(encode(&[Command::Tick]).unwrap(), [1, 1, 0, 0, 0, 0x81, 0x82, 0, 0x80]);
        assert_eq!(encode(&[Command::Tick, adopt]).unwrap()[..5], [1, 2, 0, 0, 0]);
    }

    #[test]
    fn an_older_release_reads_a_log_or_a_check_as_a_tick() {
        let leave = Command::Leave { runner: purlin_work_engine::RunnerId::default() };
        let commands = [
            Command::Log { id: 7, log: Box::default() },
            Command::Check { moves: 7 },
            leave.clone(),
        ];
        let batch = encode(&commands).unwrap();
        assert_eq!(decode(&batch).unwrap(), commands);
        assert_eq!(batch[..5], [1, 1, 0, 0, 0]);
        assert_eq!(
            minicbor::decode::<Vec<Command>>(&batch[5..]).unwrap(),
            [Command::Tick, Command::Tick, leave]
        );
    }
}
