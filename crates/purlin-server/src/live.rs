//! The console's event stream. One shared sampler runs while at least one client is connected.

use std::{sync::Arc, time::Duration};

use futures_util::future::OptionFuture;
use parking_lot::Mutex;
use purlin_cluster::view::Watch;
use purlin_replica::{Change, ReplicaSet};
use purlin_route::{
    resume::{MemberEvents, Resumable},
    sse::{Frames, Next, Source},
};
use tokio::sync::{broadcast, watch};

use crate::{
    app::App,
    host::flags,
    shapes::{
        AlarmsReport, FlagsChanged, LinksReport, MembersReport, NodeReport, StateReport,
        TopicsReport,
    },
};

/// The sampling interval. Membership changes are sent immediately.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The members that are queried per sample on average. A larger cluster is queried less often.
const MEMBERS_PER_SAMPLE: usize = 100;

/// A snapshot of the state that has no change notifications and must be polled.
#[derive(Debug, Clone)]
pub(crate) struct Sample {
    node: NodeReport,
    alarms: AlarmsReport,
    links: LinksReport,
    topics: TopicsReport,
    state: StateReport,
}

/// Samples while there are watchers. All consoles share one round of queries per second.
#[derive(Debug, Default)]
pub(crate) struct Sampler {
    samples: watch::Sender<Option<Arc<Sample>>>,
    is_running: Arc<Mutex<bool>>,
}

impl Sampler {
    fn watch(&self, app: &Arc<App>) -> watch::Receiver<Option<Arc<Sample>>> {
        let mut is_running = self.is_running.lock();
        let mut samples = self.samples.subscribe();
        // A late watcher starts with the last sample instead of an empty page.
        samples.mark_changed();
        if !*is_running {
            *is_running = true;
            tokio::spawn(sample(Arc::clone(app)));
        }
        samples
    }

    /// Whether no watchers remain. If so, marks the sampler as stopped, and its task must exit.
    fn stop_if_unwatched(&self) -> bool {
        let mut is_running = self.is_running.lock();
        *is_running = self.samples.receiver_count() > 0;
        !*is_running
    }
}

async fn sample(app: Arc<App>) {
    let mut ticks = tokio::time::interval(SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    // The reports of all members, and the number of samples that may still repeat them.
    let mut collected: Option<((LinksReport, AlarmsReport), usize)> = None;
    loop {
        tokio::select! {
            biased;
            () = app.closing.cancelled() => return,
            _ = ticks.tick() => {}
        }
        if app.sampler.stop_if_unwatched() {
            app.sampler.samples.send_replace(None);
            return;
        }
        let (reports, repeats) = match collected.take() {
            Some((reports, repeats @ 1..)) => (reports, repeats - 1),
            _ => {
                let reports = tokio::join!(app.host.links_report(), app.host.alarms_report());
                let others = app.host.node().cluster().view().alive().count().saturating_sub(1);
                (reports, others / MEMBERS_PER_SAMPLE)
            }
        };
        collected = (repeats > 0).then(|| (reports.clone(), repeats));
        let (links, alarms) = reports;
        let sample = Sample {
            node: app.host.node_report(app.resource_usage()),
            alarms,
            links,
            topics: purlin_pubsub_front::topics_report(app.host.pubsub()),
            state: purlin_data_front::state_report(app.context.host()),
        };
        app.sampler.samples.send_replace(Some(Arc::new(sample)));
    }
}

/// The event source for one client of `/v1/live`.
pub(crate) struct LiveSource {
    app: Arc<App>,
    events: Resumable<MemberEvents>,
    samples: watch::Receiver<Option<Arc<Sample>>>,
    views: Watch,
    sent_members: Option<MembersReport>,
    sent_alarms: Option<AlarmsReport>,
    sent_links: Option<LinksReport>,
    sent_state: Option<StateReport>,
    flags: Option<broadcast::Receiver<Change>>,
}

impl LiveSource {
    pub(crate) fn new(app: &Arc<App>, events: Resumable<MemberEvents>) -> Self {
        Self {
            events,
            samples: app.sampler.watch(app),
            views: app.host.view_changes(),
            app: Arc::clone(app),
            sent_members: None,
            sent_alarms: None,
            sent_links: None,
            sent_state: None,
            flags: flags(app.host.node()).map(ReplicaSet::watch),
        }
    }

    fn write_members(&mut self, frames: &mut Frames) {
        let members = self.app.host.members_report();
        if self.sent_members.as_ref() != Some(&members) {
            frames.json("members", None, &members);
            self.sent_members = Some(members);
        }
    }

    /// Writes one `flags` event for all pending flag changes.
    fn write_flags(&mut self, frames: &mut Frames) {
        self.flags = self.flags.as_ref().map(broadcast::Receiver::resubscribe);
        let changes = flags(self.app.host.node()).map_or(0, ReplicaSet::changes);
        frames.json("flags", None, &FlagsChanged { changes });
    }

    fn write_sample(&mut self, frames: &mut Frames) {
        let Some(sample) = self.samples.borrow_and_update().clone() else { return };
        frames.json("node", None, &sample.node);
        frames.json("topics", None, &sample.topics);
        if self.sent_alarms.as_ref() != Some(&sample.alarms) {
            frames.json("alarms", None, &sample.alarms);
            self.sent_alarms = Some(sample.alarms.clone());
        }
        if self.sent_links.as_ref() != Some(&sample.links) {
            frames.json("links", None, &sample.links);
            self.sent_links = Some(sample.links.clone());
        }
        if self.sent_state.as_ref() != Some(&sample.state) {
            frames.json("state", None, &sample.state);
            self.sent_state = Some(sample.state.clone());
        }
    }
}

impl Source for LiveSource {
    async fn fill(&mut self, frames: &mut Frames) -> Next {
        self.write_members(frames);
        self.events.write_available(frames);
        while frames.is_empty() {
            tokio::select! {
                // No branch fires often enough to starve the others.
                biased;
                _ = self.views.changed() => {}
                Some(changed) = OptionFuture::from(self.flags.as_mut().map(|it| it.recv())) => {
                    // Treat lag like a change: the console reloads the flags in either case.
                    if matches!(changed, Err(broadcast::error::RecvError::Closed)) {
                        std::future::pending::<()>().await;
                    }
                    self.write_flags(frames);
                }
                _ = self.events.fill(frames) => {}
                changed = self.samples.changed() => {
                    if changed.is_err() {
                        std::future::pending::<()>().await;
                    }
                    self.write_sample(frames);
                }
            }
            self.write_members(frames);
        }
        Next::More
    }
}
