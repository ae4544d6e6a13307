//! Writes a value with its names.

use serde::{Serialize, ser};

use super::Token;
use crate::shape::Error;

pub(crate) fn write<T: Serialize + ?Sized>(value: &T, out: &mut Vec<u8>) -> Result<(), Error> {
    value.serialize(&mut Writer(out))
}

struct Writer<'a>(&'a mut Vec<u8>);

type Name = &'static str;

macro_rules! leaves {
    ($($method:ident($($name:tt: $type:ty),*) => $($token:expr),+;)*) => {$(
        fn $method(self, $($name: $type),*) -> Result<(), Error> {
            $($token.write(self.0);)+
            Ok(())
        }
    )*};
}

macro_rules! containers {
    ($($part:ident $method:ident($($name:tt: $type:ty),*) => $($token:expr),+;)*) => {$(
        type $part = Self;

        fn $method(self, $($name: $type),*) -> Result<Self, Error> {
            $($token.write(self.0);)+
            Ok(self)
        }
    )*};
}

impl ser::Serializer for &mut Writer<'_> {
    type Ok = ();
    type Error = Error;

    leaves! {
        serialize_bool(it: bool) => Token::Bool(it);
        serialize_u8(it: u8) => Token::Unsigned(it.into());
        serialize_u16(it: u16) => Token::Unsigned(it.into());
        serialize_u32(it: u32) => Token::Unsigned(it.into());
        serialize_u64(it: u64) => Token::Unsigned(it.into());
        serialize_u128(it: u128) => Token::Unsigned(it);
        serialize_i8(it: i8) => Token::signed(it.into());
        serialize_i16(it: i16) => Token::signed(it.into());
        serialize_i32(it: i32) => Token::signed(it.into());
        serialize_i64(it: i64) => Token::signed(it.into());
        serialize_i128(it: i128) => Token::signed(it);
        serialize_f32(it: f32) => Token::Float(it.into());
        serialize_f64(it: f64) => Token::Float(it);
        serialize_char(it: char) => Token::Text(it.encode_utf8(&mut [0; 4]));
        serialize_str(it: &str) => Token::Text(it);
        serialize_bytes(it: &[u8]) => Token::Bytes(it);
        serialize_none() => Token::None;
        serialize_unit() => Token::Unit;
        serialize_unit_struct(_: Name) => Token::Unit;
        serialize_unit_variant(_: Name, _: u32, name: Name) => Token::Variant(name), Token::Unit;
    }

    containers! {
        SerializeSeq serialize_seq(_: Option<usize>) => Token::List;
        SerializeMap serialize_map(_: Option<usize>) => Token::Map;
        SerializeTuple serialize_tuple(_: usize) => Token::List;
        SerializeTupleStruct serialize_tuple_struct(_: Name, _: usize) => Token::List;
        SerializeStruct serialize_struct(_: Name, _: usize) => Token::Map;
        SerializeTupleVariant serialize_tuple_variant(_: Name, _: u32, name: Name, _: usize) => Token::Variant(name), Token::List;
        SerializeStructVariant serialize_struct_variant(_: Name, _: u32, name: Name, _: usize) => Token::Variant(name), Token::Map;
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        Token::Some.write(self.0);
        value.serialize(self)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: Name,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: Name,
        _: u32,
        name: Name,
        value: &T,
    ) -> Result<(), Error> {
        Token::Variant(name).write(self.0);
        value.serialize(self)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

macro_rules! parts {
    ($($part:ident: $($method:ident($($field:ident)?))*;)*) => {$(
        impl ser::$part for &mut Writer<'_> {
            type Ok = ();
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $($field: Name,)? value: &T) -> Result<(), Error> {
                $(Token::Field($field).write(self.0);)?
                value.serialize(&mut **self)
            })*

            fn end(self) -> Result<(), Error> {
                Token::End.write(self.0);
                Ok(())
            }
        }
    )*};
}

parts! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeMap: serialize_key() serialize_value();
    SerializeStruct: serialize_field(field);
    SerializeStructVariant: serialize_field(field);
}
