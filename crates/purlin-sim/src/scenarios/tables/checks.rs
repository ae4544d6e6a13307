//! Compares the history with the stored rows. Each failure begins with the broken guarantee.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use purlin::tables::ChangeKind;
use purlin_check::serializability::{self, Completion, Step, Transaction};

use super::history::{History, Item, Observed, Selection, Stored};

type Check = fn(&History) -> Result<(), String>;

const CHECKS: [(&str, Check); 6] = [
    ("transactions are strictly serializable", serializable),
    ("watchers see one order", one_order),
    ("a watch folds to the table after every commit", watch_folds),
    ("a unique value has one row", unique_names),
    ("no token is accepted after a greater one", fences),
    ("only a row with a time to live expires", expiries),
];

/// Checks the history up to the last attempt, and returns the counters that it adds to.
pub(super) fn check(mut history: History, stored: &Stored) -> Result<Vec<&'static str>, String> {
    let attempts = history.attempts.len();
    add_positions(&mut history, stored);
    for (name, check) in CHECKS {
        check(&history).map_err(|why| format!("{name}: {why}"))?;
    }
    let counter = |(at, it): (usize, &Transaction<_, _, _>)| match (it.completion, it.position) {
        _ if at >= attempts => "expiries",
        (Completion::Committed(_), Some(_)) => "commits",
        (Completion::Committed(_), None) => "reads",
        (Completion::Aborted, _) => history.errors.get(&at).copied().unwrap_or("conflicts"),
        (_, Some(_)) => "unknown commits that were done",
        (_, None) => "unknown outcomes without an effect",
    };
    Ok(history.attempts.iter().enumerate().map(counter).collect())
}

/// Requires that every watcher has received the write of the attempt `last`.
pub(super) fn watchers_caught_up(history: &History, last: usize) -> Result<(), String> {
    match history.watchers.iter().find(|seen| !seen.iter().rev().any(|it| it.is_put_of(last))) {
        Some(seen) => Err(format!("the last change of one is {:?}", seen.last())),
        None => Ok(()),
    }
}

/// Takes the revision of each writer as its position, and adds the expiries as writers.
fn add_positions(history: &mut History, stored: &Stored) {
    // A write with an unknown outcome may follow the last attempt. No client has read it.
    for seen in &mut history.watchers {
        let last = seen.iter().rposition(|it| it.is_put_of(stored.last_attempt));
        seen.truncate(last.map_or(0, |at| at + 1));
    }
    for (attempt, revision) in &stored.receipts {
        history.attempts[*attempt].position = Some(*revision);
    }
    for Observed { revision, kind, id, row } in history.watchers[0].clone() {
        if let Some(row) = row {
            history.attempts[row.writer].position.get_or_insert(revision);
        } else if kind == ChangeKind::Expired {
            let mut expiry = Transaction::new(Duration::ZERO);
            (expiry.steps, expiry.position) = (vec![Step::Write(id, None)], Some(revision));
            history.attempts.push(expiry);
        }
    }
}

/// Returns the position and the number of each writer that took effect, in their order.
fn writers(history: &History) -> BTreeSet<(u64, usize)> {
    history.attempts.iter().enumerate().filter_map(|(at, it)| Some((it.position?, at))).collect()
}

/// Passes the position of each writer and the table after it to `holds`. It uses no change of a watch
/// except the expiries.
fn each_state(
    history: &History,
    mut holds: impl FnMut(u64, &BTreeMap<u16, Item>) -> Result<(), String>,
) -> Result<(), String> {
    let mut items = BTreeMap::new();
    for (position, at) in writers(history) {
        for step in &history.attempts[at].steps {
            match *step {
                Step::Write(id, Some(item)) => drop(items.insert(id, item)),
                Step::Write(id, None) => drop(items.remove(&id)),
                _ => {}
            }
        }
        holds(position, &items).map_err(|why| format!("after attempt {at}, {why}"))?;
    }
    Ok(())
}

fn serializable(history: &History) -> Result<(), String> {
    serializability::check(&history.attempts, Selection::answer).map_err(|it| it.to_string())
}

