//! Converts membership events to their JSON form.

use purlin_cluster::{
    swim::{Event, State},
    view::ClusterEvent,
};

use crate::shapes::EventReport;

pub(crate) fn event_report(event: &ClusterEvent) -> EventReport {
    let node = event.what.node();
    let name = &node.name;
    let (text, detail, tone) = match &event.what {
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
    };
    EventReport {
        seq: event.seq,
        at_ms: event.at.as_millis(),
        kind: event.what.as_str().to_owned(),
        node: Some(name.to_string()),
        incarnation: Some(node.incarnation.0),
        epoch: event.epoch.0,
        text,
        detail,
        tone: tone.to_owned(),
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
