//! Cases for appends: versions, ids, conditions and limits.

use futures_util::future::join_all;
use purlin_core::TraceContext;

use super::{Case, Checked, cases, conflict, note, notes, numbers, read_all};
use crate::{
    Conflict, Event, EventError, Expected, NewEvent, Query, Scope,
    limits::{EVENT_BYTES_MAX, EVENTS_MAX, TAGS_MAX, TERMS_MAX, TEXT_BYTES_MAX},
};

pub(super) fn all(scope: &Scope) -> Vec<Case<'_>> {
    cases![scope:
        a_wrong_expected_version_is_refused_with_the_actual_one,
        a_batch_is_stored_whole_or_not_at_all,
        a_repeated_batch_is_stored_once,
        an_id_is_refused_with_other_data_or_in_another_batch,
        a_condition_fails_only_for_a_later_matching_event,
        a_page_guards_an_append,
        one_of_several_racing_conditions_holds,
        one_of_several_racing_versions_holds,
        racing_repetitions_store_one_event,
        input_above_a_limit_is_refused,
        an_event_keeps_its_bytes_and_all_fields,
    ]
}

async fn a_wrong_expected_version_is_refused_with_the_actual_one(scope: &Scope) -> Checked {
    let refuses = async |expected: Expected, actual| {
        let refused = conflict(scope.append_to("versions", expected, note(0)).await);
        assert_eq!(refused, Conflict::Version { stream: "versions".into(), expected, actual });
    };
    refuses(Expected::Exists, 0).await;
    refuses(Expected::Version(1), 0).await;
    assert_eq!(scope.stream("versions").await?, None);
    assert_eq!(scope.append_to("versions", Expected::None, notes(1..=2)).await?.version, 2);
    for expected in [Expected::None, 0.into(), 1.into(), 3.into(), u64::MAX.into()] {
        refuses(expected, 2).await;
    }
    for (expected, version) in [(2.into(), 3), (Expected::Exists, 4), (Expected::Any, 5)] {
        assert_eq!(scope.append_to("versions", expected, note(0)).await?.version, version);
    }
    let events = read_all(scope, Query::stream("versions")).await?;
    assert_eq!(events.iter().map(Event::version).collect::<Vec<_>>(), [1, 2, 3, 4, 5]);
    Ok(())
}

async fn a_batch_is_stored_whole_or_not_at_all(scope: &Scope) -> Checked {
    let batch = || {
        let events =
            [note(1).stream("batch-a"), note(2).stream("batch-b"), note(3).stream("batch-a")];
        scope.append(events.map(|event| event.tag("batch"))).expect("batch-a", 0)
    };
    conflict(batch().expect("batch-b", 1).await);
    conflict(batch().expect("batch-unwritten", Expected::Exists).await);
    let invalid = scope.append([note(1).tag("batch"), note(2).tag("")]).await;
    assert!(matches!(invalid, Err(EventError::Invalid(_))), "{invalid:?}");
    assert_eq!(read_all(scope, Query::tag("batch")).await?, []);

    let appended = batch().expect("batch-b", 0).await?;
    let events = read_all(scope, Query::tag("batch")).await?;
    assert_eq!(numbers(&events), [1, 2, 3]);
    assert_eq!(events.iter().map(Event::version).collect::<Vec<_>>(), [1, 1, 2]);
    assert_eq!((appended.first, appended.last), (events[0].position(), events[2].position()));
    assert_eq!((appended.version, appended.stored), (2, 3));
    Ok(())
}

async fn a_repeated_batch_is_stored_once(scope: &Scope) -> Checked {
    let append = || {
        let events = [note(1).id("again-1"), note(2).id("again-2")];
        scope.append_to("again", 0, events).unless(Query::stream("again"), 0)
    };
    let first = append().await?;
    scope.append_to("again", 2, note(3)).await?;
    let second = append().await?;
    assert_eq!((second.first, second.last, second.version), (first.first, first.last, 2));
    assert_eq!((first.stored, second.stored), (2, 0));
    assert_eq!(numbers(&read_all(scope, Query::stream("again")).await?), [1, 2, 3]);
    Ok(())
}

