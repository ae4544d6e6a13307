//! An example capability: each node keeps the notes that were written on it.
//!
//! The guide page "Add a capability" explains it. It uses only Purlin's public API.

mod backup;
mod commands;
mod routes;

use std::{collections::BTreeMap, sync::Arc};

use purlin::{
    DataDir,
    core::Outcome,
    host::{
        Alarm, Backup, BoxError, Capability, Facts, Grant, Host, Metric, Objection, Service,
        StopPhase,
        config::{KeySpec, Kind, Problem, Settings},
    },
    net::rpc::Method,
};
use tokio::sync::Mutex;

pub use self::{commands::commands, routes::module};

/// The text of each note, by its title.
pub type Texts = BTreeMap<String, String>;

const COUNT_MAX: &str = "notes.count_max";
const FILE: &str = "notes.json";
/// The maximum size of a title and its text together.
const NOTE_BYTES_MAX: usize = 512;
/// Returns the notes of the called member.
const LIST: Method<(), Texts> = Method::new("notes.list");

/// Register this with a node's builder.
#[derive(Debug)]
pub struct NotesCapability;

/// The notes of one node.
#[derive(Debug)]
pub struct Notes {
    texts: Arc<Mutex<Texts>>,
}

/// Why a note was not stored.
#[derive(Debug, thiserror::Error)]
pub enum PutError {
    /// The title and the text together have this many bytes.
    #[error("note of {0} bytes exceeds limit {NOTE_BYTES_MAX}")]
    TooLarge(usize),
    /// The node has this many notes.
    #[error("this node has {0} notes: raise {COUNT_MAX}")]
    Full(usize),
    /// The file may have the note after a restart.
    #[error("cannot write {FILE}: {0}")]
    Write(BoxError),
}

impl PutError {
    /// Says whether the note may have been stored.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        if matches!(self, Self::Write(_)) { Outcome::Unknown } else { Outcome::NotDone }
    }
}

impl Capability for NotesCapability {
    const NAME: &str = "notes";
    const KEYS: &[KeySpec] = &[KeySpec::inherited(
        "notes",
        "count_max",
        Kind::Count { min: 1, max: 1_000 },
        "most notes on a node",
    )
    .default("100")
    .live()];
    const METRICS: &[Metric] = &[Metric::gauge("notes_stored", "node", "Notes on this node")];
    const METHODS: &[(&str, Grant)] = &[("notes.list", Grant::Data)];
    const AFTER: &[&str] = &[];

    // The only key is live, so the service reads it at each use.
    type Config = ();
    type Service = Notes;

    fn configure(_: &Settings, _: &mut Vec<Problem>) {}

    fn check(_: &Settings, (): &()) -> Vec<Problem> {
        Vec::new()
    }

    async fn start(self, host: &Host, (): ()) -> Result<Notes, BoxError> {
        let stored = host.data_dir().ok().map(|data| data.read(FILE)).transpose()?.flatten();
        let texts: Texts =
            serde_json::from_str(stored.as_deref().unwrap_or("{}")).map_err(|why| {
                format!("{FILE} in the data dir is damaged ({why}): repair or remove it")
            })?;
        let texts = Arc::new(Mutex::new(texts));
        if let Ok(rpc) = host.rpc() {
            let served = Arc::clone(&texts);
            rpc.serve(LIST, move |_, ()| {
                let texts = Arc::clone(&served);
                async move { Ok(texts.lock().await.clone()) }
            })?;
        }
        Ok(Notes { texts })
    }
}

impl Notes {
    /// Returns the text of the note `title` on this node.
    pub async fn get(&self, title: &str) -> Option<String> {
        self.texts.lock().await.get(title).cloned()
    }

    /// Returns all notes of this node.
    pub async fn all(&self) -> Texts {
        self.texts.lock().await.clone()
    }

    /// Adds or replaces a note. With a data dir, it is on disk when this returns.
    ///
    /// # Errors
    /// The note is too large, the node is full, or the write failed.
    pub async fn put(&self, host: &Host, title: &str, text: &str) -> Result<(), PutError> {
        match title.len() + text.len() {
            bytes if bytes > NOTE_BYTES_MAX => Err(PutError::TooLarge(bytes)),
            _ => self.store(host, title, text).await,
        }
    }

    async fn store(&self, host: &Host, title: &str, text: &str) -> Result<(), PutError> {
        let (mut texts, count_max) = (self.texts.lock().await, host.settings().count(COUNT_MAX));
        if texts.len() >= count_max && !texts.contains_key(title) {
            return Err(PutError::Full(texts.len()));
        }
        let mut changed = texts.clone();
        changed.insert(title.to_owned(), text.to_owned());
        if let Ok(data) = host.data_dir() {
            write_file(data, &changed).await.map_err(PutError::Write)?;
        }
        *texts = changed;
        Ok(())
    }

    async fn count(&self) -> usize {
        self.texts.lock().await.len()
    }
}

async fn write_file(data: &Arc<DataDir>, texts: &Texts) -> Result<(), BoxError> {
    let json = serde_json::to_string(texts)?;
    let write = move |data: &DataDir| data.replace(&data.path().join(FILE), &json);
    Ok(Arc::clone(data).without_blocking(write).await.ok_or("the node is stopping")??)
}

impl Service for Notes {
    // Each write is already on disk, and there is no task to end.
    async fn stop(&self, _: &Host, _: StopPhase) {}

    async fn may_drain(&self, host: &Host) -> Result<(), Objection> {
        if self.count().await > 0 && host.data_dir().is_err() {
            let text = "this node has no data dir, so its notes would be lost: take a backup";
            return Err(Objection::new("notes_in_memory", text));
        }
        Ok(())
    }

    fn backup(&self) -> Backup<'_> {
        Backup::Part(self)
    }

    async fn alarms(&self, host: &Host) -> Vec<Alarm> {
        let is_full = self.count().await >= host.settings().count(COUNT_MAX);
        let text = format!("new notes are refused: raise {COUNT_MAX}");
        is_full.then(|| Alarm::warning("notes_full", text)).into_iter().collect()
    }

    async fn facts(&self, host: &Host, facts: &mut Facts) {
        let count = self.count().await;
        facts.limit(COUNT_MAX, count as u64, host.settings().count(COUNT_MAX) as u64);
    }

    async fn refresh_metrics(&self, host: &Host) {
        let count = self.count().await;
        metrics::gauge!("notes_stored", "node" => host.id().name.to_string()).set(count as f64);
    }
}
