//! Runs the pipelines of the guide, on a real RabbitMQ.

mod kit;
#[path = "../../src/billing/stages.rs"]
mod stages;

#[tokio::test]
async fn billing_prints_what_the_guide_shows() {
    if !purlin_testkit::TestServer::is_available("rabbitmq-server", "PURLIN_RABBITMQ_REQUIRED") {
        return;
    }
    let mut program = tokio::process::Command::new(env!("CARGO_BIN_EXE_billing"));
    let output = program.kill_on_drop(true).output().await.unwrap();
    let out = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{out}{}", String::from_utf8_lossy(&output.stderr));
    let guide = include_str!("../../../docs/guide/pipelines.md");
    assert!(guide.contains(&format!("```text\n{out}```")), "the guide shows other output:\n{out}");
}
