//! The encoding of the fields that an event's author chooses. This is format 1.
//!
//! A body is a bit mask of the fields that are not empty, the schema version and the length of each
//! such field, all as varints. The bytes of the fields follow. Reading a field copies nothing.

use crate::{
    EventError,
    limits::{EVENT_BYTES_MAX, TAGS_MAX, check_size, check_text},
};

/// The fields in their stored order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Field {
    Kind,
    Stream,
    /// Each tag ends with a line feed.
    Tags,
    Data,
    Id,
    Causation,
    Correlation,
    Trace,
    Metadata,
    Subject,
}

pub(crate) const FIELDS: usize = Field::Subject as usize + 1;

/// An encoded body with the offsets of its fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Body<B> {
    pub(crate) bytes: B,
    pub(crate) schema: u32,
    offsets: [u32; FIELDS + 1],
}

pub(crate) fn put_varint(into: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        into.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    into.push(number.to_le_bytes()[0]);
}

pub(crate) fn take_varint(from: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let byte = *from.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

/// Encodes `fields`, which are in the order of [`Field`].
pub(crate) fn encode(schema: u32, fields: &[&[u8]; FIELDS]) -> Vec<u8> {
    let mut bytes = Vec::new();
    put(&mut bytes, schema, fields);
    bytes
}

/// As [`encode`], at the end of `bytes`.
pub(crate) fn put(bytes: &mut Vec<u8>, schema: u32, fields: &[&[u8]; FIELDS]) {
    bytes.reserve(24 + fields.iter().map(|it| it.len()).sum::<usize>());
    let mask = fields.iter().rev().fold(0, |mask, it| mask << 1 | u64::from(!it.is_empty()));
    put_varint(bytes, mask);
    put_varint(bytes, schema.into());
    let present = fields.iter().filter(|field| !field.is_empty());
    present.clone().for_each(|field| put_varint(bytes, field.len() as u64));
    present.for_each(|field| bytes.extend_from_slice(field));
}

impl<B: AsRef<[u8]>> Body<B> {
    pub(crate) fn parse(bytes: B) -> Option<Self> {
        let mut rest = bytes.as_ref();
        let mask = take_varint(&mut rest).filter(|mask| mask >> FIELDS == 0)?;
        let schema = take_varint(&mut rest)?.try_into().ok()?;
        let mut offsets = [0_u32; FIELDS + 1];
        for at in 0..FIELDS {
            let length = if mask >> at & 1 == 1 { take_varint(&mut rest)? } else { 0 };
            offsets[at + 1] = offsets[at].checked_add(length.try_into().ok()?)?;
        }
        let start = u32::try_from(bytes.as_ref().len()).ok()?.checked_sub(offsets[FIELDS])?;
        let is_whole = offsets[FIELDS] as usize == rest.len();
        is_whole.then(|| Self { bytes, schema, offsets: offsets.map(|offset| start + offset) })
    }

    pub(crate) fn field(&self, field: Field) -> &[u8] {
        self.field_at(field as usize)
    }

    fn field_at(&self, at: usize) -> &[u8] {
        &self.bytes.as_ref()[self.offsets[at] as usize..self.offsets[at + 1] as usize]
    }

    /// Returns a field as text, or `None` if it is empty.
    pub(crate) fn text(&self, field: Field) -> Option<&str> {
        Some(self.field(field)).filter(|it| !it.is_empty()).and_then(|it| str::from_utf8(it).ok())
    }

    pub(crate) fn tags(&self) -> impl Iterator<Item = &str> {
        self.text(Field::Tags).unwrap_or_default().split_terminator('\n')
    }

    /// Encodes the body with another value in `field`.
    pub(crate) fn with(&self, field: Field, value: &[u8]) -> Vec<u8> {
        let mut fields = std::array::from_fn(|at| self.field_at(at));
        fields[field as usize] = value;
        encode(self.schema, &fields)
    }

    /// Whether `other` repeats this event. A retry may have another trace or other metadata.
    pub(crate) fn is_repeated_by(&self, other: &Body<impl AsRef<[u8]>>) -> bool {
        let compared = [Field::Kind, Field::Stream, Field::Tags, Field::Data];
        compared.into_iter().all(|field| self.field(field) == other.field(field))
    }

    pub(crate) fn check(&self) -> Result<(), EventError> {
        check_size("the size of an event", self.bytes.as_ref().len(), EVENT_BYTES_MAX)?;
        check_text("the type", self.text(Field::Kind).unwrap_or_default())?;
        for (what, field) in [
            ("the stream", Field::Stream),
            ("the id", Field::Id),
            ("the causation", Field::Causation),
            ("the correlation", Field::Correlation),
            ("the trace", Field::Trace),
            ("the subject", Field::Subject),
        ] {
            self.text(field).map_or(Ok(()), |text| check_text(what, text))?;
        }
        let tags = self.tags().try_fold(0, |n, tag| check_text("a tag", tag).map(|()| n + 1))?;
        if tags == 0 && !self.field(Field::Tags).is_empty() {
            return Err(EventError::Invalid("a tag is not UTF-8".to_owned()));
        }
        check_size("the number of an event's tags", tags, TAGS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_read_and_written_unchanged() {
        let mut fields: [&[u8]; FIELDS] = [b""; FIELDS];
        (fields[0], fields[2], fields[3], fields[9]) = (b"Paid", b"a\nb\n", b"{}", b"s");
        let stored = b"\x8d\x04\x02\x04\x04\x02\x01Paida\nb\n{}s";
        assert_eq!(encode(2, &fields), stored);
        let body = Body::parse(stored).unwrap();
        assert_eq!((body.schema, body.tags().collect::<Vec<_>>()), (2, vec!["a", "b"]));
        assert_eq!((body.text(Field::Subject), body.text(Field::Stream)), (Some("s"), None));
        for length in 0..stored.len() {
            assert_eq!(Body::parse(&stored[..length]), None, "{length} bytes");
        }
    }
}
