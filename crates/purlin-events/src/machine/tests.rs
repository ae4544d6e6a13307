use std::ops::Bound::Unbounded;

use purlin_core::Rng;
use purlin_core::postcard;

use super::*;
use crate::{
    Appended, Event, NewEvent, Query, append::Draft, replicated::decode_page, skips::Saved,
};

fn append(rows: &mut Rows, events: &[NewEvent]) {
    let draft = |it: &NewEvent| Draft { body: it.body().unwrap(), ..Draft::default() };
    let command = AppendCommand {
        events: events.iter().map(draft).collect(),
        nonce: 7,
        ..Default::default()
    };
    events::append(rows, &command, 1_000).unwrap();
}

fn read(
    rows: &Rows,
    query: &Query,
    range: (u64, u64),
    is_backward: bool,
    limit: usize,
) -> Vec<Event> {
    let (after, before) = range;
    let mut request = ReadRequest { query: query.clone(), after, before, is_backward, limit };
    let mut all = Vec::new();
    loop {
        let answer = EventMachine::query(rows, &encode(&Question::Read(request.clone()))).unwrap();
        let page = decode_page(answer.answer.into()).unwrap();
        all.extend(page.events);
        let Some(next) = page.next else { return all };
        *(if is_backward { &mut request.before } else { &mut request.after }) = next;
    }
}

fn violations(rows: &Rows) -> Vec<String> {
    Violations::of(|found| invariants::find(rows, found))
}

#[test]
fn the_invariant_check_finds_what_a_missing_row_breaks() {
    for (row, violation) in [
        (&b"e\0\0\0\0\0\0\0\x01"[..], "the index of hkPaid differs from its events"),
        (b"hscart", "the index lacks hscart"),
        (b"ia", "the index of ids differs from the events"),
        (b"p", "event 1 is beyond head 0"),
    ] {
        let mut rows = Rows::default();
        append(&mut rows, &[NewEvent::new("Paid", "{}").stream("cart").id("a")]);
        rows.delete(row);
        assert!(violations(&rows).iter().any(|it| it == violation), "{:?}", violations(&rows));
    }
}

#[test]
fn the_index_agrees_with_a_plain_filter_after_appends_and_cuts() {
    let (mut rng, mut rows) = (Rng::from_seed(1), Rows::default());
    let name = |rng: &mut Rng, letter: char| format!("{letter}{}", rng.below(3));
    for round in 0..60_u64 {
        let event = |_| {
            let event = NewEvent::new(name(&mut rng, 'k'), "{}").stream(name(&mut rng, 's'));
            event.tag(name(&mut rng, 't')).tag(name(&mut rng, 't'))
        };
        append(&mut rows, &(0..12).map(event).collect::<Vec<_>>());
        if round % 7 == 6 {
            let (stream, before) = (name(&mut rng, 's'), rng.next_u64() % (5 * round));
            events::cut(&mut rows, &Cut { stream, before, deletes: false, version_min: 0 });
        }
        assert_eq!(violations(&rows), [""; 0]);
        let query = match rng.below(4) {
            0 => Query::stream(name(&mut rng, 's')),
            1 => Query::tag(name(&mut rng, 't')).with_tag(name(&mut rng, 't')),
            2 => Query::all().of_kinds([name(&mut rng, 'k'), name(&mut rng, 'k')]),
            _ => Query::tag(name(&mut rng, 't')).or(Query::stream(name(&mut rng, 's'))),
        };
        let range =
            (rng.next_u64() % (6 * round + 1), 6 * round + rng.next_u64() % (9 * round + 1));
        let mut expected = read(&rows, &Query::all(), range, false, 1_000);
        expected.retain(|event| query.matches(event));
        assert_eq!(read(&rows, &query, range, false, 17), expected, "{query} in {range:?}");
        expected.reverse();
        assert_eq!(read(&rows, &query, range, true, 17), expected, "{query} in {range:?}");
    }
}

