//! Writes to standard output and standard error, for both terminals and pipes.
//!
//! All command output passes through this module, which sanitizes untrusted text before it reaches
//! a terminal (see [`terminal`]).

use std::io::{self, BufWriter, IsTerminal, Stderr, Stdout, Write};

use jiff::civil::{DateTime, date};
use serde::Serialize;
use serde_json::json;

use crate::{
    OutputForm,
    exit::{CommandResult, Failure},
    terminal,
};

/// Writes results to standard output, and notes and errors to standard error.
#[derive(Debug)]
pub struct Output {
    out: BufWriter<Sink>,
    err: Sink,
    form: OutputForm,
    colour: bool,
    err_colour: bool,
    /// Whether standard output is a terminal.
    to_terminal: bool,
    /// Whether standard error is a terminal.
    err_to_terminal: bool,
}

/// An output stream.
#[derive(Debug)]
enum Sink {
    Out(Stdout),
    Err(Stderr),
    Memory(std::sync::Arc<parking_lot::Mutex<Vec<u8>>>),
}

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Out(out) => out.write(bytes),
            Self::Err(err) => err.write(bytes),
            Self::Memory(memory) => memory.lock().write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Out(out) => out.flush(),
            Self::Err(err) => err.flush(),
            Self::Memory(_) => Ok(()),
        }
    }
}

/// The style of a piece of text. Colour never carries information that the text lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Tone {
    /// A healthy state: green.
    Good,
    /// A state that may need attention: yellow.
    Warning,
    /// A failed state: red.
    Bad,
    /// A detail: dim.
    Quiet,
    /// A name or a heading: bold.
    Strong,
}

impl Tone {
    fn code(self) -> &'static str {
        match self {
            Self::Good => "32",
            Self::Warning => "33",
            Self::Bad => "31",
            Self::Quiet => "2",
            Self::Strong => "1",
        }
    }

    #[doc(hidden)]
    #[must_use]
    pub fn of_state(state: &str) -> Self {
        match state {
            "alive" => Self::Good,
            "suspect" | "draining" => Self::Warning,
            "down" => Self::Bad,
            _ => Self::Quiet,
        }
    }
}

impl Output {
    #[doc(hidden)]
    #[must_use]
    pub fn new(form: OutputForm) -> Self {
        let wanted = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
            && std::env::var_os("TERM").is_none_or(|term| term != "dumb");
        let (to_terminal, err_to_terminal) =
            (io::stdout().is_terminal(), io::stderr().is_terminal());
        Self {
            out: BufWriter::with_capacity(64 << 10, Sink::Out(io::stdout())),
            err: Sink::Err(io::stderr()),
            form,
            colour: wanted && to_terminal,
            err_colour: wanted && err_to_terminal,
            to_terminal,
            err_to_terminal,
        }
    }

    /// Whether the user chose `--output json`. A command then prints with [`Output::json`].
    #[must_use]
    pub fn is_json(&self) -> bool {
        self.form == OutputForm::Json
    }

    /// Whether the command runs inside another program, whose signals it must leave alone.
    #[doc(hidden)]
    #[must_use]
    pub fn is_captured(&self) -> bool {
        matches!(self.err, Sink::Memory(_))
    }

    #[doc(hidden)]
    pub fn want_json(&mut self) {
        self.form = OutputForm::Json;
    }

    #[doc(hidden)]
    #[must_use]
    pub fn is_terminal(&self) -> bool {
        self.to_terminal
    }

