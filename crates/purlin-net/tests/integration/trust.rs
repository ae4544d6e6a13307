//! Bad and revoked certificates, and the member policy, on real transports.

use std::{fs, path::Path, time::Duration};

use purlin_core::{Deadline, Outcome, WallTime};
use purlin_net::{
    Authority, BindError, CallError, CallOptions, CertificateFault, ChannelId, IssuedCertificate,
    Method, PartitionKey, Peer, PeerEvent, RefusalCode, Revoke, Rpc, ServiceId, TlsIdentity,
    Transport, TransportConfig, Urgency, certs::NODE_VALID_FOR,
};
use tempfile::TempDir;

use crate::fixture::*;

const ECHO: Method<u64, u64> = Method::new("test.echo");
const DAY: Duration = Duration::from_secs(86_400);

fn days_from_now(days: i64) -> WallTime {
    WallTime::from_millis(now().as_millis().checked_add_signed(days * 86_400_000).unwrap())
}

/// An authority, and a directory for the files of its nodes.
struct Site {
    authority: Authority,
    dir: TempDir,
}

impl Site {
    fn new() -> Self {
        Self { authority: authority("shop"), dir: TempDir::new().unwrap() }
    }

    fn config_with(&self, node: &str, issued: &IssuedCertificate) -> TransportConfig {
        let mut config = config(node, 1);
        config.tls = TlsIdentity::from_issued(self.authority.certificate_pem(), issued).unwrap();
        config.revocation_file = Some(self.dir.path().join(format!("{node}.crl")));
        config.revocation_store = Some(self.dir.path().join(format!("{node}.store")));
        config
    }

    /// The certificate is two days old, and the lists of [`Site::revoke`] are one day old.
    fn config(&self, node: &str) -> TransportConfig {
        let issued = self.authority.issue(&name(node), days_from_now(-2), NODE_VALID_FOR);
        self.config_with(node, &issued.unwrap())
    }

    /// Gives `holder` a list that revokes `node`.
    fn revoke(&self, node: &str, holder: &Transport) {
        let lists =
            self.authority.revoke(Vec::new(), &[Revoke::Node(&name(node))], days_from_now(-1));
        let path = self.dir.path().join(format!("{}.crl", holder.node().name));
        fs::write(path, lists.unwrap()[0].to_pem()).unwrap();
        holder.reload_credentials().unwrap();
    }
}

async fn connect(from: &Transport, to: &Transport) -> Peer {
    let peer = from.add_peer(to.node().clone(), to.local_addr()).unwrap();
    until("the peers are up", || is_up(from, to) && is_up(to, from)).await;
    peer
}

fn is_up(at: &Transport, other: &Transport) -> bool {
    at.peer(other.node()).is_some_and(|peer| peer.is_up())
}

/// Contacts `to` until it gives an answer, and returns the text of the refusal.
async fn refusal(from: &Transport, to: &Transport) -> String {
    loop {
        let deadline = Deadline::after(from.clock().now(), PATIENCE);
        let error = from.contact(to.local_addr(), deadline).await.unwrap_err().to_string();
        // A handshake may time out on a busy machine.
        if !error.contains("reset") {
            return error;
        }
    }
}

fn refused(transport: &Transport, fault: CertificateFault) -> u64 {
    let counts = transport.stats().certificates_refused;
    counts.iter().find(|(other, _)| *other == fault).map_or(0, |(_, count)| *count)
}

/// Sends datagrams until `to` has received or excluded one. Returns whether it received it.
async fn accepts_datagrams(from: &Transport, to: &Transport) -> bool {
    let before = to.stats().datagrams_excluded;
    within("a datagram arrives", async {
        loop {
            from.datagrams().send(to.node(), to.local_addr(), b"ping").unwrap();
            let received = tokio::time::timeout(Duration::from_millis(20), to.datagrams().recv());
            match received.await {
                Ok(_) => return true,
                Err(_) if to.stats().datagrams_excluded > before => return false,
                Err(_) => {}
            }
        }
    })
    .await
}

