#![expect(dead_code, reason = "only the shapes of the types are used")]

use std::{collections::BTreeMap, path::PathBuf};

use serde::Deserialize;

use super::*;

macro_rules! types {
    ($($item:item)*) => {$(#[derive(Deserialize)] $item)*};
}

types! {
    enum Role { Owner, Guest }
    struct Order { id: u32, note: Option<String>, role: Role }
}

fn record(shape: Shape) -> Record {
    // Each comparison also reads the file's form.
    Record::new(shape.0).unwrap().to_string().parse().unwrap()
}

fn changes<Old: DeserializeOwned, New: DeserializeOwned>(encoding: Encoding) -> String {
    let [old, new] = [Shape::of::<Old>("t", encoding), Shape::of::<New>("t", encoding)].map(record);
    rules::unsafe_changes(&old, &new).join("\n")
}

/// Returns the first path that is unsafe in a message, in JSON and in postcard.
fn faults<New: DeserializeOwned>() -> [String; 3] {
    [Encoding::Message, Encoding::Json, Encoding::Postcard]
        .map(|it| changes::<Order, New>(it).split('`').nth(1).unwrap_or_default().to_owned())
}

#[test]
fn a_new_field_is_safe_only_if_both_releases_can_do_without_it() {
    types! {
        struct Optional { id: u32, note: Option<String>, role: Role, buyer: Option<Order> }
        struct Defaulted { id: u32, note: Option<String>, role: Role, #[serde(default)] rush: bool }
        struct Required { id: u32, note: Option<String>, role: Role, rush: bool }
    }
    assert_eq!(faults::<Order>(), [""; 3]);
    assert_eq!(faults::<Optional>(), ["", "", ".buyer"]);
    assert_eq!(faults::<Defaulted>(), [".rush", "", ".rush"]);
    assert_eq!(faults::<Required>(), [".rush"; 3]);
}

#[test]
fn a_removed_or_renamed_field_is_unsafe_unless_it_keeps_its_stored_name() {
    types! {
        struct Removed { id: u32, role: Role }
        struct Renamed { id: u32, remark: Option<String>, role: Role }
        struct Aliased { id: u32, #[serde(alias = "note")] remark: Option<String>, role: Role }
        struct Kept { id: u32, #[serde(rename = "note")] remark: Option<String>, role: Role }
    }
    for unsafe_edit in [faults::<Removed>(), faults::<Renamed>(), faults::<Aliased>()] {
        assert_eq!(unsafe_edit, [".note"; 3]);
    }
    assert_eq!(faults::<Kept>(), [""; 3]);
}

#[test]
fn a_field_may_only_become_wider() {
    types! { struct With<Id, Note> { id: Id, note: Note, role: Role } }
    assert_eq!(faults::<With<i64, Option<String>>>(), ["", "", ".id"]);
    assert_eq!(faults::<With<Option<u64>, Option<String>>>(), ["", "", ".id"]);
    assert_eq!(faults::<With<i32, Option<String>>>(), [".id"; 3]);
    assert_eq!(faults::<With<u16, Option<String>>>(), [".id"; 3]);
    assert_eq!(faults::<With<f64, Option<String>>>(), [".id"; 3]);
    assert_eq!(faults::<With<u32, String>>(), [".note"; 3]);
}

#[test]
fn another_order_is_unsafe_only_in_postcard() {
    types! {
        struct Reordered { note: Option<String>, id: u32, role: Role }
        struct With<R> { id: u32, note: Option<String>, role: R }
        enum Inserted { Owner, Admin { level: u8 }, Guest }
        enum Appended { Owner, Guest, Admin { level: u8 } }
        enum Fewer { Owner }
    }
    assert_eq!(faults::<Reordered>(), ["", "", ".id"]);
    assert_eq!(faults::<With<Inserted>>(), ["", "", ".role::Guest"]);
    assert_eq!(faults::<With<Appended>>(), [""; 3]);
    assert_eq!(faults::<With<Fewer>>(), [".role::Guest"; 3]);
}

#[test]
fn a_change_inside_a_container_names_its_path_and_the_remedy() {
    types! { struct Tree<T> { by_name: BTreeMap<String, Vec<(u8, T)>>, rest: Vec<Self> } }
    assert_eq!(
        changes::<Tree<f32>, Tree<f64>>(Encoding::Json),
        "t: `.by_name{value}[].1` was `f32` and is `f64`: change it back, and add a new field"
    );
}

#[test]
fn a_higher_version_permits_any_change_but_that_of_a_fixed_fact() {
    let old = || record(Shape::json::<Order>("t").version(2).fixed("key of t", "id"));
    let changes = |version, key| {
        let new = Shape::json::<Role>("t").version(version).fixed("key of t", key);
        rules::unsafe_changes(&old(), &record(new)).join("\n")
    };
    assert_eq!(changes(3, "id"), "");
    assert!(changes(3, "name").contains("key of t: `.` was `id` and is `name`"));
    assert_eq!(changes(1, "id"), "t: its version has fallen from 2 to 1");
}

struct Folder(PathBuf);

impl Drop for Folder {
    fn drop(&mut self) {
        fs::remove_dir_all(&self.0).unwrap();
    }
}

#[test]
fn only_a_safe_change_outside_ci_rewrites_the_file() {
    let folder = Folder(std::env::temp_dir().join(format!("purlin-shapes-{}", std::process::id())));
    let file = folder.0.join("tests/shapes.txt");
    let (order, role) = (Shape::json::<Order>("order"), Shape::message::<Role>("role"));
    update(&file, vec![order.clone()], true).unwrap();
    let text = fs::read_to_string(&file).unwrap();
    assert!(text.contains("[order] json, version 1\n. = a struct\n.id = u32\n"), "{text}");
    let saved = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    fs::write(&file, &saved).unwrap();
    update(&file, vec![order.clone()], false).unwrap();
    let error = |shapes, may_write| update(&file, shapes, may_write).unwrap_err();
    assert!(error(vec![order.clone(), role.clone()], false).contains("out of date"));
    assert!(error(vec![role], true).contains("order: it is gone"));
    assert!(error(vec![order.clone(), order.clone()], true).contains("two shapes are named"));
    assert_eq!(fs::read_to_string(&file).unwrap(), saved);
    fs::write(&file, text + "<<<<<<< HEAD\n").unwrap();
    assert!(error(vec![order], true).contains("line 10 is no heading"));
}
