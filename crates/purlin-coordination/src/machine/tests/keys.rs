//! Tests of keys, transactions, expiry and watches.

use super::*;

fn put_if(key: &str, value: &str, version: u64) -> Command {
    let Command::Put { key, value, .. } = put(key, value) else { unreachable!() };
    Command::Put { key, value, if_version: Some(version), ttl_ms: None, lease: None }
}

fn put_ttl(key: &str, value: &str, ms: u64) -> Command {
    let Command::Put { key, value, .. } = put(key, value) else { unreachable!() };
    Command::Put { key, value, if_version: None, ttl_ms: Some(ms), lease: None }
}

fn put_leased(key: &str, lease: u64) -> Command {
    let Command::Put { key, value, .. } = put(key, "v") else { unreachable!() };
    Command::Put { key, value, if_version: None, ttl_ms: None, lease: Some(lease) }
}

fn delete(key: &str, if_version: Option<u64>) -> Command {
    Command::Delete { key: key.to_owned(), if_version }
}

fn written(version: u64, revision: u64) -> Reply {
    Reply::Written { version, revision }
}

fn value(group: &Group, key: &str) -> Option<String> {
    let entry = group.machine().get(key)?;
    Some(String::from_utf8(entry.value.to_vec()).unwrap())
}

fn op_put(key: &str, value: &str) -> Operation {
    let Command::Put { key, value, .. } = put(key, value) else { unreachable!() };
    Operation::Put { key, value, ttl_ms: None, lease: None }
}

