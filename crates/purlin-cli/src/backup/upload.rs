//! Sends the records and pages of a backup, and records how far they have come.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use purlin_command::{Client, Failure, Output};
use purlin_server::{
    backup::{Backup, BackupPage, RestoreReport, RestoreState},
    endpoints::{RecordRestore, RestoreRecords},
};
use tokio::time::{Instant, sleep};

use super::{is_unknown_parameter, report::names, within_rate};

/// How long a node may take to write one batch.
const BATCH_WITHIN: Duration = Duration::from_secs(300);
/// The pages of one part share a request up to this size, because each request flushes the audit log.
const REQUEST_BYTES: usize = 4 << 20;
const RECORD_EVERY: Duration = Duration::from_secs(2);
/// How often a page is sent while its store is unavailable.
const TRIES_MAX: u32 = 3;
/// A later page of these capabilities needs nothing that the node remembers of an earlier one.
const RESUMED: [&str; 3] = ["events", "tables", "shards"];
pub(super) const PIPELINES: &str = "pipelines";

pub(super) struct Upload<'a> {
    pub(super) node: &'a Client,
    pub(super) endpoint: RestoreRecords,
    /// `None` if the node runs a release that records no restore.
    pub(super) state: Option<RestoreState>,
    pub(super) report: RestoreReport,
    /// The parts that lack a page, each with the reason.
    pub(super) failed: BTreeMap<String, String>,
    /// The last page of each part of the jobs in PostgreSQL.
    pub(super) last_pages: BTreeMap<BTreeSet<String>, BackupPage>,
}

