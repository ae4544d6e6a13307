//! The leases of a source's parts, and their balance among the nodes that run the pipeline.
//!
//! A lease only keeps readers apart. The generation in the ledger is what fences an earlier reader.
//!
//! A node gives up one part at a time while another holds at least two fewer. It takes a free part only
//! after a delay while another holds fewer.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use purlin_core::{Clock, Instant, NodeId, NodeName, backoff::Backoff};
use purlin_services::lease::{Fencing, HeldLease, LeaseError};
use tokio::{
    runtime::Handle,
    time::{sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{BoxFuture, control::Command, pipelines::Node};

/// How often a node reads the holder of a part. A read, unlike a request for the lease, writes no log.
const POLL_EVERY: Duration = Duration::from_millis(500);
/// How long a free part is left to a node with fewer parts.
const DEFER_FOR: Duration = Duration::from_millis(1_500);
/// The pause between comparisons. It grows while the parts that this node gives up return to it.
const BALANCE: Backoff = Backoff::new(Duration::from_secs(3), Duration::from_secs(300));
const RELEASE_WITHIN: Duration = Duration::from_secs(1);
/// The members that a node of a large cluster compares itself with between two surveys.
const COMPARED_MAX: usize = 3;

/// The last request to all members. On the overlay, one per comparison would keep all connected.
struct Survey {
    /// The epoch of the view. `None` in a full mesh, where every comparison asks all members.
    epoch: Option<u64>,
    next_at: Option<Instant>,
    pause: Backoff,
    /// The other members that held the fewest parts.
    lightest: Vec<NodeName>,
}

impl Survey {
    fn new(epoch: Option<u64>) -> Self {
        Self { epoch, next_at: None, pause: BALANCE, lightest: Vec::new() }
    }

    /// Returns whether to ask all members now. Surveys become rarer while the view stays the same.
    fn start(&mut self, epoch: Option<u64>, now: Instant) -> bool {
        if epoch.is_none() || epoch != self.epoch {
            *self = Self::new(epoch);
        }
        let is_due = self.next_at.is_none_or(|at| at <= now);
        if is_due {
            self.next_at = Some(now + self.pause.advance());
        }
        is_due
    }
}

pub(crate) struct PartLeases {
    pipeline: String,
    holder: NodeId,
    fencing: Fencing,
    clock: Arc<dyn Clock>,
    runtime: Handle,
    releases: TaskTracker,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    parts: BTreeMap<String, Part>,
    /// The fewest parts that another fit node held at the last comparison.
    fewest: Option<usize>,
    /// Why the last read of a holder failed.
    error: Option<String>,
}

#[derive(Default)]
struct Part {
    /// The token of the last lease. A release may still be on its way, so that lease is not used again.
    last_token: u64,
    /// Ends the lease, while this node holds it.
    give_up: Option<CancellationToken>,
}

/// A held lease. Dropping it starts the release.
struct Holding {
    leases: Arc<PartLeases>,
    part: String,
    lease: Arc<HeldLease>,
}

impl PartLeases {
    /// Returns `None` if the node has a store of its own. It then reads all parts.
    pub(crate) fn new(node: &Node, pipeline: &str) -> Option<Self> {
        Some(Self {
            pipeline: pipeline.to_owned(),
            holder: node.id.clone(),
            fencing: node.fencing.clone()?,
            clock: Arc::clone(&node.storage.clock),
            runtime: node.runtime.clone(),
            releases: TaskTracker::new(),
            state: Mutex::default(),
        })
    }

    /// Waits for the lease of `part`. The future that it returns keeps the lease until it is lost.
    pub(crate) async fn acquire(self: &Arc<Self>, part: &str) -> BoxFuture<'static, ()> {
        let name = self.name_of(part);
        let last_token = self.state.lock().parts.entry(part.to_owned()).or_default().last_token;
        let lease = loop {
            if self.is_free(&name).await && self.is_still_free(&name).await {
                let Self { fencing, clock, holder, .. } = &**self;
                let acquire = HeldLease::acquire(fencing, clock, &name, holder, last_token);
                if let Ok(lease) = timeout(fencing.ttl, acquire).await {
                    break Arc::new(lease);
                }
            }
            sleep(POLL_EVERY).await;
        };
        let give_up = CancellationToken::new();
        let held = Part { last_token: lease.token(), give_up: Some(give_up.clone()) };
        self.state.lock().parts.insert(part.to_owned(), held);
        let holding = Holding { leases: Arc::clone(self), part: part.to_owned(), lease };
        Box::pin(async move {
            let holding = holding;
            give_up.run_until_cancelled(holding.lease.keep()).await;
        })
    }

    pub(crate) fn held(&self) -> usize {
        self.state.lock().parts.values().filter(|part| part.give_up.is_some()).count()
    }

    pub(crate) fn error(&self) -> Option<String> {
        self.state.lock().error.clone()
    }

    /// Gives parts to nodes that hold fewer, for as long as `node` exists.
    pub(crate) async fn balance(&self, node: &Weak<Node>) -> Option<()> {
        let (mut pause, mut gave_up_at, mut survey) = (BALANCE, None, Survey::new(None));
        loop {
            sleep(pause.advance()).await;
            let is_compared = self.state.lock().parts.len() > 1 && self.held() > 0;
            let fewest = if is_compared {
                self.fewest_of_others(&node.upgrade()?, &mut survey).await
            } else {
                None
            };
            let held = self.held();
            let mut state = self.state.lock();
            state.fewest = fewest;
            if gave_up_at.take().is_none_or(|earlier| held < earlier) {
                pause.reset();
            }
            if fewest.is_some_and(|fewest| fewest + 2 <= held) {
                (gave_up_at, survey) = (Some(held), Survey::new(None));
                let last = state.parts.values().rev().find_map(|part| part.give_up.as_ref());
                last.into_iter().for_each(CancellationToken::cancel);
            }
        }
    }

    /// Waits until the releases that have begun have ended.
    pub(crate) async fn released(&self) {
        self.releases.close();
        self.releases.wait().await;
    }

    /// A part may be a long path, and the name of a lease is bounded.
    fn name_of(&self, part: &str) -> String {
        let hash = ring::digest::digest(&ring::digest::SHA256, part.as_bytes());
        format!("pipeline/{}/{}", self.pipeline, purlin_core::text::hex(&hash.as_ref()[..12]))
    }

    async fn is_free(&self, name: &str) -> bool {
        let holder = self.fencing.leases.holder(name).await;
        self.state.lock().error = holder.as_ref().err().map(LeaseError::to_string);
        holder.is_ok_and(|holder| holder.is_none_or(|holder| holder == self.holder))
    }

    async fn is_still_free(&self, name: &str) -> bool {
        let fewest = self.state.lock().fewest;
        if fewest.is_none_or(|fewest| fewest >= self.held()) {
            return true;
        }
        sleep(DEFER_FOR).await;
        self.is_free(name).await
    }

    async fn fewest_of_others(&self, node: &Arc<Node>, survey: &mut Survey) -> Option<usize> {
        let overlay = node.members.as_ref().map(|members| members.cluster().overlay());
        let epoch = overlay.filter(|it| it.is_on()).map(|it| it.view.epoch.0);
        let asks_all = survey.start(epoch, self.clock.now());
        let asked = match asks_all {
            true => node.ask_all::<Option<usize>>(&self.pipeline, Command::Held).await,
            false => node.ask_each(survey.lightest.clone(), &self.pipeline, Command::Held).await,
        };
        let others = asked.answers.into_iter().filter(|it| it.0 != self.holder.name);
        let mut others: Vec<_> = others.filter_map(|(name, held)| Some((held?, name))).collect();
        others.sort_unstable();
        if asks_all {
            survey.lightest = others.iter().take(COMPARED_MAX).map(|it| it.1.clone()).collect();
        }
        others.first().map(|(held, _)| *held)
    }
}

impl Drop for Holding {
    fn drop(&mut self) {
        let (leases, lease) = (&self.leases, Arc::clone(&self.lease));
        leases.state.lock().parts.entry(std::mem::take(&mut self.part)).or_default().give_up = None;
        // If the release fails, the lease expires.
        let release = async move { drop(timeout(RELEASE_WITHIN, lease.release()).await) };
        leases.releases.spawn_on(release, &leases.runtime);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn surveys_become_rare_only_on_the_overlay_and_restart_with_a_new_view() {
        let mut survey = Survey::new(None);
        let mut count = |epoch, from: u64| {
            let times = (from..from + 1_200).step_by(3).map(Duration::from_secs);
            times.filter(|at| survey.start(epoch, Instant::from_start(*at))).count()
        };
        assert_eq!(count(None, 0), 400);
        assert_eq!(count(Some(1), 1_200), 10);
        assert_eq!(count(Some(1), 2_400), 4);
        assert_eq!(count(Some(2), 3_600), 10);
    }
}
