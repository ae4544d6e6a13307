//! Tests the console's search and navigation in a headless browser.

use purlin_browser::Page;

use crate::{
    console::check_layout,
    console_keys::{Console, wait},
    console_review::MARKUP,
};

/// Opens the search with the keyboard and types `text`.
fn search(page: &Page, text: &str) {
    page.press("/");
    page.until("the search has the focus", "document.activeElement.id === 'search-text'");
    page.type_text("#search-text", text);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_search_jumps_to_a_page_a_node_a_key_and_a_job() {
    Console::test(|console @ Console { page, cluster, .. }| {
        let key = format!("shop/{MARKUP}");
        console.put("shop/0", "first");
        console.put(&key, "second");
        let job = wait(async { cluster.node(0).jobs().job("receipt", &()).enqueue().await });
        page.wait_for_text("#members", "n1");

        search(page, "locks");
        page.enter();
        page.wait_for_text(".pages [aria-current]", "Consensus");

        search(page, "n1");
        page.enter();
        page.wait_for_text("#page-overview:not([hidden]) #members [aria-current=true]", "n1");

        search(page, "shop/");
        page.wait_for_text("#search-results", &key);
        check_layout(page, "search");
        page.press("ArrowDown");
        page.enter();
        page.wait_for_text("#entry-value", "second");

        // Enter before the reply arrives jumps to the first result.
        search(page, &format!("#{}", job.unwrap().id()));
        page.enter();
        page.wait_for_text("#h-job", "receipt");

        search(page, "no such thing");
        page.wait_for_text("#search-note", "Nothing matches");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_released_address_opens_its_page() {
    Console::test(|Console { page, .. }| {
        let names = "charts health review processes supervisors jobs workflows queues cron presence \
                     state consensus caches flags overview";
        let aliases = [("agreement", "consensus"), ("job/1", "jobs"), ("nothing", "overview")];
        for (address, link) in names.split(' ').map(|name| (name, name)).chain(aliases) {
            drop(page.eval(&format!("location.hash = '{address}'")));
            let is_current = format!("document.querySelector('#nav-{link}[aria-current]')");
            page.until(&format!("#{address} opens {link}"), &is_current);
        }
    })
    .await;
}
