//! Rust types as events, and upcasters for their earlier versions.

use purlin_core::event_types::{self, Linked};
use purlin_host::deploy::Shape;
use serde::{Serialize, de::DeserializeOwned};

use crate::{EventError, NewEvent, Scope, event::body::Field};

/// A Rust type that is stored as an event, in JSON. `#[purlin::event]` implements it.
pub trait EventType: Serialize + DeserializeOwned {
    /// The stored type. It must never change.
    const NAME: &'static str;
    /// The Rust path of a type whose name is only that of its struct. Another module may have a struct of that name.
    #[doc(hidden)]
    const PATH: Option<&'static str> = None;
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
    let converted = read(json).and_then(|old| serde_json::to_vec(&convert(old)));
    converted.map_err(|error| error.to_string())
}

/// Describes `E` for [`deploy::check`](purlin_host::deploy::check). A new upcaster permits any change.
pub fn shape<E: EventType>() -> Shape {
    Shape::json::<E>(&format!("event {}", E::NAME)).version(schema_of::<E>())
}

pub(crate) fn schema_of<E: EventType>() -> u32 {
    u32::try_from(E::UPCASTERS.len() + 1).expect("a type has few versions")
}

pub(crate) fn decode<E: EventType>(schema: u32, json: &[u8]) -> Result<E, String> {
    let json = event_types::upcast(E::UPCASTERS, schema, json)?;
    read(&json).map_err(|error| error.to_string())
}

/// Decodes a user's value, which another release may have written.
pub(crate) fn read<T: DeserializeOwned>(stored: &[u8]) -> serde_json::Result<T> {
    purlin_core::read_json!(stored)
}

/// Returns the entry that `#[event]` links into the program.
#[must_use]
pub const fn linked<E: EventType>() -> Linked {
    let labels = |json: &[u8]| {
        let event = read::<E>(json).map_err(|error| error.to_string())?;
        Ok((event.tags(), event.subject()))
    };
    Linked { name: E::NAME, rust_name: std::any::type_name::<E>, upcasters: E::UPCASTERS, labels }
}

impl Scope {
    /// Notes that a reader on this node takes the events of the type `name` for the struct at `path`.
    #[doc(hidden)]
    pub fn expect_type(&self, name: &'static str, path: Option<&'static str>) {
        if let Some(path) = path {
            self.0.expected_types.write().entry(name).or_default().insert(path);
        }
    }

    /// Refuses an event that this node's readers would all take for another struct.
    pub(crate) fn check_type(&self, event: &NewEvent) -> Result<(), EventError> {
        let Some((own, name)) = event.path.0.zip(event.text(Field::Kind)) else { return Ok(()) };
        let expected = self.0.expected_types.read();
        match expected.get(name).filter(|it| !it.contains(own)).and_then(|it| it.first()) {
            Some(other) => Err(EventError::Invalid(format!(
                "{own} and {other} are both stored as {name}, so a reader of one would get the other: give one \
                 another name with `#[purlin::event(name = \"…\")]`, or state that name if they are one type"
            ))),
            None => Ok(()),
        }
    }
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
