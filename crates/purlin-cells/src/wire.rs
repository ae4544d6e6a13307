//! The requests to a gateway, in CBOR. Each variant names the type of its reply.

use std::io::{Read as _, Write as _};

use bytes::Bytes;
use flate2::{Compression, read::DeflateDecoder, write::DeflateEncoder};
use minicbor::{Decode, Encode, bytes::ByteVec};
use purlin_consensus::hosted::{decode_whole, encoded};
use purlin_net::Method;

use crate::{
    CellError, Export, Route,
    state::{
        copy::LostRange,
        keys::{Read, Write},
    },
};

/// The replies are an [`Envelope`].
pub(crate) type CborMethod = Method<Bytes, Bytes>;
/// A [`Request`] for data, from a node of the cell.
pub(crate) const USE: CborMethod = Method::internal("purlin-cells.use");
/// Any [`Request`], from a node of the cell.
pub(crate) const MANAGE: CborMethod = Method::internal("purlin-cells.manage");
/// A [`Remote`], from the gateway of another cell. An incompatible protocol must take another name.
pub(crate) const REMOTE: CborMethod = Method::internal("purlin-cells.remote");
/// An [`Invocation`], from a gateway to a node of its cell.
pub(crate) const INVOKE: CborMethod = Method::internal("purlin-cells.invoke");
/// A pattern of topics and the number of its messages that were not imported, from a gateway to a node of its cell.
pub(crate) const MISSED: Method<(String, u64), ()> = Method::internal("purlin-cells.missed");
/// The Unix time in milliseconds since which the caller imports topics, from a gateway to a node of its cell.
pub(crate) const TAKEOVER: Method<u64, ()> = Method::internal("purlin-cells.takeover");
/// Shows that a node runs a gateway.
pub(crate) const PING: Method<(), ()> = Method::internal("purlin-cells.ping");
/// Returns `Gateway::failed_links` of a gateway of the same cell. Releases before 0.1.3 reject it.
pub(crate) const FAILED_LINKS: Method<(), Option<usize>> =
    Method::internal("purlin-cells.failed_links");

/// The most bytes of a page after decompression.
const UNPACKED_BYTES_MAX: usize = 64 << 20;
/// Shorter bodies rarely shrink.
const COMPRESS_ABOVE: usize = 128;

/// `None` from a gateway that is not the active one.
pub(crate) type Envelope = Option<Result<ByteVec, CellError>>;

