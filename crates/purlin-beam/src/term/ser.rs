//! Converts Rust values into terms.

use std::fmt;

use bytes::Bytes;
use serde::{Serialize, ser};

use super::{Term, TermError, invalid, variant_atom, wrappers};

type Converted = Result<Term, TermError>;

pub(super) struct ToTerm;

/// The elements of a list or a tuple.
pub(super) struct Elements(Vec<Term>, fn(Vec<Term>) -> Term);

/// The pairs of a map, and the tag of the variant that holds it.
pub(super) struct Pairs(Vec<(Term, Term)>, Option<Term>);

impl ser::Error for TermError {
    fn custom<T: fmt::Display>(text: T) -> Self {
        Self(text.to_string())
    }
}

macro_rules! scalars {
    ($($method:ident: $type:ty => $convert:expr;)*) => {$(
        fn $method(self, value: $type) -> Converted {
            Ok($convert(value))
        }
    )*};
}

fn small(number: impl Into<i64>) -> Term {
    Term::Integer(number.into())
}

fn tag(of: &str, variant: &str) -> Term {
    Term::atom(&variant_atom(of, variant))
}

fn keyword((key, value): (Term, Term)) -> Term {
    Term::tuple([key.as_text().map(Term::atom).unwrap_or(key), value])
}

impl ser::Serializer for ToTerm {
    type Ok = Term;
    type Error = TermError;
    type SerializeSeq = Elements;
    type SerializeTuple = Elements;
    type SerializeTupleStruct = Elements;
    type SerializeTupleVariant = Elements;
    type SerializeMap = Pairs;
    type SerializeStruct = Pairs;
    type SerializeStructVariant = Pairs;

    scalars! {
        serialize_bool: bool => |it| Term::atom(if it { "true" } else { "false" });
        serialize_i8: i8 => small;
        serialize_i16: i16 => small;
        serialize_i32: i32 => small;
        serialize_i64: i64 => small;
        serialize_i128: i128 => Term::integer;
        serialize_u8: u8 => small;
        serialize_u16: u16 => small;
        serialize_u32: u32 => small;
        serialize_u64: u64 => |it| i64::try_from(it).map_or_else(|_| Term::integer(it), small);
        serialize_u128: u128 => Term::integer;
        serialize_char: char => |it: char| Term::text(&it.to_string());
        serialize_str: &str => Term::text;
        serialize_bytes: &[u8] => |it| Term::Binary(Bytes::copy_from_slice(it));
    }

    fn serialize_f32(self, value: f32) -> Converted {
        self.serialize_f64(value.into())
    }

    fn serialize_f64(self, value: f64) -> Converted {
        if value.is_finite() {
            Ok(Term::Float(value))
        } else {
            invalid(format!("Erlang has no float {value}"))
        }
    }

    fn serialize_none(self) -> Converted {
        Ok(Term::atom("nil"))
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Converted {
        value.serialize(self)
    }

    fn serialize_unit(self) -> Converted {
        Ok(Term::atom("ok"))
    }

    fn serialize_unit_struct(self, name: &str) -> Converted {
        Ok(tag("", name))
    }

    fn serialize_unit_variant(self, of: &str, _: u32, variant: &str) -> Converted {
        Ok(tag(of, variant))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: &str, value: &T) -> Converted {
        let term = value.serialize(self)?;
        let text = || term.as_text().unwrap_or_default();
        Ok(match (name, &term) {
            (wrappers::TERM, Term::Binary(bytes)) => Term::from_bytes(bytes)?,
            (wrappers::ATOM, _) => Term::atom(text()),
            (wrappers::CHARLIST, _) => {
                Term::List(text().chars().map(u32::from).map(small).collect())
            }
            (wrappers::KEYWORDS, Term::Map(pairs)) => {
                Term::List(pairs.iter().cloned().map(keyword).collect())
            }
            _ => term,
        })
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        of: &str,
        _: u32,
        variant: &str,
        value: &T,
    ) -> Converted {
        let value = value.serialize(self)?;
        let is_plain_ok = (of, variant, value.as_atom()) == ("Result", "Ok", Some("ok"));
        Ok(if is_plain_ok { value } else { Term::tuple([tag(of, variant), value]) })
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Elements, TermError> {
        Ok(Elements(Vec::new(), Term::List))
    }

    fn serialize_tuple(self, _: usize) -> Result<Elements, TermError> {
        Ok(Elements(Vec::new(), Term::Tuple))
    }

    fn serialize_tuple_struct(self, _: &str, count: usize) -> Result<Elements, TermError> {
        self.serialize_tuple(count)
    }

    fn serialize_tuple_variant(
        self,
        of: &str,
        _: u32,
        variant: &str,
        _: usize,
    ) -> Result<Elements, TermError> {
        Ok(Elements(vec![tag(of, variant)], Term::Tuple))
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Pairs, TermError> {
        Ok(Pairs(Vec::new(), None))
    }

    fn serialize_struct(self, name: &str, _: usize) -> Result<Pairs, TermError> {
        let module =
            name.starts_with("Elixir.").then(|| (Term::atom("__struct__"), Term::atom(name)));
        Ok(Pairs(module.into_iter().collect(), None))
    }

    fn serialize_struct_variant(
        self,
        of: &str,
        _: u32,
        variant: &str,
        _: usize,
    ) -> Result<Pairs, TermError> {
        Ok(Pairs(Vec::new(), Some(tag(of, variant))))
    }
}

macro_rules! elements {
    ($($trait:ident::$method:ident),*) => {$(
        impl ser::$trait for Elements {
            type Ok = Term;
            type Error = TermError;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), TermError> {
                value.serialize(ToTerm).map(|term| self.0.push(term))
            }

            fn end(self) -> Converted {
                Ok(self.1(self.0))
            }
        }
    )*};
}

elements!(
    SerializeSeq::serialize_element,
    SerializeTuple::serialize_element,
    SerializeTupleStruct::serialize_field,
    SerializeTupleVariant::serialize_field
);

macro_rules! fields {
    ($($trait:ident),*) => {$(
        impl ser::$trait for Pairs {
            type Ok = Term;
            type Error = TermError;

            fn serialize_field<T: Serialize + ?Sized>(
                &mut self,
                name: &str,
                value: &T,
            ) -> Result<(), TermError> {
                value.serialize(ToTerm).map(|term| self.0.push((Term::atom(name), term)))
            }

            fn end(self) -> Converted {
                ser::SerializeMap::end(self)
            }
        }
    )*};
}

fields!(SerializeStruct, SerializeStructVariant);

impl ser::SerializeMap for Pairs {
    type Ok = Term;
    type Error = TermError;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), TermError> {
        key.serialize(ToTerm).map(|key| self.0.push((key, Term::Integer(0))))
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), TermError> {
        self.0.last_mut().expect("serde passes the key first").1 = value.serialize(ToTerm)?;
        Ok(())
    }

    fn end(self) -> Converted {
        Ok(match self.1 {
            Some(tag) => Term::tuple([tag, Term::Map(self.0)]),
            None => Term::Map(self.0),
        })
    }
}
