//! Compares the history with the stored events. Each failure begins with the broken guarantee.

use std::collections::BTreeMap;

use purlin::events::Conflict;

use super::{
    application::{TOTAL, fold, stream_name},
    history::{Append, AppendOutcome, Guard, History, Stored, StoredEvent},
};

type Check = fn(&History, &Stored) -> Result<(), String>;

const CHECKS: [(&str, Check); 7] = [
    ("an acknowledged append is stored once", acknowledged_appends),
    ("an append is stored whole, and only if it may be done", other_appends),
    ("versions have no gaps", versions),
    ("each condition held at its position", conditions),
    ("each conflict has a cause", conflicts),
    ("followers see one order", followers),
    ("a projection equals a plain fold", projection),
];

pub(super) fn check(history: &History, stored: &Stored) -> Result<(), String> {
    let run =
        |(name, check): (_, Check)| check(history, stored).map_err(|why| format!("{name}: {why}"));
    CHECKS.into_iter().try_for_each(run)
}

/// Requires that the running follower of each host has all of `events`.
pub(super) fn followers_caught_up(history: &History, events: &[StoredEvent]) -> Result<(), String> {
    let running: BTreeMap<_, _> =
        history.followers.iter().map(|(host, seen)| (host, seen)).collect();
    match running.into_iter().find(|(_, seen)| !seen.starts_with(events)) {
        Some((host, seen)) => Err(format!("that of n{} has {} events", host + 1, seen.len())),
        None => Ok(()),
    }
}

/// Requires that `holds` accepts each append with its stored events.
fn each_append(
    (history, stored): (&History, &Stored),
    holds: impl Fn(&Append, &[StoredEvent]) -> bool,
) -> Result<(), String> {
    for (number, append) in history.appends.iter().enumerate() {
        let own: Vec<_> = stored.events.iter().filter(|it| it.append == number).copied().collect();
        if !holds(append, &own) {
            return Err(format!("append {number} is {append:?}, and has stored {own:?}"));
        }
    }
    Ok(())
}

fn acknowledged_appends(history: &History, stored: &Stored) -> Result<(), String> {
    each_append((history, stored), |append, own| {
        let ends = own.first().zip(own.last());
        let found = ends.map(|(first, last)| (first.position, last.position, last.version));
        let count: usize = append.acknowledgements().map(|it| it.stored).sum();
        count <= own.len()
            && append.acknowledgements().all(|it| {
                own.len() == append.request.count && found == Some((it.first, it.last, it.version))
            })
    })
}

fn other_appends(history: &History, stored: &Stored) -> Result<(), String> {
    each_append((history, stored), |append, own| {
        let Some(first) = own.first() else { return true };
        let may_be_done = |it| matches!(it, &AppendOutcome::Done(_) | &AppendOutcome::Unknown);
        let wanted = (0..append.request.count).zip(first.position..);
        append.tries.iter().any(may_be_done)
            && first.position > append.began_after
            && own.iter().map(|it| (it.part, it.position)).eq(wanted)
    })
}

fn versions(history: &History, stored: &Stored) -> Result<(), String> {
    let (mut versions, mut position) = (BTreeMap::new(), 0);
    for event in &stored.events {
        let version = versions.entry(history.appends[event.append].request.stream).or_insert(0);
        *version += 1;
        if event.version != *version || std::mem::replace(&mut position, event.position) >= position
        {
            return Err(format!("{event:?} is out of order, or should have version {version}"));
        }
    }
    Ok(())
}

/// Returns the first position after `after` whose event has the tag of `append`.
fn first_match((history, stored): (&History, &Stored), append: &Append, after: u64) -> Option<u64> {
    let has_tag = |it: &&StoredEvent| history.appends[it.append].request.tag == append.request.tag;
    stored.events.iter().filter(has_tag).map(|it| it.position).find(|position| *position > after)
}

