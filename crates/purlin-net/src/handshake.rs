//! The handshake: identifies the peer, checks that it may connect, and negotiates the protocol
//! version. Contains only the codec and the checks, no I/O.
//!
//! TLS proves that the peer has a certificate from the cluster's authority. It does not identify
//! the cluster, incarnation or channel. A node that connects to the wrong address also needs a
//! reason that an operator can act on. So the dialler sends [`Hello`], and the acceptor replies
//! with [`HelloReply::Welcome`] or with a [`Refusal`] that gives the reason. The dialler's
//! [`Confirm`] then resolves simultaneous dials (the rule is in `link.rs`). Both sides report a
//! refusal.
//!
//! ```text
//! | "PRLN" | version min (u16) | version max (u16) | length (u32) | body ...
//! ```
//!
//! The first twelve bytes have the same meaning in every version. Fields appended to a body by a
//! later version are ignored by an earlier one. A node that has a [`History`] appends its identity
//! and that history to its hello and to its reply.

use std::{fmt, net::SocketAddr};

use purlin_core::{ClusterName, Incarnation, NodeId, NodeName};

pub use crate::refusal::{Refusal, RefusalCode};
use crate::{channel::ChannelName, history::History};

#[doc(hidden)]
#[allow(deprecated, reason = "keeps the released path")]
pub use crate::deprecated::Answer;

/// The newest protocol version this build supports.
pub const VERSION: u16 = 1;
/// The oldest protocol version this build supports: that of the previous release, once there is
/// one.
pub const VERSION_MIN: u16 = 1;
/// The size in bytes of the prologue that precedes each body.
pub const PROLOGUE_BYTES: usize = 12;
/// The longest body accepted.
pub const BODY_BYTES_MAX: u32 = 4096;

/// The frame payload size that every node must accept. A window with a lower limit is refused.
pub const FRAME_BYTES_LEAST: u32 = 16 << 10;

const MAGIC: [u8; 4] = *b"PRLN";

/// A bit set of optional features beyond those the version requires. Unknown bits are ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Capabilities(pub u64);

impl Capabilities {
    /// The capabilities of this build.
    pub const OURS: Self =
        Self(Self::FRAGMENTS | Self::SHORT_LEASES | Self::RECOVERIES | Self::SHAPES);
    /// Support for messages larger than a frame.
    pub const FRAGMENTS: u64 = 1;
    /// In a hello with [`Purpose::Contact`], asks for a relay to [`Hello::expects`]. In that of a channel, says that
    /// the connection is relayed.
    pub(crate) const RELAY: u64 = 2;
    /// Support for Raft messages that ask for a short leader lease.
    #[doc(hidden)]
    pub const SHORT_LEASES: u64 = 4;
    /// Support for Raft requests that name the last recovery which their sender knows.
    #[doc(hidden)]
    pub const RECOVERIES: u64 = 8;
    /// Set while members must refuse later incarnations of the sender.
    pub(crate) const KEEPS_NAME: u64 = 16;
    /// Support for messages of processes that end with the fingerprint of their types.
    #[doc(hidden)]
    pub const SHAPES: u64 = 32;

    pub(crate) fn keeps_name(self) -> bool {
        self.0 & Self::KEEPS_NAME != 0
    }

    /// The capabilities that both sides have.
    #[must_use]
    pub fn shared_with(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

/// The receive limits that one side announces for a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Window {
    /// The longest frame payload.
    pub frame_bytes_max: u32,
    /// The longest message.
    pub payload_bytes_max: u32,
    /// Bytes that may be sent before they are consumed.
    pub credit_bytes: u32,
}

/// What a connection is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Purpose {
    /// Only identifies the node that listens at an address.
    Contact,
    /// A channel between two peers.
    Channel {
        /// The channel's name.
        name: ChannelName,
        /// The index among the channel's parallel connections.
        index: u8,
        /// The connection's number, drawn by the dialler.
        connection: u64,
        /// The number of the dialler's last connection with this channel and index; zero for none.
        last: u64,
        /// The dialler's receive limits.
        window: Window,
    },
}

/// The dialler's first message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    /// The oldest and newest version the dialler supports.
    pub versions: (u16, u16),
    /// The dialler's cluster.
    pub cluster: ClusterName,
    /// The dialler's identity.
    pub node: NodeId,
    /// The node that the dialler expects to reach; `None` if it only knows an address.
    pub expects: Option<NodeId>,
    /// The dialler's advertised address.
    pub advertise: SocketAddr,
    /// The dialler's capabilities.
    pub capabilities: Capabilities,
    /// What the connection is for.
    pub purpose: Purpose,
}

