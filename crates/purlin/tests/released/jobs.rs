//! A job and a saga, as the second release documented them.

#![expect(clippy::unused_async, reason = "steps must be async")]

use std::{error::Error, sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin::{
    LocalNode,
    work::{
        Job, JobError,
        workflow::{FlowError, Step},
    },
};

const WITHIN: Duration = Duration::from_secs(60);

struct Mailer;

#[purlin::worker(queue = "mail", at_once = 50)]
impl Mailer {
    #[job(tries = 20, timeout = "30s", unique = order, rate = "10/s", per = shop)]
    async fn receipt(&self, job: &Job, shop: u32, order: u64) -> Result<String, JobError> {
        if job.attempt() == 1 {
            return Err(JobError::retry_after(Duration::from_millis(1), "the mail server is busy"));
        }
        job.progress(40, "page 2 of 5").await?;
        Ok(format!("{shop}/{order} at try {}", job.attempt()))
    }
}

#[tokio::test]
async fn a_unique_job_is_retried() -> Result<(), Box<dyn Error>> {
    let node = LocalNode::builder().name("shop").start().await?;
    let mail = MailerJobs::work(node.jobs(), Mailer).await?;
    let sent = mail.receipt(7, 1042).priority(0).tag("spring").enqueue().await?;
    assert!(MailerJobs::client(node.jobs()).receipt(7, 1042).enqueue().await?.is_duplicate());
    assert_eq!(sent.wait(WITHIN).await?, "7/1042 at try 2");
    node.shutdown(Duration::from_secs(5)).await;
    Ok(())
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Approval {
    is_given: bool,
}

struct Checkout {
    effects: Arc<Mutex<Vec<String>>>,
}

#[purlin::workflow(queue = "orders", at_once = 100)]
impl Checkout {
    #[run]
    async fn run(&self, flow: &CheckoutFlow, order: u64) -> Result<u64, FlowError> {
        flow.charge(order).await?;
        flow.expose("stage", &"charged");
        let approval: Approval = flow.signal().within("2d").await?;
        flow.sleep("1ms").await?;
        flow.ship(order, approval.is_given).await
    }

    #[step(undo = refund, timeout = "5m", strict)]
    async fn charge(&self, _step: &Step, order: u64) -> Result<u64, JobError> {
        self.effects.lock().push(format!("charge {order}"));
        Ok(order)
    }

    #[undo(tries = 20)]
    async fn refund(&self, _step: &Step, payment: u64) -> Result<(), JobError> {
        self.effects.lock().push(format!("refund {payment}"));
        Ok(())
    }

    #[step(pivot)]
    async fn ship(&self, _step: &Step, order: u64, is_approved: bool) -> Result<u64, JobError> {
        is_approved.then_some(order).ok_or_else(|| JobError::discard("not approved"))
    }
}

#[tokio::test]
async fn a_saga_waits_for_a_signal_and_compensates() -> Result<(), Box<dyn Error>> {
    let node = LocalNode::builder().name("shop").start().await?;
    let effects = Arc::default();
    let checkout = Checkout { effects: Arc::clone(&effects) };
    let checkout = CheckoutRuns::serve(node.workflows(), checkout).await?;
    for (order, is_given) in [(1, true), (2, false)] {
        let started = checkout.start(format!("order-{order}"), order).await?;
        started.signal(Approval { is_given }).await?;
        assert_eq!(started.wait(WITHIN).await.ok(), is_given.then_some(order));
    }
    assert_eq!(*effects.lock(), ["charge 1", "charge 2", "refund 2"]);
    node.shutdown(Duration::from_secs(5)).await;
    Ok(())
}
