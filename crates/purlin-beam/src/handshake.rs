//! The handshake of Erlang distribution, version 6, as a pure state machine.
//!
//! Each side proves that it knows the cookie by hashing it with the other's challenge.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use bytes::{Buf as _, BufMut as _};
use md5::{Digest as _, Md5};

const PUBLISHED: u64 = 1;
/// The term formats that OTP 25 made mandatory, and the handshake of OTP 23.
const FORMATS: u64 = 0x0107_0F94;
/// Stands for all of [`FORMATS`].
const FORMATS_DIGEST: u64 = 1 << 26;
const MONITORS: u64 = 0x28;
const SMALL_ATOMS: u64 = 0x4000;
const UNLINK_ID: u64 = 1 << 25;
const SPAWN: u64 = 1 << 32;
/// The peer sends only its host, and asks for a name.
const NAME_ME: u64 = 1 << 33;
const WIDE_PIDS: u64 = 1 << 34;
const ALIAS: u64 = 1 << 35;
const REQUIRED: u64 = FORMATS | MONITORS | UNLINK_ID | SPAWN | WIDE_PIDS | ALIAS;

/// What a node states about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) name: Arc<str>,
    /// Differs between two starts of a node.
    pub(crate) creation: u32,
    pub(crate) is_visible: bool,
}

/// This node's other connection to the same peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Existing {
    None,
    Dialling,
    Connected,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error("the cookies differ")]
    Cookie,
    #[error("it runs a release before OTP 25")]
    Release,
    #[error("it does not allow this node's name")]
    NotAllowed,
    #[error("both nodes dialled at the same time")]
    Simultaneous,
    #[error("its name is {0:?}: write the name exactly as `node()` prints it there")]
    Name(Arc<str>),
    #[error("it has this node's own name")]
    SameName,
    #[error("it does not use Erlang distribution, or only one side uses TLS")]
    Protocol,
}

#[derive(Debug)]
enum Awaiting {
    Status { wanted: Arc<str> },
    Challenge { wanted: Arc<str> },
    Acknowledgement(Identity),
    Name,
    Reply(Identity),
    Nothing,
}

pub(crate) struct Handshake<'a> {
    me: &'a Identity,
    cookie: &'a [u8],
    challenge: u32,
    awaiting: Awaiting,
}

impl<'a> Handshake<'a> {
    pub(crate) fn accept(me: &'a Identity, cookie: &'a [u8], challenge: u32) -> Self {
        Self { me, cookie, challenge, awaiting: Awaiting::Name }
    }

    /// Makes this side the one that dials `wanted`.
    pub(crate) fn dial(&mut self, wanted: Arc<str>, out: &mut Vec<Vec<u8>>) {
        self.awaiting = Awaiting::Status { wanted };
        out.push(self.introduction(None, 0));
    }

    /// Applies one packet. Returns the peer when it has proved itself. Send `out` also after an error.
    pub(crate) fn step(
        &mut self,
        packet: &[u8],
        existing: impl Fn(&str) -> Existing,
        out: &mut Vec<Vec<u8>>,
    ) -> Result<Option<Identity>, HandshakeError> {
        let (tag, body) = packet.split_first().ok_or(HandshakeError::Protocol)?;
        self.awaiting = match (std::mem::replace(&mut self.awaiting, Awaiting::Nothing), tag) {
            (Awaiting::Status { wanted }, b's') => {
                status(body, existing(&wanted), out)?;
                Awaiting::Challenge { wanted }
            }
            (Awaiting::Challenge { wanted }, b'N') => {
                let (peer, challenge) = parse_introduction(body, None)?;
                if peer.name != wanted {
                    return Err(HandshakeError::Name(peer.name));
                }
                out.push(
                    [b"r", &self.challenge.to_be_bytes()[..], &self.digest(challenge)].concat(),
                );
                Awaiting::Acknowledgement(peer)
            }
            (Awaiting::Acknowledgement(peer), b'a') => {
                return self.verify(body).map(|()| Some(peer));
            }
            (Awaiting::Name, b'N') => Awaiting::Reply(self.admit(body, existing, out)?),
            (Awaiting::Reply(peer), b'r') => {
                let (challenge, digest) =
                    body.split_first_chunk().ok_or(HandshakeError::Protocol)?;
                self.verify(digest)?;
                out.push([b"a", &self.digest(u32::from_be_bytes(*challenge))[..]].concat());
                return Ok(Some(peer));
            }
            (Awaiting::Name | Awaiting::Challenge { .. }, b'n') => {
                return Err(HandshakeError::Release);
            }
            _ => return Err(HandshakeError::Protocol),
        };
        Ok(None)
    }

