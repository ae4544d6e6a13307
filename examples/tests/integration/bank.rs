//! Runs the bank on each back end of the event store.

async fn assert_passes(url: Option<String>) {
    let mut program = tokio::process::Command::new(env!("CARGO_BIN_EXE_bank"));
    let output = program.args(url).kill_on_drop(true).output().await.unwrap();
    let out = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{out}{}", String::from_utf8_lossy(&output.stderr));
    let guide = include_str!("../../../docs/guide/events.md");
    assert!(guide.contains(&format!("```text\n{out}```")), "the guide shows other output:\n{out}");
}

#[tokio::test]
async fn the_bank_transfers_and_gives_back_without_a_database() {
    assert_passes(None).await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn the_bank_transfers_and_gives_back_on_postgres() {
    use purlin_testkit::TestPostgres;

    if TestPostgres::is_available() {
        let server = TestPostgres::start().await;
        assert_passes(Some(server.url())).await;
    }
}
