//! Recovers a set from its directory at startup.

use std::{path::Path, sync::Arc};

use purlin_store::{Disk, Log, LogConfig, Lsn, OpenError};

use super::{config::ReplicaConfig, error::StartError};
use crate::{
    digest::Leaf,
    journal::{JournalConfig, Record},
    sync::{Output, Sync},
    view::View,
};

/// The maximum number of bytes queued for the disk.
const WAITING_BYTES_MAX: usize = 64 << 20;

/// A set recovered from its directory, before it starts replicating.
pub(super) struct Recovered {
    pub(super) sync: Sync,
    pub(super) view: View,
    pub(super) log: Option<Log>,
    pub(super) log_size: LogSize,
    /// The outputs of `Sync::begin`.
    pub(super) begun: Vec<Output>,
}

/// The sizes of the snapshot and the changes in a recovered log.
#[derive(Debug, Default)]
pub(super) struct LogSize {
    /// The bytes of changes since the start of the last complete snapshot.
    pub(super) appended: usize,
    /// The size of the last complete snapshot in bytes.
    pub(super) snapshot: usize,
    /// The values of `appended` and `snapshot` for an incomplete snapshot.
    pub(super) in_progress: Option<(usize, usize)>,
}

impl Recovered {
    /// Replays the journal of this node's earlier incarnations into `sync`, which must be new.
    pub(super) fn open(
        config: &ReplicaConfig,
        journal: JournalConfig,
        mut sync: Sync,
    ) -> Result<Self, StartError> {
        let mut log_size = LogSize::default();
        let log = match &config.dir {
            Some(dir) => Some(recover(&config.disk, dir, journal, &mut sync, &mut log_size)?),
            None => None,
        };
        let mut begun = Vec::new();
        sync.begin(&config.interest, &mut begun);
        // Must come after `begin`, which applies the changes that follow an unfinished compaction.
        let view = View::of(sync.store());
        Ok(Self { sync, view, log, log_size, begun })
    }
}

impl LogSize {
    fn add(&mut self, record: &Record, bytes: usize) {
        self.appended += bytes;
        match (record, &mut self.in_progress) {
            (Record::Rewriting(_), in_progress) => *in_progress = Some((0, 0)),
            (Record::Part(part), Some((changes, snapshot))) => {
                *snapshot += bytes;
                if part.to.is_none() {
                    (self.appended, self.snapshot) = (*changes, *snapshot);
                    self.in_progress = None;
                }
            }
            (_, Some((changes, _))) => *changes += bytes,
            (_, None) => {}
        }
    }
}

