//! The event types that are linked into this program. `#[event]` adds each one.
//!
//! Pipelines and triggers take any serde type or plain JSON, so they cannot name an event type in a bound.

use std::{borrow::Cow, collections::BTreeMap, sync::LazyLock};

pub use inventory::submit;

/// Converts the JSON of one schema version to the next.
pub type Upcaster = fn(&[u8]) -> Result<Vec<u8>, String>;
/// The tags and the subject of an event.
pub type Labels = (Vec<String>, Option<String>);

/// An event type.
#[derive(Debug)]
pub struct Linked {
    pub name: &'static str,
    pub rust_name: fn() -> &'static str,
    pub upcasters: &'static [Upcaster],
    /// Reads JSON of the newest schema version.
    pub labels: fn(&[u8]) -> Result<Labels, String>,
}

inventory::collect!(Linked);

type Index = BTreeMap<&'static str, Vec<&'static Linked>>;

fn index(key: fn(&Linked) -> &'static str) -> Index {
    let mut index = Index::new();
    inventory::iter::<Linked>().for_each(|it| index.entry(key(it)).or_default().push(it));
    index
}

impl Linked {
    /// Returns the event type that `T` is, also behind a reference, a box or an `Option`.
    #[must_use]
    pub fn of<T: ?Sized>() -> Option<&'static Self> {
        static BY_RUST_NAME: LazyLock<Index> = LazyLock::new(|| index(|it| (it.rust_name)()));
        const WRAPPERS: [&str; 4] =
            ["&", "alloc::boxed::Box<", "alloc::sync::Arc<", "core::option::Option<"];
        let mut name = std::any::type_name::<T>();
        while let Some(inner) = WRAPPERS.iter().find_map(|it| name.strip_prefix(it)) {
            name = inner.trim_end_matches('>');
        }
        only(BY_RUST_NAME.get(name)?)
    }

    /// Returns the type that is stored as `name`, unless several are.
    #[must_use]
    pub fn named(name: &str) -> Option<&'static Self> {
        static BY_NAME: LazyLock<Index> = LazyLock::new(|| index(|it| it.name));
        only(BY_NAME.get(name)?)
    }

    /// Returns the newest schema version.
    #[must_use]
    pub fn schema(&self) -> usize {
        self.upcasters.len() + 1
    }
}

fn only(found: &[&'static Linked]) -> Option<&'static Linked> {
    found.first().copied().filter(|_| found.len() == 1)
}

/// Converts `json` from the version `schema` to the newest.
///
/// # Errors
/// The version is unknown, or an upcaster has failed.
pub fn upcast<'a>(
    upcasters: &[Upcaster],
    schema: u32,
    json: &'a [u8],
) -> Result<Cow<'a, [u8]>, String> {
    let Some(needed) = (schema as usize).checked_sub(1).and_then(|at| upcasters.get(at..)) else {
        let known = upcasters.len() + 1;
        return Err(format!("it has schema version {schema}, and this code knows 1 to {known}"));
    };
    let mut json = Cow::Borrowed(json);
    for (from, upcaster) in (schema..).zip(needed) {
        json = upcaster(&json).map_err(|why| format!("schema version {from}: {why}"))?.into();
    }
    Ok(json)
}
