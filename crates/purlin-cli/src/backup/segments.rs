//! File format 2: the contents in segments, which are written and read one at a time.
//!
//! The nonce of a segment holds its number and whether it is the last. An encrypted file therefore
//! cannot be reordered or shortened, even with a new checksum.

use std::io::{self, Read, Seek, SeekFrom, Write};

use purlin_command::files::Secret;
use ring::{
    aead::{Aad, CHACHA20_POLY1305, NONCE_LEN, Nonce},
    digest::{Context, SHA256, SHA256_OUTPUT_LEN},
};

use super::file::{FORMAT_SEGMENTS, HEADER_BYTES, Header};

/// The most contents that one segment holds.
const SEGMENT_BYTES: usize = if cfg!(test) { 16 } else { 1 << 20 };
/// The length of the segment's contents, and the flag of the last segment.
const PREFIX_BYTES: usize = 4 + 1;

/// Writes a file of format 2.
pub(super) struct SegmentWriter<W> {
    sink: W,
    header: Header,
    checksum: Context,
    number: u64,
    /// The contents of the segment that is being filled.
    segment: Vec<u8>,
}

impl<W: Write> SegmentWriter<W> {
    /// Writes the header to `sink`.
    pub(super) fn new(mut sink: W, passphrase: Option<&Secret>) -> io::Result<Self> {
        let header = Header::new(FORMAT_SEGMENTS, passphrase);
        sink.write_all(&header.bytes)?;
        Ok(Self { sink, checksum: start_checksum(&header), header, number: 0, segment: Vec::new() })
    }

    /// Appends `contents`, and writes each segment that becomes full.
    pub(super) fn append(&mut self, mut contents: &[u8]) -> io::Result<()> {
        while !contents.is_empty() {
            let length = contents.len().min(SEGMENT_BYTES - self.segment.len());
            self.segment.extend_from_slice(&contents[..length]);
            contents = &contents[length..];
            if self.segment.len() == SEGMENT_BYTES {
                self.write_segment(false)?;
            }
        }
        Ok(())
    }

    /// Writes the last segment, which may be empty, and the checksum.
    pub(super) fn finish(mut self) -> io::Result<W> {
        self.write_segment(true)?;
        self.sink.write_all(self.checksum.finish().as_ref())?;
        Ok(self.sink)
    }

    fn write_segment(&mut self, is_last: bool) -> io::Result<()> {
        let length = u32::try_from(self.segment.len()).expect("a segment has at most 1 MiB");
        let mut prefix = length.to_le_bytes().to_vec();
        prefix.push(u8::from(is_last));
        if let Some(key) = &self.header.key {
            let (nonce, aad) = (nonce(self.number, is_last), Aad::from(&self.header.bytes));
            key.seal_in_place_append_tag(nonce, aad, &mut self.segment)
                .expect("a segment is below the cipher's limit of 256 GiB");
        }
        for bytes in [&prefix, &self.segment] {
            self.checksum.update(bytes);
            self.sink.write_all(bytes)?;
        }
        self.segment.clear();
        self.number += 1;
        Ok(())
    }
}

/// Reads a file of format 2.
pub(super) struct SegmentReader<R> {
    source: R,
    header: Header,
    checksum: Context,
    number: u64,
    has_ended: bool,
}

impl<R: Read> SegmentReader<R> {
    /// Creates a reader for `source`, from which `header` has just been read.
    pub(super) fn new(source: R, header: Header) -> Self {
        Self { source, checksum: start_checksum(&header), header, number: 0, has_ended: false }
    }