/// The acceptor's answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HelloReply {
    /// The acceptor accepts the hello.
    Welcome(Welcome),
    /// The acceptor refuses the hello for the given reason.
    Refused(Refusal),
}

/// The acceptor's reply to an accepted hello.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Welcome {
    /// The negotiated protocol version: the newest that both sides support.
    pub version: u16,
    /// The acceptor's identity.
    pub node: NodeId,
    /// The acceptor's advertised address.
    pub advertise: SocketAddr,
    /// The acceptor's capabilities.
    pub capabilities: Capabilities,
    /// The acceptor's receive limits.
    pub window: Window,
}

/// The dialler's reply to a welcome, which ends the handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Confirm {
    /// The dialler uses this connection.
    Go,
    /// The dialler refuses this connection for the given reason.
    Refused(Refusal),
}

/// Why a handshake message is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HandshakeError {
    /// The message does not start with Purlin's magic bytes.
    #[error("starts with {0:02x?}; a handshake starts with \"PRLN\"")]
    Magic([u8; 4]),
    /// The body exceeds the size limit.
    #[error("handshake of {bytes} bytes exceeds limit {max}")]
    TooLong {
        /// The body length in the prologue.
        bytes: u32,
        /// [`BODY_BYTES_MAX`].
        max: u32,
    },
    /// No version in common.
    #[error("protocol versions {} to {}; this node supports {} to {}", theirs.0, theirs.1, ours.0, ours.1)]
    Version {
        /// The oldest and newest version that the peer supports.
        theirs: (u16, u16),
        /// The oldest and newest version that this node supports.
        ours: (u16, u16),
    },
    /// A field is missing or invalid.
    #[error("field `{field}`: {why}")]
    Field {
        /// The field's name.
        field: &'static str,
        /// What is wrong with the field.
        why: String,
    },
}

impl HandshakeError {
    /// Converts the error into the refusal to send to the peer.
    #[must_use]
    pub fn refusal(&self) -> Refusal {
        let code = match self {
            Self::Version { .. } => RefusalCode::Version,
            Self::Magic(_) | Self::TooLong { .. } | Self::Field { .. } => RefusalCode::Malformed,
        };
        Refusal::new(code, self.to_string())
    }
}

/// The fixed part in front of a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Prologue {
    /// The oldest and newest version that the sender supports.
    pub versions: (u16, u16),
    /// The body length in bytes.
    pub body_bytes: u32,
}

impl Prologue {
    /// Reads the first [`PROLOGUE_BYTES`] of `buffer`; `None` when there are fewer.
    ///
    /// # Errors
    /// [`HandshakeError::Magic`] as soon as one byte differs, [`HandshakeError::TooLong`] before
    /// anything is allocated.
    pub fn decode(buffer: &[u8]) -> Result<Option<Self>, HandshakeError> {
        let seen = buffer.len().min(4);
        if buffer[..seen] != MAGIC[..seen] {
            let mut found = [0; 4];
            found[..seen].copy_from_slice(&buffer[..seen]);
            return Err(HandshakeError::Magic(found));
        }
        let Some(head) = buffer.first_chunk::<PROLOGUE_BYTES>() else {
            return Ok(None);
        };
        let [_, _, _, _, a, b, c, d, e, f, g, h] = *head;
        let body_bytes = u32::from_le_bytes([e, f, g, h]);
        if body_bytes > BODY_BYTES_MAX {
            return Err(HandshakeError::TooLong { bytes: body_bytes, max: BODY_BYTES_MAX });
        }
        let versions = (u16::from_le_bytes([a, b]), u16::from_le_bytes([c, d]));
        Ok(Some(Self { versions, body_bytes }))
    }

    /// The newest version that both sides support.
    ///
    /// # Errors
    /// [`HandshakeError::Version`] when there is none.
    pub fn agree(&self, ours: (u16, u16)) -> Result<u16, HandshakeError> {
        let (min, max) = self.versions;
        let common = max.min(ours.1);
        if min > max || common < min || common < ours.0 {
            return Err(HandshakeError::Version { theirs: self.versions, ours });
        }
        Ok(common)
    }
}

