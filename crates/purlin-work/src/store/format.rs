//! The stored form of a batch, which all back ends share.
//!
//! ```text
//! | format: u8 | engine version: u32, little endian | commands: a CBOR array |
//! ```

use purlin_work_engine::{Command, VERSION};

use super::{BATCH_BYTES_MAX, StoreError};

/// The version of the layout of batches, snapshot files and tables.
pub(super) const FORMAT: u8 = 1;

/// Returns the bytes with which a batch or a snapshot file begins.
pub(super) fn header() -> Vec<u8> {
    [&[FORMAT][..], &VERSION.to_le_bytes()].concat()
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

pub(super) fn encode(commands: &[impl minicbor::Encode<()>]) -> Result<Vec<u8>, StoreError> {
    let mut batch = header();
    minicbor::encode(commands, &mut batch).expect("encoding to memory cannot fail");
    if batch.len() > BATCH_BYTES_MAX { Err(StoreError::TooLarge(batch.len())) } else { Ok(batch) }
}

pub(super) fn decode(batch: &[u8]) -> Result<Vec<Command>, String> {
    minicbor::decode(body(batch)?).map_err(|error| format!("its commands are invalid: {error}"))
}
