//! The file that records which store a node has used.
//!
//! It has one line: the format version, the store, and the first voters of the replicated store.
//! An embedded store has the word `created` instead of voters, once its file exists.

use std::{collections::BTreeSet, sync::Arc};

use parking_lot::Mutex;
use purlin_core::NodeName;
use purlin_host::{DataDir, Host, config::Problem};
use purlin_store::disk;

use crate::{StoreError, StoreKind, StoreSpec};

const VERSION: &str = "1";
/// Ends the name of an instance's file.
const INSTANCE: &str = ".instance";

const CREATED: &str = "created";

/// The first voters of the Raft group. Empty until the group has formed.
pub type Founders = BTreeSet<NodeName>;

/// The file `SECTION_store` in the data dir. A node without a data dir records nothing.
#[derive(Debug, Clone)]
pub struct Record {
    data: Option<Arc<DataDir>>,
    spec: StoreSpec,
    file: String,
    /// Shared by all clones, because two writes of one file would use the same temporary file.
    writing: Arc<Mutex<()>>,
    store: StoreKind,
    /// The content of the file. `None` if the node has never used the store.
    pub founders: Option<Founders>,
}

impl Record {
    /// Reads the record.
    ///
    /// # Errors
    /// The record is unreadable, or names a store other than `store`.
    pub fn read(host: &Host, spec: &StoreSpec, store: StoreKind) -> Result<Self, Problem> {
        let (data, file) = (host.data_dir().ok().cloned(), format!("{}_store", spec.section));
        let founders = data.as_ref().map_or(Ok(None), |data| read(data, &file, spec, store));
        let founders = founders.map_err(|why| host.settings().problem(&spec.key(), why))?;
        Ok(Self { data, spec: *spec, file, writing: Arc::default(), store, founders })
    }

    /// Returns the record of one of several groups of the store, and notes that the node uses it.
    ///
    /// # Errors
    /// A record cannot be read or written.
    #[purlin_macros::compiled_once]
    pub async fn instance(&self, name: &str) -> Result<Self, StoreError> {
        let mut record = self.clone();
        for file in [self.file.clone(), format!("{}_{name}{INSTANCE}", self.file)] {
            let data = self.data.as_ref();
            let stored = data.map_or(Ok(None), |data| read(data, &file, &self.spec, self.store));
            let unusable = |why| StoreError::Unusable(format!("{} {why}", self.spec.key()));
            (record.founders, record.file) = (stored.map_err(unusable)?, file);
            if record.founders.is_none() {
                record.write(Founders::new()).await?;
            }
        }
        Ok(record)
    }

    /// Lists the names that this node has passed to [`Record::instance`].
    ///
    /// # Errors
    /// The data dir cannot be listed.
    pub fn instances(&self) -> std::io::Result<Vec<String>> {
        let Some(data) = self.data.as_ref().filter(|_| self.founders.is_some()) else {
            return Ok(Vec::new());
        };
        let prefix = format!("{}_", self.file);
        let name =
            |file: &String| Some(file.strip_prefix(&prefix)?.strip_suffix(INSTANCE)?.to_owned());
        Ok(data.disk().list(data.path())?.iter().filter_map(name).collect())
    }

    /// Opens an embedded store, whose data is the entry `name` of the data dir.
    ///
    /// # Errors
    /// The error of `open`. Or the entry was created earlier and is missing, so the store would start empty.
    #[doc(hidden)]
    pub async fn open_embedded<T>(
        &mut self,
        name: &str,
        open: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let was_created = self.founders.as_ref().is_some_and(|it| !it.is_empty());
        if let Some(data) = self.data.as_ref().filter(|_| was_created) {
            let entries = data.disk().list(data.path());
            let entries = entries.map_err(|error| StoreError::Unavailable(error.to_string()))?;
            // A directory must not be empty, as it is without its volume.
            let listed = data.disk().list(&data.path().join(name)).ok();
            let has_files = listed.iter().flatten().any(|it| it != "lost+found");
            let is_file = entries.iter().any(|entry| entry == name)
                && (listed.is_none() || name.contains('.'));
            if !is_file && !has_files {
                return Err(StoreError::Unusable(format!(
                    "{} is missing: put it back; or delete {} and restart, to continue without its {}s",
                    data.path().join(name).display(),
                    data.path().join(&self.file).display(),
                    self.spec.item
                )));
            }
        }
        let store = open.await?;
        // After a failure, as on a full disk, the next start writes it.
        if !was_created
            && let Err(error) = self.write(NodeName::parse(CREATED).into_iter().collect()).await
        {
            tracing::warn!(%error, "cannot record that an embedded store exists");
        }
        Ok(store)
    }