fn message(versions: (u16, u16), body: impl FnOnce(&mut Writer)) -> Vec<u8> {
    let mut writer = Writer(vec![0; PROLOGUE_BYTES]);
    body(&mut writer);
    let mut bytes = writer.0;
    let body_bytes = u32::try_from(bytes.len() - PROLOGUE_BYTES).expect("bodies are small");
    assert!(body_bytes <= BODY_BYTES_MAX, "a body of {body_bytes} bytes exceeds our own limit");
    bytes[..4].copy_from_slice(&MAGIC);
    bytes[4..6].copy_from_slice(&versions.0.to_le_bytes());
    bytes[6..8].copy_from_slice(&versions.1.to_le_bytes());
    bytes[8..12].copy_from_slice(&body_bytes.to_le_bytes());
    bytes
}

/// The field that follows a hello or a reply if the sender has a history. It repeats the sender's
/// identity, because a refusal does not include it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Origin {
    pub(crate) node: NodeId,
    pub(crate) history: History,
}

impl Hello {
    /// Encodes the message in its wire format.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.encode_from(None)
    }

    pub(crate) fn encode_from(&self, origin: Option<&Origin>) -> Vec<u8> {
        message(self.versions, |w| {
            w.text(self.cluster.as_str());
            w.node(&self.node);
            match &self.expects {
                None => w.u8(0),
                Some(node) => {
                    w.u8(1);
                    w.node(node);
                }
            }
            w.text(&self.advertise.to_string());
            w.u64(self.capabilities.0);
            match &self.purpose {
                Purpose::Contact => w.u8(0),
                Purpose::Channel { name, index, connection, last, window } => {
                    w.u8(1);
                    w.text(name.as_str());
                    w.u8(*index);
                    w.u64(*connection);
                    w.u64(*last);
                    w.window(*window);
                }
            }
            w.origin(origin);
        })
    }

    /// Reads a body that followed `prologue`.
    ///
    /// # Errors
    /// [`HandshakeError::Field`] naming the field.
    pub fn decode(prologue: Prologue, body: &[u8]) -> Result<Self, HandshakeError> {
        Self::read(prologue, &mut Reader(body))
    }

    pub(crate) fn decode_with_origin(
        prologue: Prologue,
        body: &[u8],
    ) -> Result<(Self, Option<Origin>), HandshakeError> {
        let mut r = Reader(body);
        Ok((Self::read(prologue, &mut r)?, r.origin()?))
    }

    fn read(prologue: Prologue, r: &mut Reader<'_>) -> Result<Self, HandshakeError> {
        Ok(Self {
            versions: prologue.versions,
            cluster: r.parse("cluster")?,
            node: r.node("node")?,
            expects: match r.u8("expects")? {
                0 => None,
                _ => Some(r.node("expects")?),
            },
            advertise: r.parse("advertise")?,
            capabilities: Capabilities(r.u64("capabilities")?),
            purpose: match r.u8("purpose")? {
                0 => Purpose::Contact,
                1 => Purpose::Channel {
                    name: {
                        let text = r.text("channel")?;
                        ChannelName::parse(text).map_err(|error| field("channel", &error))?
                    },
                    index: r.u8("index")?,
                    connection: r.u64("connection")?,
                    last: r.u64("last")?,
                    window: r.window()?,
                },
                other => return Err(field("purpose", &format!("{other} is neither 0 nor 1"))),
            },
        })
    }
}

impl HelloReply {
    /// Encodes the message in its wire format. `versions` are those of the sender.
    #[must_use]
    pub fn encode(&self, versions: (u16, u16)) -> Vec<u8> {
        self.encode_from(versions, None)
    }

    pub(crate) fn encode_from(&self, versions: (u16, u16), origin: Option<&Origin>) -> Vec<u8> {
        message(versions, |w| {
            match self {
                Self::Welcome(welcome) => {
                    w.u8(0);
                    w.u16(welcome.version);
                    w.node(&welcome.node);
                    w.text(&welcome.advertise.to_string());
                    w.u64(welcome.capabilities.0);
                    w.window(welcome.window);
                }
                Self::Refused(refusal) => w.refusal(refusal),
            }
            w.origin(origin);
        })
    }

    /// Reads a body.
    ///
    /// # Errors
    /// [`HandshakeError::Field`] naming the field.
    pub fn decode(body: &[u8]) -> Result<Self, HandshakeError> {
        Self::read(&mut Reader(body))
    }

