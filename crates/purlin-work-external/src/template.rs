//! Text with placeholders such as `{args.order}`.

use std::fmt::Write as _;

use serde_json::Value;

use crate::table::suggestion;

/// How a value is written into the text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encoding {
    /// A string without its quotes, and any other value as JSON.
    Plain,
    /// As `Plain`, but percent-encoded.
    Url,
    Json,
}

#[derive(Debug, Clone)]
pub(crate) struct Template {
    /// The text before the first placeholder.
    pub(crate) prefix: String,
    /// The path of each placeholder, and the text that follows it.
    parts: Vec<(String, String)>,
}

impl Template {
    /// Parses `text`, whose placeholders must begin with a path of `scope`. Replaces `{env.NAME}`
    /// immediately. Other braces are text, as in JSON and in `${HOME}`.
    pub(crate) fn parse(text: &str, scope: &[String]) -> Result<Self, String> {
        let mut pieces = text.split('{');
        let mut previous = pieces.next().unwrap_or_default();
        let mut template = Self { prefix: previous.to_owned(), parts: Vec::new() };
        for piece in pieces {
            let is_variable = std::mem::replace(&mut previous, piece).ends_with('$');
            let placeholder = piece.split_once('}').filter(|(path, _)| {
                let is_root = !is_variable && scope.iter().any(|root| root == path);
                is_path(path) && (is_root || path.contains('.'))
            });
            let Some((path, rest)) = placeholder else {
                template.push_text(&format!("{{{piece}"));
                continue;
            };
            if let Some(name) = path.strip_prefix("env.") {
                let value = std::env::var(name).map_err(|error| format!("{{{path}}}: {error}"))?;
                template.push_text(&(value + rest));
            } else if scope.iter().any(|root| is_within(path, root)) {
                template.parts.push((path.to_owned(), rest.to_owned()));
            } else {
                let known: Vec<_> = scope.iter().map(String::as_str).collect();
                return Err(format!("unknown placeholder {{{path}}}{}", suggestion(path, &known)));
            }
        }
        Ok(template)
    }

    pub(crate) fn is_constant(&self) -> bool {
        self.parts.is_empty()
    }

    /// Whether a placeholder reads `root` or a field of it.
    pub(crate) fn reads(&self, root: &str) -> bool {
        self.parts.iter().any(|(path, _)| is_within(path, root))
    }

    /// Replaces each placeholder with its value in `values`.
    pub(crate) fn fill(&self, values: &Value, encoding: Encoding) -> Result<String, String> {
        let mut text = self.prefix.clone();
        for (path, rest) in &self.parts {
            let value = lookup(values, path).ok_or_else(|| format!("{{{path}}} has no value"))?;
            match encoding {
                Encoding::Json => text += &value.to_string(),
                Encoding::Plain => text += &plain(value),
                Encoding::Url => text += &percent_encoded(&plain(value)),
            }
            text += rest;
        }
        Ok(text)
    }

    fn push_text(&mut self, text: &str) {
        self.parts.last_mut().map_or(&mut self.prefix, |(_, rest)| rest).push_str(text);
    }
}

/// Returns the value at a path such as `items.0.sku`.
pub(crate) fn lookup<'a>(value: &'a Value, path: &str) -> Option<&'a Value> {
    path.split('.').try_fold(value, |value, field| match value {
        Value::Array(items) => items.get(field.parse::<usize>().ok()?),
        _ => value.get(field),
    })
}

pub(crate) fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

pub(crate) fn is_word(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_alphanumeric() || "_-".contains(c))
}

fn is_path(text: &str) -> bool {
    text.starts_with(char::is_alphabetic) && text.split('.').all(is_word)
}

fn is_within(path: &str, root: &str) -> bool {
    path.strip_prefix(root).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

fn percent_encoded(text: &str) -> String {
    let mut encoded = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            encoded.push(byte.into());
        } else {
            write!(encoded, "%{byte:02X}").expect("writing to a string cannot fail");
        }
    }
    encoded
}
