//! Calls to other nodes, and their timeouts.

use super::{Hit, Rule, require};
use crate::facts::{Expr, Kind, mentions};

pub(super) const RULES: &[Rule] = &[
    ("CODE-001", Kind::Call, without_timeout),
    ("CODE-001", Kind::Call, client_without_timeout),
    ("CODE-001", Kind::Call, channel_without_timeout),
    ("CODE-002", Kind::Receive, receive_without_timeout),
    ("CODE-003", Kind::Call, misplaced_arguments),
];

/// Each function, the numbers of arguments with which it waits for ever, and those whose last is a timeout.
const TIMEOUTS: &[(&str, &[usize], &[usize])] = &[
    ("rpc.call", &[4], &[5]),
    ("rpc.block_call", &[4], &[5]),
    ("rpc.multicall", &[3, 4], &[5]),
    ("erpc.call", &[2, 4], &[3, 5]),
    ("erpc.multicall", &[2, 4], &[3, 5]),
    ("gen_server.multi_call", &[2, 3], &[4]),
    ("GenServer.multi_call", &[2, 3], &[4]),
    ("gen_server.call", &[], &[3]),
    ("GenServer.call", &[], &[3]),
    ("gen_statem.call", &[2], &[3]),
];
const SERVER_CALLS: &[&str] = &["gen_server.call", "GenServer.call", "gen_statem.call"];
const SENDS: &[&str] = &["erlang.send", "Process.send", "gen_server.cast", "GenServer.cast"];
/// The starts of the names of calls that leave the node.
const REMOTE: &[&str] = &[
    "rpc.",
    "erpc.",
    "ra.",
    "Req.",
    "HTTPoison.",
    "Finch.request",
    "Tesla.",
    "httpc.request",
    "hackney.",
    "Redix.",
    "gen_tcp.connect",
    "Node.connect",
    "Node.ping",
    "net_adm.ping",
    "net_kernel.connect_node",
    "reqwest.",
    "tokio.net.TcpStream.connect",
    "std.net.TcpStream.connect",
];
/// These return a process that may be on another node.
pub(super) const CLUSTER_LOOKUPS: &[&str] = &[
    "global.whereis_name",
    "Horde.Registry.lookup",
    "Horde.Registry.whereis",
    "syn.lookup",
    "Swarm.whereis_name",
    "pg.get_members",
    "pg2.get_members",
    "syn.members",
    "Node.spawn",
    "Node.spawn_link",
];

pub(super) fn is_remote(call: Expr<'_>) -> bool {
    let chain = |names| call.child(0).is_some_and(|it| it.has_call(names));
    call.is_call_in(REMOTE)
        || (call.is_call(SERVER_CALLS) && call.child(0).is_some_and(is_remote_process))
        || (call.is_call(&[".send"])
            && chain(&[".get", ".post", ".put", ".patch", ".delete"])
            && call.child(1).is_none())
        || (call.is_call(&[".call"]) && chain(&[".rpc"]))
}

/// Whether `target` names a process that may be on another node.
pub(super) fn is_remote_process(target: Expr<'_>) -> bool {
    let target = target.value();
    match target.of(Kind::Tuple).map(|it| it.children().collect::<Vec<_>>()).as_deref() {
        Some([first, _]) if first.is(Kind::Atom, &["local"]) => false,
        Some([first, second]) => first.is(Kind::Atom, &["global"]) || !is_this_node(*second),
        Some([_, registry, _]) => {
            registry.is(Kind::Atom, &["Horde.Registry", "global", "syn", "swarm"])
        }
        _ => target.is_call(CLUSTER_LOOKUPS),
    }
}

fn is_this_node(node: Expr<'_>) -> bool {
    node.value().is_call(&["erlang.node", "Node.self"]) && node.value().child(0).is_none()
}

fn is_infinite(timeout: Expr<'_>) -> bool {
    timeout.value().is(Kind::Atom, &["infinity"])
}

