//! Derives the transport, membership and discovery settings from a node's configuration.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use purlin_cluster::{
    ClusterConfig,
    discovery::{Combined, Discovery, Schedule, SeedFile, StaticSeeds},
    swim,
};
use purlin_core::{Clock, NodeId, Rng};
use purlin_net::{ChannelSpec, GossipKeys, Limits, TlsIdentity, Transport, TransportConfig};

use crate::{Config, StartError, config::Profile};

pub(super) fn transport_config(
    config: &Config,
    id: NodeId,
    tls: TlsIdentity,
    gossip: GossipKeys,
    own_channels: Vec<ChannelSpec>,
) -> TransportConfig {
    let bounds = &config.limits;
    let mut transport =
        TransportConfig::new(config.cluster.name.clone(), id, config.cluster.bind, tls, gossip);
    transport.advertise = config.cluster.advertise;
    transport.revocation_file = config.revocation_file();
    transport.policy_file.clone_from(&config.cluster.policy_file);
    transport.limits = Limits {
        frame_bytes_max: u32::try_from(bounds.frame_bytes_max)
            .expect("the key's maximum is 16 MiB"),
        peers_max: bounds.peers_max,
        ..Limits::default()
    };
    for channel in &mut transport.channels {
        channel.backlog_bytes_max = channel.backlog_bytes_max.max(bounds.backlog_bytes_max);
        channel.credit_bytes =
            u32::try_from(bounds.credit_bytes).expect("the key's maximum is 1 GiB");
        // Allow for the topic, headers and trace context in addition to the payload.
        channel.payload_bytes_max =
            channel.payload_bytes_max.max(bounds.message_bytes_max + MESSAGE_HEAD_BYTES);
    }
    transport.channels.extend(own_channels);
    transport
}

/// Maximum size of a message's metadata: topic, headers, ids and trace context.
const MESSAGE_HEAD_BYTES: usize = 64 << 10;

pub(super) fn cluster_config(
    config: &Config,
    transport: &Transport,
    http_addr: Option<SocketAddr>,
) -> ClusterConfig {
    let mut cluster = ClusterConfig::new(config.member_meta(transport.advertise(), http_addr));
    let preset = match config.cluster.profile {
        Profile::Lan => swim::Config::lan(),
        Profile::Wan => swim::Config::wan(),
    };
    cluster.swim = preset.build().expect("presets are within their bounds");
    cluster.overlay = config.cluster.overlay;
    cluster
}

/// Returns the URL at which a program reaches its node's HTTP API, which listens at `addr`.
pub(super) fn local_url(config: &Config, mut addr: SocketAddr) -> String {
    if addr.ip().is_unspecified() {
        addr.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    config.http_url(addr)
}

pub(super) fn discovery(
    config: &Config,
    mut sources: Vec<Box<dyn Discovery>>,
    clock: &Arc<dyn Clock>,
    fork_rng: impl Fn() -> Rng,
) -> Result<Box<dyn Discovery>, StartError> {
    let cluster = &config.cluster;
    if !cluster.seeds.is_empty() {
        let seeds =
            StaticSeeds::parse(&cluster.seeds, Schedule::default(), Arc::clone(clock), fork_rng())?;
        sources.push(Box::new(seeds));
    }
    if let Some(path) = &cluster.seed_file {
        let file =
            SeedFile::watch(path.clone(), Schedule::default(), Arc::clone(clock), fork_rng());
        sources.push(Box::new(file));
    }
    #[cfg(feature = "dns")]
    for name in &cluster.dns {
        use purlin_cluster::discovery::{DnsConfig, DnsName, DnsSeeds};
        let name = name.parse::<DnsName>()?;
        sources.push(Box::new(DnsSeeds::new(
            name,
            &DnsConfig::default(),
            Arc::clone(clock),
            fork_rng(),
        )?));
    }
    Ok(Box::new(Combined::new(sources)))
}
