//! Messages that can be lost, and queues that can grow.

use super::{Hit, Rule, calls::is_remote_process, require};
use crate::facts::{Expr, Kind, has_word, mentions};

pub(super) const RULES: &[Rule] = &[
    ("CODE-019", Kind::Call, early_acknowledgement),
    ("CODE-020", Kind::Call, unconfirmed_message),
    ("CODE-020", Kind::Call, replication_by_broadcast),
    ("CODE-025", Kind::Call, unbounded_channel),
];

const ACKNOWLEDGEMENTS: &[&str] = &[
    "AMQP.Basic.ack",
    "brod_group_subscriber.ack",
    "brod_group_subscriber_v2.commit",
    "Gnat.Jetstream.ack",
    "KafkaEx.offset_commit",
    ".ack",
    ".basic_ack",
    ".double_ack",
    ".commit_message",
    ".store_offset_from_message",
];
const BROKERS: &[&str] = &["amqp", "brod", "kafka", "jetstream", "lapin", "nats", "pulsar"];
const WORK: &[&str] = &[
    "process", "handle", "insert", "save", "store", "persist", "perform", "execute", "apply",
    "consume", "write",
];
const BROADCASTS: &[&str] =
    &["Phoenix.PubSub.broadcast", "rpc.abcast", "gen_server.abcast", "GenServer.abcast"];
const MUST_ARRIVE: &[&str] =
    &["charge", "debit", "refund", "withdraw", "deposit", "replicate", "persist"];
const CONNECTIONS: &[&str] = &[
    "TcpStream",
    "TcpListener",
    "UdpSocket",
    "UnixStream",
    "UnixListener",
    "OwnedReadHalf",
    "TlsStream",
    "WebSocket",
    "WebSocketStream",
    "StreamConsumer",
];
const UNBOUNDED: &[&str] = &[
    "tokio.sync.mpsc.unbounded_channel",
    "futures.channel.mpsc.unbounded",
    "futures_channel.mpsc.unbounded",
    "flume.unbounded",
    "crossbeam_channel.unbounded",
    "crossbeam.channel.unbounded",
    "async_channel.unbounded",
    "std.sync.mpsc.channel",
];

fn early_acknowledgement(call: Expr<'_>) -> Option<Hit<'_>> {
    require(
        call.is_call(ACKNOWLEDGEMENTS)
            || (call.is_call(&["amqp_channel.cast", "amqp_channel.call"])
                && call.has_atom(&["basic.ack"])),
    )?;
    require(call.facts.root().mentions(BROKERS))?;
    let is_message = |it: Expr<'_>| {
        it.kind() == Kind::Name
            && (has_word(
                it.name(),
                &["payload", "message", "msg", "body", "delivery", "content", "event"],
            ) || call
                .child(0)
                .is_some_and(|first| first.is(Kind::Name, &[it.name()]) && call.is_rust()))
    };
    let is_work = |it: &Expr<'_>| {
        it.kind() == Kind::Call
            && has_word(it.short_name(), WORK)
            && it.sources().into_iter().any(is_message)
    };
    let earlier = call.enclosing(Kind::Block)?.all().take_while(|it| it.at < call.at).find(is_work);
    let work =
        call.later_statements().flat_map(Expr::all).find(is_work).filter(|_| earlier.is_none())?;
    call.likely(format!("the message is acknowledged before {} has run", work.callee()))
}

fn unconfirmed_message(call: Expr<'_>) -> Option<Hit<'_>> {
    let is_cast = call.is_call(&["GenServer.cast", "gen_server.cast"])
        && call.child(0).is_some_and(is_remote_process);
    let tag = match call.is_call(&["rpc.cast", "erpc.cast", "erpc.multicast"]) {
        true => call.child(2)?,
        false => {
            require(is_cast || call.is_call_in(BROADCASTS)).and_then(|()| tag(call.last()?))?
        }
    };
    // The first word is the command. `:charge_succeeded` is only news.
    let verb = tag.of(Kind::Atom)?.name().split('_').next()?;
    require(MUST_ARRIVE.contains(&verb) && !tag.name().ends_with("ed"))?;
    call.likely(format!("{} is sent with {}, which reports no loss", tag.name(), call.callee()))
}

fn tag(message: Expr<'_>) -> Option<Expr<'_>> {
    message.value().of(Kind::Tuple)?.child(0)?.of(Kind::Atom)
}

/// A module that broadcasts a write, and applies the same message to its own state.
fn replication_by_broadcast(call: Expr<'_>) -> Option<Hit<'_>> {
    require(call.is_call_in(BROADCASTS))?;
    let (name, module) = (tag(call.last()?)?.name(), call.module());
    require(["put", "set", "insert", "write", "store"].contains(&name))?;
    let applies = |it: Expr<'_>| {
        it.is(Kind::Function, &["handle_info", "handle_cast"])
            && it != call.scope()
            && it.child(0).and_then(|it| tag(it.child(0)?)).is_some_and(|it| it.name() == name)
            && it.has_call(&["Map.put", "ets.insert", "maps.put"])
    };
    require(module.all().any(applies) && !module.mentions(&["sync", "ttl", "expir", "nodeup"]))?;
    call.likely(
        "the copies on other nodes are kept only by this broadcast, and nothing repairs a lost one",
    )
}

pub(super) fn is_unbounded(call: Expr<'_>) -> bool {
    call.is_call(UNBOUNDED)
}

/// Whether `value` has the type of a connection, or is made from one.
fn is_connection(value: Expr<'_>) -> bool {
    let is_named = |path: &str| path.split('.').any(|part| CONNECTIONS.contains(&part));
    value
        .sources()
        .into_iter()
        .any(|it| it.type_paths().any(is_named) || (it.kind() == Kind::Call && is_named(it.name())))
}

/// A loop reads from the network and sends to the channel. The text is searched, because `select!` has no facts.
fn unbounded_channel(call: Expr<'_>) -> Option<Hit<'_>> {
    require(is_unbounded(call))?;
    let sender = call.parent()?.of(Kind::Bind)?.child(0)?.of(Kind::Tuple)?.child(0)?.name();
    let sends = [format!("{sender}.send("), format!("{sender}.unbounded_send(")];
    let network =
        ["socket", "tcp", "udp", "listener", "websocket", "framed", "consumer", "subscriber"];
    let reads =
        [".read", ".recv_from(", ".accept(", ".next()", ".next_line(", ".recv(", ".message()"];
    let is_read = |line: &str| mentions(line, &network) && mentions(line, &reads);
    let reads_connection = |it: Expr<'_>| {
        let rest = it.facts.source.get(it.bytes().end..).unwrap_or_default().trim_start();
        matches!(it.kind(), Kind::Name | Kind::Field)
            && reads.iter().any(|read| rest.starts_with(read))
            && is_connection(it)
    };
    let feeds = |it: &Expr<'_>| {
        it.kind() == Kind::Loop
            && sends.iter().any(|send| it.text().contains(send))
            && (it.text().lines().any(is_read) || it.all().any(reads_connection))
    };
    call.scope().all().find(feeds)?;
    call.likely(format!(
        "a loop reads from the network and sends to {sender}, which never makes it wait"
    ))
}
