//! Tenants that move or end between the backups of their cells, and exports that end after a backup.
//!
//! These tests run in the simulator because they need several clusters.

use purlin::{
    Node,
    cells::Export,
    host::{
        Page,
        cut::Source,
        restoring::{Record, exempt},
        selection::Selection,
    },
};
use purlin_sim::{World, secs};

use crate::{
    cell_backups::{end_restore, new_federation, record_restore, restore_on},
    cells::{HOSTS, add, count, export, federation, on, wait},
    cuts::{cut, pages_from, part},
};

/// Returns the pages of a backup that may be partial, and the parts that it lacks.
fn back_up(world: &mut World, host: &str) -> (Vec<Page>, Vec<String>) {
    back_up_without(world, host, None)
}

fn back_up_without(world: &mut World, host: &str, skip: Option<&str>) -> (Vec<Page>, Vec<String>) {
    let selection = Selection::parse(None, skip).unwrap();
    let take = async |node: Node| {
        let source = Source::new(cut(&node).await.ok(), selection, true);
        let pages = pages_from(&node, "cells", &source).await;
        (pages, source.take_omissions().into_iter().map(|it| it.part).collect())
    };
    world.on(host, take).unwrap()
}

/// Makes `cell` the only one with the tenant `t`, and writes the key `key`.
fn move_and_write(world: &mut World, cell: &'static str, key: &'static str) {
    on(world, "c1", async move |node| {
        let cells = node.cells().within(secs(15));
        cells.place("t", Some(cell), Some(&[])).await?;
        cells.settled("t").await?;
        cells.place("t", None, Some(&[])).await?;
        cells.tenant("t").put(key, vec![0; 100_000]).await
    });
    wait(world, secs(5));
}

fn set_standbys(world: &mut World, home: Option<&'static str>, standbys: &[&str]) {
    let standbys = Vec::from_iter(standbys.iter().map(|it| (*it).to_owned()));
    on(world, "c1", async move |node| node.cells().place("t", home, Some(&standbys)).await);
}

fn cells_of(world: &mut World) -> String {
    let home = on(world, "c1", async |node| node.cells().settled("t").await);
    home.cell + &home.standbys.concat()
}

fn remove(world: &mut World) {
    on(world, "c1", async |node| node.cells().remove("t").await);
    wait(world, secs(5));
}

fn keys(world: &mut World) -> String {
    let has = async |node: Node| {
        let mut found = String::new();
        for key in ["1", "2", "3", "4", "5"] {
            found.extend(exempt(node.cells().tenant("t").get(key)).await?.map(|it| it.key));
        }
        Ok(found)
    };
    on(world, "c1", has)
}

#[test]
fn a_backup_that_would_leave_a_tenant_in_none_is_partial_until_its_home_has_one() {
    let mut world = federation(&["a1"]);
    move_and_write(&mut world, "a", "1");
    assert_eq!(back_up(&mut world, "b1").1, [""; 0]);
    move_and_write(&mut world, "b", "2");
    let lacking = ["a1", "a1", "b1", "a1"].map(|host| back_up(&mut world, host).1.concat());
    assert_eq!(lacking, ["cells/t", "cells/t", "", ""]);
}

#[test]
fn a_backup_adds_no_key_to_a_listing_of_the_global_keys() {
    let mut world = federation(&["a1"]);
    move_and_write(&mut world, "a", "1");
    back_up(&mut world, "a1");
    let listed = ["", "purlin/backed-up/"].map(|prefix| {
        on(&mut world, "b1", async move |node| node.cells().global().scan(prefix, None, 9).await)
            .len()
    });
    assert_eq!(listed, [0, 1]);
}

#[test]
fn a_cell_that_has_restarted_without_the_global_majority_has_a_complete_backup() {
    let mut world = federation(&["a1"]);
    move_and_write(&mut world, "b", "1");
    wait(world.crash("b1").crash("c1").crash("a1").restart("a1").unwrap(), secs(15));
    let (pages, lacking) = back_up(&mut world, "a1");
    assert_eq!((pages.len(), lacking), (1, vec![]), "the page names the home of t");
}

#[test]
fn a_removed_tenant_gets_its_newest_copy_in_any_order_of_restores() {
    let mut world = federation(&["a1"]);
    move_and_write(&mut world, "a", "1");
    let older = ("a1", back_up(&mut world, "a1").0);
    on(&mut world, "a1", async |node| node.cells().tenant("t").delete("1", None).await);
    move_and_write(&mut world, "b", "2");
    let newer = ("b1", back_up(&mut world, "b1").0);
    for order in [[&older, &newer], [&newer, &older]] {
        remove(&mut world);
        order.iter().for_each(|(host, pages)| restore_on(&mut world, host, pages).unwrap());
        assert_eq!([keys(&mut world), cells_of(&mut world)], ["2", "b"]);
    }
}

