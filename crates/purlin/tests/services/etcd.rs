//! Tests the etcd client under server failures, TLS and authentication.

use std::time::Duration;

use purlin::{
    agreement::{
        client::{KvError, LockError, LockOptions, Lost, Written},
        coordination::{Compacted, Operation, Txn},
        services::{Follow as _, Holding, KvStore, LockService},
    },
    core::{Advice, Outcome},
    etcd::{Etcd, EtcdConfig, EtcdTls, EtcdUser},
};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};

use crate::{
    LONG, PATIENCE, options,
    server::{self, Server, until},
    soon,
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
    until("it is written", write).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_and_a_watch_outlive_an_etcd_that_is_killed_and_restarted() {
    if !server::is_there() {
        return;
    }
    let mut server = Server::start().await;
    let on = server.client().within(PATIENCE);
    let mut watch = on.watch("a/", None).await.unwrap();
    let guard = on.lock("l", options(LONG, "ada")).await.unwrap();
    let (next, waiting) = (on.clone(), options(LONG, "bob"));
    let next = tokio::spawn(async move { next.lock("l", waiting).await.unwrap() });
    let claims = async || on.scan("purlin/locks/l/", None, 9).await.unwrap().entries.len();
    until("bob waits", async || claims().await == 2).await;
    guard.fenced_write("a/x", "before").await.unwrap();
    server.kill();
    assert!(guard.is_held(), "its lease is not over");
    server.restart();
    written(async || guard.fenced_write("a/x", "after").await.map_err(|it| it.outcome())).await;
    assert!(!next.is_finished());
    for expected in ["before", "after"] {
        let change = soon(watch.next()).await.unwrap();
        assert_eq!(change.value.unwrap().value, expected);
    }
    let token = guard.token();
    guard.release(PATIENCE).await;
    let next = soon(next).await.unwrap();
    assert!(next.is_held() && next.token() > token);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_outlives_the_member_it_was_taken_at_and_its_leader() {
    if !server::is_there() {
        return;
    }
    let mut members = Server::three().map(Some);
    let urls: Vec<String> = members.iter().flatten().map(Server::url).collect();
    let on = Etcd::new(EtcdConfig::at(urls.clone())).unwrap().within(PATIENCE);
    let guard = on.lock("l", options(LONG, "ada")).await.unwrap();
    let mut watch = on.watch("x", None).await.unwrap();
    // Kill each member once, to cover both the leader and the member the client is connected to.
    for (n, url) in urls.iter().enumerate() {
        let mut member = members[n].take().unwrap();
        member.kill();
        let value = format!("without {url}");
        written(async || guard.fenced_write("x", value.clone()).await.map_err(|it| it.outcome()))
            .await;
        while soon(watch.next()).await.unwrap().value.unwrap().value != value {}
        member.restart();
        soon(member.client().within(PATIENCE).get("x")).await.unwrap();
        members[n] = Some(member);
    }
    assert!(guard.is_held());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_at_a_member_that_hangs_goes_on_at_another() {
    if !server::is_there() {
        return;
    }
    let members = Server::three();
    let well = members[1].client().within(PATIENCE);
    let before = well.put("x", "1").await.unwrap().revision;
    // The client connects to the first endpoint first.
    let on = Etcd::new(EtcdConfig::at([members[0].url(), members[1].url()])).unwrap();
    let mut watch = on.watch("x", Some(before - 1)).await.unwrap();
    assert_eq!(soon(watch.next()).await.unwrap().revision, before);
    members[0].pause();
    let write = async || well.put("x", "2").await.is_ok();
    until("the others have a leader", write).await;
    assert_eq!(soon(watch.next()).await.unwrap().value.unwrap().value, "2");
    members[0].resume();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_from_before_a_compaction_is_told_so_and_from_then_on_misses_nothing() {
    if !server::is_there() {
        return;
    }
    let server = Server::start().await;
    let on = server.client().within(PATIENCE);
    let mut last = 0;
    for value in ["1", "2", "3"] {
        last = on.put("x", value).await.unwrap().revision;
    }
    // etcd retains the revision at which it compacts.
    server.post("kv/compaction", &format!(r#"{{"revision":"{last}","physical":true}}"#)).await;
    let late = soon(on.watch("x", Some(last - 2)).await.unwrap().next()).await.unwrap_err();
    assert_eq!(late, KvError::Compacted(Compacted { compacted: last - 1 }));
    let next = soon(on.watch("x", Some(last - 1)).await.unwrap().next()).await.unwrap();
    assert_eq!(next.value.unwrap().value, "3");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_is_in_doubt_here_before_a_silent_etcd_can_give_it_away() {
    if !server::is_there() {
        return;
    }
    let server = Server::start().await;
    let on = server.client().within(PATIENCE);
    let guard = on.lock("l", options(Duration::from_secs(5), "ada")).await.unwrap();
    let lost = guard.lost();
    server.pause();
    soon(lost).await;
    assert!(!guard.is_held());
    server.resume();
    let next = soon(on.lock("l", options(LONG, "bob"))).await.unwrap();
    let stale = guard.fenced_write("x", "ada").await.unwrap_err();
    assert!(matches!(stale, LockError::Lost(Lost)), "{stale}");
    next.fenced_write("x", "bob").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_was_sent_and_not_answered_is_unknown_and_one_that_found_nobody_is_not_done() {
    if !server::is_there() {
        return;
    }
    let mut server = Server::start().await;
    let on = server.client().within(PATIENCE);
    on.put("x", "1").await.unwrap();
    let hasty = on.within(Duration::from_millis(200));
    server.pause();
    let sent = hasty.put("x", "2").await.unwrap_err();
    assert_eq!((sent.outcome(), sent.advice()), (Outcome::Unknown, Advice::SameRequestIdOnly));
    let read = hasty.get("x").await.unwrap_err();
    assert_eq!((read.outcome(), read.advice()), (Outcome::NotDone, Advice::Retry));
    server.resume();
    server.kill();
    let unsent = hasty.put("x", "3").await.unwrap_err();
    assert_eq!((unsent.outcome(), unsent.advice()), (Outcome::NotDone, Advice::Retry), "{unsent}");
    server.restart();
    // Exceed etcd's default request size limit.
    let put = |n| Operation::Put {
        key: format!("vast/{n}"),
        value: vec![0; 1024 * 1024].into(),
        ttl_ms: None,
        lease: None,
    };
    let vast = Txn { then: (0..4).map(put).collect(), ..Txn::default() };
    let error = on.txn(vast).await.unwrap_err();
    assert_eq!((error.outcome(), error.advice()), (Outcome::NotDone, Advice::GiveUp), "{error}");
    let value = on.get("x").await.unwrap().entry.unwrap().value;
    assert!(value == "1" || value == "2", "what was not done was done: {value:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_finds_the_database_full_is_unknown_and_reads_are_answered() {
    if !server::is_there() {
        return;
    }
    let quota = ["--quota-backend-bytes", "1048576"].map(str::to_owned);
    let server = Server::launch("http", |_| quota.into());
    let on = server.client().within(PATIENCE);
    on.get("x").await.unwrap();
    let mut full = None;
    for _ in 0..200 {
        full = on.put("x", "x".repeat(50_000)).await.err();
        if full.is_some() {
            break;
        }
    }
    let full = full.expect("10 MB do not fit into 1 MiB");
    assert_eq!(full.outcome(), Outcome::Unknown, "{full}");
    assert!(full.to_string().contains("database space exceeded"), "{full}");
    assert!(on.get("x").await.unwrap().entry.is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_leaves_no_lease_behind_but_those_of_the_keys_it_wrote() {
    if !server::is_there() {
        return;
    }
    let server = Server::start().await;
    let on = server.client().within(PATIENCE);
    let put = |key: &str, bytes, lease: Option<u64>| Operation::Put {
        key: key.to_owned(),
        value: vec![0; bytes].into(),
        ttl_ms: lease.is_none().then_some(600_000),
        lease,
    };
    let (one, two) = (put("x", 1, None), vec![put("y", 1, None), put("z", 1, None)]);
    let written = Txn { then: vec![one.clone()], otherwise: two.clone(), ..Txn::default() };
    assert!(on.txn(written).await.unwrap().0);
    // The client refuses the first transaction after creating a lease for its first branch. etcd
    // refuses the second.
    let over = Txn { then: two.clone(), otherwise: vec![put("x", 1, Some(0))], ..Txn::default() };
    let vast = (0..4).map(|n| put(&format!("vast/{n}"), 1024 * 1024, None)).collect();
    for refused in [over, Txn { then: vast, otherwise: two, ..Txn::default() }] {
        assert_eq!(on.txn(refused).await.unwrap_err().outcome(), Outcome::NotDone);
    }
    let leases = async || server.post("lease/leases", "{}").await.matches("\"ID\"").count();
    until("one lease is left", async || leases().await == 1).await;
    assert!(on.get("x").await.unwrap().entry.is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_is_gone_is_passed_over_and_one_that_hangs_keeps_no_read_from_another() {
    if !server::is_there() {
        return;
    }
    let (mut gone, silent, well) =
        (Server::start().await, Server::start().await, Server::start().await);
    gone.kill();
    silent.pause();
    let on = Etcd::new(EtcdConfig::at([gone.url(), silent.url(), well.url()])).unwrap();
    let on = on.within(Duration::from_secs(30));
    assert_eq!(soon(on.get("x")).await.unwrap().entry, None);
    written(async || on.put("x", "1").await.map_err(|it| it.outcome())).await;
    assert_eq!(well.client().get("x").await.unwrap().entry.unwrap().value, "1");
    silent.resume();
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
async fn only_who_has_a_certificate_of_the_authority_is_heard() {
    if !server::is_there() {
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
    let known = client(&authority, Some(authority.issue("ada"))).within(PATIENCE);
    known.put("x", "1").await.unwrap();
    let foreign = Authority::new();
    for identity in [None, Some(foreign.issue("ada"))] {
        // With TLS 1.3, the client sees its certificate rejected only after its first request.
        let stranger = client(&authority, identity).within(Duration::from_secs(1));
        stranger.put("x", "2").await.unwrap_err();
    }
    let careful = client(&foreign, Some(authority.issue("ada"))).within(Duration::from_secs(1));
    let error = careful.put("x", "2").await.unwrap_err();
    assert!(error.to_string().contains("certificate"), "{error}");
    assert_eq!(error.outcome(), Outcome::NotDone);
    assert_eq!(known.get("x").await.unwrap().entry.unwrap().version, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_is_known_again_after_etcd_forgot_it_and_others_are_refused_at_once() {
    if !server::is_there() {
        return;
    }
    let mut server = Server::start().await;
    let user = |name: &str, password: &str| {
        let (name, password) = (name.to_owned(), password.to_owned());
        let user = Some(EtcdUser { name, password });
        let config = EtcdConfig { user, within: PATIENCE, ..EtcdConfig::at([server.url()]) };
        Etcd::new(config).unwrap()
    };
    let (root, wrong, nobody) =
        (user("root", "secret"), user("root", "guess"), server.client().within(PATIENCE));
    // Until authentication is enabled, etcd accepts every client.
    root.put("x", "1").await.unwrap();
    server.post("auth/user/add", r#"{"name":"root","password":"secret"}"#).await;
    server.post("auth/user/grant", r#"{"user":"root","role":"root"}"#).await;
    server.post("auth/enable", "{}").await;
    let guard = root.lock("l", LockOptions::default()).await.unwrap();
    for stranger in [&wrong, &nobody] {
        let error = soon(stranger.put("x", "2")).await.unwrap_err();
        assert_eq!(
            (error.outcome(), error.advice()),
            (Outcome::NotDone, Advice::GiveUp),
            "{error}"
        );
    }
    let error = soon(nobody.watch("x", Some(0)).await.unwrap().next()).await.unwrap_err();
    assert_eq!(error.to_string(), "etcd: user name is empty");
    // etcd keeps auth tokens in memory, so a restart invalidates them.
    let mut watch = root.watch("x", None).await.unwrap();
    server.kill();
    server.restart();
    written(async || guard.fenced_write("x", "3").await.map_err(|it| it.outcome())).await;
    assert_eq!(soon(watch.next()).await.unwrap().value.unwrap().value, "3");
}
