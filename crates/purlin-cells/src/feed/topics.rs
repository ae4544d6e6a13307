//! Carries the messages of a topic pattern, at most once and in each publisher's order.
//!
//! An imported message has the header [`ORIGIN`], and is never exported again. That prevents loops.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use futures_util::future::OptionFuture;
use minicbor::{
    Decode, Encode,
    bytes::{ByteArray, ByteVec},
};
use parking_lot::Mutex;
use purlin_cluster::Cluster;
use purlin_core::{Fnv1a, watch};
use purlin_pubsub::{
    Delivery, Overflow, Pattern, PubSub, PubSubCapability, Publication, SubscribeOptions,
    Subscription,
};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout},
};

use super::{Limits, Link, notices::Notices, service};
use crate::{CellError, gateway::Gateway, wire};

/// The header that names the cell in which a message was published.
pub(super) const ORIGIN: &str = "purlin-cell";
/// The header of the first message after missed ones: their number, or `unknown`.
const GAP: &str = "purlin-gap";
/// The metadata of an outbox's subscription.
pub(super) const EXPORTER: &str = "export to other cells";
/// A cell that is away for longer than this many bytes misses the oldest messages.
const BUFFER_BYTES_MAX: usize = 16 << 20;
const MESSAGE_OVERHEAD: usize = 128;
/// A former active gateway may still publish a few imported messages.
const REPEATS_TOLERATED: i64 = 8;
const LOOP_REPORTED_FOR: Duration = Duration::from_secs(60);
const PUBLISH_WITHIN: Duration = Duration::from_secs(1);
/// How long a receiver publishes before it confirms its role again. It may have been paused.
const CONFIRMED_FOR: Duration = Duration::from_millis(100);
/// The most publishers whose last message a receiver remembers.
const PUBLISHERS_MAX: usize = 4_096;
/// Publishers report what a subscription has missed only if it is older than 1 s. This is later.
const SUBSCRIPTION_OLD_AFTER: Duration = Duration::from_secs(2);
const BATCH_MAX: usize = 256;

#[derive(Debug, Encode, Decode)]
struct Carried {
    #[n(0)]
    topic: String,
    #[n(1)]
    headers: Vec<(String, String)>,
    #[n(2)]
    payload: ByteVec,
    /// The messages that were dropped just before this one.
    #[n(3)]
    missed: u64,
    /// A hash of the publishing node, and the time of its clock. Releases before 0.1.3 omit it.
    #[n(4)]
    published: Option<(u64, ByteArray<16>)>,
}

impl Carried {
    /// Stands for `missed` messages that no other follows. Each release counts a message with an invalid topic as missed.
    fn gap(missed: u64) -> Self {
        let (headers, payload) = (Vec::new(), Vec::new().into());
        Self { topic: String::new(), headers, payload, missed: missed - 1, published: None }
    }
}

/// The id of an outbox, and the number of its next message.
type Cursor = (u64, u64);

/// The recent messages of one pattern, which all cells read from.
#[derive(Debug)]
pub(super) struct Outbox {
    id: u64,
    /// The Raft term in which the gateway became active.
    term: u64,
    pattern: Pattern,
    pubsub: PubSub,
    buffer: Arc<watch::Sender<Buffer>>,
    /// The next number for each cell. A new gateway of that cell continues there.
    sent: Mutex<BTreeMap<String, u64>>,
    notices: Arc<Notices>,
    _tasks: JoinSet<()>,
}

#[derive(Debug, Default)]
struct Buffer {
    messages: VecDeque<(u64, Delivery)>,
    next: u64,
    bytes: usize,
    /// The imported messages that this gateway has received, less those that it has published.
    repeats: i64,
    looped_at: Option<Instant>,
}

impl Buffer {
    fn push(&mut self, delivery: Delivery) {
        // A dropped message takes a number, so readers see it as a gap.
        self.next += delivery.missed();
        if delivery.headers().get(ORIGIN).is_some() {
            self.repeats += 1;
            if self.repeats > REPEATS_TOLERATED {
                (self.repeats, self.looped_at) = (0, Some(Instant::now()));
            }
            return;
        }
        self.bytes += delivery.bytes() + MESSAGE_OVERHEAD;
        self.messages.push_back((self.next, delivery));
        self.next += 1;
        while self.bytes > BUFFER_BYTES_MAX
            && let Some((_, oldest)) = self.messages.pop_front()
        {
            self.bytes -= oldest.bytes() + MESSAGE_OVERHEAD;
        }
    }

