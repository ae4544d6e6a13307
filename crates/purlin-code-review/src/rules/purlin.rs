//! Mistakes with Purlin's own API.

use super::{Hit, Rule, ownership::is_external_write, require};
use crate::facts::{Expr, Kind};

pub(super) const RULES: &[Rule] = &[
    ("CODE-015", Kind::Bind, unused_token),
    ("CODE-026", Kind::Call, dropped_guard),
    ("CODE-027", Kind::Call, lost_update),
];

/// These pass on the guard of a lock.
const UNWRAPS: &[&str] = &[".unwrap", ".expect", ".map_err", ".context"];

/// Whether `call` is one of `methods` of the service that `accessor` returns.
fn is_of(call: Expr<'_>, accessor: &str, methods: &[&str]) -> bool {
    let is_service = |it: Expr<'_>| it.value().has_call(&[accessor]);
    call.is_call(methods)
        && call.child(0).is_some_and(is_service)
        && call.facts.source.contains("purlin")
}

fn is_lock(call: Expr<'_>) -> bool {
    is_of(call, ".locks", &[".lock", ".lock_shared"])
}

fn dropped_guard(call: Expr<'_>) -> Option<Hit<'_>> {
    require(is_lock(call))?;
    let user = call.ancestors().find(|it| !it.is_call(UNWRAPS))?;
    require(user.kind() == Kind::Block || user.of(Kind::Bind)?.child(0)?.is(Kind::Name, &["_"]))?;
    call.later_statements().next()?;
    call.certain("the guard is dropped at once, which releases the lock")
}

fn unused_token(bind: Expr<'_>) -> Option<Hit<'_>> {
    let guard = bind.child(0)?.of(Kind::Name).filter(|it| it.is_rust() && it.name() != "_")?.name();
    let lock = bind.child(1)?.all().take(4).find(|it| is_lock(*it))?;
    let later = || bind.later_statements().flat_map(Expr::all);
    require(!later().any(|it| {
        it.is(Kind::Name, &[guard])
            && !it.parent().is_some_and(|it| it.is_call(&["drop", ".release"]))
    }))?;
    let is_write = |it: &Expr<'_>| is_external_write(*it) || is_of(*it, ".kv", &[".put"]);
    let write = later().find(is_write)?;
    lock.likely(format!("{} does not carry the lock's fencing token", write.callee()))
}

fn lost_update(put: Expr<'_>) -> Option<Hit<'_>> {
    require(is_of(put, ".kv", &[".put"]) && !put.scope().all().any(is_lock))?;
    let key = put.child(1)?.text();
    let reads_key = |it: &Expr<'_>| {
        is_of(*it, ".kv", &[".get", ".get_stale"]) && it.child(1).is_some_and(|it| it.text() == key)
    };
    put.child(2)?.sources().iter().find(|it| reads_key(it))?;
    put.certain(
        "the new value is computed from the old one, but put does not check that it is unchanged",
    )
}
