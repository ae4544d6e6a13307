//! Kafka topics, through librdkafka.
//!
//! - `source`: the options and the session; `member`: the thread that polls the consumer
//! - `start`: the offset at which a partition is read
//! - `sink`; `record`: how a message is stored in a record

mod member;
mod record;
mod sink;
mod source;
mod start;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
};

use rdkafka::{
    ClientConfig,
    config::RDKafkaLogLevel,
    error::{KafkaError, RDKafkaErrorCode},
};
use serde::Deserialize;

pub use self::{sink::KafkaSink, source::KafkaSource};
use crate::blocking::read;

const TOPIC_BYTES_MAX: usize = 249;

/// The starts of the names of properties that cannot be set, with the reason.
const REFUSED: &[(&[&str], &str)] = &[
    (
        &[
            "acks",
            "auto.commit.",
            "auto.offset.",
            "delivery.report.",
            "enable.auto.",
            "enable.gapless.",
            "enable.idempotence",
            "enable.partition.eof",
            "enabled_events",
            "log",
            "offset.store.",
            "queue.buffering.max.kbytes",
            "queue.buffering.max.messages",
            "queuing.strategy",
            "request.required.acks",
            "transaction",
        ],
        "the delivery guarantee depends on it",
    ),
    (
        &[
            "bootstrap.servers",
            "group.id",
            "metadata.broker.list",
            "sasl.",
            "security.protocol",
            "ssl.ca",
            "ssl.certificate",
            "ssl.key",
        ],
        "use the options brokers, group, tls, ca_file, cert_file, key_file and sasl",
    ),
    (
        &["debug", "plugin.", "ssl.engine.", "ssl.providers", "statistics.", "test."],
        "it is not supported",
    ),
];

/// Properties that have two names. librdkafka would apply both, in any order.
const ALIASES: &[(&str, &str)] = &[("queue.buffering.max.ms", "linger.ms")];

/// The brokers of a Kafka cluster, and how to authenticate. The files are read for each new client, so they
/// can be replaced while a pipeline runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[must_use]
pub struct KafkaConnection {
    brokers: String,
    #[serde(default)]
    tls: bool,
    ca_file: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    sasl: Option<KafkaSasl>,
    user: Option<String>,
    password_file: Option<PathBuf>,
    #[serde(default)]
    properties: BTreeMap<String, String>,
}

/// A SASL mechanism. SCRAM needs the feature `kafka-tls`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub enum KafkaSasl {
    /// Sends the password itself, so use it with TLS.
    #[serde(rename = "plain")]
    Plain,
    /// SCRAM with SHA-256.
    #[serde(rename = "scram-sha-256")]
    ScramSha256,
    /// SCRAM with SHA-512.
    #[serde(rename = "scram-sha-512")]
    ScramSha512,
}

impl KafkaConnection {
    /// Finds the cluster through `brokers`, a list of `HOST:PORT` with commas.
    pub fn new(brokers: impl Into<String>) -> Self {
        Self { brokers: brokers.into(), ..Self::default() }
    }

    /// Uses TLS, which needs the feature `kafka-tls`.
    pub fn tls(self) -> Self {
        Self { tls: true, ..self }
    }

    /// Uses TLS, and trusts the authorities in the PEM file `ca` instead of the system's.
    pub fn ca_file(self, ca: impl Into<PathBuf>) -> Self {
        Self { ca_file: Some(ca.into()), ..self.tls() }
    }

    /// Uses TLS, and presents the certificate in the PEM file `cert` to the brokers.
    pub fn identity_files(self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        Self { cert_file: Some(cert.into()), key_file: Some(key.into()), ..self.tls() }
    }

    /// Authenticates as `user`.
    pub fn sasl(
        self,
        mechanism: KafkaSasl,
        user: impl Into<String>,
        password_file: impl Into<PathBuf>,
    ) -> Self {
        let (user, password_file) = (Some(user.into()), Some(password_file.into()));
        Self { sasl: Some(mechanism), user, password_file, ..self }
    }

    /// Sets a property of librdkafka. Those that hold a secret or would break the guarantee are refused when
    /// the connector is checked or used.
    pub fn property(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.properties.insert(name.into(), value.into());
        self
    }

    fn checked(mut self, dir: &Path, topic: &str) -> Result<Self, String> {
        self.check(topic)?;
        let paths =
            [&mut self.ca_file, &mut self.cert_file, &mut self.key_file, &mut self.password_file];
        paths.into_iter().flatten().for_each(|path| *path = dir.join(&path));
        Ok(self)
    }

    fn check(&self, topic: &str) -> Result<(), String> {
        // librdkafka would take a name that starts with `^` as a pattern.
        let is_allowed = |it: u8| it.is_ascii_alphanumeric() || b"-_.".contains(&it);
        if !(1..=TOPIC_BYTES_MAX).contains(&topic.len()) || !topic.bytes().all(is_allowed) {
            return Err(format!(
                "invalid topic {topic:.300?}: use 1 to {TOPIC_BYTES_MAX} letters, digits, `-`, `_` and `.`"
            ));
        }
        let has_files = self.ca_file.is_some() || self.cert_file.is_some();
        let needs_openssl = self.tls || self.sasl.is_some_and(|it| it != KafkaSasl::Plain);
        let sasl = [self.user.is_some(), self.password_file.is_some()];
        let faults = [
            (
                self.brokers.trim().is_empty() || self.brokers.contains(['@', '/']),
                "brokers must be a list of HOST:PORT with commas",
            ),
            (
                self.cert_file.is_some() != self.key_file.is_some(),
                "set both cert_file and key_file, or neither",
            ),
            (has_files && !self.tls, "ca_file and cert_file need tls = true"),
            (sasl != [self.sasl.is_some(); 2], "set all of sasl, user and password_file, or none"),
            (
                needs_openssl && !cfg!(feature = "kafka-tls"),
                "TLS or SCRAM needs the feature \"kafka-tls\"",
            ),
        ];
        if let Some((_, fault)) = faults.into_iter().find(|(is_faulty, _)| *is_faulty) {
            return Err(fault.to_owned());
        }
        self.properties.iter().try_for_each(|(name, value)| check_property(name, value))
    }

