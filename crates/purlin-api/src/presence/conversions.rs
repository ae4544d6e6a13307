//! Converts between the bodies and the node's own types.

use std::{collections::BTreeMap, sync::Arc};

use purlin_names::{Change, ChangeReason, CountBatch, Diff, Entry, Event, Field, Page, Update};

use super::{
    PresenceChange, PresenceCount, PresenceCounts, PresenceDiff, PresenceEntry, PresenceField,
    PresenceLeave, PresencePage, PresenceUpdate,
};
use crate::names::conversions::metadata_of;

impl From<&Entry> for PresenceEntry {
    fn from(entry: &Entry) -> Self {
        Self {
            id: id_of(entry),
            key: entry.key.to_string(),
            node: entry.at.owner.name.to_string(),
            pid: entry.pid().map(|pid| pid.to_string()),
            metadata: metadata_of(entry),
            since: entry.since.to_string(),
            version: entry.version.to_string(),
        }
    }
}

impl From<Field<'_>> for PresenceField {
    fn from(field: Field<'_>) -> Self {
        let text = |it: Option<&str>| it.map(str::to_owned);
        Self { name: field.name.to_owned(), before: text(field.before), now: text(field.now) }
    }
}

fn fields_of(update: &Update) -> Vec<PresenceField> {
    update.fields().into_iter().map(PresenceField::from).collect()
}

impl From<&Page> for PresencePage {
    fn from(page: &Page) -> Self {
        Self {
            first: page.first,
            last: page.last,
            count: page.count as u64,
            entries: page.entries.iter().map(|entry| PresenceEntry::from(&**entry)).collect(),
        }
    }
}

impl From<&Diff> for PresenceDiff {
    fn from(diff: &Diff) -> Self {
        let leave = |(entry, why): &(Arc<Entry>, ChangeReason)| PresenceLeave {
            id: id_of(entry),
            key: entry.key.to_string(),
            node: entry.at.owner.name.to_string(),
            why: why.as_str().to_owned(),
        };
        let update = |update: &Update| PresenceUpdate {
            was: id_of(&update.before),
            entry: PresenceEntry::from(&*update.now),
            fields: fields_of(update),
        };
        Self {
            joins: diff.joins.iter().map(|entry| PresenceEntry::from(&**entry)).collect(),
            updates: diff.updates.iter().map(update).collect(),
            leaves: diff.leaves.iter().map(leave).collect(),
        }
    }
}

impl From<&CountBatch> for PresenceCounts {
    fn from(counted: &CountBatch) -> Self {
        let topics = counted.topics.iter().map(|it| {
            let mut nodes = BTreeMap::new();
            for (node, count) in &it.nodes {
                // Two incarnations of a node can briefly coexist, so sum by name.
                *nodes.entry(node.name.to_string()).or_default() += *count as u64;
            }
            PresenceCount { topic: it.topic.to_string(), count: it.count as u64, nodes }
        });
        Self { first: counted.first, last: counted.last, topics: topics.collect() }
    }
}

impl From<&Event> for PresenceChange {
    fn from(event: &Event) -> Self {
        let Change { before, now, why } = &event.change;
        let side = |it: &Option<Arc<Entry>>| it.as_deref().map(PresenceEntry::from);
        let both = before.clone().zip(now.clone());
        let fields = both.map(|(before, now)| fields_of(&Update { before, now }));
        Self {
            fields: fields.unwrap_or_default(),
            revision: event.revision,
            at_ms: event.at.as_millis(),
            topic: event.change.entry().scope.to_string(),
            key: event.change.entry().key.to_string(),
            why: why.as_str().to_owned(),
            before: side(before),
            now: side(now),
        }
    }
}

fn id_of(entry: &Entry) -> String {
    format!("{}/{}", entry.at.owner, entry.at.number)
}
