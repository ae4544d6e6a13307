//! Backups, which are read from and loaded into a running engine in pages.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};

use super::{
    Engine, Header, Result,
    copies::Choice,
    cron_entries::{CronEntry, check_spec},
    enqueue::Outbox,
    listing::fits_page,
    record::Job,
    requests::SavedRequest,
    validate,
};
use crate::{
    Command, JobId, JobState, JobView, KindSpec, Query, QueryResult, QueueSettings, Refusal,
    RefusalKind::{Conflict, Invalid},
    Reply,
    cbor::encode,
    limits::{PAGE_BYTES_MAX, TABLE_MAX},
};

const FORMAT: u32 = 1;
/// Added to the token counter, because the original engine issued more tokens after the backup.
const TOKEN_MARGIN: u64 = 1 << 40;
/// No real counter reaches this value, and a counter below it cannot overflow.
const COUNTER_MAX: u64 = 1 << 62;
/// The size after which a page takes no further request. On PostgreSQL, the load of each page writes a snapshot.
const REQUESTS_BYTES: usize = 512 * 1024;

/// The first page has the tables, and the following pages have the jobs in order of id.
#[derive(Default, Encode, Decode)]
struct Page {
    #[n(0)]
    header: Header,
    #[n(1)]
    is_first: bool,
    #[n(2)]
    is_last: bool,
    #[n(3)]
    queues: Vec<(String, QueueSettings)>,
    #[n(4)]
    cron: Vec<CronEntry>,
    #[n(5)]
    outboxes: Vec<Outbox>,
    #[n(6)]
    jobs: Vec<SavedJob>,
    /// The registered kinds with unfinished jobs. A load ignores them, because replicas of version 1
    /// skip this field.
    #[n(7)]
    kinds: Option<Vec<KindSpec>>,
    /// Set only in the pages from [`Query::REQUESTS`] on. A load ignores them too.
    #[n(8)]
    requests: Option<Vec<SavedRequest>>,
    /// Set in a page of requests if the store may have workflows, also in its history.
    #[n(9)]
    has_workflows: Option<bool>,
}

#[derive(Encode, Decode)]
struct SavedJob {
    #[n(0)]
    kind: String,
    #[n(1)]
    queue: String,
    #[n(2)]
    job: Box<Job>,
    #[n(3)]
    awaited: Vec<JobId>,
}

impl Query {
    /// The cursor of [`Query::Backup`] at which the replies to recent requests begin. No page of jobs leads to it.
    /// Read them only at a cut, because a reply without its job would lose that job.
    #[doc(hidden)]
    pub const REQUESTS: u64 = 1 << 63;
}

impl Command {
    /// Returns the command that loads the backup page `page`, if that is a page of requests.
    #[doc(hidden)]
    #[must_use]
    pub fn load_requests(page: &[u8]) -> Option<Self> {
        Some(Self::LoadRequests { replies: decode(page).ok()?.requests? })
    }

    /// Whether the backup page `page` has no requests, and its store needs no [`Command::LoadRequests`] for workflows either.
    #[doc(hidden)]
    #[must_use]
    pub fn is_empty_page_of_requests(page: &[u8]) -> bool {
        decode(page).is_ok_and(|it| {
            it.has_workflows.is_none() && it.requests.is_some_and(|it| it.is_empty())
        })
    }

    /// Returns a command after which all fencing tokens exceed `token`.
    ///
    /// It loads an empty backup page, which changes only the counter and which every release applies.
    #[must_use]
    pub fn raise_tokens(token: u64) -> Self {
        Self::raise(token, 0)
    }

    /// As [`Command::raise_tokens`], also for the ids of new jobs.
    #[doc(hidden)]
    #[must_use]
    pub fn raise_tokens_and_ids(floor: u64) -> Self {
        Self::raise(floor, floor)
    }

    fn raise(token: u64, last_id: JobId) -> Self {
        let header =
            Header { last_id, last_token: token.saturating_sub(TOKEN_MARGIN), ..Header::default() };
        Self::LoadBackup { page: Page { header, ..Page::default() }.encoded().into() }
    }

    /// Returns the backup page `page` for a restore. Its load then does not move the tokens beyond the time
    /// of the backup in microseconds, because a recovery relies on tokens that are not ahead of the clock.
    #[doc(hidden)]
    #[must_use]
    pub fn page_to_restore(page: Vec<u8>) -> Vec<u8> {
        let Ok(mut decoded) = decode(&page) else { return page };
        let Header { now, last_token, .. } = &mut decoded.header;
        let target = now.wall_ms.saturating_mul(1_000).max(*last_token);
        match target.checked_sub(TOKEN_MARGIN).filter(|lower| lower < last_token) {
            Some(lower) => *last_token = lower,
            None => return page,
        }
        decoded.encoded()
    }

