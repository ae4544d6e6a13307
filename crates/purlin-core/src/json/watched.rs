//! Stands between a type and its JSON at each level, and knows the struct and the field that are being read.

use std::{
    borrow::Cow,
    cell::{Cell, OnceCell},
    fmt,
};

use serde::{
    Deserialize, Deserializer,
    de::{
        DeserializeSeed, EnumAccess, Error, IgnoredAny, MapAccess, SeqAccess, VariantAccess,
        Visitor,
        value::{BorrowedStrDeserializer, StrDeserializer},
    },
};

use super::{Loss, name};

/// The number of `f32` that are checked in one value. The check is slower than the read, and a vector has thousands.
const FLOATS_MAX: usize = 32;

type Name = &'static str;

/// The state of one read.
pub(super) struct Reading<'a> {
    pub(super) report: &'a dyn Fn(Loss<'_>),
    pub(super) failed_at: OnceCell<String>,
    pub(super) floats: Cell<usize>,
}

#[derive(Clone, Copy)]
pub(super) struct Place<'a> {
    reading: &'a Reading<'a>,
    /// The innermost struct or enum.
    owner: Name,
    field: &'a str,
    /// The names and aliases of the owner's fields.
    known: &'static [Name],
}

impl<'a> Place<'a> {
    pub(super) fn top(reading: &'a Reading<'a>) -> Self {
        Self { reading, owner: "", field: "", known: &[] }
    }

    fn lose(&self, is_rounding: bool) {
        (self.reading.report)(Loss { owner: self.owner, field: self.field, is_rounding });
    }

    #[cold]
    fn fail(&self) {
        self.reading.failed_at.get_or_init(|| name(self.owner, self.field));
    }
}

/// A deserializer, a visitor, a seed or an access, whose inner ones are watched too.
pub(super) struct Watched<'a, T>(pub(super) T, pub(super) &'a Place<'a>);

macro_rules! deserialize {
    (plain: $($plain:ident)*; watched: $($watched:ident($($argument:ident: $type:ty),*))*) => {
        $(fn $plain<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
            self.0.$plain(visitor)
        })*
        $(fn $watched<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value, D::Error> {
            self.0.$watched($($argument,)* Watched(visitor, self.1))
        })*
    };
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Watched<'_, D> {
    type Error = D::Error;

    deserialize! {
        plain: deserialize_any deserialize_bool deserialize_char deserialize_str deserialize_string deserialize_bytes
            deserialize_byte_buf deserialize_unit deserialize_identifier deserialize_u8 deserialize_u16 deserialize_u32
            deserialize_u64 deserialize_u128 deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128;
        watched: deserialize_option() deserialize_seq() deserialize_map() deserialize_tuple(length: usize)
            deserialize_unit_struct(name: Name) deserialize_newtype_struct(name: Name)
            deserialize_tuple_struct(name: Name, length: usize)
    }

    fn deserialize_f32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        let floats = &self.1.reading.floats;
        match floats.replace(floats.get() + 1) < FLOATS_MAX {
            true => self.0.deserialize_f64(Float { visitor, place: self.1, is_single: true }),
            false => self.0.deserialize_f32(visitor),
        }
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_f64(Float { visitor, place: self.1, is_single: false })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        owner: Name,
        known: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        let place = Place { owner, field: "", known, ..*self.1 };
        self.0.deserialize_struct(owner, known, Struct(visitor, &place))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: Name,
        variants: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.0.deserialize_enum(name, variants, Enum(visitor, self.1, name))
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        let Place { owner, field, known, .. } = self.1;
        let has_value = Option::<IgnoredAny>::deserialize(self.0)?.is_some();
        if has_value && !owner.is_empty() && !known.contains(field) {
            self.1.lose(false);
        }
        visitor.visit_unit()
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Watched<'_, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_unit<E: Error>(self) -> Result<V::Value, E> {
        self.0.visit_unit()
    }

    fn visit_none<E: Error>(self) -> Result<V::Value, E> {
        self.0.visit_none()
    }

    fn visit_some<D: Deserializer<'de>>(self, json: D) -> Result<V::Value, D::Error> {
        self.0.visit_some(Watched(json, self.1))
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, json: D) -> Result<V::Value, D::Error> {
        self.0.visit_newtype_struct(Watched(json, self.1))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, elements: A) -> Result<V::Value, A::Error> {
        self.0.visit_seq(Watched(elements, self.1))
    }

    fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<V::Value, A::Error> {
        self.0.visit_map(Watched(entries, self.1))
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Watched<'_, S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<S::Value, D::Error> {
        self.0.deserialize(Watched(json, self.1))
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Watched<'_, A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.0.next_element_seed(Watched(seed, self.1))
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Watched<'_, A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.0.next_key_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.0.next_value_seed(Watched(seed, self.1))
    }
}

