//! Splits arbitrary program output into lines.
//!
//! Unterminated and overlong lines are emitted in pieces. Invalid UTF-8 becomes replacement
//! characters. The buffer never exceeds the line limit.

/// A line, or a piece of one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Piece {
    pub(super) text: String,
    /// Whether the line continues in the next piece.
    pub(super) is_part: bool,
}

/// An incremental line splitter with a bounded buffer.
#[derive(Debug)]
pub(super) struct LineSplitter {
    buffer: Vec<u8>,
    bytes_max: usize,
}

impl LineSplitter {
    /// Creates a splitter for lines of at most `bytes_max` bytes.
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { buffer: Vec::new(), bytes_max: bytes_max.max(8) }
    }

    /// Consumes `bytes` and calls `emit` for each complete line and each piece of an overlong line.
    pub(super) fn push(&mut self, mut bytes: &[u8], mut emit: impl FnMut(Piece)) {
        while !bytes.is_empty() {
            let free = self.bytes_max - self.buffer.len();
            let window = &bytes[..bytes.len().min(free)];
            if let Some(end) = window.iter().position(|byte| *byte == b'\n') {
                self.buffer.extend_from_slice(&window[..end]);
                bytes = &bytes[end + 1..];
                if self.buffer.last() == Some(&b'\r') {
                    self.buffer.pop();
                }
                emit(self.take(self.buffer.len(), false));
                continue;
            }
            self.buffer.extend_from_slice(window);
            bytes = &bytes[window.len()..];
            if self.buffer.len() == self.bytes_max {
                let length = whole_chars(&self.buffer);
                emit(self.take(length, true));
            }
        }
    }

    /// Takes the unterminated line, at the end of the stream (`is_eof`) or after a timeout.
    pub(super) fn rest(&mut self, is_eof: bool) -> Option<Piece> {
        (!self.buffer.is_empty()).then(|| self.take(self.buffer.len(), !is_eof))
    }

    /// Whether an unterminated line is buffered.
    pub(super) fn is_waiting(&self) -> bool {
        !self.buffer.is_empty()
    }

    fn take(&mut self, bytes: usize, is_part: bool) -> Piece {
        let text = String::from_utf8_lossy(&self.buffer[..bytes]).into_owned();
        self.buffer.drain(..bytes);
        Piece { text, is_part }
    }
}

/// Returns the length of `bytes` without a trailing incomplete character (at most three bytes).
fn whole_chars(bytes: &[u8]) -> usize {
    let len = bytes.len();
    let Some(back) = (1..=3.min(len)).find(|back| bytes[len - back] & 0b1100_0000 != 0b1000_0000)
    else {
        return len;
    };
    let wants = match bytes[len - back] {
        0b1100_0000..=0b1101_1111 => 2,
        0b1110_0000..=0b1110_1111 => 3,
        0b1111_0000..=0b1111_0111 => 4,
        _ => 1,
    };
    if wants > back { len - back } else { len }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn split(chunks: &[&[u8]], bytes_max: usize) -> Vec<Piece> {
        let (mut lines, mut out) = (LineSplitter::new(bytes_max), Vec::new());
        for chunk in chunks {
            lines.push(chunk, |piece| out.push(piece));
        }
        out.extend(lines.rest(true));
        out
    }

    fn line(text: &str) -> Piece {
        Piece { text: text.to_owned(), is_part: false }
    }

    fn part(text: &str) -> Piece {
        Piece { text: text.to_owned(), is_part: true }
    }

    #[test]
    fn lines_end_at_newlines_wherever_the_chunks_end() {
        let found = split(&[b"one\r\ntw", b"o\n\n", b"three"], 64);
        assert_eq!(found, [line("one"), line("two"), line(""), line("three")]);
    }

    #[test]
    fn an_overlong_line_is_split_at_a_character_boundary() {
        let found = split(&["aaaaaaagrün".as_bytes()], 10);
        assert_eq!(found, [part("aaaaaaagr"), line("ün")]);
        assert_eq!(split(&[b"12345678\nx\n"], 8), [part("12345678"), line(""), line("x")]);
    }

    #[test]
    fn invalid_utf8_is_replaced() {
        assert_eq!(split(&[b"a\xff\xfe\0b\n"], 64), [line("a\u{fffd}\u{fffd}\0b")]);
    }

    #[test]
    fn a_prompt_can_be_taken_out_before_its_line_ends() {
        let mut lines = LineSplitter::new(64);
        lines.push(b"name? ", |_| panic!("not a line"));
        assert!(lines.is_waiting());
        assert_eq!(lines.rest(false), Some(part("name? ")));
        assert_eq!(lines.rest(false), None);
    }

    proptest! {
        #[test]
        fn bounded_pieces_reassemble_to_the_input(
            chunks in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 0..20),
            bytes_max in 8_usize..40,
        ) {
            let (mut lines, mut text) = (LineSplitter::new(bytes_max), String::new());
            // All ASCII, so that what comes out can be compared.
            let plain = |byte: &u8| if byte.is_ascii() && *byte != b'\r' { *byte } else { b'x' };
            let plain: Vec<Vec<u8>> =
                chunks.iter().map(|chunk| chunk.iter().map(plain).collect()).collect();
            let note = |piece: Piece, text: &mut String| {
                assert!(piece.text.len() <= bytes_max);
                text.push_str(&piece.text);
                if !piece.is_part {
                    text.push('\n');
                }
            };
            for chunk in &plain {
                lines.push(chunk, |piece| note(piece, &mut text));
                prop_assert!(lines.buffer.len() < bytes_max);
            }
            if let Some(piece) = lines.rest(true) {
                note(piece, &mut text);
            }
            let expected = String::from_utf8(plain.concat()).unwrap();
            // An unterminated last line gains a newline, unless it ended exactly on a piece
            // boundary.
            if expected.ends_with('\n') {
                prop_assert_eq!(text, expected);
            } else {
                prop_assert_eq!(text.trim_end_matches('\n'), expected.trim_end_matches('\n'));
            }
            // Arbitrary bytes must not cause a panic.
            let mut hostile = LineSplitter::new(bytes_max);
            for chunk in &chunks {
                hostile.push(chunk, drop);
            }
        }
    }
}
