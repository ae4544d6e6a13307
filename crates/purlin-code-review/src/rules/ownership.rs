//! Names, singletons and locks: which process owns something.

use super::{
    Hit, Rule,
    calls::{CLUSTER_LOOKUPS, is_remote},
    require,
};
use crate::facts::{Expr, Kind, has_word, mentions, words_of};

pub(super) const RULES: &[Rule] = &[
    ("CODE-009", Kind::Case, lookup_then_start),
    ("CODE-009", Kind::Operator, lookup_or_start),
    ("CODE-010", Kind::Call, global_in_request),
    ("CODE-011", Kind::Function, work_in_singleton),
    ("CODE-012", Kind::Module, local_registry),
    ("CODE-013", Kind::Call, local_check_of_remote_process),
    ("CODE-014", Kind::Call, horde_for_one_copy),
    ("CODE-015", Kind::Call, global_lock_without_fence),
    ("CODE-015", Kind::Call, redis_lock),
];

const LOOKUPS: &[&str] = &[
    "global.whereis_name",
    "Horde.Registry.lookup",
    "Horde.Registry.whereis",
    "syn.lookup",
    "Swarm.whereis_name",
];
pub(super) const LOCAL_LOOKUPS: &[&str] =
    &["Registry.lookup", "GenServer.whereis", "Process.whereis", "erlang.whereis"];
const REGISTRATIONS: &[&str] = &["global.register_name", "syn.register", "Horde.Registry.register"];
const GLOBAL_LOCKS: &[&str] =
    &["global.trans", "global.set_lock", "global.register_name", "global.re_register_name"];
/// These callbacks run once for each request or message.
const REQUEST_CALLBACKS: &[&str] =
    &["handle_in", "handle_event", "handle_message", "websocket_handle", "mount", "join"];
const ONE_COPY: &[&str] =
    &["singleton", "leader", "billing", "payment", "payments", "ledger", "sequencer", "lock"];
/// A name that ends with one of these words names the process that does the work, unlike `PaymentCache`.
const WORKERS: &[&str] = &[
    "actor",
    "agent",
    "consumer",
    "coordinator",
    "dispatcher",
    "election",
    "elector",
    "engine",
    "executor",
    "gateway",
    "handler",
    "holder",
    "job",
    "manager",
    "process",
    "processor",
    "runner",
    "scheduler",
    "server",
    "service",
    "supervisor",
    "task",
    "worker",
    "writer",
];
/// A second copy of a worker with one of these words does no harm.
const READ_ONLY: &[&str] = &["cache", "metrics", "page", "preview", "stats", "view"];

