//! Checks whether code can continue unfinished workflows. No step runs, and nothing is stored.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use purlin_work_engine::{
    Command, Ending, EntryKind, EntryState, JobDetail, JobFilter, JobId, JobState, JournalEntry,
    Query, QueryResult, RefusalKind, Wait,
};
use serde::{Deserialize, Serialize};

use super::{
    Workflow,
    execution::Execution,
    journal::{self, EntryExt},
    run::Run,
    wake::Stranded,
};
use crate::{Work, WorkError};

/// The findings in each list. Further findings are only counted.
const FINDINGS_MAX: usize = 20_000;
/// The findings in each list that have their step lists.
const DETAILED_MAX: usize = 100;
/// The reasons of each list, and the ids of each reason, that the text shows.
const SHOWN_MAX: usize = 10;
const PAGE_LIMIT: u32 = 200;
const EXPORT_BYTES_MAX: usize = 256 * 1024 * 1024;
const EXPORT_FORMAT: u64 = 1;
/// The field of an export's first line that holds the format version.
const EXPORT_FIELD: &str = "purlin_workflows";

/// The result of running `run` on stored journals. Its text shows the step lists side by side.
///
/// # Limits
/// `run` continues only up to its first call without a stored result. Beyond that, the types of
/// stored steps and their undos are checked, but not inputs. Such a workflow is listed as changed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Rehearsal {
    /// The number of rehearsed workflows.
    pub checked: u64,
    /// The number of workflows whose code or encryption key is missing.
    pub unchecked: u64,
    /// The number of checked workflows that are pinned to another release, and are left to it.
    pub pinned: u64,
    /// The kinds whose code is missing.
    pub unknown_kinds: Vec<String>,
    /// The workflows that this code cannot continue.
    pub stopped: Vec<Finding>,
    /// The workflows that continue, although the code differs from their journal.
    pub changed: Vec<Finding>,
    /// The number of findings beyond the first 20,000 of each list.
    pub omitted: u64,
}

/// A difference between code and one workflow's journal. Only the first 100 findings of a list have
/// the step lists.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Finding {
    /// The workflow.
    pub id: u64,
    /// Its kind.
    pub kind: String,
    /// The difference.
    pub reason: String,
    /// The entries of the journal.
    pub stored: Vec<String>,
    /// The calls of the code.
    pub rehearsed: Vec<String>,
}

/// Rehearses the output of [`Work::export_workflows`] without a cluster, for example in a test.
/// Encrypted workflows need [`Work::check_exported`] on a node with the key.
///
/// # Errors
/// [`WorkError::Invalid`] if a workflow is invalid, or `export` is not a complete export.
pub async fn rehearse(workflows: &[Workflow], export: &str) -> Result<Rehearsal, WorkError> {
    workflows.iter().try_for_each(Workflow::validate).map_err(WorkError::Invalid)?;
    let workflows: Vec<_> = workflows.iter().cloned().map(Arc::new).collect();
    rehearse_export(None, &workflows, export).await.map_err(WorkError::Invalid)
}

impl Work {
    /// Rehearses the unfinished workflows, or those of one kind, against this node's code. A
    /// workflow that is pinned to a release without a node is listed as stopped.
    ///
    /// # Errors
    /// The store cannot be read.
    #[purlin_macros::compiled_once]
    pub async fn check_workflows(&self, kind: Option<&str>) -> Result<Rehearsal, WorkError> {
        let workflows = self.inner.workflows.0.lock().clone();
        let (mut pages, mut rehearsal) = (Pages::new(kind), Rehearsal::default());
        // The answer is the same for all workflows of a kind that the same versions have declined.
        let mut lacks_code = BTreeMap::new();
        while let Some(page) = pages.next(self).await? {
            for detail in page {
                let class = (detail.job.kind.clone(), detail.unfit_versions.clone());
                let (pinned, is_running) =
                    (rehearsal.pinned, detail.job.state == JobState::Running);
                let left = rehearsal.add(Some(self), &workflows, detail, &mut Vec::new());
                let Some((id, reason)) = left.filter(|_| rehearsal.pinned > pinned && !is_running)
                else {
                    continue;
                };
                if !lacks_code.contains_key(&class) {
                    lacks_code.insert(class.clone(), self.lacks_code(id).await?);
                }
                if lacks_code[&class] {
                    let reason = format!("no node can continue it: {reason}");
                    rehearsal
                        .list(true, Finding { id, kind: class.0, reason, ..Finding::default() });
                }
            }
        }
        Ok(rehearsal)
    }

