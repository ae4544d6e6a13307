//! Reads a value by its names. It fails instead of dropping a value, rounding a number or reinterpreting bytes.

use crate::postcard;
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error as _, IgnoredAny, MapAccess,
    SeqAccess, Unexpected, VariantAccess, Visitor,
    value::{BorrowedStrDeserializer, SeqDeserializer},
};

use super::{DEPTH_MAX, Token, dropped};
use crate::shape::{
    Error,
    positional::left_over,
    tree::{Names, split},
};

pub(crate) fn read<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    let mut reader = Reader { rest: bytes, depth: 0 };
    let value = T::deserialize(&mut reader)?;
    if reader.rest.is_empty() { Ok(value) } else { Err(left_over(reader.rest.len())) }
}

struct Reader<'de> {
    rest: &'de [u8],
    depth: usize,
}

type Name = &'static str;

impl<'de> Reader<'de> {
    fn peek(&self) -> Result<Token<'de>, Error> {
        Ok(postcard::from_bytes(self.rest)?)
    }

    fn take(&mut self) -> Result<Token<'de>, Error> {
        let token;
        (token, self.rest) = postcard::take_from_bytes(self.rest)?;
        Ok(token)
    }

    fn skip(&mut self, token: Token<'_>) -> Result<bool, Error> {
        Ok(self.peek()? == token && self.take().is_ok())
    }

    /// Takes the first token of a value that is not optional here, although it may be in the writer's type.
    fn take_present(&mut self) -> Result<Token<'de>, Error> {
        self.skip(Token::Some)?;
        self.take()
    }

    fn nested<T>(&mut self, read: impl FnOnce(&mut Self) -> Result<T, Error>) -> Result<T, Error> {
        if self.depth >= DEPTH_MAX {
            return Err(Error::new(format_args!(
                "the value is nested deeper than {DEPTH_MAX} levels"
            )));
        }
        self.depth += 1;
        let value = read(self);
        self.depth -= 1;
        value
    }

    /// Reads the parts of a list or a map. `owner` is the struct that they are the fields of.
    fn parts<T>(
        &mut self,
        owner: Option<(&'de str, &'static [Name])>,
        visit: impl FnOnce(&mut Parts<'_, 'de>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.nested(|reader| {
            let mut parts = Parts { reader, owner, field: "" };
            let value = visit(&mut parts)?;
            // A visitor of no fields need not ask for one.
            let has_ended = !parts.has_key()? && parts.reader.skip(Token::End)?;
            if has_ended {
                Ok(value)
            } else {
                Err(Error::new("it has more elements than the reader's type"))
            }
        })
    }

    fn fields<V: Visitor<'de>>(
        &mut self,
        name: &'de str,
        fields: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let value = match self.take_present()? {
            Token::Map => self.parts(Some((name, fields)), |parts| visitor.visit_map(parts)),
            // A unit has become a struct, whose fields may all be optional.
            Token::Unit => visitor.visit_map(Variant { reader: self, name: None }),
            other => return Err(mismatch(other, &visitor)),
        };
        value.map_err(|error| error.at(name))
    }

    fn visit<V: Visitor<'de>>(&mut self, token: Token<'de>, visitor: V) -> Result<V::Value, Error> {
        match token {
            Token::Unit => visitor.visit_unit(),
            Token::Bool(it) => visitor.visit_bool(it),
            Token::Unsigned(it) => match it.try_into() {
                Ok(it) => visitor.visit_u64(it),
                Err(_) => visitor.visit_u128(it),
            },
            Token::Negative(it) => match it.try_into() {
                Ok(it) => visitor.visit_i64(it),
                Err(_) => visitor.visit_i128(it),
            },
            Token::Float(it) => visitor.visit_f64(it),
            Token::Text(it) => visitor.visit_borrowed_str(it),
            Token::Field(names) => visitor.visit_borrowed_str(choose(names, &[])),
            Token::Bytes(it) => visitor.visit_borrowed_bytes(it),
            Token::None => visitor.visit_none(),
            Token::Some => self.nested(|reader| visitor.visit_some(reader)),
            Token::List => self.parts(None, |parts| visitor.visit_seq(parts)),
            Token::Map => self.parts(None, |parts| visitor.visit_map(parts)),
            // An untagged or flattened type takes a variant as JSON has it.
            Token::Variant(names) if self.skip(Token::Unit)? => {
                visitor.visit_borrowed_str(choose(names, &[]))
            }
            Token::Variant(names) => self.nested(|reader| {
                visitor.visit_map(Variant { reader, name: Some(choose(names, &[])) })
            }),
            Token::End => Err(Error::new("a value is missing")),
        }
    }
}

/// Returns the one of the writer's `names` that the reader knows, or else the first.
fn choose<'a>(names: &'a str, known: &[&str]) -> &'a str {
    split(names).find(|it| known.contains(it)).or_else(|| split(names).next()).unwrap_or(names)
}

fn mismatch(token: Token<'_>, expected: &dyn serde::de::Expected) -> Error {
    let found = match token {
        Token::Unit | Token::End => "()",
        Token::Bool(_) => "a bool",
        Token::Unsigned(_) | Token::Negative(_) => "an integer",
        Token::Float(_) => "a float",
        Token::Text(_) | Token::Field(_) => "text",
        Token::Bytes(_) => "bytes",
        Token::None | Token::Some => "an empty option",
        Token::List => "a list or tuple",
        Token::Map => "a struct or map",
        Token::Variant(_) => "an enum",
    };
    Error::invalid_type(Unexpected::Other(found), expected)
}

