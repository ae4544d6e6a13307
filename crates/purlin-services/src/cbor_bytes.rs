//! minicbor encoding for `Bytes`.

use bytes::Bytes;
use minicbor::{Decoder, Encoder};

pub fn encode<C, W: minicbor::encode::Write>(
    bytes: &Bytes,
    e: &mut Encoder<W>,
    _: &mut C,
) -> Result<(), minicbor::encode::Error<W::Error>> {
    e.bytes(bytes)?.ok()
}

pub fn decode<'b, C>(d: &mut Decoder<'b>, _: &mut C) -> Result<Bytes, minicbor::decode::Error> {
    Ok(Bytes::copy_from_slice(d.bytes()?))
}
