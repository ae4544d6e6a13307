//! Keeps the meaning of requests and replies between two releases of a program. Decision 26 has the reasons.
//!
//! A caller cannot probe the type of its request, nor a handler that of its reply. So each value is followed by its own
//! shape, and is read by names. That ends when the handler confirms that both nodes have the same executable and types.

use std::{collections::BTreeMap, sync::atomic::Ordering, time::Duration};

use parking_lot::Mutex;
use purlin_core::shape::{Error, Trailer, portable, write_postcard};
use purlin_core::{Fnv1a, Instant, NodeName, postcard};
use serde::{Serialize, de::DeserializeOwned};

use super::{
    CallError, Method, MethodId, RPC, build,
    stats::Counts,
    wire::{self, CHECKED, DESCRIBED},
};
use crate::{Capabilities, PayloadBuf, Peer, ReturnPath, Urgency};

/// How a request or its reply is encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    /// The method is Purlin's own, or the other node runs release 0.1.2 or earlier.
    Unchecked,
    /// Both nodes have the same types.
    Plain,
    /// The types may differ.
    Described,
}

/// The types with which this node has called each method of one peer.
#[derive(Debug, Default)]
pub(crate) struct CalledTypes(Mutex<BTreeMap<MethodId, Called>>);

#[derive(Debug)]
struct Called {
    types: &'static str,
    is_confirmed: bool,
}

/// Identifies the types `types` of this executable, or is 0.
pub(super) fn fingerprint(types: &str) -> u64 {
    build::hash().map_or(0, |it| it ^ Fnv1a::hash(types.as_bytes()))
}

impl CalledTypes {
    #[inline]
    fn is_confirmed(&self, method: MethodId, types: &'static str) -> bool {
        let mut all = self.0.lock();
        match all.get(&method) {
            Some(it) if std::ptr::eq(it.types, types) || it.types == types => it.is_confirmed,
            _ => {
                all.insert(method, Called { types, is_confirmed: false });
                false
            }
        }
    }

    /// Notes that the peer's handler of `method` has the types with the fingerprint `theirs`.
    pub(super) fn confirm(&self, method: MethodId, theirs: u64) {
        if let Some(called) = self.0.lock().get_mut(&method) {
            called.is_confirmed = theirs == fingerprint(called.types);
        }
    }
}

/// Chooses the form of the next request to `peer`, and returns the writer of its body.
#[inline]
pub(super) fn request<'a, Q: Serialize, R>(
    (peer, counts): (&Peer, &Counts),
    method: Method<Q, R>,
    request: &'a Q,
) -> impl FnOnce(&mut PayloadBuf<'_>) + use<'a, Q, R> {
    let (form, fingerprint) = match method.types() {
        None => (Form::Unchecked, 0),
        Some(types) if peer.0.called_types.is_confirmed(method.id(), types) => (Form::Plain, 0),
        Some(types) => first_form(peer, counts, types),
    };
    move |payload| {
        let head_bytes = payload.len();
        payload.append(|out| {
            let flags = out.len() - head_bytes + 1;
            match write(request, form, out)? {
                Form::Unchecked => {}
                Form::Plain => out[flags] |= CHECKED,
                Form::Described => {
                    out[flags] |= CHECKED | DESCRIBED;
                    out.extend_from_slice(&fingerprint.to_le_bytes());
                }
            }
            Ok::<_, Error>(())
        });
    }
}

#[cold]
fn first_form(peer: &Peer, counts: &Counts, types: &str) -> (Form, u64) {
    // Each release has some capability, so a peer without one has not answered yet. An earlier one ignores the shape.
    if peer.supports(u64::MAX) && !peer.supports(Capabilities::SHAPES) {
        counts.unchecked.fetch_add(1, Ordering::Relaxed);
        return (Form::Unchecked, 0);
    }
    counts.described.fetch_add(1, Ordering::Relaxed);
    (Form::Described, fingerprint(types))
}

/// Appends `value`, and returns its form. A value that skips a field is described even if the types are equal.
#[inline]
pub(super) fn write<T: Serialize>(value: &T, form: Form, out: &mut Vec<u8>) -> Result<Form, Error> {
    let start = out.len();
    if form != Form::Described {
        match write_postcard(value, out) {
            Err(_) if form == Form::Plain => out.truncate(start),
            written => return written.map(|()| form),
        }
    }
    out.extend(portable::with_names(value)?);
    Ok(Form::Described)
}

/// The body of a request, as a typed handler reads it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Body<'a> {
    pub(super) form: Form,
    bytes: &'a [u8],
    /// The sender's [`fingerprint`] of a described body.
    fingerprint: u64,
}

impl<'a> Body<'a> {
    #[inline]
    pub(super) fn new(flags: u8, bytes: &'a [u8]) -> Self {
        match bytes.split_last_chunk() {
            Some((bytes, end)) if flags & DESCRIBED != 0 => {
                Self { form: Form::Described, bytes, fingerprint: u64::from_le_bytes(*end) }
            }
            _ if flags & CHECKED != 0 => Self { form: Form::Plain, bytes, fingerprint: 0 },
            _ => Self { form: Form::Unchecked, bytes, fingerprint: 0 },
        }
    }

    /// Returns the value without its description.
    #[inline]
    pub(super) fn postcard(self) -> &'a [u8] {
        match self.form {
            Form::Described => purlin_core::shape::stored::plain(self.bytes),
            _ => self.bytes,
        }
    }

    /// Drops the description if the sender has the fingerprint `own`, and tells it to send no further ones.
    #[inline]
    pub(super) fn compare(self, own: u64, method: MethodId, path: &ReturnPath) -> Self {
        if self.fingerprint == 0
            || self.fingerprint != own
            || !Trailer::of(self.bytes).is_some_and(Trailer::has_postcard)
        {
            return self;
        }
        // If this is not sent, the next request repeats it.
        drop(path.send(RPC, Urgency::Batch, |payload| wire::confirmation(payload, method, own)));
        Self { form: Form::Plain, bytes: self.postcard(), fingerprint: 0 }
    }

    #[inline]
    pub(super) fn read<Q: DeserializeOwned>(self) -> Result<Q, Error> {
        match self.form {
            Form::Described => portable::read_by_names(self.bytes),
            _ => Ok(postcard::from_bytes(self.bytes)?),
        }
    }
}

/// Reads the reply to a call of `method`.
#[inline]
pub(super) fn reply<Q, R: DeserializeOwned>(
    method: Method<Q, R>,
    bytes: &[u8],
) -> Result<R, CallError> {
    let read = match method.types() {
        Some(_) => portable::read_by_names(bytes),
        None => postcard::from_bytes(bytes).map_err(Error::from),
    };
    read.map_err(|error| CallError::BadReply(format!("{method:?}: {error}")))
}

/// The last cast that a node could not read. Its sender gets no error.
#[derive(Debug, Default)]
pub struct UnreadableCast(Mutex<Option<(Instant, String)>>);

impl UnreadableCast {
    /// Notes that a cast of `from` was dropped.
    pub fn report(&self, now: Instant, from: &NodeName, why: &dyn std::fmt::Display) {
        *self.0.lock() = Some((now, format!("a cast from {from} was dropped: {why}")));
    }

    /// Describes the cast, for ten minutes.
    #[must_use]
    pub fn recent(&self, now: Instant) -> Option<String> {
        let (at, text) = self.0.lock().clone()?;
        (now.saturating_since(at) < Duration::from_mins(10)).then_some(text)
    }
}
