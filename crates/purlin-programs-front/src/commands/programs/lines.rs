//! Reassembles whole lines from the interleaved fragments of a program's two output streams.
//!
//! A node sends a line in fragments if it is long or stays unfinished for a second. Lines of the
//! other stream can arrive in between, so each stream buffers its unfinished line until it ends.
//! Only a terminal shows an unfinished line early, because it may be a prompt.

use std::{collections::BTreeMap, mem};

use purlin_api::programs::LogLineReport;

/// The buffer limit for an unfinished line, in bytes. A longer line is written in parts.
const HELD_BYTES_MAX: usize = 1 << 20;

/// A pending write: whether it goes to standard error, and its text.
pub(super) type Write = (bool, String);

/// Reassembles the lines of one program.
#[derive(Debug)]
pub(super) struct LineAssembler {
    /// Whether the output goes to a terminal.
    is_terminal: bool,
    /// Whether each line begins with its time and node.
    timestamps: bool,
    /// The unfinished line of each stream, ordered by stream name.
    unfinished: BTreeMap<String, Unfinished>,
    /// The stream whose unfinished line was written last, with no newline after it yet.
    open: Option<String>,
}

/// A line whose end has not arrived yet.
#[derive(Debug, Default)]
struct Unfinished {
    text: String,
    /// The number of bytes of `text` already written, if this line's stream is `open`.
    written: usize,
    /// Whether the start of the line exceeded the buffer limit and was already written.
    is_cut: bool,
}

impl LineAssembler {
    pub(super) fn new(is_terminal: bool, timestamps: bool) -> Self {
        Self { is_terminal, timestamps, unfinished: BTreeMap::new(), open: None }
    }

    /// Accepts a line or a fragment and pushes the resulting writes to `out`.
    pub(super) fn take(&mut self, line: &LogLineReport, out: &mut Vec<Write>) {
        let held = self.unfinished.entry(line.stream.clone()).or_default();
        if held.text.is_empty() && !held.is_cut {
            if self.timestamps {
                let time = purlin_command::output::time_of_day(line.at_ms);
                held.text = format!("{time} {} ", line.node);
            }
            if line.stream == "purlin" {
                held.text.push_str("-- ");
            }
        }
        held.text.push_str(&line.text);
        if !line.part {
            self.write(&line.stream, true, out);
            self.unfinished.remove(&line.stream);
        } else if held.text.len() > HELD_BYTES_MAX {
            self.write(&line.stream, false, out);
            let is_cut = true;
            self.unfinished
                .insert(line.stream.clone(), Unfinished { is_cut, ..Unfinished::default() });
        }
    }

    /// Shows an unfinished line on a terminal. Call this when no more input is available for now.
    pub(super) fn pause(&mut self, out: &mut Vec<Write>) {
        if !self.is_terminal {
            return;
        }
        // Show one unfinished line at a time: two would keep interrupting each other.
        let mut unwritten =
            self.unfinished.iter().filter(|(_, line)| line.text.len() > line.written);
        let shown = match &self.open {
            Some(open) => unwritten.find(|(stream, _)| *stream == open),
            None => unwritten.next(),
        };
        if let Some(stream) = shown.map(|(stream, _)| stream.clone()) {
            self.write(&stream, false, out);
        }
    }

    /// Writes all unfinished lines: no further output follows.
    pub(super) fn end(&mut self, out: &mut Vec<Write>) {
        for stream in self.unfinished.keys().cloned().collect::<Vec<_>>() {
            self.write(&stream, true, out);
        }
        self.unfinished.clear();
    }

    /// Writes the rest of the current line of `stream`. A line that another stream interrupted is
    /// written again from its start.
    fn write(&mut self, stream: &str, ends: bool, out: &mut Vec<Write>) {
        let is_error = |stream: &str| stream != "stdout";
        if let Some(other) = self.open.take_if(|open| open.as_str() != stream) {
            out.push((is_error(&other), "\n".to_owned()));
            if let Some(interrupted) = self.unfinished.get_mut(&other) {
                interrupted.written = 0;
            }
        }
        let Some(line) = self.unfinished.get_mut(stream) else { return };
        let written = mem::replace(&mut line.written, line.text.len());
        let mut text = line.text[written..].to_owned();
        if self.is_terminal {
            text = sanitize(&text);
        }
        if ends {
            text.push('\n');
        }
        self.open = (!ends).then(|| stream.to_owned());
        out.push((is_error(stream), text));
    }
}

