//! The keys that a configuration accepts.

mod table;

use parking_lot::Mutex;
use purlin_host::{config::KeySpec, node::Declaration};

use self::table::KEYS;
use super::Kind;
use crate::capabilities::{self, BUILT_IN};

const COUNT: usize = {
    let (mut count, mut capabilities) = (KEYS.len(), BUILT_IN);
    while let [capability, later @ ..] = capabilities {
        count += capability.declaration.keys.len();
        capabilities = later;
    }
    count
};

/// The keys of the node, and then those of the compiled capabilities.
const ALL: &[Key] = &{
    let mut all = [KEYS[0]; COUNT];
    let (own, mut unfilled) = all.split_at_mut(KEYS.len());
    own.copy_from_slice(KEYS);
    let mut capabilities = BUILT_IN;
    while let [capability, later @ ..] = capabilities {
        let mut specs = capability.declaration.keys;
        while let [spec, rest @ ..] = specs {
            let (key, others) = unfilled.split_first_mut().expect("COUNT includes every key");
            *key = Key::of(spec);
            (unfilled, specs) = (others, rest);
        }
        capabilities = later;
    }
    all
};

/// The keys of the application's capabilities. An `EffectiveSetting` needs each as a static
/// reference. They come from constants, so the program bounds their number.
static ADDED: Mutex<Vec<(KeySpec, &'static Key)>> = Mutex::new(Vec::new());

/// A key of `purlin.toml`: its name, the type and bounds of its value, and its default.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Key {
    /// The TOML table that contains the key.
    pub section: &'static str,
    /// The key's name within its table.
    pub name: &'static str,
    /// The type and bounds of the value.
    pub kind: Kind,
    /// The default as it would be written in the environment; `None` means unset.
    pub default: Option<&'static str>,
    /// Whether a node that `purlin join` adds copies the value from the member that admits it.
    pub is_inherited: bool,
    /// Describes the key's effect, its trade-offs and the source of its default.
    pub doc: &'static str,
}

impl Key {
    /// Returns the keys of the node and of the compiled capabilities, grouped by section.
    #[must_use]
    pub const fn all() -> &'static [Self] {
        ALL
    }

    /// `section.key`, as error messages and [`Sources::set`](super::Sources::set) name it.
    #[must_use]
    pub fn path(&self) -> String {
        format!("{}.{}", self.section, self.name)
    }

    /// The environment variable that overrides it: `PURLIN_SECTION__KEY`.
    #[must_use]
    pub fn env(&self) -> String {
        format!("PURLIN_{}__{}", self.section.to_uppercase(), self.name.to_uppercase())
    }

    const fn of(spec: &KeySpec) -> Self {
        let &KeySpec { section, name, kind, default, is_inherited, doc, .. } = spec;
        Self { section, name, kind, default, is_inherited, doc }
    }

    /// Whether a capability declares this key as live.
    pub(super) fn is_declared_live(&self) -> bool {
        let is_this = |spec: &KeySpec| spec.is_live && Self::of(spec) == *self;
        capabilities::declarations().iter().flat_map(|it| it.keys).any(is_this)
            || ADDED.lock().iter().any(|(spec, _)| is_this(spec))
    }
}

/// The keys that one configuration accepts.
#[derive(Debug)]
pub(super) struct Keys(pub(super) Vec<&'static Key>);

impl Keys {
    /// Lists the built-in keys, and then those of `added`.
    pub(super) fn with(added: &[Declaration]) -> Self {
        let mut known = ADDED.lock();
        let added = added.iter().flat_map(|it| it.keys).map(|spec| {
            let found = known.iter().find(|(known, _)| known == spec).map(|(_, key)| *key);
            found.unwrap_or_else(|| {
                let key = &*Box::leak(Box::new(Key::of(spec)));
                known.push((*spec, key));
                key
            })
        });
        Self(Key::all().iter().chain(added).collect())
    }

    pub(super) fn find(&self, path: &str) -> Option<&'static Key> {
        let (section, name) = path.split_once('.')?;
        self.iter().find(|key| key.section == section && key.name == name)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &'static Key> {
        self.0.iter().copied()
    }

    /// Builds the error text for an unknown key, suggesting the most similar known key.
    pub(super) fn suggest(&self, unknown: &str) -> String {
        let (section, name) = unknown.split_once('.').unwrap_or((unknown, ""));
        // A key in the wrong table matches by name, although its full path may resemble no key.
        let misplaced = self.iter().find(|key| key.name == name).map(Key::path);
        let nearest =
            misplaced.or_else(|| nearest(unknown, self.iter().map(Key::path))).or_else(|| {
                let siblings = self.iter().filter(|key| key.section == section);
                nearest(name, siblings.map(|key| key.name.to_owned()))
                    .map(|key| format!("{section}.{key}"))
            });
        match nearest {
            Some(nearest) => format!("is unknown; did you mean {nearest}?"),
            None if self.iter().any(|key| key.section == section) => {
                let known: Vec<_> =
                    self.iter().filter(|key| key.section == section).map(|key| key.name).collect();
                format!("is unknown; the keys of [{section}] are {}", known.join(", "))
            }
            None => {
                let mut known: Vec<_> = self.iter().map(|key| key.section).collect();
                known.dedup();
                format!("is unknown; sections are {}", known.join(", "))
            }
        }
    }

    /// As [`Keys::suggest`], for the name of a table.
    pub(super) fn suggest_section(&self, unknown: &str) -> String {
        let mut known: Vec<_> = self.iter().map(|key| key.section).collect();
        known.dedup();
        if let Some(key) = self.iter().find(|key| key.name == unknown) {
            return format!("must be inside a section; did you mean {}?", key.path());
        }
        match nearest(unknown, known.iter().map(|&section| section.to_owned())) {
            Some(nearest) => format!("is unknown; did you mean [{nearest}]?"),
            None => format!("is unknown; sections are {}", known.join(", ")),
        }
    }
}

fn nearest(word: &str, known: impl Iterator<Item = String>) -> Option<String> {
    // Below this threshold, unrelated keys of one section match (checked on all pairs).
    purlin_core::text::nearest(word, known, purlin_core::text::Nearness::Similarity(0.85))
}
