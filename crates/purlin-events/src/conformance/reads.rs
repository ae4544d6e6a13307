//! Cases for reads, for the removal of events, and for imports.

use futures_util::future::join_all;
use purlin_core::WallTime;

use super::{Case, Checked, cases, conflict, note, notes, numbers, read_all};
use crate::{Conflict, Event, EventError, Expected, NewEvent, Query, Scope, StreamInfo};

/// Whether a query selects the event with this number.
type Filter = fn(usize) -> bool;

pub(super) fn exclusive(scope: &Scope) -> Vec<Case<'_>> {
    cases![scope:
        an_empty_scope_has_nothing_to_read,
        every_query_reads_what_a_plain_filter_selects,
        an_import_keeps_positions_and_skips_stored_ids,
        the_position_of_a_deleted_event_is_not_used_again,
    ]
}

pub(super) fn all(scope: &Scope) -> Vec<Case<'_>> {
    cases![scope:
        streams_are_listed_by_prefix_in_pages,
        a_truncated_stream_keeps_its_version,
        a_deleted_stream_accepts_no_event,
        forgetting_a_subject_removes_only_its_data,
        a_follower_gets_past_and_live_events_once_and_in_order,
    ]
}

fn positions<'a>(events: impl IntoIterator<Item = &'a Event>) -> Vec<u64> {
    events.into_iter().map(Event::position).collect()
}

async fn an_empty_scope_has_nothing_to_read(scope: &Scope) -> Checked {
    for read in [scope.read(Query::all()), scope.read(Query::tag("a")).backward()] {
        let page = read.await?;
        assert_eq!((page.events, page.next, page.position), (vec![], None, 0));
    }
    assert_eq!((scope.info().await?.head, scope.event_at(0).await?), (0, None));
    assert_eq!((scope.streams("", "", 9).await?, scope.subscriptions().await?), (vec![], vec![]));
    Ok(())
}

/// Reads the positions between `after` and `before`, in pages of `limit`.
async fn read_pages(
    (scope, query): (&Scope, &Query),
    (mut after, mut before): (u64, u64),
    limit: usize,
    is_backward: bool,
) -> Checked<Vec<u64>> {
    let mut found = Vec::new();
    loop {
        let read = scope.read(query.clone()).after(after).before(before).limit(limit);
        let page = if is_backward { read.backward().await? } else { read.await? };
        assert!(page.events.len() <= limit, "a page of {query} exceeds its limit");
        found.extend(positions(&page.events));
        let Some(next) = page.next else { return Ok(found) };
        *(if is_backward { &mut before } else { &mut after }) = next;
    }
}