    pub(crate) fn decode_with_origin(
        body: &[u8],
    ) -> Result<(Self, Option<Origin>), HandshakeError> {
        let mut r = Reader(body);
        Ok((Self::read(&mut r)?, r.origin()?))
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, HandshakeError> {
        Ok(match r.u8("answer")? {
            0 => Self::Welcome(Welcome {
                version: r.u16("version")?,
                node: r.node("node")?,
                advertise: r.parse("advertise")?,
                capabilities: Capabilities(r.u64("capabilities")?),
                window: r.window()?,
            }),
            code => Self::Refused(r.refusal(code)?),
        })
    }
}

impl Confirm {
    /// Encodes the message in its wire format. `versions` are those of the sender.
    #[must_use]
    pub fn encode(&self, versions: (u16, u16)) -> Vec<u8> {
        message(versions, |w| match self {
            Self::Go => w.u8(0),
            Self::Refused(refusal) => w.refusal(refusal),
        })
    }

    /// Reads a body.
    ///
    /// # Errors
    /// [`HandshakeError::Field`] naming the field.
    pub fn decode(body: &[u8]) -> Result<Self, HandshakeError> {
        let mut r = Reader(body);
        Ok(match r.u8("confirm")? {
            0 => Self::Go,
            code => Self::Refused(r.refusal(code)?),
        })
    }
}

/// The local state against which an incoming hello is checked.
#[derive(Debug, Clone)]
pub struct Acceptor<'a> {
    /// The oldest and newest version that the acceptor supports.
    pub versions: (u16, u16),
    /// The acceptor's cluster.
    pub cluster: &'a ClusterName,
    /// The acceptor's identity.
    pub node: &'a NodeId,
    /// The latest known incarnation of the dialling node.
    pub latest: Option<Incarnation>,
    /// Whether the dialler's certificate is for the name it claims.
    pub certificate_fits: bool,
}

impl Acceptor<'_> {
    /// Checks a hello and returns the negotiated protocol version.
    ///
    /// # Errors
    /// The refusal to send back.
    pub fn check(&self, hello: &Hello) -> Result<u16, Refusal> {
        let prologue = Prologue { versions: hello.versions, body_bytes: 0 };
        let version = prologue.agree(self.versions).map_err(|error| error.refusal())?;
        let refuse = |code, detail| Err(Refusal::new(code, detail));
        if hello.cluster != *self.cluster {
            let detail = format!(
                "cluster is `{}` there and `{}` here",
                hello.cluster.as_str(),
                self.cluster.as_str()
            );
            return refuse(RefusalCode::Cluster, detail);
        }
        if !self.certificate_fits {
            let detail = format!("certificate is not for node `{}`", hello.node.name);
            return refuse(RefusalCode::Certificate, detail);
        }
        if hello.node.name == self.node.name {
            let detail = format!("node name `{}` is taken by {}", hello.node.name, self.node);
            return refuse(RefusalCode::WrongNode, detail);
        }
        if let Some(latest) = self.latest
            && hello.node.incarnation < latest
        {
            let detail = format!("{} is superseded by incarnation {latest}", hello.node);
            return refuse(RefusalCode::Superseded, detail);
        }
        match &hello.expects {
            Some(expected) if expected != self.node => {
                let detail = format!("expected {expected}, this is {}", self.node);
                refuse(RefusalCode::WrongNode, detail)
            }
            Some(_) | None => Ok(version),
        }
    }
}

fn field(field: &'static str, why: &dyn fmt::Display) -> HandshakeError {
    HandshakeError::Field { field, why: why.to_string() }
}

struct Writer(Vec<u8>);

