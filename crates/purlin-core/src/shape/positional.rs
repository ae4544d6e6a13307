//! Postcard, which has positions instead of names: a writer that refuses what it would misplace, and a translation
//! to the encoding with names.

use crate::postcard;
use serde::{Deserialize, Serialize, ser};

use crate::shape::{
    Error,
    named::{DEPTH_MAX, Token},
    tree::{Node, NodeId, Shape},
};

/// Appends `value` in postcard.
///
/// # Errors
/// Postcard cannot encode the value, or it skips a field, so that a reader would take the next field for it. `out` may then
/// have a part of the value.
#[inline]
pub fn write_postcard<T: Serialize + ?Sized>(value: &T, out: &mut Vec<u8>) -> Result<(), Error> {
    let mut writer = Writer { postcard: postcard::serializer(out), skipped: None };
    value.serialize(&mut writer).map_err(|error| {
        writer.skipped.map_or_else(|| postcard::Error::from(error).into(), skipped)
    })
}

#[cold]
fn skipped(field: &str) -> Error {
    Error::new(format_args!(
        "the field `{field}` is skipped, which needs a reader of Purlin 0.1.3: remove `skip_serializing_if`"
    ))
}

struct Writer<'a> {
    postcard: postcard::Serializer<'a>,
    skipped: Option<&'static str>,
}

type Written<T> = Result<T, postcard::WriteError>;
type Name = &'static str;

macro_rules! leaves {
    ($($method:ident($($name:ident: $type:ty),*);)*) => {$(
        #[inline]
        fn $method(self, $($name: $type),*) -> Written<()> {
            self.postcard.$method($($name),*)
        }
    )*};
}

macro_rules! containers {
    ($($method:ident($($name:ident: $type:ty),*) -> $part:ident;)*) => {$(
        type $part = Self;

        #[inline]
        fn $method(self, $($name: $type),*) -> Written<Self> {
            self.postcard.$method($($name),*)?;
            Ok(self)
        }
    )*};
}

