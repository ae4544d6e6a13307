//! Certificates and gossip keys that change while a transport runs.

use std::{fs, path::Path, time::Duration};

use purlin_net::{
    Authority, GossipKeys, TlsIdentity, TransportConfig,
    certs::write_key,
    datagram::seal::{GossipKey, Sealer},
};
use tokio::net::UdpSocket;

use crate::fixture::*;

/// Replaces `path` atomically with a file that only its owner can read.
fn put(path: &Path, text: &str) {
    let aside = path.with_extension("new");
    write_key(&aside, text).unwrap();
    fs::rename(&aside, path).unwrap();
}

fn write_credentials(dir: &Path, authority: &Authority, valid_for: Duration) {
    let issued = authority.issue(&name("n1"), now(), valid_for).unwrap();
    put(&dir.join("ca.pem"), authority.certificate_pem());
    put(&dir.join("node.pem"), &issued.certificate_pem);
    put(&dir.join("node.key"), &issued.key_pem);
}

fn from_files(dir: &Path) -> TransportConfig {
    let [ca, cert, key, gossip] =
        ["ca.pem", "node.pem", "node.key", "gossip.key"].map(|file| dir.join(file));
    let mut config = config("n1", 1);
    config.tls = TlsIdentity::from_pem_files(&ca, &cert, &key).unwrap();
    config.gossip_keys = GossipKeys::from_file(&gossip).unwrap();
    config
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_valid_credential_files_are_reloaded() {
    const HOUR: Duration = Duration::from_secs(3600);
    let (dir, authority) = (tempfile::tempdir().unwrap(), authority("shop"));
    let dir = dir.path();
    put(&dir.join("gossip.key"), &"11".repeat(32));
    write_credentials(dir, &authority, HOUR);
    let one = start(from_files(dir)).await;
    let ends = || one.tls().validity().certificate;
    let first = ends();

    // One poll checks both files. Once the new gossip key is in use, the invalid certificate has
    // been checked too.
    put(&dir.join("node.pem"), "broken");
    put(&dir.join("gossip.key"), &"22".repeat(32));
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let cluster = one.cluster().clone();
    let sealer = Sealer::new(&GossipKey::new([0x22; 32]), &cluster, node("n2", 1), [3; 8]);
    let datagrams = one.datagrams().clone();
    let received = tokio::spawn(async move { datagrams.recv().await });
    for number in 0.. {
        socket.send_to(&sealer.seal(one.node(), number, b"new"), one.local_addr()).await.unwrap();
        if received.is_finished() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(&received.await.unwrap().2[..], b"new");
    assert_eq!(ends(), first);
    assert!(one.reload_credentials().unwrap_err().to_string().contains("node.pem"));

    write_credentials(dir, &authority, 2 * HOUR);
    until("the new certificate is in use", || ends() > first).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_of_another_node_is_not_reloaded() {
    let (dir, authority) = (tempfile::tempdir().unwrap(), authority("shop"));
    let dir = dir.path();
    put(&dir.join("gossip.key"), &"11".repeat(32));
    write_credentials(dir, &authority, Duration::from_secs(3600));
    let one = start(from_files(dir)).await;
    let other = authority.issue(&name("n2"), now(), Duration::from_secs(7200)).unwrap();
    put(&dir.join("node.pem"), &other.certificate_pem);
    put(&dir.join("node.key"), &other.key_pem);
    let why = one.reload_credentials().unwrap_err().to_string();
    assert!(why.contains("n2") && why.contains("this node is `n1`"), "{why}");
    assert!(one.tls().is_for(&name("n1")));
}

#[tokio::test]
async fn a_closed_transport_has_freed_its_ports_although_clones_are_left() {
    let one = transport("n1").await;
    let (addr, datagrams) = (one.local_addr(), one.datagrams().clone());
    one.close();
    within("the port is free", one.closed()).await;
    std::net::TcpListener::bind(addr).unwrap();
    std::net::UdpSocket::bind(addr).unwrap();
    assert!(datagrams.send(&node("n2", 1), addr, b"late").is_err());
}
