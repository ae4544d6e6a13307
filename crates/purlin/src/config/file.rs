//! Reads settings from TOML.

use std::{fmt, path::Path, sync::Arc};

use purlin_core::text;
use toml::de::{DeTable, DeValue};

use super::{Config, ConfigError, Origin, Problem, Sources, conflicts, source::Loader, value::Raw};

impl Config {
    /// Reads `path`, then applies overrides from the process environment.
    ///
    /// # Errors
    /// [`ConfigError`] names every problem found, not only the first.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, ConfigError> {
        Sources::new().file(path).process_env().load()
    }
}

impl Sources {
    /// Reads this TOML file; it must exist.
    #[must_use]
    pub fn file(mut self, path: impl AsRef<Path>) -> Self {
        self.file = Some(path.as_ref().to_owned());
        self
    }

    /// Reads this text instead of a file.
    #[must_use]
    pub fn text(mut self, text: impl Into<String>) -> Self {
        self.text = Some(text.into());
        self
    }
}

impl Loader {
    /// Applies the settings in `file`, then those in `text`.
    pub(super) fn toml(
        &mut self,
        file: Option<&Path>,
        text: Option<&str>,
        base: &Path,
    ) -> Result<(), ConfigError> {
        if let Some(path) = file {
            let path: Arc<Path> = Arc::from(path);
            let unreadable = |error: &dyn fmt::Display| {
                ConfigError::one(Problem::new(
                    Origin::Default,
                    "",
                    format!("cannot read {}: {error}", path.display()),
                ))
            };
            let bytes = std::fs::read(&path).map_err(|error| unreadable(&error))?;
            let text = text::decode(&bytes).map_err(|error| unreadable(&error))?;
            self.document(&path, &text, base);
        }
        if let Some(text) = text {
            self.document(&Arc::from(Path::new("purlin.toml")), text, base);
        }
        Ok(())
    }

    fn document(&mut self, path: &Arc<Path>, text: &str, base: &Path) {
        let at =
            |offset: usize| Origin::File { path: Arc::clone(path), line: line_of(text, offset) };
        let table = match DeTable::parse(text) {
            Ok(table) => table,
            Err(error) => {
                let origin = at(error.span().map_or(0, |span| span.start));
                let text = format!("not TOML: {}", error.message());
                self.problems.push(Problem::new(origin, "", text));
                return;
            }
        };
        for (section, content) in table.get_ref() {
            let name = section.get_ref().as_ref();
            // The keys of a capability that is not compiled are refused one by one.
            let is_uncompiled = conflicts::missing_feature(&format!("{name}.")).is_some();
            if !is_uncompiled && !self.keys.iter().any(|key| key.section == name) {
                let origin = at(section.span().start);
                self.problems.push(Problem::new(origin, name, self.keys.suggest_section(name)));
                continue;
            }
            let DeValue::Table(entries) = content.get_ref() else {
                let origin = at(section.span().start);
                let text = format!("is {}, but must be a table: [{name}]", raw(content.get_ref()));
                self.problems.push(Problem::new(origin, name, text));
                continue;
            };
            for (key, value) in entries {
                let path = format!("{name}.{}", key.get_ref());
                self.setting(&path, &raw(value.get_ref()), at(key.span().start), base);
            }
        }
    }
}

fn raw(value: &DeValue<'_>) -> Raw {
    match value {
        DeValue::String(text) => Raw::Text(text.to_string()),
        DeValue::Integer(number) => Raw::Integer(
            i128::from_str_radix(number.as_str(), number.radix())
                .map_or_else(|_| number.as_str().to_owned(), |number| number.to_string()),
        ),
        DeValue::Array(items) => Raw::List(items.iter().map(|item| raw(item.get_ref())).collect()),
        DeValue::Table(table) => Raw::Table(
            table
                .iter()
                .map(|(key, value)| (key.get_ref().to_string(), raw(value.get_ref())))
                .collect(),
        ),
        DeValue::Boolean(is_on) => Raw::Switch(*is_on),
        DeValue::Float(_) | DeValue::Datetime(_) => Raw::Other(value.type_str()),
    }
}

fn line_of(text: &str, offset: usize) -> usize {
    let before = &text.as_bytes()[..offset.min(text.len())];
    1 + before.iter().filter(|&&byte| byte == b'\n').count()
}