impl ser::Serializer for &mut Writer<'_> {
    type Ok = ();
    type Error = postcard::WriteError;

    leaves! {
        serialize_bool(value: bool); serialize_char(value: char);
        serialize_u8(value: u8); serialize_u16(value: u16); serialize_u32(value: u32);
        serialize_u64(value: u64); serialize_u128(value: u128);
        serialize_i8(value: i8); serialize_i16(value: i16); serialize_i32(value: i32);
        serialize_i64(value: i64); serialize_i128(value: i128);
        serialize_f32(value: f32); serialize_f64(value: f64);
        serialize_str(value: &str); serialize_bytes(value: &[u8]);
        serialize_none(); serialize_unit(); serialize_unit_struct(name: Name);
        serialize_unit_variant(name: Name, index: u32, variant: Name);
    }

    containers! {
        serialize_seq(len: Option<usize>) -> SerializeSeq;
        serialize_map(len: Option<usize>) -> SerializeMap;
        serialize_tuple(len: usize) -> SerializeTuple;
        serialize_tuple_struct(name: Name, len: usize) -> SerializeTupleStruct;
        serialize_struct(name: Name, len: usize) -> SerializeStruct;
        serialize_tuple_variant(name: Name, index: u32, variant: Name, len: usize) -> SerializeTupleVariant;
        serialize_struct_variant(name: Name, index: u32, variant: Name, len: usize) -> SerializeStructVariant;
    }

    #[inline]
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Written<()> {
        self.postcard.serialize_some(&())?;
        value.serialize(self)
    }

    #[inline]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: Name, value: &T) -> Written<()> {
        value.serialize(self)
    }

    #[inline]
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: Name,
        index: u32,
        variant: Name,
        value: &T,
    ) -> Written<()> {
        self.postcard.serialize_unit_variant(name, index, variant)?;
        value.serialize(self)
    }

    fn collect_str<T: std::fmt::Display + ?Sized>(self, value: &T) -> Written<()> {
        self.postcard.collect_str(value)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

macro_rules! parts {
    ($($part:ident: $($method:ident($($key:ty)?))* $(, $skip:ident)?;)*) => {$(
        impl ser::$part for &mut Writer<'_> {
            type Ok = ();
            type Error = postcard::WriteError;

            $(#[inline]
            fn $method<T: Serialize + ?Sized>(&mut self, $(_: $key,)? value: &T) -> Written<()> {
                value.serialize(&mut **self)
            })*

            $(fn $skip(&mut self, field: Name) -> Written<()> {
                self.skipped = Some(field);
                Err(ser::Error::custom(field))
            })?

            #[inline]
            fn end(self) -> Written<()> {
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
    SerializeStruct: serialize_field(Name), skip_field;
    SerializeStructVariant: serialize_field(Name), skip_field;
}

/// Translates the postcard of a type of `shape` to the encoding with names.
pub(crate) fn add_names(shape: &Shape, postcard: &[u8]) -> Result<Vec<u8>, Error> {
    // A list of units takes no bytes, so a short input could otherwise fill the memory.
    let bytes_max = (1 << 20) + postcard.len().saturating_mul(64);
    let mut translator = Translator { shape, rest: postcard, out: Vec::new(), bytes_max };
    translator.value(0, 0)?;
    match translator.rest.len() {
        0 => Ok(translator.out),
        bytes => Err(left_over(bytes)),
    }
}

#[cold]
pub(crate) fn left_over(bytes: usize) -> Error {
    Error::new(format_args!("{bytes} bytes are left over"))
}

struct Translator<'a> {
    shape: &'a Shape,
    rest: &'a [u8],
    out: Vec<u8>,
    bytes_max: usize,
}

impl<'a> Translator<'a> {
    fn take<T: Deserialize<'a>>(&mut self) -> Result<T, Error> {
        let value;
        (value, self.rest) = postcard::take_from_bytes(self.rest)?;
        Ok(value)
    }

    fn value(&mut self, id: NodeId, depth: usize) -> Result<(), Error> {
        if depth > DEPTH_MAX || self.out.len() > self.bytes_max {
            return Err(Error::new(
                "the value is too deep or too large to be read as another type",
            ));
        }
        let (shape, depth) = (self.shape, depth + 1);
        let token = match shape.get(id).1 {
            Node::Unknown | Node::Newtype(_) => {
                return Err(Error::new("the writer's type is not known"));
            }
            Node::Unit => Token::Unit,
            Node::Bool => Token::Bool(self.take()?),
            // Only single bytes are not varints.
            Node::Unsigned(8) => Token::Unsigned(self.take::<u8>()?.into()),
            Node::Signed(8) => Token::signed(self.take::<i8>()?.into()),
            Node::Unsigned(_) => Token::Unsigned(self.take()?),
            Node::Signed(_) => Token::signed(self.take()?),
            Node::Float(32) => Token::Float(self.take::<f32>()?.into()),
            Node::Float(_) => Token::Float(self.take()?),
            Node::Char | Node::Text => Token::Text(self.take()?),
            Node::Bytes => Token::Bytes(self.take()?),
            Node::Option(inner) => {
                if self.take::<bool>()? {
                    Token::Some.write(&mut self.out);
                    return self.value(*inner, depth);
                }
                Token::None
            }
            Node::List(element) => {
                let len = self.take()?;
                self.all(Token::List, std::iter::repeat_n(*element, len), depth)?
            }
            Node::Map(key, value) => {
                let len = self.take()?;
                self.all(Token::Map, std::iter::repeat_n([*key, *value], len).flatten(), depth)?
            }
            Node::Tuple(elements) => self.all(Token::List, elements.iter().copied(), depth)?,
            Node::Struct(_, fields) => {
                Token::Map.write(&mut self.out);
                for field in fields {
                    Token::Field(&field.names.0).write(&mut self.out);
                    self.value(field.node, depth)?;
                }
                Token::End
            }
            Node::Enum(name, variants) => {
                let unknown = || Error::new("the writer's type lacks the variant").at(name);
                let variant = variants.get(self.take::<usize>()?).ok_or_else(unknown)?;
                Token::Variant(&variant.names.0).write(&mut self.out);
                return self.value(variant.node, depth);
            }
        };
        token.write(&mut self.out);
        Ok(())
    }

    fn all(
        &mut self,
        first: Token<'_>,
        mut nodes: impl Iterator<Item = NodeId>,
        depth: usize,
    ) -> Result<Token<'a>, Error> {
        first.write(&mut self.out);
        nodes.try_for_each(|node| self.value(node, depth)).map(|()| Token::End)
    }
}
