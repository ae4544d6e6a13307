//! The catalogue of checks, read from `checks.txt`.

use std::sync::LazyLock;

use serde::Serialize;

use crate::{InputError, Severity, text};

const SOURCE: &str = include_str!("../checks.txt");

/// The description of one check.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct Check {
    /// The stable id, such as `QUORUM-001`.
    pub id: &'static str,
    /// How much a failure matters.
    pub severity: Severity,
    /// The question. Yes means pass.
    pub question: &'static str,
    /// Why the check exists.
    pub why: &'static str,
    /// How the check is measured, with its thresholds. `None` if an operator must answer it.
    pub measured: Option<&'static str>,
    /// The consequence of a failure.
    pub impact: &'static str,
    /// The remedy. A report replaces placeholders such as `{node}` with real names.
    pub fix: &'static str,
    /// The checklist items and failure modes that the check covers.
    pub covers: Vec<&'static str>,
}

impl Check {
    /// Returns all checks, in the order of the catalogue.
    #[must_use]
    pub fn all() -> &'static [Self] {
        static ALL: LazyLock<Vec<Check>> = LazyLock::new(|| Check::parse_all(SOURCE));
        &ALL
    }

    /// Returns the checks of an Erlang cluster.
    #[doc(hidden)]
    #[must_use]
    pub fn of_beam() -> &'static [Self] {
        static ALL: LazyLock<Vec<Check>> =
            LazyLock::new(|| Check::parse_all(include_str!("../beam-checks.txt")));
        &ALL
    }

    /// Parses a catalogue. For Purlin's own crates.
    #[doc(hidden)]
    #[must_use]
    pub fn parse_all(source: &'static str) -> Vec<Self> {
        source.split("\n\n").filter_map(Self::parse).collect()
    }

    /// Finds a check by id. Accepts any letter case, `_` for `-`, and omitted leading zeros.
    ///
    /// # Errors
    /// [`InputError`] with the nearest id.
    pub fn find(id: &str) -> Result<&'static Self, InputError> {
        Self::find_among(Self::all(), id)
    }

    /// As [`Check::find`], in another catalogue. For Purlin's own crates.
    #[doc(hidden)]
    pub fn find_among<'a>(checks: &'a [Self], id: &str) -> Result<&'a Self, InputError> {
        let id = text::one_line(id.trim());
        let upper = id.to_uppercase();
        let (area, number) = upper.split_once(['-', '_']).unwrap_or((&upper, ""));
        let wanted = format!("{area}-{number:0>3}");
        checks.iter().find(|check| check.id == wanted).ok_or_else(|| {
            let ids: Vec<_> = checks.iter().map(|check| check.id).collect();
            InputError(format!(
                "unknown check {id:?}: did you mean {}? `purlin review explain` lists all checks",
                text::nearest(&wanted, &ids)
            ))
        })
    }

    /// Whether an operator answers this check, because a node cannot measure it.
    #[must_use]
    pub fn is_asked(&self) -> bool {
        self.measured.is_none()
    }

    /// Returns the name and description of each item of the production checklist.
    #[must_use]
    pub fn checklist() -> Vec<(&'static str, &'static str)> {
        topics("item: ")
    }

    /// Returns the name and description of each failure mode.
    #[must_use]
    pub fn failure_modes() -> Vec<(&'static str, &'static str)> {
        topics("mode: ")
    }

    /// Returns the fix with its placeholders replaced. A placeholder without a value is printed in
    /// upper case. Values in `purlin` commands are quoted for a shell.
    #[must_use]
    pub fn fix_with(&self, values: &[(&str, String)]) -> String {
        let fill = |span: &str| {
            let mut filled = String::new();
            for (index, part) in span.split(['{', '}']).enumerate() {
                let value = values.iter().rfind(|(name, _)| *name == part);
                filled += &match value.map(|(_, value)| text::one_line(value).replace('`', "?")) {
                    _ if index % 2 == 0 => part.to_owned(),
                    Some(value) if span.starts_with("purlin ") => text::shell_word(&value),
                    Some(value) => value,
                    None => part.to_uppercase(),
                };
            }
            filled
        };
        self.fix.split('`').map(fill).collect::<Vec<_>>().join("`")
    }

    /// Parses one paragraph of the catalogue. Returns `None` if it does not describe a check.
    fn parse(paragraph: &'static str) -> Option<Self> {
        let field = |key| paragraph.lines().find_map(|line| line.strip_prefix(key));
        let (id, severity) = field("check: ")?.split_once(' ')?;
        let severities = [Severity::Low, Severity::Medium, Severity::High, Severity::Critical];
        Some(Self {
            id,
            severity: severities.into_iter().find(|known| known.to_string() == severity)?,
            question: field("question: ")?,
            why: field("why: ")?,
            measured: field("measured: "),
            impact: field("impact: ")?,
            fix: field("fix: ")?,
            covers: field("covers: ").map(|list| list.split(", ").collect()).unwrap_or_default(),
        })
    }
}

fn topics(prefix: &str) -> Vec<(&'static str, &'static str)> {
    SOURCE.lines().filter_map(|line| line.strip_prefix(prefix)?.split_once(": ")).collect()
}
