//! What a cell declares to cross its gateways.

use minicbor::{Decode, Encode};
use purlin_pubsub::Pattern;

use crate::{CellError, config::check_cell_name};

/// The names in [`Cells::crdt`](crate::Cells::crdt) begin with this.
pub(crate) const CRDT_PREFIX: &str = "cells/";
/// An imported scope is named after its source: `orders.from-eu`.
pub(crate) const MIRROR_MARK: &str = ".from-";
const DEFAULT_BUDGET: u64 = 4 << 20;
const BUDGET_MIN: u64 = 1 << 10;
const PATTERN_BYTES_MAX: usize = 255;
const SCOPE_BYTES_MAX: usize = 22;

/// Data or calls that may cross between cells. They cross only between cells that both declare the export.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[must_use = "pass it to `Cells::export`"]
pub struct Export {
    #[n(0)]
    pub(crate) kind: Kind,
    #[n(1)]
    pub(crate) pattern: String,
    #[n(2)]
    pub(crate) direction: Direction,
    #[n(3)]
    pub(crate) cells: Vec<String>,
    #[n(4)]
    pub(crate) budget: u64,
    #[n(5)]
    pub(crate) is_compressed: bool,
    #[n(6)]
    pub(crate) is_paused: bool,
    /// Replaces the scope's name in the names of its copies.
    #[n(7)]
    pub(crate) copy_name: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub(crate) enum Kind {
    #[n(0)]
    Topics,
    #[n(1)]
    Crdt,
    #[n(2)]
    Flags,
    #[n(3)]
    Method,
    #[n(4)]
    Events,
    #[n(5)]
    Tenants,
}

const KINDS: [(Kind, &str); 6] = [
    (Kind::Topics, "topics"),
    (Kind::Crdt, "crdt"),
    (Kind::Flags, "flags"),
    (Kind::Method, "method"),
    (Kind::Events, "events"),
    (Kind::Tenants, "tenants"),
];

/// The direction of an export, as the declaring cell sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(index_only)]
#[non_exhaustive]
pub enum Direction {
    /// The cell sends and receives.
    #[default]
    #[n(0)]
    Both,
    /// The cell sends its data, or makes calls.
    #[n(1)]
    Send,
    /// The cell receives data, or answers calls.
    #[n(2)]
    Receive,
}

impl Direction {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Both => "both",
            Self::Send => "send",
            Self::Receive => "receive",
        }
    }
}

impl Export {
    /// Exports the messages of the topics that match `pattern`, at most once.
    pub fn topics(pattern: &str) -> Self {
        Self::new(Kind::Topics, pattern)
    }

    /// Exports the names of [`Cells::crdt`](crate::Cells::crdt) that begin with `prefix`, such as `cells/stock/`.
    pub fn crdt(prefix: &str) -> Self {
        Self::new(Kind::Crdt, prefix)
    }

    /// Exports the flags whose names begin with `prefix`, which may be empty.
    pub fn flags(prefix: &str) -> Self {
        Self::new(Kind::Flags, prefix)
    }

    /// Exports a method of [`Cells::serve`](crate::Cells::serve).
    pub fn method(name: &str) -> Self {
        Self::new(Kind::Method, name)
    }

    /// Exports an event scope. Each other cell stores it as `SCOPE.from-CELL`.
    pub fn events(scope: &str) -> Self {
        Self::new(Kind::Events, scope)
    }

    /// The shipping of tenants to their standbys. Every cell has this export; declare it to change its budget.
    pub fn tenants() -> Self {
        Self::new(Kind::Tenants, "")
    }

    /// Reads a name such as `topics:orders/**` or `flags`.
    ///
    /// # Errors
    /// [`CellError::Invalid`] for an unknown kind.
    pub fn parse(name: &str) -> Result<Self, CellError> {
        let (word, pattern) = name.split_once(':').unwrap_or((name, ""));
        let word = word.to_ascii_lowercase();
        let is_named = |name: &str| name.trim_end_matches('s') == word.trim_end_matches('s');
        let (kind, _) = KINDS.into_iter().find(|(_, name)| is_named(name)).ok_or_else(|| {
            CellError::Invalid(format!(
                "invalid export {name:.80?}: use topics:PATTERN, crdt:PREFIX, flags[:PREFIX], \
                 method:NAME, events:SCOPE or tenants"
            ))
        })?;
        Ok(Self::new(kind, pattern))
    }

    fn new(kind: Kind, pattern: &str) -> Self {
        Self {
            kind,
            pattern: pattern.to_owned(),
            direction: Direction::Both,
            cells: Vec::new(),
            budget: DEFAULT_BUDGET,
            is_compressed: true,
            is_paused: false,
            copy_name: None,
        }
    }

    /// Limits the export to one direction.
    pub fn direction(self, direction: Direction) -> Self {
        Self { direction, ..self }
    }

    /// Limits the export to these cells. By default it applies to all.
    pub fn cells(self, cells: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { cells: cells.into_iter().map(Into::into).collect(), ..self }
    }

    /// Sets the bytes per second that this cell sends to each other cell, after compression. Default 4 MiB.
    pub fn budget(self, bytes_per_second: u64) -> Self {
        Self { budget: bytes_per_second, ..self }
    }

    /// Sets whether this cell compresses what it sends. Default `true`.
    pub fn compressed(self, is_compressed: bool) -> Self {
        Self { is_compressed, ..self }
    }

    /// Stores the events of other cells in `NAME.from-CELL`. A new name begins a new copy from the first event.
    pub fn copied_as(self, name: &str) -> Self {
        Self { copy_name: Some(name.to_owned()), ..self }
    }

