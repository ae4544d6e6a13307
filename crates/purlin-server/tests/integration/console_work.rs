//! Tests the pages of jobs, workflows, queues and cron in a headless browser, which is the only way
//! to run their code.

use purlin::work::{
    Cron, Job, JobError, Kind, Work, Worker,
    workflow::{Flow, Step, StepOptions, Workflow},
};
use purlin_browser::Page;
use tokio::task::block_in_place;

use crate::{
    cluster::{TOKEN, TestCluster},
    console::browser,
    console_review::{MARKUP, assert_fits},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_controls_jobs_and_follows_a_workflow_to_its_compensation() {
    let Some(browser) = browser() else { return };
    let cluster = TestCluster::start(1).await;
    let page = block_in_place(|| {
        let page = browser.open(&format!("{}/#token={TOKEN}", cluster.url(0)));
        page.wait_for_text("#token-label", "Token set");
        page.click("#nav-jobs");
        page.wait_for_text("#page-jobs", "No jobs yet");
        page
    });
    enqueue_work(cluster.node(0).jobs()).await;
    block_in_place(|| {
        retry_into_a_paused_queue(&page);
        signal_a_workflow_that_fails(&page);
        page.click("#nav-cron");
        page.wait_for_text("#cron-table", "At 07:00, Monday to Friday");
        page.wait_for_text("#cron-table [data-label=next]", "07:00");
        control_a_cron_entry(&page);
        assert_eq!(page.errors(), [""; 0]);
    });
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_numbers_of_a_job_keep_their_digits() {
    let Some(browser) = browser() else { return };
    let cluster = TestCluster::start(1).await;
    let request = cluster.http.post(format!("{}/v1/jobs", cluster.url(0))).bearer_auth(TOKEN);
    let sent = request.body(r#"{"kind": "price", "args": {"eur":1.10}}"#).send().await.unwrap();
    assert!(sent.status().is_success(), "{sent:?}");
    block_in_place(|| {
        let page = browser.open(&format!("{}/#token={TOKEN}", cluster.url(0)));
        page.wait_for_text("#token-label", "Token set");
        page.click("#nav-jobs");
        page.wait_for_text("#jobs-table", r#"{"eur":1.10}"#);
    });
    cluster.stop().await;
}

async fn enqueue_work(work: &Work) {
    let refuse = || async { Err::<(), _>(JobError::discard(MARKUP)) };
    let succeed = |_: Step, (): ()| async { Ok::<_, JobError>(()) };
    let worker = Worker::new()
        .job(Kind::new("receipt").queue("mail"), move |job: Job, _: u64| {
            job.log(MARKUP);
            refuse()
        })
        .job(Kind::new("digest"), move |_: Job, (): ()| refuse())
        .cron(Cron::new("morning", "0 7 * * Mon-Fri", "digest").zone("Asia/Tokyo"));
    work.register(worker).await.unwrap();
    let run = |flow: Flow, (): ()| async move {
        flow.step::<()>("reserve", &()).await?;
        flow.signal_named::<()>("approved").await?;
        flow.step::<()>("charge", &()).await
    };
    let order = Workflow::new("order", run)
        .step(StepOptions::new("reserve").undo("release"), succeed)
        .undo(StepOptions::new("release"), succeed)
        .step(StepOptions::new("charge"), move |_: Step, (): ()| refuse());
    work.serve_workflow(order).await.unwrap();
    work.job("order", &()).enqueue().await.unwrap();
    for tag in ["eu", "eu", "us"] {
        work.job("receipt", &u64::MAX).tag(tag).enqueue().await.unwrap();
    }
}

fn retry_into_a_paused_queue(page: &Page) {
    let mail = "#queues-table [data-key=mail]";
    page.click("#nav-queues");
    page.wait_for_text(mail, "3 discarded");
    confirm(page, mail, "Pause");
    page.wait_for_text(mail, "paused");
    assert_fits(page);

    drop(page.eval("location.hash = 'jobs?tag=eu'"));
    page.wait_for_text("#page-jobs:not([hidden]) #jobs-table:not([hidden])", MARKUP);
    assert!(page.shows("#jobs-table", &u64::MAX.to_string()), "a large integer was rounded");
    page.click("#jobs-select");
    page.click("#jobs-select-matching");
    assert_fits(page);
    confirm(page, "#jobs-actions", "Retry");
    page.wait_for_text("#jobs-result", "Retried 2 jobs");
    page.wait_for_text("#jobs-table", "available");
    page.click("#jobs-table a");
    page.wait_for_text("#job-why", "paused");
    page.wait_for_text("#job-errors", MARKUP);
    page.wait_for_text("#job-logs", MARKUP);
}

fn control_a_cron_entry(page: &Page) {
    confirm(page, "#cron-table", "Pause");
    page.wait_for_text("#cron-table [data-label=next]", "paused");
    confirm(page, "#cron-table", "'Run now'");
    page.wait_for_text("#cron-table [data-label=last]", "ago");
    confirm(page, "#cron-table", "Resume");
    page.wait_for_text("#cron-table [data-label=next]", "07:00");
    assert_fits(page);
    confirm(page, "#cron-table", "Remove");
    page.wait_for_text("#cron-empty:not([hidden])", "No cron entries yet");
}

fn signal_a_workflow_that_fails(page: &Page) {
    drop(page.eval("location.hash = 'workflows?state=suspended'"));
    page.wait_for_text("#jobs-table", "suspended");
    page.click("#jobs-table a");
    page.wait_for_text("#undos", "on failure");
    confirm(page, "#job-actions", "Signal");
    page.wait_for_text("#steps", "compensated");
    assert!(page.shows("#steps", MARKUP) && page.shows("#undos", "release"), "{}", page.text());
    assert_fits(page);
}

fn confirm(page: &Page, parent: &str, action: &str) {
    page.click(&format!("{parent} [data-action={action}]"));
    page.click("#action-submit");
    page.until("the dialog closes", "!document.querySelector('#action-dialog').open");
}
