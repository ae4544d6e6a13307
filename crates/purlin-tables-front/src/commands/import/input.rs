//! Opens the file of an import, detects its encoding, and reads it as UTF-8.

use std::{
    fs::File,
    io::{self, BufRead as _, BufReader, Cursor, Read, Seek as _},
    path::Path,
};

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8, UTF_16BE, UTF_16LE, WINDOWS_1252};
use purlin_command::files;

const BUFFER_BYTES: usize = 64 << 10;
const HEAD_BYTES: u64 = 1 << 20;
const WORKBOOK: &str =
    "it is a workbook (.xlsx, .xls or .ods) or an archive: save the sheet as CSV";
/// The first bytes of files that are passed by mistake.
const REFUSED: [(&[u8], &str); 5] = [
    (b"PK\x03\x04", WORKBOOK),
    (b"\xd0\xcf\x11\xe0", WORKBOOK),
    (b"\x1f\x8b", "it is compressed: pipe it through `gunzip -c`, and import -"),
    (b"\xff\xfe\0\0", "it is UTF-32 text: save it as UTF-8"),
    (b"\0\0\xfe\xff", "it is UTF-32 text: save it as UTF-8"),
];

/// A text file that can be read several times.
pub(super) struct Input {
    file: File,
    encoding: &'static Encoding,
    /// The start of the text.
    pub(super) head: String,
}

impl Input {
    /// Opens `path`, where `-` is standard input. A pipe is copied to a temporary file.
    pub(super) fn open(
        path: &Path,
        encoding: Option<&'static Encoding>,
        notes: &mut Vec<String>,
    ) -> Result<Self, String> {
        let file = if path == Path::new("-") {
            spool(io::stdin())?
        } else {
            let file = File::open(path).map_err(text)?;
            match file.metadata().map_err(text)? {
                it if it.is_dir() => return Err("it is a folder".to_owned()),
                it if it.is_file() => file,
                _ => spool(file)?,
            }
        };
        Self::new(file, encoding, notes)
    }

    pub(super) fn new(
        file: File,
        encoding: Option<&'static Encoding>,
        notes: &mut Vec<String>,
    ) -> Result<Self, String> {
        let mut input = Self { file, encoding: UTF_8, head: String::new() };
        let start = read_start(input.bytes()?, 4)?;
        if let Some((_, why)) = REFUSED.iter().find(|(magic, _)| start.starts_with(magic)) {
            return Err((*why).to_owned());
        }
        let known = Encoding::for_bom(&start).map(|it| it.0).or(encoding).or(match start[..] {
            [1..=255, 0, _, _] => Some(UTF_16LE),
            [0, 1..=255, _, _] => Some(UTF_16BE),
            _ => None,
        });
        input.encoding = known.unwrap_or(UTF_8);
        let decoded = io::copy(&mut input.text()?, &mut io::sink());
        if let Err(error) = decoded {
            if known.is_some() || !is_western(input.bytes()?).map_err(text)? {
                return Err(format!("{error}: save the file as UTF-8, or pass --encoding"));
            }
            notes.push(format!("{error}, so the file is read as Windows-1252; see --encoding"));
            input.encoding = WINDOWS_1252;
        }
        input.head = String::from_utf8_lossy(&read_start(input.text()?, HEAD_BYTES)?).into_owned();
        Ok(input)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.head.trim().is_empty() && (self.head.len() as u64) < HEAD_BYTES
    }

    fn bytes(&self) -> Result<BufReader<&File>, String> {
        (&self.file).rewind().map_err(text)?;
        Ok(BufReader::with_capacity(BUFFER_BYTES, &self.file))
    }

    /// Reads the text from its start, without a byte-order mark. Only the newest reader is valid.
    pub(super) fn text(&self) -> Result<Text<'_>, String> {
        let decoder = Some(self.encoding.new_decoder_with_bom_removal());
        Ok(Text {
            bytes: self.bytes()?,
            decoder,
            decoded: Cursor::default(),
            lines: Lines::default(),
        })
    }
}

pub(super) fn spool(mut pipe: impl Read) -> Result<File, String> {
    let copied = files::temporary().and_then(|mut it| io::copy(&mut pipe, &mut it).map(|_| it));
    copied.map_err(|error| format!("cannot copy it to a temporary file in TMPDIR: {error}"))
}

fn read_start(reader: impl Read, length: u64) -> Result<Vec<u8>, String> {
    let mut start = Vec::new();
    reader.take(length).read_to_end(&mut start).map_err(text)?;
    Ok(start)
}

fn text(error: io::Error) -> String {
    error.to_string()
}

/// Whether the bytes are plausible as Windows-1252, which decodes any file without an error. Other
/// scripts have long runs of bytes above ASCII, and UTF-8 has pairs that read as `Ã©`.
fn is_western(bytes: BufReader<&File>) -> io::Result<bool> {
    let mut recent = [0; 3];
    for byte in bytes.bytes() {
        recent = [recent[1], recent[2], byte?];
        if let [0x80..=0xff, 0x80..=0xff, 0x80..=0xff]
        | [_, 0xc3, 0x80..=0xbf]
        | [_, _, 0 | 0x81 | 0x8d | 0x8f | 0x90 | 0x9d] = recent
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Counts lines that end with LF, CR LF or CR.
#[derive(Default)]
pub(super) struct Lines {
    ended: u64,
    is_after_return: bool,
}

impl Lines {
    /// Consumes `bytes`, and returns the number of the line that follows them.
    pub(super) fn advance(&mut self, bytes: &[u8]) -> u64 {
        for &byte in bytes {
            self.ended += u64::from(byte == b'\r' || byte == b'\n' && !self.is_after_return);
            self.is_after_return = byte == b'\r';
        }
        self.ended + 1
    }
}

/// The text of an [`Input`] as UTF-8.
pub(super) struct Text<'a> {
    bytes: BufReader<&'a File>,
    /// `None` at the end of the file.
    decoder: Option<Decoder>,
    decoded: Cursor<Vec<u8>>,
    lines: Lines,
}

impl Read for Text<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.decoded.fill_buf()?.is_empty() {
            let Some(decoder) = &mut self.decoder else { break };
            let (bytes, mut text) = (self.bytes.fill_buf()?, vec![0; BUFFER_BYTES]);
            let is_last = bytes.is_empty();
            let (result, read, written) =
                decoder.decode_to_utf8_without_replacement(bytes, &mut text, is_last);
            self.bytes.consume(read);
            text.truncate(written);
            let line = self.lines.advance(&text);
            if let DecoderResult::Malformed(..) = result {
                let name = decoder.encoding().name();
                return Err(io::Error::other(format!("line {line}: the text is not {name}")));
            }
            self.decoded = Cursor::new(text);
            if is_last {
                self.decoder = None;
            }
        }
        self.decoded.read(buffer)
    }
}
