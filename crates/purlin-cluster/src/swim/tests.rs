//! Scenario tests of single transitions: one core, constructed packets, one file per entry point.

mod connected;
mod forget;
mod leave;
mod meta;
mod overlay;
mod packet;
mod refused;
mod timer;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use purlin_core::{Incarnation, Instant, NodeId, NodeName, Rng};

use super::{
    Config, Event, Input, Meta, Output, Path, Swim,
    member::{DownReason, Refutation, State, Status},
    wire::{self, CONTROL_BYTES_MAX, Header, Message, Packet, Update, WIRE_VERSION, Writer},
};

fn name(text: &str) -> NodeName {
    NodeName::parse(text).unwrap()
}

fn id(text: &str) -> NodeId {
    NodeId::new(name(text), Incarnation(5))
}

fn addr(of: &str) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], of.bytes().map(u16::from).sum()))
}

fn meta(of: &str) -> Meta {
    Meta::new(addr(of))
}

fn status(state: State, refutation: u32) -> Status {
    Status { incarnation: Incarnation(5), refutation: Refutation(refutation), state }
}

/// Builds an update that reports `of` as `state`, with the accusers `by`.
fn update(of: &str, state: State, refutation: u32, by: &[&str]) -> Update {
    Update::Status {
        name: name(of),
        status: status(state, refutation),
        why: (state == State::Down).then_some(DownReason::Silent),
        by: by.iter().map(|by| name(by)).collect(),
    }
}

fn full(of: &str, incarnation: u64, meta_version: u32, meta: Meta) -> Update {
    let status = Status { incarnation: Incarnation(incarnation), ..status(State::Alive, 0) };
    Update::Full { name: name(of), status, why: None, meta_version, meta: Arc::new(meta) }
}

/// A fixture with the core of the node `me` and its recorded outputs.
struct Fixture {
    swim: Swim,
    now: Instant,
    out: Vec<Output>,
}

impl Fixture {
    /// Creates a node `me` for which all of `others` are alive and connected.
    fn with_members(others: &[&str]) -> Self {
        let now = Instant::from_start(Duration::from_secs(100));
        let config = Config::lan().build().unwrap();
        let swim = Swim::new(config, id("me"), meta("me"), now, Rng::from_seed(1)).unwrap();
        let mut fixture = Self { swim, now, out: Vec::new() };
        for other in others {
            let hello = [full(other, 5, 1, meta(other))];
            fixture.receive_from(id(other), Path::Control, Message::Gossip, &hello);
            fixture.step(Input::Met { node: id(other) });
        }
        // Run until the initial joins have been gossiped and their packets are no longer recent.
        fixture.run_answered(Duration::from_secs(5), others);
        fixture.out.clear();
        fixture
    }

    fn step(&mut self, input: Input<'_>) -> Vec<Output> {
        let mut out = Vec::new();
        self.swim.step(self.now, input, &mut out);
        self.swim.wake_at();
        self.out.extend(out.iter().cloned());
        out
    }

    fn receive_from(
        &mut self,
        from: NodeId,
        path: Path,
        message: Message,
        updates: &[Update],
    ) -> Vec<Output> {
        let header = Header { version: WIRE_VERSION, refutation: Refutation(0), meta_version: 1 };
        let mut writer = Writer::new(CONTROL_BYTES_MAX, header, &message);
        for update in updates {
            assert!(writer.push(update));
        }
        let bytes = writer.finish();
        let addr = (path == Path::Datagram).then(|| addr(from.name.as_str()));
        self.step(Input::Packet { from, addr, path, bytes: &bytes })
    }

    fn receive(&mut self, from: &str, message: Message, updates: &[Update]) -> Vec<Output> {
        self.receive_from(id(from), Path::Datagram, message, updates)
    }

    /// Advances time. The members in `answering` acknowledge every ping immediately.
    fn run_answered(&mut self, time: Duration, answering: &[&str]) {
        let end = self.now + time;
        loop {
            let wake = self.swim.wake_at();
            if wake > end {
                break;
            }
            self.now = self.now.max(wake);
            let mut outputs = self.step(Input::Woke);
            while let Some(output) = outputs.pop() {
                if let Some((to, Message::Ping { seq })) =
                    sent(&output).map(|(to, p)| (to, p.message))
                    && answering.contains(&to.as_str())
                {
                    outputs.extend(self.receive(to.as_str(), Message::Ack { seq }, &[]));
                }
            }
        }
        self.now = end;
    }

    fn state(&self, of: &str) -> Option<State> {
        self.swim.state_of(&name(of)).map(|(_, state)| state)
    }

    /// The events emitted since the last call, in order.
    fn events(&mut self) -> Vec<Event> {
        let out = std::mem::take(&mut self.out);
        out.into_iter()
            .filter_map(|output| match output {
                Output::Event(event) => Some(event),
                _ => None,
            })
            .collect()
    }
}

/// The recipient and the packet, if `output` is a send.
fn sent(output: &Output) -> Option<(NodeName, Packet)> {
    match output {
        Output::Send { to, bytes, .. } => Some((to.name.clone(), wire::read(bytes).unwrap())),
        _ => None,
    }
}

fn all_sent(out: &[Output]) -> Vec<(NodeName, Packet)> {
    out.iter().filter_map(sent).collect()
}

/// The only packet to `to` in `out`.
fn packet_to(out: &[Output], to: &str) -> Packet {
    let mut packets: Vec<_> =
        all_sent(out).into_iter().filter(|(node, _)| *node == name(to)).collect();
    assert_eq!(packets.len(), 1, "to {to}: {packets:?}");
    packets.remove(0).1
}

/// The status that `packet` reports for `of`, if any.
fn reported_status(packet: &Packet, of: &str) -> Option<Status> {
    packet.updates.iter().find_map(|update| match update {
        Update::Status { name: about, status, .. } | Update::Full { name: about, status, .. } => {
            (*about == name(of)).then_some(*status)
        }
    })
}
