//! The last lines a program wrote, bounded in bytes.
//!
//! A reader that falls behind or resumes later receives a count of the lines it missed. A cursor is
//! a line number and is valid only for one incarnation of one node.

use std::collections::VecDeque;

use parking_lot::Mutex;
use purlin_core::WallTime;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

/// Bytes charged per line in addition to its text: time, number, stream and storage overhead.
const LINE_COST: usize = 64;

/// Limits on the size and rate of each program's output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogLimits {
    /// Bytes kept in memory. The oldest lines are dropped first. Raised to fit at least four lines.
    /// Default 1 MiB (guess).
    pub memory_bytes_max: usize,
    /// Longest line in bytes; longer ones are cut into pieces. Default 16 KiB (guess).
    pub line_bytes_max: usize,
    /// File size in bytes at which the file is rotated. Default 4 MiB (guess).
    pub file_bytes_max: u64,
    /// Files per name, the current one included. Default 4.
    pub files_max: usize,
    /// Number of programs whose output this node keeps. Above it, the log and files of the program
    /// that exited longest ago are deleted. Default 256.
    pub names_max: usize,
    /// Bytes per second read from each of stdout and stderr. A program that writes faster blocks.
    /// Default 8 MiB, so that a flood costs the node a few per cent of a core (measured).
    pub bytes_per_second: usize,
}

impl Default for LogLimits {
    fn default() -> Self {
        Self {
            memory_bytes_max: 1 << 20,
            line_bytes_max: 16 << 10,
            file_bytes_max: 4 << 20,
            files_max: 4,
            names_max: 256,
            bytes_per_second: 8 << 20,
        }
    }
}

/// Where a line comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogStream {
    /// The program's standard output.
    Out,
    /// The program's standard error.
    Err,
    /// Messages from the node about the program's start and exit.
    Note,
}

impl LogStream {
    /// `stdout`, `stderr` or `purlin`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Out => "stdout",
            Self::Err => "stderr",
            Self::Note => "purlin",
        }
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        [Self::Out, Self::Err, Self::Note].into_iter().find(|stream| stream.as_str() == text)
    }
}

/// One line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    /// The line number, consecutive per program and node incarnation.
    pub seq: u64,
    /// When the line or piece was read, by the node's wall clock.
    pub at: WallTime,
    /// The source stream.
    pub stream: LogStream,
    /// Whether the text continues in the next line of the same stream, because it was too long or
    /// stayed unterminated for too long.
    pub is_part: bool,
    /// The text without the newline. Invalid UTF-8 is replaced.
    pub text: String,
}

impl Line {
    fn cost(&self) -> usize {
        self.text.len() + LINE_COST
    }
}

/// A page of consecutive log lines.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The lines.
    pub lines: Vec<Line>,
    /// The number of unread lines that were dropped before this page.
    pub missed: u64,
    /// The cursor for the next read.
    pub next: u64,
}

/// A ring buffer of the retained lines.
#[derive(Debug, Default)]
struct Ring {
    lines: VecDeque<Line>,
    bytes: usize,
    /// The number of the newest line. Numbers start at 1.
    last: u64,
    /// The number of the last line before the program's latest start.
    run_after: u64,
}

impl Ring {
    fn push(&mut self, mut line: Line, bytes_max: usize) {
        self.last += 1;
        line.seq = self.last;
        self.bytes += line.cost();
        self.lines.push_back(line);
        while self.bytes > bytes_max
            && self.lines.len() > 1
            && let Some(oldest) = self.lines.pop_front()
        {
            self.bytes -= oldest.cost();
        }
    }

    /// Lines after number `after`, at least one if there is one, up to `bytes_max`.
    fn after(&self, after: u64, bytes_max: usize) -> Page {
        // A number beyond the last line comes from another incarnation, so read from the start.
        let after = if after > self.last { 0 } else { after };
        let first = self.last + 1 - self.lines.len() as u64;
        let skipped = usize::try_from((after + 1).saturating_sub(first)).unwrap_or(usize::MAX);
        let (mut lines, mut bytes) = (Vec::new(), 0);
        for line in self.lines.iter().skip(skipped) {
            bytes += line.cost();
            if bytes > bytes_max && !lines.is_empty() {
                break;
            }
            lines.push(line.clone());
        }
        let missed = first.saturating_sub(after + 1);
        let next = lines.last().map_or(self.last, |line| line.seq);
        Page { lines, missed, next }
    }

    /// Returns the cursor that precedes the last `count` lines.
    fn before_last(&self, count: usize) -> u64 {
        self.last - (count.min(self.lines.len()) as u64)
    }
}

/// The output of one program on this node.
#[derive(Debug)]
pub struct Log {
    limits: LogLimits,
    ring: Mutex<Ring>,
    changed: Notify,
}

impl Log {
    pub(crate) fn new(limits: LogLimits) -> Self {
        Self { limits, ring: Mutex::default(), changed: Notify::new() }
    }

    pub(crate) fn limits(&self) -> &LogLimits {
        &self.limits
    }

