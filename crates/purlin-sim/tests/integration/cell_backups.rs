//! Backups of cells, and their restores into the same and into a new federation.
//!
//! These tests run in the simulator because they need several clusters.

use purlin::{
    Node,
    cells::{Direction, Export, read_backup_page},
    host::{
        BackupError, BackupPart, Page,
        contents::{Contents, Edit, Tally},
        restoring::{Record, exempt},
    },
    replica::{ReplicaSet, Wins},
};
use purlin_sim::{World, ms, secs};

use crate::{
    cells::{HOSTS, add, configure, count, export, federation, on, wait},
    cuts::pages_of,
};

/// Restores the first `count` pages of the cell `a`.
fn restore_cell(world: &mut World, pages: &[Page], count: usize) {
    restore_on(world, "a1", &pages[..count.min(pages.len())]).unwrap();
}

pub(crate) fn restore_on(world: &mut World, host: &str, pages: &[Page]) -> Result<(), String> {
    let pages = pages.to_vec();
    let restore = async move |node: Node| {
        for page in pages {
            exempt(cells_part(&node).restore(node.host(), page)).await?;
        }
        Ok::<_, BackupError>(())
    };
    world.on(host, restore).unwrap().map_err(|error| error.to_string())
}

/// Deletes the global key that `refusal` names.
fn follow_advice(world: &mut World, refusal: &str) {
    let key =
        refusal.split("--global ").nth(1).and_then(|it| it.split('`').next()).unwrap().to_owned();
    assert!(on(world, "b1", async move |node| node.cells().global().delete(&key, None).await));
}

fn back_up_cell(world: &mut World, host: &str) -> Result<Vec<Page>, BackupError> {
    let export = async |node: Node| {
        let (mut stream, mut pages) = (cells_part(&node).export(node.host()), Vec::new());
        while let Some(page) = std::future::poll_fn(|cx| stream.as_mut().poll_next(cx)).await {
            pages.push(page?);
        }
        Ok(pages)
    };
    world.on(host, export).unwrap()
}

pub(crate) fn record_restore(world: &mut World, began_at: u64) {
    let record = Record { id: "1".to_owned(), began_at, ..Record::default() };
    world.on("a1", async |node| node.host().record_restore(record).await).unwrap().unwrap();
}

fn cells_part(node: &Node) -> &dyn BackupPart {
    node.host().backup_parts().into_iter().find(|(name, _)| *name == "cells").unwrap().1
}

#[test]
fn a_repeated_restore_completes_only_a_tenant_that_a_restore_has_begun() {
    let mut world = federation(&["a1"]);
    let place = async |node: Node| node.cells().place("acme", Some("a"), Some(&[])).await;
    let remove = |world: &mut World| {
        on(world, "a1", async |node| node.cells().remove("acme").await);
        wait(world, secs(5));
    };
    let put = async |node: Node| node.cells().tenant("acme").put("last", "new").await;
    let last = |world: &mut World| {
        let get = async |node: Node| node.cells().tenant("acme").get("last").await;
        on(world, "a1", get).map(|it| it.value.len())
    };
    on(&mut world, "a1", place);
    for key in (0..8).map(|it: u8| it.to_string()).chain(["last".to_owned()]) {
        on(&mut world, "a1", async move |node| {
            node.cells().tenant("acme").put(&key, vec![0; 60_000]).await
        });
    }
    let pages = back_up_cell(&mut world, "a1").unwrap();
    for interrupted_after in [0, 1, 2] {
        remove(&mut world);
        if interrupted_after == 0 {
            on(&mut world, "a1", place);
        }
        restore_cell(&mut world, &pages, interrupted_after);
        wait(world.crash("a1").restart("a1").unwrap(), secs(15));
        assert_eq!(last(&mut world), None);
        restore_cell(&mut world, &pages, pages.len());
        assert_eq!(last(&mut world), Some(60_000));
    }
    on(&mut world, "a1", put);
    restore_cell(&mut world, &pages, pages.len());
    assert_eq!(last(&mut world), Some(3), "a completed tenant keeps its later writes");

    remove(&mut world);
    restore_cell(&mut world, &pages, 2);
    remove(&mut world);
    on(&mut world, "a1", place);
    on(&mut world, "a1", put);
    restore_cell(&mut world, &pages, pages.len());
    assert_eq!(last(&mut world), Some(3), "so does one that was created again");
}

