//! Writes and reads a value with the fingerprint of its signature.
//!
//! ```text
//! [postcard] | [tokens or signature] | fingerprint (8) | bytes of postcard (4) | bytes of all (4) | magic (3) | form (1)
//! ```
//!
//! Numbers are little-endian. Bytes without a trailer are the postcard of an earlier release. That postcard may end
//! with a value that has a trailer, but then the length does not fit.

use crate::postcard;
use serde::{Serialize, de::DeserializeOwned};

use crate::shape::{
    Error, Signature, compare, named,
    positional::{add_names, left_over, write_postcard},
};

const MAGIC: [u8; 3] = *b"\xF3\x9D\xB7";
const END_BYTES: usize = 20;
/// The bits of the form.
pub(super) const HAS_POSTCARD: u8 = 1;
pub(super) const HAS_TOKENS: u8 = 2;
pub(super) const HAS_SIGNATURE: u8 = 4;

/// What follows the postcard of a value.
#[derive(Debug, Clone, Copy)]
pub struct Trailer {
    /// The fingerprint of the writer's signature.
    pub fingerprint: u64,
    /// Where the trailer begins.
    pub postcard_bytes: usize,
    pub(super) form: u8,
}

/// How the writer of a value can read the reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplyForm {
    /// It runs an earlier release.
    Postcard,
    /// It has the same types.
    Either,
    /// Its types may differ.
    Names,
}

impl Trailer {
    /// Returns the trailer of `bytes`, if they have one.
    #[inline]
    #[must_use]
    pub fn of(bytes: &[u8]) -> Option<Self> {
        let (before, end) = bytes.split_last_chunk::<END_BYTES>()?;
        let (fingerprint, end) = end.split_first_chunk()?;
        let (postcard_bytes, end) = end.split_first_chunk()?;
        let (all_bytes, end) = end.split_first_chunk()?;
        let (&form, magic) = end.split_last()?;
        let [postcard_bytes, all_bytes] =
            [postcard_bytes, all_bytes].map(|it| u32::from_le_bytes(*it) as usize);
        (magic == MAGIC && all_bytes == bytes.len() && postcard_bytes <= before.len())
            .then(|| Self { fingerprint: u64::from_le_bytes(*fingerprint), postcard_bytes, form })
    }

    /// Whether the bytes before the trailer are the value. An earlier release can read only those.
    #[must_use]
    pub fn has_postcard(self) -> bool {
        self.form & HAS_POSTCARD != 0
    }

    /// Ends the value that begins at `start`.
    #[inline]
    pub(super) fn write(self, out: &mut Vec<u8>, start: usize) {
        // No message of 4 GiB is sent.
        let length = |bytes: usize| u32::try_from(bytes).unwrap_or(u32::MAX).to_le_bytes();
        let mut end = [0; END_BYTES];
        end[..8].copy_from_slice(&self.fingerprint.to_le_bytes());
        end[8..12].copy_from_slice(&length(self.postcard_bytes));
        end[12..16].copy_from_slice(&length(out.len() - start + END_BYTES));
        end[16..19].copy_from_slice(&MAGIC);
        end[19] = self.form;
        out.extend_from_slice(&end);
    }

    /// Returns the bytes between the postcard and the end, if the form has the bit `part`.
    pub(super) fn part(self, part: u8, bytes: &[u8]) -> Option<&[u8]> {
        (self.form & part != 0).then(|| &bytes[self.postcard_bytes..bytes.len() - END_BYTES])
    }
}

/// Appends `value`, whose type has the signature `own`, and its trailer.
///
/// # Errors
/// The value's `Serialize` has failed. `out` may then have a part of it.
#[inline]
pub fn write<T: Serialize>(value: &T, own: &Signature, out: &mut Vec<u8>) -> Result<(), Error> {
    let (start, mut form) = (out.len(), HAS_POSTCARD);
    if write_postcard(value, out).is_err() {
        out.truncate(start);
        form = 0;
    }
    let postcard_bytes = out.len() - start;
    if form == 0 || own.needs_names {
        write_tokens(value, out)?;
        form |= HAS_TOKENS;
    }
    Trailer { fingerprint: own.fingerprint, postcard_bytes, form }.write(out, start);
    Ok(())
}

#[cold]
fn write_tokens<T: Serialize>(value: &T, out: &mut Vec<u8>) -> Result<(), Error> {
    named::write(value, out)
}

/// Reads the result of [`write()`], or plain postcard, as the type with the signature `own`.
///
/// # Errors
/// The value would lose or change a part. With `replies`, also if the writer could read no reply.
#[inline]
pub fn read<T: DeserializeOwned>(
    bytes: &[u8],
    own: &Signature,
    replies: bool,
) -> Result<(T, ReplyForm), Error> {
    let (postcard, form) = match Trailer::of(bytes) {
        None => (bytes, ReplyForm::Postcard),
        Some(it) if it.fingerprint == own.fingerprint && it.form == HAS_POSTCARD => {
            (&bytes[..it.postcard_bytes], ReplyForm::Either)
        }
        Some(it) => return Ok((read_other(bytes, it, replies.then_some(own))?, ReplyForm::Names)),
    };
    match postcard::take_from_bytes(postcard)? {
        (value, []) => Ok((value, form)),
        (_, rest) => Err(left_over(rest.len())),
    }
}

#[cold]
fn read_other<T: DeserializeOwned>(
    bytes: &[u8],
    trailer: Trailer,
    replier: Option<&Signature>,
) -> Result<T, Error> {
    let unknown = || Error::new("the sender's type differs, and its description has not arrived");
    let writer = Signature::find(trailer.fingerprint).ok_or_else(unknown)?;
    if let Some(own) = replier {
        let refusal = |error| Error::new(format_args!("the caller cannot read the reply: {error}"));
        compare::check(&own.reply, &writer.reply).map_err(refusal)?;
    }
    match trailer.part(HAS_TOKENS, bytes) {
        Some(tokens) => named::read(tokens),
        None => named::read(&add_names(&writer.value, &bytes[..trailer.postcard_bytes])?),
    }
}

/// Appends the reply to a value for which [`read`] has returned `form`.
///
/// # Errors
/// As [`write()`], or the caller runs an earlier release, and postcard cannot encode the reply.
#[inline]
pub fn write_reply<R: Serialize>(
    reply: &R,
    form: ReplyForm,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    let start = out.len();
    if form != ReplyForm::Names {
        match write_postcard(reply, out) {
            Err(_) if form == ReplyForm::Either => out.truncate(start),
            written => return written,
        }
    }
    write_tokens(reply, out)?;
    Trailer { fingerprint: 0, postcard_bytes: 0, form: HAS_TOKENS }.write(out, start);
    Ok(())
}

/// Reads the result of [`write_reply`].
///
/// # Errors
/// The reply would lose or change a part.
#[inline]
pub fn read_reply<R: DeserializeOwned>(bytes: &[u8]) -> Result<R, Error> {
    match Trailer::of(bytes).and_then(|it| it.part(HAS_TOKENS, bytes)) {
        Some(tokens) => named::read(tokens),
        None => Ok(postcard::from_bytes(bytes)?),
    }
}
