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

/// A service: the method of a node that returns it, and its type.
type Service = (&'static str, &'static str);

const KV: Service = (".kv", "Kv");
const LOCKS: Service = (".locks", "Locks");

/// Whether `call` is one of `methods` of the service.
fn is_of(call: Expr<'_>, (accessor, type_name): Service, methods: &[&str]) -> bool {
    let is_type = |path: &str| match path.rsplit_once('.') {
        Some((module, name)) => module.starts_with("purlin") && name == type_name,
        // The type comes from an import with `*`, unless the file defines it.
        None => path == type_name && !call.facts.types.structs.contains_key(path),
    };
    let is_service =
        |it: Expr<'_>| it.value().has_call(&[accessor]) || it.type_paths().any(is_type);
    call.is_call(methods)
        && call.child(0).is_some_and(is_service)
        && call.facts.source.contains("purlin")
}

fn is_lock(call: Expr<'_>) -> bool {
    is_of(call, LOCKS, &[".lock", ".lock_shared"])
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
    let is_write = |it: &Expr<'_>| is_external_write(*it) || is_of(*it, KV, &[".put"]);
    let write = later().find(is_write)?;
    lock.likely(format!("{} does not carry the lock's fencing token", write.callee()))
}

fn lost_update(put: Expr<'_>) -> Option<Hit<'_>> {
    require(is_of(put, KV, &[".put"]) && !put.scope().all().any(is_lock))?;
    let key = put.child(1)?.text();
    let reads_key = |it: &Expr<'_>| {
        is_of(*it, KV, &[".get", ".get_stale"]) && it.child(1).is_some_and(|it| it.text() == key)
    };
    put.child(2)?.sources().iter().find(|it| reads_key(it))?;
    put.certain(
        "the new value is computed from the old one, but put does not check that it is unchanged",
    )
}