async fn an_id_is_refused_with_other_data_or_in_another_batch(scope: &Scope) -> Checked {
    let event = |number, id: &str| note(number).tag("ids").id(id);
    let position = scope.append(event(1, "taken")).await?.last;
    for events in [
        vec![event(2, "taken")],
        vec![event(1, "taken").stream("ids")],
        vec![event(1, "taken"), event(2, "free")],
        vec![event(2, "free"), event(1, "taken")],
    ] {
        let refused = conflict(scope.append(events).await);
        assert_eq!(refused, Conflict::Id { id: "taken".into(), position });
    }
    let twice = scope.append([event(2, "free"), event(2, "free")]).await;
    assert!(matches!(twice, Err(EventError::Invalid(_))), "{twice:?}");

    let position = scope.append(note(3).tag("ids")).await?.last;
    let events = read_all(scope, Query::tag("ids")).await?;
    assert_eq!(numbers(&events), [1, 3]);
    let id = events[1].id().into_owned();
    assert_eq!(scope.find(&id).await?.as_ref(), Some(&events[1]), "an assigned id is found");
    assert_eq!(conflict(scope.append(event(4, &id)).await), Conflict::Id { id, position });
    assert_eq!(scope.find("free").await?, None);
    Ok(())
}

async fn a_condition_fails_only_for_a_later_matching_event(scope: &Scope) -> Checked {
    let event = NewEvent::new("Guarded", "1").tag("guard:a").tag("guard:b").stream("guard-1");
    let event = event.causation("guard-cause").correlation("guard-process");
    let position = scope.append(event.clone()).await?.last;
    let last = scope.append(event).await?.last;
    for query in [
        Query::tag("guard:a"),
        Query::tag("guard:a").with_tag("guard:b").of_kinds(["Other", "Guarded"]),
        Query::tag("guard:c").or(Query::stream("guard-1")),
        Query::all().of_kinds(["Guarded"]),
        Query::all().in_streams("guard-"),
        Query::all().with_causation("guard-cause"),
        Query::all().with_correlation("guard-process"),
    ] {
        for (after, position) in [(0, position), (position - 1, position), (position, last)] {
            let refused = conflict(scope.append(note(0)).unless(query.clone(), after).await);
            assert_eq!(refused, Conflict::Condition { position }, "{query} after {after}");
        }
        scope.append(note(0)).unless(query, last).await?;
    }
    for query in [
        Query::tag("guard:a").with_tag("guard:c"),
        Query::tag("guard:a").of_kinds(["Other"]),
        Query::tag("guard:"),
        Query::stream("guard-"),
    ] {
        scope.append(note(0)).unless(query, 0).await?;
    }
    let beyond = scope.append(note(0)).unless(Query::all(), 1 << 40).await;
    assert!(matches!(beyond, Err(EventError::Invalid(_))), "{beyond:?}");
    Ok(())
}

async fn a_page_guards_an_append(scope: &Scope) -> Checked {
    let event = || note(0).tag("paged-guard");
    let empty = scope.read(Query::tag("paged-guard")).await?;
    scope.append([event(), event()]).unless_changed(&empty).await?;
    conflict(scope.append(event()).unless_changed(&empty).await);
    let partial = scope.read(Query::tag("paged-guard")).limit(1).await?;
    conflict(scope.append(event()).unless_changed(&partial).await);
    let whole = scope.read(Query::tag("paged-guard")).await?;
    scope.append(event()).unless_changed(&whole).await?;
    Ok(())
}

async fn one_of_several_racing_conditions_holds(scope: &Scope) -> Checked {
    // The conditions differ, and each one matches the events of all other appends.
    let append = |at: usize| {
        let query = match at % 4 {
            0 => Query::tag("seat:1"),
            1 => Query::all().of_kinds(["Seated"]),
            2 => Query::all().in_streams("seat-"),
            _ => Query::tag("row:1").with_tag("seat:1"),
        };
        let event = NewEvent::new("Seated", "1").tag("seat:1").tag("row:1");
        scope.append(event.stream(format!("seat-{at}"))).unless(query, 0).into_future()
    };
    let (done, refused): (Vec<_>, _) =
        join_all((0..16).map(append)).await.into_iter().partition(Result::is_ok);
    let events = read_all(scope, Query::tag("seat:1")).await?;
    assert_eq!((done.len(), events.len()), (1, 1));
    for result in refused {
        assert_eq!(conflict(result), Conflict::Condition { position: events[0].position() });
    }
    Ok(())
}

async fn one_of_several_racing_versions_holds(scope: &Scope) -> Checked {
    for version in 0..2 {
        let append = |at| scope.append_to("race", version, note(at)).into_future();
        let results = join_all((0..8).map(append)).await;
        let refused = results.into_iter().filter(Result::is_err).map(conflict);
        let (expected, actual) = (version.into(), version + 1);
        let wanted = Conflict::Version { stream: "race".into(), expected, actual };
        assert_eq!(refused.collect::<Vec<_>>(), vec![wanted; 7]);
    }
    Ok(())
}