#[test]
fn a_repeated_restore_completes_a_tenant_of_a_backup_of_0_1_2() {
    let mut world = federation(&["a1"]);
    on(&mut world, "a1", async |node| node.cells().place("acme", Some("a"), Some(&[])).await);
    for key in 0..9 {
        let put = async move |node: Node| {
            node.cells().tenant("acme").put(&key.to_string(), vec![0; 60_000]).await
        };
        on(&mut world, "a1", put);
    }
    let mut pages = back_up_cell(&mut world, "a1").unwrap();
    // That release has neither the last page nor the flag that announces it: `true` becomes `null`.
    pages.pop();
    assert_eq!(std::mem::replace(pages[0].bytes.last_mut().unwrap(), 0xf6), 0xf5);
    on(&mut world, "a1", async |node| node.cells().remove("acme").await);
    wait(&mut world, secs(5));
    let last = |world: &mut World| {
        on(world, "a1", async |node| exempt(node.cells().tenant("acme").get("8")).await)
            .map(|it| it.version)
    };
    record_restore(&mut world, 1);
    restore_cell(&mut world, &pages, 2);
    assert_eq!(last(&mut world), None);
    restore_cell(&mut world, &pages, pages.len());
    let version = last(&mut world).unwrap();
    record_restore(&mut world, 2);
    restore_cell(&mut world, &pages, pages.len());
    assert_eq!(last(&mut world), Some(version), "a later restore leaves the tenant as it is");
}

#[test]
fn a_tenant_refuses_the_library_of_each_cell_during_a_restore() {
    let mut world = federation(&["a1"]);
    on(&mut world, "a1", async |node| node.cells().set_home("t", "a").await);
    record_restore(&mut world, 1);
    for host in ["a1", "b1"] {
        let put = world.on(host, async |node| node.cells().tenant("t").put("plan", "gold").await);
        assert!(put.unwrap().unwrap_err().to_string().contains("has not ended"), "{host}");
        let get = world.on(host, async |node| node.cells().tenant("t").get("plan").await);
        assert!(get.unwrap().unwrap_err().to_string().contains("has not ended"), "{host}");
    }
}

#[test]
fn other_cells_refuse_the_global_keys_until_their_restore_has_ended() {
    let mut old = federation(&["a1"]);
    on(&mut old, "a1", async |node| node.cells().global().put("owner", "acme").await);
    let pages = back_up_cell(&mut old, "a1").unwrap();
    drop(old);
    let mut world = new_federation();
    record_restore(&mut world, 1);
    restore_cell(&mut world, &pages, pages.len());
    let put = world.on("b1", async |node| node.cells().global().put("owner", "other").await);
    assert!(put.unwrap().unwrap_err().to_string().contains("the cell a has not finished"));
    end_restore(&mut world);
    let owner = on(&mut world, "b1", async |node| node.cells().global().get("owner").await);
    assert_eq!(owner.unwrap().value, "acme");
}

pub(crate) fn new_federation() -> World {
    federation_of_seed(2)
}

/// The seed decides the id of the federation. A higher one begins later, so its nodes have other incarnations.
fn federation_of_seed(seed: u64) -> World {
    let mut world = World::builder(seed).latency(ms(5), ms(10)).build();
    // All worlds begin at one time, and this one must begin after the backups of another.
    wait(&mut world, secs(300 * (seed - 1)));
    world.start_cells(&[("a", &["a1"]), ("b", &["b1"]), ("c", &["c1"])], configure).unwrap();
    world
}

pub(crate) fn end_restore(world: &mut World) {
    world
        .on("a1", async |node| node.host().record_restore(Record::default()).await)
        .unwrap()
        .unwrap();
}

#[test]
fn a_restore_keeps_a_global_key_that_another_cell_has_written_before_its_first_page() {
    let mut old = federation(&["a1"]);
    on(&mut old, "a1", async |node| node.cells().global().put("owner", "acme").await);
    let page = back_up_cell(&mut old, "a1").unwrap().remove(0);
    drop(old);
    let mut world = new_federation();
    record_restore(&mut world, 1);
    on(&mut world, "b1", async |node| node.cells().global().put("owner", "other").await);
    let restore = async |node: Node| exempt(cells_part(&node).restore(node.host(), page)).await;
    let error = world.on("a1", restore).unwrap().unwrap_err().to_string();
    assert!(error.contains("another cell has written"), "{error}");
    let unknown = world.on("b1", async |node| node.cells().set_home("new", "b").await).unwrap();
    assert!(unknown.unwrap_err().to_string().contains("has not finished"));
}

