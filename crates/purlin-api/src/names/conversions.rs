//! Converts between the bodies and the node's own types.

use std::{collections::BTreeMap, sync::Arc};

use purlin_names::{Change, ChangeReason, Entry, Event};

use super::{GroupMember, NameChange, RegistryEntry};

impl From<&Entry> for RegistryEntry {
    fn from(entry: &Entry) -> Self {
        Self {
            name: entry.key.to_string(),
            unique: entry.space == purlin_names::Space::Unique,
            pid: pid_of(entry),
            node: entry.at.owner.name.to_string(),
            kind: entry.kind.to_string(),
            metadata: metadata_of(entry),
            since: Some(entry.since.to_string()),
            version: Some(entry.version.to_string()),
        }
    }
}

impl From<&Entry> for GroupMember {
    fn from(entry: &Entry) -> Self {
        Self {
            pid: pid_of(entry),
            node: entry.at.owner.name.to_string(),
            kind: entry.kind.to_string(),
            metadata: metadata_of(entry),
            since: entry.since.to_string(),
        }
    }
}

impl From<&Event> for NameChange {
    fn from(event: &Event) -> Self {
        let Change { before, now, why } = &event.change;
        let side = |it: &Option<Arc<Entry>>| it.as_deref().map(RegistryEntry::from);
        Self {
            revision: event.revision,
            at_ms: event.at.as_millis(),
            name: event.change.entry().key.to_string(),
            why: why.as_str().to_owned(),
            error: match why {
                ChangeReason::Crashed(text) => Some(text.to_string()),
                _ => None,
            },
            before: side(before),
            now: side(now),
        }
    }
}

fn pid_of(entry: &Entry) -> String {
    entry.pid().map(|pid| pid.to_string()).unwrap_or_default()
}

pub(crate) fn metadata_of(entry: &Entry) -> BTreeMap<String, String> {
    entry.metadata.iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}