    /// Returns the backup page `page` for the store with `status`. Its load would otherwise hide a history, or delete
    /// jobs by a lower limit or a shorter retention. Only an empty store gives up a higher value, if that is the initial one.
    #[doc(hidden)]
    #[must_use]
    pub fn page_keeping_limits(page: Vec<u8>, status: &crate::EngineStatus) -> Vec<u8> {
        let Some(mut decoded) = decode(&page).ok().filter(|it| it.is_first) else { return page };
        let (initial, Header { capacity, retention, .. }) =
            (Header::default(), &mut decoded.header);
        let has_history = status.retention.ended_max == crate::Retention::WITH_HISTORY;
        for (saved, own, initial) in [
            (&mut capacity.jobs_max, status.capacity.jobs_max, initial.capacity.jobs_max),
            (&mut capacity.bytes_max, status.capacity.bytes_max, initial.capacity.bytes_max),
            (
                &mut retention.completed_ms,
                status.retention.completed_ms,
                initial.retention.completed_ms,
            ),
            (&mut retention.failed_ms, status.retention.failed_ms, initial.retention.failed_ms),
            (&mut retention.ended_max, status.retention.ended_max, initial.retention.ended_max),
        ] {
            if own != initial || status.jobs > 0 || has_history {
                *saved = own.max(*saved);
            }
        }
        decoded.encoded()
    }

    /// Returns the backup page `page` without the jobs `ids`, for a restore that lacks some jobs. After its load, other jobs
    /// keep waiting for the missing ones.
    #[doc(hidden)]
    #[must_use]
    pub fn page_without(page: Vec<u8>, ids: &[JobId]) -> Vec<u8> {
        let Ok(mut decoded) = decode(&page) else { return page };
        decoded.jobs.retain(|saved| !ids.contains(&saved.job.id));
        decoded.is_last = false;
        decoded.encoded()
    }

    /// Moves the cron entries of the backup page `page` to further pages, if it may exceed one batch with them.
    #[doc(hidden)]
    #[must_use]
    pub fn take_cron(page: &mut Vec<u8>) -> Vec<Self> {
        let large = (page.len() > 2 * PAGE_BYTES_MAX).then(|| decode(page).ok()).flatten();
        let Some(mut first) = large.filter(|it| !it.cron.is_empty()) else { return Vec::new() };
        let (entries, mut bytes) = (std::mem::take(&mut first.cron), Vec::new());
        *page = first.encoded();
        let fills_page = |entry: &CronEntry| {
            encode(entry, &mut bytes);
            bytes.len() >= PAGE_BYTES_MAX && !std::mem::take(&mut bytes).is_empty()
        };
        let load = |cron: &[CronEntry]| {
            let page = Page {
                header: Header { moves: None, ..first.header },
                cron: cron.to_vec(),
                ..Page::default()
            };
            Self::LoadBackup { page: page.encoded().into() }
        };
        entries.split_inclusive(fills_page).map(load).collect()
    }

    /// Whether the backup page `page` has a workflow.
    #[doc(hidden)]
    #[must_use]
    pub fn has_workflow(page: &[u8]) -> bool {
        decode(page).is_ok_and(|it| it.jobs.iter().any(|saved| saved.job.is_known_workflow()))
    }

    /// Lists each job of the backup page `page` with each job that it awaits.
    #[doc(hidden)]
    #[must_use]
    pub fn waits_in_page(page: &[u8]) -> Vec<(JobId, JobId)> {
        let jobs = decode(page).map(|it| it.jobs).unwrap_or_default();
        jobs.iter().flat_map(|it| it.awaited.iter().map(|id| (it.job.id, *id))).collect()
    }

    /// Returns the Unix time in milliseconds at which the backup page `page` was read. No job of the backup is newer.
    #[doc(hidden)]
    #[must_use]
    pub fn time_of_page(page: &[u8]) -> Option<u64> {
        Some(decode(page).ok()?.header.now.wall_ms)
    }

    /// Returns the command that must follow the backup page `page`, if that is the first.
    ///
    /// It adds a token for each microsecond since the backup. A later restore of the same backup
    /// then issues greater tokens than an earlier one has.
    #[must_use]
    pub fn raise_tokens_after_restore(page: &[u8], now_ms: u64) -> Option<Self> {
        let Header { now, last_token, .. } = decode(page).ok().filter(|it| it.is_first)?.header;
        let elapsed_us = now_ms.saturating_sub(now.wall_ms).saturating_mul(1_000);
        Some(Self::raise_tokens(last_token.saturating_add(TOKEN_MARGIN).saturating_add(elapsed_us)))
    }
}

