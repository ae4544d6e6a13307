//! Tests a discovery source that a program passes to the builder.

use std::time::Duration;

use purlin::{
    DevAuthority, Node,
    discovery::{ConsulConfig, Source},
};
use purlin_testkit::TestServer;

#[tokio::test]
async fn nodes_without_seeds_join_through_a_source_of_the_builder() {
    if !TestServer::is_available("consul", "PURLIN_CONSUL_REQUIRED") {
        return;
    }
    let (consul, authority) = (TestServer::consul().await, DevAuthority::new().unwrap());
    let mut config = ConsulConfig::new(format!("http://{}", consul.address()));
    let token_file = config.token_file.insert(consul.dir().join("token"));
    std::fs::write(token_file, TestServer::SECRET).unwrap();
    let mut nodes = Vec::new();
    for name in ["n1", "n2"] {
        let source = Source::consul(config.clone()).unwrap();
        let builder = Node::builder().name(name).dev(&authority).discovery_source(source);
        nodes.push(builder.start().await.unwrap());
    }
    for node in &nodes {
        node.cluster().wait_for_members(2, Duration::from_secs(60)).await.unwrap();
    }
}
