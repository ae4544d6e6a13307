//! Reviews as a capability of a node.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use purlin_host::{
    Alarm, Backup, BoxError, Capability, Facts, Grant, Host, Metric, Objection, Reserved, Service,
    StopPhase, WeakHost,
    config::{KeySpec, Problem, Settings},
};
use tokio::time::Instant;

use crate::{Review, State, members, schedule, store::Store};

/// The capability whose service is [`Reviewer`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ReviewCapability;

/// A node's state for reviews.
#[derive(Debug)]
pub struct Reviewer(Arc<State>);

impl Reviewer {
    /// Returns the handle that runs reviews. `host` must be the host of this service.
    #[must_use]
    pub fn on<'a>(&'a self, host: &'a Host) -> Review<'a> {
        Review { host, state: &self.0 }
    }
}

/// The reference of tasks and handlers. The node owns them, so a strong one would be a cycle.
#[derive(Clone)]
pub(crate) struct WeakReviewer(WeakHost, Weak<State>);

impl WeakReviewer {
    pub(crate) fn upgrade(&self) -> Option<(Host, Reviewer)> {
        self.0.upgrade().zip(self.1.upgrade().map(Reviewer))
    }
}

impl Capability for ReviewCapability {
    const NAME: &str = "review";
    const KEYS: &[KeySpec] = &[];
    const METRICS: &[Metric] = &[];
    const METHODS: &[(&str, Grant)] =
        &[("purlin.review.facts", Grant::Member), ("purlin.review.records", Grant::Operations)];
    const AFTER: &[&str] = &[];
    const RESERVED: &[Reserved] = &[];

    type Config = ();
    type Service = Reviewer;

    fn configure(_: &Settings, _: &mut Vec<Problem>) {}

    fn check(_: &Settings, (): &()) -> Vec<Problem> {
        Vec::new()
    }

    async fn start(self, host: &Host, (): ()) -> Result<Reviewer, BoxError> {
        let state = Arc::new(State {
            store: Store::open(host.data_dir().ok().cloned()),
            sources: Mutex::default(),
            next_collection: Mutex::default(),
            not_before: Instant::now().into(),
            reviewed_at: Mutex::new(Instant::now()),
        });
        let weak = WeakReviewer(host.downgrade(), Arc::downgrade(&state));
        members::serve(host.rpc()?, &weak)?;
        schedule::spawn(host, weak, host.cluster()?.watch());
        Ok(Reviewer(state))
    }
}

impl Service for Reviewer {
    async fn stop(&self, _: &Host, _: StopPhase) {}

    async fn may_drain(&self, _: &Host) -> Result<(), Objection> {
        Ok(())
    }

    fn backup(&self) -> Backup<'_> {
        Backup::Nothing("the records describe this cluster and not a restored one")
    }

    async fn alarms(&self, _: &Host) -> Vec<Alarm> {
        Vec::new()
    }

    async fn facts(&self, _: &Host, _: &mut Facts) {}

    async fn refresh_metrics(&self, _: &Host) {}
}
