//! Follows a stream of changes across restarts of the contacted node.

use serde::de::DeserializeOwned;

use crate::{
    client::Client,
    exit::{Done, Failure},
    output::Output,
    sse::Event,
};

/// Where a stream can be resumed from its event ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ids {
    /// Ids, if the stream has any, are valid only on the node that issued them.
    OfNode,
    /// Ids are valid on every node, so resuming on another node misses no change.
    OfCluster,
    /// Ids are not used: each connection starts with the current state.
    None,
}

/// Calls [`follow`] for a stream whose ids are local to the contacted node.
pub(crate) async fn watch<T: DeserializeOwned>(
    client: &Client,
    path: &str,
    what: &str,
    count: Option<u64>,
    output: &mut Output,
    line: impl Fn(&T, &Output) -> String,
) -> Done {
    follow(client, path, what, Ids::OfNode, count, output, line).await
}

/// Prints up to `count` changes from `path`, formatted by `line` or as JSON. After a broken
/// connection, resumes from the last change if `ids` allows it.
pub(crate) async fn follow<T: DeserializeOwned>(
    client: &Client,
    path: &str,
    what: &str,
    ids: Ids,
    count: Option<u64>,
    output: &mut Output,
    line: impl Fn(&T, &Output) -> String,
) -> Done {
    let mut left = count;
    let mut last: Option<Place> = None;
    while left != Some(0) {
        let last_id = last.as_ref().and_then(|last| last.id.as_deref());
        let last_id = last_id.filter(|_| ids != Ids::None);
        let mut stream = client.stream(path, last_id, last.is_some(), output).await?;
        match &last {
            None => output.note(&format!("watching {what} on {}", stream.url)),
            // The node that issued the id reports any gap itself. On another node, or without an
            // id, a node-local stream starts again.
            Some(last) if last.id.is_some() && last.url == stream.url => {}
            Some(last) if ids == Ids::OfCluster && last.id.is_some() => {}
            Some(_) if ids == Ids::None => {}
            Some(_) => output.note(&format!(
                "watching {what} on {} again; changes in between may be missing",
                stream.url
            )),
        }
        let mut place = Place { url: stream.url.clone(), id: None };
        while left != Some(0)
            && let Some(events) = stream.next().await?
        {
            for event in events {
                if left != Some(0) && print(&event, output, &line)? {
                    left = left.map(|left| left - 1);
                }
                place.id = event.id.or(place.id);
            }
            output.flush()?;
        }
        // If this connection delivered no id, keep the previous cursor where it is still valid.
        let is_known = |last: &Place| last.url == place.url || ids == Ids::OfCluster;
        let earlier = last.take().filter(is_known).and_then(|last| last.id);
        place.id = place.id.or(earlier);
        last = Some(place);
    }
    Ok(())
}

/// A cursor in one node's stream of changes.
struct Place {
    url: String,
    /// The id of the last change.
    id: Option<String>,
}

/// Prints `event` if it is a change, and returns whether it was.
fn print<T: DeserializeOwned>(
    event: &Event,
    output: &mut Output,
    line: impl Fn(&T, &Output) -> String,
) -> Result<bool, Failure> {
    match event.kind.as_str() {
        "lag" | "gap" => {
            output.note(&format!("changes are missing here, list again: {}", event.data));
            return Ok(false);
        }
        "ready" | "end" => return Ok(false),
        // Every other kind is a change. Its name depends on the stream: `change`, `counts` or
        // `child`.
        _ => {}
    }
    if output.is_json() {
        output.json_of_node(&event.data)?;
        return Ok(true);
    }
    let change: T = serde_json::from_str(&event.data)
        .map_err(|error| Failure::NotDone(format!("a change cannot be read: {error}")))?;
    let text = line(&change, output);
    output.line(&text)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::OutputForm;

    #[test]
    fn every_event_of_a_stream_but_its_frame_is_a_change() {
        let mut output = Output::new(OutputForm::Text);
        let mut is_change = |kind: &str| {
            let (kind, data) = (kind.to_owned(), "7".to_owned());
            let line = |seven: &u8, _: &Output| format!("change {seven}");
            print(&Event { kind, data, id: None }, &mut output, line).unwrap()
        };
        for kind in ["change", "counts", "child"] {
            assert!(is_change(kind), "{kind}");
        }
        for kind in ["ready", "end", "lag", "gap"] {
            assert!(!is_change(kind), "{kind}");
        }
    }
}