async fn every_query_reads_what_a_plain_filter_selects(scope: &Scope) -> Checked {
    let event = |at: usize| {
        let event =
            NewEvent::new(format!("T{}", at % 2), at.to_string()).tag(format!("a:{}", at % 3));
        let event = event.tag(format!("b:{}", at % 5)).causation(format!("c{}", at % 4));
        let event = event.correlation(format!("r{}", at / 100));
        ["q-1", "q-10", "q_1"].get(at % 7 % 4).into_iter().fold(event, |it, name| it.stream(*name))
    };
    // Batches of several sizes end inside the blocks of an index, and also span them.
    for range in [0..1, 1..3, 3..70, 70..71, 71..200, 200..240] {
        scope.append(range.map(event).collect::<Vec<_>>()).await?;
    }
    let stored = read_all(scope, Query::all()).await?;
    assert_eq!(numbers(&stored), (0..240).collect::<Vec<_>>());
    assert!(positions(&stored).is_sorted_by(|a, b| a < b));
    let filters: [(Query, Filter); 13] = [
        (Query::all(), |_| true),
        (Query::tag("a:1"), |at| at % 3 == 1),
        (Query::tag("a:1").with_tag("b:2"), |at| at % 15 == 7),
        (Query::tag("a:1").or(Query::tag("b:2")), |at| at % 3 == 1 || at % 5 == 2),
        (Query::tag("a:"), |_| false),
        (Query::all().of_kinds(["T1", "T9"]), |at| at % 2 == 1),
        (Query::tag("b:1").of_kinds(["T0", "T1"]), |at| at % 5 == 1),
        (Query::stream("q-1"), |at| [0, 4].contains(&(at % 7))),
        (Query::stream("q-10").of_kinds(["T1"]), |at| [1, 5].contains(&(at % 14))),
        (Query::all().in_streams("q_"), |at| [2, 6].contains(&(at % 7))),
        (Query::all().in_streams("q-").or(Query::tag("b:4")), |at| at % 7 % 4 < 2 || at % 5 == 4),
        (Query::all().with_causation("c3"), |at| at % 4 == 3),
        (Query::tag("a:2").with_correlation("r1"), |at| at % 3 == 2 && at / 100 == 1),
    ];
    let inner = (stored[36].position(), stored[202].position());
    for (query, selects) in filters {
        for (bounds, range, limit) in [((0, u64::MAX), 0..240, 1_000), (inner, 37..202, 23)] {
            let mut wanted = positions(range.filter(|at| selects(*at)).map(|at| &stored[at]));
            for is_backward in [false, true] {
                let found = read_pages((scope, &query), bounds, limit, is_backward).await?;
                assert_eq!(found, wanted, "{query} in {bounds:?}, backward: {is_backward}");
                wanted.reverse();
            }
        }
        for bounds in [(u64::MAX, u64::MAX), (0, 0), (inner.1, inner.0)] {
            for is_backward in [false, true] {
                let found = read_pages((scope, &query), bounds, 1, is_backward).await?;
                assert!(found.is_empty(), "{query} in {bounds:?} gives {found:?}");
            }
        }
    }
    Ok(())
}

async fn an_import_keeps_positions_and_skips_stored_ids(scope: &Scope) -> Checked {
    let (base, at) = (scope.info().await?.head + 1_000, WallTime::from_millis(86_400_000));
    let event = |step: u64| {
        let event = note(0).id(format!("imported-{step}")).stream("imported");
        event.imported_at(at).imported_from(base + 10 * step, Some(5 + step))
    };
    let first = scope.import(vec![event(0), event(1)]).await?;
    let second = scope.import(vec![event(1), event(2)]).await?;
    assert_eq!((first.stored, first.skipped, second.stored, second.skipped), (2, 0, 1, 1));
    let events = read_all(scope, Query::stream("imported")).await?;
    let kept: Vec<_> =
        events.iter().map(|it| (it.position() - base, it.version(), it.at())).collect();
    assert_eq!(kept, [(0, 5, at), (10, 6, at), (20, 7, at)]);
    let taken = conflict(scope.import(vec![note(0).imported_from(base + 15, None)]).await);
    assert!(matches!(taken, Conflict::Placement { .. }), "{taken:?}");
    assert!(scope.append_to("imported", 7, note(0)).await?.first > base + 20);
    Ok(())
}

async fn the_position_of_a_deleted_event_is_not_used_again(scope: &Scope) -> Checked {
    let last = scope.append_to("newest", 0, note(0)).await?.last;
    scope.delete("newest").await?;
    assert!(scope.info().await?.head >= last);
    assert!(scope.append(note(0)).await?.first > last);
    Ok(())
}

async fn streams_are_listed_by_prefix_in_pages(scope: &Scope) -> Checked {
    let names = ["list_B", "list_a", "list_a-1", "list_é"];
    scope.append((names.map(|it| note(0).stream(it)), note(0).stream("list-other"))).await?;
    let list = async |after| -> Checked<Vec<String>> {
        Ok(scope.streams("list_", after, 3).await?.into_iter().map(|it| it.name).collect())
    };
    assert_eq!(list("").await?, names[..3]);
    assert_eq!(list("list_a-1").await?, names[3..]);
    assert_eq!(scope.stream("list_").await?, None);
    Ok(())
}