#[test]
fn a_restore_names_a_lost_home_at_once_and_completes_its_tenant_after_the_failover() {
    let mut old = federation(&["a1"]);
    on(&mut old, "a1", async |node| node.cells().set_home("t", "b").await);
    on(&mut old, "a1", async |node| node.cells().tenant("t").put("plan", "gold").await);
    wait(&mut old, secs(3));
    let [standby, home] =
        ["a1", "b1"].map(|host| old.on(host, async |node| pages_of(&node, "cells").await).unwrap());
    drop(old);
    let mut world = new_federation();
    let has_keys = |page: &Page| page.bytes.windows(4).any(|it| it == b"gold");
    let first = standby.iter().position(has_keys).unwrap();
    restore_cell(&mut world, &standby, first);
    // The standbys receive none of the keys.
    on(&mut world, "a1", async |node| node.cells().pause(None, true).await);
    wait(&mut world, secs(3));
    restore_cell(&mut world, &standby[first..], standby.len());
    wait(world.crash("a1"), secs(15));
    let restore = |world: &mut World| restore_on(world, "b1", &home);
    let began = world.now();
    let error = restore(&mut world).unwrap_err();
    assert!(error.contains("the cell a, which does not reply"), "{error}");
    assert!(world.now() - began < secs(5));
    on(&mut world, "b1", async |node| {
        let cells = node.cells().within(secs(15));
        cells.fail_over(&cells.rehearse("t", Some("c")).await?).await?;
        cells.settled("t").await
    });
    let plan = async |node: Node| node.cells().tenant("t").get("plan").await;
    assert!(on(&mut world, "b1", plan).is_none());
    restore(&mut world).unwrap();
    assert_eq!(on(&mut world, "b1", plan).unwrap().value, "gold");
}

#[test]
fn another_cell_completes_the_global_keys_only_after_it_has_named_the_unfinished_restore() {
    let mut old = federation(&["a1"]);
    for key in 0..20 {
        on(&mut old, "a1", async move |node| {
            node.cells().global().put(&key.to_string(), vec![0; 60_000]).await
        });
    }
    let [first, second] = ["a1", "b1"].map(|host| back_up_cell(&mut old, host).unwrap());
    drop(old);
    let mut world = new_federation();
    restore_cell(&mut world, &first, 1);
    let refusal = restore_on(&mut world, "b1", &second).unwrap_err();
    assert!(refusal.contains("the cell a has not finished restoring the global keys"), "{refusal}");
    follow_advice(&mut world, &refusal);
    restore_on(&mut world, "b1", &second).unwrap();
    assert!(on(&mut world, "c1", async |node| node.cells().global().delete("19", None).await));
    restore_on(&mut world, "c1", &second).unwrap();
    assert!(on(&mut world, "c1", async |node| node.cells().global().get("19").await).is_none());
}

const COUNTERS: [&str; 3] = ["cells/all/visits", "cells/from-a/visits", "cells/own"];

fn counters(world: &World, host: &str) -> [Option<i128>; 3] {
    COUNTERS.map(|name| count(world, host, name))
}

#[test]
fn the_restores_of_two_cells_bring_each_count_back_once_in_any_order() {
    let mut old = federation(&["a1"]);
    export(&mut old, &HOSTS, &Export::crdt("cells/all/"));
    export(&mut old, &["a1"], &Export::crdt("cells/from-a/").direction(Direction::Send));
    export(&mut old, &["b1"], &Export::crdt("cells/from-a/").direction(Direction::Receive));
    for (host, by) in [("a1", 1), ("b1", 10), ("a1", 1)] {
        for name in COUNTERS {
            add(&old, host, name, by);
        }
    }
    wait(&mut old, secs(5));
    let earlier = back_up_cell(&mut old, "a1").unwrap();
    for name in COUNTERS {
        add(&old, "a1", name, 100);
    }
    // The other cell learns meanwhile that all three counts in the earlier backup were replaced.
    wait(&mut old, secs(25));
    let backups = [("a1", earlier), ("b1", back_up_cell(&mut old, "b1").unwrap())];
    drop(old);
    for order in [[0, 1, 0], [1, 0, 1]] {
        let mut world = new_federation();
        for (host, pages) in order.map(|at| &backups[at]) {
            restore_on(&mut world, host, pages).unwrap();
            wait(&mut world, secs(15));
        }
        assert_eq!(counters(&world, "a1"), [112, 2, 2].map(Some), "{order:?}");
        assert_eq!(counters(&world, "b1"), [112, 112, 10].map(Some), "{order:?}");
        export(&mut world, &["c1"], &Export::crdt("cells/all/"));
        export(&mut world, &HOSTS, &Export::crdt(COUNTERS[2]));
        add(&world, "a1", COUNTERS[0], 1_000);
        wait(&mut world, secs(5));
        assert_eq!(counters(&world, "c1"), [Some(1_112), None, Some(12)], "{order:?}");
    }
}

