//! Splits JSON lines or a JSON array into its objects, and holds only one of them in memory.

use std::io::{BufRead as _, BufReader, Chain, Cursor, Read};

use purlin_core::text::{self, TextError};

/// The size of one object. Escapes can make it six times as large as its data.
const OBJECT_BYTES_MAX: usize = 8 << 20;
const BUFFER_BYTES: usize = 256 << 10;

/// The JSON text of one object. Only its brackets and its encoding have been checked.
#[derive(Debug, PartialEq, Eq)]
pub struct Object {
    /// The line on which it begins.
    pub line: u64,
    pub text: String,
}

/// What may follow, besides whitespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    ObjectOrArray,
    FirstElement,
    Element,
    Separator,
}

#[derive(Debug)]
pub struct Splitter<R> {
    input: BufReader<Chain<Cursor<Vec<u8>>, R>>,
    next: Next,
    line: u64,
    /// The number of bytes consumed so far.
    pub offset: u64,
}

impl<R: Read> Splitter<R> {
    /// Checks the encoding, and skips a byte-order mark.
    pub fn new(mut input: R) -> Result<Self, String> {
        let mut start = Vec::new();
        input.by_ref().take(4).read_to_end(&mut start).map_err(|error| error.to_string())?;
        if let Err(error @ TextError::Wide) = text::decode(&start) {
            return Err(error.to_string());
        }
        let start = start.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&start).to_vec();
        let input = BufReader::with_capacity(BUFFER_BYTES, Cursor::new(start).chain(input));
        Ok(Self { input, next: Next::ObjectOrArray, line: 1, offset: 0 })
    }

    /// Whether the next object has yet to be read from the input, which may block.
    pub fn is_drained(&self) -> bool {
        self.input.buffer().trim_ascii_start().is_empty()
    }

    /// Returns the next object, or `None` at the end. An error names the line.
    pub fn next_object(&mut self) -> Result<Option<Object>, String> {
        while let Some(&byte) = self.fill()?.first() {
            self.next = match (self.next, byte) {
                (next, b' ' | b'\t' | b'\r' | b'\n') => next,
                (Next::ObjectOrArray, b'{') => return self.object().map(Some),
                (Next::FirstElement | Next::Element, b'{') => {
                    self.next = Next::Separator;
                    return self.object().map(Some);
                }
                (Next::ObjectOrArray, b'[') => Next::FirstElement,
                (Next::FirstElement | Next::Separator, b']') => Next::ObjectOrArray,
                (Next::Separator, b',') => Next::Element,
                (Next::Separator, _) => return Err(self.unexpected("`,` or `]`", byte)),
                _ => return Err(self.unexpected("a JSON object", byte)),
            };
            self.line += u64::from(byte == b'\n');
            self.consume(1);
        }
        match self.next {
            Next::ObjectOrArray => Ok(None),
            _ => Err(format!("line {}: the input ends inside an array", self.line)),
        }
    }

    fn object(&mut self) -> Result<Object, String> {
        let (line, mut bytes, mut nesting) = (self.line, Vec::new(), Nesting::default());
        loop {
            let buffer = self.fill()?;
            if buffer.is_empty() {
                return Err(format!("line {line}: the object lacks a closing bracket or quote"));
            }
            let end = buffer.iter().position(|&byte| nesting.ends_with(byte));
            let length = end.map_or(buffer.len(), |at| at + 1);
            bytes.extend_from_slice(&buffer[..length]);
            self.consume(length);
            if bytes.len() > OBJECT_BYTES_MAX {
                return Err(format!(
                    "line {line}: the object exceeds limit {OBJECT_BYTES_MAX} bytes, or lacks a closing bracket"
                ));
            }
            if end.is_some() {
                self.line += nesting.line_feeds;
                let text = String::from_utf8(bytes);
                let text = text.map_err(|_error| format!("line {line}: the text is not UTF-8"))?;
                return Ok(Object { line, text });
            }
        }
    }

    fn fill(&mut self) -> Result<&[u8], String> {
        self.input.fill_buf().map_err(|error| error.to_string())
    }

    fn consume(&mut self, length: usize) {
        self.input.consume(length);
        self.offset += length as u64;
    }

    fn unexpected(&self, expected: &str, found: u8) -> String {
        format!("line {}: expected {expected}, found `{}`", self.line, found.escape_ascii())
    }
}

/// The brackets and the string that are open within an object.
#[derive(Default)]
struct Nesting {
    depth: u32,
    is_in_string: bool,
    is_escaped: bool,
    line_feeds: u64,
}

impl Nesting {
    /// Whether the object ends with `byte`. A line feed in a string ends it too, so that the parser
    /// reports the missing quote.
    fn ends_with(&mut self, byte: u8) -> bool {
        match byte {
            b'\n' if self.is_in_string => return true,
            b'\n' => self.line_feeds += 1,
            _ if self.is_escaped => self.is_escaped = false,
            b'"' => self.is_in_string = !self.is_in_string,
            _ if self.is_in_string => self.is_escaped = byte == b'\\',
            b'{' | b'[' => self.depth += 1,
            b'}' | b']' => self.depth -= 1,
            _ => {}
        }
        self.depth == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(input: impl Read) -> Result<Vec<(u64, String)>, String> {
        let mut splitter = Splitter::new(input)?;
        let objects = std::iter::from_fn(|| splitter.next_object().transpose());
        objects.map(|object| object.map(|it| (it.line, it.text))).collect()
    }

    #[test]
    fn lines_and_arrays_give_the_same_objects() {
        let (first, second) = (r#"{"a":"}\"\\"}"#, r#"{"b":[{}]}"#);
        for input in [
            format!("{first}\n\n{second}"),
            format!("\u{feff}{first}\r\n \r\n{second}\r\n\r\n"),
            format!("[{first}\n,\n{second}]\n"),
            format!("[{first}]\n[]\n[{second}]"),
        ] {
            assert_eq!(split(input.as_bytes()).unwrap(), [(1, first.into()), (3, second.into())]);
        }
    }

    #[test]
    fn an_error_names_its_line() {
        for (input, expected) in [
            (&b"{\n}\nid,type"[..], "line 3: expected a JSON object"),
            (b"{}\n{\"a\":1\n{}\n", "line 2: the object lacks"),
            (b"[{},\n{}", "line 2: the input ends inside an array"),
            (b"[{}\n{}]", "line 2: expected `,`"),
            (b"{}\n{\"a\":\"\xe9\"}", "line 2: the text is not UTF-8"),
            (b"\xff\xfe{\0}\0", "UTF-16"),
            (b"{\0}\0", "UTF-16"),
        ] {
            let error = split(input).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn an_endless_object_is_refused_at_the_limit() {
        let error = split(b"{".chain(std::io::repeat(b' '))).unwrap_err();
        assert!(error.contains("exceeds limit"), "{error}");
    }
}
