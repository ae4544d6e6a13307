//! Measures the processor time of a handshake between two nodes.

use std::sync::Arc;
use std::time::Duration;

use nix::time::ClockId;
use purlin::net::certs::NODE_VALID_FOR;
use purlin::net::{Authority, GossipKeys, Revoke, TlsIdentity, Transport, TransportConfig};
use purlin_core::{Clock as _, Deadline, Incarnation, NodeId, NodeName, Rng, SystemClock};

use crate::case::{Case, LimitRow, Measurement, Readings};
use crate::failure::Failure;
use crate::harness::Harness;

type Error = Box<dyn std::error::Error + Send + Sync>;

pub(crate) fn cases() -> Vec<Case> {
    // 2,000 us are 500 handshakes per second and core.
    vec![Case::Measurement(Measurement {
        name: "handshake",
        about: "processor time of both nodes for a TCP connection, mutual TLS 1.3 and the hello; also with 1,000 revocations and a member policy",
        rows: &[
            LimitRow { name: "handshake", unit: "us", limit: 2_000.0 },
            LimitRow { name: "handshake-revocations", unit: "us", limit: 2_000.0 },
        ],
        read,
    })]
}

fn read(harness: &Harness, quick: bool) -> Result<Readings, Failure> {
    // One thread runs both nodes, so that its processor time is the whole cost.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(Failure::os("starting the runtime"))?;
    let (folder, count) = (harness.new_folder("handshake")?, if quick { 50 } else { 500 });
    let measure = |folder| {
        runtime.block_on(rounds(folder, count)).map_err(Failure::role("measuring handshakes"))
    };
    Ok(vec![measure(None)?, measure(Some(&folder))?])
}

/// Returns the microseconds per handshake in each of five rounds. With a `folder`, the nodes have a
/// revocation list and a policy in it.
async fn rounds(folder: Option<&str>, count: u32) -> Result<Vec<f64>, Error> {
    let clock = Arc::new(SystemClock::new());
    let authority = Authority::generate(&"bench".parse()?, clock.wall())?;
    let files = folder.map(|it| (format!("{it}/crl.pem"), format!("{it}/policy.toml")));
    if let Some((list, policy)) = &files {
        let names = (0..1_000).map(|n| NodeName::parse(&format!("revoked-{n}")));
        let names: Vec<_> = names.collect::<Result<_, _>>()?;
        let targets: Vec<_> = names.iter().map(Revoke::Node).collect();
        std::fs::write(list, authority.revoke(Vec::new(), &targets, clock.wall())?[0].to_pem())?;
        std::fs::write(policy, "[[grant]]\nmembers = [\"n1\", \"n2\"]")?;
    }
    let mut nodes = Vec::new();
    for name in ["n1", "n2"] {
        let node = NodeId::new(name.parse()?, Incarnation(1));
        let issued = authority.issue(&node.name, clock.wall(), NODE_VALID_FOR)?;
        let tls = TlsIdentity::from_issued(authority.certificate_pem(), &issued)?;
        let keys = GossipKeys::parse(&GossipKeys::generate())?;
        let mut config =
            TransportConfig::new("bench".parse()?, node, "127.0.0.1:0".parse()?, tls, keys);
        config.revocation_file = files.as_ref().map(|(list, _)| list.into());
        config.policy_file = files.as_ref().map(|(_, policy)| policy.into());
        nodes.push(
            Transport::bind(config, Arc::<SystemClock>::clone(&clock), Rng::from_os()).await?,
        );
    }
    let processor_time = || ClockId::CLOCK_THREAD_CPUTIME_ID.now().map(Duration::from);
    let mut readings = Vec::new();
    for _ in 0..5 {
        let started = processor_time()?;
        for _ in 0..count {
            let deadline = Deadline::after(clock.now(), Duration::from_secs(10));
            nodes[0].contact(nodes[1].local_addr(), deadline).await?;
        }
        readings.push((processor_time()? - started).as_secs_f64() * 1e6 / f64::from(count));
    }
    Ok(readings)
}