    /// Rehearses the output of [`export_workflows`](Self::export_workflows) against this node's
    /// code.
    ///
    /// # Errors
    /// [`WorkError::Invalid`] if `export` is not a complete export.
    pub async fn check_exported(&self, export: &str) -> Result<Rehearsal, WorkError> {
        let workflows = self.inner.workflows.0.lock().clone();
        rehearse_export(Some(self), &workflows, export).await.map_err(WorkError::Invalid)
    }

    /// Returns a header line, and a line of JSON for each unfinished workflow. The lines contain
    /// arguments and results, so protect them like the store.
    ///
    /// # Errors
    /// The store cannot be read, or the export exceeds 256 MiB.
    #[purlin_macros::compiled_once]
    pub async fn export_workflows(&self, kind: Option<&str>) -> Result<String, WorkError> {
        let (mut pages, mut lines, mut count) = (Pages::new(kind), String::new(), 0);
        while let Some(page) = pages.next(self).await? {
            count += page.len();
            for detail in page {
                lines += &serde_json::to_string(&detail).expect("a view has only string keys");
                lines.push('\n');
            }
            if lines.len() > EXPORT_BYTES_MAX {
                let message = format!("export exceeds {EXPORT_BYTES_MAX} bytes: select one kind");
                return Err(WorkError::Refused(RefusalKind::Invalid.with(message)));
            }
        }
        lines.insert_str(0, &format!("{{\"{EXPORT_FIELD}\":{EXPORT_FORMAT},\"count\":{count}}}\n"));
        Ok(lines)
    }

    /// Rehearses the workflows of one kind, and keeps `version` from claiming those that stop.
    /// Also returns the workflows that must be woken for this code.
    pub(super) async fn exclude_unfit(
        &self,
        code: &Arc<Workflow>,
        version: u64,
    ) -> Result<(Rehearsal, Vec<Stranded>), WorkError> {
        let (mut pages, mut rehearsal) = (Pages::new(Some(code.name())), Rehearsal::default());
        let mut stranded = Vec::new();
        while let Some(page) = pages.next(self).await? {
            let add = |detail| {
                rehearsal.add(Some(self), std::slice::from_ref(code), detail, &mut stranded)
            };
            let jobs: Vec<_> = page.into_iter().filter_map(add).collect();
            if !jobs.is_empty() {
                self.execute(Command::MarkUnfit { version, jobs }).await?;
            }
        }
        if let Some(Finding { id, kind, reason, .. }) = rehearsal.stopped.first() {
            tracing::warn!(
                kind,
                count = rehearsal.stopped.len(),
                example = id,
                reason,
                "this code cannot continue some workflows: run `purlin workflows check`"
            );
        }
        Ok((rehearsal, stranded))
    }

    /// Keeps `version` from claiming the workflows after `after` that are pinned to other releases.
    /// Returns the newest workflow.
    pub(super) async fn exclude_pinned(
        &self,
        code: &Workflow,
        version: u64,
        after: JobId,
    ) -> Result<JobId, WorkError> {
        let (mut pages, mut newest) = (Pages::new(Some(code.name())), after);
        while let Some(page) = pages.next(self).await? {
            newest = page.iter().map(|detail| detail.job.id).fold(newest, JobId::max);
            let unmarked = page.iter().filter(|detail| !detail.unfit_versions.contains(&version));
            let jobs: Vec<_> =
                unmarked.filter_map(|it| Some((it.job.id, code.foreign_pin(it)?))).collect();
            if !jobs.is_empty() {
                self.execute(Command::MarkUnfit { version, jobs }).await?;
            }
            // Listings begin with the newest job.
            pages.is_done |= pages.cursor.is_some_and(|cursor| cursor <= after);
        }
        Ok(newest)
    }

