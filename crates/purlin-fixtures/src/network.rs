//! Transports on loopback.

use std::{
    net::Ipv4Addr,
    sync::{Arc, LazyLock},
};

use purlin_core::{
    Clock as _, ClusterName, Fnv1a, Incarnation, NodeId, NodeName, Rng, SystemClock,
};
use purlin_net::{
    Authority, FaultRule, GossipKeys, TlsIdentity, Transport, TransportConfig,
    certs::NODE_VALID_FOR,
};

static AUTHORITY: LazyLock<Authority> = LazyLock::new(|| {
    Authority::generate(&cluster_name(), SystemClock::new().wall()).expect("a CA is generated")
});
static GOSSIP_KEY: LazyLock<String> = LazyLock::new(GossipKeys::generate);

/// Returns the transport settings of a node on a free loopback port. Call it on the test's own
/// thread, whose name determines the cluster name.
#[must_use]
pub fn transport_config(name: &str, incarnation: u64) -> TransportConfig {
    let name = NodeName::parse(name).expect("the node name is valid");
    let issued = AUTHORITY.issue(&name, SystemClock::new().wall(), NODE_VALID_FOR);
    let issued = issued.expect("a certificate is issued");
    TransportConfig::new(
        cluster_name(),
        NodeId::new(name, Incarnation(incarnation)),
        (Ipv4Addr::LOCALHOST, 0).into(),
        TlsIdentity::from_issued(AUTHORITY.certificate_pem(), &issued).expect("the PEM is valid"),
        GossipKeys::parse(&GOSSIP_KEY).expect("a generated key is valid"),
    )
}

/// Binds a transport with [`transport_config`].
pub async fn transport(name: &str, incarnation: u64) -> Transport {
    let (config, clock) = (transport_config(name, incarnation), Arc::new(SystemClock::new()));
    Transport::bind(config, clock, Rng::from_os()).await.expect("a loopback port is free")
}

/// Blocks all traffic between two transports until their faults are cleared.
pub fn partition(one: &Transport, other: &Transport) {
    for (from, to) in [(one, other), (other, one)] {
        let rule = FaultRule::partition(to.node().name.clone());
        from.faults().add(rule).expect("the fault table is not full");
    }
}

/// Each test has its own cluster name, because another test may reuse a freed port while this
/// test's nodes are still dialling it.
fn cluster_name() -> ClusterName {
    let hash = Fnv1a::hash(std::thread::current().name().unwrap_or_default().as_bytes());
    ClusterName::parse(&format!("test-{hash}")).expect("the cluster name is valid")
}
