//! Nodes on loopback, for the tests of crates in higher layers.

use std::{sync::LazyLock, time::Duration};

use purlin_core::{Clock as _, ClusterName, Incarnation, NodeId, NodeName, SystemClock};
use purlin_net::{Authority, GossipKeys, TlsIdentity, TransportConfig, certs::NODE_VALID_FOR};

/// The timeout for waits in tests. It is long enough for a heavily loaded machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

static AUTHORITY: LazyLock<Authority> = LazyLock::new(|| {
    Authority::generate(&ClusterName::parse("shop").unwrap(), SystemClock::new().wall()).unwrap()
});

/// Each run of the tests has its own key.
static KEY: LazyLock<String> = LazyLock::new(GossipKeys::generate);

/// The transport of a node of the running test, on any free port.
///
/// Each test has its own cluster name. Another test may reuse a freed port while this test's nodes
/// are still dialling it.
pub(crate) fn config(name: &str, incarnation: u64) -> TransportConfig {
    let test = std::thread::current().name().unwrap_or_default().to_owned();
    let sum = test.bytes().fold(5_381_u64, |sum, byte| sum.wrapping_mul(33) ^ u64::from(byte));
    let name = NodeName::parse(name).unwrap();
    let issued = AUTHORITY.issue(&name, SystemClock::new().wall(), NODE_VALID_FOR).unwrap();
    TransportConfig::new(
        ClusterName::parse(&format!("shop-{sum}")).unwrap(),
        NodeId::new(name, Incarnation(incarnation)),
        "127.0.0.1:0".parse().unwrap(),
        TlsIdentity::from_issued(AUTHORITY.certificate_pem(), &issued).unwrap(),
        GossipKeys::parse(&KEY).unwrap(),
    )
}

pub(crate) async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let waited = tokio::time::timeout(PATIENCE, async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    assert!(waited.await.is_ok(), "timed out waiting until {what}");
}
