//! The keys of `[cells]`, and the names of cells and gateways.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use purlin_core::NodeName;
use purlin_host::config::{KeySpec, Kind, Problem, Settings, value::Value};
use purlin_net::{GossipKeys, TlsIdentity};

/// Joins a cell and a node into the name of a gateway: `eu--n1`. The certificate proves both.
const SEPARATOR: &str = "--";
const CELL_BYTES_MAX: usize = 20;
const TENANT_BYTES_MAX: usize = 64;
const FILES: [&str; 4] = ["cells.ca", "cells.cert", "cells.key", "cells.gossip_key_file"];

const fn millis(min: u64, max: u64) -> Kind {
    Kind::Duration { min: Duration::from_millis(min), max: Duration::from_millis(max) }
}

pub(crate) const KEYS: &[KeySpec] = &[
    KeySpec::inherited(
        "cells",
        "name",
        Kind::Text,
        "makes this cluster a cell; at most 20 lower-case letters, digits and hyphens",
    ),
    KeySpec::inherited(
        "cells",
        "gateways",
        Kind::List,
        "the nodes of this cell that connect to other cells; the same on all of its nodes",
    ),
    KeySpec::per_node(
        "cells",
        "bind",
        Kind::Address,
        "where a gateway listens for other gateways, on TCP and UDP",
    ),
    KeySpec::per_node(
        "cells",
        "advertise",
        Kind::Address,
        "where other gateways reach this one, if that is not cells.bind",
    ),
    KeySpec::per_node(
        "cells",
        "seeds",
        Kind::HostPorts,
        "the addresses of some gateways, in this cell and in others",
    ),
    KeySpec::per_node(
        "cells",
        "voters",
        Kind::List,
        "the first voters of the global group, each as CELL--NODE; the same on all gateways",
    ),
    KeySpec::per_node(
        "cells",
        "ca",
        Kind::Path,
        "the authority of the federation; it must not be that of a cell",
    ),
    KeySpec::per_node(
        "cells",
        "cert",
        Kind::Path,
        "this gateway's certificate from that authority, for the name CELL--NODE",
    ),
    KeySpec::per_node("cells", "key", Kind::Path, "the private key of cells.cert"),
    KeySpec::per_node(
        "cells",
        "gossip_key_file",
        Kind::Path,
        "the key that seals the datagrams between gateways",
    ),
    KeySpec::per_node(
        "cells",
        "revocation_file",
        Kind::Path,
        "the revocation list of cells.ca; crl.pem beside cells.ca if unset",
    ),
    KeySpec::per_node(
        "cells",
        "lease",
        millis(1_000, 600_000),
        "the lease of a tenant that is created here; a failover waits this long",
    )
    .default("10s"),
    KeySpec::per_node(
        "cells",
        "round_trip_max",
        millis(20, 2_000),
        "the longest round trip between voters; an election takes up to ten times as long",
    )
    .default("200ms"),
    KeySpec::per_node(
        "cells",
        "added_round_trip",
        millis(0, 2_000),
        "delays the traffic to other cells, to try regions on one machine",
    )
    .default("0s"),
];

/// The checked keys of `[cells]`.
#[derive(Debug, Clone)]
pub struct CellsSection {
    pub(crate) name: String,
    pub(crate) gateways: Vec<NodeName>,
    pub(crate) region: String,
    pub(crate) bind: Option<SocketAddr>,
    pub(crate) advertise: Option<SocketAddr>,
    pub(crate) seeds: Vec<String>,
    pub(crate) voters: BTreeSet<NodeName>,
    pub(crate) lease: Duration,
    pub(crate) round_trip_max: Duration,
    pub(crate) added_round_trip: Duration,
}

impl CellsSection {
    pub(crate) fn read(settings: &Settings, problems: &mut Vec<Problem>) -> Option<Self> {
        let mut problem = |key: &str, text: &str| problems.push(settings.problem(key, text));
        let Some(name) = settings.text("cells.name") else {
            if ["cells.gateways", "cells.bind", "cells.voters"].iter().any(|it| settings.is_set(it))
            {
                problem("cells.name", "is not set, but other keys of [cells] are");
            }
            return None;
        };
        check_cell_name(&name).unwrap_or_else(|why| problem("cells.name", &why));
        let mut names = |key: &str, parse: &dyn Fn(&str) -> Result<NodeName, String>| {
            let parsed = settings.list(key).into_iter().map(|text| parse(&text));
            parsed
                .filter_map(|name| name.map_err(|why| problem(key, &why)).ok())
                .collect::<Vec<_>>()
        };
        let gateways = names("cells.gateways", &|node| {
            gateway_name(&name, node)
                .and_then(|_| NodeName::parse(node).map_err(|it| it.to_string()))
        });
        let section = Self {
            voters: names("cells.voters", &parse_gateway).into_iter().collect(),
            region: settings.text("node.region").unwrap_or_else(|| name.clone()),
            bind: settings.address("cells.bind"),
            advertise: settings.address("cells.advertise"),
            seeds: settings.list("cells.seeds"),
            lease: settings.duration("cells.lease"),
            round_trip_max: settings.duration("cells.round_trip_max"),
            added_round_trip: settings.duration("cells.added_round_trip"),
            name,
            gateways,
        };
        section.conflicts(settings).into_iter().for_each(|(key, text)| problem(key, text));
        Some(section)
    }

    pub(crate) fn is_gateway(&self, node: &str) -> bool {
        self.gateways.iter().any(|it| it.as_str() == node)
    }