/// Returns the number of `token`, unless `round` would change it.
#[expect(clippy::cast_possible_truncation, reason = "the result is compared with the original")]
fn exact(
    token: Token<'_>,
    round: fn(f64) -> f64,
    expected: &dyn serde::de::Expected,
) -> Result<f64, Error> {
    let (number, is_exact) = match token {
        Token::Float(it) => (it, true),
        // A cast saturates, so the greatest integer would seem exact.
        Token::Unsigned(it) => (it as f64, it as f64 as u128 == it && it != u128::MAX),
        Token::Negative(it) => (it as f64, it as f64 as i128 == it),
        other => return Err(mismatch(other, expected)),
    };
    match is_exact && (round(number) == number || number.is_nan()) {
        true => Ok(number),
        false => Err(Error::new(format_args!("{expected} would round the number"))),
    }
}

/// Passes on the tokens that match the pattern. A visitor alone would take bytes for text, for example.
macro_rules! only {
    ($($($method:ident)+: $pattern:pat,)*) => {$($(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            let token = self.take_present()?;
            if matches!(token, $pattern) { self.visit(token, visitor) } else { Err(mismatch(token, &visitor)) }
        }
    )+)*};
}

impl<'de> Deserializer<'de> for &mut Reader<'de> {
    type Error = Error;

    only! {
        deserialize_bool: Token::Bool(_),
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128: Token::Unsigned(_) | Token::Negative(_),
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128: Token::Unsigned(_) | Token::Negative(_),
        deserialize_char deserialize_str deserialize_string deserialize_identifier: Token::Text(_) | Token::Field(_),
        deserialize_map: Token::Map,
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let token = self.take()?;
        self.visit(token, visitor)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_any(visitor)
    }

    #[expect(clippy::cast_possible_truncation, reason = "the number is exact")]
    fn deserialize_f32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let number = exact(self.take_present()?, |it| f64::from(it as f32), &visitor)?;
        visitor.visit_f32(number as f32)
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let number = exact(self.take_present()?, |it| it, &visitor)?;
        visitor.visit_f64(number)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.take_present()? {
            Token::Bytes(bytes) => visitor.visit_borrowed_bytes(bytes),
            Token::List => visitor.visit_byte_buf(self.parts(None, |parts| {
                std::iter::from_fn(|| parts.next_element().transpose()).collect()
            })?),
            other => Err(mismatch(other, &visitor)),
        }
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.skip(Token::None)? {
            return visitor.visit_none();
        }
        self.skip(Token::Some)?;
        self.nested(|reader| visitor.visit_some(reader))
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_unit_struct("()", visitor)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        name: Name,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_struct(name, &[], IgnoredAny)?;
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: Name,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.nested(|reader| visitor.visit_newtype_struct(reader))
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.take_present()? {
            Token::List => self.visit(Token::List, visitor),
            Token::Bytes(bytes) => {
                SeqDeserializer::new(bytes.iter().copied()).deserialize_any(visitor)
            }
            other => Err(mismatch(other, &visitor)),
        }
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        name: Name,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_seq(visitor).map_err(|error| error.at(name))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: Name,
        fields: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.fields(name, fields, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: Name,
        variants: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let variant = match self.take_present()? {
            Token::Variant(names) => choose(names, variants),
            other => return Err(mismatch(other, &visitor)),
        };
        let value =
            self.nested(|reader| visitor.visit_enum(Variant { reader, name: Some(variant) }));
        value.map_err(|error| error.at(format_args!("{name}::{variant}")))
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

struct Parts<'a, 'de> {
    reader: &'a mut Reader<'de>,
    owner: Option<(&'de str, &'static [Name])>,
    /// The field of the last key.
    field: &'de str,
}

impl Parts<'_, '_> {
    /// Whether another element or key follows. Skips the empty fields that the owner lacks.
    fn has_key(&mut self) -> Result<bool, Error> {
        loop {
            let (token, Some((owner, fields))) = (self.reader.peek()?, self.owner) else {
                return Ok(self.reader.peek()? != Token::End);
            };
            let names = match token {
                Token::End => return Ok(false),
                Token::Field(names) | Token::Text(names) => names,
                other => return Err(mismatch(other, &"the name of a field")),
            };
            self.field = choose(names, fields);
            if fields.contains(&self.field) {
                return Ok(true);
            }
            self.reader.take()?;
            if !matches!(self.reader.take()?, Token::None | Token::Unit) {
                return Err(dropped(owner, Names(names.to_owned())));
            }
        }
    }
}

impl<'de> SeqAccess<'de> for Parts<'_, 'de> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        self.has_key()?.then(|| seed.deserialize(&mut *self.reader)).transpose()
    }
}

impl<'de> MapAccess<'de> for Parts<'_, 'de> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        if self.owner.is_none() || !self.has_key()? {
            return self.next_element_seed(seed);
        }
        self.reader.take()?;
        seed.deserialize(BorrowedStrDeserializer::new(self.field)).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(&mut *self.reader).map_err(|error| match self.owner {
            Some((owner, _)) => error.at(format_args!("{owner}.{}", self.field)),
            None => error,
        })
    }
}

/// A variant, or a map with its name as the only key. The name is taken when it is read.
struct Variant<'a, 'de> {
    reader: &'a mut Reader<'de>,
    name: Option<&'de str>,
}

impl<'de> MapAccess<'de> for Variant<'_, 'de> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        self.name
            .take()
            .map(|name| seed.deserialize(BorrowedStrDeserializer::new(name)))
            .transpose()
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(&mut *self.reader)
    }
}

impl<'de> EnumAccess<'de> for Variant<'_, 'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        let name = BorrowedStrDeserializer::<Error>::new(self.name.unwrap_or_default());
        Ok((seed.deserialize(name)?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_, 'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        self.struct_variant(&[], IgnoredAny).map(drop)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self.reader)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.reader.deserialize_seq(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.reader.fields(self.name.unwrap_or_default(), fields, visitor)
    }
}