    pub(crate) fn push(&self, at: WallTime, stream: LogStream, is_part: bool, text: String) {
        let line = Line { seq: 0, at, stream, is_part, text };
        let bytes_max =
            self.limits.memory_bytes_max.max(4 * (self.limits.line_bytes_max + LINE_COST));
        self.ring.lock().push(line, bytes_max);
        self.changed.notify_waiters();
    }

    /// Returns the lines after number `after`, up to `bytes_max` bytes including per-line overhead,
    /// but at least one line if any exists. Pass 0 to read from the start.
    #[must_use]
    pub fn after(&self, after: u64, bytes_max: usize) -> Page {
        self.ring.lock().after(after, bytes_max)
    }

    /// Returns the cursor that precedes the last `count` lines.
    #[must_use]
    pub fn before_last(&self, count: usize) -> u64 {
        self.ring.lock().before_last(count)
    }

    /// Returns the number of the newest line, or 0 if none was written.
    #[must_use]
    pub fn last(&self) -> u64 {
        self.ring.lock().last
    }

    pub(crate) fn begin_run(&self) {
        let mut ring = self.ring.lock();
        ring.run_after = ring.last;
    }

    /// Returns the cursor that precedes the output of the program's latest start.
    #[must_use]
    pub fn run_began_after(&self) -> u64 {
        self.ring.lock().run_after
    }

    /// Waits until there is a line after number `after`.
    ///
    /// # Cancel safety
    /// Safe: it changes nothing.
    pub async fn wait(&self, after: u64) {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            // Register before checking, so that a concurrent line is not missed.
            changed.as_mut().enable();
            if self.ring.lock().last > after {
                return;
            }
            changed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn log(memory_bytes_max: usize) -> Log {
        Log::new(LogLimits { memory_bytes_max, line_bytes_max: 8, ..LogLimits::default() })
    }

    fn append(log: &Log, text: &str) {
        log.push(WallTime::from_millis(1), LogStream::Out, false, text.to_owned());
    }

    fn texts(page: &Page) -> Vec<&str> {
        page.lines.iter().map(|line| &*line.text).collect()
    }

    #[test]
    fn a_slow_reader_learns_how_many_lines_it_missed() {
        let log = log(4 * 72);
        (1..=6).for_each(|n| append(&log, &n.to_string()));
        let page = log.after(1, 1 << 20);
        assert_eq!((texts(&page), page.missed, page.next), (vec!["3", "4", "5", "6"], 1, 6));
        let page = log.after(4, 1 << 20);
        assert_eq!((texts(&page), page.missed, page.next), (vec!["5", "6"], 0, 6));
        let page = log.after(6, 1 << 20);
        assert_eq!((texts(&page), page.missed, page.next), (vec![], 0, 6));
    }

    #[test]
    fn a_page_is_bounded_but_never_empty_while_there_are_lines() {
        let log = log(1 << 20);
        (1..=3).for_each(|n| append(&log, &n.to_string()));
        let page = log.after(0, 1);
        assert_eq!((texts(&page), page.next), (vec!["1"], 1));
        assert_eq!(texts(&log.after(page.next, 130)), ["2", "3"]);
        assert_eq!(log.before_last(2), 1);
        assert_eq!(log.before_last(9), 0);
    }

    #[test]
    fn a_cursor_of_another_incarnation_reads_from_the_start() {
        let log = log(1 << 20);
        append(&log, "new");
        assert_eq!(texts(&log.after(500, 1 << 20)), ["new"]);
    }

    #[tokio::test]
    async fn a_wait_ends_with_the_next_line() {
        let log = std::sync::Arc::new(log(1 << 20));
        let waiting = tokio::spawn({
            let log = std::sync::Arc::clone(&log);
            async move { log.wait(0).await }
        });
        tokio::task::yield_now().await;
        append(&log, "now");
        waiting.await.unwrap();
        log.wait(0).await;
    }

    proptest! {
        #[test]
        fn pages_account_for_every_line_of_a_bounded_log(
            sizes in prop::collection::vec(0_usize..40, 1..80),
            page_bytes in 1_usize..500,
        ) {
            let log = log(1_000);
            for (at, size) in sizes.iter().enumerate() {
                log.push(WallTime::from_millis(at as u64), LogStream::Err, false, "x".repeat(*size));
            }
            let bytes: usize = log.ring.lock().lines.iter().map(Line::cost).sum();
            prop_assert_eq!(bytes, log.ring.lock().bytes);
            prop_assert!(bytes <= 1_000);
            let (mut after, mut seen, mut missed) = (0, 0_u64, 0);
            loop {
                let page = log.after(after, page_bytes);
                missed += page.missed;
                if page.lines.is_empty() {
                    break;
                }
                for line in &page.lines {
                    prop_assert_eq!(line.text.len(), sizes[usize::try_from(line.seq).unwrap() - 1]);
                }
                seen += page.lines.len() as u64;
                after = page.next;
            }
            prop_assert_eq!(seen + missed, sizes.len() as u64);
        }
    }
}
