//! Tells the other node which types this node's messages have. Decision 26 has the reasons.
//!
//! A message ends with a trailer, which has the fingerprint of its types and which an earlier release would refuse.
//! The first message of a type on a connection, and each before the handshake, is therefore sent in two frames: a
//! description with the trailer, which an earlier release ignores, and the rest.

use std::collections::BTreeSet;

use parking_lot::{Mutex, ReentrantMutex, ReentrantMutexGuard};
use purlin_core::postcard;
use purlin_net::{Capabilities, Peer, ReturnPath, SendError, Urgency};
use purlin_process::{
    Encode, EncodeError,
    shape::{Signature, Trailer},
};

use super::{
    Inner, SERVICE, count,
    wire::{DESCRIBED, DESCRIPTION, Message},
};

/// The types that this node has described.
#[derive(Debug, Default)]
pub(super) struct Descriptions {
    /// Each connection with each fingerprint.
    sent: Mutex<BTreeSet<(u64, u64)>>,
    /// Keeps the two frames of one message in order with those of others. A failed send can cause another send.
    pair: ReentrantMutex<()>,
}

impl Descriptions {
    pub(super) fn forget(&self, connection: u64) {
        self.sent.lock().retain(|it| it.0 != connection);
    }
}

/// How a message is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    Whole,
    WithoutTrailer,
    InTwoFrames(u64),
}

/// The fingerprints that a target has last sent whole. They save the lock of all connections.
#[derive(Debug, Default)]
pub(super) struct Recent([u64; 4]);

impl Recent {
    #[inline]
    pub(super) fn form(
        &mut self,
        remote: &Inner,
        peer: &Peer,
        path: &ReturnPath,
        message: &dyn Encode,
    ) -> Form {
        match message.fingerprint() {
            Some(it) if !self.0.contains(&it) => self.first_form(remote, peer, path, it),
            _ => Form::Whole,
        }
    }

    #[inline(never)]
    fn first_form(
        &mut self,
        remote: &Inner,
        peer: &Peer,
        path: &ReturnPath,
        fingerprint: u64,
    ) -> Form {
        if !peer.supports(Capabilities::SHAPES) {
            // Each release has some capability, so a peer without one has not answered yet.
            if !peer.supports(u64::MAX) {
                return Form::InTwoFrames(fingerprint);
            }
            count(&remote.counts.unchecked);
            Form::WithoutTrailer
        } else if remote.descriptions.sent.lock().contains(&(path.connection(), fingerprint)) {
            self.0.rotate_right(1);
            self.0[0] = fingerprint;
            Form::Whole
        } else {
            Form::InTwoFrames(fingerprint)
        }
    }
}

/// What follows the head of a call or a cast.
pub(super) enum Body<'a> {
    Whole(&'a dyn Encode),
    WithoutTrailer(&'a dyn Encode),
    Described(
        Vec<u8>,
        #[expect(dead_code, reason = "it is held until the send")] ReentrantMutexGuard<'a, ()>,
    ),
}

impl<'a> Body<'a> {
    /// Sends the description, if `form` has one.
    #[inline]
    pub(super) fn prepare(
        remote: &'a Inner,
        path: &ReturnPath,
        form: Form,
        message: &'a dyn Encode,
    ) -> Result<Self, SendError> {
        match form {
            Form::Whole => Ok(Self::Whole(message)),
            Form::WithoutTrailer => Ok(Self::WithoutTrailer(message)),
            Form::InTwoFrames(fingerprint) => {
                Self::describe(&remote.descriptions, path, fingerprint, message)
            }
        }
    }

    #[cold]
    fn describe(
        all: &'a Descriptions,
        path: &ReturnPath,
        fingerprint: u64,
        message: &dyn Encode,
    ) -> Result<Self, SendError> {
        let mut bytes = Vec::new();
        message.encode(&mut bytes).map_err(|error| SendError::Encode(error.0))?;
        let trailer =
            bytes.split_off(Trailer::of(&bytes).map_or(bytes.len(), |it| it.postcard_bytes));
        let signature = Signature::find(fingerprint).map_or(&[][..], Signature::encoded);
        let order = all.pair.lock();
        path.send(SERVICE, Urgency::Batch, |payload| {
            payload.put_u8(DESCRIPTION);
            payload.encode(&(signature, &trailer[..]));
        })?;
        let mut sent = all.sent.lock();
        // Nothing would remove the entry of a connection that has closed.
        sent.extend((!path.is_closed()).then(|| (path.connection(), fingerprint)));
        Ok(Self::Described(bytes, order))
    }

    /// Appends `head` and this body.
    #[inline]
    pub(super) fn write(&self, head: &Message<'_>, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let flags = out.len() + 1;
        head.write(|part| out.extend_from_slice(part));
        match self {
            Self::Whole(message) => message.encode(out),
            Self::WithoutTrailer(message) => write_without_trailer(*message, out),
            Self::Described(bytes, _) => {
                out[flags] |= DESCRIBED;
                out.extend_from_slice(bytes);
                Ok(())
            }
        }
    }
}

fn write_without_trailer(message: &dyn Encode, out: &mut Vec<u8>) -> Result<(), EncodeError> {
    let start = out.len();
    message.encode(out)?;
    match Trailer::of(&out[start..]) {
        Some(trailer) if !trailer.has_postcard() => {
            let why = "the other node runs Purlin 0.1.2 or earlier, which cannot read a value with a skipped or \
                       flattened field: upgrade it, or remove `skip_serializing_if` and `flatten`";
            return Err(EncodeError(why.to_owned()));
        }
        trailer => trailer.into_iter().for_each(|it| out.truncate(start + it.postcard_bytes)),
    }
    Ok(())
}

/// Learns the types in the frame of a description, and returns the trailer of the message that follows.
pub(super) fn read_description(frame: &[u8]) -> Option<Vec<u8>> {
    let (signature, trailer): (&[u8], &[u8]) = postcard::from_bytes(frame.get(1..)?).ok()?;
    Signature::learn(signature);
    Some(trailer.to_vec())
}
