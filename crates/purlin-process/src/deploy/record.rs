//! The file of shapes. It has a line for each field, so that a review shows what has changed.

use std::{collections::BTreeMap, fmt, str::FromStr};

use super::Encoding;

const HEADER: &str =
    "# The shapes of the types that cross nodes or restarts. A test writes this file: commit it.";
const ENCODINGS: [(Encoding, &str); 3] =
    [(Encoding::Message, "message"), (Encoding::Json, "json"), (Encoding::Postcard, "postcard")];

/// The sections by name.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Record(pub(super) BTreeMap<String, Section>);

/// The shape of one type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Section {
    pub(super) encoding: Encoding,
    pub(super) version: u32,
    /// The path and the description of each part.
    pub(super) lines: Vec<(String, String)>,
}

impl Record {
    pub(super) fn new(all: impl IntoIterator<Item = (String, Section)>) -> Result<Self, String> {
        let mut sections = BTreeMap::new();
        for (name, section) in all {
            if sections.insert(name.clone(), section).is_some() {
                return Err(format!("two shapes are named {name:?}"));
            }
        }
        Ok(Self(sections))
    }
}

/// Parses `[NAME] ENCODING, version N`.
fn heading(line: &str) -> Option<(String, Section)> {
    let (name, rest) = line.strip_prefix('[')?.rsplit_once("] ")?;
    let (encoding, version) = rest.split_once(", version ")?;
    let (encoding, version) =
        (ENCODINGS.iter().find(|it| it.1 == encoding)?.0, version.parse().ok()?);
    Some((name.to_owned(), Section { encoding, version, lines: Vec::new() }))
}

impl FromStr for Record {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut all = Vec::<(String, Section)>::new();
        for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').lines().map(str::trim))
        {
            match (heading(line), line.split_once(" = ").zip(all.last_mut())) {
                _ if line.is_empty() || line.starts_with('#') => {}
                (Some(section), _) => all.push(section),
                (_, Some(((path, text), (_, last)))) => {
                    last.lines.push((path.to_owned(), text.to_owned()));
                }
                _ => return Err(format!("line {number} is no heading and no field: {line:.80?}")),
            }
        }
        Self::new(all)
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{HEADER}")?;
        for (name, Section { encoding, version, lines }) in &self.0 {
            let encoding = ENCODINGS.iter().find(|it| it.0 == *encoding).map_or("", |it| it.1);
            writeln!(f, "\n[{name}] {encoding}, version {version}")?;
            lines.iter().try_for_each(|(path, text)| writeln!(f, "{path} = {text}"))?;
        }
        Ok(())
    }
}
