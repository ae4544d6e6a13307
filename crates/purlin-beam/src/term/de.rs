//! Converts terms into Rust values.

use std::fmt;

use serde::de::{
    self, DeserializeSeed, Deserializer, IntoDeserializer, Visitor,
    value::{MapDeserializer, SeqDeserializer},
};

use super::{Term, TermError, invalid, variant_atom, wrappers};

pub(super) struct FromTerm(pub(super) Term);

/// The name of a variant in Rust, and the elements after its tag.
struct Variant(&'static str, Vec<Term>);

impl de::Error for TermError {
    fn custom<T: fmt::Display>(text: T) -> Self {
        // serde quotes the rejected value, which can be large.
        Self(format!("{:.400}", text.to_string()))
    }
}

impl IntoDeserializer<'_, TermError> for FromTerm {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

fn sequence<'de, V: Visitor<'de>>(elements: Vec<Term>, to: V) -> Result<V::Value, TermError> {
    SeqDeserializer::new(elements.into_iter().map(FromTerm)).deserialize_any(to)
}

fn map<'de, V: Visitor<'de>>(pairs: Vec<(Term, Term)>, to: V) -> Result<V::Value, TermError> {
    let pairs = pairs.into_iter().filter(|(key, _)| key.as_atom() != Some("__struct__"));
    MapDeserializer::new(pairs.map(|(key, value)| (FromTerm(key), FromTerm(value))))
        .deserialize_any(to)
}

fn pair(element: Term) -> Result<(Term, Term), TermError> {
    let Term::Tuple(elements) = element else { return mismatch(&element, &"a keyword") };
    let pair = <[Term; 2]>::try_from(elements).map(Into::into);
    pair.or_else(|elements| mismatch(&Term::Tuple(elements), &"a keyword"))
}

fn characters(elements: &[Term]) -> Option<String> {
    let character = |term: &Term| match term {
        Term::Integer(code) => char::from_u32(u32::try_from(*code).ok()?),
        _ => None,
    };
    elements.iter().map(character).collect()
}

fn mismatch<T>(found: &Term, expected: &dyn de::Expected) -> Result<T, TermError> {
    invalid(format!("expected {expected}, found {}", found.brief()))
}

impl<'de> Deserializer<'de> for FromTerm {
    type Error = TermError;

    fn deserialize_any<V: Visitor<'de>>(self, to: V) -> Result<V::Value, TermError> {
        match self.0 {
            Term::Integer(number) => to.visit_i64(number),
            Term::Float(number) => to.visit_f64(number),
            Term::Big(ref big) => {
                match ((&*big.0).try_into(), (&*big.0).try_into(), (&*big.0).try_into()) {
                    (Ok(number), _, _) => to.visit_u64(number),
                    (_, Ok(number), _) => to.visit_i128(number),
                    (_, _, Ok(number)) => to.visit_u128(number),
                    _ => mismatch(&self.0, &to),
                }
            }
            Term::Atom(name) => match &*name {
                "true" => to.visit_bool(true),
                "false" => to.visit_bool(false),
                "nil" => to.visit_unit(),
                name => to.visit_str(name),
            },
            Term::Binary(bytes) => match str::from_utf8(&bytes) {
                Ok(text) => to.visit_str(text),
                Err(_) => to.visit_bytes(&bytes),
            },
            Term::List(elements) | Term::Tuple(elements) => sequence(elements, to),
            Term::Map(pairs) => map(pairs, to),
            other => mismatch(&other, &to),
        }
    }

    fn deserialize_string<V: Visitor<'de>>(self, to: V) -> Result<V::Value, TermError> {
        match &self.0 {
            // `nil` stays an error, so that a missing text does not become "nil".
            Term::Atom(name) if &**name != "nil" => to.visit_str(name),
            Term::List(elements) => match characters(elements) {
                Some(text) => to.visit_string(text),
                None => mismatch(&self.0, &to),
            },
            Term::Binary(_) => self.deserialize_any(to),
            other => mismatch(other, &to),
        }
    }

    fn deserialize_str<V: Visitor<'de>>(self, to: V) -> Result<V::Value, TermError> {
        self.deserialize_string(to)
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, to: V) -> Result<V::Value, TermError> {
        match self.0 {
            Term::Binary(bytes) => to.visit_byte_buf(bytes.into()),
            _ => self.deserialize_any(to),
        }
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, to: V) -> Result<V::Value, TermError> {
        self.deserialize_byte_buf(to)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, to: V) -> Result<V::Value, TermError> {
        match self.0 {
            Term::Binary(bytes) => SeqDeserializer::new(bytes.into_iter()).deserialize_any(to),
            _ => self.deserialize_any(to),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, to: V) -> Result<V::Value, TermError> {
        match self.0.as_atom() {
            Some("nil" | "undefined") => to.visit_none(),
            _ => to.visit_some(self),
        }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, to: V) -> Result<V::Value, TermError> {
        match self.0.as_atom() {
            Some("ok" | "nil") => to.visit_unit(),
            _ => mismatch(&self.0, &":ok"),
        }
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        to: V,
    ) -> Result<V::Value, TermError> {
        let is_named = self.0.as_atom() == Some(&variant_atom("", name));
        if is_named { to.visit_unit() } else { self.deserialize_unit(to) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        to: V,
    ) -> Result<V::Value, TermError> {
        to.visit_newtype_struct(match (name, &self.0) {
            (wrappers::TERM, term) => Self(Term::Binary(term.to_bytes()?.into())),
            (wrappers::ATOM, Term::Atom(name)) => Self(Term::text(name)),
            (wrappers::ATOM, other) => return mismatch(other, &"an atom"),
            _ => self,
        })
    }

    fn deserialize_map<V: Visitor<'de>>(self, to: V) -> Result<V::Value, TermError> {
        match self.0 {
            Term::List(list) => map(list.into_iter().map(pair).collect::<Result<_, _>>()?, to),
            _ => self.deserialize_any(to),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        _: &'static [&'static str],
        to: V,
    ) -> Result<V::Value, TermError> {
        match self.0.field("__struct__").and_then(Term::as_atom) {
            Some(found) if name.starts_with("Elixir.") && found != name => mismatch(&self.0, &name),
            _ => self.deserialize_map(to),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        of: &'static str,
        variants: &'static [&'static str],
        to: V,
    ) -> Result<V::Value, TermError> {
        let term = self.0;
        let tag =
            term.tagged().map(|it| it.0).or_else(|| term.as_atom().or_else(|| term.as_text()));
        let is_tag = |name: &&&str| tag == Some(name) || tag == Some(&variant_atom(of, name));
        let Some(name) = variants.iter().find(is_tag) else {
            let tags =
                Vec::from_iter(variants.iter().map(|it| format!(":{}", variant_atom(of, it))));
            return mismatch(&term, &format!("one of the tags {}", tags.join(", ")).as_str());
        };
        let rest = if let Term::Tuple(mut all) = term { all.split_off(1) } else { Vec::new() };
        to.visit_enum(Variant(name, rest))
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, to: V) -> Result<V::Value, TermError> {
        to.visit_unit()
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, to: V) -> Result<V::Value, TermError> {
        self.deserialize_string(to)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char tuple tuple_struct
    }
}

impl Variant {
    /// Returns the only element. A tag alone stands for a unit, as in `:ok`.
    fn single(mut self) -> FromTerm {
        FromTerm(match self.1.len() {
            0 => Term::atom("nil"),
            1 => self.1.remove(0),
            _ => Term::Tuple(self.1),
        })
    }
}

impl<'de> de::EnumAccess<'de> for Variant {
    type Error = TermError;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), TermError> {
        Ok((seed.deserialize(de::value::StrDeserializer::<TermError>::new(self.0))?, self))
    }
}

impl<'de> de::VariantAccess<'de> for Variant {
    type Error = TermError;

    fn unit_variant(self) -> Result<(), TermError> {
        if self.1.is_empty() { Ok(()) } else { invalid(format!("{} takes no values", self.0)) }
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, TermError> {
        seed.deserialize(self.single())
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, to: V) -> Result<V::Value, TermError> {
        sequence(self.1, to)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        _: &'static [&'static str],
        to: V,
    ) -> Result<V::Value, TermError> {
        self.single().deserialize_map(to)
    }
}