#[test]
fn a_repeated_restore_keeps_the_keys_that_clients_have_written_since_an_interrupted_one() {
    let mut world = federation(&["a1"]);
    ["1", "2", "3", "4"].into_iter().for_each(|key| move_and_write(&mut world, "a", key));
    let (pages, _) = back_up(&mut world, "a1");
    for (is_created_again, expected) in [(false, "12345"), (true, "5")] {
        remove(&mut world);
        restore_on(&mut world, "a1", &pages[..2]).unwrap();
        if is_created_again {
            remove(&mut world);
        }
        move_and_write(&mut world, "a", "5");
        restore_on(&mut world, "a1", &pages).unwrap();
        assert_eq!(keys(&mut world), expected);
    }
}

#[test]
fn a_repeated_restore_takes_no_standby_copy_that_the_operator_has_not_named() {
    let mut world = federation(&["a1"]);
    on(&mut world, "a1", async |node| node.cells().set_home("t", "b").await);
    on(&mut world, "a1", async |node| node.cells().tenant("t").put("1", "").await);
    wait(&mut world, secs(5));
    let (pages, _) = back_up(&mut world, "a1");
    remove(&mut world);
    let pending = Selection::parse(Some("cells/t"), None).unwrap();
    let record = Record { id: "1".to_owned(), pending, ..Record::default() };
    world.on("a1", async |node| node.host().record_restore(record).await).unwrap().unwrap();
    restore_on(&mut world, "a1", &pages).unwrap();
    assert_eq!(on(&mut world, "c1", async |node| node.cells().homes(None, None).await), []);
}

#[test]
fn nothing_crosses_an_export_that_was_removed_after_the_backup_until_it_is_resumed() {
    let (mut world, shared) = (federation(&["a1"]), Export::crdt("cells/"));
    export(&mut world, &HOSTS, &shared);
    let (pages, _) = back_up(&mut world, "a1");
    on(&mut world, "a1", async move |node| node.cells().unexport(&shared).await);
    add(&world, "a1", "cells/private", 1);
    restore_on(&mut world, "a1", &pages).unwrap();
    wait(&mut world, secs(15));
    assert_eq!(count(&world, "b1", "cells/private"), None);
    on(&mut world, "a1", async |node| node.cells().pause(None, false).await);
    wait(&mut world, secs(15));
    assert_eq!(count(&world, "b1", "cells/private"), Some(1));
}

#[test]
fn a_stale_standby_copy_does_not_stand_for_the_tenant() {
    let mut world = federation(&["a1"]);
    move_and_write(&mut world, "a", "1");
    set_standbys(&mut world, None, &["b"]);
    wait(&mut world, secs(5));
    on(&mut world, "b1", async |node| node.cells().pause(None, true).await);
    on(&mut world, "a1", async |node| node.cells().tenant("t").put("2", "").await);
    back_up(&mut world, "b1");
    on(&mut world, "b1", async |node| node.cells().pause(None, false).await);
    move_and_write(&mut world, "b", "3");
    assert_eq!(back_up(&mut world, "a1").1, ["cells/t"]);
}

#[test]
fn a_backup_without_the_global_majority_does_not_hide_a_later_move() {
    let mut world = federation(&["a1"]);
    move_and_write(&mut world, "a", "1");
    back_up(&mut world, "a1");
    move_and_write(&mut world, "b", "2");
    back_up(&mut world, "b1");
    wait(world.crash("b1").crash("c1"), secs(15));
    assert_eq!(back_up(&mut world, "a1").1, [""; 0]);
    wait(world.restart("b1").unwrap().restart("c1").unwrap(), secs(30));
    move_and_write(&mut world, "a", "3");
    assert_eq!(back_up(&mut world, "b1").1, ["cells/t"]);
}

#[test]
fn a_cell_that_has_lost_its_disks_has_no_complete_backup() {
    let mut world = federation(&["a1"]);
    wait(world.crash("a1").lose_disk("a1").restart("a1").unwrap(), secs(30));
    let first = async |node: Node| {
        let source = Source::new(cut(&node).await.ok(), Selection::default(), true);
        let mut pages = part(&node, "cells").export_from(&source).unwrap();
        std::future::poll_fn(|it| pages.as_mut().poll_next(it)).await
    };
    let error = world.on("a1", first).unwrap().unwrap().unwrap_err().to_string();
    assert!(error.contains("another cluster is the cell a"), "{error}");
}

#[test]
fn a_restore_adds_no_cell_to_those_that_an_operator_has_chosen() {
    let mut world = federation(&["a1"]);
    move_and_write(&mut world, "a", "1");
    set_standbys(&mut world, None, &["b", "c"]);
    let (older, _) = back_up(&mut world, "a1");
    on(&mut world, "a1", async |node| node.cells().tenant("t").put("2", "").await);
    let (newer, _) = back_up(&mut world, "a1");
    for earlier in [&[][..], &older] {
        remove(&mut world);
        restore_on(&mut world, "a1", earlier).unwrap();
        set_standbys(&mut world, Some("a"), &[]);
        restore_on(&mut world, "a1", &newer).unwrap();
        assert_eq!([keys(&mut world), cells_of(&mut world)], ["12", "a"]);
    }
}