#[test]
fn a_later_backup_of_a_third_cell_removes_no_count_of_a_receiver() {
    let mut old = federation(&["a1"]);
    export(&mut old, &HOSTS, &Export::crdt("cells/all/"));
    export(&mut old, &["a1"], &Export::crdt("cells/from-a/").direction(Direction::Send));
    export(&mut old, &HOSTS[1..], &Export::crdt("cells/from-a/").direction(Direction::Receive));
    let backups = HOSTS.map(|host| {
        for name in &COUNTERS[..2] {
            add(&old, "a1", name, 1);
        }
        add(&old, "b1", COUNTERS[1], 10);
        wait(&mut old, secs(15));
        back_up_cell(&mut old, host).unwrap()
    });
    drop(old);
    let mut world = new_federation();
    for at in [1, 2, 0] {
        restore_on(&mut world, HOSTS[at], &backups[at]).unwrap();
        wait(&mut world, secs(15));
    }
    add(&world, "a1", COUNTERS[1], 100);
    wait(&mut world, secs(5));
    assert_eq!(HOSTS.map(|host| count(&world, host, COUNTERS[1])), [101, 122, 103].map(Some));
}

#[test]
fn restored_counters_with_more_gaps_than_an_export_allows_are_still_exported() {
    let mut old = federation(&["a1"]);
    export(&mut old, &["a1"], &Export::crdt("cells/all/"));
    for number in (0..51_000).flat_map(|it| [it, it]) {
        add(&old, "a1", &format!("cells/all/{number}"), 1);
    }
    let pages = back_up_cell(&mut old, "a1").unwrap();
    drop(old);
    let mut world = new_federation();
    restore_on(&mut world, "a1", &pages).unwrap();
    export(&mut world, &["b1"], &Export::crdt("cells/all/").direction(Direction::Send));
    add(&world, "b1", "cells/all/50999", 10);
    wait(&mut world, secs(5));
    assert_eq!(count(&world, "a1", "cells/all/50999"), Some(12));
}

#[test]
fn a_later_backup_with_many_overwritten_counts_removes_no_count_of_a_receiver() {
    let mut old = federation(&["a1"]);
    export(&mut old, &HOSTS[1..], &Export::crdt("cells/all/"));
    export(&mut old, &["a1"], &Export::crdt("cells/from-a/").direction(Direction::Send));
    export(&mut old, &HOSTS[1..], &Export::crdt("cells/from-a/").direction(Direction::Receive));
    for number in (0..13_000).flat_map(|it| [it, it]) {
        add(&old, "a1", &format!("cells/from-a/{number}"), 1);
    }
    let backups = ["b1", "a1", "c1"].map(|host| {
        add(&old, "a1", COUNTERS[1], 1);
        wait(&mut old, secs(15));
        (host, back_up_cell(&mut old, host).unwrap())
    });
    drop(old);
    let mut world = new_federation();
    for (host, pages) in [0, 2, 1].map(|at| &backups[at]) {
        restore_on(&mut world, host, pages).unwrap();
        wait(&mut world, secs(15));
    }
    assert_eq!(HOSTS.map(|host| count(&world, host, COUNTERS[1])), [2, 2, 3].map(Some));
    assert_eq!(HOSTS.map(|host| count(&world, host, "cells/from-a/7")), [Some(2); 3]);
}

