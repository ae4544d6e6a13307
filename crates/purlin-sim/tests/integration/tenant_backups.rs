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
    cell_backups::restore_on,
    cells::{HOSTS, add, count, export, federation, on, wait},
    cuts::{cut, pages_from},
};

/// Returns the pages of a backup that may be partial, and the parts that it lacks.
fn back_up(world: &mut World, host: &str) -> (Vec<Page>, Vec<String>) {
    let take = async |node: Node| {
        let source = Source::new(cut(&node).await.ok(), Selection::default(), true);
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
        let home = on(&mut world, "c1", async |node| node.cells().settled("t").await);
        assert_eq!((keys(&mut world), home.cell, home.standbys), ("2".into(), "b".into(), vec![]));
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
