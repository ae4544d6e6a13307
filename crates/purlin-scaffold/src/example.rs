//! The example that each rule of the advice leads to.

/// What a data set does in a partition, and so which test it gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Partition {
    Majority,
    Merges,
    EachSide,
    /// `Majority` if the nodes share their store, and otherwise `EachSide`.
    OfStore,
    /// It is in a server whose URL is in `variable`.
    Outside {
        variable: &'static str,
        scheme: &'static str,
    },
}

#[derive(Debug)]
pub(crate) struct Example {
    /// The store, as the README names it.
    pub(crate) store: &'static str,
    pub(crate) rules: &'static [&'static str],
    pub(crate) partition: Partition,
    /// A line of `[dependencies]`, or nothing.
    pub(crate) dependency: &'static str,
    pub(crate) template: &'static str,
}

pub(crate) const EXAMPLES: &[Example] = &[
    Example {
        store: "Raft keys",
        rules: &["LADDER-041"],
        partition: Partition::Majority,
        dependency: "",
        template: include_str!("../templates/data/keys.rs"),
    },
    Example {
        store: "fenced locks",
        rules: &["LADDER-038", "LADDER-040"],
        partition: Partition::Majority,
        dependency: "",
        template: include_str!("../templates/data/locks.rs"),
    },
    Example {
        store: "a table",
        rules: &["LADDER-025", "LADDER-042", "LADDER-043", "LADDER-044", "LADDER-045"],
        partition: Partition::OfStore,
        dependency: r#"serde = { version = "1", features = ["derive"] }"#,
        template: include_str!("../templates/data/table.rs"),
    },
    Example {
        store: "replicated counters",
        rules: &["LADDER-066"],
        partition: Partition::Merges,
        dependency: "",
        template: include_str!("../templates/data/counter.rs"),
    },
    Example {
        store: "replicated sets",
        rules: &["LADDER-067"],
        partition: Partition::Merges,
        dependency: "",
        template: include_str!("../templates/data/set.rs"),
    },
    Example {
        store: "replicated texts",
        rules: &["LADDER-068"],
        partition: Partition::Merges,
        dependency: "",
        template: include_str!("../templates/data/text.rs"),
    },
    Example {
        store: "a replicated map",
        rules: &["LADDER-069"],
        partition: Partition::Merges,
        dependency: "",
        template: include_str!("../templates/data/map.rs"),
    },
    Example {
        store: "flags",
        rules: &["EVENT-001", "LADDER-065"],
        partition: Partition::Merges,
        dependency: "",
        template: include_str!("../templates/data/flags.rs"),
    },
    Example {
        store: "a cache",
        rules: &["LADDER-020", "LADDER-081", "LADDER-082"],
        partition: Partition::EachSide,
        dependency: "",
        template: include_str!("../templates/data/cache.rs"),
    },
    Example {
        store: "topics",
        rules: &["LADDER-010", "LADDER-012"],
        partition: Partition::EachSide,
        dependency: "",
        template: include_str!("../templates/data/topics.rs"),
    },
    Example {
        store: "presence",
        rules: &["LADDER-052"],
        partition: Partition::Merges,
        dependency: "",
        template: include_str!("../templates/data/presence.rs"),
    },
    Example {
        store: "supervised actors",
        rules: &["LADDER-053"],
        partition: Partition::EachSide,
        dependency: "",
        template: include_str!("../templates/data/actors.rs"),
    },
    Example {
        store: "a process",
        rules: &["LADDER-021", "LADDER-022"],
        partition: Partition::EachSide,
        dependency: "",
        template: include_str!("../templates/data/process.rs"),
    },
    Example {
        store: "jobs",
        rules: &["LADDER-014", "LADDER-017", "LADDER-018"],
        partition: Partition::OfStore,
        dependency: "",
        template: include_str!("../templates/data/jobs.rs"),
    },
    Example {
        store: "events",
        rules: &["EVENT-005"],
        partition: Partition::OfStore,
        dependency: r#"serde = { version = "1", features = ["derive"] }"#,
        template: include_str!("../templates/data/events.rs"),
    },
    Example {
        store: "etcd",
        rules: &["LADDER-039"],
        partition: Partition::Outside { variable: "ETCD_URL", scheme: "http://" },
        dependency: "",
        template: include_str!("../templates/data/etcd.rs"),
    },
    Example {
        store: "PostgreSQL",
        rules: &[
            "EVENT-004",
            "LADDER-005",
            "LADDER-006",
            "LADDER-016",
            "LADDER-023",
            "LADDER-024",
            "LADDER-030",
            "LADDER-031",
            "LADDER-032",
            "LADDER-033",
            "LADDER-034",
            "LADDER-035",
            "LADDER-036",
            "LADDER-037",
            "LADDER-060",
            "LADDER-061",
            "LADDER-062",
            "LADDER-063",
            "LADDER-064",
        ],
        partition: Partition::Outside { variable: "DATABASE_URL", scheme: "postgres://" },
        dependency: r#"sqlx = { version = "0.9", default-features = false, features = ["postgres", "runtime-tokio", "tls-rustls-ring-native-roots"] }"#,
        template: include_str!("../templates/data/postgres.rs"),
    },
    Example {
        store: "Redis",
        rules: &["LADDER-050", "LADDER-051", "LADDER-080", "LADDER-083"],
        partition: Partition::Outside { variable: "REDIS_URL", scheme: "redis://" },
        dependency: r#"redis = { version = "1", default-features = false, features = ["tokio-comp"] }"#,
        template: include_str!("../templates/data/redis.rs"),
    },
    Example {
        store: "Kafka",
        rules: &["EVENT-003", "LADDER-013"],
        partition: Partition::Outside { variable: "KAFKA_BROKERS", scheme: "" },
        dependency: r#"rdkafka = { version = "0.40", default-features = false, features = ["tokio"] }"#,
        template: include_str!("../templates/data/kafka.rs"),
    },
    Example {
        store: "NATS JetStream",
        rules: &["EVENT-002", "LADDER-011", "LADDER-015"],
        partition: Partition::Outside { variable: "NATS_URL", scheme: "nats://" },
        dependency: r#"async-nats = { version = "0.53", default-features = false, features = ["jetstream", "ring"] }"#,
        template: include_str!("../templates/data/nats.rs"),
    },
];
