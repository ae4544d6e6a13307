//! `sslmode` against a real server that accepts only TLS.

use purlin_fixtures::TestPostgres;
use purlin_work::store::{PostgresConfig, PostgresStore, Store as _};

/// Returns the error of opening a store with these URL parameters.
async fn refusal(server: &TestPostgres, parameters: &str) -> Option<String> {
    let config = PostgresConfig::new(format!("{}?{parameters}", server.url()));
    match Box::pin(PostgresStore::open(config)).await {
        Ok(store) => {
            store.close().await;
            None
        }
        Err(error) => Some(error.to_string()),
    }
}

#[tokio::test]
async fn each_sslmode_verifies_as_much_as_libpq() {
    if !TestPostgres::is_available() {
        return;
    }
    let mut server = TestPostgres::start().await;
    let file = server.require_tls(&server.address().ip().to_string()).await;
    let verified = format!("sslmode=verify-full&sslrootcert={}", file.display());
    for accepted in [&verified, "sslmode=require", "sslmode=prefer", "sslmode=allow"] {
        assert_eq!(refusal(&server, accepted).await, None, "{accepted}");
    }
    for (refused, cause) in [
        ("sslmode=disable", "no encryption"),
        ("sslmode=verify-full", "certificate"),
        ("sslrootcert=system", "certificate"),
        ("sslmode=require&channel_binding=require", "certificate"),
    ] {
        let error = refusal(&server, refused).await.expect(refused);
        assert!(error.contains(cause), "{refused}: {error}");
    }
    // The file now has a trusted certificate for another host.
    server.require_tls("other.test").await;
    let error = refusal(&server, &verified).await.unwrap();
    assert!(error.contains("not valid for name"), "{error}");
}