/// Replaces the control characters that could make a terminal beep, clear the screen, write to the
/// clipboard or send a reply. Keeps colour sequences.
fn sanitize(text: &str) -> String {
    const REPLACEMENT: char = '\u{fffd}';
    let mut shown = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(c) = rest.chars().next() {
        if let Some(colour) = colour(rest) {
            shown.push_str(colour);
            rest = &rest[colour.len()..];
            continue;
        }
        shown.push(if c.is_control() && c != '\t' { REPLACEMENT } else { c });
        rest = &rest[c.len_utf8()..];
    }
    shown
}

/// Returns the colour or style (SGR) sequence at the start of `text`, such as `ESC [ 1;31 m`.
fn colour(text: &str) -> Option<&str> {
    let parameters = text.strip_prefix("\u{1b}[")?;
    let end = parameters.find(|c: char| !c.is_ascii_digit() && c != ';' && c != ':')?;
    parameters[end..].starts_with('m').then(|| &text[..2 + end + 1])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(stream: &str, text: &str, part: bool) -> LogLineReport {
        let (node, at_ms) = ("n1".to_owned(), 1_700_000_000_000);
        LogLineReport { node, at_ms, stream: stream.to_owned(), text: text.to_owned(), part }
    }

    /// Feeds `chunks` with a pause after each. Returns standard output and standard error.
    fn shown(is_terminal: bool, chunks: &[&[LogLineReport]]) -> [String; 2] {
        let (mut lines, mut out) = (LineAssembler::new(is_terminal, false), Vec::new());
        for chunk in chunks {
            chunk.iter().for_each(|line| lines.take(line, &mut out));
            lines.pause(&mut out);
        }
        lines.end(&mut out);
        [false, true].map(|wanted| {
            let texts = out.iter().filter(|(is_error, _)| *is_error == wanted);
            texts.map(|(_, text)| &**text).collect()
        })
    }

    #[test]
    fn the_other_stream_does_not_split_an_unfinished_line() {
        let half = [line("stdout", "half", true)];
        let rest = [line("stderr", "oops", false), line("stdout", " a line", false)];
        let chunks: [&[_]; 2] = [&half, &rest];
        assert_eq!(shown(false, &chunks), ["half a line\n", "oops\n"]);
        // A terminal shows the start of the line early, then the whole line again.
        assert_eq!(shown(true, &chunks), ["half\nhalf a line\n", "oops\n"]);
    }

    #[test]
    fn a_terminal_shows_a_prompt_before_its_line_ends() {
        let mut lines = LineAssembler::new(true, false);
        let mut out = Vec::new();
        lines.take(&line("stdout", "name? ", true), &mut out);
        lines.pause(&mut out);
        lines.take(&line("stdout", "Ada", false), &mut out);
        assert_eq!(out, [(false, "name? ".to_owned()), (false, "Ada\n".to_owned())]);
    }

    #[test]
    fn an_endless_line_passes_through_a_bounded_buffer() {
        let piece = line("stdout", &"x".repeat(16 << 10), true);
        let (mut lines, mut out) = (LineAssembler::new(false, false), Vec::new());
        for _ in 0..200 {
            lines.take(&piece, &mut out);
            assert!(lines.unfinished["stdout"].text.len() <= HELD_BYTES_MAX);
        }
        lines.end(&mut out);
        let text: String = out.iter().map(|(_, text)| &**text).collect();
        assert_eq!(text.len(), 200 * (16 << 10) + 1);
        assert_eq!(text.matches('\n').count(), 1);
    }

    #[test]
    fn a_terminal_gets_no_control_sequences_but_colours() {
        for (text, expected) in [
            ("a\tb\u{1b}[31mred\u{1b}[0m\0\u{7}", "a\tb\u{1b}[31mred\u{1b}[0m\u{fffd}\u{fffd}"),
            ("\u{1b}[2Jx", "\u{fffd}[2Jx"),
            ("\u{1b}]52;c;aGk=\u{7}", "\u{fffd}]52;c;aGk=\u{fffd}"),
            ("\u{9b}2J\u{1b}", "\u{fffd}2J\u{fffd}"),
            ("\u{1b}[1;31", "\u{fffd}[1;31"),
        ] {
            assert_eq!(sanitize(text), expected, "{text:?}");
        }
    }
}
