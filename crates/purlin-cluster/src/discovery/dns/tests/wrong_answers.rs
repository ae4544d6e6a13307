//! Name servers that give wrong answers.

use purlin_core::ClusterName;
use purlin_fixtures::{TIMEOUT, transport, transport_config, until_async};
use purlin_net::Transport;

use super::*;
use crate::{Cluster, ClusterConfig, Meta, discovery::Combined};

const SERVICE: &str = "_purlin._tcp.example.test.";

/// Lists `ports` of 127.0.0.1 as the service.
async fn publish(server: &NameServer, ports: impl IntoIterator<Item = u16>) {
    let srv = |port| (SERVICE, 1, RData::SRV(SRV::new(10, 1, port, name("n.example.test."))));
    server.set(ports.into_iter().map(srv).chain([("n.example.test.", 1, a(1))])).await;
}

fn member(transport: &Transport, discovery: Box<dyn Discovery>) -> Cluster {
    let config = ClusterConfig::new(Meta::new(transport.advertise()));
    Cluster::start(config, transport.clone(), discovery, Rng::from_seed(1)).unwrap()
}

#[tokio::test]
async fn a_name_that_points_to_another_cluster_changes_no_membership() {
    let (server, n1, n2) = (NameServer::start().await, transport("n1", 1), transport("n2", 1));
    let (n1, n2, mut other) = (n1.await, n2.await, transport_config("n3", 1));
    other.cluster = ClusterName::parse("other").unwrap();
    let other = Transport::bind(other, Arc::clone(n1.clock()), Rng::from_seed(1)).await.unwrap();
    let _members = [&n2, &other].map(|it| member(it, Box::new(Combined::new(Vec::new()))));
    publish(&server, [n2.advertise().port()]).await;
    let cluster = member(&n1, Box::new(seeds(&format!("srv:{SERVICE}"), &config(&server))));
    cluster.wait_for_members(2, TIMEOUT).await.unwrap();

    publish(&server, [other.advertise().port()]).await;
    until_async("the refusal is explained", async || {
        let error = cluster.wait_for_members(3, Duration::ZERO).await.unwrap_err().to_string();
        error.contains(&other.advertise().to_string()) && error.contains("other")
    })
    .await;
    let view = cluster.view();
    assert_eq!(view.alive().map(|it| it.name().as_str()).collect::<Vec<_>>(), ["n1", "n2"]);
}

#[tokio::test]
async fn the_targets_of_a_service_are_bounded() {
    let server = NameServer::start().await;
    publish(&server, 1..=500).await;
    let config = DnsConfig { attempt_within: TIMEOUT, ..config(&server) };
    let list = next(&mut seeds(&format!("srv:{SERVICE}"), &config)).await.unwrap();
    assert_eq!(list.len(), TARGETS_MAX);
}

/// Looks up a host at a server that appends `answer` to each question.
async fn first_report(answer: &'static [u8]) -> Result<Vec<String>, DiscoveryError> {
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let config =
        DnsConfig { nameservers: vec![socket.local_addr().unwrap()], ..DnsConfig::default() };
    tokio::spawn(async move {
        let mut query = [0; 512];
        while let Ok((_, client)) = socket.recv_from(&mut query).await {
            let question = &query[12..][..b"\x01n\x07example\x04test\0".len() + 4];
            // A response with one question and one answer.
            let reply = [&query[..2], b"\x85\x80\0\x01\0\x01\0\0\0\0", question, answer].concat();
            socket.send_to(&reply, client).await.unwrap();
        }
    });
    next(&mut seeds("n.example.test.:7400", &config)).await
}

#[tokio::test]
async fn a_record_of_another_name_is_not_used() {
    let own = first_report(b"\xc0\x0c\0\x01\0\x01\0\0\0\x01\0\x04\x7f\0\0\x09").await;
    assert_eq!(own.unwrap(), ["127.0.0.9:7400"]);
    let other = first_report(b"\x01x\x04test\0\0\x01\0\x01\0\0\0\x01\0\x04\x7f\0\0\x09").await;
    assert!(other.clone().unwrap_or_default().is_empty(), "{other:?}");
}
