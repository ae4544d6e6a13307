//! The output of a try: its buffer, its conversion to plain text, and its encryption.

use std::{collections::VecDeque, mem, str::Chars};

use purlin_work_engine::{Command, JobView, Query, QueryResult, TryLog, limits::LOG_BYTES_MAX};

use crate::{JobHandle, Work, WorkError};

const ESCAPE: char = '\u{1b}';

/// The last [`LOG_BYTES_MAX`] bytes that a handler has written.
#[derive(Default)]
pub(crate) struct LogBuffer {
    bytes: VecDeque<u8>,
    dropped: u64,
    has_changed: bool,
}

impl LogBuffer {
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        let kept = &bytes[bytes.len().saturating_sub(LOG_BYTES_MAX)..];
        let excess = (self.bytes.len() + kept.len()).saturating_sub(LOG_BYTES_MAX);
        self.bytes.drain(..excess);
        self.bytes.extend(kept);
        self.dropped += (excess + bytes.len() - kept.len()) as u64;
        self.has_changed |= !bytes.is_empty();
    }

    /// Returns the text and the number of dropped bytes, if they have changed since the last call.
    pub(crate) fn take_change(&mut self) -> Option<(String, u64)> {
        if !mem::take(&mut self.has_changed) {
            return None;
        }
        let mut text = plain_text(&String::from_utf8_lossy(self.bytes.make_contiguous()));
        // A replacement character is longer than the byte that it replaces.
        let excess = text.ceil_char_boundary(text.len().saturating_sub(LOG_BYTES_MAX));
        Some((text.split_off(excess), self.dropped + excess as u64))
    }
}

/// Removes terminal escape sequences, and replaces the characters that could hide or reorder text.
fn plain_text(raw: &str) -> String {
    let (mut text, mut rest) = (String::with_capacity(raw.len()), raw.chars());
    while let Some(character) = rest.next() {
        match character {
            ESCAPE => skip_sequence(&mut rest),
            '\r' if rest.as_str().starts_with('\n') => {}
            '\r' | '\n' => text.push('\n'),
            '\t' => text.push('\t'),
            '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => text.push('\u{fffd}'),
            _ if character.is_control() => text.push('\u{fffd}'),
            _ => text.push(character),
        }
    }
    text
}

/// Skips what follows an escape character, as ECMA-48 defines it. Never passes the end of a line.
fn skip_sequence(rest: &mut Chars<'_>) {
    let text = rest.as_str();
    let after = if let Some(control) = text.strip_prefix('[') {
        let last = control.trim_start_matches(|it| (' '..='?').contains(&it));
        last.strip_prefix(|it| ('@'..='~').contains(&it)).unwrap_or(last)
    } else if let Some(command) = text.strip_prefix(']') {
        let end = command.trim_start_matches(|it: char| !it.is_control());
        end.strip_prefix('\u{7}').unwrap_or(end)
    } else {
        let last = text.trim_start_matches(|it| (' '..='/').contains(&it));
        last.strip_prefix(|it| ('0'..='~').contains(&it)).unwrap_or(last)
    };
    *rest = after.chars();
}

/// Returns what the encryption of a log authenticates. No kind has this name, so a log cannot be
/// passed to a handler as arguments.
fn context(kind: &str) -> String {
    format!("{kind}\nlog")
}

impl Work {
    /// Returns the command that stores the output of the try `job`. A secret output is dropped if
    /// this node has no key.
    pub(crate) fn log_command(
        &self,
        job: &JobView,
        (text, dropped): (String, u64),
        is_secret: bool,
    ) -> Option<Command> {
        let mut log = Box::<TryLog>::default();
        log.text = if is_secret { self.seal(&context(&job.kind), text).ok()? } else { text };
        (log.encrypted, log.dropped_bytes) = (is_secret, dropped);
        (log.attempt, log.token) = (job.attempt, job.token);
        log.node = job.node.clone().unwrap_or_default();
        log.started_at = job.started_at.unwrap_or_default();
        Some(Command::Log { id: job.id, log })
    }
}

impl<R> JobHandle<R> {
    /// Reads the output of the job's latest tries, oldest first. See [`Job::log`](crate::Job::log).
    ///
    /// The output of an encrypted kind is decrypted if this node has its key.
    pub async fn logs(&self) -> Result<Vec<TryLog>, WorkError> {
        // The leader may run a release without logs, so this node's replica answers. The first
        // query makes that replica current.
        let (kind, work) = (self.status().await?.kind, self.work());
        let answer = work.poll(Query::Logs(self.id()), work.inner.request_timeout).await?;
        let QueryResult::Logs(mut logs) = answer else { return Err(WorkError::unexpected()) };
        for log in logs.iter_mut().filter(|log| log.encrypted) {
            if let Ok(Some(text)) = work.open(&context(&kind), &log.text) {
                (log.text, log.encrypted) = (text, false);
            }
        }
        Ok(logs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_loses_its_terminal_escapes_and_control_characters() {
        let raw =
            "\x1b[1;31mred\x1b(B\x1b[m\r\n\x1b]52;c;aGk=\x07a\x1b]0;t\x1b\\b\r\x08\u{9b}\t\x1b\n";
        assert_eq!(plain_text(raw), "red\nab\n\u{fffd}\u{fffd}\t\n");
    }

    #[test]
    fn a_buffer_keeps_the_end_of_the_output_within_its_bound() {
        let mut buffer = LogBuffer::default();
        buffer.push(&vec![b'x'; 3 * LOG_BYTES_MAX]);
        buffer.push(b"end");
        let (text, dropped) = buffer.take_change().unwrap();
        assert_eq!((text.len(), dropped), (LOG_BYTES_MAX, 2 * LOG_BYTES_MAX as u64 + 3));
        assert!(text.ends_with("xend") && buffer.take_change().is_none());
        buffer.push(&vec![0xff; LOG_BYTES_MAX]);
        assert!(buffer.take_change().unwrap().0.len() <= LOG_BYTES_MAX);
    }
}