#[test]
fn a_count_is_restored_once_whatever_was_exported_at_the_backups_and_restores() {
    let (mut old, shared) = (federation(&["a1"]), Export::crdt("cells/all/"));
    add(&old, "a1", COUNTERS[0], 1);
    add(&old, "c1", COUNTERS[0], 100);
    let unshared = back_up_cell(&mut old, "a1").unwrap();
    export(&mut old, &HOSTS[..2], &shared);
    add(&old, "b1", COUNTERS[0], 10);
    wait(&mut old, secs(15));
    let backups =
        [unshared, back_up_cell(&mut old, "b1").unwrap(), back_up_cell(&mut old, "c1").unwrap()];
    drop(old);
    let mut world = new_federation();
    for _ in 0..2 {
        for (host, pages) in HOSTS.into_iter().zip(&backups) {
            restore_on(&mut world, host, pages).unwrap();
        }
        export(&mut world, &HOSTS, &shared);
        wait(&mut world, secs(15));
        assert_eq!(HOSTS.map(|host| count(&world, host, COUNTERS[0])), [Some(111); 3]);
    }
}

#[test]
fn a_restore_into_the_same_federation_brings_back_a_removed_count_only_if_it_is_not_exported() {
    let mut world = federation(&["a1"]);
    export(&mut world, &HOSTS, &Export::crdt("cells/all/"));
    export(&mut world, &["a1"], &Export::crdt("cells/from-a/").direction(Direction::Send));
    export(&mut world, &["b1"], &Export::crdt("cells/from-a/").direction(Direction::Receive));
    for name in COUNTERS {
        add(&world, "a1", name, 5);
    }
    wait(&mut world, secs(5));
    let pages = back_up_cell(&mut world, "a1").unwrap();
    add(&world, "a1", COUNTERS[1], 1);
    let remove =
        |node: &Node| [0, 2].map(|at| node.cells().crdt().unwrap().remove(COUNTERS[at]).unwrap());
    world.at("a1", remove).unwrap();
    restore_on(&mut world, "a1", &pages).unwrap();
    wait(&mut world, secs(5));
    assert_eq!(counters(&world, "a1"), [None, Some(6), Some(5)]);
    assert_eq!(counters(&world, "b1"), [None, Some(6), None]);
}

fn write_each_kind(set: &ReplicaSet, value: &'static str) {
    set.put("cells/k/register", value, None).unwrap();
    set.set_value("cells/k/values", value).unwrap();
    set.insert("cells/k/set", value).unwrap();
    set.put_field("cells/k/map", value, value).unwrap();
    set.put_at("cells/k/nested", ["a", value], value).unwrap();
    set.switch("cells/k/switch", Wins::Disabling, value != "old").unwrap();
    set.append_text("cells/k/text", value).unwrap();
    set.add("cells/k/counter", -2).unwrap();
    set.grow("cells/k/grow", 3).unwrap();
    set.reset("cells/k/resettable").unwrap();
    set.add_resettable("cells/k/resettable", 5).unwrap();
}

fn at<T: Send + 'static>(world: &World, host: &str, run: fn(&ReplicaSet) -> T) -> T {
    world.at(host, move |node| run(node.cells().crdt().unwrap())).unwrap()
}

fn remove_all(set: &ReplicaSet) {
    set.export().into_iter().for_each(|it| assert!(set.remove(it.key).unwrap()));
}

/// The cell `a` sends `cells/k/` to the others.
fn with_one_way_export() -> World {
    let mut world = federation(&["a1"]);
    export(&mut world, &["a1"], &Export::crdt("cells/k/").direction(Direction::Send));
    export(&mut world, &HOSTS[1..], &Export::crdt("cells/k/").direction(Direction::Receive));
    world
}

#[test]
fn a_removal_after_a_restore_leaves_the_writes_that_only_the_receiver_had() {
    let mut old = with_one_way_export();
    at(&old, "b1", |set| write_each_kind(set, "old"));
    at(&old, "a1", |set| write_each_kind(set, "old"));
    wait(&mut old, secs(5));
    let backups = HOSTS.map(|host| (host, back_up_cell(&mut old, host).unwrap()));
    let after_removal = |mut world: World| {
        at(&world, "a1", remove_all);
        wait(&mut world, secs(5));
        at(&world, "b1", ReplicaSet::export)
    };
    let expected = after_removal(old);
    assert_eq!(expected.len(), 10);
    let mut world = new_federation();
    for (host, pages) in &backups {
        restore_on(&mut world, host, pages).unwrap();
    }
    wait(&mut world, secs(15));
    assert_eq!(after_removal(world), expected);
}