    /// Explains why the peer has closed the connection. A BEAM node states no reason.
    pub(crate) fn closed(&self) -> HandshakeError {
        match self.awaiting {
            Awaiting::Acknowledgement(_) => HandshakeError::Cookie,
            _ => HandshakeError::Protocol,
        }
    }

    fn admit(
        &self,
        body: &[u8],
        existing: impl Fn(&str) -> Existing,
        out: &mut Vec<Vec<u8>>,
    ) -> Result<Identity, HandshakeError> {
        let peer = parse_introduction(body, Some(self.challenge)).and_then(|(peer, _)| {
            if peer.name == self.me.name { Err(HandshakeError::SameName) } else { Ok(peer) }
        });
        let peer = peer.inspect_err(|_| out.push(b"snot_allowed".to_vec()))?;
        // The dial of the node with the greater name wins. An established connection is replaced only
        // after the new one has proved the cookie.
        if existing(&peer.name) == Existing::Dialling && self.me.name > peer.name {
            out.push(b"snok".to_vec());
            return Err(HandshakeError::Simultaneous);
        }
        let mut status = b"sok".to_vec();
        let asked = body.first_chunk().map_or(0, |flags| u64::from_be_bytes(*flags) & NAME_ME);
        if asked != 0 {
            status = b"snamed:".to_vec();
            status.put_uint(peer.name.len() as u64, 2);
            status.extend(peer.name.bytes().chain(peer.creation.to_be_bytes()));
        }
        out.extend([status, self.introduction(Some(self.challenge), asked)]);
        Ok(peer)
    }

    fn introduction(&self, challenge: Option<u32>, flags: u64) -> Vec<u8> {
        let mut packet = vec![b'N'];
        packet.put_u64(
            flags | REQUIRED | FORMATS_DIGEST | SMALL_ATOMS | u64::from(self.me.is_visible),
        );
        challenge.into_iter().chain([self.me.creation]).for_each(|word| packet.put_u32(word));
        packet.put_uint(self.me.name.len() as u64, 2);
        packet.extend_from_slice(self.me.name.as_bytes());
        packet
    }

    fn digest(&self, challenge: u32) -> [u8; 16] {
        Md5::new().chain_update(self.cookie).chain_update(challenge.to_string()).finalize().into()
    }

    // A challenge is used once, so the time of the comparison reveals nothing.
    fn verify(&self, digest: &[u8]) -> Result<(), HandshakeError> {
        if digest == self.digest(self.challenge) { Ok(()) } else { Err(HandshakeError::Cookie) }
    }
}

fn status(word: &[u8], existing: Existing, out: &mut Vec<Vec<u8>>) -> Result<(), HandshakeError> {
    match word {
        b"ok" | b"ok_simultaneous" => {}
        // The peer asks whether it may drop its connection to a node with our name.
        b"alive" if existing == Existing::Connected => {
            out.push(b"sfalse".to_vec());
            return Err(HandshakeError::Simultaneous);
        }
        b"alive" => out.push(b"strue".to_vec()),
        b"nok" => return Err(HandshakeError::Simultaneous),
        b"not_allowed" => return Err(HandshakeError::NotAllowed),
        _ => return Err(HandshakeError::Protocol),
    }
    Ok(())
}

/// On the side that accepts, `guest` is the number from which a name is made if the peer asks for one.
fn parse_introduction(body: &[u8], guest: Option<u32>) -> Result<(Identity, u32), HandshakeError> {
    let parse = |mut body: &[u8]| {
        let flags = body.try_get_u64().ok()?;
        let challenge = if guest.is_none() { body.try_get_u32().ok()? } else { 0 };
        let (creation, length) = (body.try_get_u32().ok()?, body.try_get_u16().ok()?);
        let name = str::from_utf8(body.get(..length.into())?).ok()?;
        let (name, creation) = match guest.filter(|_| flags & NAME_ME != 0) {
            Some(number) => (format!("guest-{number:x}@{name}"), number.max(4)),
            None => (name.to_owned(), creation),
        };
        crate::name::check(&name).ok()?;
        Some((
            flags,
            challenge,
            Identity { name: name.into(), creation, is_visible: flags & PUBLISHED != 0 },
        ))
    };
    let (flags, challenge, peer) = parse(body).ok_or(HandshakeError::Protocol)?;
    let implied = if flags & FORMATS_DIGEST == 0 { 0 } else { FORMATS };
    if (flags | implied) & REQUIRED == REQUIRED {
        Ok((peer, challenge))
    } else {
        Err(HandshakeError::Release)
    }
}
