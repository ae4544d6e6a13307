//! The deserializer of one run of the probe.

use std::{
    any::type_name,
    cell::Cell,
    fmt,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    mem::discriminant,
};

use serde::de::{
    self, DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor,
    value::BorrowedStrDeserializer,
};

use super::{Found, Step};
use crate::shape::tree::Node;

/// Texts and bytes that a type may accept. The second pair fits times and UUIDs.
pub(super) const SAMPLES: [(&str, &[u8]); 2] = [("a", b""), ("1970-01-01T00:00:00Z", &[0; 16])];
/// The first variant of an enum may contain that enum.
const SAMPLE_DEPTH_MAX: u8 = 12;

/// Ends a run, with the field that a struct lacks.
#[derive(Debug)]
pub(super) struct Stop(Option<&'static str>);

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the probe has ended")
    }
}

impl std::error::Error for Stop {}

impl de::Error for Stop {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self(None)
    }

    fn missing_field(field: &'static str) -> Self {
        Self(Some(field))
    }
}

#[derive(Clone, Copy)]
pub(super) struct Probe<'a> {
    /// `None` gives a sample.
    pub(super) path: Option<&'a [Step]>,
    /// The result is not in the error, because a type may replace an error with a default.
    pub(super) found: &'a Cell<Option<Found>>,
    pub(super) samples: &'static (&'static str, &'static [u8]),
    pub(super) depth: u8,
}

impl<'a> Probe<'a> {
    fn record(self, found: Found) -> Stop {
        self.found.set(self.found.take().or(Some(found)));
        Stop(None)
    }

    /// Records `found` at the end of the path. Otherwise returns the next step, unless this is a sample.
    fn enter(self, found: Found) -> Result<(Option<&'a Step>, Self), Stop> {
        match self.path.map(<[Step]>::split_first) {
            Some(None) => Err(self.record(found)),
            Some(Some((step, rest))) => Ok((Some(step), Self { path: Some(rest), ..self })),
            None if self.depth < SAMPLE_DEPTH_MAX => {
                Ok((None, Self { depth: self.depth + 1, ..self }))
            }
            None => Err(Stop(None)),
        }
    }

    fn sample(self) -> Self {
        Self { path: None, ..self }
    }

    /// Gives samples up to the element of `step`. Without a step, it gives `len` samples.
    fn elements(self, step: Option<&Step>, len: usize) -> Elements<'a> {
        match step {
            Some(Step::Element(index)) => Elements { probe: self, samples: *index },
            _ => Elements { probe: self.sample(), samples: len },
        }
    }

    fn identify<'de, S: DeserializeSeed<'de>>(
        self,
        step: Option<&Step>,
        name: &'static str,
        seed: S,
    ) -> Result<S::Value, Stop> {
        let member = seed.deserialize(BorrowedStrDeserializer::new(name))?;
        if !matches!(step, Some(Step::Identify(_))) {
            return Ok(member);
        }
        // A derived visitor reads the name as a variant of a private enum.
        let mut hasher = DefaultHasher::new();
        discriminant(&member).hash(&mut hasher);
        Err(self.record(Found::Identity(hasher.finish())))
    }
}

