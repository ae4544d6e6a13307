//! The ways to connect, and the peers that must be refused.

use std::{fs, time::Duration};

use purlin::{
    beam::{BeamError, Term},
    prelude::*,
};
use purlin_testkit::{TIMEOUT, TestErlang, in_time, until};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::{elixir, start, until_connected};

async fn cause(node: &Node, of: &str) -> String {
    node.beam().within(TIMEOUT).ping(of).await.unwrap_err().to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_acts_as_epmd_if_there_is_none() {
    let Some(erlang) = TestErlang::without_epmd() else { return };
    let node = start(&erlang, &[("beam.nodes", "a@127.0.0.1")]).await;
    let mut a = elixir(&erlang, "a", "");
    until_connected(&node, 1).await;
    a.check("{:ok, names} = :net_adm.names({127, 0, 0, 1}); Enum.map(Enum.sort(names), &to_string(elem(&1, 0)))", r#"["a", "p"]"#);
    drop(a);
    until_connected(&node, 0).await;
    let _a = erlang.node("a", "");
    until_connected(&node, 1).await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_connection_names_its_cause() {
    let Some(erlang) = TestErlang::start() else { return };
    let (node, mut a) = (start(&erlang, &[]).await, elixir(&erlang, "a", ""));
    assert!(cause(&node, "b@127.0.0.1").await.contains("has no node b"));
    assert!(cause(&node, "a@localhost").await.contains(r#"its name is "a@127.0.0.1""#));
    a.check("Node.set_cookie(p, :wrong); Node.ping(p)", ":pang");
    assert!(cause(&node, &a.name).await.contains("the cookies differ"));

    let mut stranger = TcpStream::connect(node.beam().address().unwrap()).await.unwrap();
    stranger.write_all(&[0xFF; 4]).await.unwrap();
    assert!(in_time(stranger.read_u8()).await.is_err());

    a.check("Node.set_cookie(p, Node.get_cookie()); :ok", ":ok");
    let port = a.eval(r#"{:port, port, _} = :erl_epmd.port_please(~c"a", {127, 0, 0, 1}); port"#);
    node.beam().within(TIMEOUT).ping(&format!("{}:{port}", a.name)).await.unwrap();
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_stops_reading_is_refused_and_then_dropped() {
    let Some(erlang) = TestErlang::start() else { return };
    let node = start(&erlang, &[("beam.tick_time", "8s"), ("beam.nodes", "a@127.0.0.1")]).await;
    let a = elixir(&erlang, "a", "-kernel net_ticktime 4");
    until_connected(&node, 1).await;
    a.signal("STOP");
    let nobody = node.beam().process(&a.name, "nobody").unwrap().within(Duration::from_millis(200));
    let megabyte = Term::Binary(vec![0; 1 << 20].into());
    let refusal = in_time(async {
        loop {
            if let Err(why) = nobody.send(&megabyte).await {
                break why;
            }
        }
    });
    assert!(matches!(refusal.await, BeamError::Full(_) | BeamError::Unreachable { .. }));
    until_connected(&node, 0).await;
    a.signal("CONT");
    until("it is connected again", || node.beam().nodes()[0].is_connected).await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_works_in_both_directions_and_keeps_plain_text_out() {
    let Some(erlang) = TestErlang::start() else { return };
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.distinguished_name.push(DnType::CommonName, "authority");
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate().unwrap()).unwrap();
    let (key, mut names) = (KeyPair::generate().unwrap(), CertificateParams::default());
    // OTP takes the host of a node for a DNS name.
    names.subject_alt_names.push(rcgen::SanType::DnsName("127.0.0.1".try_into().unwrap()));
    let options =
        r#"{cacertfile, "ca"}, {certfile, "cert"}, {keyfile, "key"}, {verify, verify_peer}"#;
    let options = format!(
        "[{{server, [{options}, {{fail_if_no_peer_cert, true}}]}}, {{client, [{options}]}}].\n"
    );
    let cert = names.signed_by(&key, &authority).unwrap().pem();
    let files =
        [("ca", authority.pem()), ("cert", cert), ("key", key.serialize_pem()), ("tls", options)];
    let [ca, cert, key, tls] = files.map(|(name, text)| {
        fs::write(erlang.dir().join(name), text).unwrap();
        erlang.dir().join(name).display().to_string()
    });
    let node = start(&erlang, &[("beam.ca", &ca), ("beam.cert", &cert), ("beam.key", &key)]).await;

    let mut a = elixir(&erlang, "a", &format!("-proto_dist inet_tls -ssl_dist_optfile {tls}"));
    a.check("GenServer.call(counter, :get, 60_000)", "0");
    a.check("Node.disconnect(p)", "true");
    until_connected(&node, 0).await;
    node.beam().within(TIMEOUT).ping(&a.name).await.unwrap();

    let mut plain = elixir(&erlang, "plain", "");
    plain.check("Node.ping(p)", ":pang");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_name_gets_one() {
    let Some(erlang) = TestErlang::start() else { return };
    let node = start(&erlang, &[]).await;
    let code = r##"p = :"p@127.0.0.1"; true = :net_kernel.connect_node(p); IO.puts("#{GenServer.call({:counter, p}, :get)} #{node()}")"##;
    let printed = erlang.elixir("undefined", "").args(["-e", code]).output().unwrap();
    assert!(printed.stdout.starts_with(b"0 guest-"), "{printed:?}");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_dns_lists_is_dialled_and_asked_for_presences() {
    let Some(erlang) = TestErlang::start() else { return };
    let mut a = elixir(&erlang, "a", "");
    let tracker =
        "defmodule Phoenix.Tracker do def list(Shop.Presence, topic), do: [{topic, 1}] end; :ok";
    a.check(tracker, ":ok");
    let node = start(&erlang, &[("beam.dns", "a@localhost")]).await;
    until_connected(&node, 1).await;
    let listed = node.beam().within(TIMEOUT).presences("Shop.Presence", "room:1").await;
    assert_eq!(listed, Ok(vec![("room:1".to_owned(), 1)]));
    node.shutdown().await;
}
