//! Tests the conditions under which a node serves a backup.

use purlin::net::{ChannelId, FaultRule, fault::Lane};
use purlin_server::{HttpConfig, Token};
use purlin_testkit::TestCluster;

use crate::cluster::TOKEN;

#[tokio::test]
async fn a_node_that_has_not_received_the_data_refuses_a_backup() {
    let mut cluster = TestCluster::start(1).await;
    cluster.nodes[&1].crdt().add("visits", 1).unwrap();
    let partition = FaultRule::partition("n2".parse().unwrap());
    let no_replication = FaultRule { lane: Lane::Channel(ChannelId::STREAM), ..partition };
    cluster.nodes[&1].transport().faults().add(no_replication).unwrap();
    let n2 = cluster.start_node(2).await.clone();
    cluster.until_converged().await;

    let config = HttpConfig::new("127.0.0.1:0".parse().unwrap());
    let config = config.with_token(Token::new(TOKEN).unwrap());
    let server = purlin_server::serve(n2, config).await.unwrap();
    let url = format!("http://{}/v1/backup", server.local_addr());
    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    let body = client.get(url).bearer_auth(TOKEN).send().await.unwrap().text().await.unwrap();
    assert!(body.contains("has not yet received the data of n1"), "{body}");
}
