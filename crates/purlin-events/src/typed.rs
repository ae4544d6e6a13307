//! Rust types as events, and upcasters for their earlier versions.

use std::borrow::Cow;

use serde::{Serialize, de::DeserializeOwned};

use crate::NewEvent;

/// A Rust type that is stored as an event, in JSON. `#[purlin::event]` implements it.
pub trait EventType: Serialize + DeserializeOwned {
    /// The stored type. It must never change.
    const NAME: &'static str;
    /// The conversions from schema version 1 to 2, from 2 to 3, and so on. Only add to the end.
    const UPCASTERS: &'static [Upcaster] = &[];

    /// Returns the tags with which the event is stored.
    fn tags(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns the subject whose key encrypts the event.
    fn subject(&self) -> Option<String> {
        None
    }
}

/// Converts the JSON of one schema version to the next. Stored events do not change.
pub type Upcaster = fn(&[u8]) -> Result<Vec<u8>, String>;

/// Applies `convert` to JSON. Use it to write an [`Upcaster`] with types.
///
/// # Errors
/// `json` is not an `Old`.
pub fn upcast<Old: DeserializeOwned, New: Serialize>(
    json: &[u8],
    convert: impl FnOnce(Old) -> New,
) -> Result<Vec<u8>, String> {
    let converted = serde_json::from_slice(json).and_then(|old| serde_json::to_vec(&convert(old)));
    converted.map_err(|error| error.to_string())
}

pub(crate) fn schema_of<E: EventType>() -> u32 {
    u32::try_from(E::UPCASTERS.len() + 1).expect("a type has few versions")
}

pub(crate) fn decode<E: EventType>(schema: u32, json: &[u8]) -> Result<E, String> {
    let Some(upcasters) = (schema as usize).checked_sub(1).and_then(|at| E::UPCASTERS.get(at..))
    else {
        let known = schema_of::<E>();
        return Err(format!("it has schema version {schema}, and this code knows 1 to {known}"));
    };
    let mut json = Cow::Borrowed(json);
    for (from, upcaster) in (schema..).zip(upcasters) {
        json = upcaster(&json).map_err(|why| format!("schema version {from}: {why}"))?.into();
    }
    serde_json::from_slice(&json).map_err(|error| error.to_string())
}

/// Returns `names`. In a constant, it does not compile if two are equal.
#[must_use]
pub const fn distinct(names: &'static [&'static str]) -> &'static [&'static str] {
    const fn is_same(left: &[u8], right: &[u8]) -> bool {
        match (left, right) {
            ([a, left @ ..], [b, right @ ..]) => *a == *b && is_same(left, right),
            _ => left.len() == right.len(),
        }
    }
    let mut rest = names;
    while let [name, later @ ..] = rest {
        let mut others = later;
        while let [other, remaining @ ..] = others {
            assert!(!is_same(name.as_bytes(), other.as_bytes()), "two methods handle one type");
            others = remaining;
        }
        rest = later;
    }
    names
}

/// Any number of events: a typed event, a [`NewEvent`], or an `Option`, `Vec`, array or tuple of these.
#[diagnostic::on_unimplemented(message = "`{Self}` is not an event: mark it `#[purlin::event]`")]
pub trait IntoEvents {
    /// Returns the events in order.
    fn into_events(self) -> Vec<NewEvent>;
}

impl<E: EventType> IntoEvents for E {
    fn into_events(self) -> Vec<NewEvent> {
        vec![NewEvent::of(&self)]
    }
}

impl IntoEvents for NewEvent {
    fn into_events(self) -> Vec<NewEvent> {
        vec![self]
    }
}

fn flatten<T: IntoEvents>(all: impl IntoIterator<Item = T>) -> Vec<NewEvent> {
    all.into_iter().flat_map(T::into_events).collect()
}

impl<T: IntoEvents> IntoEvents for Option<T> {
    fn into_events(self) -> Vec<NewEvent> {
        flatten(self)
    }
}

impl<T: IntoEvents> IntoEvents for Vec<T> {
    fn into_events(self) -> Vec<NewEvent> {
        flatten(self)
    }
}

impl<T: IntoEvents, const N: usize> IntoEvents for [T; N] {
    fn into_events(self) -> Vec<NewEvent> {
        flatten(self)
    }
}

macro_rules! tuples {
    ($(($($at:tt $type:ident)*))*) => {$(
        impl<$($type: IntoEvents),*> IntoEvents for ($($type,)*) {
            fn into_events(self) -> Vec<NewEvent> {
                flatten::<Vec<NewEvent>>([$(self.$at.into_events()),*])
            }
        }
    )*};
}

tuples! {
    () (0 A 1 B) (0 A 1 B 2 C) (0 A 1 B 2 C 3 D) (0 A 1 B 2 C 3 D 4 E) (0 A 1 B 2 C 3 D 4 E 5 F)
}