/// Starts the only node of `cell` with an empty disk.
fn replace_cell(world: &mut World, cell: &'static str) {
    let host = format!("{cell}1");
    wait(world.crash(&host).lose_disk(&host), secs(30));
    on(world, "c1", async move |node| node.cells().forget(cell).await);
    wait(world.restart(&host).unwrap(), secs(30));
}

#[test]
fn a_replaced_sender_undoes_no_removal_and_its_own_removals_arrive() {
    let mut world = with_one_way_export();
    at(&world, "a1", |set| write_each_kind(set, "old"));
    let (saved, pages) = (at(&world, "a1", ReplicaSet::export), back_up_cell(&mut world, "a1"));
    wait(&mut world, secs(5));
    at(&world, "a1", |set| set.remove("cells/k/set").unwrap());
    wait(&mut world, secs(5));
    let later = at(&world, "b1", ReplicaSet::export);
    replace_cell(&mut world, "a");
    restore_on(&mut world, "a1", &pages.unwrap()).unwrap();
    on(&mut world, "a1", async |node| node.cells().pause(None, false).await);
    wait(&mut world, secs(15));
    assert_eq!(["a1", "b1"].map(|host| at(&world, host, ReplicaSet::export)), [saved, later]);
    at(&world, "a1", remove_all);
    wait(&mut world, secs(5));
    assert_eq!(at(&world, "b1", ReplicaSet::export), []);
}

#[test]
fn a_replaced_receiver_gets_its_own_writes_back_and_the_later_removals_of_the_sender() {
    let mut world = with_one_way_export();
    add(&world, "b1", "cells/k/own", 10);
    add(&world, "a1", "cells/k/removed", 1);
    wait(&mut world, secs(5));
    let pages = back_up_cell(&mut world, "b1").unwrap();
    at(&world, "a1", remove_all);
    replace_cell(&mut world, "b");
    export(&mut world, &["b1"], &Export::crdt("cells/k/").direction(Direction::Receive));
    wait(&mut world, secs(15));
    restore_on(&mut world, "b1", &pages).unwrap();
    world
        .on("b1", async |node| node.host().record_restore(Record::default()).await)
        .unwrap()
        .unwrap();
    wait(&mut world, secs(10));
    let counts = ["cells/k/own", "cells/k/removed"].map(|name| count(&world, "b1", name));
    assert_eq!(counts, [Some(10), None]);
}

#[test]
fn a_restored_tenant_has_only_the_cells_of_its_newest_copy() {
    let mut old = federation(&["a1"]);
    let place = |world: &mut World, cell: &'static str, standbys: &[&str]| {
        let standbys = Vec::from_iter(standbys.iter().map(|it| (*it).to_owned()));
        on(world, "a1", async move |node| {
            let cells = node.cells().within(secs(15));
            cells.place("t", Some(cell), Some(&standbys)).await?;
            cells.settled("t").await?;
            cells.place("t", None, Some(&standbys)).await?;
            cells.tenant("t").put(cell, "").await
        });
        wait(world, secs(5));
    };
    let pages = |world: &mut World, host| {
        world.on(host, async |node| pages_of(&node, "cells").await).unwrap()
    };
    place(&mut old, "a", &[]);
    let first = pages(&mut old, "a1");
    place(&mut old, "b", &["c"]);
    let newer = ["b1", "c1"].map(|host| (host, pages(&mut old, host)));
    drop(old);
    for (host, pages) in &newer {
        let mut world = new_federation();
        restore_on(&mut world, "a1", &first).unwrap();
        restore_on(&mut world, host, pages).unwrap();
        let home = on(&mut world, host, async |node| node.cells().settled("t").await);
        let mut cells = [home.standbys, vec![home.cell]].concat();
        cells.sort();
        assert_eq!(cells, ["b", "c"], "{host}");
    }
}

