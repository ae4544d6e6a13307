//! Sources and sinks for other systems, each behind the cargo feature of its name.
//!
//! Each has a builder, and deserializes from its table in the work file. It reads its credentials from
//! files each time it connects. `purlin-pipeline-engine` decides when a message is acknowledged.

#[cfg(any(feature = "nats", feature = "rabbitmq"))]
mod backlog;
#[cfg(any(
    feature = "http",
    feature = "kafka",
    feature = "nats",
    feature = "postgres",
    feature = "rabbitmq",
    feature = "redis"
))]
mod blocking;
#[cfg(any(feature = "nats", feature = "redis"))]
mod bridge;
mod cloud_events;
#[cfg(any(feature = "nats", feature = "rabbitmq", feature = "redis"))]
mod connection;
#[cfg(feature = "file")]
mod file;
#[doc(hidden)]
pub mod history;
#[cfg(feature = "http")]
mod http;
#[cfg(feature = "kafka")]
mod kafka;
#[cfg(any(feature = "file", feature = "http"))]
mod lines;
#[cfg(feature = "nats")]
mod nats;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "rabbitmq")]
mod rabbitmq;
#[cfg(feature = "redis")]
mod redis;

#[cfg(any(feature = "nats", feature = "redis"))]
pub use self::bridge::Bridge;
pub use self::cloud_events::CloudEvents;
#[cfg(any(feature = "nats", feature = "rabbitmq", feature = "redis"))]
pub use self::connection::Connection;
#[cfg(feature = "file")]
pub use self::file::{FileSink, FileSource};
#[cfg(feature = "http")]
pub use self::http::{HttpSink, HttpSource};
#[cfg(feature = "kafka")]
pub use self::kafka::{KafkaConnection, KafkaSasl, KafkaSink, KafkaSource};
#[cfg(feature = "nats")]
pub use self::nats::{NatsSink, NatsSource};
#[cfg(feature = "postgres")]
pub use self::postgres::{PostgresSink, PostgresSource};
#[cfg(feature = "rabbitmq")]
pub use self::rabbitmq::{RabbitMqQueue, RabbitMqSink, RabbitMqSource};
#[cfg(feature = "redis")]
pub use self::redis::{RedisSink, RedisSource};