    fn from(&self, number: u64) -> impl ExactSizeIterator<Item = &(u64, Delivery)> {
        self.messages.range(self.messages.partition_point(|(it, _)| *it < number)..)
    }
}

impl Outbox {
    pub(super) fn start(
        gateway: &Gateway,
        term: u64,
        pattern: &str,
    ) -> Result<Arc<Self>, CellError> {
        let pubsub = service::<PubSubCapability, _>(gateway, PubSub::clone)?;
        let options = SubscribeOptions::new(Overflow::DropOldest)
            .messages_max(1 << 16)
            .bytes_max(BUFFER_BYTES_MAX);
        let subscription = pubsub.subscribe_with(pattern, options.metadata(EXPORTER));
        let subscription = subscription.map_err(CellError::unavailable)?;
        let (pattern, buffer) =
            (subscription.pattern().clone(), Arc::new(watch::Sender::new(Buffer::default())));
        let notices = Notices::new(gateway.local.clone(), pubsub.clone(), pattern.clone());
        let (notices, mut tasks) = (Arc::new(notices), JoinSet::new());
        let repeated = Arc::clone(&notices);
        tasks.spawn(async move { repeated.repeat_gaps().await });
        tasks.spawn(fill(Arc::clone(&buffer), subscription));
        tasks.spawn(count_late_members(Arc::clone(&buffer), gateway.local.cluster().clone()));
        let id = gateway.rng.lock().next_u64();
        Ok(Arc::new(Self {
            id,
            term,
            pattern,
            pubsub,
            buffer,
            sent: Mutex::default(),
            notices,
            _tasks: tasks,
        }))
    }

    pub(super) fn has_loop(&self) -> bool {
        self.buffer.borrow().looped_at.is_some_and(|at| at.elapsed() < LOOP_REPORTED_FOR)
    }

    pub(super) async fn answer(
        &self,
        cell: &str,
        ask: &[u8],
        limits: Limits,
    ) -> Result<(ByteVec, u64), CellError> {
        let cursor = wire::decode::<Option<Cursor>>(ask)?.filter(|(id, _)| *id == self.id);
        let mut next =
            cursor.map_or_else(|| self.sent.lock().get(cell).copied().unwrap_or(0), |(_, it)| it);
        let mut changes = self.buffer.subscribe();
        timeout(limits.wait, changes.wait_for(|buffer| buffer.next > next)).await.map(drop).ok();
        let (buffer, mut page, mut bytes) = (self.buffer.borrow(), Vec::new(), 0);
        for (number, message) in buffer.from(next) {
            if bytes >= limits.bytes_max {
                break;
            }
            let node = message.publisher();
            let publisher = Fnv1a::hash(node.name.as_str().as_bytes()) ^ node.incarnation.0;
            bytes += message.bytes() + 16;
            page.push(Carried {
                topic: message.topic().to_string(),
                headers: message
                    .headers()
                    .iter()
                    .map(|(name, value)| (name.into(), value.into()))
                    .collect(),
                payload: message.payload().to_vec().into(),
                missed: number - next,
                published: Some((publisher, message.published_at().to_bytes().into())),
            });
            next = number + 1;
        }
        if buffer.next > next && buffer.from(next).len() == 0 {
            page.push(Carried::gap(buffer.next - next));
            next = buffer.next;
        }
        // A former active gateway of that cell may ask for old messages.
        self.sent
            .lock()
            .entry(cell.to_owned())
            .and_modify(|it| *it = next.max(*it))
            .or_insert(next);
        Ok((wire::encode(&((self.id, next), page)), buffer.from(next).len() as u64))
    }
}

async fn fill(buffer: Arc<watch::Sender<Buffer>>, mut subscription: Subscription) {
    loop {
        match subscription.recv_or_gap().await {
            Ok(None) => return,
            Ok(Some(first)) => buffer.send_modify(|buffer| {
                let rest = std::iter::from_fn(|| subscription.try_recv()).take(BATCH_MAX);
                [first].into_iter().chain(rest).for_each(|it| buffer.push(it));
            }),
            Err(missed) => buffer.send_modify(|buffer| buffer.next += missed),
        }
    }
}

