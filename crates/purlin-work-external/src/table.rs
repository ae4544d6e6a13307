//! Reads one TOML table. Errors name the full key.

use std::{fmt::Display, ops::RangeInclusive, time::Duration};

use purlin_core::text::{Nearness, nearest};
use toml::Value;

use crate::{
    FileError,
    template::{Place, Template},
};

pub(crate) type Parsed<T> = Result<T, FileError>;

const DURATION_MAX: Duration = Duration::from_secs(3_650 * 86_400);

/// A table whose keys match in any letter case, and with `-` for `_`.
pub(crate) struct Table<'a> {
    /// The keys that lead to the table, each followed by a dot.
    path: String,
    pub(crate) entries: &'a toml::Table,
}

impl<'a> Table<'a> {
    pub(crate) fn root(entries: &'a toml::Table) -> Self {
        Self { path: String::new(), entries }
    }

    /// Refuses keys that are not in `known`.
    pub(crate) fn allow(&self, known: &[&[&str]]) -> Parsed<()> {
        let (known, mut seen) = (known.concat(), Vec::new());
        for key in self.entries.keys() {
            let normal = normalized(key);
            if !known.contains(&&*normal) {
                return Err(self.error(key, &format!("unknown key{}", suggestion(&normal, &known))));
            } else if seen.contains(&normal) {
                return Err(self.error(key, &"the key is set twice"));
            }
            seen.push(normal);
        }
        Ok(())
    }

    pub(crate) fn error(&self, key: &str, text: &dyn Display) -> FileError {
        let path = format!("{}{key}", self.path);
        FileError(format!("{}: {text}", path.trim_end_matches('.').escape_debug()))
    }

