//! The reasons for which a node refuses a connection.

use std::fmt;

/// Why a handshake was refused. The refusing side sends it, and both count and report it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Refusal {
    /// The check that failed.
    pub code: RefusalCode,
    /// Human-readable details: the field, the value found and the value expected.
    pub detail: String,
}

impl Refusal {
    pub(crate) fn new(code: RefusalCode, detail: impl Into<String>) -> Self {
        Self { code, detail: detail.into() }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code.as_str(), self.detail)
    }
}

/// The check that a handshake failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
#[non_exhaustive]
pub enum RefusalCode {
    /// The bytes are not a handshake message.
    Malformed = 1,
    /// No protocol version in common.
    Version = 2,
    /// The other side belongs to another cluster, or to another founding of this cluster.
    Cluster = 3,
    /// The certificate is not valid for the node named in the handshake.
    Certificate = 4,
    /// A later incarnation of that node is known, or this incarnation was permanently removed.
    Superseded = 5,
    /// The channel is not configured on the acceptor.
    Channel = 6,
    /// The node at that address is not the expected node.
    WrongNode = 7,
    /// The two sides dialled each other at once and the other connection is kept. Not a fault.
    Duplicate = 8,
    /// Too many handshakes or peers at once; try again later.
    Busy = 9,
    /// The membership does not admit this node.
    NotAdmitted = 10,
    /// The node is closing.
    Closing = 11,
    /// An unknown code, sent by a newer version.
    Other = 255,
}

impl RefusalCode {
    /// Every code a node of this version can send.
    pub const ALL: [Self; 11] = [
        Self::Malformed,
        Self::Version,
        Self::Cluster,
        Self::Certificate,
        Self::Superseded,
        Self::Channel,
        Self::WrongNode,
        Self::Duplicate,
        Self::Busy,
        Self::NotAdmitted,
        Self::Closing,
    ];

    pub(crate) fn from_wire(byte: u8) -> Self {
        Self::ALL.into_iter().find(|code| *code as u8 == byte).unwrap_or(Self::Other)
    }

    /// A short word for metrics and logs.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Malformed => "malformed",
            Self::Version => "version",
            Self::Cluster => "cluster",
            Self::Certificate => "certificate",
            Self::Superseded => "superseded",
            Self::Channel => "channel",
            Self::WrongNode => "wrong_node",
            Self::Duplicate => "duplicate",
            Self::Busy => "busy",
            Self::NotAdmitted => "not_admitted",
            Self::Closing => "closing",
            Self::Other => "other",
        }
    }
}