struct Struct<'a, V>(V, &'a Place<'a>);

impl<'de, V: Visitor<'de>> Visitor<'de> for Struct<'_, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, fields: A) -> Result<V::Value, A::Error> {
        self.0.visit_seq(fields).inspect_err(|_| self.1.fail())
    }

    fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<V::Value, A::Error> {
        let fields = Fields { entries, place: self.1, field: "".into() };
        self.0.visit_map(fields).inspect_err(|_| self.1.fail())
    }
}

struct Fields<'a, 'de, A> {
    entries: A,
    place: &'a Place<'a>,
    field: Cow<'de, str>,
}

/// Borrows the name of a field unless it has an escape.
#[derive(Deserialize)]
#[serde(transparent)]
struct FieldName<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Fields<'_, 'de, A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        let Some(FieldName(field)) = self.entries.next_key()? else { return Ok(None) };
        self.field = field;
        match &self.field {
            Cow::Borrowed(field) => seed.deserialize(BorrowedStrDeserializer::new(field)).map(Some),
            Cow::Owned(field) => seed.deserialize(StrDeserializer::new(field)).map(Some),
        }
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        let place = Place { field: &self.field, ..*self.place };
        self.entries.next_value_seed(Watched(seed, &place)).inspect_err(|_| place.fail())
    }
}

/// The visitor of an enum, or the access to its variant.
struct Enum<'a, T>(T, &'a Place<'a>, Name);

impl<'de, V: Visitor<'de>> Visitor<'de> for Enum<'_, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_enum<A: EnumAccess<'de>>(self, variant: A) -> Result<V::Value, A::Error> {
        self.0.visit_enum(Enum(variant, self.1, self.2))
    }
}

impl<'a, 'de, A: EnumAccess<'de>> EnumAccess<'de> for Enum<'a, A> {
    type Error = A::Error;
    type Variant = Enum<'a, A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Self::Variant), A::Error> {
        self.0.variant_seed(seed).map(|(name, variant)| (name, Enum(variant, self.1, self.2)))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for Enum<'_, A> {
    type Error = A::Error;

    fn unit_variant(self) -> Result<(), A::Error> {
        self.0.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        self.0.newtype_variant_seed(Watched(seed, self.1))
    }

    fn tuple_variant<V: Visitor<'de>>(
        self,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, A::Error> {
        self.0.tuple_variant(length, Watched(visitor, self.1))
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        known: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, A::Error> {
        let place = Place { owner: self.2, field: "", known, ..*self.1 };
        self.0.struct_variant(known, Struct(visitor, &place))
    }
}

struct Float<'a, V> {
    visitor: V,
    place: &'a Place<'a>,
    is_single: bool,
}

impl<V> Float<'_, V> {
    #[expect(clippy::cast_possible_truncation, reason = "the result is compared with the original")]
    fn check_integer(&self, number: i128) {
        let float = if self.is_single { f64::from(number as f32) } else { number as f64 };
        if float as i128 != number {
            self.place.lose(true);
        }
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Float<'_, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.visitor.expecting(f)
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<V::Value, E> {
        self.check_integer(number.into());
        self.visitor.visit_u64(number)
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<V::Value, E> {
        self.check_integer(number.into());
        self.visitor.visit_i64(number)
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<V::Value, E> {
        if !self.is_single {
            return self.visitor.visit_f64(number);
        }
        // A cast would round twice. An `f32` is written with its own shortest digits, or with those of an `f64`.
        let single = format!("{number:e}").parse().ok().filter(|it: &f32| it.is_finite());
        let single = single.ok_or_else(|| E::custom("number out of range"))?;
        if f64::from(single) != number && format!("{single:e}").parse() != Ok(number) {
            self.place.lose(true);
        }
        self.visitor.visit_f64(single.into())
    }
}