fn self_signed(node: &str, is_ca: rcgen::IsCa) -> IssuedCertificate {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new([node.to_owned()]).unwrap();
    params.is_ca = is_ca;
    let certificate_pem = params.self_signed(&key).unwrap().pem();
    IssuedCertificate { certificate_pem, key_pem: key.serialize_pem() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_bad_certificate_is_counted_and_explained_while_calls_continue() {
    let site = Site::new();
    let (n1, n2) = (start(site.config("n1")).await, start(site.config("n2")).await);
    let peer = connect(&n2, &n1).await;
    let (caller, callee) = (Rpc::new(&n2), Rpc::new(&n1));
    callee.serve(ECHO, async |_, number| Ok(number)).unwrap();
    let issue = |node, day| site.authority.issue(&name(node), days_from_now(day), 3 * DAY).unwrap();
    let as_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let foreign = CertificateFault::UnknownAuthority;
    site.revoke("bad", &n1);
    for (certificate, fault, words) in [
        (issue("bad", -9), CertificateFault::Expired, "has expired: renew it"),
        (issue("bad", 9), CertificateFault::NotYetValid, "check the clocks"),
        (self_signed("bad", rcgen::IsCa::NoCa), foreign, "self-signed"),
        (self_signed("bad", as_ca), foreign, "self-signed"),
        (issued(&authority("shop"), "bad"), foreign, "another authority"),
        (issue("other", 0), CertificateFault::WrongName, "not for node `bad`"),
        (issue("bad", -2), CertificateFault::Revoked, "was revoked on"),
    ] {
        let (mut events, before) = (n1.events(), refused(&n1, fault));
        let (addr, root) = (n1.local_addr(), site.authority.certificate_pem().to_owned());
        let attempts = tokio::task::spawn_blocking(move || {
            for _ in 0..5 {
                let mut raw = RawPeer::connect_as(addr, &certificate, &root, "n1");
                drop(raw.write(&hello(node("bad", 1)).encode()));
                raw.read_to_end();
            }
        });
        while !attempts.is_finished() {
            assert_eq!(caller.call(&peer, ECHO, &7, PATIENCE).await, Ok(7));
        }
        attempts.await.unwrap();
        let reason = event(&mut events, "the refusal", |event| match event {
            PeerEvent::HandshakeRefused { reason, .. } if reason.detail.contains(words) => {
                Some(reason)
            }
            _ => None,
        });
        assert_eq!(reason.await.code, RefusalCode::Certificate);
        until("the fault is counted", || refused(&n1, fault) > before).await;
        assert_eq!(n1.peers().len(), 1, "{fault:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_on_one_node_excludes_the_revoked_node_from_the_others() {
    let site = Site::new();
    let (n1, n2) = (start(site.config("n1")).await, start(site.config("n2")).await);
    let n3 = start(site.config("n3")).await;
    connect(&n1, &n2).await;
    connect(&n2, &n3).await;
    assert!(accepts_datagrams(&n3, &n2).await);
    site.revoke("n3", &n1);
    until("n2 and n3 are disconnected", || !is_up(&n2, &n3) && !is_up(&n3, &n2)).await;
    assert!(!accepts_datagrams(&n3, &n2).await);
    assert!(n2.datagrams().send(n3.node(), n3.local_addr(), b"ping").is_err());
    for (from, to) in [(&n3, &n2), (&n2, &n3)] {
        let refusal = refusal(from, to).await;
        assert!(refusal.contains("the certificate of `n3` was revoked"), "{refusal}");
    }
    assert!(is_up(&n1, &n2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_from_a_peer_is_enforced_after_a_restart() {
    let site = Site::new();
    let n1 = start(site.config("n1")).await;
    site.revoke("n3", &n1);
    let n2 = start(site.config("n2")).await;
    connect(&n1, &n2).await;
    until("n2 stores the list", || site.dir.path().join("n2.store").exists()).await;
    drop((n1, n2));
    let (n2, n3) = (start(site.config("n2")).await, start(site.config("n3")).await);
    assert!(refusal(&n3, &n2).await.contains("was revoked"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoked_certificate_does_not_disturb_its_replacement() {
    let site = Site::new();
    let (n1, stolen) = (start(site.config("n1")).await, start(site.config("n3")).await);
    site.revoke("n3", &n1);
    refusal(&stolen, &n1).await;
    let n3 = start(site.config_with("n3", &issued(&site.authority, "n3"))).await;
    connect(&n3, &n1).await;
    refusal(&stolen, &n1).await;
    assert!(accepts_datagrams(&n3, &n1).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_cannot_revoke_another() {
    use rustls::pki_types::{CertificateRevocationListDer, pem::PemObject as _};
    let (n1, n2, peer) = pair().await;
    let forged = authority("shop").revoke(Vec::new(), &[Revoke::Node(&name("n3"))], now());
    let forged = forged.unwrap()[0].to_pem();
    let forged = CertificateRevocationListDer::from_pem_slice(forged.as_bytes()).unwrap();
    for list in [&forged[..], b"no list"] {
        let sent =
            peer.send(ChannelId::CONTROL, ServiceId(5), PartitionKey::ZERO, Urgency::Now, |it| {
                it.put(&[3]);
                it.put(list);
            });
        sent.unwrap();
    }
    until("both lists are refused", || n2.stats().revocation_lists_refused == 2).await;
    assert!(n2.revocation_lists().is_empty() && is_up(&n2, &n1));
}

async fn bind_error(config: TransportConfig) -> BindError {
    let clock = std::sync::Arc::new(purlin_core::SystemClock::new());
    Transport::bind(config, clock, purlin_core::Rng::from_os()).await.unwrap_err()
}

#[tokio::test]
async fn a_node_that_knows_of_its_own_revocation_does_not_start() {
    let site = Site::new();
    site.revoke("n1", &start(site.config("n1")).await);
    assert!(matches!(bind_error(site.config("n1")).await, BindError::Revoked(_)));
}

#[tokio::test]
async fn a_damaged_or_removed_file_undoes_no_revocation() {
    let site = Site::new();
    let (n1, path) = (start(site.config("n1")).await, site.dir.path().join("n1.crl"));
    site.revoke("n3", &n1);
    fs::write(&path, "-----BEGIN X509 CRL-----\nAAAA").unwrap();
    assert!(n1.reload_credentials().unwrap_err().to_string().contains("n1.crl"));
    fs::remove_file(&path).unwrap();
    n1.reload_credentials().unwrap();
    assert_eq!(n1.revocation_lists().len(), 1);
}

/// Writes a policy that lists n1, and has `grant` as its second grant.
fn write_policy(path: &Path, grant: &str) {
    fs::write(path, format!("\u{feff}[[grant]]\r\nmembers = [\"n1\"]\r\n[[grant]]\r\n{grant}"))
        .unwrap();
}

/// Starts n1 with a policy, and n2 without one.
async fn pair_with_policy(dir: &TempDir, grant: &str) -> (Transport, Transport) {
    let (mut config, path) = (config("n1", 1), dir.path().join("policy.toml"));
    write_policy(&path, grant);
    config.policy_file = Some(path);
    (start(config).await, transport("n2").await)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_denied_call_is_not_done_counted_and_explained() {
    let dir = TempDir::new().unwrap();
    let (n1, n2) = pair_with_policy(&dir, "members = [\"n2\"]\nmethods = [\"other\"]").await;
    let (callee, caller, peer) = (Rpc::new(&n1), Rpc::new(&n2), connect(&n2, &n1).await);
    let (handled, requests) = std::sync::mpsc::channel();
    let served = callee.serve(ECHO, move |_, number| {
        handled.send(number).unwrap();
        std::future::ready(Ok(number))
    });
    served.unwrap();
    caller.cast(&peer, ECHO, &1, CallOptions::default()).unwrap();
    let error = caller.call(&peer, ECHO, &2, PATIENCE).await.unwrap_err();
    let text = "the member policy does not allow n2 to call this method: \
                add \"test.echo\" to `methods` in its grant";
    assert_eq!(error, CallError::Rejected { text: text.to_owned(), elsewhere: false });
    assert_eq!((error.outcome(), n1.authorizer().denials()), (Outcome::NotDone, 2));

    write_policy(&dir.path().join("policy.toml"), "members = [\"n2\"]\nmethods = [\"test.*\"]");
    n1.reload_credentials().unwrap();
    assert_eq!(caller.call(&peer, ECHO, &3, PATIENCE).await, Ok(3));
    assert_eq!(requests.try_iter().collect::<Vec<_>>(), [3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_to_a_service_without_a_grant_is_not_delivered() {
    let dir = TempDir::new().unwrap();
    let (n1, n2) = pair_with_policy(&dir, "members = [\"n2\"]\nservice_ids = [21]").await;
    let (collector, peer) = (Collector::on(&n1), connect(&n2, &n1).await);
    send(&peer, b"denied");
    until("the sender is notified", || n2.stats().errors_received == 1).await;
    assert_eq!((collector.count(), n1.authorizer().denials()), (0, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_the_policy_stops_listing_is_excluded() {
    let dir = TempDir::new().unwrap();
    let (n1, n2) = pair_with_policy(&dir, "members = [\"n2\"]").await;
    connect(&n1, &n2).await;
    write_policy(&dir.path().join("policy.toml"), "members = [\"n3\"]");
    until("n1 has read the file and disconnected", || !is_up(&n1, &n2)).await;
    assert!(!accepts_datagrams(&n2, &n1).await);
    for (from, to) in [(&n1, &n2), (&n2, &n1)] {
        assert!(refusal(from, to).await.contains("does not allow n2 to join"));
    }
}

#[tokio::test]
async fn an_unusable_policy_never_replaces_the_one_in_force() {
    let dir = TempDir::new().unwrap();
    let (n1, _n2) = pair_with_policy(&dir, "members = [\"n2\"]").await;
    let (path, before) = (dir.path().join("policy.toml"), n1.authorizer().policy());
    fs::write(&path, "[[grant]]\nmembers = [\"n2\"]").unwrap();
    assert!(n1.reload_credentials().unwrap_err().to_string().contains("add `n1` to `members`"));
    fs::remove_file(&path).unwrap();
    assert!(n1.reload_credentials().unwrap_err().to_string().contains("policy.toml"));
    assert_eq!(n1.authorizer().policy(), before);
}

#[tokio::test]
async fn a_revocation_excludes_the_datagrams_of_a_peer_that_is_not_connected() {
    let site = Site::new();
    // On one thread, the list arrives before the tasks of n1 have started.
    let (two, one) = (start(site.config("n2")).await, start(site.config("n1")).await);
    one.set_overlay(Some(PATIENCE));
    one.add_peer_on_demand(two.node().clone(), two.local_addr()).unwrap();
    site.revoke("n2", &one);
    until("the certificate is checked", || refused(&one, CertificateFault::Revoked) > 0).await;
    assert!(!accepts_datagrams(&two, &one).await);
}

#[tokio::test]
async fn the_check_of_a_peer_that_is_not_connected_is_repeated_after_a_failed_dial() {
    let site = Site::new();
    let (one, two) = (start(site.config("n1")).await, start(site.config("n2")).await);
    tokio::task::yield_now().await;
    let proxy = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    one.set_overlay(Some(PATIENCE));
    one.add_peer_on_demand(two.node().clone(), proxy.local_addr().unwrap()).unwrap();
    site.revoke("n2", &one);
    drop(within("the first dial", proxy.accept()).await.unwrap());
    let target = two.local_addr();
    tokio::spawn(async move {
        while let Ok((mut from, _)) = proxy.accept().await {
            let mut to = tokio::net::TcpStream::connect(target).await.unwrap();
            drop(tokio::io::copy_bidirectional(&mut from, &mut to).await);
        }
    });
    until("the certificate is checked", || refused(&one, CertificateFault::Revoked) > 0).await;
}