/// Counts a missed message if a member has connected just after the subscription began, as when a whole cell starts.
async fn count_late_members(buffer: Arc<watch::Sender<Buffer>>, cluster: Cluster) {
    let alive = || BTreeSet::from_iter(cluster.view().alive().map(|it| it.id.clone()));
    let first = alive();
    tokio::time::sleep(SUBSCRIPTION_OLD_AFTER).await;
    if !alive().is_subset(&first) {
        buffer.send_modify(|buffer| buffer.next += 1);
    }
}

#[derive(Debug, Default)]
pub(super) struct Sink {
    cursor: Option<Cursor>,
    missed: u64,
    /// Whether the active gateway of either cell was replaced, with the messages that it still had.
    has_unknown_gap: bool,
    /// The time of each publisher's latest message.
    latest: BTreeMap<u64, [u8; 16]>,
    /// `latest` when the sender was last replaced. A message in transit can reach both outboxes.
    before_replacement: BTreeMap<u64, [u8; 16]>,
}

impl Sink {
    pub(super) fn new(has_unknown_gap: bool) -> Self {
        Self { has_unknown_gap, ..Self::default() }
    }

    pub(super) fn ask(&self) -> ByteVec {
        wire::encode(&self.cursor)
    }

    /// Records `message`, and returns whether it is later than those from earlier outboxes.
    fn is_new(&mut self, message: &Carried) -> bool {
        let Some((publisher, at)) = message.published else { return true };
        if self.latest.len() >= PUBLISHERS_MAX {
            self.latest.clear();
        }
        let latest = self.latest.entry(publisher).or_default();
        *latest = (*latest).max(*at);
        self.before_replacement.get(&publisher).is_none_or(|before| *before < *at)
    }

    pub(super) async fn apply(
        &mut self,
        gateway: &Gateway,
        outbox: &Outbox,
        (export, cell): &Link,
        body: &[u8],
    ) -> Result<(), CellError> {
        let (cursor, mut page): (Cursor, Vec<Carried>) = wire::decode(body)?;
        let mut confirmed_at = Some(Instant::now());
        let is_takeover = self.cursor.is_none() && self.has_unknown_gap;
        if is_takeover {
            // The former active gateway publishes until its confirmation has expired.
            tokio::time::sleep(2 * CONFIRMED_FOR).await;
        }
        let is_replaced =
            self.cursor.replace(cursor).map_or(self.has_unknown_gap, |(id, _)| id != cursor.0);
        self.has_unknown_gap |= is_replaced;
        if is_replaced {
            self.before_replacement.clone_from(&self.latest);
        }
        // The header reaches only the subscribers of one topic, and only with a later message.
        let missed =
            page.iter().map(|it| it.missed).fold(u64::from(is_replaced), u64::saturating_add);
        let takeover = OptionFuture::from(is_takeover.then(|| outbox.notices.report_takeover()));
        tokio::join!(takeover, outbox.notices.report_gap(missed));
        let mut refused = 0;
        let count = |missed| {
            let labels = [("export", export.clone()), ("cell", cell.clone())];
            metrics::counter!("purlin_cells_missed_messages_total", &labels).increment(missed);
            missed
        };
        page.retain(|message| self.is_new(message));
        for Carried { topic, headers, payload, missed, .. } in page {
            if confirmed_at.is_some_and(|at| at.elapsed() > CONFIRMED_FOR) {
                confirmed_at = gateway.still_leads(outbox.term).await.then(Instant::now);
            }
            self.missed += if missed > 0 { count(missed) } else { 0 };
            let message = Publication::new(Vec::from(payload));
            let message =
                headers.iter().fold(message, |message, (name, value)| message.header(name, value));
            let message = match (self.has_unknown_gap, self.missed) {
                (true, _) => message.header(GAP, "unknown"),
                (false, 0) => message,
                (false, missed) => message.header(GAP, &missed.to_string()),
            };
            outbox.buffer.send_modify(|buffer| buffer.repeats -= 1);
            let publish =
                outbox.pubsub.publish_within(&topic, message.header(ORIGIN, cell), PUBLISH_WITHIN);
            if confirmed_at.is_some() && outbox.pattern.matches(&topic) && publish.await.is_ok() {
                (self.missed, self.has_unknown_gap) = (0, false);
            } else {
                outbox.buffer.send_modify(|buffer| buffer.repeats += 1);
                self.missed += count(1);
                refused += 1;
            }
        }
        outbox.notices.report_gap(refused).await;
        Ok(())
    }
}