fn without_timeout(call: Expr<'_>) -> Option<Hit<'_>> {
    let (_, endless, timed) = TIMEOUTS.iter().find(|(name, ..)| *name == call.name())?;
    let (count, first, last) = (call.children().count(), call.child(0)?, call.last()?);
    require(!is_this_node(first) && (!call.is_call(SERVER_CALLS) || is_remote_process(first)))?;
    require(misplaced_arguments(call).is_none())?;
    // With four arguments, the first of `multicall` is either the nodes or the module.
    let is_timed = timed.contains(&count)
        || (call.name() == "rpc.multicall" && count == 4 && first.value().kind() == Kind::Atom)
        || (call.name() == "rpc.multicall"
            && count == 4
            && last.mentions(&["timeout"])
            && last.kind() != Kind::List);
    match is_timed {
        true if is_infinite(last) => {
            call.certain(format!("{} has the timeout infinity", call.callee()))
        }
        false if endless.contains(&count) => {
            call.certain(format!("{} has no timeout", call.callee()))
        }
        _ => None,
    }
}

fn client_without_timeout(call: Expr<'_>) -> Option<Hit<'_>> {
    require(call.is_call(&[
        "reqwest.get",
        "reqwest.Client.new",
        "reqwest.Client.builder",
        "reqwest.ClientBuilder.new",
    ]))?;
    let file = call.facts.root();
    // A client that this file only passes on may get its timeouts with each request.
    require(
        call.name() == "reqwest.get"
            || file.all().any(|it| it.is_call(&[".send"]) && it.child(1).is_none()),
    )?;
    require(!file.mentions(&["timeout", "deadline"]))?;
    call.likely(format!("{} has no timeout by default, and this file sets none", call.callee()))
}

fn channel_without_timeout(call: Expr<'_>) -> Option<Hit<'_>> {
    require(call.is_call(&[".connect", ".connect_lazy"]))?;
    let endpoint = ["tonic.transport.Endpoint.", "tonic.transport.Channel."];
    require(call.child(0)?.value().all().any(|it| it.is_call_in(&endpoint)))?;
    require(!call.facts.root().mentions(&["timeout", "deadline"]))?;
    call.likely("a tonic channel has no timeout by default, and this file sets none")
}

fn receive_without_timeout(receive: Expr<'_>) -> Option<Hit<'_>> {
    let timeout = receive.children().find(|it| it.kind() == Kind::After).and_then(|it| it.child(0));
    require(
        timeout.is_none_or(|it| {
            is_infinite(it.of(Kind::Parameters).and_then(Expr::last).unwrap_or(it))
        }),
    )?;
    require(!receive.has_atom(&["DOWN", "EXIT", "nodedown"]))?;
    let scope = receive.enclosing(Kind::Function)?;
    require(!scope.mentions(&["link", "monitor"]))?;
    let is_self = |it: Expr<'_>| it.value().is_call(&["erlang.self"]);
    let is_request = |it: &Expr<'_>| {
        let spawns = ["Node.spawn", "global.send", "rpc.cast", "erpc.cast"];
        (it.is_call(&spawns) || it.is_call(SENDS))
            && it.children().skip(1).flat_map(Expr::all).any(is_self)
            && !it.child(0).is_some_and(|to| is_self(to) || to.mentions(&["port"]))
    };
    let request = receive
        .enclosing(Kind::Block)?
        .all()
        .take_while(|it| it.at < receive.at)
        .find(is_request)?;
    // A loop that receives any message does not wait for one reply.
    require(!receive.all().any(|it| it.callees().any(|callee| callee == scope)))?;
    match !request.is_call(SENDS) || is_remote_process(request.child(0)?) {
        true => receive
            .certain("this receive waits for another node's reply without a timeout or a monitor"),
        false => {
            // Almost every server has a `start_link`, so that counts only if it started the receiver.
            let file = receive.facts.source.replace("start_link", "");
            require(!mentions(&file, &["link", "monitor"]))?;
            require(!request.child(0)?.sources().iter().any(|it| it.short_name() == "start_link"))?;
            // A reply carries a value, unlike a signal such as `stop`.
            require(receive.child(0)?.child(0)?.all().any(|it| it.kind() == Kind::Name))?;
            receive.likely("this receive waits for a reply without a timeout or a monitor")
        }
    }
}

fn misplaced_arguments(call: Expr<'_>) -> Option<Hit<'_>> {
    require(
        call.is_call(&["rpc.call", "rpc.block_call", "erpc.call"]) && call.children().count() == 4,
    )?;
    require(
        call.child(2)?.value().kind() == Kind::List || call.last()?.value().kind() == Kind::Number,
    )?;
    call.certain(format!(
        "with four arguments, {} takes a node, a module, a function and a list",
        call.callee()
    ))
}