    /// Returns the workflows that must be woken for this code.
    pub(super) async fn find_stranded(
        &self,
        code: &Arc<Workflow>,
    ) -> Result<Vec<Stranded>, WorkError> {
        let (mut pages, mut stranded) = (Pages::new(Some(code.name())), Vec::new());
        pages.filter.states = vec![JobState::Suspended];
        while let Some(page) = pages.next(self).await? {
            for detail in page {
                Rehearsal::default().add(
                    Some(self),
                    std::slice::from_ref(code),
                    detail,
                    &mut stranded,
                );
            }
        }
        Ok(stranded)
    }
}

/// Reads the unfinished workflows.
struct Pages {
    filter: JobFilter,
    cursor: Option<JobId>,
    is_done: bool,
}

impl Pages {
    fn new(kind: Option<&str>) -> Self {
        let (states, kind) = (JobState::UNFINISHED.to_vec(), kind.map(str::to_owned));
        let filter = JobFilter { states, kind, workflows: true, ..JobFilter::default() };
        Self { filter, cursor: None, is_done: false }
    }

    async fn next(&mut self, work: &Work) -> Result<Option<Vec<JobDetail>>, WorkError> {
        if self.is_done {
            return Ok(None);
        }
        // A local store answers at once, and a long rehearsal must not delay heartbeats.
        tokio::task::yield_now().await;
        let (filter, cursor) = (self.filter.clone(), self.cursor);
        let answer = work.query(Query::Details { filter, cursor, limit: PAGE_LIMIT }).await?;
        let QueryResult::Details { jobs, next } = answer else {
            return Err(WorkError::unexpected());
        };
        (self.cursor, self.is_done) = (next, next.is_none());
        Ok(Some(jobs))
    }
}

async fn rehearse_export(
    work: Option<&Work>,
    workflows: &[Arc<Workflow>],
    export: &str,
) -> Result<Rehearsal, String> {
    let export = export.trim_start_matches('\u{feff}');
    let mut values = serde_json::Deserializer::from_str(export);
    let header = serde_json::Value::deserialize(&mut values).unwrap_or_default();
    match header[EXPORT_FIELD].as_u64() {
        Some(EXPORT_FORMAT) => {}
        Some(format) => return Err(format!("export format {format} needs a newer Purlin")),
        None => return Err("not an export: create one with `purlin workflows export`".to_owned()),
    }
    let mut rehearsal = Rehearsal::default();
    for detail in values.into_iter() {
        let detail = detail.map_err(|error| format!("invalid export: {error}"))?;
        rehearsal.add(work, workflows, detail, &mut Vec::new());
        tokio::task::consume_budget().await;
    }
    let (found, count) = (rehearsal.checked + rehearsal.unchecked, &header["count"]);
    if *count != found {
        return Err(format!("the export has {found} of its {count} workflows: export them again"));
    }
    Ok(rehearsal)
}

impl Rehearsal {
    /// Returns whether every workflow was checked and none would stop.
    #[must_use]
    pub fn passes(&self) -> bool {
        self.stopped.is_empty() && self.unchecked == 0
    }