fn refusal(reply: Reply) -> String {
    match reply {
        Reply::Refused(refused) => refusals::for_display(refused).to_string(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_key_counts_its_versions_from_one_since_it_was_last_absent() {
    let mut group = Group::default();
    assert_eq!(group.run(&put("a", "1")), written(1, 1));
    assert_eq!(group.run(&put("b", "1")), written(1, 2));
    assert_eq!(group.run(&put("a", "2")), written(2, 3));
    let entry = group.machine().get("a").unwrap();
    assert_eq!((entry.version, entry.created, entry.modified), (2, 1, 3));
    assert_eq!(group.run(&delete("a", None)), Reply::Deleted { was_there: true, revision: 4 });
    assert_eq!(group.run(&delete("a", None)), Reply::Deleted { was_there: false, revision: 4 });
    assert_eq!(group.run(&put("a", "3")), written(1, 5));
}

#[test]
fn a_write_that_expects_another_version_returns_a_conflict() {
    let mut group = Group::default();
    assert_eq!(group.run(&put_if("a", "1", 0)), written(1, 1));
    let conflict = Reply::Conflict { version: 1, revision: 1 };
    assert_eq!(group.run(&put_if("a", "2", 0)), conflict);
    assert_eq!(group.run(&delete("a", Some(7))), conflict);
    assert_eq!(group.run(&put_if("a", "2", 1)), written(2, 2));
    assert_eq!(group.run(&put_if("x", "2", 1)), Reply::Conflict { version: 0, revision: 2 });
    assert_eq!(value(&group, "a").as_deref(), Some("2"));
}

#[test]
fn a_transaction_runs_one_branch_in_one_revision() {
    let mut group = Group::default();
    group.run(&put("from", "9"));
    let key = "from".to_owned();
    let than = Bytes::from_static(b"9");
    let txn = Txn {
        conditions: vec![
            Condition::Value { key: key.clone(), is: Relation::Equal, than },
            Condition::Version { key: "to".to_owned(), is: Relation::Less, than: 1 },
            Condition::Modified { key: key.clone(), is: Relation::Greater, than: 0 },
        ],
        then: vec![op_put("from", "8"), op_put("to", "1"), Operation::Get { key: key.clone() }],
        otherwise: vec![Operation::Get { key: "to".to_owned() }],
    };
    let before = group.machine().get("from").cloned();
    let command = Command::Txn { txn };
    let outcomes = vec![Outcome::Written(2), Outcome::Written(1), Outcome::Got(before)];
    assert_eq!(group.run(&command), Reply::Txn { succeeded: true, outcomes, revision: 2 });
    let to = group.machine().get("to").cloned();
    let outcomes = vec![Outcome::Got(to)];
    assert_eq!(group.run(&command), Reply::Txn { succeeded: false, outcomes, revision: 2 });
    assert_eq!(value(&group, "from").as_deref(), Some("8"));
}

#[test]
fn a_write_with_a_stale_fencing_token_is_rejected() {
    let mut group = Group::default();
    let resource = Resource::new(Kind::Lock, "disk");
    let by = || ClaimLease::New { ttl_ms: 1_000, owner: String::new(), again: false };
    let claim = |by| Command::Claim {
        resource: Resource::new(Kind::Lock, "disk"),
        mode: Mode::Exclusive,
        by,
        wait: true,
        value: Bytes::new(),
    };
    let Reply::Granted { token: old, .. } = group.run(&claim(by())) else { panic!() };
    let fenced = |token, value| {
        let condition = Condition::Held { resource: resource.clone(), token };
        let then = vec![op_put("data", value)];
        Command::Txn { txn: Txn { conditions: vec![condition], then, otherwise: vec![] } }
    };
    let wrote = |reply| matches!(reply, Reply::Txn { succeeded: true, .. });
    assert!(wrote(group.run(&fenced(old, "one"))));
    // The holder pauses and its lease expires. Its token is stale even before the next grant.
    group.advance(1_000);
    assert!(!wrote(group.run(&fenced(old, "late"))));
    let Reply::Granted { token: new, .. } = group.run(&claim(by())) else { panic!() };
    assert!(new > old);
    assert!(!wrote(group.run(&fenced(old, "late"))));
    assert!(wrote(group.run(&fenced(new, "two"))));
    assert_eq!(value(&group, "data").as_deref(), Some("two"));
}

#[test]
fn a_key_expires_exactly_with_its_ttl_or_its_lease() {
    let mut group = Group::default();
    group.run(&put_ttl("short", "v", 500));
    let lease = grant(&mut group, 1_000);
    group.run(&put_leased("a", lease));
    group.run(&put_leased("b", lease));
    group.run(&put_leased("c", lease));
    // Rewriting a key without the lease detaches it.
    group.run(&put("c", "stays"));
    group.advance(499);
    assert!(value(&group, "short").is_some());
    let mut group = group.copy();
    group.advance(1);
    assert!(value(&group, "short").is_none());
    group.advance(400);
    assert_eq!(
        group.run(&Command::Renew { lease, ttl_ms: None, of: None }),
        Reply::Leased { lease, ttl_ms: 1_000 }
    );
    group.advance(999);
    assert!(value(&group, "a").is_some());
    let before = group.machine().revision();
    group.advance(1);
    assert_eq!((value(&group, "a"), value(&group, "b")), (None, None));
    assert_eq!(value(&group, "c").as_deref(), Some("stays"));
    assert_eq!(group.machine().revision(), before + 1, "keys of a lease end in one revision");
    assert_eq!(
        group.run(&Command::Renew { lease, ttl_ms: None, of: None }),
        Reply::NoLease { lease }
    );
    assert_eq!(
        refusal(group.run(&put_leased("a", lease))),
        format!("lease \"{lease}\" has ended or never existed")
    );
}

#[test]
fn rewriting_a_key_replaces_its_expiry() {
    let mut group = Group::default();
    group.run(&put_ttl("a", "1", 500));
    group.advance(400);
    group.run(&put_ttl("a", "2", 500));
    group.advance(499);
    assert!(value(&group, "a").is_some());
    group.run(&put("a", "3"));
    group.advance(10_000);
    assert_eq!(value(&group, "a").as_deref(), Some("3"));
}

#[test]
fn a_scan_returns_keys_in_ordered_pages() {
    let mut group = Group::default();
    for key in ["b/2", "a/1", "b/1", "b", "b/3", "c"] {
        group.run(&put(key, "v"));
    }
    let keys =
        |page: &Page| -> Vec<String> { page.entries.iter().map(|(key, _)| key.clone()).collect() };
    let first = group.machine().scan("b/", None, 2);
    assert_eq!((keys(&first), first.has_more), (vec!["b/1".to_owned(), "b/2".to_owned()], true));
    let second = group.machine().scan("b/", Some("b/2"), 2);
    assert_eq!((keys(&second), second.has_more), (vec!["b/3".to_owned()], false));
    assert_eq!(group.machine().scan("", None, 100).entries.len(), 6);
    assert_eq!(group.machine().scan("", Some("b/3"), 100).entries.len(), 1);
}

#[test]
fn a_watch_never_splits_a_revision() {
    let mut group = Group::default();
    group.run(&put("a/1", "v"));
    let then = vec![op_put("a/2", "v"), op_put("b", "v"), op_put("a/3", "v")];
    group.run(&Command::Txn { txn: Txn { then, ..Txn::default() } });
    group.run(&delete("a/1", None));
    let seen = |after, most| {
        let changes = group.machine().changes(after, "a/", most).unwrap();
        let keys: Vec<String> = changes.changes.iter().map(|change| change.key.clone()).collect();
        (keys.join(" "), changes.through)
    };
    assert_eq!(seen(0, 100), ("a/1 a/2 a/3 a/1".to_owned(), 3));
    assert_eq!(seen(0, 1), ("a/1".to_owned(), 1));
    assert_eq!(seen(1, 1), ("a/2 a/3".to_owned(), 2));
    assert_eq!(seen(3, 100), (String::new(), 3));
    // The watch is ahead of this member, because it last read from a more up-to-date one.
    assert_eq!(seen(9, 100), (String::new(), 9));
}

#[test]
fn a_watch_from_a_compacted_revision_fails() {
    let mut group = Group::default();
    for n in 0..5 {
        group.run(&put("a", &n.to_string()));
    }
    assert_eq!(
        refusal(group.run(&Command::Compact { revision: 6 })),
        "revision of 6 exceeds limit 5"
    );
    assert_eq!(group.run(&Command::Compact { revision: 3 }), Reply::Noted);
    let mut group = group.copy();
    assert_eq!(group.machine().changes(2, "", 100), Err(Compacted { compacted: 3 }));
    assert_eq!(group.machine().changes(3, "", 100).unwrap().changes.len(), 2);
    group.run(&put("a", "more"));
    assert_eq!(group.machine().changes(3, "", 100).unwrap().changes.len(), 3);
}

#[test]
fn a_full_history_drops_its_oldest_revisions_whole() {
    let mut history = history::History::default();
    let value = Some(Versioned { value: vec![0; 1024 * 1024].into(), version: 1 });
    for revision in 1..=40 {
        for key in ["a", "b"] {
            history.push(Change { revision, key: key.to_owned(), value: value.clone() });
        }
        history.trim();
    }
    // 32 MiB hold 15 revisions of slightly more than 2 MiB each.
    assert_eq!(history.compacted(), 25);
    assert_eq!(history.since(25, "", 1_000, 40).unwrap().changes.len(), 30);
}

#[test]
fn a_refusal_names_the_invalid_field() {
    let mut group = Group::default();
    let too_large = "v".repeat(limits::VALUE_BYTES_MAX + 1);
    assert_eq!(
        refusal(group.run(&put("a", &too_large))),
        "bytes of the value of 1048577 exceeds limit 1048576"
    );
    assert_eq!(
        refusal(group.run(&put(&"k".repeat(513), "v"))),
        "bytes of the key of 513 exceeds limit 512"
    );
    assert_eq!(refusal(group.run(&put("", "v"))), "key \"\" is empty");
    assert_eq!(refusal(group.run(&put("a\n", "v"))), "key \"a\\n\" has a control character");
    assert_eq!(
        refusal(group.run(&put_ttl("a", "v", 99))),
        "ttl_ms \"99\" is below the minimum of 100"
    );
    let twice = Txn { then: vec![op_put("a", "1"), op_put("a", "2")], ..Txn::default() };
    assert_eq!(
        refusal(group.run(&Command::Txn { txn: twice })),
        "key \"a\" is written twice in one branch"
    );
    let many = Txn { then: vec![Operation::Get { key: "a".to_owned() }; 129], ..Txn::default() };
    assert_eq!(
        refusal(group.run(&Command::Txn { txn: many })),
        "operations of `then` of 129 exceeds limit 128"
    );
    assert_eq!(group.machine().usage().keys, 0);
}

#[test]
fn a_transaction_that_reads_too_much_is_refused() {
    let mut group = Group::default();
    let large = "v".repeat(1024 * 1024);
    let keys = ["a", "b", "c"];
    for key in keys {
        group.run(&put(key, &large));
    }
    let then = keys.map(|key| Operation::Get { key: key.to_owned() }).to_vec();
    assert_eq!(
        refusal(group.run(&Command::Txn { txn: Txn { then, ..Txn::default() } })),
        "bytes read at once of 3145728 exceeds limit 2097152"
    );
}

#[test]
fn a_full_store_refuses_only_writes_that_grow_it() {
    let mut kv = Kv::default();
    let (claims, mut leases) = (Claims::default(), Leases::default());
    let mut run =
        |operation| kv.txn(&single_operation(operation), LogTime::ZERO, &claims, &mut leases);
    // Values share their bytes, so this costs no memory.
    let large = Bytes::from(vec![0; limits::VALUE_BYTES_MAX]);
    let write =
        |key: String, value: Bytes| Operation::Put { key, value, ttl_ms: None, lease: None };
    for n in 0..255 {
        run(write(format!("{n}"), large.clone())).unwrap();
    }
    let full = run(write("more".to_owned(), large.clone())).unwrap_err().to_string();
    assert_eq!(
        full,
        "bytes of all keys and values would grow to 268436115, and the quota is 268435456"
    );
    run(write("0".to_owned(), large.clone())).unwrap();
    run(Operation::Delete { key: "0".to_owned() }).unwrap();
    run(write("more".to_owned(), large)).unwrap();
}

#[test]
fn the_keys_of_the_catalogue_are_listed_and_watched_only_under_their_own_prefix() {
    let (mut group, own) = (Group::default(), "raft/catalogue/version");
    for key in ["a", own, "z"] {
        group.run(&put(key, ""));
    }
    let machine = group.machine();
    for (prefix, expected) in [("", &["a", "z"][..]), ("r", &[]), ("raft/", &[own])] {
        let page = machine.scan(prefix, None, 2);
        assert_eq!(Vec::from_iter(page.entries.iter().map(|(key, _)| key.as_str())), expected);
        assert!(!page.has_more);
        let found = machine.changes(0, prefix, 10).unwrap();
        assert_eq!(Vec::from_iter(found.changes.iter().map(|it| it.key.as_str())), expected);
    }
}
