//! Pages of jobs and events.

use std::collections::BTreeSet;

use super::{Engine, record::Job};
use crate::{
    JobEvent, JobEvents, JobFilter, JobId, JobPage, JobState, Now, QueryResult,
    limits::{PAGE_BYTES_MAX, PAGE_MAX, SCAN_MAX},
};

/// A search of this many bytes of arguments counts as one more examined job.
const SEARCHED_BYTES_PER_JOB: usize = 512;

impl Engine {
    pub(super) fn list(
        &self,
        filter: &JobFilter,
        arguments: &[(String, String)],
        cursor: Option<JobId>,
        limit: u32,
    ) -> QueryResult {
        let (jobs, next) = self.select(filter, arguments, cursor, limit, Job::view_bytes);
        QueryResult::List(JobPage {
            jobs: jobs.into_iter().map(|job| self.view(job)).collect(),
            next,
        })
    }

    pub(super) fn list_details(
        &self,
        filter: &JobFilter,
        cursor: Option<JobId>,
        limit: u32,
    ) -> QueryResult {
        let (jobs, next) = self.select(filter, &[], cursor, limit, Job::bytes);
        QueryResult::Details { jobs: jobs.into_iter().map(|job| self.detail(job)).collect(), next }
    }

    pub(super) fn list_ended(&self, ids: &[JobId]) -> QueryResult {
        let (mut ended, mut missing) = (Vec::new(), Vec::new());
        for id in ids {
            match self.jobs.get(id) {
                Some(job) if job.state.is_ended() => ended.push(&**job),
                Some(_) => {}
                None => missing.push(*id),
            }
        }
        let page = ended.into_iter().take_while(fits_page(Job::view_bytes));
        QueryResult::Ended { jobs: page.map(|job| self.view(job)).collect(), missing }
    }

    pub(super) fn list_expired(&self, now: Now) -> QueryResult {
        let page = self.expired(now.wall_ms).take_while(fits_page(Job::bytes));
        QueryResult::Details { jobs: page.map(|job| self.detail(job)).collect(), next: None }
    }

    pub(super) fn list_events(&self, after: Option<u64>, limit: u32) -> JobEvents {
        let latest = self.header.last_event;
        let after = after.unwrap_or(latest);
        let dropped = latest.saturating_sub(self.events.len() as u64);
        let start = after.clamp(dropped, latest);
        let unread =
            self.events.iter().skip(usize::try_from(start - dropped).unwrap_or(usize::MAX));
        let events =
            unread.zip(start + 1..).take(page_size(limit)).map(|(event, number)| JobEvent {
                number,
                at: event.at,
                id: event.id,
                kind: self.kind_names.name(event.kind).to_owned(),
                queue: self.queue_names.name(event.queue).to_owned(),
                state: event.state,
                workflow: event.workflow,
            });
        JobEvents { events: events.collect(), latest, gap: start != after, offset: 0 }
    }

    /// Returns one page of the matching jobs below `cursor`, newest first, and the next cursor.
    pub(super) fn select(
        &self,
        filter: &JobFilter,
        arguments: &[(String, String)],
        cursor: Option<JobId>,
        limit: u32,
        size: fn(&Job) -> usize,
    ) -> (Vec<&Job>, Option<JobId>) {
        let (mut page, mut fits, mut previous) = (Vec::new(), fits_page(size), None);
        let mut examined = 0;
        for job in self.jobs_of(self.candidates(filter, cursor.unwrap_or(JobId::MAX))) {
            let matches = self.class_matches(filter, job.kind, job.queue, job.state, job.workflow)
                && filter.tag.as_ref().is_none_or(|tag| job.tags().contains(tag))
                && filter.tenant.as_ref().is_none_or(|tenant| job.tenant() == tenant)
                && arguments.iter().all(|(path, value)| job.args.has(path, value));
            if examined >= SCAN_MAX || (matches && (page.len() >= page_size(limit) || !fits(&job)))
            {
                return (page, previous);
            }
            page.extend(matches.then_some(job));
            previous = Some(job.id);
            examined += 1 + arguments.len() * job.args.len() / SEARCHED_BYTES_PER_JOB;
        }
        (page, None)
    }

    /// Returns the ids that the indexes cannot exclude, in descending order.
    fn candidates(&self, filter: &JobFilter, below: JobId) -> Box<dyn Iterator<Item = JobId> + '_> {
        if let Some(parent) = filter.parent {
            return Box::new(
                self.index.children.range((parent, 0)..(parent, below)).rev().map(|(_, id)| *id),
            );
        }
        let classes = self.index.by_class.iter().filter(|(class, _)| {
            self.class_matches(filter, class.kind, class.queue, class.state, class.workflow)
        });
        let mut ranges: Vec<_> = classes.map(|(_, ids)| ids.range(..below)).collect();
        // Merges the ranges: holds the greatest remaining id of each, with the range's position.
        let mut heads = BTreeSet::new();
        heads.extend(
            ranges.iter_mut().zip(0_u64..).filter_map(|(ids, at)| Some((*ids.next_back()?, at))),
        );
        Box::new(std::iter::from_fn(move || {
            let (id, at) = heads.pop_last()?;
            heads.extend(ranges[usize::try_from(at).ok()?].next_back().map(|next| (*next, at)));
            Some(id)
        }))
    }

    fn class_matches(
        &self,
        filter: &JobFilter,
        kind: u16,
        queue: u16,
        state: JobState,
        workflow: bool,
    ) -> bool {
        (filter.states.is_empty() || filter.states.contains(&state))
            && (workflow || !filter.workflows)
            && filter.kind.as_ref().is_none_or(|name| name == self.kind_names.name(kind))
            && filter.queue.as_ref().is_none_or(|name| name == self.queue_names.name(queue))
    }
}

fn page_size(limit: u32) -> usize {
    (limit as usize).clamp(1, PAGE_MAX)
}

/// Returns a predicate that accepts jobs until their sizes reach [`PAGE_BYTES_MAX`].
pub(super) fn fits_page(size: fn(&Job) -> usize) -> impl FnMut(&&Job) -> bool {
    let mut bytes = 0;
    move |job| {
        let fits = bytes < PAGE_BYTES_MAX;
        bytes += size(job);
        fits
    }
}