fn lookup_or_start(operator: Expr<'_>) -> Option<Hit<'_>> {
    require(operator.is(Kind::Operator, &["||", "&&", "or", "and", "orelse", "andalso"]))?;
    lookup_then_start(operator)
}

fn lookup_then_start(case: Expr<'_>) -> Option<Hit<'_>> {
    let subject = case.child(0)?;
    let is_lookup = |it: &Expr<'_>| it.is_call(LOOKUPS) || it.is_call(LOCAL_LOOKUPS);
    let lookup = subject.with_callees().chain([subject.value()]).find(is_lookup)?;
    let starts = |it: &Expr<'_>| {
        it.is_call(REGISTRATIONS)
            || (it.kind() == Kind::Call
                && ["start_child", "start_link", "start"].contains(&it.short_name()))
    };
    let start = case.children().skip(1).flat_map(Expr::with_callees).find(starts)?;
    require(!case.facts.root().has_atom(&[
        "already_started",
        "already_registered",
        "taken",
        "no",
    ]))?;
    // A lock or one server process orders the callers.
    require(!case.module().has_call(&["global.trans", "global.set_lock"]))?;
    let is_callback = |it: Expr<'_>| it.name().starts_with("handle_") || it.name() == "init";
    let is_local = lookup.is_call(LOCAL_LOOKUPS);
    require(
        !is_local
            || !(is_callback(case.scope())
                || case.scope().callers().any(|it| is_callback(it.scope()))),
    )?;
    require(!start.is_call_in(&["Task."]) && (!start.is_call(REGISTRATIONS) || is_ignored(start)))?;
    if lookup.is_call(&["Process.whereis", "erlang.whereis"]) {
        // The branch must depend on whether the process exists, and a failed start must matter.
        let tests = ["erlang.is_pid", "erlang.is_nil"];
        let user = lookup.parent()?;
        require(!subject.has_call(&["erlang.self"]))?;
        require(user.kind() != Kind::Call || user.is_call(&tests))?;
        require(!is_discarded(start, true))?;
    }
    case.likely(format!(
        "another caller can start the process between {} and {}",
        lookup.callee(),
        start.callee()
    ))
}

/// Whether nothing reads the result of `call`. With `may_leave`, that includes the file's callers of its function.
fn is_discarded(call: Expr<'_>, may_leave: bool) -> bool {
    let mut value = call;
    for parent in call.ancestors() {
        match parent.kind() {
            Kind::Block if parent.last() != Some(value) => return true,
            Kind::Bind => return parent.child(0).is_some_and(|it| it.is(Kind::Name, &["_"])),
            Kind::Case if parent.child(0) == Some(value) => return false,
            Kind::Block | Kind::Case | Kind::Clause | Kind::Operator => value = parent,
            Kind::Function if may_leave && parent.callers().next().is_some() => {
                return parent.callers().all(|it| is_discarded(it, false));
            }
            _ => return false,
        }
    }
    false
}

fn is_ignored(call: Expr<'_>) -> bool {
    call.parent().is_some_and(|it| it.kind() == Kind::Block || it.kind() == Kind::Bind)
}

fn global_in_request(call: Expr<'_>) -> Option<Hit<'_>> {
    require(call.is_call(GLOBAL_LOCKS))?;
    let handles_requests = |function: &Expr<'_>| {
        let first = function.child(0).and_then(|it| it.child(0));
        let takes = |name| {
            function.child(0).is_some_and(|it| it.all().any(|it| it.is(Kind::Name, &[name])))
        };
        function.kind() == Kind::Function
            && (first.is_some_and(|it| it.name() == "conn")
                || (REQUEST_CALLBACKS.contains(&function.name())
                    && (takes("socket") || function.name().contains('_'))))
    };
    let scope = call.scope();
    let handler =
        [scope].into_iter().chain(scope.callers().map(Expr::scope)).find(handles_requests)?;
    call.likely(format!(
        "{} takes a lock on every node, for each call of {}",
        call.callee(),
        handler.name()
    ))
}

/// A `handle_call` of a process with a fixed global name that computes its reply and keeps its state.
fn work_in_singleton(function: Expr<'_>) -> Option<Hit<'_>> {
    require(function.name() == "handle_call")?;
    let parameters = function.child(0)?;
    let (request, state) = (parameters.child(0)?, parameters.child(2)?.of(Kind::Name)?);
    let reply = function.result()?.of(Kind::Tuple)?;
    require(
        reply.child(0)?.name() == "reply"
            && reply.child(2)?.value().is(Kind::Name, &[state.name()]),
    )?;
    let is_input = |it: Expr<'_>| {
        it.kind() == Kind::Name && request.all().any(|part| part.is(Kind::Name, &[it.name()]))
    };
    let reads_state = |it: Expr<'_>| it.all().any(|it| it.is(Kind::Name, &[state.name()]));
    let is_work = |it: &Expr<'_>| {
        let is_named = has_word(
            it.short_name(),
            &["process", "compute", "render", "perform", "work", "execute", "run"],
        );
        it.kind() == Kind::Call
            && it.all().any(is_input)
            && (is_named || (is_remote(*it) && !reads_state(*it)))
    };
    let work =
        reply.child(1)?.sources().into_iter().find(|it| function.contains(*it) && is_work(it))?;
    let is_global = |it: Expr<'_>| {
        let name = it.value();
        name.kind() == Kind::Tuple
            && name.child(0).is_some_and(|it| it.name() == "global")
            && name.child(1).is_some_and(|it| it.value().kind() == Kind::Atom)
    };
    let starts =
        ["GenServer.start_link", "GenServer.start", "gen_server.start_link", "gen_server.start"];
    require(function.module().all().any(|it| it.is_call(&starts) && it.all().any(is_global)))?;
    work.likely("one process does this work for the whole cluster, although the work does not change its state")
}

fn local_registry(module: Expr<'_>) -> Option<Hit<'_>> {
    let uses = |it: &Expr<'_>| {
        it.is_call(&["Registry.register", "Registry.lookup", "Registry.start_link"])
            || (it.kind() == Kind::Tuple
                && it.child(0).is_some_and(|it| it.name() == "via")
                && it.child(1).is_some_and(|it| it.name() == "Registry"))
    };
    let first = module.all().find(uses).filter(|it| it.module() == module)?;
    require(!module.mentions(&[
        "rpc", "node", "horde", ":pg", ":global", ":syn", "pubsub", "local", "swarm",
    ]))?;
    let before = module
        .facts
        .source
        .get(..module.bytes().start)?
        .trim_end()
        .lines()
        .next_back()
        .unwrap_or_default();
    let claims = |line: &str| {
        mentions(line, &["registry"])
            && mentions(line, &["distributed", "cluster-wide", "across the cluster"])
    };
    let is_named = has_word(module.short_name(), &["distributed", "cluster"])
        && has_word(module.short_name(), &["registry"]);
    require(is_named || module.text().lines().chain([before]).any(claims))?;
    first.likely("the module is described as distributed, but a Registry knows only the processes of its own node")
}

