//! Node names as text in records, checked when they are read.

use minicbor::{Decoder, Encoder};
use purlin_core::NodeName;

pub(crate) fn encode<C, W: minicbor::encode::Write>(
    name: &NodeName,
    e: &mut Encoder<W>,
    _: &mut C,
) -> Result<(), minicbor::encode::Error<W::Error>> {
    e.str(name.as_str())?.ok()
}

pub(crate) fn decode<'b, C>(
    d: &mut Decoder<'b>,
    _: &mut C,
) -> Result<NodeName, minicbor::decode::Error> {
    NodeName::recorded(d.str()?)
        .map_err(|error| minicbor::decode::Error::message(error.to_string()))
}
