//! The machine as a shard: its names, its stages and its copy.

use proptest::prelude::*;

use super::*;
use crate::machine::shard::{
    Batch, Export, Import, Position, Stage, shard_of, shard_of_lease, tag,
};

fn change(group: &mut Group, (index, count): (u32, u32), stage: Stage, step: u64) -> Reply {
    group.run(&Control::Become(Shard { index, count, stage, step }).command())
}

fn shard(part: (u32, u32), stage: Stage) -> Group {
    let mut group = Group::default();
    assert_eq!(change(&mut group, part, stage, 1), Reply::Noted);
    group
}

fn put(key: &str, value: Vec<u8>) -> Command {
    let (key, value) = (key.to_owned(), value.into());
    Command::Put { key, value, if_version: None, ttl_ms: None, lease: None }
}

fn lock(name: &str) -> Command {
    let by = ClaimLease::New { ttl_ms: 1_000, owner: "me".to_owned(), again: false };
    let resource = Resource::new(Kind::Lock, name);
    Command::Claim { resource, mode: Mode::Exclusive, by, wait: false, value: Bytes::new() }
}

/// Copies one batch into `targets`, and returns whether it was complete.
fn copy(source: &Group, at: &mut Position, targets: &mut [Group], is_last: bool) -> bool {
    let count = u32::try_from(targets.len()).unwrap();
    let export = Export {
        from: at.clone(),
        if_filling: None,
        leases_for: is_last.then_some(count),
        if_retired: None,
    };
    let answer = source.machine().query(&export.to_query()).unwrap().answer;
    let batch: Batch = decode_whole(&answer).unwrap();
    for (index, target) in (0..).zip(targets) {
        let leases = batch.leases.iter().filter(|it| it.0 == index).map(|it| it.1.clone());
        let mut import = Import { step: Some(1), leases: leases.collect(), ..batch.state.clone() };
        import.entries.retain(|(key, _)| shard_of(key, count) == index);
        assert_eq!(target.run(&Control::Import(import).command()), Reply::Noted);
    }
    *at = batch.next.unwrap();
    batch.is_complete
}

#[test]
fn a_recovered_shard_opens_only_if_it_has_all_old_keys() {
    let opens = |mut group: Group| {
        assert_eq!(group.run(&Control::Recovered.command()), Reply::Noted);
        change(&mut group, (0, 1), Stage::Open, 2) == Reply::Noted
    };
    let mut marked = shard((0, 1), Stage::Filling);
    let leases = Batch::mark(Import::default(), 1).leases.into_iter().map(|it| it.1).collect();
    marked.run(&Control::Import(Import { step: Some(1), leases, ..Import::default() }).command());
    assert!(opens(marked) && opens(shard((0, 1), Stage::Frozen)));
    assert!(!opens(shard((0, 1), Stage::Filling)) && !opens(Group::default()));
}

#[test]
fn only_the_first_tag_of_a_name_chooses_its_shard() {
    assert_eq!(["a{b}c{d}", "{}{b}", "a{b", "{{b}}"].map(tag), [Some("b"), None, None, Some("{b")]);
    assert_eq!(shard_of("orders/{acme}/7", 16), shard_of("acme", 16));
}

#[test]
fn a_shard_refuses_the_names_of_other_shards_and_its_leases_name_it() {
    let own = shard_of("a", 4);
    let foreign = ('b'..).map(String::from).find(|it| shard_of(it, 4) != own).unwrap();
    let mut group = shard((own, 4), Stage::Open);
    assert!(matches!(group.run(&put(&foreign, Vec::new())), Reply::Refused(_)));
    assert!(matches!(group.run(&lock(&foreign)), Reply::Refused(_)));
    let Reply::Granted { lease, .. } = group.run(&lock("a")) else { panic!("the lock is free") };
    assert_eq!(shard_of_lease(lease), own);
}

#[test]
fn a_delayed_change_of_the_stage_has_no_effect() {
    let mut group = shard((0, 1), Stage::Open);
    assert_eq!(change(&mut group, (0, 1), Stage::Frozen, 5), Reply::Noted);
    assert!(matches!(change(&mut group, (0, 1), Stage::Open, 4), Reply::Refused(_)));
    assert!(matches!(change(&mut group, (0, 1), Stage::Filling, 9), Reply::Refused(_)));
    assert!(matches!(group.run(&put("a", Vec::new())), Reply::Refused(_)));
    assert!(group.machine().is_readable());
    assert_eq!(change(&mut group, (0, 1), Stage::Retired, 6), Reply::Noted);
    assert!(matches!(change(&mut group, (0, 1), Stage::Open, 9), Reply::Refused(_)));
    assert!(!group.machine().is_readable());
}

#[test]
fn a_group_with_data_never_becomes_a_shard() {
    let mut group = Group::default();
    group.run(&put("a", Vec::new()));
    assert!(matches!(change(&mut group, (0, 1), Stage::Filling, 1), Reply::Refused(_)));
}

#[test]
fn a_copied_lock_stays_held_for_its_remaining_time_and_its_tokens_grow() {
    let mut source = shard((0, 1), Stage::Open);
    let Reply::Granted { token: first, lease, .. } = source.run(&lock("a")) else {
        panic!("it is free")
    };
    source.advance(400);
    change(&mut source, (0, 1), Stage::Frozen, 2);
    let mut targets = [shard((0, 1), Stage::Filling)];
    assert!(copy(&source, &mut Position::default(), &mut targets, true));
    let [target] = &mut targets;
    change(target, (0, 1), Stage::Open, 2);
    target.advance(599);
    let renewal = Command::Renew { lease, ttl_ms: None, of: None };
    assert_eq!(target.run(&renewal), Reply::NoLease { lease });
    assert!(matches!(target.run(&lock("a")), Reply::Taken { .. }));
    target.advance(1);
    assert!(matches!(target.run(&lock("a")), Reply::Granted { token, .. } if token > first));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    /// Some values are large, so that batches end among the keys and among the changes.
    #[test]
    fn a_copy_that_runs_beside_writes_equals_its_source(
        steps in prop::collection::vec((0..8_u8, 0..6_u8), 1..30),
    ) {
        let mut source = shard((0, 1), Stage::Open);
        let mut targets = [0, 1].map(|index| shard((index, 2), Stage::Filling));
        let mut at = Position::default();
        for (key, action) in steps {
            let key = key.to_string();
            match action {
                0 => _ = copy(&source, &mut at, &mut targets, false),
                1 => drop(source.run(&Command::Delete { key, if_version: None })),
                2 => drop(source.run(&put(&key, vec![action]))),
                _ => drop(source.run(&put(&key, vec![action; 270_000]))),
            }
        }
        while !copy(&source, &mut at, &mut targets, true) {}
        for key in (0..8).map(|key: u8| key.to_string()) {
            let target = targets[shard_of(&key, 2) as usize].machine();
            prop_assert!(target.get(&key) == source.machine().get(&key));
            prop_assert_eq!(target.revision(), source.machine().revision());
        }
    }
}
