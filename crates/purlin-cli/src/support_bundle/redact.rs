//! Removes secrets from the responses that go into a support bundle.
//!
//! Nodes keep their own secrets in files and serve only the paths. This module covers what an operator
//! may have put elsewhere, for example into a label or a URL.

use purlin_command::files::Secret;
use serde_json::Value;

const REMOVED: &str = "[removed]";

/// A name that contains one of these words names a secret, unless it ends like the name of a path.
const SECRET_WORDS: [&str; 9] = [
    "password",
    "passwd",
    "passphrase",
    "secret",
    "token",
    "credential",
    "apikey",
    "accesskey",
    "privatekey",
];
const PATH_ENDINGS: [&str; 3] = ["file", "dir", "path"];

/// Removes known tokens, private keys, the credentials in URLs, and values with a secret's name.
pub(super) struct Redactor {
    known: Vec<Secret>,
}

impl Redactor {
    pub(super) fn new(known: Vec<Secret>) -> Self {
        Self { known }
    }

    /// Returns `value` as indented JSON.
    pub(super) fn document(&self, value: Value) -> String {
        format!("{:#}\n", self.value(value))
    }

    pub(super) fn value(&self, value: Value) -> Value {
        match value {
            Value::String(text) => self.text(&text).into(),
            Value::Array(items) => items.into_iter().map(|item| self.value(item)).collect(),
            Value::Object(fields) => {
                // A configuration key is an object with the fields `key` and `value`.
                let key = fields.get("key").and_then(Value::as_str).unwrap_or_default().to_owned();
                let field = |(name, value): (String, Value)| {
                    let is_secret = names_secret(&name) || (name == "value" && names_secret(&key));
                    let is_secret = is_secret && value.as_str().is_some_and(|it| !is_number(it));
                    (self.text(&name), if is_secret { REMOVED.into() } else { self.value(value) })
                };
                fields.into_iter().map(field).collect()
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => value,
        }
    }

    pub(super) fn text(&self, text: &str) -> String {
        let remove = |text: String, secret: &Secret| text.replace(secret.reveal(), REMOVED);
        let text = self.known.iter().fold(text.to_owned(), remove);
        without_assignments(&without_url_credentials(&without_pem(&text)))
    }
}

fn names_secret(name: &str) -> bool {
    let name = name.to_lowercase().replace(['_', '-', '.'], "");
    SECRET_WORDS.iter().any(|word| name.contains(word))
        && !PATH_ENDINGS.iter().any(|ending| name.ends_with(ending))
}

/// Whether `text` is a short number, such as a limit per token.
fn is_number(text: &str) -> bool {
    text.parse::<u16>().is_ok()
}

fn without_pem(mut text: &str) -> String {
    let mut kept = String::new();
    while let Some((before, block)) = text.split_once("-----BEGIN") {
        kept.extend([before, REMOVED]);
        let end = block.split_once("-----END").and_then(|(_, rest)| rest.split_once("-----"));
        text = end.map_or("", |(_, after)| after);
    }
    kept + text
}

fn without_url_credentials(mut text: &str) -> String {
    let mut kept = String::new();
    while let Some((before, rest)) = text.split_once("://") {
        kept.extend([before, "://"]);
        // A password may contain an unescaped `/` or `@`, so this looks past the host.
        let url = rest.split(|c: char| c.is_whitespace() || c == '"').next().unwrap_or_default();
        let at = url.rfind('@');
        kept.extend(at.map(|_| REMOVED));
        text = &rest[at.unwrap_or(0)..];
    }
    kept + text
}

/// Removes the value of each `name=value` and `name = "value"` that has a secret's name.
fn without_assignments(mut text: &str) -> String {
    let is_name = |c: char| c.is_alphanumeric() || "_-.".contains(c);
    let mut kept = String::new();
    while let Some((before, rest)) = text.split_once('=') {
        kept.extend([before, "="]);
        text = rest;
        let name = before.trim_end_matches([' ', '"']).rsplit(|c| !is_name(c)).next();
        if name.is_some_and(names_secret) {
            let (replacement, after) = skip_value(rest.trim_start_matches(' '));
            kept.push_str(&replacement);
            text = after;
        }
    }
    kept + text
}

/// Returns the replacement for the value at the start of `text`, and the text after the value.
fn skip_value(text: &str) -> (String, &str) {
    let Some(quoted) = text.strip_prefix('"') else {
        let end = text.find(|c: char| c.is_whitespace() || "&\"".contains(c));
        return (REMOVED.to_owned(), &text[end.unwrap_or(text.len())..]);
    };
    let mut chars = quoted.chars();
    while let Some(c) = chars.next().filter(|c| *c != '"') {
        if c == '\\' {
            chars.next();
        }
    }
    (format!("\"{REMOVED}\""), chars.as_str())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn redactor() -> Redactor {
        Redactor::new(vec![Secret::new("known-SECRET")])
    }

    #[test]
    fn secrets_are_removed_from_text() {
        for (text, expected) in [
            ("Bearer known-SECRET.", "Bearer [removed]."),
            ("postgres://ada:p/w@x@db/jobs up", "postgres://[removed]@db/jobs up"),
            ("https://h/?API-Key=abc&page=2", "https://h/?API-Key=[removed]&page=2"),
            (
                r#"{ "db_password" = "a \" b", é = "1" }"#,
                r#"{ "db_password" ="[removed]", é = "1" }"#,
            ),
            ("a -----BEGIN KEY-----\nMII\n-----END KEY----- b", "a [removed] b"),
            ("a -----BEGIN KEY-----\nMII", "a [removed]"),
        ] {
            assert_eq!(redactor().text(text), expected);
        }
    }

    #[test]
    fn a_field_or_setting_with_the_name_of_a_secret_loses_its_value() {
        let document = json!([{ "Slack-Token": "abc" }, { "key": "db.password", "value": "abc" }]);
        assert!(!redactor().document(document).contains("abc"));
    }

    #[test]
    fn paths_numbers_and_plain_urls_are_kept() {
        let document = json!({
            "fencing_token": 7,
            "text": "n1@17 at http://n1:4900/v1 has zone=a",
            "keys": [
                { "key": "http.token_file", "value": "\"/etc/purlin/token\"" },
                { "key": "http.tokens_max", "value": "100" },
            ],
        });
        assert_eq!(redactor().value(document.clone()), document);
    }
}
