//! Encodes the application's values so that equal values have equal JSON, and none is lost.
//!
//! `serde_json` writes NaN and the infinities as `null`, and a `HashSet` in a random order.

use serde::ser::{self, Error as _, Serialize, Serializer};
use serde_json::value::RawValue;

/// Writes `value` as [`Canonical`] JSON.
///
/// # Errors
/// JSON cannot represent the value.
pub fn to_string(value: &(impl Serialize + ?Sized)) -> serde_json::Result<String> {
    serde_json::to_string(&Canonical(value))
}

/// A value that refuses floats that are not finite, and sorts its hash sets. For `serde_json` only.
#[derive(Debug)]
pub struct Canonical<'a, T: ?Sized>(pub &'a T);

impl<T: Serialize + ?Sized> Serialize for Canonical<'_, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(Adapter(serializer))
    }
}

/// Wraps a serializer, or its state inside a compound value.
struct Adapter<S>(S);

macro_rules! forward_scalars {
    ($($method:ident($($name:ident: $ty:ty),*))*) => {$(
        fn $method(self, $($name: $ty),*) -> Result<S::Ok, S::Error> {
            self.0.$method($($name),*)
        }
    )*};
}

macro_rules! forward_wrappers {
    ($($method:ident($($name:ident: $ty:ty),*))*) => {$(
        fn $method<T: Serialize + ?Sized>(self, $($name: $ty,)* value: &T) -> Result<S::Ok, S::Error> {
            self.0.$method($($name,)* &Canonical(value))
        }
    )*};
}

macro_rules! forward_compounds {
    ($($method:ident($($name:ident: $ty:ty),*) $state:ident)*) => {$(
        type $state = Adapter<S::$state>;

        fn $method(self, $($name: $ty),*) -> Result<Self::$state, S::Error> {
            self.0.$method($($name),*).map(Adapter)
        }
    )*};
}

impl<S: Serializer> Serializer for Adapter<S> {
    type Ok = S::Ok;
    type Error = S::Error;

    forward_scalars! {
        serialize_i8(value: i8) serialize_i16(value: i16) serialize_i32(value: i32)
        serialize_i64(value: i64) serialize_i128(value: i128)
        serialize_u8(value: u8) serialize_u16(value: u16) serialize_u32(value: u32)
        serialize_u64(value: u64) serialize_u128(value: u128)
        serialize_bool(value: bool) serialize_char(value: char)
        serialize_str(value: &str) serialize_bytes(value: &[u8])
        serialize_none() serialize_unit() serialize_unit_struct(name: &'static str)
        serialize_unit_variant(name: &'static str, index: u32, variant: &'static str)
    }

    forward_wrappers! {
        serialize_some()
        serialize_newtype_struct(name: &'static str)
        serialize_newtype_variant(name: &'static str, index: u32, variant: &'static str)
    }

    forward_compounds! {
        serialize_seq(len: Option<usize>) SerializeSeq
        serialize_map(len: Option<usize>) SerializeMap
        serialize_tuple(len: usize) SerializeTuple
        serialize_struct(name: &'static str, len: usize) SerializeStruct
        serialize_tuple_struct(name: &'static str, len: usize) SerializeTupleStruct
        serialize_tuple_variant(name: &'static str, index: u32, variant: &'static str, len: usize)
            SerializeTupleVariant
        serialize_struct_variant(name: &'static str, index: u32, variant: &'static str, len: usize)
            SerializeStructVariant
    }

    fn serialize_f32(self, value: f32) -> Result<S::Ok, S::Error> {
        check_finite::<S::Error>(value.into())?;
        self.0.serialize_f32(value)
    }

    fn serialize_f64(self, value: f64) -> Result<S::Ok, S::Error> {
        check_finite::<S::Error>(value)?;
        self.0.serialize_f64(value)
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result<S::Ok, S::Error> {
        // Serde's data model has no sets, so only the collection's type identifies one.
        let path = std::any::type_name::<I>().split('<').next().unwrap_or_default();
        if !path.ends_with("::HashSet") {
            return self.0.collect_seq(items.into_iter().map(Owned));
        }
        let encode = |item: I::Item| RawValue::from_string(to_string(&item)?);
        let items: serde_json::Result<Vec<_>> = items.into_iter().map(encode).collect();
        let mut items = items.map_err(S::Error::custom)?;
        items.sort_by(|a, b| a.get().cmp(b.get()));
        self.0.collect_seq(items)
    }
}

/// A [`Canonical`] that owns its value.
struct Owned<T>(T);

impl<T: Serialize> Serialize for Owned<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Canonical(&self.0).serialize(serializer)
    }
}

fn check_finite<E: ser::Error>(value: f64) -> Result<(), E> {
    match value.is_finite() {
        true => Ok(()),
        false => Err(E::custom(format_args!("JSON has no number {value}: use an Option or text"))),
    }
}

macro_rules! forward_members {
    ($($state:ident: $($method:ident($($name:ident: $ty:ty)?))+;)*) => {$(
        impl<S: ser::$state> ser::$state for Adapter<S> {
            type Ok = S::Ok;
            type Error = S::Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $($name: $ty,)? value: &T) -> Result<(), S::Error> {
                self.0.$method($($name,)? &Canonical(value))
            })+

            fn end(self) -> Result<S::Ok, S::Error> {
                self.0.end()
            }
        }
    )*};
}

forward_members! {
    SerializeSeq: serialize_element();
    SerializeMap: serialize_key() serialize_value();
    SerializeTuple: serialize_element();
    SerializeStruct: serialize_field(name: &'static str);
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeStructVariant: serialize_field(name: &'static str);
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, HashSet};

    use super::*;

    #[test]
    fn a_hash_set_is_sorted_and_a_list_is_not() {
        let value = (Some(Box::new((0..10).collect::<HashSet<u8>>())), vec![2, 1]);
        assert_eq!(to_string(&value).unwrap(), "[[0,1,2,3,4,5,6,7,8,9],[2,1]]");
    }

    #[test]
    fn a_float_that_is_not_finite_is_refused_at_any_depth() {
        assert!(to_string(&f32::INFINITY).is_err());
        let nested = BTreeMap::from([("a", vec![Some(Ok::<f64, ()>(f64::NAN))])]);
        assert!(to_string(&nested).unwrap_err().to_string().contains("no number NaN"));
    }

    #[test]
    fn other_values_have_the_text_of_serde_json() {
        let raw = RawValue::from_string("[1.10]".to_owned()).unwrap();
        let value = (raw, u128::MAX, 0.1_f32, BTreeMap::from([(1, 'x')]), ());
        assert_eq!(to_string(&value).unwrap(), serde_json::to_string(&value).unwrap());
    }
}
