//! The two passes of a restore over a file of format 2: one verifies it, and one uploads its pages.

use std::{
    collections::BTreeSet,
    fmt::Display,
    io::{self, Read, Seek},
};

use bytes::Bytes;
use purlin_command::Failure;
use purlin_server::backup::{Backup, BackupReader, RestoreReport};

use super::segments::SegmentReader;

/// The pages of a verified file. The file stays open, so a newer backup may replace its path.
pub(super) struct Pages<R> {
    segments: SegmentReader<R>,
    /// The total size of the pages.
    pub(super) bytes: u64,
}

impl<R: Read + Seek> Pages<R> {
    /// Reads the whole file, and returns all records other than pages. Calls `on_segment` with the
    /// size of each segment.
    pub(super) fn verify(
        mut segments: SegmentReader<R>,
        on_segment: impl Fn(u64),
    ) -> Result<(Backup, Self), String> {
        let (mut reader, mut bytes) = (BackupReader::new(), 0);
        while let Some(segment) = segments.read_segment()? {
            let pages = reader.push(&segment).map_err(|error| error.to_string())?;
            bytes += pages.iter().map(|page| page.batch.len() as u64).sum::<u64>();
            on_segment(segment.len() as u64);
        }
        let backup = reader.finish().map_err(|error| error.to_string())?;
        Ok((backup, Self { segments, bytes }))
    }

    /// Prepares [`Pages::upload`]. Fails for a pipe.
    pub(super) fn rewind(&mut self) -> io::Result<()> {
        self.segments.rewind()
    }

    /// Passes each page to `send`, and returns the refusals. After a refusal it skips the other pages
    /// of that capability, because they may depend on the refused one.
    pub(super) async fn upload(
        &mut self,
        send: impl AsyncFn(Bytes) -> Result<RestoreReport, Failure>,
    ) -> Result<RestoreReport, Failure> {
        let (mut reader, mut refused) = (BackupReader::without_records(), BTreeSet::new());
        let mut total = RestoreReport::default();
        while let Some(segment) = self.segments.read_segment().map_err(unreadable)? {
            for page in reader.push(&segment).map_err(unreadable)? {
                if refused.contains(&page.capability) {
                    continue;
                }
                let report = send(page.batch).await?;
                if !report.failed.is_empty() {
                    refused.insert(page.capability);
                }
                super::add_report(&mut total, report);
            }
        }
        reader.finish().map_err(unreadable)?;
        Ok(total)
    }
}

fn unreadable(error: impl Display) -> Failure {
    Failure::NotDone(format!("cannot read the file again: {error}"))
}

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, io::Cursor};

    use purlin_server::backup::BackupSummary;

    use super::*;
    use crate::backup::{
        file::{HEADER_BYTES, Header},
        segments::SegmentWriter,
    };

    /// Returns a file with the parts `a` and `b`. Each of `pages` is a capability and one byte.
    fn file(pages: &[(u8, u8)], counted: u8) -> SegmentReader<Cursor<Vec<u8>>> {
        let mut summary = BackupSummary::default();
        summary.parts.extend(["a", "b"].map(str::to_owned));
        let mut frames = vec![serde_json::to_vec(&summary).unwrap()];
        frames.extend(pages.iter().map(|&(capability, byte)| vec![6, 1, capability, 1, 1, byte]));
        frames.push(vec![7, counted, 0]);
        let mut writer = SegmentWriter::new(Vec::new(), None).unwrap();
        for frame in frames {
            writer.append(&u32::try_from(frame.len()).unwrap().to_le_bytes()).unwrap();
            writer.append(&frame).unwrap();
        }
        let mut source = Cursor::new(writer.finish().unwrap());
        let header = Header::open(&source.get_ref()[..HEADER_BYTES], None).unwrap();
        source.set_position(HEADER_BYTES as u64);
        SegmentReader::new(source, header)
    }

    #[test]
    fn the_first_pass_detects_a_missing_page() {
        let error = Pages::verify(file(&[(b'a', 1)], 2), drop).err().unwrap();
        assert!(error.contains("incomplete"), "{error}");
    }

    #[tokio::test]
    async fn a_refusal_skips_the_later_pages_of_only_that_capability() {
        let file = file(&[(b'a', 1), (b'a', 2), (b'a', 3), (b'b', 4)], 4);
        let (_, mut pages) = Pages::verify(file, drop).unwrap();
        pages.rewind().unwrap();
        let sent = RefCell::new(Vec::<u8>::new());
        let send = async |batch: Bytes| {
            let (byte, mut report) = (batch[batch.len() - 1], RestoreReport::default());
            sent.borrow_mut().push(byte);
            if byte == 2 {
                report.failed.insert("capability a".to_owned(), "refused".to_owned());
            }
            Ok::<_, Failure>(report)
        };
        assert_eq!(pages.upload(send).await.unwrap().failed.len(), 1);
        assert_eq!(*sent.borrow(), [1, 2, 4]);
    }
}