impl Page {
    fn encoded(&self) -> Vec<u8> {
        // A page with one small job then needs only one allocation.
        let mut bytes = Vec::with_capacity(512);
        encode(&FORMAT, &mut bytes);
        encode(self, &mut bytes);
        bytes
    }
}

impl Engine {
    pub(super) fn backup(&self, cursor: Option<JobId>) -> QueryResult {
        if let Some(skipped) = cursor.and_then(|it| it.checked_sub(Query::REQUESTS)) {
            return self.backup_requests(skipped);
        }
        let header = Header { moves: None, ..self.header };
        let mut page = Page { header, is_first: cursor.is_none(), ..Page::default() };
        let mut rest = self.jobs.range(cursor.unwrap_or(0)..).map(|(_, job)| &**job).peekable();
        if page.is_first {
            page.queues = self
                .queue_names
                .iter()
                .map(|(name, queue)| (name.to_owned(), self.queue(queue).settings.clone()))
                .collect();
            (page.cron, page.outboxes) = (self.cron.clone(), self.outboxes.clone());
            let unfinished = self.index.by_class.keys().filter(|class| !class.state.is_ended());
            let kinds: BTreeSet<u16> = unfinished.map(|class| class.kind).collect();
            page.kinds = Some(kinds.into_iter().filter_map(|it| self.kind(it).cloned()).collect());
        } else {
            let mut fits = fits_page(|job| job.bytes() + job.log_bytes());
            // A page must fit one batch, so a large job gets its own.
            while let Some(job) = rest
                .next_if(|job| fits(job) && (page.jobs.is_empty() || job.bytes() < PAGE_BYTES_MAX))
            {
                page.jobs.push(self.saved(job));
            }
        }
        let next = rest.next().map(|job| job.id);
        page.is_last = next.is_none();
        QueryResult::Backup { page: page.encoded().into(), next }
    }

    fn backup_requests(&self, skipped: u64) -> QueryResult {
        let mut rest = self.requests.iter().skip(usize::try_from(skipped).unwrap_or(usize::MAX));
        let (mut saved, mut bytes) = (Vec::new(), 0);
        while bytes < REQUESTS_BYTES
            && let Some((hash, reply)) = rest.next()
        {
            let reply = self.saved_request(reply);
            bytes += size_of_val(&hash) + reply.len();
            saved.push((hash.to_be_bytes().into(), reply.into()));
        }
        let next = rest.next().map(|_| Query::REQUESTS + skipped + saved.len() as u64);
        let has_workflows = skipped == 0
            && (self.kinds.iter().flatten().any(|it| it.workflow)
                || self.jobs.values().any(|it| it.is_known_workflow()));
        let page = Page {
            requests: Some(saved),
            has_workflows: has_workflows.then_some(true),
            ..Page::default()
        };
        QueryResult::Backup { page: page.encoded().into(), next }
    }

    /// Returns a page with only `job`. It has the defaults of its kind, which a reader may lack.
    pub(super) fn page_of(&self, job: &Job) -> Vec<u8> {
        let mut saved = self.saved(job);
        saved.job.tries = self.tries(job);
        if job.timeout_ms == 0 {
            let default = self.kind(job.kind).and_then(|spec| spec.timeout_ms?.try_into().ok());
            saved.job.timeout_ms = default.unwrap_or(0);
        }
        let header = Header { last_id: job.id, ..Header::default() };
        Page { header, jobs: vec![saved], ..Page::default() }.encoded()
    }

    fn saved(&self, job: &Job) -> SavedJob {
        SavedJob {
            kind: self.kind_names.name(job.kind).to_owned(),
            queue: self.queue_names.name(job.queue).to_owned(),
            job: Box::new(job.clone()),
            awaited: self.awaited(job),
        }
    }