fn conditions(history: &History, stored: &Stored) -> Result<(), String> {
    each_append((history, stored), |append, own| {
        own.first().is_none_or(|first| match append.request.guard {
            Guard::None => true,
            Guard::Version(version) => first.version == version + 1,
            Guard::NoTagAfter(after) => {
                first_match((history, stored), append, after) == Some(first.position)
            }
        })
    })
}

/// The cause must be another append, so a repetition is never refused because of its own events.
fn conflicts(history: &History, stored: &Stored) -> Result<(), String> {
    each_append((history, stored), |append, own| {
        append.tries.iter().all(|outcome| match (outcome, append.request.guard) {
            (AppendOutcome::Conflict(_), _) if !own.is_empty() => false,
            (
                AppendOutcome::Conflict(Conflict::Version { actual, .. }),
                Guard::Version(version),
            ) => *actual > version,
            (
                AppendOutcome::Conflict(Conflict::Condition { position }),
                Guard::NoTagAfter(after),
            ) => first_match((history, stored), append, after) == Some(*position),
            (outcome, _) => !matches!(outcome, AppendOutcome::Conflict(_)),
        })
    })
}

fn followers(history: &History, stored: &Stored) -> Result<(), String> {
    for (host, seen) in &history.followers {
        let mut pairs = seen.iter().enumerate().map(|(at, seen)| (seen, stored.events.get(at)));
        if let Some((seen, stored)) = pairs.find(|(seen, stored)| Some(*seen) != *stored) {
            return Err(format!("n{} saw {seen:?} in place of {stored:?}", host + 1));
        }
    }
    Ok(())
}

fn projection(history: &History, stored: &Stored) -> Result<(), String> {
    let mut wanted = BTreeMap::<String, u64>::new();
    for event in &stored.events {
        let stream = stream_name(history.appends[event.append].request.stream);
        let value = wanted.entry(stream).or_default();
        *value = fold(*value, event.position);
        *wanted.entry(TOTAL.to_owned()).or_default() += 1;
    }
    let found = &stored.read_model;
    if *found == wanted { Ok(()) } else { Err(format!("it has {found:?}, not {wanted:?}")) }
}

#[cfg(test)]
mod tests {
    use purlin::events::Appended;

    use super::{super::history::Request, *};

    /// Returns two acknowledged appends of one event each, with the same stream and tag.
    fn valid() -> (History, Stored) {
        let (mut history, mut stored) = (History::default(), Stored::default());
        for position in 1..=2 {
            let guard = Guard::NoTagAfter(position - 1);
            let append = history.add(Request { stream: 0, tag: 0, guard, count: 1, has_ids: true });
            let mut done = Appended::default();
            (done.first, done.last, done.version, done.stored) = (position, position, position, 1);
            history.appends[append].tries.push(AppendOutcome::Done(done));
            stored.events.push(StoredEvent { position, version: position, append, part: 0 });
        }
        history.followers.push((0, stored.events.clone()));
        stored.read_model = [(stream_name(0), fold(1, 2)), (TOTAL.to_owned(), 2)].into();
        (history, stored)
    }

    #[test]
    fn each_check_detects_a_forged_history() {
        let forgeries: [fn(&mut History, &mut Stored); 7] = [
            |_, stored| stored.events.truncate(1),
            |history, _| history.appends[1].tries = vec![AppendOutcome::NotDone],
            |history, _| history.appends[1].request.stream = 1,
            |history, _| history.appends[1].request.guard = Guard::NoTagAfter(0),
            |history, _| {
                let conflict = Conflict::Condition { position: 2 };
                history.appends[1].tries.push(AppendOutcome::Conflict(conflict));
            },
            |history, _| history.followers[0].1.reverse(),
            |_, stored| stored.read_model.clear(),
        ];
        for (forge, (name, _)) in forgeries.into_iter().zip(CHECKS) {
            let (mut history, mut stored) = valid();
            assert_eq!(check(&history, &stored), Ok(()));
            forge(&mut history, &mut stored);
            let failure = check(&history, &stored).unwrap_err();
            assert!(failure.starts_with(name), "{failure}");
        }
    }
}