/// Lists the sources of the process, if `call` needs a local one and nothing ensures or handles that.
pub(super) fn unchecked_process(call: Expr<'_>) -> Option<Vec<Expr<'_>>> {
    require(call.is_call(&[
        "Process.alive?",
        "erlang.is_process_alive",
        "Process.info",
        "erlang.process_info",
    ]))?;
    require(
        !call.scope().has_call(&["erlang.node"])
            && !call.ancestors().any(|it| it.name() == "try" || it.is_call_in(&["rpc.", "erpc."])),
    )?;
    let mut sources = call.child(0)?.sources();
    sources.extend(call.child(0)?.value().collection().into_iter().flat_map(Expr::sources));
    Some(sources)
}

fn local_check_of_remote_process(call: Expr<'_>) -> Option<Hit<'_>> {
    let lookup = unchecked_process(call)?.into_iter().find(|it| it.is_call(CLUSTER_LOOKUPS))?;
    call.certain(format!(
        "{} raises for a process on another node, which {} can return",
        call.callee(),
        lookup.callee()
    ))
}

fn horde_for_one_copy(call: Expr<'_>) -> Option<Hit<'_>> {
    require(call.is_call(&["Horde.DynamicSupervisor.start_child"]))?;
    let sources = call.last()?.sources();
    let child =
        sources.iter().find(|it| it.kind() == Kind::Atom && needs_one_copy(it.short_name()))?;
    call.likely(format!("Horde runs {} on each side of a partition", child.name()))
}

fn needs_one_copy(name: &str) -> bool {
    let words = words_of(name);
    let subject = words.iter().rfind(|word| !WORKERS.contains(&word.as_str()));
    let is_worker = words.last() != subject;
    subject.is_some_and(|word| ONE_COPY.contains(&word.as_str()))
        || has_word(name, &["singleton"])
        || (is_worker && has_word(name, ONE_COPY) && !has_word(name, READ_ONLY))
}

/// Whether `call` changes something outside the cluster.
pub(super) fn is_external_write(call: Expr<'_>) -> bool {
    let verb = call.short_name().trim_end_matches('!');
    let is_store = call.name().contains("Repo.")
        || call.is_call_in(&["Req.", "HTTPoison.", "Tesla.", "hackney."]);
    call.kind() == Kind::Call
        && ((is_store
            && [
                "insert",
                "update",
                "delete",
                "insert_all",
                "update_all",
                "delete_all",
                "post",
                "put",
                "patch",
            ]
            .contains(&verb))
            || (call.is_call(&[".execute"]) && call.mentions(&["insert ", "update ", "delete "]))
            || (call.is_call(&[".send"]) && call.has_call(&[".post", ".put", ".patch"]))
            || call.is_call(&[".put_object"]))
}

fn global_lock_without_fence(call: Expr<'_>) -> Option<Hit<'_>> {
    require(call.is_call(&["global.trans", "Redlock.transaction"]))?;
    let write = call.with_callees().find(|it| is_external_write(*it))?;
    require(!call.scope().mentions(&["fenc", "optimistic_lock", "for update"]))?;
    call.likely(format!("{} is protected only by a lock that two nodes can hold", write.callee()))
}

fn redis_lock(call: Expr<'_>) -> Option<Hit<'_>> {
    require(
        call.is_call_in(&["Redix.command", "eredis.q"])
            || call.is_call(&[".query_async", ".query"]),
    )?;
    let has = |words: &[&str]| {
        call.all().any(|it| {
            it.kind() == Kind::Text && words.iter().any(|word| word.eq_ignore_ascii_case(it.name()))
        })
    };
    require(has(&["SET"]) && has(&["NX"]) && has(&["PX", "EX"]))?;
    require(
        has_word(call.scope().name(), &["lock", "mutex"])
            || has_word(call.text(), &["lock", "mutex"]),
    )?;
    require(!call.facts.root().mentions(&["fenc", "\"incr\""]))?;
    call.likely("this Redis lock expires, and gives its holder no fencing token")
}
