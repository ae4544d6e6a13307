//! Tests the shards page in a headless browser, which is the only way to run its code.

use crate::{
    console::check_layout,
    console_keys::{Console, wait},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_shards_page_shows_a_new_store_with_its_leaders() {
    Console::test(|Console { page, cluster, .. }| {
        page.click("#nav-shards");
        page.wait_for_text("#stores-empty:not([hidden])", "No sharded stores");
        wait(cluster.node(0).shards().create("orders", 2)).unwrap();
        page.wait_for_text("#stores", "ready");
        page.wait_for_text("#shard-list", "orders keys 1");
        check_layout(page, "shards");
    })
    .await;
}
