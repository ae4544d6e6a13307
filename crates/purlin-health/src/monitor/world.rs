//! Monitors in a simulated network, with a membership that probes as SWIM does and never changes
//! its view. The unit tests and the benchmark use it.

use std::{sync::Arc, time::Duration};

use purlin_cluster::{
    Member, Meta, State, View,
    piggyback::{Attachment, join, space_beside},
    swim::SMALL_CLUSTER,
};
use purlin_core::{Epoch, Instant, NodeId, Rng, WallTime};
use purlin_fixtures::simulation::{EventLoop, Timeline};

use super::{DetectorConfig, Monitor, TICK};

/// The IP, UDP and encryption overhead of a datagram.
const DATAGRAM_OVERHEAD_BYTES: usize = 88;
const OFFER_BYTES: usize = 5;

enum Event {
    Tick,
    Probe { turn: usize },
    Datagram { from: usize, attachment: Attachment, is_ping: bool },
}

pub(crate) struct World {
    pub(crate) monitors: Vec<Monitor>,
    pub(crate) view: View,
    /// The delay in milliseconds from one node to another, or `None` if datagrams are lost.
    pub(crate) delay_ms: fn(usize, usize) -> Option<u64>,
    pub(crate) clock_ahead_ms: fn(usize) -> i64,
    pub(crate) loss: f64,
    /// A node that handles no event until the given time.
    pub(crate) paused: (usize, Instant),
    pub(crate) now: Instant,
    /// The traffic that the monitors added to the membership's.
    pub(crate) extra_bytes: usize,
    pub(crate) extra_datagrams: usize,
    events: Timeline<(usize, Event)>,
    rng: Rng,
}

impl World {
    pub(crate) fn new(nodes: usize) -> Self {
        let member = |n| Member {
            id: format!("n{n:03}@1").parse().expect("a valid id"),
            state: State::Alive,
            why: None,
            meta: Arc::new(Meta::new(([127, 0, 0, 1], 1).into())),
            rtt: None,
            suspected_by: Vec::new(),
        };
        let members: Vec<_> = (0..nodes).map(member).collect();
        let monitor = |member: &Member| Monitor::new(member.id.clone(), DetectorConfig::default());
        let mut world = Self {
            monitors: members.iter().map(monitor).collect(),
            view: View { epoch: Epoch(0), me: members[0].id.clone(), members },
            delay_ms: |_, _| Some(1),
            clock_ahead_ms: |_| 0,
            loss: 0.0,
            paused: (0, Instant::ZERO),
            // Timestamps wrap 15 s later.
            now: Instant::from_start(Duration::from_secs(4_280)),
            extra_bytes: 0,
            extra_datagrams: 0,
            events: Timeline::default(),
            rng: Rng::from_seed(1),
        };
        for node in 0..nodes {
            for event in [Event::Tick, Event::Probe { turn: 0 }] {
                let after = world.rng.jitter(TICK);
                world.schedule(after, node, event);
            }
        }
        world
    }

    /// Lets `duration` pass. Events at its very end wait for the next call.
    pub(crate) fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        self.advance_to(self.now + duration.saturating_sub(Duration::from_nanos(1)));
        self.now = end;
    }

    fn apply(&mut self, node: usize, event: Event) {
        let (wall, nodes) = (self.wall(node), self.monitors.len());
        match event {
            Event::Tick => {
                for (to, bytes) in self.monitors[node].tick(self.now, wall, &self.view) {
                    self.send_extra(node, self.index(&to), Attachment::Bytes(bytes));
                }
                self.schedule(TICK, node, Event::Tick);
            }
            Event::Probe { turn } => {
                let (interval_ms, distance) = match nodes <= SMALL_CLUSTER {
                    true => (250, turn % (nodes - 1)),
                    false => (500, turn % 2 * self.rng.below(nodes - 1)),
                };
                self.send_packet(node, (node + 1 + distance) % nodes, true);
                let next = Event::Probe { turn: turn + 1 };
                self.schedule(Duration::from_millis(interval_ms), node, next);
            }
            Event::Datagram { from, attachment, is_ping } => {
                let sender = &self.view.members[from].id;
                if let Some(reply) =
                    self.monitors[node].incoming(self.now, wall, sender, &attachment)
                {
                    self.send_extra(node, from, Attachment::Bytes(reply));
                }
                if is_ping {
                    self.send_packet(node, from, false);
                }
            }
        }
    }

    fn send_packet(&mut self, from: usize, to: usize, is_ping: bool) {
        let (wall, peer) = (self.wall(from), &self.view.members[to].id);
        let mut attachment =
            self.monitors[from].outgoing(self.now, wall, peer, space_beside(&[0; 8]));
        if attachment == Attachment::Offer {
            self.send_extra(from, to, std::mem::replace(&mut attachment, Attachment::None));
        }
        self.send(from, to, attachment, is_ping);
    }

    fn send_extra(&mut self, from: usize, to: usize, attachment: Attachment) {
        self.extra_datagrams += 1;
        self.extra_bytes += DATAGRAM_OVERHEAD_BYTES;
        self.send(from, to, attachment, false);
    }

    fn send(&mut self, from: usize, to: usize, attachment: Attachment, is_ping: bool) {
        self.extra_bytes += match &attachment {
            Attachment::None => 0,
            Attachment::Offer => OFFER_BYTES,
            Attachment::Bytes(bytes) => join(bytes, &[]).len(),
        };
        if let Some(delay_ms) = (self.delay_ms)(from, to).filter(|_| !self.rng.chance(self.loss)) {
            let datagram = Event::Datagram { from, attachment, is_ping };
            self.schedule(Duration::from_millis(delay_ms), to, datagram);
        }
    }

    fn schedule(&mut self, after: Duration, node: usize, event: Event) {
        self.events.schedule(self.now + after, (node, event));
    }

    fn index(&self, node: &NodeId) -> usize {
        self.view.members.partition_point(|member| member.id < *node)
    }

    pub(crate) fn wall(&self, node: usize) -> WallTime {
        let elapsed_ms = u64::try_from(self.now.since_start().as_millis()).expect("a short run");
        let true_ms = 1_800_000_000_000 + elapsed_ms;
        WallTime::from_millis(true_ms.saturating_add_signed((self.clock_ahead_ms)(node)))
    }
}

impl EventLoop for World {
    type Source = ();

    fn clock(&mut self) -> &mut Instant {
        &mut self.now
    }

    fn sources(&self) -> impl IntoIterator<Item = Option<(Instant, ())>> {
        [self.events.next_at().map(|at| (at, ()))]
    }

    fn handle(&mut self, (): ()) {
        let (node, event) = self.events.pop().expect("an event is due");
        match self.paused {
            (paused, until) if paused == node && self.now < until => {
                self.events.schedule(until, (node, event))
            }
            _ => self.apply(node, event),
        }
    }
}
