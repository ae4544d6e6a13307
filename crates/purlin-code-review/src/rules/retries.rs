//! Requests that are sent again after a failure.

use super::{Hit, Rule, calls::is_remote, require};
use crate::facts::{Expr, Kind, has_word};

pub(super) const RULES: &[Rule] = &[
    ("CODE-016", Kind::Clause, after_unknown_outcome),
    ("CODE-016", Kind::Call, transient_post),
    ("CODE-017", Kind::Clause, without_bound),
    ("CODE-018", Kind::Function, without_jitter),
];

/// An operation with one of these words has its effect twice if it runs twice.
const NOT_IDEMPOTENT: &[&str] = &[
    "post",
    "charge",
    "increment",
    "incr",
    "append",
    "enqueue",
    "debit",
    "credit",
    "withdraw",
    "deposit",
    "pay",
];
const IDEMPOTENT: &[&str] = &["idempoten", "request_id", "requestid", "dedup"];
const RANDOM: &[&str] = &["jitter", "rand", "uniform"];

/// Returns the subject of the `case`, and the recursive call or the loop by which `clause` runs it again.
fn retry(clause: Expr<'_>) -> Option<(Expr<'_>, Expr<'_>)> {
    let case = clause.parent()?.of(Kind::Case)?;
    let subject = case.child(0)?;
    let subject = if subject.kind() == Kind::Name { subject.value() } else { subject };
    let exits = |it: Expr<'_>| it.all().any(|it| it.is(Kind::Other, &["exit"]));
    let again = match case.is_rust() {
        true => {
            require(!exits(clause) && case.children().skip(1).any(exits))?;
            case.enclosing(Kind::Loop)?
        }
        false => {
            clause.last()?.all().find(|it| it.callees().any(|callee| callee == clause.scope()))?
        }
    };
    Some((subject, again))
}

fn after_unknown_outcome(clause: Expr<'_>) -> Option<Hit<'_>> {
    require(clause.child(0)?.mentions(&["timeout", "elapsed", "unknown", "nodedown"]))?;
    let (subject, _) = retry(clause)?;
    require(subject.with_callees().any(is_remote) && !clause.scope().mentions(IDEMPOTENT))?;
    let is_effect = |it: &Expr<'_>| {
        it.is_call(&["ra.process_command"])
            || (matches!(it.kind(), Kind::Call | Kind::Atom | Kind::Name)
                && has_word(&it.short_name().to_lowercase(), NOT_IDEMPOTENT))
    };
    let reads = |it: &Expr<'_>| {
        has_word(it.short_name(), &["get", "fetch", "list", "read", "find", "load", "id"])
    };
    let effect = subject.all().find(|it| is_effect(it) && !reads(it))?;
    clause.likely(format!(
        "{} is sent again after a timeout, although it may have run",
        effect.short_name()
    ))
}

fn transient_post(call: Expr<'_>) -> Option<Hit<'_>> {
    require(call.is_call(&["Req.post", "Req.post!"]) && !call.scope().mentions(IDEMPOTENT))?;
    require(call.all().any(|it| it.is(Kind::Pair, &["retry"]) && it.has_atom(&["transient"])))?;
    call.likely("retry: :transient sends this POST again after a timeout, although it may have run")
}

fn without_bound(clause: Expr<'_>) -> Option<Hit<'_>> {
    require(
        clause.children().count() == 2
            && clause.child(0)?.mentions(&["err", "badrpc", "pang", "false", "exit"]),
    )?;
    let ((subject, again), body) = (retry(clause)?, clause.last()?);
    require(subject.all().any(is_remote) && !clause.scope().mentions(RANDOM))?;
    // A guard of another branch may check a deadline.
    let has_guard = |it: Expr<'_>| {
        it.children().count() > 2 || it.child(0).is_some_and(|it| it.mentions(&[" if "]))
    };
    require(!clause.parent()?.children().skip(1).any(has_guard))?;
    let is_endless = match clause.is_rust() {
        true => {
            again.name() == "loop"
                && !again.mentions(&[
                    "attempt",
                    "tries",
                    "deadline",
                    "elapsed",
                    "backoff",
                    "delay",
                    "?;",
                    "return err",
                ])
        }
        false => {
            let parameters = clause
                .scope()
                .child(0)?
                .children()
                .map(|it| it.of(Kind::Bind).and_then(|it| it.child(0)).unwrap_or(it));
            again.parent() == Some(body)
                && again.children().map(|it| it.value().text()).eq(parameters.map(Expr::text))
        }
    };
    require(is_endless)?;
    let pause = if body.mentions(&["sleep"]) { "at a fixed interval" } else { "without a pause" };
    clause.likely(format!("the request is repeated for ever, {pause}"))
}

fn without_jitter(function: Expr<'_>) -> Option<Hit<'_>> {
    require(has_word(function.name(), &["backoff", "retry", "reconnect"]))?;
    let is_two = |it: Expr<'_>| {
        it.kind() == Kind::Number
            && matches!(it.name().split(['_', 'u', '.']).next(), Some("2" | "2f64"))
    };
    let grows = |it: &Expr<'_>| {
        let is_power = it.is_call(&["math.pow", "Integer.pow", ".pow", ".saturating_pow", ".powi"])
            || it.is(Kind::Operator, &["**"]);
        let is_doubled = it.is(Kind::Operator, &["*", "*="])
            && it.mentions(&["delay", "backoff", "wait", "sleep"]);
        (is_power && it.child(0).is_some_and(is_two)) || (is_doubled && it.children().any(is_two))
    };
    let growth = function.all().find(grows)?;
    // Oban adds no jitter to the result of this callback, but its jobs do not fail together.
    require(!function.facts.root().mentions(RANDOM) && !function.facts.source.contains("Oban"))?;
    growth.likely("the delay between attempts doubles, but has no random part")
}
