//! Tests the cells page in a headless browser, which is the only way to run its code.

use serde_json::json;

use crate::{console::check_layout, console_keys::Console};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cells_page_draws_the_lag_between_cells() {
    Console::test(|Console { page, .. }| {
        page.click("#nav-cells");
        page.wait_for_text("#cells-empty:not([hidden])", "no cell");
        // The test's cluster is no cell, so the page gets a recorded status.
        let cell = |name: &str, lag| {
            json!({"name": name, "region": name, "reachable": true, "round_trip_ms": 80, "gateways": [], "tenants": 1, "lag_ms": lag})
        };
        let import = json!({"from": "us", "lag_ms": 2_000, "behind": 7, "problem": null});
        let status = json!({
            "cell": "eu", "gateway": "n1", "global_leader": "eu--n1", "global_voters": ["eu--n1"],
            "cells": [cell("eu", json!({"us": 2_000})), cell("us", json!({}))],
            "exports": [{"name": "flags", "paused": false, "sent_bytes": 9, "imports": [import]}],
        });
        drop(page.eval(&format!(
            "{{ const real = window.fetch; window.fetch = (url, ...rest) => String(url).includes('v1/cells') \
             ? Promise.resolve(Response.json({status})) : real(url, ...rest); }}"
        )));
        page.wait_for_text("#cell-exports", "7 behind");
        assert_eq!(page.eval("document.querySelectorAll('#cell-map line.late').length"), 1);
        check_layout(page, "cells");
    })
    .await;
}
