//! Splits a streamed body into one message per line, regardless of chunk boundaries.
//!
//! A line is every byte before a line feed, including a carriage return. An empty line is an empty
//! message. A subscriber that prints one message per line therefore reproduces the original file.
//! Lines inside one chunk are slices of it, not copies.

use bytes::{Bytes, BytesMut};

/// A line exceeded the size limit. No part of it was emitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LineTooLong;

/// Splits chunks into lines and buffers the unfinished last line. Holds at most `bytes_max` plus
/// one chunk.
#[derive(Debug)]
pub(crate) struct LineSplitter {
    unfinished: BytesMut,
    bytes_max: usize,
}

impl LineSplitter {
    /// Refuses lines longer than `bytes_max`.
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { unfinished: BytesMut::new(), bytes_max }
    }

    /// Takes the next chunk and appends the lines it completes to `lines`.
    pub(crate) fn feed(
        &mut self,
        mut chunk: Bytes,
        lines: &mut Vec<Bytes>,
    ) -> Result<(), LineTooLong> {
        while let Some(end) = chunk.iter().position(|&byte| byte == b'\n') {
            let rest = chunk.split_off(end + 1);
            chunk.truncate(end);
            lines.push(self.finish(chunk)?);
            chunk = rest;
        }
        if self.unfinished.len() + chunk.len() > self.bytes_max {
            return Err(LineTooLong);
        }
        self.unfinished.extend_from_slice(&chunk);
        Ok(())
    }

    /// The last line, if the body does not end in a line feed.
    pub(crate) fn last(self) -> Option<Bytes> {
        (!self.unfinished.is_empty()).then(|| self.unfinished.freeze())
    }

    fn finish(&mut self, end: Bytes) -> Result<Bytes, LineTooLong> {
        if self.unfinished.len() + end.len() > self.bytes_max {
            return Err(LineTooLong);
        }
        if self.unfinished.is_empty() {
            return Ok(end);
        }
        self.unfinished.extend_from_slice(&end);
        Ok(self.unfinished.split().freeze())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn split(chunks: &[&[u8]], bytes_max: usize) -> Result<Vec<Bytes>, LineTooLong> {
        let mut splitter = LineSplitter::new(bytes_max);
        let mut lines = Vec::new();
        for chunk in chunks {
            splitter.feed(Bytes::copy_from_slice(chunk), &mut lines)?;
        }
        lines.extend(splitter.last());
        Ok(lines)
    }

    #[test]
    fn splitting_removes_only_line_feeds() {
        assert_eq!(split(&[b"a\r\n\nb"], 9).unwrap(), ["a\r", "", "b"]);
        assert_eq!(split(&[b"\n"], 9).unwrap(), [""]);
        assert!(split(&[b""], 9).unwrap().is_empty());
    }

    #[test]
    fn the_line_limit_is_inclusive() {
        assert_eq!(split(&[b"abc", b"d\n"], 4).unwrap(), ["abcd"]);
        assert_eq!(split(&[b"abcd"], 4).unwrap(), ["abcd"]);
        for chunks in [[&b"abc"[..], b"de\n"], [b"abcde", b""], [b"abcde\n", b""]] {
            assert_eq!(split(&chunks, 4), Err(LineTooLong), "{chunks:?}");
        }
    }

    proptest! {
        #[test]
        fn lines_do_not_depend_on_chunk_boundaries(
            chunks in prop::collection::vec(prop::collection::vec(prop::sample::select(vec![b'a', b'\n', b'\r', 0xff]), 0..9), 0..9),
        ) {
            let body = chunks.concat();
            let slices: Vec<&[u8]> = chunks.iter().map(Vec::as_slice).collect();
            let lines = split(&slices, 1 << 20).unwrap();
            let mut expected: Vec<&[u8]> = body.split(|&byte| byte == b'\n').collect();
            if expected.last().is_some_and(|last| last.is_empty()) {
                expected.pop();
            }
            prop_assert_eq!(lines, expected);
        }
    }
}
