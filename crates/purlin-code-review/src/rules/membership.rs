//! Decisions that depend on the list of nodes, and settings of the cluster.

use super::{Hit, Rule, require};
use crate::facts::{Expr, Kind, has_word, mentions};

pub(super) const RULES: &[Rule] = &[
    ("CODE-004", Kind::Call, quorum),
    ("CODE-004", Kind::Operator, quorum),
    ("CODE-005", Kind::Call, hash_modulo),
    ("CODE-005", Kind::Operator, hash_modulo),
    ("CODE-021", Kind::Call, named_node),
    ("CODE-021", Kind::Pair, named_hosts),
    ("CODE-022", Kind::Call, cookie_in_call),
    ("CODE-022", Kind::Pair, cookie_in_release),
    ("CODE-023", Kind::Call, even_voters),
    ("CODE-024", Kind::Pair, incomplete_topology),
];

const VISIBLE_NODES: &[&str] = &[
    "Node.list",
    "erlang.nodes",
    ".live_nodes",
    ".alive_nodes",
    ".live_members",
    ".alive_members",
    ".connected_peers",
    ".connected_nodes",
    ".alive",
];
const COUNTS: &[&str] = &["erlang.length", "Enum.count", ".len", ".count"];
const MAXIMA: &[&str] = &["erlang.max", ".max", "std.cmp.max", "usize.max"];
const COMPARISONS: &[&str] = &[">", ">=", "<", "<="];
const TAKE_A_NODE: &[&str] = &[
    "rpc.",
    "erpc.",
    "Node.connect",
    "Node.ping",
    "Node.spawn",
    "net_adm.ping",
    "net_kernel.connect_node",
];

/// A function whose result is computed from the visible nodes.
pub(super) fn trait_of(function: Expr<'_>) -> Option<String> {
    require(function.has_call(VISIBLE_NODES))?;
    let result = function.result()?;
    require(uses_visible_nodes(result) && !has_lower_bound(result))?;
    Some(format!("visible nodes {}.{}", function.module().name(), function.name()))
}

fn uses_visible_nodes(value: Expr<'_>) -> bool {
    value.sources().iter().any(|it| it.is_call(VISIBLE_NODES))
}

/// Whether `value` is at least some fixed size, or includes some fixed nodes. A partition cannot shrink those.
fn has_lower_bound(value: Expr<'_>) -> bool {
    let only_this_node = |it: Expr<'_>| {
        let it = it.value();
        it.is(Kind::Number, &["0", "1"]) || (it.kind() == Kind::List && it.child(1).is_none())
    };
    value.sources().into_iter().any(|it| {
        let operands = match it.child(0) {
            Some(list) if it.is_call(&["Enum.max", "lists.max"]) => list.of(Kind::List),
            _ => (it.is_call(MAXIMA) || it.is(Kind::Operator, &["++"])).then_some(it),
        };
        operands.is_some_and(|all| {
            all.child(1).is_some()
                && !all.children().any(only_this_node)
                && !all.children().all(uses_visible_nodes)
        })
    })
}

/// Returns the traits of which one makes `value` a count of the visible nodes. None is needed if the file shows it.
fn counts_visible_nodes(value: Expr<'_>) -> Option<Vec<String>> {
    let sources = value.sources();
    let is_listed = |it: &&Expr<'_>| {
        it.kind() == Kind::Call && mentions(it.short_name(), &["node", "member", "peer", "size"])
    };
    let others: Vec<_> =
        sources.iter().filter(is_listed).map(|it| format!("visible nodes {}", it.name())).collect();
    match sources.iter().any(|it| it.is_call(VISIBLE_NODES)) {
        true => sources.iter().any(|it| it.is_call(COUNTS)).then(Vec::new),
        false => Some(others).filter(|it| !it.is_empty()),
    }
}

fn quorum(item: Expr<'_>) -> Option<Hit<'_>> {
    let is_two = |it: Expr<'_>| it.is(Kind::Number, &["2", "2.0"]);
    let total = if item.is_call(&["erlang.div"]) || item.is(Kind::Operator, &["/", "div"]) {
        let is_used = |it: Expr<'_>| {
            it.is(Kind::Operator, COMPARISONS)
                || (it.is(Kind::Operator, &["+"]) && it.last().is_some_and(|it| it.name() == "1"))
        };
        require(is_two(item.child(1)?))?;
        require(
            item.ancestors().take(2).any(is_used) || item.scope().mentions(&["quorum", "majority"]),
        )?;
        item.child(0)?
    } else {
        require(item.is(Kind::Operator, &["*"]) && item.children().any(is_two))?;
        item.parent()
            .filter(|it| it.is(Kind::Operator, COMPARISONS))?
            .children()
            .find(|it| *it != item)?
    };
    let needs = counts_visible_nodes(total)?;
    require(!has_lower_bound(total))?;
    Some(Hit {
        needs,
        ..item.certain("the majority is computed from the nodes that this node can reach")?
    })
}