async fn a_truncated_stream_keeps_its_version(scope: &Scope) -> Checked {
    let event = |at: usize| note(at).tag("cut").id(format!("cut-{at}"));
    let first = scope.append_to("cut", 0, (1..=80).map(event).collect::<Vec<_>>()).await?.first;
    assert_eq!((scope.truncate("cut", 41).await?, scope.truncate("cut", 41).await?), (40, 0));
    for query in [Query::stream("cut"), Query::tag("cut")] {
        assert_eq!(numbers(&read_all(scope, query).await?), (41..=80).collect::<Vec<_>>());
    }
    assert_eq!((scope.event_at(first).await?, scope.find("cut-1").await?), (None, None));
    assert_eq!(scope.truncate("cut", u64::MAX).await?, 40);
    let info = StreamInfo { name: "cut".into(), version: 80, events: 0, is_deleted: false };
    assert_eq!(scope.stream("cut").await?, Some(info));
    let appended = scope.append_to("cut", 80, event(81)).unless(Query::tag("cut"), 0).await?;
    assert_eq!(appended.version, 81);
    assert_eq!(numbers(&read_all(scope, Query::stream("cut")).await?), [81]);
    assert!(matches!(scope.truncate("cut-missing", 1).await, Err(EventError::NotFound(_))));
    Ok(())
}

async fn a_deleted_stream_accepts_no_event(scope: &Scope) -> Checked {
    let events = [(1, "gone"), (2, "gone-not"), (3, "gone")];
    scope.append(events.map(|(at, stream)| note(at).stream(stream).tag("gone"))).await?;
    assert_eq!((scope.delete("gone").await?, scope.delete("gone").await?), (2, 0));
    assert_eq!(numbers(&read_all(scope, Query::tag("gone")).await?), [2]);
    let info = StreamInfo { name: "gone".into(), version: 2, events: 0, is_deleted: true };
    assert_eq!(scope.stream("gone").await?, Some(info));
    let refused = conflict(scope.append_to("gone", Expected::Any, note(4)).await);
    assert_eq!(refused, Conflict::Deleted { stream: "gone".into() });
    Ok(())
}

async fn forgetting_a_subject_removes_only_its_data(scope: &Scope) -> Checked {
    let event = |at, subject: &str| note(at).subject(subject).id(format!("personal-{at}"));
    let append = || scope.append_to("personal", 0, [event(1, "ada"), event(2, "bob")]);
    assert_eq!((append().await?.stored, append().await?.stored), (2, 0));
    assert_eq!(numbers(&read_all(scope, Query::stream("personal")).await?), [1, 2]);
    assert_eq!((scope.forget("ada").await?, scope.forget("ada").await?), (true, false));
    scope.append_to("personal", 2, event(3, "ada")).await?;
    let events = read_all(scope, Query::stream("personal")).await?;
    assert!(events[0].is_forgotten() && events[0].data().is_empty());
    assert_eq!((events[0].subject(), numbers(&events[1..])), (Some("ada"), vec![2, 3]));
    Ok(())
}

async fn a_follower_gets_past_and_live_events_once_and_in_order(scope: &Scope) -> Checked {
    let query = Query::all().in_streams("followed-");
    let skipped = scope.append_to("followed-past", 0, note(0)).await?.last;
    scope.append_to("followed-past", 1, notes(1..=2)).await?;
    let mut follow = scope.follow(query.clone(), skipped);
    let mut seen = vec![follow.next().await?];
    let write = async |writer: usize| -> Checked {
        for version in 0..5 {
            scope.append_to(&format!("followed-{writer}"), version, note(writer)).await?;
        }
        Ok(())
    };
    let read = async {
        while seen.len() < 22 {
            seen.extend(follow.next_page().await?);
        }
        Ok(())
    };
    let written = async { join_all((0..4).map(&write)).await.into_iter().collect::<Checked>() };
    tokio::try_join!(read, written)?;
    assert_eq!(seen, read_all(scope, query).await?[1..]);
    Ok(())
}