    /// Sanitizes `text` for use within a line if standard output is a terminal.
    #[must_use]
    pub fn sanitize<'a>(&self, text: &'a str) -> std::borrow::Cow<'a, str> {
        if self.to_terminal { terminal::clean(text) } else { text.into() }
    }

    /// Returns `text` styled with `tone` if standard output is a terminal with colour enabled.
    #[must_use]
    pub fn styled(&self, tone: Tone, text: &str) -> String {
        let text = self.sanitize(text);
        if self.colour { format!("\x1b[{}m{text}\x1b[0m", tone.code()) } else { text.into_owned() }
    }

    /// As [`Output::styled`], padded to `width` columns by its visible length.
    #[doc(hidden)]
    #[must_use]
    pub fn styled_cell(&self, tone: Tone, text: &str, width: usize) -> String {
        let padding = " ".repeat(width.saturating_sub(terminal::width(&self.sanitize(text))));
        format!("{}{padding}", self.styled(tone, text))
    }

    /// Writes `text` and a newline. On a terminal, control characters are made harmless.
    pub fn line(&mut self, text: &str) -> CommandResult {
        self.text(text)?;
        self.out.write_all(b"\n")?;
        Ok(())
    }

    fn text(&mut self, text: &str) -> CommandResult {
        let text = if self.to_terminal { terminal::clean_line(text) } else { text.into() };
        self.out.write_all(text.as_bytes())?;
        Ok(())
    }

    /// Writes a supervised program's output to the same stream that the program used.
    #[doc(hidden)]
    pub fn program(&mut self, is_error: bool, bytes: &[u8]) -> CommandResult {
        if !is_error {
            return self.stored(bytes);
        }
        // Flush first, to preserve the order between the two streams as far as possible.
        self.out.flush()?;
        let written = if self.err_to_terminal {
            self.err.write_all(terminal::clean_line(&String::from_utf8_lossy(bytes)).as_bytes())
        } else {
            self.err.write_all(bytes)
        };
        // Standard error may be closed, and there is nowhere to report that.
        drop(written);
        Ok(())
    }

    /// Writes bytes unchanged, or as sanitized text on a terminal.
    fn stored(&mut self, bytes: &[u8]) -> CommandResult {
        if self.to_terminal {
            return self.text(&String::from_utf8_lossy(bytes));
        }
        self.out.write_all(bytes)?;
        Ok(())
    }

    /// Writes a stored value. Adds a missing final newline only on a terminal.
    pub fn value(&mut self, bytes: &[u8]) -> CommandResult {
        self.stored(bytes)?;
        if self.to_terminal && !bytes.ends_with(b"\n") {
            self.out.write_all(b"\n")?;
        }
        Ok(())
    }

    #[doc(hidden)]
    pub fn bytes_line(&mut self, bytes: &[u8]) -> CommandResult {
        self.stored(bytes)?;
        self.out.write_all(b"\n")?;
        Ok(())
    }

    /// Writes one JSON document on one line.
    pub fn json(&mut self, value: &impl Serialize) -> CommandResult {
        self.json_text(&serde_json::to_string(value).map_err(io::Error::from)?)
    }

    /// Like [`Output::json`], but adds the field aliases that all commands use for entries.
    #[doc(hidden)]
    pub fn json_entry(&mut self, value: &impl Serialize) -> CommandResult {
        let mut value = serde_json::to_value(value).map_err(io::Error::from)?;
        crate::fields::unify(&mut value);
        self.json(&value)
    }

    /// Writes an already serialized JSON document on one line.
    #[doc(hidden)]
    pub fn json_text(&mut self, text: &str) -> CommandResult {
        let text = if self.to_terminal { terminal::clean_json(text) } else { text.into() };
        self.out.write_all(text.as_bytes())?;
        self.out.write_all(b"\n")?;
        Ok(())
    }

    /// Writes a JSON document received from a node, adding the field aliases that all commands use.
    #[doc(hidden)]
    pub fn json_of_node(&mut self, text: &str) -> CommandResult {
        let mut value: serde_json::Value = serde_json::from_str(text)
            .map_err(|error| Failure::NotDone(format!("the node sent invalid JSON: {error}")))?;
        crate::fields::unify(&mut value);
        self.json(&value)
    }

    /// Writes the buffered output now. This also happens when the command ends.
    pub fn flush(&mut self) -> CommandResult {
        self.out.flush()?;
        Ok(())
    }

    /// Clears the screen if standard output is a terminal.
    #[doc(hidden)]
    pub fn clear_screen(&mut self) -> CommandResult {
        if self.to_terminal {
            self.out.write_all(b"\x1b[H\x1b[2J")?;
        }
        Ok(())
    }

    /// Writes a note for the user to standard error. It is never part of the result. With
    /// `--output json` it is `{"note": text}`.
    pub fn note(&mut self, text: &str) {
        if self.is_json() {
            return self.remark(&format!("{}\n", json!({ "note": text })));
        }
        let text = self.err_text(text);
        let text =
            if self.err_colour { format!("\x1b[2m{text}\x1b[0m\n") } else { format!("{text}\n") };
        self.remark(&text);
    }

    /// Writes the error message of a failed command. With `--output json` it is an object that also
    /// holds the exit code and a stable error code.
    #[doc(hidden)]
    pub fn failure(&mut self, failure: &Failure) {
        let Some(text) = failure.text() else { return };
        if self.is_json() {
            let error = json!({
                "error": text,
                "code": failure.word(),
                "outcome": failure.outcome(),
                "exit_code": failure.number(),
            });
            return self.remark(&format!("{error}\n"));
        }
        let label = if self.err_colour { "\x1b[31mpurlin:\x1b[0m" } else { "purlin:" };
        let text = format!("{label} {}\n", self.err_text(text));
        self.remark(&text);
    }

    fn err_text(&self, text: &str) -> String {
        if self.err_to_terminal { terminal::clean_line(text).into_owned() } else { text.to_owned() }
    }

    fn remark(&mut self, text: &str) {
        let is_raw = self.is_json() && self.err_to_terminal;
        let text = if is_raw { terminal::clean_json(text) } else { text.into() };
        // Standard error may be closed, and there is nowhere to report that.
        drop(self.err.write_all(text.as_bytes()));
    }
}

