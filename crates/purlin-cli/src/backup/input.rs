//! The file of a restore, which is read twice: one pass verifies it, and one uploads its pages.

use std::{
    fmt::Display,
    fs::{self, File, OpenOptions},
    io::{self, Read, Seek},
    os::{fd::AsFd as _, unix::fs::OpenOptionsExt as _},
    path::Path,
    sync::mpsc,
};

use bytes::Bytes;
use purlin::host::contents::Edit;
use purlin_command::files::{self, Secret};
use purlin_server::backup::{Backup, BackupPage, BackupReader, BackupSummary};

use super::file::{self, Contents};

const PAGES_AHEAD: usize = 8;

/// An open backup. A newer backup may replace its path meanwhile.
pub(super) struct Input<R = File> {
    contents: Contents<R>,
    /// The total size of the selected pages.
    pub(super) page_bytes: u64,
    /// The first page of each selected scope. It fails if the cluster's scope has other events.
    pub(super) origins: Vec<BackupPage>,
    /// Whether the current pass has read a file of format 1.
    is_read: bool,
}

impl Input {
    /// Opens `path`, or the standard input for `-`. A pipe is first copied to a temporary file.
    pub(super) fn open(
        path: &Path,
        passphrase: Option<&Secret>,
        on_bytes: impl Fn(u64),
    ) -> Result<Self, String> {
        // Opening `/dev/stdin` fails for a socket, and for the pipe of another user.
        let source = match path == Path::new("-") || path == Path::new("/dev/stdin") {
            true => io::stdin().as_fd().try_clone_to_owned().map(File::from),
            false => File::open(path),
        };
        let mut source = source.map_err(text)?;
        if source.rewind().is_err() {
            source = spool(source, on_bytes).map_err(|error| {
                let dir = std::env::temp_dir();
                format!(
                    "cannot copy the pipe to {}: {error}; set TMPDIR to a disk with space for it",
                    dir.display()
                )
            })?;
        }
        Ok(Self::new(file::open(source, passphrase)?))
    }
}

impl<R: Read + Seek + Send + 'static> Input<R> {
    fn new(contents: Contents<R>) -> Self {
        Self { contents, page_bytes: 0, origins: Vec::new(), is_read: false }
    }

    /// Reads only the start of the file.
    pub(super) fn summary(mut self) -> Option<BackupSummary> {
        let mut reader = BackupReader::without_records();
        while reader.summary().is_none() {
            reader.push(&self.next_chunk().ok()??).ok()?;
        }
        reader.summary().cloned()
    }

    /// Reads the whole file, and returns the selected records other than pages.
    pub(super) fn verify(&mut self, edit: &Edit, on_bytes: impl Fn(u64)) -> Result<Backup, String> {
        let mut reader = BackupReader::new().with_edit(edit.clone());
        self.rewind()?;
        (self.page_bytes, self.origins) = (0, Vec::new());
        while let Some(chunk) = self.next_chunk()? {
            for mut page in reader.push(&chunk).map_err(text)? {
                self.page_bytes += page.batch.len() as u64;
                if page.capability == "events"
                    && self.origins.last().is_none_or(|it| it.parts != page.parts)
                {
                    // The batch shares the memory of its segment.
                    page.batch = Bytes::copy_from_slice(&page.batch);
                    self.origins.push(page);
                }
            }
            on_bytes(chunk.len() as u64);
        }
        reader.finish().map_err(text)
    }

    /// Reads the selected pages again, in a thread, so that the node need not wait for the file. The input is empty
    /// afterwards.
    pub(super) fn pages(
        &mut self,
        edit: &Edit,
    ) -> Result<impl Iterator<Item = Result<BackupPage, String>>, String> {
        let mut reader = BackupReader::without_records().with_edit(edit.clone());
        let mut ready = Vec::new().into_iter();
        self.rewind()?;
        let contents = std::mem::replace(&mut self.contents, Contents::Whole(Bytes::new()));
        let mut input = Self::new(contents);
        let mut next = move || loop {
            if let Some(page) = ready.next() {
                return Ok(Some(page));
            }
            let Some(chunk) = input.next_chunk()? else { return Ok(None) };
            ready = reader.push(&chunk).map_err(text)?.into_iter();
        };
        let (sender, receiver) = mpsc::sync_channel(PAGES_AHEAD);
        let read = move || loop {
            let page: Result<_, String> = next();
            let is_last = !matches!(page, Ok(Some(_)));
            if sender.send(page).is_err() || is_last {
                break;
            }
        };
        std::thread::Builder::new().spawn(read).map_err(text)?;
        Ok(std::iter::from_fn(move || receiver.recv().map_err(text).flatten().transpose()))
    }

    fn rewind(&mut self) -> Result<(), String> {
        self.is_read = false;
        match &mut self.contents {
            Contents::Whole(_) => Ok(()),
            Contents::Segments(segments) => segments.rewind().map_err(text),
        }
    }

    fn next_chunk(&mut self) -> Result<Option<Bytes>, String> {
        match &mut self.contents {
            Contents::Whole(bytes) => {
                Ok((!std::mem::replace(&mut self.is_read, true)).then(|| bytes.clone()))
            }
            Contents::Segments(segments) => Ok(segments.read_segment()?.map(Bytes::from)),
        }
    }
}

/// Copies `pipe` to a file without a name, which disappears however the command ends.
fn spool(mut pipe: File, on_bytes: impl Fn(u64)) -> io::Result<File> {
    let path = std::env::temp_dir().join(format!("purlin-restore-{}", files::random_hex::<8>()));
    let mut file =
        OpenOptions::new().create_new(true).read(true).write(true).mode(0o600).open(&path)?;
    fs::remove_file(&path)?;
    while let bytes @ 1.. = io::copy(&mut (&mut pipe).take(1 << 20), &mut file)? {
        on_bytes(bytes);
    }
    file.rewind().map(|()| file)
}

fn text(error: impl Display) -> String {
    error.to_string()
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use purlin::host::selection::Selection;

    use super::*;
    use crate::backup::{
        file::{HEADER_BYTES, Header},
        segments::{SegmentReader, SegmentWriter},
    };

    /// Returns a file with the parts `a` and `b`. Each of `pages` is a capability and one byte.
    fn file(pages: &[(u8, u8)], counted: u8) -> Input<Cursor<Vec<u8>>> {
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
        let source = Cursor::new(writer.finish().unwrap());
        let header = Header::open(&source.get_ref()[..HEADER_BYTES], None).unwrap();
        let contents = Contents::Segments(Box::new(SegmentReader::new(source, header)));
        Input::new(contents)
    }

    #[test]
    fn the_first_pass_detects_a_missing_page() {
        let error = file(&[(b'a', 1)], 2).verify(&Edit::default(), drop).unwrap_err();
        assert!(error.contains("incomplete"), "{error}");
    }

    #[test]
    fn the_second_pass_returns_only_the_selected_pages() {
        let mut input = file(&[(b'a', 1), (b'b', 2), (b'b', 3)], 3);
        let edit =
            Edit { selection: Selection::parse(None, Some("a")).unwrap(), ..Edit::default() };
        assert_eq!(input.verify(&edit, drop).unwrap().summary.parts, ["b"]);
        let bytes = input.pages(&edit).unwrap().map(|page| *page.unwrap().batch.last().unwrap());
        assert_eq!(Vec::from_iter(bytes), [2, 3]);
    }
}
