//! Intervals, winners and comparisons that rely on the wall clock.

use super::{Hit, Rule, require};
use crate::{
    facts::{Expr, Kind, has_word},
    languages::Language,
};

pub(super) const RULES: &[Rule] = &[
    ("CODE-006", Kind::Call, interval),
    ("CODE-006", Kind::Operator, interval),
    ("CODE-007", Kind::Call, winner),
    ("CODE-007", Kind::Operator, winner),
    ("CODE-008", Kind::Operator, compared_dates),
    ("CODE-008", Kind::Call, sorted_dates),
];

/// `erlang:now/0` is not among them, because it never goes back.
const WALL_CLOCKS: &[&str] = &[
    "DateTime.utc_now",
    "NaiveDateTime.utc_now",
    "Time.utc_now",
    "Timex.now",
    "System.system_time",
    "System.os_time",
    "erlang.system_time",
    "erlang.timestamp",
    "os.timestamp",
    "os.system_time",
    "std.time.SystemTime.now",
    "chrono.Utc.now",
    "chrono.Local.now",
    "time.OffsetDateTime.now_utc",
    "jiff.Timestamp.now",
];
const DIFFERENCES: &[&str] = &[
    "DateTime.diff",
    "NaiveDateTime.diff",
    "Time.diff",
    "Timex.diff",
    "timer.now_diff",
    ".duration_since",
    ".signed_duration_since",
];
const ORDERS: &[&str] = &[">", ">=", "<", "<="];
const DATE_MODULES: &[&str] = &["DateTime", "NaiveDateTime", "Date", "Time"];
const DATE_FUNCTIONS: &[&str] = &[
    "utc_now",
    "utc_today",
    "add",
    "shift",
    "truncate",
    "new!",
    "from_unix!",
    "from_iso8601!",
    "from_naive!",
    "to_date",
];
/// In these macros of Ecto and Ash, the database compares.
const QUERIES: &[&str] = &[
    "from",
    "where",
    "or_where",
    "having",
    "or_having",
    "dynamic",
    "join",
    "select",
    "select_merge",
    "order_by",
    "update",
    "expr",
    "filter",
];

/// A field of an Ecto schema that is a date.
pub(super) fn trait_of(call: Expr<'_>) -> Option<String> {
    require(call.is_call(&["erlang.field"]))?;
    let kind = call.child(1)?.of(Kind::Atom)?.name();
    require(kind.contains("_datetime") || kind == "date")?;
    Some(format!("date field {}", call.child(0)?.name()))
}

fn is_wall_clock(value: Expr<'_>) -> bool {
    value.value().is_call(WALL_CLOCKS)
}

fn interval(item: Expr<'_>) -> Option<Hit<'_>> {
    let is_difference = item.is_call(DIFFERENCES) || item.is(Kind::Operator, &["-"]);
    let count = if item.is_call(&[".elapsed"]) { 1 } else { require(is_difference).map(|()| 2)? };
    require(item.children().take(count).filter(|it| is_wall_clock(*it)).count() == count)?;
    // Two readings of different clocks measure their offset.
    require(
        item.children()
            .take(count)
            .all(|it| Some(it.value().name()) == item.child(0).map(|it| it.value().name())),
    )?;
    require(count == 1 || item.child(0)?.text() != item.child(1)?.text())?;
    item.certain(format!("a duration is measured with {}", item.child(0)?.value().callee()))
}

fn winner(item: Expr<'_>) -> Option<Hit<'_>> {
    require(
        item.is(Kind::Operator, ORDERS)
            || item.is_call(&[
                "DateTime.compare",
                "DateTime.after?",
                "DateTime.before?",
                "NaiveDateTime.compare",
            ]),
    )?;
    let (left, right) = (item.child(0)?.of(Kind::Field)?, item.child(1)?.of(Kind::Field)?);
    require(
        left.name() == right.name()
            && ["updated_at", "modified_at", "last_modified", "written_at", "wall_time"]
                .contains(&left.name()),
    )?;
    let name = item.scope().name().replace("merge_request", "");
    // These verbs have other meanings too, so the function must also use one of the two values.
    let is_compared = |it: Expr<'_>| {
        it.kind() == Kind::Name
            && [left, right]
                .iter()
                .any(|side| side.all().any(|part| part.is(Kind::Name, &[it.name()])))
    };
    let merges = has_word(&name, &["resolve", "merge", "reconcile"])
        && !name.ends_with('?')
        && !name.starts_with("is_")
        && item.scope().all().any(|it| it.at > item.at && !item.contains(it) && is_compared(it));
    require(merges || has_word(&name, &["conflict", "conflicts", "winner", "wins", "lww"]))?;
    item.likely(format!("the later {} wins a conflict", left.name()))
}

fn is_date(value: Expr<'_>) -> bool {
    let value = value.value();
    let (module, function) = value.name().split_once('.').unwrap_or_default();
    value.is_call(&["sigil.U", "sigil.N", "sigil.D", "sigil.T"])
        || (value.kind() == Kind::Call
            && DATE_MODULES.contains(&module)
            && DATE_FUNCTIONS.contains(&function))
}

fn is_plain_elixir(item: Expr<'_>) -> bool {
    let is_query = |it: Expr<'_>| {
        it.kind() == Kind::Call
            && QUERIES.contains(&it.short_name())
            && !it.is_call_in(&["Enum.", "Stream.", "Map."])
    };
    item.facts.language == Language::Elixir
        && !item.ancestors().any(is_query)
        && !item.all().any(|it| it.is(Kind::Operator, &["^"]))
}

/// Returns the traits of which one makes `field` a date. Ecto's own timestamps need none.
fn date_field(field: Expr<'_>) -> Option<Vec<String>> {
    match field.value().of(Kind::Field)?.name() {
        "inserted_at" | "updated_at" => Some(Vec::new()),
        // Another struct may have a number in a field of that name.
        _ if field.module().mentions(&["monotonic_time", "system_time", "os_time"]) => None,
        name => Some(vec![format!("date field {name}")]),
    }
}

fn compared_dates(item: Expr<'_>) -> Option<Hit<'_>> {
    require(item.is(Kind::Operator, ORDERS) && is_plain_elixir(item))?;
    let text = format!("{} compares the fields of two dates in alphabetical order", item.name());
    if item.children().any(is_date) {
        return item.certain(text);
    }
    let needs = date_field(item.child(0)?)?;
    date_field(item.child(1)?)?;
    Some(Hit { needs, ..item.likely(text)? })
}

fn sorted_dates(call: Expr<'_>) -> Option<Hit<'_>> {
    let text = format!(
        "{} compares the fields of dates in alphabetical order",
        call.name().trim_start_matches("erlang.")
    );
    if call.is_call(&["erlang.max", "erlang.min"]) {
        require(is_plain_elixir(call) && call.children().any(is_date))?;
        return call.certain(text);
    }
    require(call.is_call(&["Enum.sort_by", "Enum.max_by", "Enum.min_by"]))?;
    require(call.child(2).is_none_or(|it| it.is(Kind::Atom, &["asc", "desc"])))?;
    let needs = date_field(call.child(1)?.of(Kind::Closure)?.result()?)?;
    Some(Hit { needs, ..call.likely(text)? })
}
