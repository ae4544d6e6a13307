//! Checks and fixtures that RabbitMQ and NATS have in common.

use std::{fs, ops::Range, path::Path};

use purlin_connectors::Connection;
use purlin_fixtures::{TestServer, own_address};
use purlin_pipeline_engine::{
    Batch, Failure, FailureKind, Message, Pipeline, Sink, Source, Status,
    testing::{TestRun, TestSink, TestStore},
};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tempfile::TempDir;

/// Returns a directory with `ca.pem`, and with `NAME.pem` and `NAME.key` for `server` and `client`.
pub(crate) fn certificates() -> TempDir {
    let dir = tempfile::tempdir().expect("it is created");
    let key = || KeyPair::generate().expect("it is generated");
    let write =
        |name: &str, text: String| fs::write(dir.path().join(name), text).expect("it works");
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(ca, key()).expect("it is signed");
    write("ca.pem", ca.pem());
    for name in ["server", "client"] {
        let (key, host) = (key(), own_address().ip().to_string());
        let mut params = CertificateParams::new([host]).expect("it is an address");
        params.distinguished_name.push(DnType::CommonName, name);
        write(&format!("{name}.pem"), params.signed_by(&key, &ca).expect("it is signed").pem());
        write(&format!("{name}.key"), key.serialize_pem());
    }
    dir
}

/// Writes `url` to the file `name` in `dir`.
pub(crate) fn connection(dir: &Path, name: &str, url: &str) -> Connection {
    fs::write(dir.join(name), format!("{url}\n")).expect("it is writable");
    Connection::url_file(dir.join(name))
}

pub(crate) fn start(store: &TestStore, source: impl Source, sink: &TestSink) -> TestRun {
    TestRun::start_on(store, "test", Pipeline::read::<Message>("test", source).to(sink.clone()))
}

pub(crate) fn numbered(numbers: Range<u64>) -> Vec<Message> {
    numbers.map(|number| Message::new(format!("mark-{number}"))).collect()
}

pub(crate) async fn write(sink: &impl Sink, messages: Vec<Message>) -> Result<(), Failure> {
    sink.write(Batch::new("test/sink", messages)).await
}

pub(crate) async fn until_error(run: &TestRun, text: &str) -> Status {
    run.until(|status| status.error.as_ref().is_some_and(|error| error.contains(text))).await
}

#[track_caller]
pub(crate) fn assert_fails(result: Result<(), Failure>, kind: FailureKind, text: &str) {
    let failure = result.expect_err(text);
    assert!(failure.kind() == kind && failure.to_string().contains(text), "{failure:?}");
}

/// `url` needs the [`certificates`] in `dir`. Both connectors use the same target.
pub(crate) async fn tls_and_a_changed_password_work<So: Source, Si: Sink>(
    dir: &Path,
    url: &str,
    source: impl Fn(Connection) -> So,
    sink: impl Fn(Connection) -> Si,
) {
    let plain = connection(dir, "url", url);
    let trusting = plain.clone().ca_file(dir.join("ca.pem"));
    let complete = trusting.clone().identity_files(dir.join("client.pem"), dir.join("client.key"));
    assert_fails(
        write(&sink(plain), numbered(0..1)).await,
        FailureKind::Unavailable,
        "UnknownIssuer",
    );
    assert_fails(write(&sink(trusting), numbered(0..1)).await, FailureKind::Unavailable, "");

    drop(connection(dir, "url", &url.replace(TestServer::SECRET, "expired-secret")));
    let (sink, received) = (sink(complete.clone()), TestSink::default());
    let run = start(&TestStore::default(), source(complete), &received);
    let (status, refused) = (until_error(&run, "").await, write(&sink, numbered(0..1)).await);
    assert!(!format!("{status:?} {refused:?}").contains("-secret"));
    assert_fails(refused, FailureKind::Unavailable, "");

    drop(connection(dir, "url", url));
    let sent = Message::new(&b"\xff\0"[..]).with_key(&b"\xfe %41"[..]).with_id("é 1");
    let sent = sent.with_header("content-type", "a/b").with_header("x", "1").with_header("x", "2");
    write(&sink, vec![sent.clone()]).await.expect("the password is read again");
    run.until(|status| status.counts.done == 1).await;
    let parts = |it: &Message| {
        let headers = it.headers().iter().filter(|it| it.0 != "x-delivery-count");
        format!("{:?}", (it.payload(), it.key(), it.id(), Vec::from_iter(headers)))
    };
    assert_eq!(parts(&received.messages()[0]), parts(&sent));
}

/// Asserts that the work file's `table` is refused with `text`, and without a secret.
#[track_caller]
pub(crate) fn assert_refused<T: serde::de::DeserializeOwned>(
    checked: fn(T, &Path) -> Result<T, String>,
    table: &str,
    text: &str,
) {
    let parsed = toml::from_str(&table.replace(", ", "\n")).map_err(|it| it.message().to_owned());
    let error = parsed.and_then(|it| checked(it, Path::new("/etc"))).err().expect(table);
    assert!(error.contains(text) && !error.contains("secret"), "{table}: {error}");
}
