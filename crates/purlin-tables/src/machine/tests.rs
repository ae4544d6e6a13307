use std::collections::BTreeMap;

use purlin_core::Rng;
use purlin_core::postcard;

use super::*;
use crate::{ChangeKind, Comparison, IndexState, Json, query::condition, value::Object};

/// A machine with one table, whose key is `id`.
struct Harness {
    rows: Rows,
    now_ms: u64,
}

const TABLE: u32 = 1;

impl Harness {
    fn new(definition: Definition) -> Self {
        let mut harness = Self { rows: Rows::default(), now_ms: 0 };
        harness.define(definition).unwrap();
        harness
    }

    fn step<T>(&mut self, step: impl FnOnce(&mut Machine<'_>) -> T) -> T {
        let mut machine = Machine::new(&mut self.rows, Time { log_ms: self.now_ms, wall_ms: 0 });
        let result = step(&mut machine);
        machine.finish();
        result
    }

    fn execute(&mut self, command: &Command<'_>) -> Result<Reply, Rejection> {
        postcard::from_bytes(&self.step(|machine| machine.apply(&encode(command)))).unwrap()
    }

    fn define(&mut self, definition: Definition) -> Result<Reply, Rejection> {
        self.execute(&Command::Define(definition, 3))
    }

    /// Runs the background work that is due within `ms`.
    fn wait(&mut self, ms: u64) {
        let end = self.now_ms + ms;
        while let Some(due) = State::read(&self.rows).due.filter(|due| *due <= end) {
            self.now_ms = due;
            self.step(|machine| machine.work());
        }
        self.now_ms = end;
    }

    fn schema(&self) -> Schema {
        Schema::read(&self.rows, TABLE).unwrap()
    }

    fn key(&self, row: &str) -> Vec<u8> {
        let row = Object::parse(row.trim_start_matches('-').as_bytes()).unwrap();
        self.schema().key_of(&row).unwrap()
    }

    /// A row after `-` is deleted.
    fn commit(&mut self, base: Commit<'_>, rows: &[&str], ttl: Ttl) -> Result<Reply, Rejection> {
        let keyed = BTreeMap::from_iter(rows.iter().map(|row| (self.key(row), *row)));
        let writes = keyed.iter().map(|(key, row)| {
            (
                &key[..],
                (!row.starts_with('-')).then_some(Put {
                    json: row.as_bytes(),
                    version: 1,
                    is_version_assumed: false,
                    ttl,
                }),
            )
        });
        self.execute(&Command::Commit(Commit { writes: writes.collect(), ..base }))
    }

    fn write(&mut self, rows: &[&str]) -> Result<Reply, Rejection> {
        self.commit(Commit::default(), rows, Ttl::Keep)
    }

    fn all(&self, mut select: Select) -> Vec<String> {
        let mut found = Vec::new();
        loop {
            let page = select.page(&self.rows).unwrap();
            let text =
                |row: &RawRow| String::from_utf8(Header::split(&row.stored).1.to_vec()).unwrap();
            found.extend(page.rows.iter().map(text));
            select.after = page.next;
            if select.after.is_none() {
                return found;
            }
        }
    }

    fn changes(&self, after: u64) -> Result<ChangePage, Rejection> {
        Changes { table: Some(TABLE), after, through: u64::MAX }.read(&self.rows)
    }
}

fn table() -> Definition {
    Definition::new("t", ["id"])
}

fn select(conditions: &[(&str, Comparison, &str)]) -> Select {
    let each = conditions
        .iter()
        .map(|(field, how, value)| condition(field, *how, &[Json::parse(*value).unwrap()]));
    Select {
        table: TABLE,
        conditions: each.map(Result::unwrap).collect(),
        limit: 2,
        ..Select::default()
    }
}

#[test]
fn random_writes_and_queries_agree_with_a_plain_list() {
    use Comparison::{Eq, Ge, Gt, Le, Lt, Ne};
    for seed in 0..20 {
        let (mut rng, mut model) = (Rng::from_seed(seed), BTreeMap::new());
        let mut harness = Harness::new(table().unique(["u"]));
        for step in 0..150 {
            let [id, a, b, u] = [25, 4, 4, 40].map(|bound| rng.below(bound));
            let row = format!(r#"{{"id":{id},"a":{a},"b":{b},"u":{u}}}"#);
            if rng.chance(0.2) {
                harness.write(&[&format!("-{row}")]).unwrap();
                model.remove(&id);
            } else if harness.write(&[&row]).is_ok() {
                model.insert(id, (row, [id, a, b, u]));
            } else {
                assert!(
                    model.values().any(|(_, other)| other[3] == u && other[0] != id),
                    "seed {seed}"
                );
            }
            if step == 50 {
                harness.define(table().index(["a", "b"])).unwrap();
            }
            harness.wait(2);
            assert_eq!(verify::differences(&harness.rows), [""; 0], "seed {seed}");

            let first = rng.below(4);
            let tests = [first, (first + 1) % 4]
                .map(|field| (field, [Eq, Eq, Ne, Lt, Le, Gt, Ge][rng.below(7)], rng.below(5)));
            let texts = tests
                .map(|(field, how, value)| (["id", "a", "b", "u"][field], how, value.to_string()));
            let select =
                select(&texts.each_ref().map(|(field, how, value)| (*field, *how, value.as_str())));
            let mut found = harness.all(Select { may_scan: true, ..select.clone() });
            let backward = harness.all(Select { may_scan: true, is_backward: true, ..select });
            assert!(found.iter().eq(backward.iter().rev()), "seed {seed}");
            let holds = |values: &[usize; 4]| {
                tests.iter().all(|(field, how, value)| match values[*field].cmp(value) {
                    std::cmp::Ordering::Less => [Ne, Lt, Le].contains(how),
                    std::cmp::Ordering::Equal => [Eq, Le, Ge].contains(how),
                    std::cmp::Ordering::Greater => [Ne, Gt, Ge].contains(how),
                })
            };
            let mut expected: Vec<_> =
                model.values().filter(|it| holds(&it.1)).map(|it| it.0.clone()).collect();
            found.sort();
            expected.sort();
            assert_eq!(found, expected, "seed {seed}: {texts:?}");
        }
        assert_eq!(harness.schema().indexes[1].state, IndexState::Ready);
    }
}

#[test]
fn a_duplicate_refuses_the_whole_commit_but_an_exchange_succeeds() {
    let mut harness = Harness::new(table().unique(["u"]));
    harness
        .write(&[
            r#"{"id":1,"u":"a"}"#,
            r#"{"id":2,"u":"b"}"#,
            r#"{"id":3}"#,
            r#"{"id":4,"u":null}"#,
        ])
        .unwrap();
    for rows in [
        [r#"{"id":5,"u":"c"}"#, r#"{"id":6,"u":"a"}"#],
        [r#"{"id":1,"u":"a"}"#, r#"{"id":6,"u":"a"}"#],
    ] {
        assert!(
            matches!(harness.write(&rows), Err(Rejection::Duplicate(why)) if why.contains("row 6"))
        );
    }
    assert_eq!(harness.schema().rows, 4);
    harness.write(&[r#"{"id":1,"u":"b"}"#, r#"{"id":2,"u":"a"}"#]).unwrap();
}

#[test]
fn a_unique_index_over_duplicates_fails_and_can_be_built_again() {
    let mut harness = Harness::new(table());
    for id in 0..10 {
        harness.write(&[&format!(r#"{{"id":{id},"u":{}}}"#, id % 9)]).unwrap();
    }
    harness.define(table().unique(["u"])).unwrap();
    harness.wait(1_000);
    assert!(
        matches!(&harness.schema().indexes[0].state, IndexState::Failed(why) if why.contains("row 9"))
    );
    assert_eq!(layout::rest_of(&harness.rows, b"i", 1).count(), 0);
    harness.write(&[r#"-{"id":9}"#]).unwrap();
    harness.define(table().unique(["u"])).unwrap();
    harness.wait(1_000);
    assert_eq!(harness.schema().indexes[0].state, IndexState::Ready);
}

#[test]
fn a_row_expires_after_its_time_and_a_replacement_keeps_that_time() {
    let mut harness = Harness::new(table().index(["a"]));
    harness.commit(Commit::default(), &[r#"{"id":1}"#, r#"{"id":2}"#], Ttl::Millis(100)).unwrap();
    harness.write(&[r#"{"id":1,"a":1}"#]).unwrap();
    harness.commit(Commit::default(), &[r#"{"id":2}"#], Ttl::Never).unwrap();
    harness.wait(100);
    assert_eq!(harness.schema().rows, 2);
    harness.wait(1);
    assert_eq!(harness.all(select(&[])), [r#"{"id":2}"#]);
    let (_, kind, row) = harness.changes(0).unwrap().changes.pop().unwrap();
    assert_eq!((kind, Header::split(&row).1), (ChangeKind::Expired, &b"1"[..]));
    assert_eq!(
        (verify::differences(&harness.rows), State::read(&harness.rows).due),
        (Vec::new(), None)
    );
}

#[test]
fn a_range_conflicts_only_with_changes_of_its_own_rows() {
    for (change, conflicts) in [
        (r#"{"id":4,"a":1,"b":1}"#, true),
        (r#"{"id":1,"a":1,"b":1}"#, true),
        (r#"{"id":1,"a":1,"b":2}"#, true),
        (r#"-{"id":1}"#, true),
        (r#"{"id":4,"a":1,"b":2}"#, false),
        (r#"{"id":2,"a":3,"b":1}"#, false),
    ] {
        let mut harness = Harness::new(table().index(["a"]));
        harness.write(&[r#"{"id":1,"a":1,"b":1}"#, r#"{"id":2,"a":2,"b":1}"#]).unwrap();
        let select = select(&[("a", Comparison::Eq, "1"), ("b", Comparison::Eq, "1")]);
        let RawPage { prefix, next, revision, rows, .. } = select.page(&harness.rows).unwrap();
        let ranges =
            vec![RangeCheck { select, prefix, through: next, count: rows.len(), revision }];
        harness.write(&[change]).unwrap();
        let commit = Commit { checks: Checks { rows: Vec::new(), ranges }, ..Commit::default() };
        let reply = harness.commit(commit, &[], Ttl::Keep).unwrap();
        assert_eq!(matches!(reply, Reply::Conflict(_)), conflicts, "{change}");
    }
}

#[test]
fn a_reservation_blocks_later_writers_until_its_holder_commits_or_its_time_ends() {
    for holder_commits in [true, false] {
        let (mut harness, row) = (Harness::new(table()), r#"{"id":1}"#);
        harness.write(&[row]).unwrap();
        let key = harness.key(row);
        let claim = Some(Claim { prefixes: vec![key.clone().into()], for_ms: 100 });
        let checks = Checks { rows: vec![(&key, 0)], ranges: Vec::new() };
        let reply =
            harness.commit(Commit { checks, claim, ..Commit::default() }, &[row], Ttl::Keep);
        let Ok(Reply::Conflict(Conflict { ticket, .. })) = reply else { panic!("{reply:?}") };
        assert!(matches!(
            harness.write(&[row]),
            Ok(Reply::Conflict(Conflict { is_reserved: true, .. }))
        ));
        if holder_commits {
            let reply = harness.commit(Commit { ticket, ..Commit::default() }, &[row], Ttl::Keep);
            assert!(matches!(reply, Ok(Reply::Done(..))));
        } else {
            harness.wait(100);
        }
        assert!(matches!(harness.write(&[row]), Ok(Reply::Done(..))));
    }
}

#[test]
fn a_reader_whose_revision_a_recovery_has_skipped_gets_a_gap() {
    let mut harness = Harness::new(table());
    harness.write(&[r#"{"id":1}"#]).unwrap();
    let kept = harness.schema().revision;
    harness.execute(&Command::Raise(1 << 50)).unwrap();
    for new_changes in [0, 1] {
        assert_eq!(harness.changes(kept + 1).unwrap_err(), Rejection::Gap(kept + 1));
        for (after, count) in [(0, 1), (kept, 0), (1 << 50, 0)] {
            assert_eq!(harness.changes(after).unwrap().changes.len(), count + new_changes);
        }
        harness.write(&[r#"{"id":2}"#]).unwrap();
    }
}

#[test]
fn the_changes_are_bounded_and_a_late_reader_gets_a_gap() {
    let mut harness = Harness::new(table());
    let row = format!(r#"{{"id":1,"text":"{}"}}"#, "x".repeat(1_000_000));
    let key = harness.key(&row);
    let put = Put { json: row.as_bytes(), version: 1, is_version_assumed: false, ttl: Ttl::Keep };
    for _ in 0..70 {
        let commit = Commit { writes: vec![(&key, Some(put.clone()))], ..Commit::default() };
        harness.step(|machine| machine.commit(&commit)).unwrap();
    }
    assert_eq!(
        [2, 72].map(|after| harness.changes(after).err()),
        [2, 72].map(|it| Some(Rejection::Gap(it)))
    );
    assert_eq!(harness.changes(10).unwrap().position, 11);
    assert!(layout::rest_of(&harness.rows, b"w", 1).count() < 68);
}

#[test]
fn a_removed_table_leaves_no_row_and_no_index_entry() {
    let mut harness = Harness::new(table().index(["a"]));
    let rows = Vec::from_iter((0..2_100).map(|id| format!(r#"{{"id":{id}}}"#)));
    harness
        .commit(
            Commit::default(),
            &Vec::from_iter(rows.iter().map(String::as_str)),
            Ttl::Millis(500),
        )
        .unwrap();
    harness.execute(&Command::RemoveTable(TABLE)).unwrap();
    harness.wait(1_000);
    for letter in b"dinrx" {
        assert_eq!(
            layout::rest_of(&harness.rows, &[*letter], 1).count(),
            0,
            "{}",
            char::from(*letter)
        );
    }
}

#[test]
fn a_query_that_no_index_narrows_needs_a_scan() {
    let harness = Harness::new(table().index(["a", "b"]));
    for refused in [("b", Comparison::Eq, "1"), ("a", Comparison::Ne, "1")] {
        assert!(matches!(select(&[refused]).page(&harness.rows), Err(Rejection::NeedsScan(_))));
    }
}
