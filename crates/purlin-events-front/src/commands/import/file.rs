//! Imports JSON lines and CloudEvents.

use std::{
    fs::File,
    io::{self, Read, Seek as _},
    path::Path,
};

use purlin_api::eventstore::EventInput;
use purlin_command::{
    CommandResult, Failure, Output,
    progress::progress_bar,
    splitter::{Object, Splitter},
};
use purlin_core::text::hex;
use purlin_events::limits::{EVENT_BYTES_MAX, TAGS_MAX, TEXT_BYTES_MAX};
use ring::digest::{Context, SHA256};

use super::Uploader;
use crate::commands::{
    Scope,
    args::ImportArgs,
    cloud_event::{self, Attributes},
    report,
};

pub(super) async fn import(
    scope: Scope<'_>,
    path: &Path,
    args: &ImportArgs,
    output: &mut Output,
) -> CommandResult {
    let is_stdin = path == Path::new("-");
    let name = if is_stdin { "standard input".to_owned() } else { path.display().to_string() };
    let unusable = |why: String| Failure::NotDone(format!("cannot import {name}: {why}"));
    let (input, size): (Box<dyn Read>, _) = match is_stdin {
        true => (Box::new(io::stdin()), None),
        false => {
            let (file, size) = open_checked(path, args, output).map_err(unusable)?;
            (Box::new(file), size)
        }
    };
    let template = match size {
        Some(_) => "{wide_bar} {msg} events, {eta} left",
        None => "{spinner} {msg} events, {bytes}",
    };
    let progress = progress_bar(template, output);
    progress.set_length(size.unwrap_or_default());
    let mut splitter = Splitter::new(input).map_err(unusable)?;
    let (mut uploader, mut ids) = (Uploader::new(scope, args, "line"), Ids::new());
    let uploaded = async {
        while let Some(object) = splitter.next_object().map_err(unusable)? {
            let mut event = decode(&object, args).map_err(unusable)?;
            ids.assign(&object.text, &mut event);
            uploader.push(object.line, event, object.text.len()).await?;
            // The writer of a pipe may pause, and its events must not wait for a full batch.
            if size.is_none() && splitter.is_drained() {
                uploader.flush().await?;
            }
            if uploader.events.len() <= 1 {
                progress.set_position(splitter.offset);
                progress.set_message(uploader.handled().to_string());
            }
        }
        uploader.flush().await
    };
    uploaded.await.map_err(|failure| uploader.incomplete(failure))?;
    drop(progress);
    report(&uploader.total, &uploader.summary(), output)
}

/// Opens the input. If it is a regular file, checks all its events and also returns its size.
fn open_checked(
    path: &Path,
    args: &ImportArgs,
    output: &Output,
) -> Result<(File, Option<u64>), String> {
    let failed = |error: io::Error| error.to_string();
    let mut file = File::open(path).map_err(failed)?;
    let metadata = file.metadata().map_err(failed)?;
    if !metadata.is_file() {
        return Ok((file, None));
    }
    let progress = progress_bar("{spinner} checked {human_pos} events", output);
    let mut splitter = Splitter::new(&file)?;
    while let Some(object) = splitter.next_object()? {
        decode(&object, args)?;
        progress.inc(1);
    }
    file.rewind().map_err(failed)?;
    Ok((file, Some(metadata.len())))
}

/// Derives ids from the input so far. Equal lines get different ids, and a repeated import gets the
/// same ids, even if its input has grown or was corrected after the last stored event.
struct Ids {
    hash: Context,
    count: u64,
    /// The start of all ids of one input. Ids that sort in order are cheaper to store.
    prefix: Option<String>,
}

impl Ids {
    fn new() -> Self {
        Self { hash: Context::new(&SHA256), count: 0, prefix: None }
    }

    fn assign(&mut self, text: &str, event: &mut EventInput) {
        self.hash.update(text.as_bytes());
        self.count += 1;
        if event.id.is_none() {
            let hash = hex(&self.hash.clone().finish().as_ref()[..12]);
            let prefix = self.prefix.get_or_insert_with(|| hash[..6].to_owned());
            event.id = Some(format!("{prefix}-{:010}-{hash}", self.count));
        }
    }
}

fn decode(Object { line, text }: &Object, args: &ImportArgs) -> Result<EventInput, String> {
    let invalid = |error: serde_json::Error| {
        let (message, line) = (error.to_string(), line + error.line().saturating_sub(1) as u64);
        format!("line {line}: {}", message.rsplit_once(" at line ").map_or(&*message, |it| it.0))
    };
    let at_line = |why| format!("line {line}: {why}");
    let attributes = text.contains("\"specversion\"").then(|| serde_json::from_str(text));
    let attributes: Option<Attributes> = attributes.transpose().map_err(invalid)?;
    let mut event = match attributes.filter(|it| it.contains_key("specversion")) {
        Some(attributes) => cloud_event::decode(attributes, args.source_in_id).map_err(at_line)?,
        None => serde_json::from_str(text).map_err(invalid)?,
    };
    if !args.keep_positions {
        (event.position, event.version) = (None, None);
    } else if event.position.is_none() {
        return Err(at_line("--keep-positions needs a position in each event".to_owned()));
    }
    check(&event).map_err(at_line)?;
    // A request cannot embed JSON with line breaks unchanged.
    if event.data_base64.is_none() && event.data.contains(['\n', '\r']) {
        let exact = EventInput::new("", event.data.as_bytes());
        (event.data, event.data_base64) = (exact.data, exact.data_base64);
    }
    Ok(event)
}

/// Checks the limits that a node would enforce only after it has stored the earlier batches.
fn check(event: &EventInput) -> Result<(), String> {
    let size = event.bytes().ok_or("data_base64 is not padded base64")?.len();
    if size > EVENT_BYTES_MAX {
        return Err(format!("data of {size} bytes exceeds limit {EVENT_BYTES_MAX}"));
    }
    if event.tags.len() > TAGS_MAX {
        return Err(format!("{} tags exceed limit {TAGS_MAX}", event.tags.len()));
    }
    let texts = [
        ("the type", std::slice::from_ref(&event.kind)),
        ("the stream", event.stream.as_slice()),
        ("the id", event.id.as_slice()),
        ("a tag", event.tags.as_slice()),
        ("the causation", event.causation.as_slice()),
        ("the correlation", event.correlation.as_slice()),
        ("the subject", event.subject.as_slice()),
    ];
    let is_invalid = |text: &String| {
        !(1..=TEXT_BYTES_MAX).contains(&text.len()) || text.bytes().any(|it| it.is_ascii_control())
    };
    match texts.into_iter().find(|(_, texts)| texts.iter().any(is_invalid)) {
        Some((what, _)) => {
            Err(format!("{what} must have 1 to {TEXT_BYTES_MAX} bytes and no control character"))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(lines: &[&str]) -> Vec<String> {
        let mut ids = Ids::new();
        let id = |line: &&str| {
            let mut event = EventInput::default();
            ids.assign(line, &mut event);
            event.id.unwrap()
        };
        lines.iter().map(id).collect()
    }

    #[test]
    fn an_id_depends_on_its_line_and_all_earlier_ones() {
        let first = ids(&["a", "a", "b"]);
        assert!(first[0] < first[1] && first[1] < first[2], "{first:?}");
        assert_eq!(ids(&["a", "a", "b", "c"])[..3], first);
        assert_ne!(ids(&["a", "c", "b"])[2], first[2]);
    }
}
