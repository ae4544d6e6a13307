//! Finds the commands of which this release would lose a part, because another release has encoded them.
//!
//! A leader appends no such command, and marks the others. A member that would lose a part of a marked command stops, or
//! its state would differ from the leader's. Release 0.1.2 has marked none, so its logs are applied as they were.

use std::collections::BTreeMap;

use minicbor::{
    Decoder,
    data::{Int, Type},
};

use super::{decode_whole, encoded};
use crate::machine::Stored;

/// The start of an encoded `Request::Command`, which is an array of three fields. The mark is a fourth, which
/// decoders skip.
const UNMARKED: [u8; 3] = [0x82, 0, 0x83];
const MARKED: [u8; 3] = [0x82, 0, 0x84];
const TRUE: u8 = 0xF5;

/// Returns `request` with the mark, if it is a command.
pub(crate) fn marked(request: &[u8]) -> Option<Vec<u8>> {
    Some([&MARKED, request.strip_prefix(&UNMARKED)?, &[TRUE]].concat())
}

pub(super) fn is_marked(request: &[u8]) -> bool {
    request.starts_with(&MARKED)
}

/// Decodes `body`, and fails if encoding the result does not give all its values again.
pub(super) fn decode<C: Stored>(body: &[u8]) -> Result<C, String> {
    let command = decode_whole(body)?;
    let again = encoded(&command);
    // The order can differ, as that of a `HashMap` does, and a default can add a value.
    let is_whole = again == body || {
        let kept = values(&again)?;
        values(body)?.iter().all(|(value, count)| kept.get(value) >= Some(count))
    };
    match is_whole {
        true => Ok(command),
        false => Err(format!(
            "it has a field or variant that this release's `{}` lacks",
            std::any::type_name::<C>()
        )),
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Value<'a> {
    Bool(bool),
    Integer(Int),
    Float(u64),
    Bytes(&'a [u8]),
}

/// Counts each value in `cbor` that is neither null nor a container.
fn values(cbor: &[u8]) -> Result<BTreeMap<Value<'_>, usize>, String> {
    let (mut decoder, mut counts) = (Decoder::new(cbor), BTreeMap::new());
    while decoder.position() < cbor.len() {
        let value = next(&mut decoder).map_err(|error| error.to_string())?;
        value.into_iter().for_each(|it| *counts.entry(it).or_default() += 1);
    }
    Ok(counts)
}

fn next<'a>(decoder: &mut Decoder<'a>) -> Result<Option<Value<'a>>, minicbor::decode::Error> {
    let start = decoder.position();
    Ok(Some(match decoder.datatype()? {
        Type::Bool => Value::Bool(decoder.bool()?),
        Type::U8
        | Type::U16
        | Type::U32
        | Type::U64
        | Type::I8
        | Type::I16
        | Type::I32
        | Type::I64
        | Type::Int => Value::Integer(decoder.int()?),
        Type::F32 | Type::F64 => Value::Float(decoder.f64()?.to_bits()),
        Type::Array | Type::ArrayIndef => return decoder.array().map(|_| None),
        Type::Map | Type::MapIndef => return decoder.map().map(|_| None),
        Type::Tag => return decoder.tag().map(|_| None),
        Type::Null | Type::Break => {
            decoder.set_position(start + 1);
            return Ok(None);
        }
        _ => {
            decoder.skip()?;
            Value::Bytes(&decoder.input()[start..decoder.position()])
        }
    }))
}

#[cfg(test)]
mod tests {
    use minicbor::{Decode, Encode};

    use super::*;
    use crate::hosted::Request;

    #[derive(Debug, Encode, Decode)]
    struct Old(#[n(0)] u32, #[n(1)] Option<OldKind>, #[n(2)] std::collections::BTreeSet<String>);

    #[derive(Debug, Encode, Decode)]
    enum OldKind {
        #[n(0)]
        Plain,
    }

    #[derive(Debug, Encode, Decode)]
    struct New(
        #[n(0)] u64,
        #[n(1)] Option<NewKind>,
        #[n(2)] Vec<String>,
        #[n(3)] Option<bool>,
        #[cbor(n(4), default)] Option<u8>,
    );

    #[derive(Debug, Encode, Decode)]
    enum NewKind {
        #[n(0)]
        Plain,
        #[n(1)]
        Urgent,
    }

    #[test]
    fn a_command_is_refused_only_if_a_value_would_be_lost() {
        let is_whole = |kind, is_dry_run| {
            let names = vec!["b".to_owned(), "a".to_owned()];
            decode::<Old>(&encoded(&New(1, Some(kind), names, is_dry_run, None))).is_ok()
        };
        assert!(is_whole(NewKind::Plain, None));
        assert!(!is_whole(NewKind::Plain, Some(false)) && !is_whole(NewKind::Urgent, None));
        decode::<New>(&encoded(&Old(1, None, [].into()))).unwrap();
    }

    #[test]
    fn a_marked_command_is_the_same_request() {
        let request = Request::Command { slot: None, since: 1, body: vec![7] };
        let bytes = marked(&request.encode()).unwrap();
        assert!(is_marked(&bytes) && !is_marked(&request.encode()));
        assert_eq!((Request::decode(&bytes), marked(&Request::Tick.encode())), (Ok(request), None));
    }
}