    fn conflicts(&self, settings: &Settings) -> Vec<(&'static str, &'static str)> {
        let is_gateway = self.is_gateway(node_name(settings));
        let is_unspecified =
            self.advertise.or(self.bind).is_some_and(|it| it.ip().is_unspecified());
        let of_all = [
            (
                settings.list("cells.gateways").is_empty(),
                "cells.gateways",
                "is empty: list one node of this cell, or three",
            ),
            (self.gateways.len() > 7, "cells.gateways", "has more than 7 nodes"),
            (
                !is_gateway && self.bind.is_some(),
                "cells.bind",
                "is set, but cells.gateways does not list this node",
            ),
        ];
        let of_gateway = [
            (self.bind.is_none(), "cells.bind", "is not set, but this node is in cells.gateways"),
            (
                self.bind.is_some_and(|it| {
                    it.port() != 0 && Some(it) == settings.address("cluster.bind")
                }),
                "cells.bind",
                "is also cluster.bind: choose another port",
            ),
            (is_unspecified, "cells.advertise", "must be an address that other cells can reach"),
            (
                settings.list("cells.voters").is_empty(),
                "cells.voters",
                "is empty: list a gateway in each of three regions, as in eu--n1",
            ),
            (
                settings.list("raft.voters").is_empty(),
                "raft.voters",
                "is empty, but a gateway needs Raft",
            ),
            (
                self.lease < self.round_trip_max * 5,
                "cells.lease",
                "must be at least five times cells.round_trip_max",
            ),
            (
                self.added_round_trip >= self.round_trip_max,
                "cells.added_round_trip",
                "must be below cells.round_trip_max",
            ),
        ];
        let all = of_all.into_iter().chain(of_gateway.into_iter().filter(|_| is_gateway));
        all.filter_map(|(applies, key, text)| applies.then_some((key, text))).collect()
    }

    /// Reads the files with which the gateway on `node` proves itself to the federation.
    pub(crate) fn identity(
        &self,
        settings: &Settings,
        node: &str,
    ) -> Result<(TlsIdentity, GossipKeys), Problem> {
        let [ca, cert, key, gossip] = FILES.map(|key| {
            let why = "is not set: a gateway needs the files of the federation's own authority";
            settings.path(key).ok_or_else(|| settings.problem(key, why))
        });
        let ca = ca?;
        let read = |path| std::fs::read(path).ok();
        if settings.path("tls.ca").and_then(read).is_some_and(|it| Some(it) == read(ca.clone())) {
            let why = "is the authority of this cell, so any of its nodes could join the federation: \
                       make another with `purlin cert new-ca`";
            return Err(settings.problem("cells.ca", why));
        }
        let tls = TlsIdentity::from_pem_files(&ca, &cert?, &key?);
        let tls = tls.map_err(|error| settings.problem("cells.cert", error))?;
        let name =
            gateway_name(&self.name, node).map_err(|why| settings.problem("cells.name", why))?;
        if !tls.is_for(&name) {
            let why = format!("is not for this gateway: issue it for the name {name}");
            return Err(settings.problem("cells.cert", why));
        }
        let gossip = GossipKeys::from_file(&gossip?);
        Ok((tls, gossip.map_err(|error| settings.problem("cells.gossip_key_file", error))?))
    }
}

pub(crate) fn node_name(settings: &Settings) -> &str {
    match settings.get("node.name") {
        Some(Value::NodeName(name)) => name.as_str(),
        _ => "",
    }
}

pub(crate) fn gateway_name(cell: &str, node: &str) -> Result<NodeName, String> {
    NodeName::parse(&format!("{cell}{SEPARATOR}{node}")).map_err(|error| error.to_string())
}

pub(crate) fn parse_gateway(text: &str) -> Result<NodeName, String> {
    let (cell, node) = text.split_once(SEPARATOR).ok_or_else(|| {
        format!("invalid gateway {text:.80?}: write its cell and its node, as in eu--n1")
    })?;
    check_cell_name(cell).and_then(|()| gateway_name(cell, node))
}

pub(crate) fn cell_of(gateway: &NodeName) -> &str {
    gateway.as_str().split_once(SEPARATOR).map_or("", |(cell, _)| cell)
}

/// Returns the node of `gateway`, if it belongs to `cell`.
pub(crate) fn node_of(gateway: &NodeName, cell: &str) -> Option<NodeName> {
    gateway.as_str().strip_prefix(cell)?.strip_prefix(SEPARATOR)?.parse().ok()
}

pub(crate) fn check_cell_name(name: &str) -> Result<(), String> {
    let is_word = |word: &str| {
        !word.is_empty() && word.bytes().all(|it| it.is_ascii_lowercase() || it.is_ascii_digit())
    };
    let begins_well = name.starts_with(|first: char| first.is_ascii_lowercase());
    if begins_well && name.len() <= CELL_BYTES_MAX && name.split('-').all(is_word) && name != "none"
    {
        return Ok(());
    }
    Err(format!(
        "invalid cell name {name:.40?}: begin with a letter, and use at most {CELL_BYTES_MAX} \
         lower-case letters, digits and single hyphens"
    ))
}

pub(crate) fn check_tenant(name: &str) -> Result<(), String> {
    let is_allowed =
        |it: u8| it.is_ascii_lowercase() || it.is_ascii_digit() || b"-_.".contains(&it);
    let begins_well = name.starts_with(|first: char| first.is_ascii_alphanumeric());
    if begins_well && name.len() <= TENANT_BYTES_MAX && name.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(format!(
        "invalid tenant {name:.80?}: begin with a letter or digit, and use at most {TENANT_BYTES_MAX} \
         lower-case letters, digits, `-`, `_` or `.`"
    ))
}
