//! This node's copy of the catalogue, and its file. Format 1.
//!
//! The first line is the format. Each further line has a key's revision, the key and its value. The
//! file exists once this node has read the catalogue or met a node that has, so it proves that `main` was founded.

use std::{collections::BTreeMap, ops::Range};

use super::{
    RECOVERED_KEY, VERSION_KEY, Write,
    record::{self, Record},
};

pub(super) const FILE: &str = "catalogue";
const FORMAT: &str = "1";

/// Each key with the revision of its last write, and its value.
pub(super) type Entries = BTreeMap<String, (u64, String)>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct LocalCopy {
    /// Whether this node has the file.
    pub(super) exists: bool,
    pub(super) entries: Entries,
    /// The records among the entries, by the name of their group.
    pub(super) groups: BTreeMap<String, Record>,
}

/// Converts the revision and the value of [`RECOVERED_KEY`].
pub(super) fn lost_revisions(modified: u64, value: &str) -> Option<Range<u64>> {
    Some(modified..value.parse().ok()?)
}

impl LocalCopy {
    pub(super) fn new(entries: Entries, history: &[u64]) -> Self {
        let group = |(key, (_, value)): (&String, &(u64, String))| {
            let name = key.strip_prefix(record::PREFIX)?;
            Some((name.to_owned(), Record::decode(value).filter(|it| !it.is_foreign(history))?))
        };
        Self { exists: true, groups: entries.iter().filter_map(group).collect(), entries }
    }

    /// Skips what it cannot read, because `main` has the same keys.
    pub(super) fn parse(text: &str) -> Self {
        let entry = |line: &str| {
            let (modified, (key, value)) = line
                .split_once(' ')
                .and_then(|(first, rest)| Some((first, rest.split_once(' ')?)))?;
            Some((key.to_owned(), (modified.parse().ok()?, value.to_owned())))
        };
        let mut lines = text.lines();
        let is_known = lines.next() == Some(FORMAT);
        Self::new(lines.filter(|_| is_known).filter_map(entry).collect(), &[])
    }

    pub(super) fn encode(&self) -> String {
        let line = |(key, (modified, value)): (&String, &(u64, String))| {
            format!("{modified} {key} {value}\n")
        };
        std::iter::once(format!("{FORMAT}\n")).chain(self.entries.iter().map(line)).collect()
    }

    /// Returns the revision of the last write of `key`, or 0 if it is absent.
    pub(super) fn modified(&self, key: &str) -> u64 {
        self.entries.get(key).map_or(0, |(modified, _)| *modified)
    }

    pub(super) fn value(&self, key: &str) -> Option<&str> {
        self.entries.get(key).map(|(_, value)| value.as_str())
    }

    /// Returns the time that `key` holds, or 0.
    pub(super) fn time(&self, key: &str) -> u64 {
        self.value(key).and_then(|it| it.parse().ok()).unwrap_or(0)
    }

    pub(super) fn lost_revisions(&self) -> Option<Range<u64>> {
        lost_revisions(self.modified(RECOVERED_KEY), self.value(RECOVERED_KEY)?)
    }

    /// Lists the groups whose record was written since a recovery of `main` that `before` has missed.
    pub(super) fn written_since_missed_recovery(&self, before: &Self) -> Vec<String> {
        let lost = self
            .lost_revisions()
            .filter(|lost| before.exists && before.lost_revisions().as_ref() != Some(lost));
        let is_later = |group: &&String| {
            lost.as_ref().is_some_and(|it| self.modified(&record::key(group)) >= it.end)
        };
        self.groups.keys().filter(is_later).cloned().collect()
    }

    /// Returns the writes that this copy has and that a recovery has lost from `main`. A key that was
    /// written since the recovery stays as it is.
    pub(super) fn missing_from(&self, main: &Self) -> Vec<Write> {
        let Some(lost) = main.lost_revisions() else { return Vec::new() };
        let missing = self.entries.iter().filter(|(key, (modified, _))| {
            lost.contains(modified)
                && main.modified(key) < lost.start
                && ![VERSION_KEY, RECOVERED_KEY].contains(&key.as_str())
        });
        let write = |(key, (_, value)): (&String, &(u64, String))| Write {
            key: key.clone(),
            value: Some(value.clone()),
            if_modified: Some(main.modified(key)),
        };
        missing.map(write).collect()
    }
}
