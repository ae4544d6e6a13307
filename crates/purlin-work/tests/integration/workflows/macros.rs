//! The code that `#[worker]` and `#[workflow]` generate.

#![expect(clippy::unused_async, reason = "the macros require async methods")]

use purlin_work::{Backoff, Job, engine::MissedTicks};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::*;

const MINUTE: Duration = Duration::from_secs(60);

struct Mailer;

#[purlin_macros::worker(crate = purlin_work, queue = "mail", at_once = 50)]
impl Mailer {
    #[job(tries = 7, timeout = "30s", unique = order, rate = "10/s", per = shop, limit = 2)]
    async fn receipt(
        &self,
        job: &Job,
        _shop: u32,
        order: u64,
        #[serde(default)] r#type: String,
    ) -> Result<String, std::fmt::Error> {
        Ok(format!("{} {order} {}", job.queue(), r#type))
    }

    #[job(name = "old.name", queue = "slow", timeout = MINUTE, backoff = Backoff::fixed(MINUTE),
          priority = 3, tag = "x", tag = "y", encrypted,
          unique, unique_within = "1d", unique_states = JobState::UNFINISHED, replace)]
    async fn renamed(&self, mut work: u8) -> std::io::Result<u8> {
        work += 1;
        Ok(work)
    }

    #[cron("0 7 * * Mon-Fri", zone = "Europe/Berlin", missed = "all")]
    async fn digest(&self, _: &Job) -> Result<(), JobError> {
        Ok(())
    }

    #[cfg(not(test))]
    #[job]
    async fn absent(&self, value: NoSuchType) -> Result<(), JobError> {}
}

#[tokio::test(start_paused = true)]
async fn a_worker_runs_its_methods_with_their_options() {
    let work = World::new().work;
    let mail = MailerJobs::work(&work, Mailer).await.unwrap();
    let sent = mail.receipt(4, 9, "pdf".into()).enqueue().await.unwrap();
    assert!(mail.receipt(5, 9, "html".into()).enqueue().await.unwrap().is_duplicate());
    assert_eq!(sent.wait(MINUTE).await.unwrap(), "mail 9 pdf");
    let job = sent.status().await.unwrap();
    assert_eq!((job.tries, job.timeout_ms, job.tenant.as_deref()), (7, Some(30_000), Some("4")));

    let renamed = mail.renamed(1).enqueue().await.unwrap();
    assert_eq!(renamed.wait(MINUTE).await.unwrap(), 2);
    let job = renamed.status().await.unwrap();
    assert_eq!((&*job.kind, &*job.queue, job.priority, job.tags.len()), ("old.name", "slow", 3, 2));

    let Ok(QueryResult::Cron(cron)) = work.query(Query::Cron).await else { panic!() };
    assert_eq!((&*cron[0].zone, cron[0].missed), ("Europe/Berlin", MissedTicks::All));
    mail.digest().enqueue().await.unwrap().wait(MINUTE).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_job_of_an_older_release_runs_without_the_new_argument() {
    let work = World::new().work;
    MailerJobs::work(&work, Mailer).await.unwrap();
    let old = work.job("mailer.receipt", &json!({"shop": 1, "order": 2, "removed": 3}));
    assert_eq!(old.enqueue().await.unwrap().wait(MINUTE).await.unwrap(), "mail 2 ");
}

#[derive(Serialize, Deserialize)]
struct Approval(String);

struct Checkout(Arc<Mutex<Vec<String>>>);

#[purlin_macros::workflow(
    crate = "::purlin_work", queue = "orders", at_once = 5, version = "7", per = key
)]
impl Checkout {
    #[run]
    async fn run(
        &self,
        flow: &CheckoutFlow,
        key: u32,
        parent: Vec<u32>,
    ) -> Result<String, JobError> {
        let held = flow.join_all(parent.iter().map(|item| flow.reserve(*item).key(item))).await?;
        let by: Approval = flow.signal().within("2d").await?;
        flow.sleep("1s").await?;
        let paid = flow.charge(held.iter().sum(), by).await?;
        ShipOrderRuns::child(flow, key).await?;
        Ok(paid)
    }

    #[step(tries = 5, undo = release, name = "hold", strict)]
    async fn reserve(&self, _: &Step, item: u32) -> Result<u32, String> {
        Ok(item * 10)
    }

    async fn release(&self, step: &Step, held: u32) -> Result<(), String> {
        self.0.lock().push(format!("{} {held}", step.name()));
        Ok(())
    }

    #[step(undo = refund)]
    async fn charge(&self, sum: u32, by: Approval) -> Result<String, JobError> {
        Ok(format!("{sum} by {}", by.0))
    }

    #[undo(name = "repay", by_key, tries = 2)]
    async fn refund(&self, step: &Step, paid: Option<String>) -> Result<(), JobError> {
        self.0.lock().push(format!("{} {}", step.name(), paid.unwrap()));
        Ok(())
    }
}

struct ShipOrder;

#[purlin_macros::workflow(crate = purlin_work)]
impl ShipOrder {
    #[run]
    async fn run(&self, _: &ShipOrderFlow, address: u32) -> Result<(), &'static str> {
        if address == 0 { Err("no address") } else { Ok(()) }
    }
}

#[tokio::test(start_paused = true)]
async fn a_workflow_runs_and_undoes_its_methods() {
    let (work, undone) = (World::new().work, Arc::default());
    let checkout = CheckoutRuns::serve(&work, Checkout(Arc::clone(&undone))).await.unwrap();
    ShipOrderRuns::serve(&work, ShipOrder).await.unwrap();

    let client = checkout.clone();
    let started = tokio::spawn(async move { client.start(17, 1, vec![1, 2]).await });
    let run = started.await.unwrap().unwrap();
    checkout.find(17).await.unwrap().signal(Approval("ada".into())).await.unwrap();
    assert_eq!(run.wait(MINUTE).await.unwrap(), "30 by ada");
    assert_eq!(run.query::<u32>("hold").await.unwrap(), 20);

    let run = checkout.start("second", 0, vec![1, 2]).await.unwrap();
    run.signal_named("Approval", &"bob").await.unwrap();
    assert_has(&reaches(&run, JobState::Discarded).await, "no address");
    assert_eq!(*undone.lock(), ["repay 30 by bob", "release 20", "release 10"]);
    assert_eq!(checkout.start("second", 1, Vec::new()).await.unwrap().id(), run.id());
}

#[derive(Serialize, Deserialize)]
struct Refusal;

struct Review;

#[purlin_macros::workflow(crate = purlin_work, signals = [Approval, Refusal], pin = "2.4")]
impl Review {
    #[run]
    async fn run(&self, flow: &ReviewFlow) -> Result<String, FlowError> {
        flow.signal::<Refusal>().await?;
        let by: Approval = flow.signal().within("2d").await?;
        Ok(by.0)
    }
}

#[tokio::test(start_paused = true)]
async fn a_declared_signal_has_the_name_of_an_untyped_one() {
    let reviews = ReviewRuns::serve(&World::new().work, Review).await.unwrap();
    let run = reviews.start(1).await.unwrap();
    run.signal_named("Refusal", &()).await.unwrap();
    reviews.find(1).await.unwrap().signal(Approval("ada".into())).await.unwrap();
    assert_eq!(run.wait(MINUTE).await.unwrap(), "ada");
}

#[tokio::test(start_paused = true)]
async fn a_client_without_the_code_pins_its_workflows() {
    let run = ReviewRuns::client(&World::new().work).start(1).await.unwrap();
    assert_eq!(run.status().await.unwrap().tags, ["purlin.release=2.4"]);
}
