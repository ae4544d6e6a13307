//! Follows a path. Each content that it has had is a partition, and they are read one after another.

use std::{
    convert::Infallible,
    fs::File,
    io,
    path::{Path, PathBuf},
    pin::pin,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use purlin_core::Fnv1a;
use purlin_pipeline_engine::{
    Acks, BoxFuture, Description, Failure, Feed, Hole, Ledger, Notation, Numbering, PROGRESS_EVERY,
    Partition, Placement, Progress, Source,
};
use serde::Deserialize;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    checked_path, on_disk, read_at,
    reader::{Lines, MARK_BYTES, Mark, Reader},
    regular_file,
    rotation::{self, Follower, Step},
};

const POLL_EVERY: Duration = Duration::from_millis(50);
/// How often the directory is searched while the file is empty.
const SEARCH_EVERY: Duration = Duration::from_millis(250);
/// The part of the file's name that is in the name of a partition.
const NAME_BYTES_MAX: usize = 150;
const LOST: &str = "the file was truncated, replaced or deleted before these bytes were read";

/// Reads the lines of a file, and follows it through appends and rotations. Blank lines are skipped.
///
/// One node reads the file at a time, so all nodes must see the same file, unless it is
/// [`local`](FileSource::local). `docs/operations/connectors/file.md` has the details.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
#[must_use]
pub struct FileSource {
    file: PathBuf,
    #[serde(default)]
    local: bool,
}

struct Session<'a> {
    path: &'a Path,
    feed: Feed,
    /// The start of the names of this file's partitions.
    prefix: String,
    /// The acknowledged position of the current partition.
    acknowledged: watch::Sender<u64>,
}

impl FileSource {
    /// Reads the file at `path` from its start, or from where the pipeline stopped.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { file: path.into(), local: false }
    }

    /// Makes each node read its own file at this path.
    pub fn local(self) -> Self {
        Self { local: true, ..self }
    }

    /// Resolves a relative path against `dir`.
    ///
    /// # Errors
    /// The path cannot name a file.
    pub fn checked(self, dir: &Path) -> Result<Self, String> {
        Ok(Self { file: checked_path(&self.file, dir)?, ..self })
    }
}

impl Source for FileSource {
    fn describe(&self) -> Description {
        let meaning = "the ledger has the position, and the file is not changed";
        Description::new("file", self.file.to_string_lossy(), meaning)
    }

    fn placement(&self) -> Placement {
        if self.local { Placement::EveryNode } else { Placement::Leased(vec!["file".to_owned()]) }
    }

    fn notation(&self) -> Notation {
        Notation::Byte
    }

    fn run(&self, feed: Feed, mut acks: Acks) -> BoxFuture<'_, Result<(), Failure>> {
        let name = self.file.file_name().unwrap_or_default().to_string_lossy();
        let name = &name[..name.floor_char_boundary(NAME_BYTES_MAX)];
        let prefix =
            if self.local { format!("{}:{name}@", feed.node()) } else { format!("{name}@") };
        let session =
            Session { path: &self.file, feed, prefix, acknowledged: watch::Sender::new(0) };
        Box::pin(async move {
            let acknowledge = async {
                while let Some(ack) = acks.next().await {
                    session.acknowledged.send_replace(ack.next);
                }
            };
            tokio::select! {
                biased;
                () = acknowledge => Ok(()),
                Err(failure) = session.read() => Err(failure),
            }
        })
    }
}