    /// Records the store with `founders`, durably.
    ///
    /// # Errors
    /// The file cannot be written now, or the node is stopping.
    #[purlin_macros::compiled_once]
    pub async fn write(&mut self, founders: Founders) -> Result<(), StoreError> {
        if let Some(data) = self.data.clone() {
            let (path, line) = (data.path().join(&self.file), format(self.store, &founders));
            let writing = Arc::clone(&self.writing);
            let written = data.without_blocking(move |data| {
                let _turn = writing.lock();
                data.replace(&path, &line)
            });
            written
                .await
                .ok_or(StoreError::Closed)?
                .map_err(|error| StoreError::Unavailable(error.to_string()))?;
        }
        self.founders = Some(founders);
        Ok(())
    }
}

fn read(
    data: &DataDir,
    file: &str,
    spec: &StoreSpec,
    store: StoreKind,
) -> Result<Option<Founders>, String> {
    let (path, key, item) = (data.path().join(file), spec.key(), spec.item);
    let bytes = disk::read(&**data.disk(), &path);
    let path = path.display();
    let bytes = bytes.map_err(|error| format!("cannot be compared with {path}: {error}"))?;
    let Some(bytes) = bytes else { return Ok(None) };
    match parse(&bytes) {
        Some((used, founders)) if used == store.as_str() => Ok(Some(founders)),
        Some((used @ ("embedded" | "replicated" | "postgres"), _)) => Err(format!(
            "is {store}, but this node's {item}s are in the {used} store: set {key} = \
             \"{used}\", or delete {path} to continue without those {item}s"
        )),
        _ => Err(format!(
            "cannot be compared with {path}, which is damaged or from a newer release: delete \
             the file if this node's {item}s are in the {store} store"
        )),
    }
}

fn format(store: StoreKind, founders: &Founders) -> String {
    let words = [VERSION, store.as_str()].into_iter().chain(founders.iter().map(NodeName::as_str));
    words.collect::<Vec<_>>().join(" ") + "\n"
}

fn parse(bytes: &[u8]) -> Option<(&str, Founders)> {
    let mut words = str::from_utf8(bytes).ok()?.split_whitespace();
    words.next().filter(|version| *version == VERSION)?;
    Some((words.next()?, words.map(|name| name.parse().ok()).collect::<Option<_>>()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(dir: &std::path::Path) -> Record {
        let data = DataDir::open(purlin_store::RealDisk::shared(), dir).unwrap();
        let spec =
            StoreSpec { section: "events", item: "", group: "", method: "", unused_url_advice: "" };
        Record {
            data: Some(Arc::new(data)),
            spec,
            file: "events_store".to_owned(),
            writing: Arc::default(),
            store: StoreKind::Replicated,
            founders: None,
        }
    }

    #[tokio::test]
    async fn an_embedded_store_whose_file_is_gone_does_not_start_empty() {
        let dir = tempfile::tempdir().unwrap();
        let (record, path) = (record(dir.path()), dir.path().join("data"));
        let open = async || {
            let create = async { Ok(std::fs::write(&path, "rows").is_ok()) };
            record.instance("a").await?.open_embedded("data", create).await
        };
        assert_eq!((open().await, open().await), (Ok(true), Ok(true)));
        std::fs::remove_file(&path).unwrap();
        assert!(open().await.unwrap_err().to_string().contains("data is missing"));
        std::fs::remove_file(dir.path().join("events_store_a.instance")).unwrap();
        assert_eq!(open().await, Ok(true));
    }

    #[tokio::test]
    async fn an_embedded_store_whose_directory_was_emptied_does_not_start_empty() {
        let dir = tempfile::tempdir().unwrap();
        let (record, path) = (record(dir.path()), dir.path().join("data"));
        let open =
            async || record.instance("a").await?.open_embedded("data", async { Ok(()) }).await;
        std::fs::create_dir(&path).unwrap();
        std::fs::write(path.join("1.seg"), "").unwrap();
        assert_eq!((open().await, open().await), (Ok(()), Ok(())));
        std::fs::remove_file(path.join("1.seg")).unwrap();
        assert!(open().await.unwrap_err().to_string().contains("data is missing"));
    }

    #[tokio::test]
    async fn several_instances_can_be_recorded_at_once() {
        let dir = tempfile::tempdir().unwrap();
        let record = record(dir.path());
        let instances = ["a", "b", "c", "d"].map(|name| record.instance(name));
        futures_util::future::try_join_all(instances).await.unwrap();
    }

    #[test]
    fn version_1_is_read_and_written_unchanged() {
        let (store, founders) = parse(b"1 replicated n1 n2\n").unwrap();
        assert_eq!(store, "replicated");
        assert_eq!(format(StoreKind::Replicated, &founders), "1 replicated n1 n2\n");
        assert_eq!(parse(b"2 replicated n1 n2\n"), None);
    }
}