macro_rules! leaves {
    ($($method:ident $node:expr => $visit:ident($($sample:expr)?);)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
            self.enter(Found::Leaf($node))?;
            visitor.$visit($($sample)?)
        }
    )*};
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Stop;

    leaves! {
        deserialize_any Node::Unknown => visit_unit();
        deserialize_identifier Node::Unknown => visit_str("a");
        deserialize_ignored_any Node::Unknown => visit_unit();
        deserialize_unit Node::Unit => visit_unit();
        deserialize_bool Node::Bool => visit_bool(false);
        deserialize_u8 Node::Unsigned(8) => visit_u8(1);
        deserialize_u16 Node::Unsigned(16) => visit_u16(1);
        deserialize_u32 Node::Unsigned(32) => visit_u32(1);
        deserialize_u64 Node::Unsigned(64) => visit_u64(1);
        deserialize_u128 Node::Unsigned(128) => visit_u128(1);
        deserialize_i8 Node::Signed(8) => visit_i8(1);
        deserialize_i16 Node::Signed(16) => visit_i16(1);
        deserialize_i32 Node::Signed(32) => visit_i32(1);
        deserialize_i64 Node::Signed(64) => visit_i64(1);
        deserialize_i128 Node::Signed(128) => visit_i128(1);
        deserialize_f32 Node::Float(32) => visit_f32(1.0);
        deserialize_f64 Node::Float(64) => visit_f64(1.0);
        deserialize_char Node::Char => visit_char('a');
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        self.enter(Found::Leaf(Node::Text))?;
        visitor.visit_borrowed_str(self.samples.0)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        self.enter(Found::Leaf(Node::Bytes))?;
        visitor.visit_borrowed_bytes(self.samples.1)
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        match self.enter(Found::Option)? {
            (Some(_), inner) => visitor.visit_some(inner),
            (None, _) => visitor.visit_none(),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        visitor.visit_newtype_struct(self.enter(Found::Newtype((name, type_name::<V>())))?.1)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        let (step, inner) = self.enter(Found::List)?;
        visitor.visit_seq(inner.elements(step, 0))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        let (step, inner) = self.enter(Found::Map)?;
        visitor.visit_map(inner.elements(step, 0))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Stop> {
        let (step, inner) = self.enter(Found::Tuple(len))?;
        visitor.visit_seq(inner.elements(step, len))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Stop> {
        let (step, inner) = self.enter(Found::Struct((name, type_name::<V>()), fields))?;
        let (names, probe) = match step {
            Some(Step::Member(name) | Step::Identify(name)) => (std::slice::from_ref(name), inner),
            Some(Step::Offer(names)) => (&names[..], inner.sample()),
            _ => return visitor.visit_seq(inner.elements(None, fields.len())),
        };
        match (step, visitor.visit_map(Fields { probe, step, names })) {
            (Some(Step::Offer(_)), Ok(_)) => Err(self.record(Found::Missing(None))),
            (Some(Step::Offer(_)), Err(Stop(name @ Some(_)))) => {
                Err(self.record(Found::Missing(name)))
            }
            (_, result) => result,
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Stop> {
        let (step, probe) = self.enter(Found::Enum((name, type_name::<V>()), variants))?;
        let name = match step {
            Some(Step::Member(name) | Step::Identify(name)) => name,
            _ => variants.first().ok_or(Stop(None))?,
        };
        visitor.visit_enum(Variant { probe, step, name })
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// Gives some samples, and then the element on the path. A map has a key and a value in turn.
struct Elements<'a> {
    probe: Probe<'a>,
    samples: usize,
}

impl<'de> SeqAccess<'de> for Elements<'_> {
    type Error = Stop;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Stop> {
        let probe = match self.samples.checked_sub(1) {
            Some(left) => {
                self.samples = left;
                self.probe.sample()
            }
            None if self.probe.path.is_none() => return Ok(None),
            // An element that replaces its error with a default must not be repeated for ever.
            None => {
                let sample = self.probe.sample();
                std::mem::replace(&mut self.probe, sample)
            }
        };
        seed.deserialize(probe).map(Some)
    }
}

impl<'de> MapAccess<'de> for Elements<'_> {
    type Error = Stop;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Stop> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Stop> {
        self.next_element_seed(seed)?.ok_or(Stop(None))
    }
}

struct Fields<'a> {
    probe: Probe<'a>,
    step: Option<&'a Step>,
    names: &'a [&'static str],
}

impl<'de> MapAccess<'de> for Fields<'_> {
    type Error = Stop;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Stop> {
        let name = self.names.split_off_first();
        name.map(|name| self.probe.identify(self.step, name, seed)).transpose()
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Stop> {
        // A missing field of the value is not one of this struct.
        seed.deserialize(self.probe).or(Err(Stop(None)))
    }
}

struct Variant<'a> {
    probe: Probe<'a>,
    step: Option<&'a Step>,
    name: &'static str,
}

impl<'de> EnumAccess<'de> for Variant<'_> {
    type Error = Stop;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Stop> {
        Ok((self.probe.identify(self.step, self.name, seed)?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_> {
    type Error = Stop;

    fn unit_variant(self) -> Result<(), Stop> {
        self.probe.enter(Found::Leaf(Node::Unit)).map(drop)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Stop> {
        seed.deserialize(self.probe)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Stop> {
        self.probe.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Stop> {
        // The visitors of all variants have one name, so the variant's name tells them apart.
        self.probe.deserialize_struct(self.name, fields, visitor)
    }
}