    /// Returns the settings of a client, in which the user's properties replace those of `own`. Blocks.
    fn config(&self, topic: &str, own: &[(&str, &str)]) -> Result<ClientConfig, String> {
        self.check(topic)?;
        let mut config = new_config();
        config.set_log_level(RDKafkaLogLevel::Warning);
        config.set("bootstrap.servers", &self.brokers).set("client.id", "purlin");
        let properties = self.properties.iter().map(|(name, value)| (canonical(name), &**value));
        for (name, value) in own.iter().copied().chain(properties) {
            config.set(name, value);
        }
        let protocol = match (self.sasl.is_some(), self.tls) {
            (false, false) => "plaintext",
            (false, true) => "ssl",
            (true, false) => "sasl_plaintext",
            (true, true) => "sasl_ssl",
        };
        config.set("security.protocol", protocol);
        if self.tls && self.ca_file.is_none() {
            // An OpenSSL that was compiled from source does not know the system's directory.
            config.set("ssl.ca.location", "probe");
        }
        let files = [
            ("ssl.ca.pem", &self.ca_file),
            ("ssl.certificate.pem", &self.cert_file),
            ("ssl.key.pem", &self.key_file),
            ("sasl.password", &self.password_file),
        ];
        for (name, path) in files {
            if let Some(path) = path {
                config.set(name, read(path)?.trim_end_matches(['\r', '\n']));
            }
        }
        if let (Some(sasl), Some(user)) = (self.sasl, &self.user) {
            let mechanism = match sasl {
                KafkaSasl::Plain => "PLAIN",
                KafkaSasl::ScramSha256 => "SCRAM-SHA-256",
                KafkaSasl::ScramSha512 => "SCRAM-SHA-512",
            };
            config.set("sasl.mechanism", mechanism).set("sasl.username", user);
        }
        Ok(config)
    }
}

/// Returns the one name under which a property is set. librdkafka accepts `topic.` before some names.
fn canonical(name: &str) -> &str {
    let is_global = name.starts_with("topic.metadata.") || name == "topic.blacklist";
    let name = if is_global { name } else { name.trim_start_matches("topic.") };
    ALIASES.iter().find(|(alias, _)| *alias == name).map_or(name, |(_, name)| name)
}

/// By default OpenSSL frees its state when the process exits, while threads of librdkafka may still use it.
/// Initialising it before librdkafka does turns that off.
fn new_config() -> ClientConfig {
    #[cfg(feature = "kafka-tls")]
    openssl_sys::init();
    ClientConfig::new()
}

fn check_property(name: &str, value: &str) -> Result<(), String> {
    let is_refused = |start: &&str| canonical(name).starts_with(start);
    if let Some((_, why)) = REFUSED.iter().find(|(starts, _)| starts.iter().any(is_refused)) {
        return Err(format!("the property {name} cannot be set: {why}"));
    }
    let parsed = new_config().set(name, value).create_native_config();
    parsed.map(drop).map_err(not_created)
}

/// Describes why a client was not created. The error's own text may quote a secret.
fn not_created(error: KafkaError) -> String {
    match error {
        KafkaError::ClientConfig(_, why, name, _) => format!("invalid property {name}: {why}"),
        error => error.to_string(),
    }
}

/// Collects the errors that a client reports, and decides when to replace the client.
#[derive(Debug, Default)]
struct Errors(Mutex<String>);

impl Errors {
    /// Returns the failure if the client must be replaced. Otherwise it continues with the other brokers.
    fn failure(&self, error: &KafkaError, reason: &str) -> Option<String> {
        let mut previous = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match error.rdkafka_error_code()? {
            RDKafkaErrorCode::AllBrokersDown if !previous.is_empty() => {
                Some(format!("all brokers are down: {previous}"))
            }
            RDKafkaErrorCode::BrokerTransportFailure
            | RDKafkaErrorCode::OperationTimedOut
            | RDKafkaErrorCode::Resolve => {
                *previous = without_times(reason).to_owned();
                None
            }
            _ => Some(without_times(reason).to_owned()),
        }
    }
}

/// Removes the times from a reason, because the pipeline logs a failure again if its text changes.
fn without_times(reason: &str) -> &str {
    reason.split_once(" (after ").map_or(reason, |(start, _)| start)
}

/// Logs a line of librdkafka. The pipeline reports failed connections itself.
fn log(facility: &str, line: &str) {
    match facility {
        "FAIL" | "ERROR" | "CONFWARN" => tracing::debug!(facility, line, "librdkafka"),
        _ => tracing::warn!(facility, line, "librdkafka"),
    }
}