    /// Returns the contents of the next segment, or `None` after the last one.
    ///
    /// The checksum is verified with the last segment. Until then, the contents of a file that is
    /// not encrypted may be damaged.
    pub(super) fn read_segment(&mut self) -> Result<Option<Vec<u8>>, String> {
        if self.has_ended {
            return Ok(None);
        }
        let mut prefix = [0; PREFIX_BYTES];
        self.fill(&mut prefix)?;
        let [length @ .., flag] = prefix;
        let (length, is_last, number) =
            (u32::from_le_bytes(length) as usize, flag == 1, self.number);
        if length > SEGMENT_BYTES || flag > 1 {
            return Err(damaged(&format!("segment {number} has an invalid length or flag")));
        }
        let tag_bytes = if self.header.key.is_some() { CHACHA20_POLY1305.tag_len() } else { 0 };
        let mut segment = vec![0; length + tag_bytes];
        self.fill(&mut segment)?;
        if let Some(key) = &self.header.key {
            let aad = Aad::from(&self.header.bytes);
            if key.open_in_place(nonce(number, is_last), aad, &mut segment).is_err() {
                // The first segment has proved the passphrase for all later ones.
                return Err(match number {
                    0 => "the passphrase is wrong, or the start of the file is damaged".to_owned(),
                    _ => damaged(&format!("segment {number} fails authentication")),
                });
            }
        }
        if is_last {
            self.verify_checksum()?;
        }
        segment.truncate(length);
        (self.number, self.has_ended) = (number + 1, is_last);
        Ok(Some(segment))
    }

    fn fill(&mut self, bytes: &mut [u8]) -> Result<(), String> {
        self.source.read_exact(bytes).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => damaged("it ends before its last segment is complete"),
            _ => error.to_string(),
        })?;
        self.checksum.update(bytes);
        Ok(())
    }

    fn verify_checksum(&mut self) -> Result<(), String> {
        // One more byte reveals anything that follows the checksum.
        let mut rest = Read::take(&mut self.source, SHA256_OUTPUT_LEN as u64 + 1);
        let mut stored = Vec::new();
        rest.read_to_end(&mut stored).map_err(|error| error.to_string())?;
        match self.checksum.clone().finish().as_ref() == stored.as_slice() {
            true => Ok(()),
            false => Err(damaged("its checksum does not match")),
        }
    }
}

impl<R: Seek> SegmentReader<R> {
    /// Returns to the first segment.
    pub(super) fn rewind(&mut self) -> io::Result<()> {
        self.source.seek(SeekFrom::Start(HEADER_BYTES as u64))?;
        (self.checksum, self.number, self.has_ended) = (start_checksum(&self.header), 0, false);
        Ok(())
    }
}

fn start_checksum(header: &Header) -> Context {
    let mut checksum = Context::new(&SHA256);
    checksum.update(&header.bytes);
    checksum
}

fn nonce(number: u64, is_last: bool) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[..8].copy_from_slice(&number.to_le_bytes());
    nonce[NONCE_LEN - 1] = u8::from(is_last);
    Nonce::assume_unique_for_key(nonce)
}