impl Writer {
    fn u8(&mut self, value: u8) {
        self.0.push(value);
    }
    fn u16(&mut self, value: u16) {
        self.0.extend_from_slice(&value.to_le_bytes());
    }
    fn u32(&mut self, value: u32) {
        self.0.extend_from_slice(&value.to_le_bytes());
    }
    fn u64(&mut self, value: u64) {
        self.0.extend_from_slice(&value.to_le_bytes());
    }
    fn text(&mut self, text: &str) {
        self.u16(u16::try_from(text.len()).expect("handshake texts are bounded"));
        self.0.extend_from_slice(text.as_bytes());
    }
    fn node(&mut self, node: &NodeId) {
        self.text(node.name.as_str());
        self.u64(node.incarnation.0);
    }
    fn window(&mut self, window: Window) {
        self.u32(window.frame_bytes_max);
        self.u32(window.payload_bytes_max);
        self.u32(window.credit_bytes);
    }
    /// Writes nothing for `None`, and the last flag, with its time, only if it is set. A field that is
    /// added after this one must write a 0 for `None` and for the unset flag.
    fn origin(&mut self, origin: Option<&Origin>) {
        let Some(Origin { node, history }) = origin else { return };
        self.u8(u8::try_from(history.numbers().count()).expect("a history has at most 16 numbers"));
        history.numbers().for_each(|number| self.u64(number));
        self.node(node);
        self.u8(u8::from(history.is_restored()));
        if let Some(established_at) = history.established() {
            self.u8(1);
            self.u64(established_at);
        }
    }
    fn refusal(&mut self, refusal: &Refusal) {
        self.u8(refusal.code as u8);
        // Truncate the detail, because it may quote text that the peer sent.
        let short: String = refusal.detail.chars().take(512).collect();
        self.text(&short);
    }
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn array<const N: usize>(&mut self, name: &'static str) -> Result<[u8; N], HandshakeError> {
        let short = || field(name, &format!("needs {N} bytes, {} left", self.0.len()));
        let (head, rest) = self.0.split_first_chunk::<N>().ok_or_else(short)?;
        self.0 = rest;
        Ok(*head)
    }
    fn u8(&mut self, name: &'static str) -> Result<u8, HandshakeError> {
        self.array::<1>(name).map(|[byte]| byte)
    }
    fn u16(&mut self, name: &'static str) -> Result<u16, HandshakeError> {
        self.array(name).map(u16::from_le_bytes)
    }
    fn u32(&mut self, name: &'static str) -> Result<u32, HandshakeError> {
        self.array(name).map(u32::from_le_bytes)
    }
    fn u64(&mut self, name: &'static str) -> Result<u64, HandshakeError> {
        self.array(name).map(u64::from_le_bytes)
    }
    fn text(&mut self, name: &'static str) -> Result<&'a str, HandshakeError> {
        let length = usize::from(self.u16(name)?);
        let (head, rest) = self
            .0
            .split_at_checked(length)
            .ok_or_else(|| field(name, &format!("needs {length} bytes, {} left", self.0.len())))?;
        self.0 = rest;
        std::str::from_utf8(head).map_err(|error| field(name, &error))
    }
    fn parse<T>(&mut self, name: &'static str) -> Result<T, HandshakeError>
    where
        T: std::str::FromStr<Err: fmt::Display>,
    {
        self.text(name)?.parse().map_err(|error| field(name, &error))
    }
    fn node(&mut self, name: &'static str) -> Result<NodeId, HandshakeError> {
        let node: NodeName = self.parse(name)?;
        Ok(NodeId::new(node, Incarnation(self.u64(name)?)))
    }
    fn window(&mut self) -> Result<Window, HandshakeError> {
        let window = Window {
            frame_bytes_max: self.u32("frame_bytes_max")?,
            payload_bytes_max: self.u32("payload_bytes_max")?,
            credit_bytes: self.u32("credit_bytes")?,
        };
        if window.frame_bytes_max < FRAME_BYTES_LEAST || window.credit_bytes == 0 {
            return Err(field(
                "window",
                &format!("{window:?} is below the minimum frame size or has no credit"),
            ));
        }
        Ok(window)
    }
    fn origin(&mut self) -> Result<Option<Origin>, HandshakeError> {
        let count = if self.0.is_empty() { 0 } else { self.u8("history")? };
        let numbers: Vec<u64> =
            (0..count).map(|_| self.u64("history")).collect::<Result<_, _>>()?;
        let Some(history) = History::new(numbers) else { return Ok(None) };
        let node = self.node("history")?;
        let is_restored = !self.0.is_empty() && self.u8("history")? == 1;
        let is_established = !self.0.is_empty() && self.u8("history")? == 1;
        let established_at =
            if is_established && !self.0.is_empty() { self.u64("history")? } else { 0 };
        Ok(Some(Origin {
            node,
            history: history
                .restored(is_restored)
                .with_established(is_established.then_some(established_at)),
        }))
    }
    fn refusal(&mut self, code: u8) -> Result<Refusal, HandshakeError> {
        Ok(Refusal::new(RefusalCode::from_wire(code), self.text("detail")?))
    }
}

#[cfg(test)]
mod tests;
