//! The keys of the node itself. Each capability declares its keys in its own crate.

use std::time::Duration;

use super::{Key, Kind};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

pub(super) const KEYS: &[Key] = &[
    Key {
        section: "node",
        name: "name",
        kind: Kind::NodeName,
        default: None,
        doc: "node name, unique in the cluster; required; must match the DNS name in the \
              certificate",
    },
    Key {
        section: "node",
        name: "data_dir",
        kind: Kind::Path,
        default: Some("data"),
        doc: "directory for durable state; only one process can use it at a time",
    },
    Key {
        section: "node",
        name: "zone",
        kind: Kind::Text,
        default: None,
        doc: "failure domain, announced to all members",
    },
    Key {
        section: "node",
        name: "region",
        kind: Kind::Text,
        default: None,
        doc: "region that contains the zone, announced to all members",
    },
    Key {
        section: "node",
        name: "roles",
        kind: Kind::List,
        default: None,
        doc: "role names that placement can select on, announced to all members",
    },
    Key {
        section: "node",
        name: "labels",
        kind: Kind::Labels,
        default: None,
        doc: "key-value labels that selectors can match, announced to all members",
    },
    Key {
        section: "node",
        name: "worker_threads",
        kind: Kind::Count { min: 1, max: 256 },
        default: Some("2"),
        doc: "threads that run tasks; more help only when cores are idle and one is busy",
    },
    Key {
        section: "node",
        name: "drain_deadline",
        kind: Kind::Duration { min: Duration::ZERO, max: Duration::from_secs(3600) },
        default: Some("20s"),
        doc: "how long a drain waits for accepted work; the default is below the 30 s that \
              orchestrators usually allow",
    },
    Key {
        section: "cluster",
        name: "name",
        kind: Kind::ClusterName,
        default: Some("purlin"),
        doc: "cluster name; nodes with a different cluster name are refused",
    },
    Key {
        section: "cluster",
        name: "bind",
        kind: Kind::Address,
        default: Some("127.0.0.1:7400"),
        doc: "TCP and UDP address on which to listen for other nodes",
    },
    Key {
        section: "cluster",
        name: "advertise",
        kind: Kind::Address,
        default: None,
        doc: "address that other nodes dial, if it differs from cluster.bind",
    },
    Key {
        section: "cluster",
        name: "seeds",
        kind: Kind::HostPorts,
        default: None,
        doc: "nodes to contact first; unreachable seeds are retried",
    },
    Key {
        section: "cluster",
        name: "seed_file",
        kind: Kind::Path,
        default: None,
        doc: "watched file with one HOST:PORT per line",
    },
    Key {
        section: "cluster",
        name: "dns",
        kind: Kind::List,
        default: None,
        doc: "names resolved for seeds: HOST:PORT (A, AAAA) or srv:NAME",
    },
    Key {
        section: "cluster",
        name: "policy_file",
        kind: Kind::Path,
        default: None,
        doc: "watched TOML file that grants members their rights and denies all others; if unset, \
              every member may do everything",
    },
    Key {
        section: "cluster",
        name: "profile",
        kind: Kind::Choice(&["lan", "wan"]),
        default: Some("lan"),
        doc: "failure detection timing: lan for one site, wan for several regions",
    },
    Key {
        section: "cluster",
        name: "mesh_members_max",
        kind: Kind::Count { min: 0, max: 65_536 },
        default: Some("50"),
        doc: "most members that form a full mesh; a larger cluster uses the overlay; the largest \
              value among the members applies",
    },
    Key {
        section: "cluster",
        name: "overlay_rings",
        kind: Kind::Count { min: 1, max: 8 },
        default: Some("4"),
        doc: "hash rings of the overlay, each with two neighbours per node; the largest value \
              among the members applies",
    },
    Key {
        section: "cluster",
        name: "idle_after",
        kind: Kind::Duration { min: Duration::from_secs(1), max: Duration::from_secs(86_400) },
        default: Some("30s"),
        doc: "with the overlay on, how long a connection stays open without a message",
    },
    Key {
        section: "http",
        name: "bind",
        kind: Kind::Address,
        default: Some("127.0.0.1:4900"),
        doc: "address of the HTTP API and the console",
    },
    Key {
        section: "http",
        name: "token_file",
        kind: Kind::Path,
        default: None,
        doc: "file whose first line is the admin token, reloaded on change; required unless \
              http.bind is a loopback address",
    },
    Key {
        section: "http",
        name: "loopback",
        kind: Kind::Choice(&["auto", "open", "token"]),
        default: Some("auto"),
        doc: "whether loopback clients need the token: open (no), token (yes) or auto (once any \
              member is not on loopback)",
    },
    Key {
        section: "http",
        name: "connections_max",
        kind: Kind::Count { min: 1, max: 1_000_000 },
        default: Some("1024"),
        doc: "maximum open HTTP connections; further clients get 503, except for health checks \
              (default is an estimate)",
    },
    Key {
        section: "http",
        name: "streams_max",
        kind: Kind::Count { min: 1, max: 1_000_000 },
        default: Some("256"),
        doc: "maximum open event streams; keep it below http.connections_max (default is an \
              estimate)",
    },
    Key {
        section: "http",
        name: "head_timeout",
        kind: Kind::Duration { min: Duration::from_millis(100), max: Duration::from_secs(3600) },
        default: Some("60s"),
        doc: "time to send the headers of a request; an idle connection is closed after it",
    },
    Key {
        section: "http",
        name: "body_timeout",
        kind: Kind::Duration { min: Duration::from_millis(100), max: Duration::from_secs(3600) },
        default: Some("30s"),
        doc: "time to send a request body that is not streamed line by line",
    },
    Key {
        section: "http",
        name: "tokens_isolated_max",
        kind: Kind::Duration {
            min: Duration::from_secs(1),
            max: Duration::from_secs(365 * 86_400),
        },
        default: Some("30s"),
        doc: "time for which a node that cannot receive revocations still accepts issued tokens",
    },
    Key {
        section: "http",
        name: "requests_per_second",
        kind: Kind::Count { min: 0, max: 10_000_000 },
        default: Some("0"),
        doc: "rate of requests above which clients get 503, except for monitoring and \
              administration; 0 for no limit",
    },
    Key {
        section: "http",
        name: "stream_writes_per_second",
        kind: Kind::Count { min: 100, max: 10_000_000 },
        default: Some("30000"),
        doc: "rate of writes to all event streams above which events are sent in batches; a lower \
              rate saves processor time and adds delay",
    },
    Key {
        section: "http",
        name: "tls",
        kind: Kind::Switch,
        default: Some("false"),
        doc: "whether the API and console use HTTPS, with HTTP/2; the certificate is tls.cert unless \
              http.tls_cert is set",
    },
    Key {
        section: "http",
        name: "tls_cert",
        kind: Kind::Path,
        default: None,
        doc: "PEM certificate for HTTPS, with its intermediate certificates; reloaded when it changes",
    },
    Key {
        section: "http",
        name: "tls_key",
        kind: Kind::Path,
        default: None,
        doc: "PEM private key of http.tls_cert",
    },
    Key {
        section: "http",
        name: "url",
        kind: Kind::Text,
        default: None,
        doc: "URL at which clients reach this node, announced to all members; set it to a name in \
              the HTTPS certificate; the IP address and port if unset",
    },
    Key {
        section: "oidc",
        name: "issuer",
        kind: Kind::Text,
        default: None,
        doc: "URL of the OpenID Connect provider whose JWTs the HTTP API accepts; must equal iss",
    },
    Key {
        section: "oidc",
        name: "audience",
        kind: Kind::Text,
        default: None,
        doc: "value that the claim aud must have; required with oidc.issuer",
    },
    Key {
        section: "oidc",
        name: "keys_url",
        kind: Kind::Text,
        default: None,
        doc: "URL of the provider's key set; by default, jwks_uri of its discovery document",
    },
    Key {
        section: "oidc",
        name: "ca_file",
        kind: Kind::Path,
        default: None,
        doc: "PEM certificates that the provider's HTTPS must chain to; by default, the system's",
    },
    Key {
        section: "oidc",
        name: "keys_file",
        kind: Kind::Path,
        default: None,
        doc: "file with the provider's key set, for a node that cannot reach the provider",
    },
    Key {
        section: "oidc",
        name: "token_file",
        kind: Kind::Path,
        default: None,
        doc: "file with the bearer token that the provider needs for its keys, as Kubernetes does",
    },
    Key {
        section: "oidc",
        name: "roles_claim",
        kind: Kind::Text,
        default: Some("roles"),
        doc: "claim that selects the role: a name, or a path such as realm_access.roles",
    },
    Key {
        section: "oidc",
        name: "read",
        kind: Kind::List,
        default: None,
        doc: "values of oidc.roles_claim that give the role read",
    },
    Key {
        section: "oidc",
        name: "operate",
        kind: Kind::List,
        default: None,
        doc: "values of oidc.roles_claim that give the role operate",
    },
    Key {
        section: "oidc",
        name: "administer",
        kind: Kind::List,
        default: None,
        doc: "values of oidc.roles_claim that give the role administer",
    },
    Key {
        section: "tls",
        name: "ca",
        kind: Kind::Path,
        default: None,
        doc: "PEM certificate of the CA that signed all node certificates",
    },
    Key {
        section: "tls",
        name: "cert",
        kind: Kind::Path,
        default: None,
        doc: "PEM certificate of this node",
    },
    Key {
        section: "tls",
        name: "key",
        kind: Kind::Path,
        default: None,
        doc: "PEM private key of this node",
    },
    Key {
        section: "tls",
        name: "ca_dir",
        kind: Kind::Path,
        default: None,
        doc: "directory with ca.pem and ca.key; if set, this node issues certificates to `purlin join`",
    },
    Key {
        section: "tls",
        name: "crl",
        kind: Kind::Path,
        default: None,
        doc: "watched PEM file of revocation lists, which this node passes on to all others; if \
              unset, crl.pem beside tls.ca, which need not exist",
    },
    Key {
        section: "gossip",
        name: "key_file",
        kind: Kind::Path,
        default: None,
        doc: "file with one hexadecimal key per line; the first is used for sending, all are \
              accepted",
    },
    Key {
        section: "limits",
        name: "message_bytes_max",
        kind: Kind::Bytes { min: KIB, max: 64 * MIB },
        default: Some("1MiB"),
        doc: "maximum size of a published message or a call payload; at most a quarter of \
              limits.backlog_bytes_max (default is an estimate)",
    },
    Key {
        section: "limits",
        name: "frame_bytes_max",
        // The peer handshake requires these bounds.
        kind: Kind::Bytes { min: 16 * KIB, max: 16 * MIB },
        default: Some("256KiB"),
        doc: "maximum frame size; larger messages are fragmented so that they do not delay small \
              messages (default is an estimate)",
    },
    Key {
        section: "limits",
        name: "backlog_bytes_max",
        kind: Kind::Bytes { min: MIB, max: 1024 * MIB },
        default: Some("16MiB"),
        doc: "maximum bytes queued per connection; further sends return Full. A value below the \
              default has no effect: lower limits.credit_bytes instead",
    },
    Key {
        section: "limits",
        name: "credit_bytes",
        kind: Kind::Bytes { min: 64 * KIB, max: 1024 * MIB },
        default: Some("8MiB"),
        doc: "flow-control window: maximum unconsumed bytes per connection (default is an \
              estimate)",
    },
    Key {
        section: "limits",
        name: "peers_max",
        kind: Kind::Count { min: 1, max: 65_536 },
        default: Some("4096"),
        doc: "maximum peers, connected or not; further peers are refused",
    },
    Key {
        section: "limits",
        name: "processes_max",
        kind: Kind::Count { min: 1, max: 100_000_000 },
        default: Some("1000000"),
        doc: "maximum live processes; an idle process uses about 2 KB",
    },
    Key {
        section: "log",
        name: "level",
        kind: Kind::LogFilter,
        default: Some("info"),
        doc: "off, error, warn, info, debug or trace, or a filter with per-module levels: \
              info,purlin_net=debug",
    },
    Key {
        section: "log",
        name: "format",
        kind: Kind::Choice(&["text", "json"]),
        default: Some("text"),
        doc: "text for readable lines, json for one object per line",
    },
];