    pub(crate) fn get(&self, key: &str) -> Option<&'a Value> {
        let similar = || self.entries.iter().find(|(name, _)| normalized(name) == key);
        self.entries.get(key).or_else(|| similar().map(|(_, value)| value))
    }

    pub(crate) fn text(&self, key: &str) -> Parsed<Option<&'a str>> {
        self.read(key, "a string", &Value::as_str)
    }

    pub(crate) fn required(&self, key: &str) -> Parsed<&'a str> {
        self.text(key)?.ok_or_else(|| self.error(key, &"the key is required"))
    }

    pub(crate) fn list(&self, key: &str) -> Parsed<Option<Vec<&'a str>>> {
        self.read(key, r#"a list of strings, such as ["a", "b"]"#, &|value| {
            value.as_array()?.iter().map(Value::as_str).collect()
        })
    }

    pub(crate) fn statuses(&self, key: &str) -> Parsed<Option<Vec<i32>>> {
        let status =
            |it: &Value| i32::try_from(it.as_integer()?).ok().filter(|it| (1..256).contains(it));
        self.read(key, "a list of exit statuses from 1 to 255, such as [1, 75]", &|value| {
            value.as_array()?.iter().map(status).collect()
        })
    }

    pub(crate) fn switch(&self, key: &str) -> Parsed<bool> {
        Ok(self.read(key, "true or false", &Value::as_bool)? == Some(true))
    }

    pub(crate) fn number(&self, key: &str, range: RangeInclusive<u32>) -> Parsed<Option<u32>> {
        let expected = format!("a whole number from {} to {}", range.start(), range.end());
        self.read(key, &expected, &|value| {
            u32::try_from(value.as_integer()?).ok().filter(|number| range.contains(number))
        })
    }

    pub(crate) fn count(&self, key: &str) -> Parsed<Option<u32>> {
        self.number(key, 1..=1_000_000)
    }

    pub(crate) fn duration(&self, key: &str) -> Parsed<Option<Duration>> {
        let expected = r#"a duration from "1ms" to "3650d", such as "30s""#;
        self.read(key, expected, &|value| duration(value.as_str()?))
    }

    pub(crate) fn rate(&self, key: &str) -> Parsed<Option<(u32, Duration)>> {
        self.read(key, r#"a rate such as "10/s" or "100/5m""#, &|value| {
            let (count, per) = value.as_str()?.split_once('/')?;
            let one = if per.contains(char::is_numeric) { "" } else { "1" };
            let count = count.trim().parse().ok().filter(|count| *count > 0)?;
            Some((count, duration(&format!("{one}{per}"))?))
        })
    }

    /// Reads a string with `parse`.
    #[cfg(feature = "pipelines")]
    pub(crate) fn parsed<T>(
        &self,
        key: &str,
        parse: impl FnOnce(&str) -> Result<T, String>,
    ) -> Parsed<Option<T>> {
        self.text(key)?.map(parse).transpose().map_err(|why| self.error(key, &why))
    }

    #[cfg(feature = "pipelines")]
    pub(crate) fn bytes(&self, key: &str) -> Parsed<Option<usize>> {
        use purlin_host::config::{Kind, value};
        self.read(key, r#"a number of bytes, or a size such as "64KiB" or "1GiB""#, &|size| {
            let text = size.as_str().map_or_else(|| size.to_string(), str::to_owned);
            let kind = Kind::Bytes { min: 0, max: usize::MAX >> 1 };
            match value::Value::read(kind, &value::Raw::Word(text), "".as_ref()) {
                Ok(value::Value::Count(bytes)) => Some(bytes),
                _ => None,
            }
        })
    }

    pub(crate) fn template(
        &self,
        key: &str,
        text: &str,
        scope: &[String],
        place: Place,
    ) -> Parsed<Template> {
        Template::parse(text, scope, place).map_err(|why| self.error(key, &why))
    }

    /// Reads a table whose values are templates.
    pub(crate) fn templates(&self, key: &str, scope: &[String]) -> Parsed<Vec<(String, Template)>> {
        let Some(table) = self.table(key)? else { return Ok(Vec::new()) };
        let mut templates = Vec::new();
        for name in table.entries.keys() {
            templates.push((
                name.clone(),
                table.template(name, table.required(name)?, scope, Place::Text)?,
            ));
        }
        Ok(templates)
    }

    pub(crate) fn table(&self, key: &str) -> Parsed<Option<Self>> {
        let entries = self.read(key, "a table", &Value::as_table)?;
        Ok(entries.map(|entries| Self { path: format!("{}{key}.", self.path), entries }))
    }

    /// Reads the tables `[key.NAME]`.
    pub(crate) fn named_tables(&self, key: &str) -> Parsed<Vec<(&'a str, Self)>> {
        let Some(outer) = self.table(key)? else { return Ok(Vec::new()) };
        let mut tables = Vec::new();
        for name in outer.entries.keys() {
            outer.check_name(name, name)?;
            tables.extend(outer.table(name)?.map(|table| (name.as_str(), table)));
        }
        Ok(tables)
    }

    /// Reads the tables `[[key]]`. Errors count them from 1.
    pub(crate) fn tables(&self, key: &str) -> Parsed<Vec<Self>> {
        let path = format!("{}{key}", self.path);
        let tables =
            self.read(key, &format!("a list of tables, each under [[{path}]]"), &|value| {
                let table = |(item, number): (&'a Value, u32)| {
                    Some(Self { path: format!("{path}[{number}]."), entries: item.as_table()? })
                };
                value.as_array()?.iter().zip(1..).map(table).collect()
            });
        Ok(tables?.unwrap_or_default())
    }

    pub(crate) fn name(&self, key: &str) -> Parsed<Option<&'a str>> {
        self.text(key)?.map(|name| self.check_name(key, name).map(|()| name)).transpose()
    }

    fn check_name(&self, key: &str, name: &str) -> Parsed<()> {
        if name.len() > 100 || purlin_programs::check_name(name).is_err() {
            return Err(self.error(key, &"a name has 1 to 100 letters, digits, '.', '_' and '-'"));
        } else if name.starts_with("purlin.") {
            return Err(self.error(key, &"names that begin with \"purlin.\" are reserved"));
        }
        Ok(())
    }

    fn read<T>(
        &self,
        key: &str,
        expected: &str,
        convert: &dyn Fn(&'a Value) -> Option<T>,
    ) -> Parsed<Option<T>> {
        let refuse = || self.error(key, &format!("must be {expected}"));
        self.get(key).map(|value| convert(value).ok_or_else(refuse)).transpose()
    }
}

/// Returns the end of an error message: the nearest of `known`, or else all of them.
pub(crate) fn suggestion(word: &str, known: &[&str]) -> String {
    match nearest(word, known, Nearness::Similarity(0.8)) {
        Some(nearest) => format!("; did you mean {nearest}?"),
        None if known.is_empty() => String::new(),
        None => format!("; use one of {}", known.join(", ")),
    }
}

pub(crate) fn normalized(key: &str) -> String {
    key.to_ascii_lowercase().replace('-', "_")
}

fn duration(text: &str) -> Option<Duration> {
    let duration = purlin_core::text::parse_duration(&text.trim().to_ascii_lowercase());
    duration.filter(|duration| !duration.is_zero() && *duration <= DURATION_MAX)
}
