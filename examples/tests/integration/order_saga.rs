//! Runs the order saga on each back end. The program checks the effects of every order.

async fn assert_passes(store: &str) {
    let mut program = tokio::process::Command::new(env!("CARGO_BIN_EXE_order_saga"));
    let output = program.arg(store).kill_on_drop(true).output().await.unwrap();
    let out = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{store}: {out}{}", String::from_utf8_lossy(&output.stderr));
    assert!(out.contains("43 orders: each was completed or undone"), "{store}: {out}");
}

#[tokio::test]
async fn order_saga_survives_every_failure_without_a_database() {
    tokio::join!(assert_passes("embedded"), assert_passes("replicated"));
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn order_saga_survives_every_failure_on_postgres() {
    use purlin_testkit::TestPostgres;

    if TestPostgres::is_available() {
        let server = TestPostgres::start().await;
        assert_passes(&server.url()).await;
    }
}
