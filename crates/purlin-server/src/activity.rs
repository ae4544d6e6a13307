//! The recent resource usage and traffic of each node, for `purlin top` and the console's charts.
//!
//! A node copies counters that it keeps anyway into a ring, on the timer of the metrics upkeep. It sends
//! them only when another node asks.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use purlin_cluster::{
    MemberCallError,
    swim::State,
    view::{Member, Selector},
};
use purlin_net::rpc::{CallError, Method, Rejection};
use purlin_route::build;
use serde::{Deserialize, Serialize};

use crate::{
    app::App,
    groups::Groups,
    shapes::{ActivityReport, ActivitySample, NodeActivity},
    telemetry::UPKEEP,
    usage,
};

/// The longest history. It has 2,160 samples of 96 bytes.
pub(crate) const WINDOW_S_MAX: u32 = 6 * 3_600;
const STORED_MAX: u64 = WINDOW_S_MAX as u64 / UPKEEP.as_secs();
/// The number of intervals to which a window is thinned.
const INTERVALS_MAX: u64 = 120;
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// The request is the window in seconds. The reply is JSON, so this release ignores fields that a later
/// release adds.
const ACTIVITY: Method<u32, Vec<u8>> = Method::internal("purlin.activity");

/// What a node reports about itself.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Reply {
    leads: Vec<String>,
    samples: Vec<ActivitySample>,
}

/// The samples of this node. At the bound, the oldest is dropped.
#[derive(Debug, Default)]
pub(crate) struct History {
    samples: Mutex<VecDeque<ActivitySample>>,
    requests: AtomicU64,
}