/// Prints `rows` in aligned columns under `head`. The last column is not padded.
pub fn table(head: &[&str], rows: &[Vec<(Tone, String)>], output: &mut Output) -> CommandResult {
    let widths: Vec<usize> = head
        .iter()
        .enumerate()
        .map(|(column, title)| {
            let cells = rows.iter().filter_map(|row| row.get(column));
            let widths = cells.map(|(_, text)| terminal::width(&output.sanitize(text)));
            widths.chain([terminal::width(title)]).max().unwrap_or(0)
        })
        .collect();
    let last = head.len().saturating_sub(1);
    let mut line = String::new();
    for (column, title) in head.iter().enumerate() {
        line.push_str(&output.styled_cell(
            Tone::Quiet,
            title,
            if column == last { 0 } else { widths[column] + 2 },
        ));
    }
    output.line(line.trim_end())?;
    for row in rows {
        line.clear();
        for (column, (tone, text)) in row.iter().enumerate() {
            line.push_str(&output.styled_cell(
                *tone,
                text,
                if column == last { 0 } else { widths[column] + 2 },
            ));
        }
        output.line(line.trim_end())?;
    }
    Ok(())
}

/// Prints `line`, or `document` if the output is JSON.
pub fn report(document: &impl Serialize, line: &str, output: &mut Output) -> CommandResult {
    if output.is_json() { output.json(document) } else { output.line(&output.sanitize(line)) }
}

/// Formats a number with its noun, such as `1 event` or `2 events`.
#[must_use]
pub fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Formats a duration like `950 µs`, `12.3 ms`, `4.5 s`, `3 min` or `2 h`.
#[must_use]
pub fn human_micros(micros: u64) -> String {
    match micros {
        0..1_000 => format!("{micros} µs"),
        1_000..1_000_000 => format!("{}.{} ms", micros / 1_000, micros % 1_000 / 100),
        1_000_000..120_000_000 => {
            format!("{}.{} s", micros / 1_000_000, micros % 1_000_000 / 100_000)
        }
        120_000_000..7_200_000_000 => format!("{} min", micros / 60_000_000),
        _ => format!("{} h", micros / 3_600_000_000),
    }
}

/// Formats Unix milliseconds like `06:46:03Z`. UTC makes times comparable across machines.
#[must_use]
pub fn time_of_day(ms: u64) -> String {
    utc(ms).strftime("%H:%M:%SZ").to_string()
}

/// Formats Unix milliseconds like `2026-11-20 06:46:03Z`.
#[must_use]
pub fn date_time(ms: u64) -> String {
    format!("{} {}", utc(ms).date(), time_of_day(ms))
}

fn utc(ms: u64) -> DateTime {
    date(1970, 1, 1).at(0, 0, 0, 0).saturating_add(std::time::Duration::from_millis(ms))
}

/// Formats a size like `512 B`, `12.3 kB` or `4.5 MB`.
#[must_use]
pub fn human_bytes(bytes: u64) -> String {
    match bytes {
        0..1_000 => format!("{bytes} B"),
        1_000..1_000_000 => format!("{}.{} kB", bytes / 1_000, bytes % 1_000 / 100),
        _ => format!("{}.{} MB", bytes / 1_000_000, bytes % 1_000_000 / 100_000),
    }
}

/// Captures output, for the tests of commands.
pub mod memory {
    use std::{io::BufWriter, sync::Arc};

    use parking_lot::Mutex;

    use super::{Output, OutputForm, Sink};

    /// The bytes captured from an [`Output`] in a test.
    #[derive(Debug, Default, Clone)]
    pub struct Written {
        out: Arc<Mutex<Vec<u8>>>,
        err: Arc<Mutex<Vec<u8>>>,
    }

    impl Written {
        #[must_use]
        pub fn out(&self) -> String {
            String::from_utf8_lossy(&self.out.lock()).into_owned()
        }

        #[must_use]
        pub fn err(&self) -> String {
            String::from_utf8_lossy(&self.err.lock()).into_owned()
        }
    }

