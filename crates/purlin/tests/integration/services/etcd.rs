//! Tests the etcd client under server failures, TLS and authentication.

use std::time::Duration;

use purlin::{
    coordination::{
        client::{KvError, LockError, LockOptions, Lost, Written},
        machine::{Compacted, Operation, Txn},
    },
    core::{Advice, Outcome},
    etcd::{Etcd, EtcdConfig, EtcdTls, EtcdUser},
    services::{Holding, KvStore, LockService},
};
use purlin_testkit::{TIMEOUT, in_time, until_async};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};

use super::{
    LONG_TTL, options,
    server::{self, Server},
};

/// Retries `write` until it succeeds. A write in flight on a broken connection has an unknown
/// outcome, but duplicates are harmless in these tests.
async fn written(mut write: impl AsyncFnMut() -> Result<Written, Outcome>) {
    let write = async || match write().await {
        Ok(_) => true,
        Err(outcome) => {
            assert_eq!(outcome, Outcome::Unknown);
            false
        }
    };
    until_async("it is written", write).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_state_survives_an_etcd_restart() {
    if !server::is_installed() {
        return;
    }
    let mut server = Server::start().await;
    let client = server.client().within(TIMEOUT);
    let mut watch = client.watch("a/", None).await.unwrap();
    let guard = client.lock("l", options(LONG_TTL, "ada")).await.unwrap();
    let (next, waiting) = (client.clone(), options(LONG_TTL, "bob"));
    let next = tokio::spawn(async move { next.lock("l", waiting).await.unwrap() });
    let claims = async || client.scan("purlin/locks/l/", None, 9).await.unwrap().entries.len();
    until_async("bob waits", async || claims().await == 2).await;
    guard.fenced_write("a/x", "before").await.unwrap();
    server.kill();
    assert!(guard.is_held(), "the lease has not expired");
    server.restart();
    written(async || guard.fenced_write("a/x", "after").await.map_err(|it| it.outcome())).await;
    assert!(!next.is_finished());
    for expected in ["before", "after"] {
        let change = in_time(watch.next()).await.unwrap();
        assert_eq!(change.value.unwrap().value, expected);
    }
    let token = guard.token();
    guard.release(TIMEOUT).await;
    let next = in_time(next).await.unwrap();
    assert!(next.is_held() && next.token() > token);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_fails_if_etcd_returns_with_an_earlier_revision() {
    if !server::is_installed() {
        return;
    }
    let mut server = Server::start().await;
    let client = server.client().within(TIMEOUT);
    let mut watch = client.watch("a/", None).await.unwrap();
    client.put("a/x", "lost").await.unwrap();
    in_time(watch.next()).await.unwrap();
    server.kill();
    server.wipe();
    server.restart();
    let next = in_time(watch.next()).await;
    assert!(matches!(next, Err(KvError::Compacted(_))), "{next:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_survives_the_loss_of_any_etcd_member() {
    if !server::is_installed() {
        return;
    }
    let mut members = Server::three().map(Some);
    let urls: Vec<String> = members.iter().flatten().map(Server::url).collect();
    let client = Etcd::new(EtcdConfig::at(urls.clone())).unwrap().within(TIMEOUT);
    let guard = client.lock("l", options(LONG_TTL, "ada")).await.unwrap();
    let mut watch = client.watch("x", None).await.unwrap();
    // Kill each member once, to cover both the leader and the member the client is connected to.
    for (n, url) in urls.iter().enumerate() {
        let mut member = members[n].take().unwrap();
        member.kill();
        let value = format!("without {url}");
        written(async || guard.fenced_write("x", value.clone()).await.map_err(|it| it.outcome()))
            .await;
        while in_time(watch.next()).await.unwrap().value.unwrap().value != value {}
        member.restart();
        in_time(member.client().within(TIMEOUT).get("x")).await.unwrap();
        members[n] = Some(member);
    }
    assert!(guard.is_held());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_moves_away_from_a_member_that_hangs() {
    if !server::is_installed() {
        return;
    }
    let members = Server::three();
    let healthy = members[1].client().within(TIMEOUT);
    let before = healthy.put("x", "1").await.unwrap().revision;
    // The client connects to the first endpoint first.
    let client = Etcd::new(EtcdConfig::at([members[0].url(), members[1].url()])).unwrap();
    let mut watch = client.watch("x", Some(before - 1)).await.unwrap();
    assert_eq!(in_time(watch.next()).await.unwrap().revision, before);
    members[0].pause();
    let write = async || healthy.put("x", "2").await.is_ok();
    until_async("the others have a leader", write).await;
    assert_eq!(in_time(watch.next()).await.unwrap().value.unwrap().value, "2");
    members[0].resume();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_fails_only_for_compacted_revisions() {
    if !server::is_installed() {
        return;
    }
    let server = Server::start().await;
    let client = server.client().within(TIMEOUT);
    let mut last = 0;
    for value in ["1", "2", "3"] {
        last = client.put("x", value).await.unwrap().revision;
    }
    // etcd retains the revision at which it compacts.
    server.post("kv/compaction", &format!(r#"{{"revision":"{last}","physical":true}}"#)).await;
    let late = in_time(client.watch("x", Some(last - 2)).await.unwrap().next()).await.unwrap_err();
    assert_eq!(late, KvError::Compacted(Compacted { compacted: last - 1 }));
    let next = in_time(client.watch("x", Some(last - 1)).await.unwrap().next()).await.unwrap();
    assert_eq!(next.value.unwrap().value, "3");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_loses_its_lock_before_a_paused_etcd_can_grant_it_again() {
    if !server::is_installed() {
        return;
    }
    let server = Server::start().await;
    let client = server.client().within(TIMEOUT);
    let guard = client.lock("l", options(Duration::from_secs(5), "ada")).await.unwrap();
    let lost = guard.lost();
    server.pause();
    in_time(lost).await;
    assert!(!guard.is_held());
    server.resume();
    let next = in_time(client.lock("l", options(LONG_TTL, "bob"))).await.unwrap();
    let stale = guard.fenced_write("x", "ada").await.unwrap_err();
    assert!(matches!(stale, LockError::Lost(Lost)), "{stale}");
    next.fenced_write("x", "bob").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_write_is_unknown_only_if_etcd_may_have_applied_it() {
    if !server::is_installed() {
        return;
    }
    let mut server = Server::start().await;
    let client = server.client().within(TIMEOUT);
    client.put("x", "1").await.unwrap();
    let short_deadline = client.within(Duration::from_millis(200));
    server.pause();
    let sent = short_deadline.put("x", "2").await.unwrap_err();
    assert_eq!((sent.outcome(), sent.advice()), (Outcome::Unknown, Advice::SameRequestIdOnly));
    let read = short_deadline.get("x").await.unwrap_err();
    assert_eq!((read.outcome(), read.advice()), (Outcome::NotDone, Advice::Retry));
    server.resume();
    server.kill();
    let unsent = short_deadline.put("x", "3").await.unwrap_err();
    assert_eq!((unsent.outcome(), unsent.advice()), (Outcome::NotDone, Advice::Retry), "{unsent}");
    server.restart();
    // Exceed etcd's default request size limit.
    let put = |n| Operation::Put {
        key: format!("vast/{n}"),
        value: vec![0; 1024 * 1024].into(),
        ttl_ms: None,
        lease: None,
    };
    let oversized = Txn { then: (0..4).map(put).collect(), ..Txn::default() };
    let error = client.txn(oversized).await.unwrap_err();
    assert_eq!((error.outcome(), error.advice()), (Outcome::NotDone, Advice::GiveUp), "{error}");
    let value = client.get("x").await.unwrap().entry.unwrap().value;
    assert!(value == "1" || value == "2", "a not-done write was applied: {value:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_to_a_full_database_has_an_unknown_outcome() {
    if !server::is_installed() {
        return;
    }
    let quota = ["--quota-backend-bytes", "1048576"].map(str::to_owned);
    let server = Server::launch("http", |_| quota.into());
    let client = server.client().within(TIMEOUT);
    client.get("x").await.unwrap();
    let mut full = None;
    for _ in 0..200 {
        full = client.put("x", "x".repeat(50_000)).await.err();
        if full.is_some() {
            break;
        }
    }
    let full = full.expect("10 MB do not fit into 1 MiB");
    assert_eq!(full.outcome(), Outcome::Unknown, "{full}");
    assert!(full.to_string().contains("database space exceeded"), "{full}");
    assert!(client.get("x").await.unwrap().entry.is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_leaks_no_lease() {
    if !server::is_installed() {
        return;
    }
    let server = Server::start().await;
    let client = server.client().within(TIMEOUT);
    let put = |key: &str, bytes, lease: Option<u64>| Operation::Put {
        key: key.to_owned(),
        value: vec![0; bytes].into(),
        ttl_ms: lease.is_none().then_some(600_000),
        lease,
    };
    let (one, two) = (put("x", 1, None), vec![put("y", 1, None), put("z", 1, None)]);
    let written = Txn { then: vec![one.clone()], otherwise: two.clone(), ..Txn::default() };
    assert!(client.txn(written).await.unwrap().0);
    // The client refuses the first transaction after creating a lease for its first branch. etcd
    // refuses the second.
    let invalid =
        Txn { then: two.clone(), otherwise: vec![put("x", 1, Some(0))], ..Txn::default() };
    let oversized = (0..4).map(|n| put(&format!("vast/{n}"), 1024 * 1024, None)).collect();
    for refused in [invalid, Txn { then: oversized, otherwise: two, ..Txn::default() }] {
        assert_eq!(client.txn(refused).await.unwrap_err().outcome(), Outcome::NotDone);
    }
    let leases = async || server.post("lease/leases", "{}").await.matches("\"ID\"").count();
    until_async("one lease is left", async || leases().await == 1).await;
    assert!(client.get("x").await.unwrap().entry.is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_skip_unavailable_members() {
    if !server::is_installed() {
        return;
    }
    let (mut killed, paused, healthy) =
        (Server::start().await, Server::start().await, Server::start().await);
    killed.kill();
    paused.pause();
    let client = Etcd::new(EtcdConfig::at([killed.url(), paused.url(), healthy.url()])).unwrap();
    let client = client.within(Duration::from_secs(30));
    assert_eq!(in_time(client.get("x")).await.unwrap().entry, None);
    written(async || client.put("x", "1").await.map_err(|it| it.outcome())).await;
    assert_eq!(healthy.client().get("x").await.unwrap().entry.unwrap().value, "1");
    paused.resume();
}

/// A CA that issues certificates for etcd members and clients on loopback.
struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    fn new() -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    /// A certificate for `name` and its key.
    fn issue(&self, name: &str) -> (String, String) {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new([name.to_owned()]).unwrap();
        (params.signed_by(&key, &self.0).unwrap().pem(), key.serialize_pem())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutual_tls_requires_certificates_from_the_trusted_ca() {
    if !server::is_installed() {
        return;
    }
    let authority = Authority::new();
    let server = Server::launch("https", |dir| {
        let (certificate, key) = authority.issue("etcd.test");
        let files = [("ca", authority.0.pem()), ("certificate", certificate), ("key", key)];
        let [ca, certificate, key] = files.map(|(name, text)| {
            let path = dir.join(name);
            std::fs::write(&path, text).unwrap();
            path.to_str().unwrap().to_owned()
        });
        let words = ["--trusted-ca-file", &ca, "--cert-file", &certificate, "--key-file", &key];
        words.into_iter().chain(["--client-cert-auth"]).map(str::to_owned).collect()
    });
    let client = |authorities: &Authority, identity| {
        let server_name = Some("etcd.test".to_owned());
        let tls = EtcdTls { authorities: authorities.0.pem(), identity, server_name };
        Etcd::new(EtcdConfig { tls: Some(tls), ..EtcdConfig::at([server.url()]) }).unwrap()
    };
    let known = client(&authority, Some(authority.issue("ada"))).within(TIMEOUT);
    known.put("x", "1").await.unwrap();
    let foreign = Authority::new();
    for identity in [None, Some(foreign.issue("ada"))] {
        // With TLS 1.3, the client sees its certificate rejected only after its first request.
        let unauthorized = client(&authority, identity).within(Duration::from_secs(1));
        unauthorized.put("x", "2").await.unwrap_err();
    }
    let wrong_ca = client(&foreign, Some(authority.issue("ada"))).within(Duration::from_secs(1));
    // On a busy machine the deadline can pass before the handshake fails.
    until_async("the error names the certificate", async || {
        let error = wrong_ca.put("x", "2").await.unwrap_err();
        assert_eq!(error.outcome(), Outcome::NotDone, "{error}");
        error.to_string().contains("certificate")
    })
    .await;
    assert_eq!(known.get("x").await.unwrap().entry.unwrap().version, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_authenticates_again_after_an_etcd_restart() {
    if !server::is_installed() {
        return;
    }
    let mut server = Server::start().await;
    let user = |name: &str, password: &str| {
        let (name, password) = (name.to_owned(), password.to_owned());
        let user = Some(EtcdUser { name, password });
        let config = EtcdConfig { user, within: TIMEOUT, ..EtcdConfig::at([server.url()]) };
        Etcd::new(config).unwrap()
    };
    let (root, wrong, anonymous) =
        (user("root", "secret"), user("root", "guess"), server.client().within(TIMEOUT));
    // Until authentication is enabled, etcd accepts every client.
    root.put("x", "1").await.unwrap();
    server.post("auth/user/add", r#"{"name":"root","password":"secret"}"#).await;
    server.post("auth/user/grant", r#"{"user":"root","role":"root"}"#).await;
    server.post("auth/enable", "{}").await;
    let guard = root.lock("l", LockOptions::default()).await.unwrap();
    for unauthorized in [&wrong, &anonymous] {
        let error = in_time(unauthorized.put("x", "2")).await.unwrap_err();
        assert_eq!(
            (error.outcome(), error.advice()),
            (Outcome::NotDone, Advice::GiveUp),
            "{error}"
        );
    }
    let error = in_time(anonymous.watch("x", Some(0)).await.unwrap().next()).await.unwrap_err();
    assert_eq!(error.to_string(), "etcd: user name is empty");
    // etcd keeps auth tokens in memory, so a restart invalidates them.
    let mut watch = root.watch("x", None).await.unwrap();
    server.kill();
    server.restart();
    written(async || guard.fenced_write("x", "3").await.map_err(|it| it.outcome())).await;
    assert_eq!(in_time(watch.next()).await.unwrap().value.unwrap().value, "3");
}