fn one_order(history: &History) -> Result<(), String> {
    let [one, other] = &history.watchers[..] else { return Ok(()) };
    match (0..one.len().max(other.len())).find(|at| one.get(*at) != other.get(*at)) {
        Some(at) => Err(format!("one saw {:?}, and the other {:?}", one.get(at), other.get(at))),
        None => Ok(()),
    }
}

/// A receipt has a later revision than the items of its transaction, because its table is newer.
fn watch_folds(history: &History) -> Result<(), String> {
    let (mut folded, mut changes) = (BTreeMap::new(), history.watchers[0].iter().peekable());
    each_state(history, |position, items| {
        while let Some(change) = changes.next_if(|it| it.revision <= position) {
            let old = match change.row {
                Some(row) => folded.insert(change.id, row),
                None => folded.remove(&change.id),
            };
            if old == change.row {
                return Err(format!("{change:?} changes nothing"));
            }
        }
        if folded == *items { Ok(()) } else { Err(format!("it has {folded:?}, not {items:?}")) }
    })?;
    changes.next().map_or(Ok(()), |change| Err(format!("no writer explains {change:?}")))
}

fn unique_names(history: &History) -> Result<(), String> {
    each_state(history, |_, items| {
        let mut names = BTreeSet::new();
        let repeated = items.values().filter_map(|it| it.name).find(|it| !names.insert(*it));
        repeated.map_or(Ok(()), |name| Err(format!("two rows have the name {name}")))
    })
}

fn fences(history: &History) -> Result<(), String> {
    let tokens = writers(history).into_iter().filter_map(|(_, at)| history.tokens.get(&at));
    let tokens: Vec<_> = tokens.collect();
    if tokens.is_sorted() { Ok(()) } else { Err(format!("the accepted tokens are {tokens:?}")) }
}

fn expiries(history: &History) -> Result<(), String> {
    let mut last = BTreeMap::new();
    for change in &history.watchers[0] {
        let old = last.insert(change.id, change.row).flatten();
        if change.kind == ChangeKind::Expired && !old.is_some_and(|it| it.expires) {
            return Err(format!("{old:?} expired at revision {}", change.revision));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a history in which two attempts each put one of `items`.
    fn putting(items: [Item; 2]) -> History {
        let mut history = History::default();
        history.watchers.resize(2, Vec::new());
        for (revision, item) in (1..).zip(items) {
            let writer = history.begin();
            let item = Item { writer, ..item };
            history.record(writer, Step::Write(item.id, Some(item)));
            history.commit(writer);
            for seen in &mut history.watchers {
                seen.push(Observed {
                    revision,
                    kind: ChangeKind::Put,
                    id: item.id,
                    row: Some(item),
                });
            }
        }
        history
    }

    #[test]
    fn each_check_detects_a_forged_history() {
        let forgeries: [fn(&mut History); 6] = [
            |history| history.record(1, Step::Query(Selection::Shelf(0), Vec::new())),
            |history| history.watchers[1][0].revision = 7,
            |history| history.watchers.iter_mut().for_each(|seen| seen.insert(0, seen[0])),
            |history| {
                *history = putting([0, 1].map(|id| Item { id, name: Some(1), ..Item::default() }));
            },
            |history| history.tokens = [(0, 2), (1, 1)].into(),
            |history| {
                for seen in &mut history.watchers {
                    seen[1].revision = 3;
                    seen.insert(
                        1,
                        Observed { revision: 2, kind: ChangeKind::Expired, id: 0, row: None },
                    );
                }
            },
        ];
        let stored = Stored { last_attempt: 1, receipts: Vec::new() };
        for (forge, (name, _)) in forgeries.into_iter().zip(CHECKS) {
            let mut history = putting([Item::default(); 2]);
            assert_eq!(check(history.clone(), &stored), Ok(vec!["commits"; 2]));
            forge(&mut history);
            let failure = check(history, &stored).unwrap_err();
            assert!(failure.starts_with(name), "{failure}");
        }
    }
}