#[test]
fn each_kind_is_restored_once_and_then_follows_the_sender_of_a_one_way_export() {
    let mut world = with_one_way_export();
    // The second round restores what a restore has brought.
    for seed in [2, 3] {
        at(&world, "a1", |set| write_each_kind(set, "old"));
        wait(&mut world, secs(5));
        let before = at(&world, "a1", ReplicaSet::export);
        let backups = HOSTS.map(|host| (host, back_up_cell(&mut world, host).unwrap()));
        drop(world);
        world = federation_of_seed(seed);
        for (host, pages) in &backups {
            restore_on(&mut world, host, pages).unwrap();
        }
        wait(&mut world, secs(15));
        assert_eq!(
            HOSTS.map(|host| at(&world, host, ReplicaSet::export)),
            [(); 3].map(|()| before.clone())
        );
    }
    at(&world, "a1", |set| write_each_kind(set, "new"));
    at(&world, "a1", |set| set.remove_element("cells/k/set", &"old".into()).unwrap());
    wait(&mut world, secs(5));
    assert_eq!(at(&world, "b1", ReplicaSet::export), at(&world, "a1", ReplicaSet::export));
    at(&world, "a1", remove_all);
    wait(&mut world, secs(5));
    assert_eq!(at(&world, "b1", ReplicaSet::export), []);
}

fn crdts_in(pages: &[Page]) -> Tally {
    let mut contents = Contents::default();
    for page in pages {
        read_backup_page(page.clone(), &Edit::default(), &mut contents).unwrap();
    }
    contents.of("cells/_crdts").clone()
}

#[test]
fn the_comparison_after_a_restore_finds_the_crdts_that_have_other_values() {
    let mut old = federation(&["a1"]);
    old.at("a1", |node| write_each_kind(node.cells().crdt().unwrap(), "old")).unwrap();
    let pages = back_up_cell(&mut old, "a1").unwrap();
    drop(old);
    let (saved, mut world) = (crdts_in(&pages), new_federation());
    assert_eq!(Vec::from_iter(saved.counts.values()), [&10]);
    let missing =
        |world: &mut World| saved.missing_from(&mut crdts_in(&back_up_cell(world, "a1").unwrap()));
    restore_on(&mut world, "a1", &pages).unwrap();
    assert_eq!(missing(&mut world), 0);
    add(&world, "a1", "cells/k/counter", 1);
    restore_on(&mut world, "a1", &pages).unwrap();
    assert_eq!(missing(&mut world), 1);
    assert_eq!(crdts_in(&totals_page(3)).missing_from(&mut Tally::default()), 3);
}

/// Returns the page of a backup of release 0.1.2 in which each of the [`COUNTERS`] is `total`, below 64.
fn totals_page(total: u8) -> [Page; 1] {
    let mut bytes = vec![0x82, 1, 0x82, 3, 0x81, 0x83];
    for name in COUNTERS {
        let length = u8::try_from(name.len()).unwrap();
        bytes.extend([&[0x58, length + 4, length], name.as_bytes(), &[1, 3, 2 * total]].concat());
    }
    [Page::new(1, bytes)]
}

#[test]
fn the_backups_of_0_1_2_count_an_exported_total_once_or_name_its_lost_cell() {
    for is_lost in [false, true] {
        let mut world = new_federation();
        export(&mut world, &HOSTS, &Export::crdt("cells/all/"));
        restore_on(&mut world, "a1", &totals_page(3)).unwrap();
        if is_lost {
            wait(world.crash("a1"), secs(15));
            let refusal = restore_on(&mut world, "b1", &totals_page(5)).unwrap_err();
            assert!(refusal.contains("the cell a has restored crdt:cells/all/"), "{refusal}");
            follow_advice(&mut world, &refusal);
        }
        restore_on(&mut world, "b1", &totals_page(5)).unwrap();
        wait(&mut world, secs(5));
        assert_eq!(counters(&world, "b1"), [if is_lost { 5 } else { 3 }, 5, 5].map(Some));
    }
}

#[test]
fn of_two_cells_that_close_a_part_only_the_first_counts() {
    let mut world = federation(&["a1"]);
    for (host, cell) in [("b1", "b"), ("a1", "a")] {
        let record = Record { id: "1".to_owned(), ..Record::default() };
        world.on(host, async |node| node.host().record_restore(record).await).unwrap().unwrap();
        let key = format!("purlin/closed/{cell}/cells/_global");
        on(&mut world, host, async move |node| exempt(node.cells().global().put(&key, "")).await);
    }
    wait(&mut world, secs(2));
    let put = async |node: Node| exempt(node.cells().global().put("owner", "acme")).await;
    on(&mut world, "b1", put);
    assert!(world.on("a1", put).unwrap().unwrap_err().to_string().contains("the cell b"));
}