/// Reads the log in `dir` into `sync`. The state is complete only after [`Sync::begin`].
fn recover(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    journal: JournalConfig,
    sync: &mut Sync,
    size: &mut LogSize,
) -> Result<Log, StartError> {
    let mut failed = None;
    // Whether the first part of a snapshot was read, and after it the last part.
    let (mut has_first_part, mut has_snapshot) = (false, false);
    let each = |lsn, bytes: &[u8]| match Record::decode(bytes) {
        Ok(record) => {
            if let Record::Part(part) = &record {
                has_first_part |= part.from == Leaf(0);
                has_snapshot |= has_first_part && part.to.is_none();
            }
            size.add(&record, bytes.len());
            sync.recover(&record);
        }
        Err(error) => drop(failed.get_or_insert((lsn, error))),
    };
    let config =
        LogConfig { segment_bytes: journal.segment_bytes, waiting_bytes_max: WAITING_BYTES_MAX };
    let (log, recovered) = Log::open(Arc::clone(disk), dir, config, each)?;
    if let Some((lsn, error)) = failed {
        let file = Log::file_of(&**disk, dir, lsn);
        return Err(StartError::Record { file, lsn, error });
    }
    // Only a complete snapshot replaces the first records.
    if recovered.first > Lsn(1) && !has_snapshot {
        let path = Log::file_of(&**disk, dir, recovered.first);
        return Err(OpenError::Hole { path, found: recovered.first, expected: Lsn(1) }.into());
    }
    if recovered.torn_bytes > 0 {
        let bytes = recovered.torn_bytes;
        tracing::warn!(dir = %dir.display(), bytes, "truncated a torn write");
    }
    Ok(log)
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use purlin_core::{Incarnation, Instant, NodeId, NodeName, Rng, WallTime, hlc::NodeTag};
    use purlin_net::ServiceId;
    use purlin_store::{FaultyDisk, disk::CrashStyle};

    use super::*;
    use crate::{slot::Slot, store::Store, sync::SyncConfig};

    fn sync(incarnation: u64) -> Sync {
        let id = NodeId::new(NodeName::parse("n1").unwrap(), Incarnation(incarnation));
        let config = SyncConfig { durable: true, ..SyncConfig::default() };
        Sync::new(config, &id, Instant::ZERO, Rng::from_seed(incarnation))
    }

    /// Writes `keys` one after the other and hands the records to `log`.
    fn write(sync: &mut Sync, log: &Log, keys: std::ops::Range<u32>) {
        for n in keys {
            let (slot, mut out) = (Slot::new(format!("key:{n}")).unwrap(), Vec::new());
            let add = |store: &mut Store| store.add(slot.clone(), i64::from(n)).map(Some);
            assert!(sync.write(Instant::ZERO, &slot, add, &mut out).unwrap());
            for output in out {
                let Output::Persist(record) = output else { continue };
                drop(log.append_later(record.encode()).unwrap());
            }
        }
    }

    /// Runs the steps of a compaction with writes between them. For each number of steps,
    /// kills the process at that point and recovers its state.
    #[tokio::test]
    async fn a_crash_during_compaction_loses_no_durable_write() {
        for steps in 0..8_u32 {
            let disk = FaultyDisk::new(u64::from(steps));
            let mut config = ReplicaConfig::new(ServiceId(30), "state");
            config.dir = Some(PathBuf::from("/state"));
            config.disk = disk.mount();
            let journal = JournalConfig { segment_bytes: 1_000, ..JournalConfig::default() };
            let Recovered { mut sync, log, .. } =
                Recovered::open(&config, journal, sync(1)).unwrap();
            let log = log.unwrap();
            write(&mut sync, &log, 0..40);
            let mut leaf = Some(Leaf(0));
            for step in 0..steps {
                if step == 0 {
                    for record in sync.snapshot_header() {
                        drop(log.append_later(record.encode()).unwrap());
                    }
                } else if let Some(at) = leaf {
                    let part = sync.store().part(at, 200);
                    leaf = part.to;
                    drop(log.append_later(Record::Part(part).encode()).unwrap());
                }
                write(&mut sync, &log, 40 + step..41 + step);
            }
            log.append(Record::Pruned(NodeTag(7)).encode()).await.unwrap();
            disk.crash(CrashStyle::Killed);

            config.disk = disk.mount();
            let again = Recovered::open(&config, journal, self::sync(2)).unwrap();
            for n in 0..40 + steps {
                let published =
                    again.view.get(format!("key:{n}").as_bytes(), || WallTime::from_millis(1));
                let count = published.map(|cell| cell.count());
                assert_eq!(count, Some(i128::from(n)), "key {n} after {steps} steps");
            }
            assert_eq!(again.view.len(), again.sync.store().len());
        }
    }

    #[tokio::test]
    async fn a_log_that_lacks_any_one_segment_is_refused() {
        for missing in 1..=3 {
            let mut config = ReplicaConfig::new(ServiceId(30), "state");
            (config.dir, config.disk) = (Some("/state".into()), FaultyDisk::new(1).mount());
            let journal = JournalConfig { segment_bytes: 1, ..JournalConfig::default() };
            let log = Recovered::open(&config, journal, sync(1)).unwrap().log.unwrap();
            for tag in 1..=3 {
                log.append(Record::Pruned(NodeTag(tag)).encode()).await.unwrap();
            }
            drop(log);
            config.disk.remove(format!("/state/{missing:020}.seg").as_ref()).unwrap();
            let opened = Recovered::open(&config, journal, sync(2));
            assert!(matches!(opened, Err(StartError::Open(_))), "segment {missing}");
        }
    }

    #[tokio::test]
    async fn a_log_that_is_read_back_counts_towards_its_next_compaction() {
        let disk = FaultyDisk::new(1);
        let mut config = ReplicaConfig::new(ServiceId(30), "state");
        config.dir = Some(PathBuf::from("/state"));
        config.disk = disk.mount();
        let journal = JournalConfig::default();
        let Recovered { mut sync, log, .. } = Recovered::open(&config, journal, sync(1)).unwrap();
        let log = log.unwrap();
        write(&mut sync, &log, 0..40);
        drop(log);
        let Recovered { log_size, log, .. } =
            Recovered::open(&config, journal, self::sync(2)).unwrap();
        assert!(log_size.appended > 40 * 20 && log_size.snapshot == 0, "{log_size:?}");
        let log = log.unwrap();
        for record in sync.snapshot_header() {
            drop(log.append_later(record.encode()).unwrap());
        }
        write(&mut sync, &log, 40..41);
        let part = Record::Part(sync.store().part(Leaf(0), usize::MAX)).encode();
        let snapshot = part.len();
        drop(log.append_later(part).unwrap());
        drop(log);
        let Recovered { log_size, .. } = Recovered::open(&config, journal, self::sync(3)).unwrap();
        assert_eq!(log_size.snapshot, snapshot);
        assert!(log_size.appended < 400, "{log_size:?}");
    }
}