#[test]
fn of_two_equal_copies_the_later_one_chooses_the_cells() {
    let mut old = federation(&["a1"]);
    move_and_write(&mut old, "a", "1");
    let backups = [("c1", &["b", "c"][..]), ("b1", &["b"])].map(|(host, standbys)| {
        set_standbys(&mut old, None, standbys);
        wait(&mut old, secs(5));
        (host, back_up(&mut old, host).0)
    });
    drop(old);
    let mut world = new_federation();
    for (host, pages) in &backups {
        restore_on(&mut world, host, pages).unwrap();
    }
    assert_eq!(cells_of(&mut world), "ba");
}

#[test]
fn a_write_between_two_attempts_stays_even_if_a_newer_copy_follows() {
    let mut world = federation(&["a1"]);
    ["1", "2", "3", "4"].into_iter().for_each(|key| move_and_write(&mut world, "a", key));
    let (older, _) = back_up(&mut world, "a1");
    move_and_write(&mut world, "a", "5");
    let (newer, _) = back_up(&mut world, "a1");
    remove(&mut world);
    restore_on(&mut world, "a1", &older[..2]).unwrap();
    on(&mut world, "b1", async |node| node.cells().tenant("t").put("4", "later").await);
    for pages in [&older, &newer] {
        restore_on(&mut world, "a1", pages).unwrap();
        let entry = on(&mut world, "b1", async |node| node.cells().tenant("t").get("4").await);
        assert_eq!(entry.unwrap().value.len(), "later".len());
    }
}

#[test]
fn a_repeated_restore_into_a_new_federation_undoes_no_change_of_global_keys_or_exports() {
    let (mut old, shared) = (federation(&["a1"]), Export::crdt("cells/"));
    export(&mut old, &["a1"], &shared);
    for key in 0..9 {
        let put = async move |node: Node| {
            node.cells().global().put(&key.to_string(), vec![0; 60_000]).await
        };
        on(&mut old, "a1", put);
    }
    let (pages, _) = back_up(&mut old, "a1");
    drop(old);
    let mut world = new_federation();
    let is_paused = |world: &mut World| {
        let status = on(world, "a1", async |node| node.cells().status().await);
        status.exports.iter().find(|it| it.name == "crdt:cells/").unwrap().paused
    };
    // The first attempt lacks the last page.
    for (attempt, count) in [(1, pages.len() - 1), (2, pages.len()), (3, pages.len())] {
        record_restore(&mut world, attempt);
        restore_on(&mut world, "a1", &pages[..count]).unwrap();
        end_restore(&mut world);
        wait(&mut world, secs(5));
        assert_eq!(is_paused(&mut world), attempt > 1);
        let (shared, key) = (shared.clone(), attempt.to_string());
        on(&mut world, "a1", async move |node| {
            node.cells().unexport(&shared).await?;
            node.cells().global().put(&key, "later").await
        });
    }
    let sizes = ["1", "2", "8"].map(|key| {
        on(&mut world, "b1", async move |node| node.cells().global().get(key).await)
            .unwrap()
            .value
            .len()
    });
    assert_eq!(sizes, [5, 5, 60_000]);
}

#[test]
fn a_newer_copy_deletes_no_key_from_before_the_first_restore() {
    let mut old = federation(&["a1"]);
    let backups = ["1", "2"].map(|key| {
        move_and_write(&mut old, "a", key);
        back_up(&mut old, "a1").0
    });
    drop(old);
    let mut world = new_federation();
    move_and_write(&mut world, "a", "5");
    for pages in &backups {
        restore_on(&mut world, "a1", pages).unwrap();
    }
    assert_eq!(keys(&mut world), "15");
}

#[test]
fn a_backup_that_skips_a_tenant_does_not_stand_for_it() {
    let mut world = federation(&["a1"]);
    move_and_write(&mut world, "a", "1");
    back_up(&mut world, "a1");
    move_and_write(&mut world, "b", "2");
    assert_eq!(back_up_without(&mut world, "b1", Some("cells/t")).1, [""; 0]);
    assert_eq!(back_up(&mut world, "a1").1, ["cells/t"]);
}

#[test]
fn a_tenant_that_moves_to_a_cell_that_has_skipped_it_makes_a_first_backup_partial() {
    let mut world = federation(&["a1"]);
    move_and_write(&mut world, "a", "1");
    back_up_without(&mut world, "b1", Some("cells/t"));
    move_and_write(&mut world, "b", "2");
    assert_eq!(back_up(&mut world, "a1").1, ["cells/t"]);
}