impl History {
    pub(crate) fn count_request(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    fn push(&self, sample: ActivitySample) {
        let mut samples = self.samples.lock();
        if samples.len() as u64 == STORED_MAX {
            samples.pop_front();
        }
        samples.push_back(sample);
    }

    /// Returns the samples of the `window_s` seconds before `now`, and then `now`.
    fn until(&self, now: ActivitySample, window_s: u32) -> Vec<ActivitySample> {
        let window_ms = u64::from(window_s) * 1_000;
        let start = now.uptime_ms.saturating_sub(window_ms);
        let mut samples: Vec<_> = (self.samples.lock().iter().copied())
            .filter(|sample| (start..now.uptime_ms).contains(&sample.uptime_ms))
            .collect();
        // The intervals are fixed on the node's clock, so a chart keeps its shape between requests.
        let interval_ms = (window_ms / INTERVALS_MAX).max(1);
        samples.dedup_by_key(|sample| sample.uptime_ms / interval_ms);
        samples.push(now);
        samples
    }
}

/// Adds the current figures to the history.
pub(crate) fn record(app: &App) {
    app.history.push(sample(app, Groups::of(app.host.node()).activity().1));
}

/// Registers the RPC handler that reports this node's activity to other nodes.
pub(crate) fn register_rpc(app: &Arc<App>) {
    let rpc = app.host.node().rpc().rpc();
    // The handler of an earlier HTTP server on this node would have no history any more.
    rpc.stop_serving(ACTIVITY.name());
    // The node owns the handler, so a strong reference would create a cycle.
    let app = Arc::downgrade(app);
    let served = rpc.serve(ACTIVITY, move |_, window_s| {
        let reply = app.upgrade().map(|app| serde_json::to_vec(&here(&app, window_s)));
        let reply = reply.map(|json| json.expect("a reply is plain data"));
        std::future::ready(reply.ok_or_else(|| Rejection::new("its HTTP server has stopped")))
    });
    if let Err(error) = served {
        tracing::debug!(%error, "the activity RPC is already registered");
    }
}

/// Collects the activity of every member. A member that does not reply is listed with the error.
pub(crate) async fn everywhere(app: &App, window_s: u32) -> ActivityReport {
    let node = app.host.node();
    let (view, at_ms) = (node.cluster().view(), app.host.wall().as_millis());
    let mut replies = BTreeMap::from([(node.id().clone(), Ok(here(app, window_s)))]);
    let called = node.rpc().multi_call(&Selector::all(), ACTIVITY, &window_s, REPLY_TIMEOUT).await;
    replies.extend(called.into_iter().map(|(id, reply)| (id, decode(reply))));
    let members = view.members.iter().filter(|member| member.state != State::Left);
    build!(ActivityReport {
        node: node.id().name.to_string(),
        cluster: node.config().cluster.name.to_string(),
        at_ms,
        nodes: members.map(|member| of_member(member, replies.remove(&member.id))).collect(),
    })
}

fn decode(reply: Result<Vec<u8>, MemberCallError>) -> Result<Reply, String> {
    match reply {
        Ok(json) => serde_json::from_slice(&json).map_err(|error| error.to_string()),
        Err(MemberCallError::Call(CallError::NoMethod(_))) => {
            Err("it runs an older release or no HTTP server".to_owned())
        }
        Err(MemberCallError::Call(CallError::Deadline)) => Err("no reply within 1 s".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

fn of_member(member: &Member, reply: Option<Result<Reply, String>>) -> NodeActivity {
    let is_draining = member.meta.draining && member.state == State::Alive;
    let state = if is_draining { "draining" } else { member.state.as_str() };
    let reply = reply.unwrap_or_else(|| Err(format!("it is {state}")));
    let problem = reply.as_ref().err().cloned();
    let Reply { leads, samples } = reply.unwrap_or_default();
    build!(NodeActivity {
        node: member.id.name.to_string(),
        incarnation: member.id.incarnation.0,
        state: state.to_owned(),
        leads,
        samples,
        problem,
    })
}

fn here(app: &App, window_s: u32) -> Reply {
    let (leads, raft_entries) = Groups::of(app.host.node()).activity();
    Reply { leads, samples: app.history.until(sample(app, raft_entries), window_s) }
}

fn sample(app: &App, raft_entries: u64) -> ActivitySample {
    let node = app.host.node();
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let (topics, channels) = (node.pubsub().stats(), node.transport().stats().channels);
    build!(ActivitySample {
        uptime_ms: millis(node.uptime()),
        cpu_ms: usage::processor_seconds().map(Duration::from_secs_f64).map(millis),
        rss_bytes: purlin::resident_bytes(),
        processes: node.processes().live() as u64,
        requests: app.history.requests.load(Ordering::Relaxed),
        calls: node.rpc().rpc().served().received + node.processes().served().received,
        messages: topics.published + topics.received,
        raft_entries,
        sent_bytes: channels.iter().map(|channel| channel.bytes_sent).sum(),
        received_bytes: channels.iter().map(|channel| channel.bytes_received).sum(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> ActivitySample {
        build!(ActivitySample { uptime_ms: seconds * 1_000, ..ActivitySample::default() })
    }

    /// Returns the history of a node that has run for a day.
    fn day() -> History {
        let history = History::default();
        (0..8_640).for_each(|tick| history.push(at(tick * 10)));
        history
    }

    #[test]
    fn the_history_keeps_only_the_last_six_hours() {
        let samples = day().samples.into_inner();
        assert_eq!((samples.len(), samples[0]), (2_160, at(18 * 3_600)));
    }

    #[test]
    fn a_short_window_has_all_its_samples_and_the_current_one() {
        assert_eq!(day().until(at(86_395), 30), [86_370, 86_380, 86_390, 86_395].map(at));
        assert_eq!(day().until(at(86_395), 0), [at(86_395)]);
    }

    #[test]
    fn a_long_window_is_thinned_to_the_same_samples_in_each_request() {
        let [first, second] = [86_391, 86_399].map(|now| day().until(at(now), WINDOW_S_MAX));
        assert_eq!(first.len(), 121);
        assert_eq!(first[1..120], second[1..120]);
    }
}
