//! Text with placeholders such as `{args.order}`.

use std::fmt::Write as _;

use crate::{json, table::suggestion};

/// What kind of text a template is. With the text around a placeholder, it decides the encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    /// A variable, a header or a body of plain text.
    Text,
    /// One argument of a command.
    Argument,
    Url,
    Form,
    Json,
    Xml,
}

/// How a value is written into the text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Encoding {
    /// A string without its quotes, and any other value as JSON.
    Plain,
    /// As `Plain`, but never empty or null, and unable to leave its directory.
    FileName,
    /// As `Plain`, but percent-encoded.
    Percent,
    /// As `Percent`, but never empty or null.
    Segment,
    JsonValue,
    /// As `Plain`, but escaped for the inside of a JSON string.
    JsonString,
    Xml,
}

#[derive(Debug, Clone)]
pub(crate) struct Template {
    /// The text before the first placeholder.
    pub(crate) prefix: String,
    parts: Vec<Part>,
    /// Whether the value of an `{env.NAME}` has characters that a script would interpret.
    has_special_variable: bool,
}

/// A placeholder and the text that follows it.
#[derive(Debug, Clone)]
struct Part {
    path: String,
    encoding: Encoding,
    rest: String,
}

impl Template {
    /// Parses `text`, whose placeholders must begin with a path of `scope`. Replaces `{env.NAME}`
    /// immediately. Other braces are text, as in JSON and in `${HOME}`.
    pub(crate) fn parse(text: &str, scope: &[String], place: Place) -> Result<Self, String> {
        Self::parse_with(text, scope, place, &|name| std::env::var(name))
    }

