//! All configuration keys, in the order of the reference page.

use std::time::Duration;

use super::{Key, Kind, METADATA_BYTES_LIMIT};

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
        section: "discovery",
        name: "kubernetes_service",
        kind: Kind::Text,
        default: None,
        doc: "Kubernetes Service whose EndpointSlices list the nodes; enables this source",
    },
    Key {
        section: "discovery",
        name: "kubernetes_namespace",
        kind: Kind::Text,
        default: None,
        doc: "namespace of the Service; by default the pod's",
    },
    Key {
        section: "discovery",
        name: "kubernetes_port",
        kind: Kind::Text,
        default: Some("cluster"),
        doc: "name of the Service's port for traffic between nodes",
    },
    Key {
        section: "discovery",
        name: "kubernetes_ready_only",
        kind: Kind::Switch,
        default: Some("false"),
        doc: "whether pods that fail their readiness probe are skipped; terminating pods always \
              are",
    },
    Key {
        section: "discovery",
        name: "kubernetes_url",
        kind: Kind::Text,
        default: None,
        doc: "URL of the API server; by default that of the pod's environment",
    },
    Key {
        section: "discovery",
        name: "kubernetes_credentials_dir",
        kind: Kind::Path,
        default: None,
        doc: "directory with token, ca.crt and namespace; by default that of the pod's service \
              account",
    },
    Key {
        section: "discovery",
        name: "consul_url",
        kind: Kind::Text,
        default: None,
        doc: "URL of the local Consul agent; enables this source",
    },
    Key {
        section: "discovery",
        name: "consul_service",
        kind: Kind::Text,
        default: None,
        doc: "name of the Consul service; by default cluster.name",
    },
    Key {
        section: "discovery",
        name: "consul_token_file",
        kind: Kind::Path,
        default: None,
        doc: "file with the Consul ACL token, read for each request",
    },
    Key {
        section: "discovery",
        name: "etcd_endpoints",
        kind: Kind::List,
        default: None,
        doc: "URLs of etcd members; enables this source; needs the feature `etcd`",
    },
    Key {
        section: "discovery",
        name: "etcd_user_file",
        kind: Kind::Path,
        default: None,
        doc: "file with USER:PASSWORD for etcd",
    },
    Key {
        section: "discovery",
        name: "postgres_url_file",
        kind: Kind::Path,
        default: None,
        doc: "file with the URL of a PostgreSQL database; enables this source; needs the feature \
              `postgres`",
    },
    Key {
        section: "discovery",
        name: "redis_url_file",
        kind: Kind::Path,
        default: None,
        doc: "file with the URL of a Redis server; enables this source; needs the feature \
              `redis`",
    },
    Key {
        section: "discovery",
        name: "multicast",
        kind: Kind::Address,
        default: None,
        doc: "IPv4 multicast group, such as 239.255.74.0:7399; enables this source",
    },
    Key {
        section: "discovery",
        name: "ca_file",
        kind: Kind::Path,
        default: None,
        doc: "PEM file with the authorities of Consul and etcd",
    },
    Key {
        section: "discovery",
        name: "cert_file",
        kind: Kind::Path,
        default: None,
        doc: "PEM file with the client certificate for Consul and etcd",
    },
    Key {
        section: "discovery",
        name: "key_file",
        kind: Kind::Path,
        default: None,
        doc: "PEM file with the private key of discovery.cert_file",
    },
    Key {
        section: "discovery",
        name: "register",
        kind: Kind::Switch,
        default: Some("true"),
        doc: "whether this node adds its address to the sources, or only reads them",
    },
    Key {
        section: "discovery",
        name: "ttl",
        kind: Kind::Duration { min: Duration::from_secs(3), max: Duration::from_secs(3600) },
        default: Some("15s"),
        doc: "how long a crashed node stays registered; renewals, polls and retries occur three \
              times as often",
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
        default: Some("1024"),
        doc: "maximum connected peers; further peers are refused",
    },
    Key {
        section: "limits",
        name: "processes_max",
        kind: Kind::Count { min: 1, max: 100_000_000 },
        default: Some("1000000"),
        doc: "maximum live processes; an idle process uses about 2 KB",
    },
    Key {
        section: "replica",
        name: "interest",
        kind: Kind::List,
        default: None,
        doc: "name prefixes of the CRDTs and ephemeral values that this node replicates; all \
              names if unset",
    },
    Key {
        section: "replica",
        name: "segment_bytes",
        kind: Kind::Bytes { min: 16 * KIB, max: 1024 * MIB },
        default: Some("4MiB"),
        doc: "segment size of the journals for CRDTs, flags and supervised children; each \
              journal uses at least one segment",
    },
    Key {
        section: "replica",
        name: "compact_after",
        kind: Kind::Bytes { min: 4 * KIB, max: 4096 * MIB },
        default: Some("8MiB"),
        doc: "bytes of changes after which a journal is compacted; if the state is larger, its \
              size applies instead",
    },
    Key {
        section: "dist",
        name: "entries_max",
        kind: Kind::Count { min: 1, max: 100_000_000 },
        default: Some("1000000"),
        doc: "maximum names, group memberships and presences of this node, counted separately; \
              each uses about 1.5 KB on every node",
    },
    Key {
        section: "dist",
        name: "presences_per_key_max",
        kind: Kind::Count { min: 1, max: 100_000_000 },
        default: Some("1000"),
        doc: "maximum presences of one key in one topic, so that one client cannot exhaust \
              dist.entries_max (default is an estimate)",
    },
    Key {
        section: "dist",
        name: "metadata_bytes_max",
        kind: Kind::Bytes { min: 0, max: METADATA_BYTES_LIMIT },
        default: Some("4KiB"),
        doc: "maximum metadata size of one entry (default is an estimate)",
    },
    Key {
        section: "dist",
        name: "events_max",
        kind: Kind::Count { min: 1, max: 10_000_000 },
        default: Some("16384"),
        doc: "number of changes retained for late or slow watchers (default is an estimate)",
    },
    Key {
        section: "dist",
        name: "scopes_max",
        kind: Kind::Count { min: 1, max: 1_000_000 },
        default: Some("1024"),
        doc: "maximum scopes of names, and of groups, that this node may open (default is an \
              estimate)",
    },
    Key {
        section: "dist",
        name: "unknown_for",
        kind: Kind::Duration { min: Duration::from_secs(1), max: Duration::from_secs(3600) },
        default: Some("60s"),
        doc: "how long to keep entries whose owner is not a known member (default is an estimate)",
    },
    Key {
        section: "raft",
        name: "voters",
        kind: Kind::List,
        default: None,
        doc: "initial voters of the group main, usually three or five; must be the same on all \
              nodes; later changes are stored in the Raft log; Raft is disabled if unset",
    },
    Key {
        section: "raft",
        name: "timing",
        kind: Kind::Choice(&["default", "lan", "wan"]),
        default: Some("default"),
        doc: "time to replace a failed leader: default 600 ms, lan 300 ms (sensitive to pauses), \
              wan 5 s; must be the same on all nodes",
    },
    Key {
        section: "raft",
        name: "snapshot_every",
        kind: Kind::Count { min: 10, max: 10_000_000 },
        default: Some("20000"),
        doc: "log entries between two snapshots of a group; a lower value shortens restarts but \
              writes more (default is an estimate)",
    },
    Key {
        section: "raft",
        name: "snapshot_every_bytes",
        kind: Kind::Bytes { min: MIB, max: 2048 * MIB },
        default: Some("256MiB"),
        doc: "bytes of commands after which a group takes a snapshot, even before \
              raft.snapshot_every (default is an estimate)",
    },
    Key {
        section: "raft",
        name: "keep_behind",
        kind: Kind::Count { min: 0, max: 10_000_000 },
        default: Some("5000"),
        doc: "log entries retained before a snapshot; a member that lags further receives the \
              snapshot (default is an estimate)",
    },
    Key {
        section: "raft",
        name: "groups_max",
        kind: Kind::Count { min: 1, max: 100_000 },
        default: Some("10000"),
        doc: "maximum Raft groups on this node (default is an estimate)",
    },
    Key {
        section: "raft",
        name: "leader_zones",
        kind: Kind::List,
        default: None,
        doc: "preferred zones for leaders, best first; must be the same on all nodes; a leader \
              in another zone transfers leadership after 10 s; no preference if unset",
    },
    Key {
        section: "raft",
        name: "singleton_lease",
        // A program gets a heartbeat from its node every 500 ms, and stops if its lease may have
        // expired in between.
        kind: Kind::Duration { min: Duration::from_secs(2), max: Duration::from_secs(3600) },
        default: Some("3500ms"),
        doc: "duration of a singleton's lease; must be the same on all nodes. After a crash, the \
              singleton moves when the lease expires, or a second later if the node was the \
              leader. A node that cannot reach a majority for half of this time may stop its \
              singletons",
    },
    Key {
        section: "raft",
        name: "segment_bytes",
        kind: Kind::Bytes { min: 16 * KIB, max: 1024 * MIB },
        default: Some("4MiB"),
        doc: "segment size of the log that all groups share; the log uses at least two segments",
    },
    Key {
        section: "exec",
        name: "enabled",
        kind: Kind::Switch,
        default: Some("false"),
        doc: "whether this node runs programs; any client with the token can then run commands \
              as the node's user",
    },
    Key {
        section: "exec",
        name: "cgroup",
        kind: Kind::Path,
        default: None,
        doc: "cgroup v2 directory for program limits, delegated to the node's user with its \
              controllers; if unset, memory is limited by address space and CPU is not limited",
    },
    Key {
        section: "exec",
        name: "split",
        kind: Kind::Text,
        default: Some("none"),
        doc: "which side of a partition runs programs: none (all sides), keep-majority, \
              static-quorum=N, keep-oldest, keep-oldest-even-alone, down-all, or lease (the side \
              that gets a lease from raft.voters); must be the same on all nodes",
    },
    Key {
        section: "exec",
        name: "voters",
        kind: Kind::List,
        default: None,
        doc: "nodes that exec.split counts, reachable or not; the last stable membership if unset",
    },
    Key {
        section: "exec",
        name: "log_file_bytes_max",
        kind: Kind::Bytes { min: 64 * KIB, max: 1024 * MIB },
        default: Some("4MiB"),
        doc: "maximum size of one output file of a program; 4 files are kept (default is an \
              estimate)",
    },
    Key {
        section: "work",
        name: "store",
        kind: Kind::Choice(&["auto", "embedded", "replicated", "postgres"]),
        default: Some("auto"),
        doc: "where jobs are stored; auto is postgres with work.postgres_url_file, else \
              replicated with raft.voters, else embedded; must be the same on all nodes",
    },
    Key {
        section: "work",
        name: "lease",
        kind: Kind::Duration { min: Duration::from_secs(1), max: Duration::from_secs(3600) },
        default: Some("10s"),
        doc: "how long after a crash of this node its running jobs start elsewhere",
    },
    Key {
        section: "work",
        name: "file",
        kind: Kind::Path,
        default: None,
        doc: "TOML file that defines commands and HTTP calls as jobs and workflows",
    },
    Key {
        section: "work",
        name: "postgres_url_file",
        kind: Kind::Path,
        default: None,
        doc: "file with the URL of the PostgreSQL database that stores jobs",
    },
    Key {
        section: "work",
        name: "outbox_url_file",
        kind: Kind::Path,
        default: None,
        doc: "file with the URL of the PostgreSQL database in whose transactions jobs are \
              enqueued; work.postgres_url_file if unset",
    },
    Key {
        section: "work",
        name: "key_file",
        kind: Kind::Path,
        default: None,
        doc: "keys for encrypted arguments, 64 hexadecimal digits per line; the first encrypts",
    },
    Key {
        section: "work",
        name: "retention",
        kind: Kind::Duration { min: Duration::from_secs(1), max: Duration::from_secs(315_360_000) },
        default: None,
        doc: "how long ended jobs are kept; if never set, one day, and seven for failed jobs",
    },
    Key {
        section: "work",
        name: "archive_dir",
        kind: Kind::Path,
        default: None,
        doc: "directory to which ended jobs are written before retention deletes them",
    },
    Key {
        section: "work",
        name: "archive_bytes_max",
        kind: Kind::Bytes { min: MIB, max: MIB.saturating_mul(MIB) },
        default: Some("1GiB"),
        doc: "size of the archive above which its oldest files are deleted",
    },
    Key {
        section: "work",
        name: "jobs_max",
        kind: Kind::Count { min: 10, max: 100_000_000 },
        default: None,
        doc: "stored jobs at which new jobs are refused; 2,000,000 if never set",
    },
    Key {
        section: "work",
        name: "bytes_max",
        kind: Kind::Bytes { min: MIB, max: MIB.saturating_mul(64 * KIB) },
        default: None,
        doc: "memory for stored jobs at which new jobs are refused; 1 GiB if never set",
    },
    Key {
        section: "work",
        name: "snapshot_every_bytes",
        kind: Kind::Bytes { min: KIB, max: 1024 * MIB },
        default: Some("32MiB"),
        doc: "minimum bytes of commands between two snapshots of the embedded store",
    },
    Key {
        section: "work",
        name: "publish_endings",
        kind: Kind::Switch,
        default: Some("false"),
        doc: "whether this node publishes each job that ends on purlin/jobs/KIND/STATE",
    },
    Key {
        section: "detectors",
        name: "enabled",
        kind: Kind::Switch,
        default: Some("true"),
        doc: "whether this node detects faults, reports verdicts and avoids slow nodes",
    },
    Key {
        section: "detectors",
        name: "slow_factor",
        kind: Kind::Count { min: 2, max: 1_000 },
        default: Some("10"),
        doc: "a slow round trip exceeds this multiple of the cluster's median",
    },
    Key {
        section: "detectors",
        name: "slow_floor",
        kind: Kind::Duration { min: Duration::from_millis(5), max: Duration::from_secs(60) },
        default: Some("100ms"),
        doc: "a round trip up to this long is never slow",
    },
    Key {
        section: "detectors",
        name: "slow_for",
        kind: Kind::Duration { min: Duration::from_secs(1), max: Duration::from_secs(600) },
        default: Some("3s"),
        doc: "how long all round trips of a node must be slow; recovery takes twice as long",
    },
    Key {
        section: "detectors",
        name: "clock_offset_max",
        kind: Kind::Duration { min: Duration::from_millis(10), max: Duration::from_secs(3600) },
        default: Some("500ms"),
        doc: "largest tolerated difference between this node's wall clock and most others",
    },
    Key {
        section: "chaos",
        name: "allow",
        kind: Kind::Switch,
        default: Some("false"),
        doc: "whether `purlin chaos run` may inject faults on this node or relay through it",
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
