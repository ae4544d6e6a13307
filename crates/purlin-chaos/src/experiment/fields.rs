//! Reads typed values from a TOML table. Each error names its line.

use std::{ops::RangeInclusive, time::Duration};

use purlin_core::text::{Nearness, nearest};
use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use crate::protocol::millis;

/// The reason why an experiment file is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {text}")]
pub struct FileError {
    line: usize,
    text: String,
}

impl FileError {
    pub(super) fn at(file: &str, offset: usize, text: String) -> Self {
        Self { line: 1 + file.bytes().take(offset).filter(|byte| *byte == b'\n').count(), text }
    }
}

/// Ignores letter case and the choice of separator.
pub(super) fn normalize(word: &str) -> String {
    word.to_ascii_lowercase().replace(['-', ' '], "_")
}

/// Names the nearest of the `known` words, or lists them if none is near.
pub(crate) fn suggest(word: &str, known: &[&str]) -> String {
    match nearest(&normalize(word), known, Nearness::Similarity(0.85)) {
        Some(nearest) => format!("did you mean `{nearest}`?"),
        None => format!("use one of {}", known.join(", ")),
    }
}

/// A table of the file. A missing table has no keys.
pub(super) struct Fields<'a> {
    file: &'a str,
    offset: usize,
    table: Option<&'a DeTable<'a>>,
}

impl<'a> Fields<'a> {
    pub(super) fn root(file: &'a str, table: &'a DeTable<'a>) -> Self {
        Self { file, offset: 0, table: Some(table) }
    }

    pub(super) fn error(&self, key: &str, why: &str) -> FileError {
        let offset = self.get(key).map_or(self.offset, |value| value.span().start);
        FileError::at(self.file, offset, format!("`{key}` {why}"))
    }

    /// Refuses all keys but `known`, and two spellings of one key.
    pub(super) fn allow(&self, known: &[&str]) -> Result<(), FileError> {
        let mut seen = Vec::new();
        for (key, _) in self.table.into_iter().flatten() {
            let name = normalize(key.get_ref());
            if !known.contains(&name.as_str()) {
                let text = format!("unknown key {:?}: {}", key.get_ref(), suggest(&name, known));
                return Err(FileError::at(self.file, key.span().start, text));
            } else if seen.contains(&name) {
                return Err(self.error(&name, "is set twice"));
            }
            seen.push(name);
        }
        Ok(())
    }

    pub(super) fn table(&self, key: &str) -> Result<Self, FileError> {
        let Some(value) = self.get(key) else { return Ok(Self { table: None, ..*self }) };
        self.child(value).ok_or_else(|| self.error(key, &format!("must be a table: [{key}]")))
    }

    pub(super) fn tables(&self, key: &str) -> Result<Vec<Self>, FileError> {
        let tables: Option<_> = self.items(key).iter().map(|item| self.child(item)).collect();
        tables.ok_or_else(|| self.error(key, &format!("must be tables: [[{key}]]")))
    }

    pub(super) fn text(&self, key: &str) -> Result<Option<&'a str>, FileError> {
        let Some(value) = self.get(key) else { return Ok(None) };
        value.get_ref().as_str().map(Some).ok_or_else(|| self.error(key, "must be a string"))
    }

    /// Reads one string or a list of strings. The result is empty only if the key is missing.
    pub(super) fn list(&self, key: &str) -> Result<Vec<String>, FileError> {
        let items = self.items(key).iter().map(|item| item.get_ref().as_str().map(str::to_owned));
        let list: Option<Vec<_>> = items.collect();
        list.filter(|list| !list.is_empty() || self.get(key).is_none())
            .ok_or_else(|| self.error(key, "must be a string or a non-empty list of strings"))
    }

    pub(super) fn switch(&self, key: &str) -> Result<bool, FileError> {
        let value = self.get(key).map_or(Some(false), |value| value.get_ref().as_bool());
        value.ok_or_else(|| self.error(key, "must be true or false"))
    }

    /// Returns the index of the value in `known`.
    pub(super) fn choice(
        &self,
        key: &str,
        known: &[&str],
        default: Option<usize>,
    ) -> Result<usize, FileError> {
        match self.text(key)? {
            Some(word) => self.position(key, word, known),
            None => default
                .ok_or_else(|| self.error(key, &format!("is missing: {}", suggest("", known)))),
        }
    }

    pub(super) fn position(
        &self,
        key: &str,
        word: &str,
        known: &[&str],
    ) -> Result<usize, FileError> {
        let position = known.iter().position(|known| *known == normalize(word));
        position.ok_or_else(|| {
            self.error(key, &format!("cannot be {word:?}: {}", suggest(word, known)))
        })
    }

    pub(super) fn number(
        &self,
        key: &str,
        bound: RangeInclusive<u64>,
        default: Option<u64>,
    ) -> Result<u64, FileError> {
        let number = self.get(key).map_or(default, |value| {
            let integer = value.get_ref().as_integer()?;
            u64::from_str_radix(integer.as_str(), integer.radix()).ok()
        });
        number.filter(|number| bound.contains(number)).ok_or_else(|| {
            self.error(
                key,
                &format!("needs a whole number from {} to {}", bound.start(), bound.end()),
            )
        })
    }

    /// Reads a duration, in milliseconds.
    pub(super) fn millis(
        &self,
        key: &str,
        bound: RangeInclusive<u64>,
        default: Option<u64>,
    ) -> Result<u64, FileError> {
        let ms = self.get(key).map_or(default, |value| {
            purlin_core::text::parse_duration(value.get_ref().as_str()?).map(millis)
        });
        ms.filter(|ms| bound.contains(ms)).ok_or_else(|| {
            let [min, max] = [*bound.start(), *bound.end()].map(Duration::from_millis);
            self.error(key, &format!("needs a duration from {min:?} to {max:?}, such as \"2s\""))
        })
    }

    fn get(&self, key: &str) -> Option<&'a Spanned<DeValue<'a>>> {
        self.table?
            .iter()
            .find(|(name, _)| normalize(name.get_ref()) == key)
            .map(|(_, value)| value)
    }

    fn items(&self, key: &str) -> &'a [Spanned<DeValue<'a>>] {
        let Some(value) = self.get(key) else { return &[] };
        match value.get_ref() {
            DeValue::Array(items) => items,
            _ => std::slice::from_ref(value),
        }
    }

    fn child(&self, value: &'a Spanned<DeValue<'a>>) -> Option<Self> {
        let table = Some(value.get_ref().as_table()?);
        Some(Self { file: self.file, offset: value.span().start, table })
    }
}
