//! What a backup reads of Raft: the keys of `main`, and the application's groups. For Purlin's own crates.
//!
//! A page of a group is its name and a step of its load, in CBOR: format 1.

use std::{collections::VecDeque, sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use futures_util::stream;
use minicbor::bytes::ByteVec;
use purlin_consensus::{
    LogTime, ManageError, Raft,
    hosted::{decode_whole, encoded},
};
use purlin_host::{
    BackupError, BackupPart, BoxFuture, Host, Page, Pages,
    contents::{Contents, Edit},
    cut::{Cut, Source},
};
use purlin_services::kv::Listing;
use tokio::time::{Instant, sleep};

use crate::{
    Coordination,
    catalogue::{Catalogue, GroupAtCut, MAIN, scan_at_cut},
    machine::limits,
};

const FORMAT: u32 = 1;
/// How long a restore waits for the application to open a group.
const OPEN_WITHIN: Duration = Duration::from_secs(5);

/// The keys and sequences of `main` at one revision.
#[derive(Debug, Default)]
pub struct Keys {
    pub revision: u64,
    pub last_token: u64,
    pub sequences: Vec<(String, u64)>,
    pub pages: Vec<Listing>,
}

impl Keys {
    #[must_use]
    pub fn of(machine: &Coordination) -> Self {
        let (revision, last_token) = (machine.revision(), machine.last_token());
        let mut keys = Self {
            revision,
            last_token,
            sequences: machine.sequences().collect(),
            pages: Vec::new(),
        };
        while let Some(after) = keys.cursor() {
            keys.pages.push(machine.scan("", after.as_deref(), limits::PAGE_MAX));
        }
        keys
    }

    /// Reads the counters of `main` at `cut`, and with `all` also its keys.
    ///
    /// # Errors
    /// The pin is lost.
    pub async fn at(cut: &Cut, all: bool) -> Result<Self, String> {
        let main = cut.store(MAIN)?;
        let (revision, last_token, sequences) =
            decode_whole(&main.query(Coordination::COUNTERS_QUERY.to_vec()).await?)?;
        let mut keys = Self { revision, last_token, sequences, pages: Vec::new() };
        while let Some(after) = keys.cursor().filter(|_| all) {
            let mut page = scan_at_cut(&*main, "", after).await?;
            page.now = page.now.max(LogTime::from_millis(main.time_ms()));
            keys.pages.push(page);
        }
        Ok(keys)
    }

    /// Returns the cursor of the next page, unless all are read.
    fn cursor(&self) -> Option<Option<String>> {
        let Some(last) = self.pages.last() else { return Some(None) };
        last.has_more.then(|| last.entries.last().map(|(key, _)| key.clone()))
    }
}

pub(crate) struct GroupsPart(pub(crate) Raft, pub(crate) Catalogue);

/// Returns the name of the part that holds the application's `group`.
pub(crate) fn part_of(group: &str) -> String {
    format!("groups/{group}")
}

/// See [`ReadPage`](purlin_host::contents::ReadPage).
pub fn read_page(page: Page, edit: &Edit, contents: &mut Contents) -> Result<Option<Page>, Page> {
    let Some((group, _)) = decode(&page) else { return Err(page) };
    let Some(part) = edit.target(&part_of(&group)) else { return Ok(None) };
    contents.of(&part);
    Ok(Some(page))
}

fn decode(page: &Page) -> Option<(String, ByteVec)> {
    decode_whole(&page.bytes).ok().filter(|_| page.version == FORMAT)
}

async fn copy(cut: &Cut, name: &str, cursor: Bytes) -> Result<(Bytes, Option<Bytes>), String> {
    let store = cut.store_as::<GroupAtCut>(name)?;
    store
        .group
        .copy(cursor)
        .await
        .inspect_err(|_| store.has_lost_pin.store(true, Ordering::Relaxed))
}

impl BackupPart for GroupsPart {
    /// A group can be read only at a cut.
    fn export<'a>(&'a self, _: &'a Host) -> Pages<'a> {
        Box::pin(stream::empty())
    }

    fn export_from<'a>(&'a self, source: &'a Source) -> Option<Pages<'a>> {
        let Some(cut) = &source.cut else { return Some(Box::pin(stream::empty())) };
        let is_wanted = |name: &&str| {
            // A cut also has stores that are no Raft groups. Their names have a space.
            let is_group = *name != MAIN && !name.contains(' ');
            is_group && self.1.owner(name).is_none() && source.selection.has(&part_of(name))
        };
        let todo =
            VecDeque::from_iter(cut.names("").filter(is_wanted).map(|it| (it, Bytes::new())));
        Some(Box::pin(stream::try_unfold(todo, move |mut todo| async move {
            while let Some((name, cursor)) = todo.pop_front() {
                match Box::pin(copy(cut, name, cursor)).await {
                    Ok((step, _)) if step.is_empty() => {}
                    Ok((step, next)) => {
                        next.into_iter().for_each(|cursor| todo.push_front((name, cursor)));
                        let bytes = encoded(&(name, ByteVec::from(Vec::from(step))));
                        return Ok(Some((Page::new(FORMAT, bytes), todo)));
                    }
                    // Release 0.1.2 omits all such groups, so they never fail its backups.
                    Err(_) if !source.may_be_partial => {}
                    Err(why) => source.omit([part_of(name)], BackupError::Unavailable(why))?,
                }
            }
            Ok(None)
        })))
    }

    fn restore<'a>(&'a self, _: &'a Host, page: Page) -> BoxFuture<'a, Result<(), BackupError>> {
        Box::pin(async move {
            let is_own = |name: &str| name != MAIN && self.1.owner(name).is_none();
            let Some((name, step)) = decode(&page).filter(|(name, _)| is_own(name)) else {
                return Err(BackupError::unreadable(&page));
            };
            let deadline = Instant::now() + OPEN_WITHIN;
            while !self.0.is_open(&name) && Instant::now() < deadline {
                sleep(OPEN_WITHIN / 50).await;
            }
            self.0.load(&name, &step).await.map_err(|error| match error {
                ManageError::NoGroup(_) => BackupError::Refused(format!(
                    "this node has not opened the group {name}: restore through a node of the \
                     application, or pass --skip groups"
                )),
                ManageError::Refused(why) => BackupError::Refused(format!("group {name}: {why}")),
                error => BackupError::Unavailable(error.to_string()),
            })
        })
    }
}