#[derive(Debug, Clone, Encode, Decode)]
pub(crate) enum Request {
    /// `Batch`
    #[n(0)]
    Read(#[n(0)] Place, #[n(1)] Read),
    /// The new version.
    #[n(1)]
    Write(#[n(0)] Place, #[n(1)] Write),
    /// A method and its request. The method's reply.
    #[n(2)]
    Call(#[n(0)] Route, #[n(1)] String, #[n(2)] ByteVec),
    /// `Status`, as JSON.
    #[n(3)]
    Status,
    /// `Assignment`
    #[n(4)]
    Home(#[n(0)] String),
    /// A cell and the last tenant of the previous page. Tenants with their `Assignment`.
    #[n(5)]
    Homes(#[n(0)] Option<String>, #[n(1)] String),
    /// A question to a cell.
    #[n(6)]
    Inspect(#[n(0)] String, #[n(1)] Inspect),
    /// Nothing.
    #[n(7)]
    Manage(#[n(0)] Manage),
    /// `Inventory`
    #[n(8)]
    Inventory,
}

impl Request {
    pub(crate) fn is_management(&self) -> bool {
        matches!(self, Self::Manage(_) | Self::Inventory | Self::Inspect(_, Inspect::Discard(_)))
    }

    /// Whether the request may be repeated after an unknown outcome.
    pub(crate) fn is_repeatable(&self) -> bool {
        !matches!(self, Self::Write(..) | Self::Call(..) | Self::Manage(_))
    }
}

#[derive(Debug, Clone, Encode, Decode)]
pub(crate) enum Place {
    #[n(0)]
    Global,
    /// A tenant, at its home.
    #[n(1)]
    Home(#[n(0)] String),
    /// A tenant's copy in this cell.
    #[n(2)]
    Copy(#[n(0)] String),
    /// The global keys at any voter, which needs no majority.
    #[n(3)]
    AnyVoter,
}

#[derive(Debug, Clone, Encode, Decode)]
pub(crate) enum Manage {
    #[n(0)]
    Export(#[n(0)] Export),
    #[n(1)]
    Unexport(#[n(0)] String),
    #[n(2)]
    Pause(#[n(0)] Option<String>, #[n(1)] bool),
    /// A tenant, its home and its standbys. `None` keeps either.
    #[n(3)]
    Home(#[n(0)] String, #[n(1)] Option<String>, #[n(2)] Option<Vec<String>>),
    /// A tenant, the target and the current epoch.
    #[n(4)]
    Failover(#[n(0)] String, #[n(1)] String, #[n(2)] u64),
    #[n(5)]
    Remove(#[n(0)] String),
    #[n(6)]
    Forget(#[n(0)] String),
    #[n(7)]
    Voters(#[n(0)] Vec<String>),
}

#[derive(Debug, Clone, Encode, Decode)]
pub(crate) enum Inspect {
    /// The `Progress` of a tenant's copy, and its `LostRange`s.
    #[n(0)]
    Copy(#[n(0)] String),
    /// The records of a loss, after those already read. `Batch`
    #[n(1)]
    Lost(#[n(0)] String, #[n(1)] LostRange, #[n(2)] usize),
    /// Nothing.
    #[n(2)]
    Discard(#[n(0)] String),
    /// The greatest lag behind each other cell, in milliseconds.
    #[n(3)]
    Lags,
}

/// What a backup copies.
#[derive(Debug, Encode, Decode)]
pub(crate) struct Inventory {
    #[n(0)]
    pub(crate) federation: u64,
    #[n(1)]
    pub(crate) exports: Vec<Export>,
    /// The tenants whose home is this cell, each with its standbys.
    #[n(2)]
    pub(crate) tenants: Vec<(String, Vec<String>)>,
    /// The tenants whose standby is this cell, each with the other cells that have it. Release 0.1.2 lacks it.
    #[n(3)]
    pub(crate) copies: Option<Vec<(String, Vec<String>)>>,
    /// The parts that another cell has not finished restoring, each with the explanation.
    #[n(4)]
    pub(crate) closed: Option<Vec<(String, String)>>,
    /// The version of the assignment of each copy, or `None` if it no longer names this cell.
    #[n(5)]
    pub(crate) versions: Option<std::collections::BTreeMap<String, Option<u64>>>,
    /// Why this cluster does not have the data of its cell.
    #[n(6)]
    pub(crate) refusal: Option<String>,
}

#[derive(Debug, Clone, Encode, Decode)]
pub(crate) enum Remote {
    /// `Batch`
    #[n(0)]
    Read(#[n(0)] String, #[n(1)] Read),
    /// The new version.
    #[n(1)]
    Write(#[n(0)] String, #[n(1)] Write),
    /// A method, a tenant and the packed request. The packed reply.
    #[n(2)]
    Call(#[n(0)] String, #[n(1)] Option<String>, #[n(2)] ByteVec),
    #[n(3)]
    Inspect(#[n(0)] Inspect),
    /// `Page`
    #[n(4)]
    Pull(#[n(0)] Pull),
}

#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct Pull {
    #[n(0)]
    pub(crate) export: String,
    /// Both ends of a feed keep state, which they discard after any error.
    #[n(1)]
    pub(crate) session: u64,
    #[n(2)]
    pub(crate) is_first: bool,
    #[n(3)]
    pub(crate) ask: ByteVec,
}

#[derive(Debug, Encode, Decode)]
pub(crate) struct Page {
    #[n(0)]
    pub(crate) packed: ByteVec,
    /// The messages, keys, events or tenants that remain to be sent.
    #[n(1)]
    pub(crate) behind: u64,
}

#[derive(Debug, Encode, Decode)]
pub(crate) struct Invocation {
    #[n(0)]
    pub(crate) method: String,
    #[n(1)]
    pub(crate) cell: String,
    /// The tenant and its epoch.
    #[n(2)]
    pub(crate) tenant: Option<(String, u64)>,
    #[n(3)]
    pub(crate) body: ByteVec,
}

pub(crate) fn encode(value: &impl Encode<()>) -> ByteVec {
    minicbor::to_vec(value).unwrap_or_default().into()
}

pub(crate) fn decode<T: for<'b> Decode<'b, ()>>(bytes: &[u8]) -> Result<T, CellError> {
    decode_whole(bytes).map_err(|error| {
        CellError::Invalid(format!("a gateway runs a release with other messages: {error}"))
    })
}

pub(crate) fn seal(envelope: &Envelope) -> Bytes {
    encoded(envelope).into()
}

/// Fails as unknown, because the request was served.
pub(crate) fn open(reply: &[u8]) -> Envelope {
    decode(reply).unwrap_or_else(|error| Some(Err(CellError::Unknown(error.to_string()))))
}

/// Prefixes `body` with 1 if it is compressed, and else with 0.
pub(crate) fn pack(body: &[u8], compresses: bool) -> ByteVec {
    let deflate = || {
        let mut encoder = DeflateEncoder::new(vec![1], Compression::fast());
        encoder.write_all(body).and_then(|()| encoder.finish()).ok()
    };
    let packed = (compresses && body.len() > COMPRESS_ABOVE).then(deflate).flatten();
    packed.filter(|it| it.len() <= body.len()).unwrap_or_else(|| [&[0], body].concat()).into()
}

pub(crate) fn unpack(packed: &[u8]) -> Result<Vec<u8>, CellError> {
    let mut body = Vec::new();
    match packed.split_first() {
        Some((0, plain)) => body.extend(plain),
        Some((1, deflated)) => {
            let mut decoder = DeflateDecoder::new(deflated).take(UNPACKED_BYTES_MAX as u64 + 1);
            decoder
                .read_to_end(&mut body)
                .map_err(|error| CellError::Invalid(error.to_string()))?;
        }
        _ => return Err(CellError::Invalid("unknown compression".to_owned())),
    }
    CellError::check_size("a page's size", body.len(), UNPACKED_BYTES_MAX).map(|()| body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_is_compressed_only_on_request_and_arrives_unchanged() {
        let body = b"order paid ".repeat(100);
        assert!(pack(&body, true).len() < 100 && pack(&body, false).len() > body.len());
        for (body, compresses) in [(&body[..], true), (&body, false), (b"", true)] {
            assert_eq!(unpack(&pack(body, compresses)).unwrap(), body);
        }
    }
}