impl Session<'_> {
    async fn read(&self) -> Result<Infallible, Failure> {
        let mut ledgers = self.feed.ledgers().await?;
        ledgers.retain(|(name, _)| name.starts_with(&self.prefix));
        ledgers.sort_by(|one, other| one.0.cmp(&other.0));
        // Rotated files that are older than this were read, or are older than the pipeline.
        let mut after = ledgers.last().map_or_else(SystemTime::now, |it| updated_at(&it.1));
        for (name, ledger) in ledgers.into_iter().filter(|(_, ledger)| !ledger.is_finished) {
            after = self.resume(name, ledger).await?;
        }
        loop {
            let found = self.on_disk(move |path| match rotation::successor(path, after)? {
                Some(file) => Ok(Some((first_line(&file)?, file))),
                None => regular_file(path)?.map(|_| None).ok_or_else(missing),
            });
            let Some((checksum, file)) = found.await? else {
                self.feed.connected();
                sleep(SEARCH_EVERY).await;
                continue;
            };
            // The time keeps idempotency keys apart from those of an earlier file with the same first line.
            let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
            let name = format!("{}{now}-{checksum}", self.prefix);
            after = self.follow(self.feed.assign(&name, Numbering::Log).await?, file).await?;
        }
    }

    /// Reads the rest of an earlier partition, or reports it as lost. Returns when it was last written.
    async fn resume(&self, name: String, ledger: Ledger) -> Result<SystemTime, Failure> {
        let (mark, own_name) = (ledger.mark.as_deref().and_then(Mark::parse), name.clone());
        let read_end = if ledger.is_rewound { 0 } else { ledger.floor };
        let found = self.on_disk(move |path| {
            let file = match (mark, rotation::open(path)?) {
                (Some(mark), _) => rotation::find(path, mark)?,
                // The previous reader ended before its first entry in the ledger.
                (None, Some(file)) if own_name.ends_with(&first_line(&file)?) => Some(file),
                (None, _) => None,
            };
            // Nothing counts as lost while the path is missing: another node may have the file.
            let size = file.as_ref().map(File::metadata).transpose()?.map_or(0, |it| it.len());
            if size <= read_end && regular_file(path)?.is_none() {
                return Err(missing());
            }
            Ok(file)
        });
        let found = found.await?;
        let partition = self.feed.assign(&name, Numbering::Log).await?;
        if let Some(file) = found {
            return self.follow(partition, file).await;
        }
        let start = partition.resume().unwrap_or(0);
        partition.progress(Progress::new().floor(start));
        let seen_end = ledger.source_end.unwrap_or(0).max(ledger.read_end);
        partition.lost(start..seen_end, LOST);
        // A rewind reads a file again whose end is known.
        if !ledger.is_rewound {
            let cause = format!(
                "the file was compressed, moved, truncated or deleted while no node had it open: any \
                 lines after byte {seen_end} are missing"
            );
            partition.lost(Hole::UNCOUNTED, cause);
        }
        partition.finish(0);
        Ok(updated_at(&ledger))
    }

    /// Reads a partition until another follows. Returns when it was last written.
    async fn follow(&self, partition: Partition, file: File) -> Result<SystemTime, Failure> {
        let start = partition.resume().unwrap_or(0);
        let mut follower =
            self.on_disk(move |path| Ok(Follower::new(path, Reader::new(file, start)?))).await?;
        partition.progress(progress(&follower.reader).floor(start));
        self.acknowledged.send_replace(0);
        let mut delivered = 0;
        let is_missing = loop {
            let step;
            (step, follower) = self.on_disk(move |_| Ok((follower.step()?, follower))).await?;
            if matches!(step, Step::Read(_)) {
                partition.mark(follower.reader.mark.to_string());
            }
            partition.progress(progress(&follower.reader));
            match step {
                Step::Read(Lines { deliveries, blank }) => {
                    if !deliveries.is_empty() {
                        delivered = blank.start;
                        self.report_until(&partition, &mut follower, partition.deliver(deliveries))
                            .await?;
                    }
                    if !blank.is_empty() {
                        partition.empty(blank);
                    }
                }
                Step::Idle => sleep(POLL_EVERY).await,
                Step::Missing => break true,
                Step::Ended => break false,
            }
        };
        if !is_missing {
            partition.lost(follower.reader.mark.position..follower.reader.size, LOST);
        }
        // This keeps the order from one file to the next, and saves the lines of a deleted file.
        let mut acknowledged = self.acknowledged.subscribe();
        let settled = async { drop(acknowledged.wait_for(|next| *next >= delivered).await) };
        let modified = follower.reader.modified;
        self.report_until(&partition, &mut follower, settled).await?;
        if is_missing {
            return self.on_disk(|_| Err(missing())).await;
        }
        partition.finish(delivered);
        Ok(modified)
    }

    /// Keeps the ledger's size of the file current while `wait` lasts, so that a loss has its true size.
    async fn report_until(
        &self,
        partition: &Partition,
        follower: &mut Follower,
        wait: impl Future<Output = ()>,
    ) -> Result<(), Failure> {
        let mut wait = pin!(wait);
        while timeout(PROGRESS_EVERY / 2, &mut wait).await.is_err() {
            let mut reader = follower.reader.clone();
            follower.reader = self.on_disk(move |_| reader.measure().map(|_| reader)).await?;
            partition.progress(progress(&follower.reader));
        }
        Ok(())
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Failure> {
        let path = self.path.to_owned();
        on_disk("read", self.path, move || work(&path)).await
    }
}

fn progress(reader: &Reader) -> Progress {
    Progress::new().end(reader.size).lag(reader.lag())
}

/// Returns the checksum of the first line, which ends the name of a partition.
fn first_line(file: &File) -> io::Result<String> {
    let start = read_at(file, 0, MARK_BYTES)?;
    let line = start.split(|byte| *byte == b'\n').next().unwrap_or_default();
    Ok(format!("{:08x}", Fnv1a::hash(line) & 0xffff_ffff))
}

fn updated_at(ledger: &Ledger) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(ledger.updated_at.as_millis())
}

fn missing() -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, "the file does not exist")
}