fn damaged(reason: &str) -> String {
    format!("the file is damaged or truncated: {reason}")
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use ring::digest::digest;

    use super::*;

    /// Three full segments and a short last one.
    const CONTENTS: &[u8] = b"first segment...second segment..third segment...last";
    /// The size of a full segment in an encrypted file.
    const SEALED_BYTES: usize = PREFIX_BYTES + SEGMENT_BYTES + 16;

    fn encode(contents: &[u8], passphrase: Option<&Secret>) -> Vec<u8> {
        let mut writer = SegmentWriter::new(Vec::new(), passphrase).unwrap();
        contents.chunks(21).for_each(|chunk| writer.append(chunk).unwrap());
        writer.finish().unwrap()
    }

    fn open(
        file: &[u8],
        passphrase: Option<&Secret>,
    ) -> Result<SegmentReader<Cursor<Vec<u8>>>, String> {
        let header = Header::open(file.get(..HEADER_BYTES).ok_or("no header")?, passphrase)?;
        let mut source = Cursor::new(file.to_vec());
        source.set_position(HEADER_BYTES as u64);
        Ok(SegmentReader::new(source, header))
    }

    fn read_all(reader: &mut SegmentReader<Cursor<Vec<u8>>>) -> Result<Vec<u8>, String> {
        let mut contents = Vec::new();
        while let Some(segment) = reader.read_segment()? {
            contents.extend(segment);
        }
        Ok(contents)
    }

    fn decode(file: &[u8], passphrase: Option<&Secret>) -> Result<Vec<u8>, String> {
        read_all(&mut open(file, passphrase)?)
    }

    /// Appends a valid checksum, so that only the cipher can detect a change.
    fn with_checksum(mut file: Vec<u8>) -> Vec<u8> {
        file.extend_from_slice(digest(&SHA256, &file).as_ref());
        file
    }

    #[test]
    fn contents_of_any_length_are_read_back() {
        for passphrase in [None, Some(&Secret::new("right"))] {
            for contents in (0..=CONTENTS.len()).map(|length| &CONTENTS[..length]) {
                assert_eq!(decode(&encode(contents, passphrase), passphrase).unwrap(), contents);
            }
        }
    }

    #[test]
    fn a_second_pass_reads_the_same_contents() {
        let right = Secret::new("right");
        let mut reader = open(&encode(CONTENTS, Some(&right)), Some(&right)).unwrap();
        read_all(&mut reader).unwrap();
        reader.rewind().unwrap();
        assert_eq!(read_all(&mut reader).unwrap(), CONTENTS);
    }

    #[test]
    fn damage_at_any_byte_is_detected() {
        for passphrase in [None, Some(&Secret::new("right"))] {
            let file = encode(CONTENTS, passphrase);
            for at in 0..file.len() {
                let mut flipped = file.clone();
                // The top bit of the iterations exceeds their limit. A lower bit would take seconds.
                flipped[at] ^= if at == 15 { 0x80 } else { 1 };
                decode(&flipped, passphrase).unwrap_err();
                decode(&file[..at], passphrase).unwrap_err();
            }
        }
    }

    #[test]
    fn bytes_after_the_checksum_are_refused() {
        let mut file = encode(CONTENTS, None);
        file.push(0);
        assert!(decode(&file, None).unwrap_err().contains("checksum"));
    }

    #[test]
    fn truncation_at_a_segment_boundary_is_detected_despite_a_new_checksum() {
        let right = Secret::new("right");
        let file = encode(CONTENTS, Some(&right));
        for segments in 1..=3 {
            let end = HEADER_BYTES + segments * SEALED_BYTES;
            let mut short = file[..end].to_vec();
            decode(&with_checksum(short.clone()), Some(&right)).unwrap_err();
            // Marks the segment before the boundary as the last.
            short[end - SEALED_BYTES + PREFIX_BYTES - 1] = 1;
            decode(&with_checksum(short), Some(&right)).unwrap_err();
        }
    }

    #[test]
    fn reordered_segments_are_detected_despite_a_new_checksum() {
        let right = Secret::new("right");
        let mut file = encode(CONTENTS, Some(&right));
        file.truncate(file.len() - SHA256_OUTPUT_LEN);
        decode(&with_checksum(file.clone()), Some(&right)).unwrap();
        file[HEADER_BYTES + SEALED_BYTES..][..2 * SEALED_BYTES].rotate_left(SEALED_BYTES);
        let error = decode(&with_checksum(file), Some(&right)).unwrap_err();
        assert!(error.contains("segment 1 fails authentication"), "{error}");
    }

    #[test]
    fn reordered_segments_of_a_plain_file_fail_the_checksum() {
        let (mut file, size) = (encode(CONTENTS, None), PREFIX_BYTES + SEGMENT_BYTES);
        file[HEADER_BYTES..][..2 * size].rotate_left(size);
        assert!(decode(&file, None).unwrap_err().contains("checksum"));
    }

    #[test]
    fn encrypted_segments_need_the_right_passphrase() {
        let file = encode(CONTENTS, Some(&Secret::new("right")));
        assert!(!String::from_utf8_lossy(&file).contains("segment"));
        assert!(decode(&file, None).unwrap_err().contains("--passphrase-file"));
        assert!(decode(&file, Some(&Secret::new("other"))).unwrap_err().contains("is wrong"));
    }

    #[test]
    fn a_plain_file_cannot_replace_an_encrypted_one() {
        decode(&encode(CONTENTS, None), Some(&Secret::new("right"))).unwrap_err();
    }
}