    /// Rehearses one workflow. Returns its id and the reason if this code must not claim it.
    fn add(
        &mut self,
        work: Option<&Work>,
        workflows: &[Arc<Workflow>],
        mut detail: JobDetail,
        stranded: &mut Vec<Stranded>,
    ) -> Option<(JobId, String)> {
        let (id, kind, state) = (detail.job.id, detail.job.kind.clone(), detail.job.state);
        let code = workflows.iter().find(|code| code.name() == kind);
        if code.is_none()
            && self.unknown_kinds.len() < DETAILED_MAX
            && !self.unknown_kinds.contains(&kind)
        {
            self.unknown_kinds.push(kind.clone());
        }
        if let Some(reason) = code.and_then(|code| code.foreign_pin(&detail)) {
            (self.checked, self.pinned) = (self.checked + 1, self.pinned + 1);
            return Some((id, reason));
        }
        let opened = match work {
            Some(work) => journal::open(work, &mut detail),
            None => {
                crate::Keys::default().open(&kind, &detail.job.args).map(|plain| plain.is_some())
            }
        };
        let (Some(code), Ok(is_encrypted)) = (code, opened) else {
            self.unchecked += 1;
            return None;
        };
        self.checked += 1;
        let was_waiting = state == JobState::Suspended || !detail.unfit_versions.is_empty();
        let wait = detail.waits_for.take().filter(|_| state == JobState::Suspended);
        let (wait, token) = (wait.unwrap_or_default(), detail.job.token);
        let args = std::mem::take(&mut detail.job.args);
        let mut execution = Execution::new(Arc::clone(code), detail, state != JobState::Running);
        execution.is_encrypted = is_encrypted;
        let needs_run = execution.is_forward();
        let run = Run::start(execution, args);
        let execution = run.flow.0.lock();
        let (stops, reason) = match (&execution.halt, &execution.closing) {
            (Some(Ending::Decline { reason }), _) => (true, reason.clone()),
            _ if !needs_run => return None,
            // A deploy must not undo workflows that were sound under the earlier code.
            (_, Some(Ending::Discard { error })) if was_waiting => {
                (true, format!("run would fail: {error}"))
            }
            _ if is_stranded(&execution, &wait) => {
                let signal = wait.signals.first().cloned();
                let awaited =
                    signal.as_ref().map_or_else(|| "a timer".into(), |_| wait.signals.join(", "));
                stranded.push(Stranded { id, token, signal });
                let wake = format!("this code wakes it from its wait for {awaited}");
                let reasons: Vec<_> = difference(&execution).into_iter().chain([wake]).collect();
                (false, reasons.join("; "))
            }
            _ => (false, difference(&execution)?),
        };
        let listed = if stops { self.stopped.len() } else { self.changed.len() };
        let mut finding = Finding { id, kind, reason: reason.clone(), ..Finding::default() };
        if listed < DETAILED_MAX {
            (finding.stored, finding.rehearsed) = step_lists(&execution);
        }
        self.list(stops, finding);
        stops.then_some((id, reason))
    }

    fn list(&mut self, stops: bool, finding: Finding) {
        let list = if stops { &mut self.stopped } else { &mut self.changed };
        match list.len() < FINDINGS_MAX {
            true => list.push(finding),
            false => self.omitted += 1,
        }
    }
}

/// Returns whether a call of `run` has created the entry.
fn is_call(entry: &JournalEntry) -> bool {
    match entry.kind {
        EntryKind::Undo => false,
        EntryKind::Value | EntryKind::Signal if entry.is_ended() => entry.order > 0,
        _ => true,
    }
}

/// Returns whether the workflow is suspended for other signals than this code awaits, or for a
/// timer that this code lacks.
fn is_stranded(execution: &Execution, wait: &Wait) -> bool {
    let awaited: BTreeSet<&String> = execution.awaited_signals().collect();
    let is_known = !execution.is_forward() || execution.has_open_calls();
    let differs = !wait.signals.is_empty() && awaited != wait.signals.iter().collect();
    is_known && (differs || wait.until.is_some_and(|time| execution.has_dropped_timer(time)))
}