#[test]
fn a_half_restored_tenant_is_closed_in_its_copies_and_in_a_new_home() {
    let mut world = federation(&["a1"]);
    on(&mut world, "a1", async |node| node.cells().set_home("t", "a").await);
    for key in 0..9 {
        on(&mut world, "a1", async move |node| {
            node.cells().tenant("t").put(&key.to_string(), vec![0; 60_000]).await
        });
    }
    let pages = back_up_cell(&mut world, "a1").unwrap();
    on(&mut world, "a1", async |node| node.cells().remove("t").await);
    wait(&mut world, secs(5));
    record_restore(&mut world, 1);
    restore_cell(&mut world, &pages, 2);
    on(&mut world, "b1", async |node| node.cells().set_home("t", "b").await);
    wait(&mut world, secs(10));
    let last = async |node: Node| node.cells().tenant("t").get("8").await;
    let errors = [
        world.on("b1", last).unwrap().unwrap_err().to_string(),
        world
            .on("c1", async |node| node.cells().copy_of("t").get("8").await)
            .unwrap()
            .unwrap_err()
            .to_string(),
        back_up_cell(&mut world, "b1").unwrap_err().to_string(),
    ];
    assert!(
        errors.iter().all(|it| it.contains("has not finished restoring cells/t")),
        "{errors:?}"
    );
    restore_cell(&mut world, &pages, pages.len());
    end_restore(&mut world);
    assert!(on(&mut world, "b1", last).is_some());
}

#[test]
fn a_backup_does_not_take_the_empty_state_of_a_voter_for_the_global_keys() {
    let mut world = federation(&["a1", "a2", "a3"]);
    on(&mut world, "a1", async |node| node.cells().global().put("owner", "acme").await);
    world.crash("b1").crash("c1").crash("a1").lose_disk("a1").restart("a1").unwrap();
    wait(&mut world, secs(30));
    let error = back_up_cell(&mut world, "a1").unwrap_err().to_string();
    assert!(error.contains("has a new disk"), "{error}");
}

#[test]
fn no_epoch_or_version_repeats_in_a_new_federation() {
    let write = |world: &mut World| {
        on(world, "a1", async |node| {
            let (cells, mut versions) = (node.cells(), Vec::new());
            for store in [cells.tenant("t"), cells.global()] {
                versions.push(store.put("k", "").await?);
            }
            Ok((cells.settled("t").await?.epoch, versions))
        })
    };
    let mut old = federation(&["a1"]);
    on(&mut old, "a1", async |node| node.cells().place("t", Some("a"), None).await);
    write(&mut old);
    let pages = old.on("a1", async |node| pages_of(&node, "cells").await).unwrap();
    let mut issued = Vec::from_iter((0..20).map(|_| write(&mut old)));
    drop(old);
    for seed in [2, 3] {
        let mut world = federation_of_seed(seed);
        restore_on(&mut world, "a1", &pages).unwrap();
        let (epoch, versions) = write(&mut world);
        for (earlier, others) in &issued {
            assert!(epoch > *earlier && versions.iter().all(|it| !others.contains(it)));
        }
        assert!(versions.iter().chain([&epoch]).all(|it| *it < 1 << 53));
        on(&mut world, "a1", async |node| node.cells().place("t", Some("b"), None).await);
        wait(&mut world, secs(10));
        let (next, later) = write(&mut world);
        assert!(next == epoch + 1 && later[0] > versions[0]);
        issued.extend([(epoch, versions), (next, later)]);
    }
}

#[test]
fn a_restore_does_not_pause_the_export_of_tenants() {
    let mut old = federation(&["a1"]);
    on(&mut old, "b1", async |node| node.cells().place("t", Some("b"), Some(&["a".into()])).await);
    on(&mut old, "b1", async |node| node.cells().tenant("t").put("k", "").await);
    wait(&mut old, secs(5));
    on(&mut old, "b1", async |node| node.cells().pause(Some(&Export::tenants()), true).await);
    let backups = ["a1", "b1"]
        .map(|it| (it, old.on(it, async |node| pages_of(&node, "cells").await).unwrap()));
    drop(old);
    let mut world = new_federation();
    backups.iter().for_each(|(host, pages)| restore_on(&mut world, host, pages).unwrap());
    assert_eq!(on(&mut world, "a1", async |node| node.cells().settled("t").await).cell, "b");
}