impl Upload<'_> {
    pub(super) async fn send(
        &mut self,
        batch: Bytes,
        replace: Option<&str>,
    ) -> Result<(), Failure> {
        let endpoint = self.endpoint.clone().replace(replace);
        let report =
            within_rate(|| self.node.call_within(endpoint.clone(), batch.clone(), BATCH_WITHIN))
                .await?;
        self.report.expired += report.expired;
        self.report.failed.extend(report.failed);
        Ok(())
    }

    /// Sends the keys, CRDTs, flags and jobs. With `replaces`, a set or map loses the entries that the backup lacks.
    pub(super) async fn send_records(
        &mut self,
        backup: &Backup,
        mut replaces: bool,
        on_bytes: impl Fn(u64),
        output: &mut Output,
    ) -> Result<(), Failure> {
        for (position, batch) in backup.data.iter().enumerate() {
            let replace =
                if backup.continuing.contains(&position) { "all_but_first" } else { "all" };
            match self.send(batch.clone(), replaces.then_some(replace)).await {
                Err(failure) if replaces && is_unknown_parameter(&failure) => {
                    output.note(
                        "the node runs an older release: sets and maps have kept the entries that the backup does not have",
                    );
                    replaces = false;
                    self.send(batch.clone(), None).await?;
                }
                sent => sent?,
            }
            on_bytes(batch.len() as u64);
        }
        Ok(())
    }

    /// Sends the first page of each scope before the ledgers of pipelines. The positions of a ledger would be wrong in a
    /// scope that has other events.
    pub(super) async fn check_scopes(
        &mut self,
        origins: Vec<BackupPage>,
        output: &mut Output,
    ) -> Result<(), Failure> {
        if self.state.as_ref().is_some_and(|it| it.merged.iter().any(|kind| kind == "events")) {
            for page in origins {
                self.send_page(page, output).await?;
            }
        }
        if !self.failed.is_empty() {
            let why = format!("its positions may be those of {}", names(self.failed.keys()));
            self.failed.insert(PIPELINES.to_owned(), why);
        }
        Ok(())
    }

    /// After a page has failed, this skips the other pages of its parts, because they may depend on it.
    pub(super) async fn send_pages(
        &mut self,
        pages: impl Iterator<Item = Result<BackupPage, String>>,
        on_bytes: impl Fn(u64),
        output: &mut Output,
    ) -> Result<(), Failure> {
        let (done, mut recorded_at) =
            (self.state.as_ref().map_or(0, |it| it.pages_done), Instant::now());
        let mut pages = (1..).zip(pages).peekable();
        while let Some((mut number, page)) = pages.next() {
            let mut page =
                page.map_err(|why| Failure::NotDone(format!("cannot read the file again: {why}")))?;
            let is_resumed = RESUMED.contains(&page.capability.as_str());
            if is_resumed && number > done && self.state.is_some() {
                let mut batch = Vec::from(std::mem::take(&mut page.batch));
                let is_alike =
                    |it: &BackupPage| it.capability == page.capability && it.parts == page.parts;
                while batch.len() < REQUEST_BYTES
                    && let Some((last, Ok(next))) =
                        pages.next_if(|(_, it)| it.as_ref().is_ok_and(is_alike))
                {
                    batch.extend_from_slice(&next.batch);
                    number = last;
                }
                page.batch = batch.into();
            }
            let bytes = page.batch.len() as u64;
            if page.capability == "work" {
                self.last_pages.insert(page.parts.clone(), page.clone());
            }
            if number > done || !is_resumed {
                self.send_page(page, output).await?;
            }
            on_bytes(bytes);
            if let Some(state) = self.state.as_mut().filter(|_| self.failed.is_empty()) {
                state.pages_done = done.max(number);
            }
            if recorded_at.elapsed() >= RECORD_EVERY {
                self.record().await?;
                recorded_at = Instant::now();
            }
        }
        Ok(())
    }

    /// Repeats the last pages of the parts that cannot be compared. The node refuses them if their store has failed over since.
    pub(super) async fn repeat_last_pages(&mut self, output: &mut Output) -> Result<(), Failure> {
        for page in std::mem::take(&mut self.last_pages).into_values() {
            self.send_page(page, output).await?;
        }
        Ok(())
    }

    async fn send_page(
        &mut self,
        BackupPage { capability, batch, parts, .. }: BackupPage,
        output: &mut Output,
    ) -> Result<(), Failure> {
        let names = if parts.is_empty() { capability } else { names(parts.iter()) };
        // Refused rows concern only themselves, so the later pages of their part are still restored.
        let stops = |why: &&String| !why.contains(purlin::work::backup::ROWS_REFUSED);
        let earlier = parts.iter().find_map(|it| self.failed.get(it).filter(stops));
        let (mut reason, mut tries) = (earlier.cloned(), 1);
        while reason.is_none() {
            let send = || self.node.call_within(self.endpoint.clone(), batch.clone(), BATCH_WITHIN);
            match within_rate(send).await {
                Ok(report) if report.failed.is_empty() => return Ok(()),
                Ok(report) => reason = report.failed.into_values().next(),
                Err(failure) if !is_part_failure(&failure) => return Err(failure),
                Err(failure) if tries < TRIES_MAX => {
                    if tries == 1 {
                        let why = failure.text().unwrap_or_default();
                        output.note(&format!("trying {names} again: {why}"));
                    }
                    sleep(Duration::from_secs(1)).await;
                }
                Err(failure) => reason = failure.text().map(str::to_owned),
            }
            tries += 1;
        }
        // A page without a part only creates a sharded store. If the store is missing, the pages of its tables fail.
        if parts.is_empty() {
            output.note(&format!(
                "cannot prepare {names}: {}",
                reason.as_deref().unwrap_or_default()
            ));
        }
        for part in parts {
            if self.failed.get(&part).filter(stops).is_none() {
                self.failed.insert(part, reason.clone().unwrap_or_default());
            }
        }
        Ok(())
    }

    /// Lists the parts that have refused some records, which the report names one by one.
    pub(super) fn refused_parts(&self) -> BTreeSet<&'static str> {
        let starts = [("jobs", "job"), ("crdts", "value "), ("flags", "value ")];
        let has = |start: &str| self.report.failed.keys().any(|name| name.starts_with(start));
        starts.into_iter().filter(|it| has(it.1)).map(|it| it.0).collect()
    }

    /// Stores the state in the cluster.
    pub(super) async fn record(&self) -> Result<(), Failure> {
        let Some(state) = &self.state else { return Ok(()) };
        within_rate(|| self.node.call_within(RecordRestore::new(), state, BATCH_WITHIN))
            .await
            .map(drop)
    }
}

/// Whether only the store of one part has failed, so that the other parts can be restored.
fn is_part_failure(failure: &Failure) -> bool {
    failure.text().is_some_and(|text| text.contains(purlin_server::backup::PART_UNAVAILABLE))
}
