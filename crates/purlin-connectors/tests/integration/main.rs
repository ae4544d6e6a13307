//! Each connector against its real server, on loopback.

#![expect(clippy::unwrap_used, reason = "a failed setup should fail the test")]

#[cfg(any(feature = "nats", feature = "rabbitmq", feature = "redis"))]
mod brokers;
mod cloud_events;
#[cfg(feature = "file")]
mod file;
#[cfg(feature = "http")]
mod http;
// The fixtures in `brokers` need the type `Connection`, which Kafka alone does not export.
#[cfg(any(feature = "nats", feature = "redis"))]
mod bridge;
#[cfg(all(feature = "kafka", feature = "redis"))]
mod kafka;
#[cfg(feature = "nats")]
mod nats;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "rabbitmq")]
mod rabbitmq;
#[cfg(feature = "redis")]
mod redis;
