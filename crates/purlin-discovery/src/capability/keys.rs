//! The keys of the `[discovery]` section.

use std::time::Duration;

use purlin_host::config::{KeySpec, Kind};

pub(super) const KEYS: &[KeySpec] = &[
    KeySpec::inherited(
        "discovery",
        "kubernetes_service",
        Kind::Text,
        "Kubernetes Service whose EndpointSlices list the nodes; enables this source",
    ),
    KeySpec::inherited(
        "discovery",
        "kubernetes_namespace",
        Kind::Text,
        "namespace of the Service; by default the pod's",
    ),
    KeySpec::inherited(
        "discovery",
        "kubernetes_port",
        Kind::Text,
        "name of the Service's port for traffic between nodes",
    )
    .default("cluster"),
    KeySpec::inherited(
        "discovery",
        "kubernetes_ready_only",
        Kind::Switch,
        "whether pods that fail their readiness probe are skipped; terminating pods always \
         are",
    )
    .default("false"),
    KeySpec::inherited(
        "discovery",
        "kubernetes_url",
        Kind::Text,
        "URL of the API server; by default that of the pod's environment",
    ),
    KeySpec::inherited(
        "discovery",
        "kubernetes_credentials_dir",
        Kind::Path,
        "directory with token, ca.crt and namespace; by default that of the pod's service \
         account",
    ),
    KeySpec::inherited(
        "discovery",
        "consul_url",
        Kind::Text,
        "URL of the local Consul agent; enables this source",
    ),
    KeySpec::inherited(
        "discovery",
        "consul_service",
        Kind::Text,
        "name of the Consul service; by default cluster.name",
    ),
    KeySpec::inherited(
        "discovery",
        "consul_token_file",
        Kind::Path,
        "file with the Consul ACL token, read for each request",
    ),
    KeySpec::inherited(
        "discovery",
        "etcd_endpoints",
        Kind::List,
        "URLs of etcd members; enables this source; needs the feature `etcd`",
    ),
    KeySpec::inherited(
        "discovery",
        "etcd_user_file",
        Kind::Path,
        "file with USER:PASSWORD for etcd",
    ),
    KeySpec::inherited(
        "discovery",
        "postgres_url_file",
        Kind::Path,
        "file with the URL of a PostgreSQL database; enables this source; needs the feature \
         `postgres`",
    ),
    KeySpec::inherited(
        "discovery",
        "redis_url_file",
        Kind::Path,
        "file with the URL of a Redis server; enables this source; needs the feature \
         `redis`",
    ),
    KeySpec::inherited(
        "discovery",
        "multicast",
        Kind::Address,
        "IPv4 multicast group, such as 239.255.74.0:7399; enables this source",
    ),
    KeySpec::inherited(
        "discovery",
        "ca_file",
        Kind::Path,
        "PEM file with the authorities of Consul and etcd",
    ),
    KeySpec::inherited(
        "discovery",
        "cert_file",
        Kind::Path,
        "PEM file with the client certificate for Consul and etcd",
    ),
    KeySpec::inherited(
        "discovery",
        "key_file",
        Kind::Path,
        "PEM file with the private key of discovery.cert_file",
    ),
    KeySpec::inherited(
        "discovery",
        "register",
        Kind::Switch,
        "whether this node adds its address to the sources, or only reads them",
    )
    .default("true"),
    KeySpec::inherited(
        "discovery",
        "ttl",
        Kind::Duration { min: Duration::from_secs(3), max: Duration::from_secs(3600) },
        "how long a crashed node stays registered; renewals, polls and retries occur three \
         times as often",
    )
    .default("15s"),
];