async fn racing_repetitions_store_one_event(scope: &Scope) -> Checked {
    let append = |_| scope.append(note(1).id("racing-id")).into_future();
    let results = join_all((0..8).map(append)).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    assert_eq!(results.iter().map(|it| it.stored).sum::<usize>(), 1);
    assert!(results.iter().all(|it| it.last == results[0].last), "{results:?}");
    Ok(())
}

async fn input_above_a_limit_is_refused(scope: &Scope) -> Checked {
    let sized = |size| NewEvent::new("Large", vec![b'x'; size]).tag("limits");
    let tagged = |count| (0..count).fold(note(0), |event, at| event.tag(format!("limit:{at}")));
    let wide = Query::all().of_kinds((0..=TERMS_MAX).map(|at| at.to_string()));
    for append in [
        scope.append(sized(EVENT_BYTES_MAX + 1)),
        scope.append(vec![sized(EVENT_BYTES_MAX - 1_000); 3]),
        scope.append(notes(0..=EVENTS_MAX)),
        scope.append(tagged(TAGS_MAX + 1)),
        scope.append(sized(1)).unless(wide, 0),
    ] {
        let refused = append.await;
        assert!(matches!(refused, Err(EventError::TooLarge { .. })), "{refused:?}");
    }
    for append in [
        scope.append(()),
        scope.append(NewEvent::new("", "1")),
        scope.append(sized(1).stream("s".repeat(TEXT_BYTES_MAX + 1))),
        scope.append(sized(1).tag("line\nbreak")),
        scope.append(sized(1).id("nul\0")),
        scope.append(sized(1).metadata("{")),
        scope.append(sized(1).imported_from(1 << 40, None)),
        scope.append(sized(1)).unless(Query::tag("a"), 0).unless(Query::tag("b"), 0),
    ] {
        let refused = append.await;
        assert!(matches!(refused, Err(EventError::Invalid(_))), "{refused:?}");
    }
    assert!(scope.read(Query::all()).limit(0).await.is_err());
    assert!(scope.read(Query::all()).limit(EVENTS_MAX + 1).await.is_err());

    let longest = "s".repeat(TEXT_BYTES_MAX);
    scope.append(tagged(TAGS_MAX).stream(&longest).id(&longest)).await?;
    scope.append_to("largest", 0, sized(EVENT_BYTES_MAX - 1_000)).await?;
    let events = read_all(scope, Query::tag("limits")).await?;
    assert_eq!(
        events.iter().map(|it| it.data().len()).collect::<Vec<_>>(),
        [EVENT_BYTES_MAX - 1_000]
    );
    // Later cases read all events.
    scope.delete("largest").await?;
    Ok(())
}

async fn an_event_keeps_its_bytes_and_all_fields(scope: &Scope) -> Checked {
    let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".parse::<TraceContext>();
    let trace = trace.ok().ok_or("the trace context is invalid")?;
    let metadata = r#"{ "user":"zoë",  "a":1.50, "a":"\u0000" }"#;
    let event = NewEvent::new("Kept ✓", "{}").id("kept'1").schema(u32::MAX).stream("kept/ä");
    let event = event.tag("z").tag(r#"a,"{b}\"#).tag("z").causation("c%").correlation("r_");
    let position = scope.append(event.trace(trace).metadata(metadata)).await?.last;
    let event = scope.event_at(position).await?.ok_or("the event is missing")?;
    assert_eq!((&*event.id(), event.kind(), event.schema()), ("kept'1", "Kept ✓", u32::MAX));
    assert_eq!((event.stream(), event.version()), (Some("kept/ä"), 1));
    assert_eq!(event.tags().collect::<Vec<_>>(), ["z", r#"a,"{b}\"#]);
    assert_eq!((event.causation(), event.correlation()), (Some("c%"), Some("r_")));
    assert_eq!((event.trace(), event.metadata()), (Some(trace), Some(metadata)));
    assert!(event.at().as_millis() > 0 && event.subject().is_none());
    assert_eq!(scope.find("kept'1").await?, Some(event));

    let all = [Vec::new(), (0..=255).collect(), br#"{"b": 1.0,  "a":1e3, "a":"\u0000"} "#.to_vec()];
    scope.append(all.clone().map(|data| NewEvent::new("Bytes", data))).await?;
    let events = read_all(scope, Query::all().of_kinds(["Bytes"])).await?;
    assert_eq!(events.iter().map(|it| it.data().to_vec()).collect::<Vec<_>>(), all);
    assert_eq!((events[0].stream(), events[0].version(), events[0].metadata()), (None, 0, None));
    Ok(())
}