    /// Returns the scope that has this cell's copy of the events of `cell`.
    pub(crate) fn copy_of(&self, cell: &str) -> String {
        format!("{}{MIRROR_MARK}{cell}", self.copy_name.as_ref().unwrap_or(&self.pattern))
    }

    /// Returns the name that [`Export::parse`] reads.
    #[must_use]
    pub fn name(&self) -> String {
        let word = KINDS.iter().find(|(kind, _)| *kind == self.kind).map_or("", |(_, word)| word);
        if self.pattern.is_empty() { word.to_owned() } else { format!("{word}:{}", self.pattern) }
    }

    /// Whether the export applies to `cell` in `direction`. It may still be paused.
    pub(crate) fn allows(&self, cell: &str, direction: Direction) -> bool {
        (self.direction == Direction::Both || self.direction == direction)
            && (self.cells.is_empty() || self.cells.iter().any(|it| it == cell))
    }

    pub(crate) fn check(&self) -> Result<(), CellError> {
        CellError::check_size("the pattern's size", self.pattern.len(), PATTERN_BYTES_MAX)?;
        CellError::check_size("the number of cells", self.cells.len(), crate::state::CELLS_MAX)?;
        self.cells.iter().try_for_each(|cell| check_cell_name(cell).map_err(CellError::Invalid))?;
        match self.problem() {
            Some(why) => Err(CellError::Invalid(format!("cannot export {:?}: {why}", self.name()))),
            None => Ok(()),
        }
    }

    fn problem(&self) -> Option<String> {
        let pattern = self.pattern.as_str();
        let is_scope = |c: u8| matches!(c, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.');
        let is_valid = |scope: &str| {
            scope.len() <= SCOPE_BYTES_MAX
                && scope.bytes().all(is_scope)
                && scope.starts_with(char::is_alphanumeric)
        };
        let why = match self.kind {
            kind if kind != Kind::Events && self.copy_name.is_some() => {
                "only events have a copy with a name"
            }
            _ if self.budget < BUDGET_MIN => "the budget must be at least 1 KiB per second",
            _ if pattern.contains(char::is_control) => "it has a control character",
            Kind::Topics if matches!(pattern.split('/').next(), Some("*" | "**" | "purlin")) => {
                "it would match Purlin's own topics; begin with a name, as in topics:orders/**"
            }
            Kind::Topics => return Pattern::parse(pattern).err().map(|error| error.to_string()),
            Kind::Crdt | Kind::Flags if pattern.ends_with('*') => "a prefix has no wildcard",
            Kind::Crdt if !pattern.starts_with(CRDT_PREFIX) => {
                "only names that begin with cells/ can cross, as in crdt:cells/stock/"
            }
            Kind::Method if pattern.is_empty() => "name the method, as in method:price.quote",
            Kind::Events if pattern.contains(MIRROR_MARK) => {
                "this scope is the copy of another cell's scope, so its events would go round in a loop"
            }
            Kind::Events
                if !is_valid(pattern) || !self.copy_name.as_deref().is_none_or(is_valid) =>
            {
                "name a scope of at most 22 bytes, as in events:default"
            }
            Kind::Tenants
                if !pattern.is_empty()
                    || !self.cells.is_empty()
                    || self.direction != Direction::Both =>
            {
                "choose the cells of a tenant with `purlin cells home TENANT --standby CELL`"
            }
            _ => return None,
        };
        Some(why.to_owned())
    }

    /// Whether something would cross under both exports, and so twice.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        let (a, b) = (self.pattern.as_str(), other.pattern.as_str());
        match self.kind {
            kind if kind != other.kind => false,
            Kind::Topics => patterns_overlap(a, b),
            Kind::Crdt | Kind::Flags => a.starts_with(b) || b.starts_with(a),
            Kind::Events => a == b || self.copy_of("") == other.copy_of(""),
            Kind::Method | Kind::Tenants => a == b,
        }
    }
}

fn patterns_overlap(a: &str, b: &str) -> bool {
    let (mut a, mut b) = (a.split('/'), b.split('/'));
    loop {
        match (a.next(), b.next()) {
            (Some("**"), _) | (_, Some("**")) | (None, None) => return true,
            (Some(a), Some(b)) if a == b || a == "*" || b == "*" => {}
            _ => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn export(name: &str) -> Export {
        Export::parse(name).unwrap()
    }

    #[test]
    fn a_name_is_read_in_any_letter_case_and_in_singular_or_plural() {
        assert_eq!(export("Topic:a/B:c").name(), "topics:a/B:c");
        assert_eq!(export("flags:").name(), "flags");
        assert!(Export::parse("orders/**").unwrap_err().to_string().contains("topics:PATTERN"));
    }

    #[test]
    fn an_export_that_would_loop_or_leak_is_refused() {
        for (name, why) in [
            ("events:orders.from-eu", "loop"),
            ("topics:**", "own topics"),
            ("topics:a/**/b", "**"),
            ("crdt:stock", "cells/"),
            ("flags:web*", "wildcard"),
        ] {
            assert!(export(name).check().unwrap_err().to_string().contains(why), "{name}");
        }
    }

    #[test]
    fn exports_overlap_if_one_name_matches_both() {
        for (a, b, expected) in [
            ("topics:a/**", "topics:a", true),
            ("topics:a/*/c", "topics:a/b/*", true),
            ("topics:a/*", "topics:a/b/c", false),
            ("flags", "flags:web", true),
            ("flags:cells/", "crdt:cells/", false),
        ] {
            assert_eq!(export(a).overlaps(&export(b)), expected, "{a} {b}");
            assert_eq!(export(b).overlaps(&export(a)), expected, "{b} {a}");
        }
    }
}
