//! Tests the health and review pages in a headless browser, which is the only way to run their code.

use std::time::Duration;

use purlin::{
    guard::{Breaker, Completion, Policy},
    net::{Direction, FaultRule},
    review::Check,
};
use purlin_browser::Page;
use tokio::task::block_in_place;

use crate::{
    cluster::{TOKEN, TestCluster},
    console::browser,
};

/// Appears in the page's text only if it is not parsed as HTML.
pub(crate) const MARKUP: &str = "<img src=x>";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_follows_a_fault_to_its_finding_and_answers_a_question() {
    let Some(browser) = browser() else { return };
    let cluster = TestCluster::start(3).await;
    cluster.all_alive().await;
    let [_, failing] = [0, 1].map(|at| {
        let breaker = Breaker::new(1, 1).open_for(Duration::from_secs(3_600));
        cluster.node(at).guards().register("prices", Policy::new().breaker(breaker)).unwrap()
    });
    failing.admit().unwrap().finish(Completion::Failure);
    let rule = FaultRule::one_way_partition(cluster.node(2).id().name.clone(), Direction::Outgoing);
    cluster.node(1).transport().faults().add(rule).unwrap();

    block_in_place(|| {
        let page = browser.open(&format!("{}/#token={TOKEN}", cluster.url(0)));
        page.wait_for_text("#token-label", "Token set");
        page.click("#nav-health");
        let open = "document.querySelector('#breakers p')?.textContent === 'open on n2'";
        page.until("the open breaker is listed first", open);
        page.wait_for_text("#faults-empty", "chaos.allow is off");
        page.wait_for_text("#matrix tr[data-key=n2] td[data-key=n3]", "←");
        page.wait_for_text("#verdicts", "NET-001");
        assert_fits(&page);

        page.click("#verdicts a[href$='NET-001']");
        page.wait_for_text("#finding-NET-001", "Method");
        answer_a_question(&page);
        assert_fits(&page);
        assert_eq!(page.errors(), [""; 0]);
    });
    cluster.stop().await;
}

fn answer_a_question(page: &Page) {
    let id = Check::all().iter().find(|check| check.is_asked()).unwrap().id;
    drop(page.eval(&format!("location.hash = 'review/{id}'")));
    page.click(&format!("#finding-{id}[open] .answer"));
    page.click("#answer-form [value=true]");
    page.type_text("#answer-note", MARKUP);
    page.type_text("#answer-author", "ada");
    page.enter();
    page.wait_for_text(&format!("[data-outcome=pass] #finding-{id}"), MARKUP);
    page.wait_for_text("#review-changes", id);
    page.type_text("#findings-search", "no such text");
    page.wait_for_text("#findings-empty", "No check matches");
    page.type_text("#findings-search", id);
    page.wait_for_text("#findings", id);
}

pub(crate) fn assert_fits(page: &Page) {
    for width in [400, 1_024] {
        page.set_viewport(width, 800, false);
        assert!(page.fits(), "the page overflows at {width} px");
    }
}