    /// Creates an in-memory output that acts as a pipe or as a terminal without colours.
    #[must_use]
    pub fn output(form: OutputForm, to_terminal: bool) -> (Output, Written) {
        let written = Written::default();
        let output = Output {
            out: BufWriter::new(Sink::Memory(Arc::clone(&written.out))),
            err: Sink::Memory(Arc::clone(&written.err)),
            form,
            colour: false,
            err_colour: false,
            to_terminal,
            err_to_terminal: to_terminal,
        };
        (output, written)
    }
}

#[cfg(test)]
mod tests {
    use super::{memory::output, *};

    const HOSTILE: &str = "a\u{1b}[2Jb\u{1b}]52;c;eA==\u{7}\u{9b}1m";

    /// Prints `HOSTILE` as every kind of output.
    fn print_all(output: &mut Output) {
        output.line(HOSTILE).unwrap();
        output.value(HOSTILE.as_bytes()).unwrap();
        output.bytes_line(HOSTILE.as_bytes()).unwrap();
        output.program(false, HOSTILE.as_bytes()).unwrap();
        output.program(true, HOSTILE.as_bytes()).unwrap();
        output.json(&HOSTILE).unwrap();
        let styled = output.styled(Tone::Good, HOSTILE);
        output.line(&styled).unwrap();
        let row = vec![(Tone::Good, HOSTILE.to_owned()), (Tone::Quiet, HOSTILE.to_owned())];
        table(&["KEY", "VALUE"], &[row], output).unwrap();
        output.note(HOSTILE);
        output.failure(&Failure::NotDone(HOSTILE.to_owned()));
        output.flush().unwrap();
    }

    #[test]
    fn a_terminal_gets_no_control_character_however_something_is_printed() {
        for form in [OutputForm::Text, OutputForm::Json] {
            let (mut output, written) = output(form, true);
            print_all(&mut output);
            for text in [written.out(), written.err()] {
                assert!(text.contains('b'));
                let found = text.chars().find(|c| c.is_control() && *c != '\n');
                assert_eq!(found, None, "{text:?}");
            }
        }
    }

    #[test]
    fn a_pipe_gets_unmodified_bytes() {
        let (mut output, written) = output(OutputForm::Text, false);
        output.value(HOSTILE.as_bytes()).unwrap();
        output.line(HOSTILE).unwrap();
        output.flush().unwrap();
        assert_eq!(written.out(), format!("{HOSTILE}{HOSTILE}\n"));
    }

    #[test]
    fn columns_align_by_display_width() {
        let (mut output, written) = output(OutputForm::Text, false);
        let rows = ["日本語", "u\u{308}ber", "plain"]
            .map(|key| vec![(Tone::Strong, key.to_owned()), (Tone::Quiet, "|".to_owned())]);
        table(&["KEY", "VALUE"], &rows, &mut output).unwrap();
        output.flush().unwrap();
        for line in written.out().lines().skip(1) {
            let (before, _) = line.split_once('|').unwrap();
            assert_eq!(terminal::width(before), 8, "{line}");
        }
    }

    #[test]
    fn with_json_a_failure_is_an_object_that_programs_can_read() {
        let (mut output, written) = output(OutputForm::Json, false);
        output.note("waiting");
        output.failure(&Failure::Refused { code: "no_quorum".into(), text: "no majority".into() });
        let lines: Vec<serde_json::Value> =
            written.err().lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(lines[0], json!({ "note": "waiting" }));
        assert_eq!(
            lines[1],
            json!({ "error": "no majority", "code": "no_quorum", "outcome": "not_done", "exit_code": 1 })
        );
    }

    #[test]
    fn times_are_formatted_in_utc() {
        assert_eq!(time_of_day(1_700_000_000_000), "22:13:20Z");
        assert_eq!(date_time(0), "1970-01-01 00:00:00Z");
        assert_eq!(date_time(951_782_400_000), "2000-02-29 00:00:00Z");
        assert_eq!(date_time(1_700_000_000_000), "2023-11-14 22:13:20Z");
        assert_eq!(date_time(u64::MAX), "9999-12-31 23:59:59Z");
    }

    #[test]
    fn quantities_are_formatted_with_one_decimal() {
        assert_eq!(human_micros(950), "950 µs");
        assert_eq!(human_micros(12_345), "12.3 ms");
        assert_eq!(human_micros(4_560_000), "4.5 s");
        assert_eq!(human_micros(180_000_000), "3 min");
        assert_eq!(human_bytes(1_234_567), "1.2 MB");
    }
}
