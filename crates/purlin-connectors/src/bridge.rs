//! Carries topics to and from the pub/sub of Redis or NATS.
//!
//! A bridge is a pipeline with one partition and one route for each direction. It therefore has the lease,
//! the reconnects, the status and the audit of any pipeline.
//!
//! - `session`: the source; `nats`, `redis`: one connection to a broker

#[cfg(feature = "nats")]
mod nats;
#[cfg(feature = "redis")]
mod redis;
mod session;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use futures_util::stream::BoxStream;
use purlin_pipeline_engine::{BoxFuture, Failure, Message, Pipeline, Route};
use purlin_pubsub::{Pattern, PubSub};
use serde::Deserialize;

use self::session::{Ends, INCOMING, OUTGOING};
use crate::connection::{Connection, Schemes};

const PATTERNS_MAX: usize = 64;

/// Lets the chosen topics cross to a broker's channels, and those channels to the topics.
///
/// A message that has come through a bridge has the header `bridge`, and never leaves through one, so
/// bridges cannot form a loop. Only the payload crosses.
///
/// # Guarantees
/// At most once. Each reconnect and each overflow is a hole in the audit, and is announced on the topic
/// `bridges/NAME/gap`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
#[must_use]
pub struct Bridge {
    broker: Broker,
    topics: Vec<String>,
    credentials_file: Option<PathBuf>,
    #[serde(flatten)]
    connection: Connection,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Broker {
    #[cfg(feature = "nats")]
    Nats,
    #[cfg(feature = "redis")]
    Redis,
}

/// One connection to a broker.
trait Channels: Send + Sync {
    /// Publishes payloads under their topics. Returns the number that the broker cannot carry.
    fn publish<'a>(
        &'a self,
        all: &'a [(&'a str, &'a Bytes)],
    ) -> BoxFuture<'a, Result<u64, Failure>>;

    /// Succeeds if the connection that receives still works.
    fn probe(&self) -> BoxFuture<'_, Result<(), Failure>>;
}

/// A connection, and the topics and payloads that other clients publish, each once.
type Connected = (Arc<dyn Channels>, BoxStream<'static, (String, Bytes)>);

impl Bridge {
    /// Bridges `topics`, which are patterns, to the Redis channels with the same names.
    #[cfg(feature = "redis")]
    pub fn redis(
        connection: Connection,
        topics: impl IntoIterator<Item = impl Into<String>>,
    ) -> Self {
        Self::new(Broker::Redis, connection, topics)
    }

    /// Bridges `topics`, which are patterns, to NATS. The topic `a/b` is the subject `a.b`.
    #[cfg(feature = "nats")]
    pub fn nats(
        connection: Connection,
        topics: impl IntoIterator<Item = impl Into<String>>,
    ) -> Self {
        Self::new(Broker::Nats, connection, topics)
    }

    /// Authenticates to NATS with the JWT and the key in this file.
    #[cfg(feature = "nats")]
    pub fn credentials_file(self, path: impl Into<PathBuf>) -> Self {
        Self { credentials_file: Some(path.into()), ..self }
    }

    /// Resolves relative paths against `dir`. Reads no file.
    ///
    /// # Errors
    /// The first invalid option.
    pub fn checked(self, dir: &Path) -> Result<Self, String> {
        self.patterns()?;
        let credentials_file = self.credentials_file.map(|path| dir.join(path));
        let connection = self.connection.checked(dir, self.broker.schemes())?;
        Ok(Self { credentials_file, connection, ..self })
    }

    /// Returns the pipeline that runs the bridge. Start it on each node that may run it.
    pub fn pipeline(self, name: &str, pubsub: &PubSub) -> Pipeline {
        let broker = self.broker.name();
        let ends = Arc::new(Ends::new(self, name, pubsub));
        let is_of = |partition: &'static str| {
            move |message: &Message| message.origin().is_some_and(|it| &*it.partition == partition)
        };
        let (inward, outward) = (Arc::clone(&ends), Arc::clone(&ends));
        let to_topics = Route::batch("topics", move |batch: Vec<Message>| {
            inward.publish_inside(&batch);
            std::future::ready(Ok::<_, Failure>(()))
        });
        let to_broker = Route::batch(broker, move |batch: Vec<Message>| {
            let ends = Arc::clone(&outward);
            async move { ends.publish_outside(&batch).await }
        });
        let routes = [to_topics.when(is_of(INCOMING)), to_broker.when(is_of(OUTGOING))];
        Pipeline::read::<Message>(name, ends).routes(routes)
    }

    fn new(
        broker: Broker,
        connection: Connection,
        topics: impl IntoIterator<Item = impl Into<String>>,
    ) -> Self {
        let topics = topics.into_iter().map(Into::into).collect();
        Self { broker, topics, credentials_file: None, connection }
    }

    fn patterns(&self) -> Result<Patterns, String> {
        if !(1..=PATTERNS_MAX).contains(&self.topics.len()) {
            return Err(format!("topics must list 1 to {PATTERNS_MAX} patterns"));
        }
        let is_nats = self.broker.name() == "nats";
        if let Some(topic) = self.topics.iter().find(|it| is_nats && it.contains(['.', '>'])) {
            return Err(format!(
                "the topic {topic} has no NATS subject: separate its levels with `/`"
            ));
        }
        if self.credentials_file.is_some() && !is_nats {
            return Err("credentials_file is for NATS: put the password into url_file".to_owned());
        }
        let patterns =
            self.topics.iter().map(|it| Pattern::parse(it).map_err(|why| why.to_string()));
        patterns.collect::<Result<_, _>>().map(Patterns)
    }

    #[cfg_attr(not(feature = "nats"), expect(unused_variables, reason = "only NATS names clients"))]
    async fn connect(&self, name: &str, patterns: Patterns) -> Result<Connected, Failure> {
        match self.broker {
            #[cfg(feature = "nats")]
            Broker::Nats => nats::connect(self, name, patterns).await,
            #[cfg(feature = "redis")]
            Broker::Redis => redis::connect(self, patterns).await,
        }
    }
}

impl Broker {
    fn name(self) -> &'static str {
        self.schemes()[0]
    }

    fn schemes(self) -> Schemes {
        match self {
            #[cfg(feature = "nats")]
            Self::Nats => crate::nats::SCHEMES,
            #[cfg(feature = "redis")]
            Self::Redis => crate::redis::SCHEMES,
        }
    }
}

#[derive(Debug, Clone)]
struct Patterns(Vec<Pattern>);

impl Patterns {
    /// Returns the first pattern that matches. A message arrives once for each, and only that one counts.
    fn first(&self, topic: &str) -> Option<usize> {
        self.0.iter().position(|pattern| pattern.matches(topic))
    }
}