fn hash_modulo(item: Expr<'_>) -> Option<Hit<'_>> {
    let is_hash = |it: &Expr<'_>| {
        matches!(it.kind(), Kind::Call | Kind::Name)
            && mentions(it.name(), &["hash", "crc", "murmur", "fnv", "md5"])
    };
    let is_modulo =
        item.is_call(&["erlang.rem", "Integer.mod"]) || item.is(Kind::Operator, &["%", "rem"]);
    require(
        item.is_call(&["erlang.phash2", "erlang.phash"])
            || (is_modulo && item.child(0)?.sources().iter().any(is_hash)),
    )?;
    // A hash of the time only picks a random node.
    require(!item.child(0)?.value().is_call_in(&[
        "erlang.monotonic_time",
        "erlang.make_ref",
        "erlang.now",
        "erlang.self",
        "os.",
    ]))?;
    let count = item.child(1)?.value();
    let list = count.child(0).filter(|_| count.is_call(COUNTS))?;
    require(
        !item.scope().mentions(&["graph", "tree", "bucket"])
            || counts_visible_nodes(count).is_some(),
    )?;
    let text = "a key's node is a hash modulo the number of nodes";
    match counts_visible_nodes(count) {
        Some(needs) if needs.is_empty() => item.certain(text),
        _ if has_word(list.value().name(), &["nodes", "peers"])
            || has_word(list.name(), &["nodes", "peers"]) =>
        {
            item.likely(text)
        }
        needs => Some(Hit { needs: needs?, ..item.certain(text)? }),
    }
}

/// Whether `node` is the literal name of a node on another machine.
fn is_named_node(node: Expr<'_>) -> bool {
    let host =
        node.of(Kind::Atom).and_then(|it| it.name().split_once('@')).map_or("", |(_, host)| host);
    // Of a name with interpolation, only a literal domain counts.
    let literal = host.rsplit('}').next().unwrap_or_default();
    !literal.is_empty() && !["localhost", "127.0.0.1", "nohost", "0.0.0.0"].contains(&literal)
}

fn named_node(call: Expr<'_>) -> Option<Hit<'_>> {
    require(call.is_call_in(TAKE_A_NODE))?;
    let target = call.child(0)?.value();
    let target = target.collection().map_or(target, Expr::value);
    require(is_named_node(target) || target.of(Kind::List)?.children().any(is_named_node))?;
    call.certain(format!("{} has the name of a node in the source", call.callee()))
}

fn named_hosts(pair: Expr<'_>) -> Option<Hit<'_>> {
    require(
        pair.name() == "hosts"
            && pair.child(0)?.value().of(Kind::List)?.children().any(is_named_node),
    )?;
    pair.certain("the hosts of the cluster are named in the source")
}

/// Whether `value` is a literal, or has one as its default.
fn is_literal(value: Expr<'_>) -> bool {
    let value = value.value();
    let has_default =
        value.is(Kind::Operator, &["||"]) || value.is_call(&["System.get_env", "os.getenv"]);
    let value = value.child(1).filter(|_| has_default).map_or(value, Expr::value);
    matches!(value.kind(), Kind::Atom | Kind::Text)
        && value.child(0).is_none()
        && !["", "nil", "nocookie"].contains(&value.name())
}

fn cookie_in_call(call: Expr<'_>) -> Option<Hit<'_>> {
    require(call.is_call(&["Node.set_cookie", "erlang.set_cookie"]))?;
    // In Elixir, the name without a module is some imported function.
    require(
        call.facts.language == crate::languages::Language::Erlang
            || !call.text().starts_with("set_cookie"),
    )?;
    let cookie = call.last()?.value();
    let converted =
        cookie.child(0).filter(|_| cookie.is_call(&["String.to_atom", "erlang.list_to_atom"]));
    require(is_literal(converted.unwrap_or(cookie)))?;
    call.certain("the cookie is in the source")
}

fn cookie_in_release(pair: Expr<'_>) -> Option<Hit<'_>> {
    require(
        pair.name() == "cookie"
            && is_literal(pair.child(0)?)
            && pair.ancestors().any(|it| matches!(it.name(), "releases" | "release")),
    )?;
    pair.certain("the release has its cookie in the source")
}

fn even_voters(call: Expr<'_>) -> Option<Hit<'_>> {
    require(call.is_call(&[".raft_voters", "ra.start_cluster", "ra.start_or_restart_cluster"]))?;
    let voters =
        call.children().skip(1).map(Expr::value).filter(|it| it.kind() == Kind::List).last()?;
    let count = voters.children().count();
    require(count > 0 && count % 2 == 0 && !voters.text().contains(['|', ';']))?;
    call.certain(format!("the group has {count} voters"))
}

fn incomplete_topology(pair: Expr<'_>) -> Option<Hit<'_>> {
    require(pair.name() == "strategy")?;
    let required: &[&str] = match pair.child(0)?.name() {
        "Cluster.Strategy.Kubernetes.DNS" => &["service", "application_name"],
        "Cluster.Strategy.Kubernetes.DNSSRV" => &["service", "application_name", "namespace"],
        "Cluster.Strategy.Kubernetes" => &["kubernetes_selector", "kubernetes_node_basename"],
        "Cluster.Strategy.DNSPoll" => &["query", "node_basename"],
        _ => return None,
    };
    let config = pair
        .parent()?
        .children()
        .find(|it| it.is(Kind::Pair, &["config"]))?
        .child(0)?
        .value()
        .of(Kind::List)?;
    let missing = required.iter().find(|key| !config.children().any(|it| it.name() == **key))?;
    pair.certain(format!("the strategy needs the key {missing}"))
}