    pub(super) fn load_backup(&mut self, bytes: &[u8]) -> Result<Reply> {
        let mut page = decode(bytes)?;
        let diverged = self.admit_page(&mut page)?;
        self.header.last_id = self.header.last_id.max(page.header.last_id);
        self.header.last_token = self.header.last_token.max(page.header.last_token + TOKEN_MARGIN);
        for (name, settings) in page.queues {
            let queue = self.intern_queue(&name);
            self.queue_mut(queue).settings = settings;
        }
        if page.is_first {
            self.header.capacity = page.header.capacity;
            // Only this cluster's nodes know whether one of them writes an archive.
            page.header.retention.archive = self.header.retention.archive;
            self.header.retention = page.header.retention;
            self.refresh_all_tenants();
        }
        // The readers of the original cluster say nothing about this one.
        self.outboxes.extend(page.outboxes.into_iter().map(|it| Outbox { read_at: None, ..it }));
        for entry in page.cron {
            self.put_cron(entry.spec, entry.next_at)?;
        }
        // The restores of a workflow are ordered by their times, also if the original's clock was ahead.
        if let Some(at) = &mut self.header.restored_at {
            let original = page.header.restored_at.unwrap_or(0).max(page.header.now.wall_ms);
            *at = original.saturating_add(1).max(*at);
        }
        let count = page.jobs.len() as u64;
        page.jobs.into_iter().for_each(|saved| self.load_job(saved));
        self.trim_logs();
        if page.is_last {
            // An awaited job may have been removed between two pages. It then counts as failed.
            let awaited = self.waiters.iter().map(|(id, _)| *id);
            self.notifying.extend(awaited.filter(|id| !self.jobs.contains_key(id)));
        }
        Ok(if diverged.is_empty() {
            Reply::Changed { count, next: None }
        } else {
            Reply::Diverged(diverged)
        })
    }

    /// Checks that the page can be loaded, and removes from it what the engine already has. Returns the workflows that then lack a signal.
    ///
    /// The capacity does not apply, because the backup of a full engine must load completely.
    fn admit_page(&mut self, page: &mut Page) -> Result<Vec<JobId>> {
        validate::range(
            "a counter of the backup",
            page.header.last_id.max(page.header.last_token),
            0,
            COUNTER_MAX,
        )?;
        let mut previous = 0;
        for SavedJob { kind, job, .. } in &page.jobs {
            validate::range("a job id of the backup", job.id, previous + 1, page.header.last_id)?;
            previous = job.id;
            let differs = |own: &Job| {
                own.created_at != job.created_at || self.kind_names.name(own.kind) != kind
            };
            if self.job(job.id).is_ok_and(differs) {
                return Err(Conflict.with(format!(
                    "a different job has id {}: restore into a cluster without jobs",
                    job.id
                )));
            }
        }
        let mut diverged = Vec::new();
        page.jobs.retain(|SavedJob { job, .. }| {
            let Ok(own) = self.job(job.id) else { return true };
            let choice = self.header.restored_at.map_or(Choice::Keep, |_| own.compare_with(job));
            diverged.extend((choice == Choice::Diverged).then_some(job.id));
            choice == Choice::Replace
        });
        page.cron.retain(|entry| self.find_cron(&entry.spec.name).is_err());
        page.outboxes.retain(|new| self.outboxes.iter().all(|own| own.source != new.source));
        page.cron.iter().try_for_each(|entry| check_spec(&entry.spec))?;
        validate::count("cron entries", self.cron.len() + page.cron.len(), TABLE_MAX)?;
        validate::count("outboxes", self.outboxes.len() + page.outboxes.len(), TABLE_MAX)?;

        let kinds: Vec<&str> = page.jobs.iter().map(|saved| saved.kind.as_str()).collect();
        let mut queues: Vec<&str> = page.jobs.iter().map(|saved| saved.queue.as_str()).collect();
        queues.extend(page.queues.iter().map(|(name, _)| name.as_str()));
        kinds.iter().chain(&queues).try_for_each(|name| validate::name("name", name))?;
        self.reserve_names(&kinds, &queues).map(|()| diverged)
    }

    fn load_job(&mut self, SavedJob { kind, queue, mut job, awaited }: SavedJob) {
        if self.jobs.contains_key(&job.id)
            && let Ok(earlier) = self.take(job.id)
        {
            self.stop_waiting(&earlier);
        }
        (job.kind, job.queue) = (self.intern_kind(&kind), self.intern_queue(&queue));
        if let Some(at) =
            self.header.restored_at.filter(|_| job.is_known_workflow() && !job.state.is_ended())
        {
            job.flow_mut().note_load(at);
        } else if let Some(flow) = job.flow.as_mut().filter(|_| self.header.restored_at.is_none()) {
            // A replica of an earlier version skips the field.
            flow.loads = None;
        }
        for id in awaited {
            self.waiters.insert((id, job.id));
            if self.job(id).is_ok_and(|job| job.state.is_ended()) {
                self.notifying.insert(id);
            }
        }
        if job.state == JobState::Running {
            self.return_job(&mut job);
        } else if job.state == JobState::Available || job.awaits_code() {
            self.make_available(&mut job);
        }
        self.put(job);
    }
}

