//! Converts membership events and notices to their JSON form.

use purlin_cluster::{
    swim::{Event, State},
    timeline::{TimelineEntry, TimelineEvent},
};

use crate::shapes::EventReport;

pub(crate) fn event_report(entry: &TimelineEntry) -> EventReport {
    let (kind, node, incarnation, (text, detail, tone)) = match &entry.what {
        TimelineEvent::Membership(event) => {
            let node = event.node();
            (event.as_str(), Some(&node.name), Some(node.incarnation.0), describe(event))
        }
        TimelineEvent::Notice(notice) => {
            let tone = if notice.is_problem { "suspect" } else { "alive" };
            (notice.kind, notice.node.as_ref(), None, (notice.text.clone(), None, tone))
        }
    };
    EventReport {
        seq: entry.seq,
        at_ms: entry.at.as_millis(),
        kind: kind.to_owned(),
        node: node.map(ToString::to_string),
        incarnation,
        epoch: entry.epoch.0,
        text,
        detail,
        tone: tone.to_owned(),
    }
}

/// Returns the text, the detail and the tone of a membership event.
fn describe(event: &Event) -> (String, Option<String>, &'static str) {
    let node = event.node();
    let name = &node.name;
    match event {
        Event::Joined { .. } => {
            (format!("{name} joined"), Some(format!("incarnation {}", node.incarnation)), "alive")
        }
        Event::Suspected { by, .. } => (
            format!("{name} is suspect"),
            by.as_ref().map(|by| format!("it did not respond to probes from {by}")),
            "suspect",
        ),
        Event::Refuted { was: State::Down, .. } => {
            (format!("{name} is back"), Some("it had been down".to_owned()), "alive")
        }
        Event::Refuted { .. } => (format!("{name} refuted the suspicion"), None, "alive"),
        Event::Down { why, .. } => {
            (format!("{name} is down"), Some(down_reason(why.as_str()).to_owned()), "down")
        }
        Event::Left { .. } => (format!("{name} left"), None, "left"),
        Event::MetaChanged { .. } => (format!("{name} changed its metadata"), None, "plain"),
        Event::Draining { .. } => {
            (format!("{name} is draining"), Some("it takes no new work".to_owned()), "left")
        }
    }
}

fn down_reason(why: &str) -> &str {
    match why {
        "silent" => "it stopped responding to probes",
        "refused" => "its connections were reset and its address refuses new ones",
        "superseded" => "a newer incarnation of it has joined",
        other => other,
    }
}
