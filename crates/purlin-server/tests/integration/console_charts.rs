//! Tests the charts page in a headless browser.

use tokio::task::block_in_place;

use crate::{
    cluster::{TOKEN, TestCluster},
    console::browser,
    console_review::assert_fits,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_charts_have_a_line_for_each_selected_node() {
    let Some(browser) = browser() else { return };
    let cluster = TestCluster::start(2).await;
    cluster.all_alive().await;
    block_in_place(|| {
        let page = browser.open(&format!("{}/#token={TOKEN}", cluster.url(0)));
        page.wait_for_text("#token-label", "Token set");
        page.click("#nav-charts");
        let lines = "[...document.querySelectorAll('#charts [data-key=calls] .line')]";
        let has_lines =
            |nodes| format!("{lines}.map((it) => it.dataset.node).join() === '{nodes}'");
        page.until("both nodes have a rate", &has_lines("n1,n2"));
        page.wait_for_text("#charts [data-key=rss_bytes] .readings", "MiB");
        page.click("#charts-nodes [data-key=n1] button");
        page.until("n1 is hidden", &has_lines("n2"));
        assert_fits(&page);
        assert_eq!(page.errors(), [""; 0]);
    });
    cluster.stop().await;
}
