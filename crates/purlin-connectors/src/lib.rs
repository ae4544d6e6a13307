//! Sources and sinks for other systems, each behind the cargo feature of its name.
//!
//! Each has a builder, and deserializes from its table in the work file. It reads its credentials from
//! files each time it connects. `purlin-pipeline-engine` decides when a message is acknowledged.

#[cfg(any(feature = "nats", feature = "rabbitmq", feature = "redis"))]
mod connection;

#[cfg(any(feature = "nats", feature = "rabbitmq", feature = "redis"))]
pub use self::connection::Connection;
