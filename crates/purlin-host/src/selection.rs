//! Chooses the parts of a backup by their names, such as `keys` or `events/shop`.

use std::fmt;

/// Other words for a part, which the commands and capabilities suggest.
const ALIASES: [(&str, &str); 10] = [
    ("kv", "keys"),
    ("work", "jobs"),
    ("eventstore", "events"),
    ("table", "tables"),
    ("pipeline", "pipelines"),
    ("crdt", "crdts"),
    ("state", "crdts"),
    ("tenants", "cells"),
    ("raft", "groups"),
    ("scopes", "events"),
];
const PATTERN_BYTES_MAX: usize = 512;

/// The values of `--only` and `--skip`. The default has every part.
///
/// A pattern matches its own name and the names below it. One that ends with `*` matches all names with its start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Selection {
    /// Empty for all parts.
    pub only: Vec<String>,
    pub skip: Vec<String>,
}

/// Whether `pattern` selects `name`.
#[must_use]
pub fn matches(pattern: &str, name: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(start) => name.starts_with(start),
        None => name.strip_prefix(pattern).is_some_and(|it| it.is_empty() || it.starts_with('/')),
    }
}

impl Selection {
    /// Reads two lists of patterns with commas between them.
    pub fn parse(only: Option<&str>, skip: Option<&str>) -> Result<Self, String> {
        let list = |text: Option<&str>| -> Result<Vec<String>, String> {
            text.into_iter().flat_map(|it| it.split(',')).map(pattern).collect()
        };
        Ok(Self { only: list(only)?, skip: list(skip)? })
    }

    #[must_use]
    pub fn is_all(&self) -> bool {
        self.only.is_empty() && self.skip.is_empty()
    }

    #[must_use]
    pub fn has(&self, name: &str) -> bool {
        (self.only.is_empty() || self.only.iter().any(|it| matches(it, name))) && !self.skips(name)
    }

    /// Whether a part whose name begins with `start` may be selected.
    #[must_use]
    pub fn may_have(&self, start: &str) -> bool {
        self.has(start) || (self.only.iter().any(|it| it.starts_with(start)) && !self.skips(start))
    }

    #[must_use]
    pub fn skips(&self, name: &str) -> bool {
        self.skip.iter().any(|it| matches(it, name))
    }

    /// Returns a selection that has at least the parts of both.
    #[must_use]
    pub fn widened(mut self, other: &Self) -> Self {
        let lacks = |selection: &Self, pattern: &str| {
            let is_inside = |it: &String| it.starts_with(pattern.trim_end_matches('*'));
            selection.skips(pattern)
                || !(selection.has(pattern) || selection.only.iter().any(is_inside))
        };
        let added = Vec::from_iter(other.skip.iter().filter(|it| lacks(&self, it)).cloned());
        self.skip.retain(|it| lacks(other, it) && !added.contains(it));
        self.skip.extend(added);
        if self.only.is_empty() || other.only.is_empty() {
            self.only.clear();
        } else {
            self.only.retain(|it| !other.only.contains(it));
            self.only.extend_from_slice(&other.only);
        }
        self
    }

    /// Returns the arguments for [`Selection::parse`].
    #[must_use]
    pub fn lists(&self) -> [Option<String>; 2] {
        [&self.only, &self.skip].map(|list| (!list.is_empty()).then(|| list.join(",")))
    }
}

fn pattern(text: &str) -> Result<String, String> {
    let text = text.trim().trim_end_matches('/');
    if text.is_empty() || text.len() > PATTERN_BYTES_MAX || text.contains(char::is_control) {
        return Err(format!("invalid part {text:.80?}: use a name such as keys or events/shop"));
    }
    let (first, rest) = text.split_at(text.find(['/', ':']).unwrap_or(text.len()));
    let first = first.to_ascii_lowercase();
    let first = ALIASES.iter().find(|(alias, _)| *alias == first).map_or(&*first, |it| it.1);
    Ok(rest.get(1..).map_or_else(|| first.to_owned(), |name| format!("{first}/{name}")))
}

impl fmt::Display for Selection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.only.is_empty() {
            true => f.write_str("all parts")?,
            false => f.write_str(&self.only.join(", "))?,
        }
        if self.skip.is_empty() { Ok(()) } else { write!(f, " except {}", self.skip.join(", ")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_whole_words_unless_it_ends_with_a_star() {
        assert!(matches("events", "events/shop") && matches("events/shop", "events/shop"));
        assert!(!matches("events/shop", "events/shop2") && !matches("event", "events/shop"));
        assert!(matches("tables/billing.*", "tables/billing.invoices"));
    }

    #[test]
    fn a_widened_selection_has_the_parts_of_both() {
        let parse = |only, skip| Selection::parse(only, skip).unwrap();
        let first = parse(None, Some("events,jobs"));
        assert_eq!(
            first.widened(&parse(Some("events/a"), None)).to_string(),
            "all parts except jobs"
        );
        let both = parse(Some("tables"), None).widened(&parse(Some("jobs"), None));
        assert_eq!(both.to_string(), "tables, jobs");
        let both = parse(Some("events/a"), None).widened(&parse(None, Some("jobs,events")));
        assert_eq!(both.to_string(), "all parts except jobs");
        assert!(parse(None, Some("events/a*")).widened(&parse(Some("events/a"), None)).is_all());
    }

    #[test]
    fn patterns_are_read_as_people_type_them() {
        let selection = Selection::parse(Some(" KV, Table:Users,events/"), None).unwrap();
        assert_eq!(selection.only, ["keys", "tables/Users", "events"]);
        Selection::parse(Some(""), None).unwrap_err();
    }

    #[test]
    fn a_group_is_read_if_one_of_its_tables_is_selected() {
        let selection = Selection::parse(Some("tables/a.x,events"), Some("events/*")).unwrap();
        assert!(selection.may_have("tables/") && selection.may_have("tables/a."));
        assert!(!selection.may_have("tables/b.") && !selection.may_have("events/"));
    }
}
