//! Builds a source or a sink from its table. The connector's own type says which keys it has.

use std::{path::Path, sync::Arc};

use purlin_host::Host;
use purlin_pipeline as connectors;
use purlin_pipeline::{Pipeline, Sink, Source};
use purlin_pubsub::PubSub;
use serde::de::DeserializeOwned;
use toml::Value;

use crate::{
    table::{Parsed, Table, normalized, suggestion},
    template::{Place, Template},
};

/// The keys that choose a connector. Later ones can be options of earlier ones.
const KINDS: [&str; 11] = [
    "kafka", "rabbitmq", "nats", "redis", "postgres", "file", "http", "events", "job", "table",
    "topic",
];
/// Only for suggestions, because serde does not list the keys of a type with a flattened part.
const BROKER_KEYS: &str = "url url_file ca_file cert_file key_file credentials_file brokers tls sasl user \
                           password_file properties group consumer subject start_at_end exchange declare \
                           claim_after trim_to payload_field key_field";

type Open<T> = Box<dyn Fn(Option<&Host>) -> Result<Option<Arc<T>>, String> + Send + Sync>;

/// Builds a checked bridge under a name.
pub(super) type Bridge = Box<dyn Fn(&str, &PubSub) -> Pipeline + Send + Sync>;

/// A checked source or sink.
pub(super) struct Connector<T: ?Sized> {
    pub(super) kind: &'static str,
    /// The target of a connector for another system, as it describes it.
    target: Option<String>,
    open: Open<T>,
}

/// A connector's table, without the keys of its route.
struct Options<'a> {
    table: &'a Table<'a>,
    kind: &'static str,
    entries: toml::Table,
    route_keys: &'a [&'a str],
    dir: &'a Path,
}

/// A connector for another system, which needs nothing from the node.
macro_rules! external {
    ($options:ident, $type:ident) => {{
        let checked = $options.read::<connectors::$type>()?.checked($options.dir);
        let connector = Arc::new($options.valid(checked)?);
        let target = Some(connector.describe().target);
        Ok($options.connector(target, Box::new(move |_| Ok(Some(connector.clone() as _)))))
    }};
}

/// A connector for the node's own data.
macro_rules! own {
    ($options:ident, $type:ident) => {{
        let read = $options.read::<connectors::$type>()?;
        $options.valid(read.check())?;
        Ok($options.connector(
            None,
            Box::new(move |host| {
                host.map(|host| Ok(Arc::new(read.clone().open(host)?) as _)).transpose()
            }),
        ))
    }};
}

pub(super) fn source(table: &Table<'_>, dir: &Path) -> Parsed<Connector<dyn Source>> {
    let options = Options::new(table, &[], dir)?;
    match options.kind {
        #[cfg(feature = "kafka")]
        "kafka" => external!(options, KafkaSource),
        #[cfg(feature = "rabbitmq")]
        "rabbitmq" => external!(options, RabbitMqSource),
        #[cfg(feature = "nats")]
        "nats" => external!(options, NatsSource),
        #[cfg(feature = "redis")]
        "redis" => external!(options, RedisSource),
        #[cfg(feature = "postgres")]
        "postgres" => external!(options, PostgresSource),
        "file" => external!(options, FileSource),
        "http" => external!(options, HttpSource),
        "events" => own!(options, EventSourceOptions),
        "job" => own!(options, JobSourceOptions),
        "table" => own!(options, TableSourceOptions),
        "topic" => own!(options, TopicSourceOptions),
        _ => options.missing_feature(),
    }
}

pub(super) fn sink(
    table: &Table<'_>,
    route_keys: &[&str],
    dir: &Path,
) -> Parsed<Connector<dyn Sink>> {
    let options = Options::new(table, route_keys, dir)?;
    match options.kind {
        #[cfg(feature = "kafka")]
        "kafka" => external!(options, KafkaSink),
        #[cfg(feature = "rabbitmq")]
        "rabbitmq" => external!(options, RabbitMqSink),
        #[cfg(feature = "nats")]
        "nats" => external!(options, NatsSink),
        #[cfg(feature = "redis")]
        "redis" => external!(options, RedisSink),
        #[cfg(feature = "postgres")]
        "postgres" => external!(options, PostgresSink),
        "file" => external!(options, FileSink),
        "http" => external!(options, HttpSink),
        "events" => own!(options, EventSinkOptions),
        "job" => own!(options, JobSinkOptions),
        "table" => own!(options, TableSinkOptions),
        "topic" => own!(options, TopicSinkOptions),
        _ => options.missing_feature(),
    }
}

pub(super) fn bridge(table: &Table<'_>, dir: &Path) -> Parsed<Bridge> {
    let broker = table.name("broker")?.map(str::to_ascii_lowercase);
    let kind = ["nats", "redis"].into_iter().find(|kind| broker.as_deref() == Some(kind));
    let kind = kind.ok_or_else(|| table.error("broker", &"must be nats or redis"))?;
    let mut options = Options::of_kind(kind, table, &[], dir)?;
    options.entries.insert("broker".to_owned(), kind.into());
    #[cfg(any(feature = "nats", feature = "redis"))]
    if [("nats", cfg!(feature = "nats")), ("redis", cfg!(feature = "redis"))]
        .contains(&(kind, true))
    {
        let bridge = options.valid(options.read::<connectors::Bridge>()?.checked(dir))?;
        return Ok(Box::new(move |name, pubsub| bridge.clone().pipeline(name, pubsub)));
    }
    options.missing_feature()
}