/// Lists the jobs of a page of [`Query::Backup`](crate::Query::Backup), in order of id. Only `state`, `args` and
/// `unique_key` are set, and `id`, `kind` and `created_at`, which together identify a job across stores.
///
/// # Errors
/// The page is damaged, or of a newer release.
pub fn jobs_in_backup(page: &[u8]) -> std::result::Result<Vec<JobView>, Refusal> {
    let view = |SavedJob { kind, job, .. }| JobView {
        id: job.id,
        kind,
        created_at: job.created_at,
        state: job.state,
        unique_key: job.unique_key().map(str::to_owned),
        args: job.args,
        ..JobView::default()
    };
    Ok(decode(page)?.jobs.into_iter().map(view).collect())
}

/// Lists the registered kinds that had unfinished jobs at a backup. Only the first page has them,
/// and only if engine version 2 or later wrote it.
///
/// # Errors
/// The page is damaged, or of a newer release.
pub fn kinds_in_backup(page: &[u8]) -> std::result::Result<Vec<KindSpec>, Refusal> {
    Ok(decode(page)?.kinds.unwrap_or_default())
}

/// Lists the paused cron entries of a backup. Only the first page has them.
#[doc(hidden)]
#[must_use]
pub fn paused_cron_in_backup(page: &[u8]) -> Vec<String> {
    let entries = decode(page).map(|it| it.cron).unwrap_or_default();
    entries.into_iter().filter(|it| it.next_at.is_none()).map(|it| it.spec.name).collect()
}

fn decode(bytes: &[u8]) -> Result<Page> {
    let damaged = |error| Invalid.with(format!("the backup of jobs is damaged: {error}"));
    let mut decoder = minicbor::Decoder::new(bytes);
    match decoder.u32().map_err(damaged)? {
        FORMAT => decoder.decode().map_err(damaged),
        other => Err(Invalid.with(format!(
            "the backup of jobs has format {other}, but this release reads format {FORMAT}: \
             restore it with a newer release"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Now;

    #[test]
    fn a_reader_that_lacks_the_last_fields_of_a_page_skips_them() {
        #[derive(Decode)]
        struct EarlierPage {
            #[n(1)]
            is_first: bool,
        }
        let page =
            Page { is_first: true, kinds: Some(vec![KindSpec::default()]), ..Page::default() };
        let bytes = page.encoded();
        let mut decoder = minicbor::Decoder::new(&bytes);
        assert_eq!(decoder.u32().unwrap(), 1);
        assert!(decoder.decode::<EarlierPage>().unwrap().is_first);
        assert_eq!(decoder.position(), bytes.len());
    }

    #[test]
    fn a_restore_does_not_move_the_tokens_of_a_recovered_store_beyond_the_clock() {
        let (taken_ms, restored_ms) = (1_800_000_000_000, 1_800_000_060_000);
        let now = Now { wall_ms: taken_ms, log_ms: 0 };
        let header = Header { now, last_token: taken_ms * 1_000 - 500, ..Header::default() };
        let page =
            Command::page_to_restore(Page { header, is_first: true, ..Page::default() }.encoded());
        let (mut engine, raise) =
            (Engine::default(), Command::raise_tokens_after_restore(&page, restored_ms));
        for command in [Command::LoadBackup { page: page.into() }, raise.unwrap()] {
            engine.apply(Now::default(), command).into_result().unwrap();
        }
        assert_eq!(engine.header.last_token, restored_ms * 1_000);
    }

    #[test]
    fn a_recovered_store_does_not_claim_that_a_missing_job_has_ended() {
        let (mut engine, raise) =
            (Engine::default(), Command::raise_tokens_and_ids(1_800_000_000_000_000));
        engine.apply(Now::default(), raise).into_result().unwrap();
        assert!(format!("{:?}", engine.job(7).err()).contains("a recovery has lost it"));
    }

    #[test]
    fn a_later_restore_of_one_backup_issues_greater_tokens() {
        let header =
            Header { now: Now { wall_ms: 5, log_ms: 0 }, last_token: 7, ..Header::default() };
        let page = Page { header, is_first: true, ..Page::default() }.encoded();
        let restored_at = |now_ms| {
            let mut engine = Engine::default();
            let raise = Command::raise_tokens_after_restore(&page, now_ms).unwrap();
            for command in [Command::LoadBackup { page: page.clone().into() }, raise] {
                engine.apply(Now::default(), command).into_result().unwrap();
            }
            engine.header.last_token - TOKEN_MARGIN
        };
        assert_eq!([0, 5, 6].map(restored_at), [7, 7, 1_007]);
    }
}