#[test]
fn a_deleted_stream_leaves_no_tag_and_no_id() {
    let mut rows = Rows::default();
    let event = |n| NewEvent::new("Paid", "{}").stream("s").tag("email:ada").id(format!("id{n}"));
    append(&mut rows, &(0..70).map(event).collect::<Vec<_>>());
    let cut = Cut { stream: "s".to_owned(), before: u64::MAX, deletes: true, version_min: 0 };
    assert_eq!(events::cut(&mut rows, &cut), 70);
    let keys: Vec<_> = rows.range(Unbounded, Unbounded).map(|(key, _)| key.to_vec()).collect();
    assert_eq!(keys, [&b"hss"[..], b"p"]);
}

#[test]
fn merged_commands_succeed_or_fail_separately() {
    let append = |expected: u64| {
        let body = NewEvent::new("A", "1").stream("s").body().unwrap();
        let (events, expected) =
            (vec![Draft { body, ..Draft::default() }], vec![("s".into(), expected.into())]);
        Bytes::from(encode(&Command::Append(AppendCommand {
            events,
            expected,
            ..Default::default()
        })))
    };
    let nested = encode(&Command::Merged(vec![append(1)])).into();
    let merged = encode(&Command::Merged(vec![append(0), append(0), nested, append(1)]));
    let reply = apply(&mut Rows::default(), &merged, 0, true);
    let replies: Result<Vec<&[u8]>, Rejection> = postcard::from_bytes(&reply).unwrap();
    let position = |it| postcard::from_bytes::<Result<Appended, Rejection>>(it).unwrap().ok();
    let positions: Vec<_> =
        replies.unwrap().into_iter().map(|it| Some(position(it)?.last)).collect();
    assert_eq!(positions, [Some(1), None, None, Some(2)]);
}

#[test]
fn format_1_is_written_unchanged() {
    let mut rows = Rows::default();
    let body = NewEvent::new("A", "1").stream("s").id("x").body().unwrap();
    let events = vec![Draft { body, ..Draft::default() }];
    let command = AppendCommand { events, nonce: 7, ..AppendCommand::default() };
    events::append(&mut rows, &command, 5).unwrap();
    assert_eq!(
        encode(&Command::Append(command)),
        b"\0\x01\x0a\x1b\x01\x01\x01\x01\x01As1x\0\0\0\0\0\0\x07\0\0"
    );
    commit(&mut rows, &Commit { checks: Vec::new(), writes: vec![("k".into(), Some("v".into()))] });
    let show = |bytes: &[u8]| bytes.escape_ascii().to_string().replace("\\x0", "");
    let all =
        rows.range(Unbounded, Unbounded).map(|(key, row)| format!("{} {}", show(&key), show(&row)));
    let expected = [
        "e00000001 1570000000\\x1b11111As1x",
        "hkA 00111",
        "hss 10111",
        "ix 00000001",
        "p 00000001",
        "rk 00000001v",
        "v 00000001",
    ];
    assert_eq!(all.collect::<Vec<_>>(), expected);
}

#[test]
fn a_scope_needs_version_2_only_after_a_raise() {
    let (mut rows, commands) = (Rows::default(), raise(1, &Saved::default()));
    append(&mut rows, &[NewEvent::new("Paid", "{}")]);
    assert!(!EventMachine::wants_upgrade(&rows));
    apply(&mut rows, &commands[0], 0, true);
    assert!(EventMachine::wants_upgrade(&rows));
    assert_eq!(Vec::from_iter(commands.iter().map(EventMachine::since)), [1, 2]);
}

#[test]
fn after_a_raise_an_import_keeps_its_position_and_an_append_skips() {
    let (mut rows, event) = (Rows::default(), NewEvent::new("Paid", "{}"));
    raise(1, &Saved::default()).iter().for_each(|it| drop(apply(&mut rows, it, 0, true)));
    let events = vec![Draft { body: event.body().unwrap(), position: Some(3), ..Draft::default() }];
    events::append(&mut rows, &AppendCommand { events, is_import: true, ..Default::default() }, 0)
        .unwrap();
    append(&mut rows, &[event.clone(), event]);
    let all = read(&rows, &Query::all(), (0, u64::MAX), false, 10);
    assert_eq!(Vec::from_iter(all.iter().map(Event::position)), [3, 100_000_001, 100_000_002]);
    let stored = br#"{"at_us":1,"floor":100000000,"ranges":[[3,100000000]]}"#;
    assert_eq!(rows.get(b"rf/skips").unwrap()[8..], stored[..]);
    assert_eq!(violations(&rows), [""; 0]);
}