impl<T: ?Sized> Connector<T> {
    /// Returns `None` if the connector needs a `host` and has none.
    pub(super) fn open(&self, host: Option<&Host>) -> Result<Option<Arc<T>>, String> {
        (self.open)(host)
    }

    /// Returns the target, if the connector is of this `kind`.
    pub(super) fn target(&self, kind: &str) -> Option<&str> {
        self.target.as_deref().filter(|_| self.kind == kind)
    }
}

impl<'a> Options<'a> {
    fn new(table: &'a Table<'a>, route_keys: &'a [&'a str], dir: &'a Path) -> Parsed<Self> {
        let Some(kind) = KINDS.into_iter().find(|kind| table.get(kind).is_some()) else {
            let mut hints = table.entries.keys().map(|key| suggestion(&normalized(key), &KINDS));
            let hint = hints.find(|it| it.ends_with('?')).unwrap_or_else(|| suggestion("", &KINDS));
            return Err(table.error("", &format!("no key names a connector{hint}")));
        };
        Self::of_kind(kind, table, route_keys, dir)
    }

    fn of_kind(
        kind: &'static str,
        table: &'a Table<'a>,
        route_keys: &'a [&'a str],
        dir: &'a Path,
    ) -> Parsed<Self> {
        let mut entries = toml::Table::new();
        for (key, value) in table.entries {
            let value = with_variables(value).map_err(|why| table.error(key, &why))?;
            if entries.insert(normalized(key), value).is_some() {
                return Err(table.error(key, &"the key is set twice"));
            }
        }
        entries.retain(|key, _| !route_keys.contains(&key));
        Ok(Self { table, kind, entries, route_keys, dir })
    }

    fn read<T: DeserializeOwned>(&self) -> Parsed<T> {
        self.entries.clone().try_into().map_err(|error: toml::de::Error| {
            let (message, whole) = (error.message(), error.to_string());
            // The last line names the table or the key, and the message quotes names in the same way.
            let within =
                whole.trim_end().rsplit_once("\nin ").map_or("", |it| it.1.trim_matches('`'));
            let names = Vec::from_iter(message.split('`').skip(1).step_by(2));
            let path =
                |key| if within.is_empty() { String::from(key) } else { format!("{within}.{key}") };
            match (message.split([':', '`']).next().unwrap_or_default(), &names[..]) {
                ("unknown field ", [key, listed @ ..]) => {
                    let mut known = if listed.is_empty() {
                        self.broker_keys::<T>(key)
                    } else {
                        listed.to_vec()
                    };
                    known.extend(self.route_keys.iter().filter(|_| within.is_empty()));
                    self.table
                        .error(&path(*key), &format!("unknown key{}", suggestion(key, &known)))
                }
                ("missing field ", [key]) => self.table.error(&path(*key), &"the key is required"),
                // These quote the value, which may be a secret.
                ("invalid type" | "invalid value", _) => {
                    let expected = message.rsplit(", expected ").next().unwrap_or_default();
                    self.table.error(within, &format!("invalid value: expected {expected}"))
                }
                _ => self.table.error(within, &message),
            }
        })
    }

    /// Returns the keys that `T` knows, by trying each in place of `unknown`.
    fn broker_keys<T: DeserializeOwned>(&self, unknown: &str) -> Vec<&'static str> {
        let is_known = |key: &&str| {
            let mut entries = self.entries.clone();
            let value = entries.remove(unknown);
            entries.extend(value.map(|value| (key.to_string(), value)));
            !entries
                .try_into::<T>()
                .is_err_and(|it| it.message() == format!("unknown field `{key}`"))
        };
        BROKER_KEYS.split(' ').filter(is_known).collect()
    }

    fn valid<T>(&self, checked: Result<T, String>) -> Parsed<T> {
        checked.map_err(|why| self.table.error("", &why))
    }

    fn connector<T: ?Sized>(&self, target: Option<String>, open: Open<T>) -> Connector<T> {
        Connector { kind: self.kind, target, open }
    }

    fn missing_feature<T>(&self) -> Parsed<T> {
        let kind = self.kind;
        let text =
            format!("this binary lacks the connector: build it with the cargo feature \"{kind}\"");
        Err(self.table.error(kind, &text))
    }
}

/// Replaces each `{env.NAME}` in the strings of `value`.
fn with_variables(value: &Value) -> Result<Value, String> {
    Ok(match value {
        Value::String(text) if text.contains("{env.") => {
            Template::parse(text, &[], Place::Text)?.prefix.into()
        }
        Value::Array(items) => {
            Value::Array(items.iter().map(with_variables).collect::<Result<_, _>>()?)
        }
        Value::Table(table) => {
            let entries = table.iter().map(|(key, it)| Ok((key.clone(), with_variables(it)?)));
            Value::Table(entries.collect::<Result<_, String>>()?)
        }
        other => other.clone(),
    })
}