fn difference(execution: &Execution) -> Option<String> {
    if execution.is_forward() && !execution.has_open_calls() {
        return Some(
            "run awaits something outside its flow, so the rest is not checked".to_owned(),
        );
    }
    let mut is_missed: Vec<bool> = execution.journal.iter().map(is_call).collect();
    for index in execution.called.iter().filter_map(|(_, entry)| *entry) {
        is_missed[index] = false;
    }
    let Some(missed) = is_missed.iter().position(|is_missed| *is_missed) else {
        return execution.differences.first().cloned();
    };
    let missed = format!("the rehearsal does not reach {}", execution.journal[missed].label());
    Some(match execution.differences.first() {
        Some(difference) => format!("{difference}, and {missed}"),
        None => missed,
    })
}

fn step_lists(execution: &Execution) -> (Vec<String>, Vec<String>) {
    let stored = execution.journal.iter().filter(|entry| is_call(entry)).map(|entry| {
        entry.label()
            + match entry.state {
                EntryState::Started => " (started)",
                EntryState::Retrying => " (retrying)",
                EntryState::Done => "",
                EntryState::Failed => " (failed)",
            }
    });
    let called = execution.called.iter();
    let rehearsed = called.map(|(label, entry)| label.clone() + entry.map_or(" (new)", |_| ""));
    (stored.collect(), rehearsed.collect())
}

impl fmt::Display for Rehearsal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (checked, stopped, changed) = (self.checked, self.stopped.len(), self.changed.len());
        writeln!(f, "workflows: {checked} checked, {stopped} would stop, {changed} changed")?;
        if self.pinned > 0 {
            writeln!(f, "pinned to other releases: {}", self.pinned)?;
        }
        if self.omitted > 0 {
            writeln!(f, "{} further findings are not included", self.omitted)?;
        }
        if self.unchecked > 0 {
            writeln!(
                f,
                "not checked for lack of code or of an encryption key: {}",
                self.unchecked
            )?;
        }
        if !self.unknown_kinds.is_empty() {
            writeln!(f, "kinds without code: {}", printable(&self.unknown_kinds.join(", ")))?;
        }
        write_findings(f, "would stop", &self.stopped)?;
        write_findings(f, "changed", &self.changed)
    }
}

/// Writes one finding for each reason, with the ids of the others.
fn write_findings(f: &mut fmt::Formatter<'_>, title: &str, all: &[Finding]) -> fmt::Result {
    let mut rest: Vec<&Finding> = all.iter().collect();
    for _ in 0..SHOWN_MAX {
        let Some(&first) = rest.first() else { break };
        let is_same =
            |other: &mut &Finding| other.kind == first.kind && other.reason == first.reason;
        let ids: Vec<u64> = rest.extract_if(.., is_same).skip(1).map(|other| other.id).collect();
        write!(f, "\n{title}: {first}")?;
        if !ids.is_empty() {
            let shown = &ids[..ids.len().min(SHOWN_MAX)];
            writeln!(f, "  {} more for the same reason, such as {shown:?}", ids.len())?;
        }
    }
    if rest.is_empty() {
        Ok(())
    } else {
        writeln!(f, "\n{title}: {} for other reasons", rest.len())
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} {}: {}", printable(&self.kind), self.id, printable(&self.reason))?;
        let width = self.stored.iter().map(|cell| cell.chars().count()).fold(7, usize::max).min(60);
        for row in 0..self.stored.len().max(self.rehearsed.len()) {
            if row == 0 {
                writeln!(f, "  {:width$}  CODE", "JOURNAL")?;
            }
            let cell = |list: &[String]| printable(list.get(row).map_or("", String::as_str));
            let line = format!("  {:width$}  {}", cell(&self.stored), cell(&self.rehearsed));
            writeln!(f, "{}", line.trim_end())?;
        }
        Ok(())
    }
}

/// Replaces the characters that a terminal would interpret.
fn printable(text: &str) -> String {
    text.replace(char::is_control, "\u{fffd}")
}
