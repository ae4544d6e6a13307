//! Tests the tables page in a headless browser, which is the only way to run its code.

use purlin::tables::{Definition, Json, Table};
use purlin_browser::Page;
use serde_json::json;

use crate::{
    console::check_layout,
    console_keys::{Console, wait},
    console_review::MARKUP,
};

/// A key that a float cannot tell from its neighbours.
const KEY: &str = "123456789012345678901234567890";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_finds_a_row_and_edits_it_without_altering_its_other_values() {
    Console::test(|Console { page, cluster, .. }| {
        page.click("#nav-tables");
        page.wait_for_text("#tables-empty:not([hidden])", "No tables yet");
        let (tables, users) = (cluster.node(0).tables(), Definition::new("users", ["id"]));
        let table = wait(tables.create(&users.clone().index(["city"]))).unwrap();
        for id in 0..30 {
            put(&table, &json!({"id": id, "city": "Oslo", MARKUP: MARKUP}).to_string());
        }
        put(&table, &format!(r#"{{"id":{KEY},"city":"Rome","eur":1.10}}"#));
        wait(tables.create(&users.unique([MARKUP]))).unwrap();
        page.wait_for_text("#tables-list", "failed");
        browse(page);
        edit(page, &table);
        add_and_delete(page, &table);
    })
    .await;
}

fn browse(page: &Page) {
    page.click("#tables-list a");
    page.wait_for_text("#rows-list thead", &MARKUP[..10]);
    check_layout(page, "tables");
    assert!(!page.shows("#rows-list", "Rome"));
    page.click("#rows-next");
    page.wait_for_text("#rows-list", KEY);
    page.type_text("#rows-condition", "eur>1");
    page.enter();
    page.wait_for_text("#rows-needs-scan:not([hidden])", "No index");
    page.click("#rows-scan");
    page.wait_for_text("#rows-list", "1.10");
    assert!(!page.shows("#rows-list", "Oslo"));
}

fn edit(page: &Page, table: &Table<Json>) {
    page.click("#rows-list [data-action=Edit]");
    let text = page.eval("document.querySelector('#row-text').value");
    let text = text.as_str().unwrap();
    save(page, &text.replace(KEY, "0"));
    page.wait_for_text("#row-error", "the key of a row cannot change");

    put(table, &format!(r#"{{"id":{KEY},"city":"Bern","eur":2}}"#));
    save(page, &text.replace("Rome", "Pisa"));
    page.wait_for_text("#row-current", "Bern");
    check_layout(page, "tables-conflict");
    page.click("#row-overwrite");
    page.wait_for_text("#rows-list", "Pisa");
    assert_eq!(get(table, KEY).unwrap(), format!(r#"{{"id":{KEY},"city":"Pisa","eur":1.10}}"#));
}

fn add_and_delete(page: &Page, table: &Table<Json>) {
    page.click("#rows-new");
    save(page, r#"{"id": 7, "eur": 3}"#);
    page.wait_for_text("#row-error", "a row with this key exists");
    page.click("#row-close");
    page.click("#rows-new");
    save(page, r#"{"id": -1, "eur": 3.50}"#);
    page.wait_for_text("#rows-list", "3.50");
    page.click("#rows-list [data-action=Delete]");
    page.click("#action-submit");
    page.wait_for_text("#rows-result", "Row -1 was deleted");
    assert_eq!(get(table, "-1"), None);
}

fn save(page: &Page, text: &str) {
    page.type_text("#row-text", text);
    page.click("#row-save");
}

fn put(table: &Table<Json>, row: &str) {
    wait(table.put(&Json::parse(row).unwrap()).into_future()).unwrap();
}

fn get(table: &Table<Json>, key: &str) -> Option<String> {
    let row = wait(table.get(&Json::parse(key).unwrap()).into_future()).unwrap();
    row.map(|row| row.as_str().to_owned())
}
