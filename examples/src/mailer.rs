//! Sends one receipt per order, although the first try fails and the order is submitted twice.
//!
//! `cargo run -p examples --bin mailer`
#![expect(clippy::print_stdout, reason = "the example prints its results")]
#![expect(clippy::unused_async, reason = "a job must be async")]

use std::time::Duration;

use purlin::work::{Job, JobError};

struct Mailer {
    sender: &'static str,
}

#[purlin::worker(queue = "mail", at_once = 50)]
impl Mailer {
    #[job(tries = 20, timeout = "30s", unique = order, rate = "10/s", per = shop)]
    async fn receipt(&self, job: &Job, shop: u32, order: u64) -> Result<String, JobError> {
        if job.attempt() == 1 {
            return Err("the mail server is busy".into());
        }
        Ok(format!("{} sent receipt {shop}/{order} at try {}", self.sender, job.attempt()))
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node = purlin::LocalNode::builder().name("shop").start().await?;
    let mail = MailerJobs::work(node.jobs(), Mailer { sender: "shop@example.com" }).await?;

    let sent = mail.receipt(7, 1042).enqueue().await?;
    let again = mail.receipt(7, 1042).enqueue().await?;
    println!("duplicate: {}", again.is_duplicate());
    println!("{}", sent.wait(Duration::from_secs(60)).await?);

    node.shutdown(Duration::from_secs(5)).await;
    Ok(())
}
