//! Tests the BEAM page in a headless browser, which is the only way to run its code.

use serde_json::json;

use crate::{console::check_layout, console_keys::Console};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_beam_page_shows_why_a_node_is_unreachable() {
    Console::test(|Console { page, .. }| {
        page.click("#nav-beam");
        page.wait_for_text("#beam-empty:not([hidden])", "No BEAM node");
        // The test's node has no `beam.name`, so the page gets a recorded list.
        let node = json!({"name": "a@h", "connected": false, "release": null, "error": "<b>why"});
        let list = json!({"name": "p@h", "relay": true, "nodes": [node]});
        drop(page.eval(&format!(
            "{{ const real = window.fetch; window.fetch = (url, ...rest) => String(url).includes('v1/beam') \
             ? Promise.resolve(Response.json({list})) : real(url, ...rest); }}"
        )));
        page.wait_for_text("#beam-nodes", "<b>why");
        check_layout(page, "beam");
    })
    .await;
}