    /// As [`Template::parse`], but reads variables with `variable`.
    pub(crate) fn parse_with(
        text: &str,
        scope: &[String],
        place: Place,
        variable: &dyn Fn(&str) -> Result<String, std::env::VarError>,
    ) -> Result<Self, String> {
        let mut pieces = text.split('{');
        let mut previous = pieces.next().unwrap_or_default();
        let mut template =
            Self { prefix: previous.to_owned(), parts: Vec::new(), has_special_variable: false };
        for piece in pieces {
            let is_variable = std::mem::replace(&mut previous, piece).ends_with('$');
            let placeholder = piece.split_once('}').filter(|(path, _)| {
                let is_root =
                    !is_variable && (*path == "result" || scope.iter().any(|root| root == path));
                is_path(path) && (is_root || path.contains('.'))
            });
            let Some((path, rest)) = placeholder else {
                template.push_text(&format!("{{{piece}"));
                continue;
            };
            let encoding = place.encoding(&template.sample(), rest);
            if let Some(name) = path.strip_prefix("env.") {
                let value = variable(name).map_err(|error| format!("{{{path}}}: {error}"))?;
                let is_inert = |c: char| c.is_alphanumeric() || "_-./:@=+,".contains(c);
                template.has_special_variable |= !value.chars().all(is_inert);
                let value = match encoding {
                    Encoding::JsonValue => json::from_text(&value),
                    _ => json::quoted(&value),
                };
                template.push_text(&(encoding.apply(path, &value)? + rest));
            } else if scope.iter().any(|root| is_within(path, root)) {
                template.parts.push(Part { path: path.into(), encoding, rest: rest.into() });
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

    /// Whether no placeholder can add code if the text is run as a script.
    pub(crate) fn is_safe_as_script(&self) -> bool {
        self.is_constant() && !self.has_special_variable
    }

    /// Returns the path of each placeholder that reads `root` or a field of it.
    pub(crate) fn paths_within(&self, root: &str) -> Vec<&str> {
        self.parts.iter().map(|it| it.path.as_str()).filter(|it| is_within(it, root)).collect()
    }

    /// Returns the text with `0` for each placeholder.
    pub(crate) fn sample(&self) -> String {
        self.parts.iter().fold(self.prefix.clone(), |text, part| text + "0" + &part.rest)
    }

    /// Checks that the text is JSON if its placeholders are numbers, or else if they are strings,
    /// as the name of a field must be.
    pub(crate) fn check_json(&self) -> Result<(), serde_json::Error> {
        let parse_with = |value: &str| {
            let text = self.parts.iter().fold(self.prefix.clone(), |text, part| {
                text + if part.encoding == Encoding::JsonValue { value } else { "1" } + &part.rest
            });
            serde_json::from_str::<&serde_json::value::RawValue>(&text).map(drop)
        };
        parse_with("1").or_else(|_not_with_numbers| parse_with("\"\""))
    }

    /// Replaces each placeholder with its value in the JSON object `values`.
    pub(crate) fn fill(&self, values: &str) -> Result<String, String> {
        let mut text = self.prefix.clone();
        for Part { path, encoding, rest } in &self.parts {
            let value = json::lookup(values, path);
            let value = value.ok_or_else(|| format!("{{{path}}} has no value"))?;
            text += &encoding.apply(path, value)?;
            text += rest;
        }
        Ok(text)
    }

    fn push_text(&mut self, text: &str) {
        self.parts.last_mut().map_or(&mut self.prefix, |part| &mut part.rest).push_str(text);
    }
}

impl Place {
    /// Returns the encoding of a placeholder between the texts `before` and `after`.
    fn encoding(self, before: &str, after: &str) -> Encoding {
        match self {
            Self::Argument if before.ends_with('/') || after.starts_with('/') => Encoding::FileName,
            Self::Text | Self::Argument => Encoding::Plain,
            Self::Url => match before.split_once("://") {
                Some((_, rest)) if rest.contains('?') => Encoding::Percent,
                Some((_, rest)) if rest.contains('/') => Encoding::Segment,
                // Only a variable of the node may stand here, and it may hold a whole URL.
                _ => Encoding::Plain,
            },
            Self::Form => Encoding::Percent,
            Self::Json if ends_within_string(before) => Encoding::JsonString,
            Self::Json => Encoding::JsonValue,
            Self::Xml => Encoding::Xml,
        }
    }
}

impl Encoding {
    /// Encodes `value`, which is the JSON text of the placeholder `path`.
    fn apply(self, path: &str, value: &str) -> Result<String, String> {
        if matches!(self, Self::FileName | Self::Segment) && matches!(value, "null" | "\"\"") {
            return Err(format!("{{{path}}} is empty or null, so the path would lack a segment"));
        }
        let leaves = |text: &str| {
            text.split('/').any(|it| it == "..") || text.chars().all(|c| "./".contains(c))
        };
        if self == Self::FileName && !path.starts_with("env.") && leaves(&json::plain(value)) {
            return Err(format!(
                "{{{path}}} has \".\" or \"..\", so the path would name another directory"
            ));
        }
        Ok(match self {
            Self::Plain | Self::FileName => json::plain(value),
            Self::Percent | Self::Segment => percent_encoded(&json::plain(value)),
            Self::JsonValue => value.to_owned(),
            Self::JsonString => {
                let quoted = json::quoted(&json::plain(value));
                quoted[1..quoted.len() - 1].to_owned()
            }
            Self::Xml => {
                let entities = [
                    ('&', "&amp;"),
                    ('<', "&lt;"),
                    ('>', "&gt;"),
                    ('"', "&quot;"),
                    ('\'', "&#39;"),
                ];
                entities.iter().fold(json::plain(value), |text, (from, to)| text.replace(*from, to))
            }
        })
    }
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

fn ends_within_string(json: &str) -> bool {
    let (mut bytes, mut is_within) = (json.bytes(), false);
    while let Some(byte) = bytes.next() {
        if byte == b'\\' {
            bytes.next();
        }
        is_within ^= byte == b'"';
    }
    is_within
}

pub(crate) fn percent_encoded(text: &str) -> String {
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
