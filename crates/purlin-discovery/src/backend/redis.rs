//! Redis: a sorted set whose members expire by the server's clock.
//!
//! The key is `purlin:discovery:v1:CLUSTER`. A member is `IP:PORT`, and its score is the time of its
//! expiry in milliseconds since the Unix epoch.

use std::{sync::Arc, time::Duration};

use redis::{AsyncConnectionConfig, Client, ConnectionAddr, aio::MultiplexedConnection, cmd};
use tokio::time::sleep;

use super::{Backend, ENTRIES_MAX, Failure, Listing, Reload, Request, reload};
use crate::source::{ConfigError, LocalNode, Source};

/// How long the set outlives the last node of its cluster. Longer than any time to live.
const KEY_SECONDS: u32 = 2 * 3600;

/// A time far in the future, in milliseconds since the Unix epoch.
const FAR_MILLIS: u64 = 1 << 46;

impl Source {
    /// Registers the node in a sorted set of the Redis or Valkey server at `url`, and polls that set.
    ///
    /// The URL is `redis://USER:PASSWORD@HOST:PORT/DATABASE`, or `rediss://` for TLS with the
    /// system's authorities. For TLS, ring becomes the process's rustls provider if it has none.
    ///
    /// # Errors
    /// [`ConfigError`] if the URL is invalid.
    pub fn redis(url: &str) -> Result<Self, ConfigError> {
        let client = client(url)?;
        Ok(Self::new(Box::new(SortedSet {
            client,
            reload: None,
            connection: None,
            has_read: false,
        })))
    }

    /// Like [`Source::redis`], but calls `reload` for each new connection, so that a password can be
    /// rotated. `reload` may block. Unless it returns a valid URL, the previous one stays.
    ///
    /// # Errors
    /// [`ConfigError`] if `url` is invalid.
    pub fn redis_reloading(
        url: &str,
        reload: impl Fn() -> Option<String> + Send + Sync + 'static,
    ) -> Result<Self, ConfigError> {
        let reload: Option<Reload<_>> = Some(Arc::new(move || client(&reload()?).ok()));
        let client = client(url)?;
        Ok(Self::new(Box::new(SortedSet { client, reload, connection: None, has_read: false })))
    }
}

fn client(url: &str) -> Result<Client, ConfigError> {
    let invalid = || {
        let form = "redis://USER:PASSWORD@HOST:PORT/DATABASE, or rediss:// for TLS";
        ConfigError(format!("invalid URL: write {form}, and percent-encode special characters"))
    };
    let url = url.trim_start_matches('\u{feff}').trim();
    // An unescaped delimiter would turn a part of the password into the host or the port.
    let rest = url.split_once("://").map_or("", |(_, rest)| rest);
    if rest.split_once(['/', '?', '#']).is_some_and(|(_, end)| end.contains('@')) {
        return Err(invalid());
    }
    let client = Client::open(url).map_err(|_may_quote_the_url| invalid())?;
    if let ConnectionAddr::TcpTls { .. } = client.get_connection_info().addr() {
        // The redis crate panics if several providers are compiled and none is installed.
        #[expect(deprecated, reason = "the provider of purlin-net")]
        drop(rustls::crypto::ring::default_provider().install_default());
    }
    Ok(client)
}

struct SortedSet {
    client: Client,
    reload: Option<Reload<Client>>,
    /// Taken during a request, so that a failed or abandoned request closes it.
    connection: Option<MultiplexedConnection>,
    /// Whether the set was read on this connection.
    has_read: bool,
}

impl SortedSet {
    async fn take_connection(&mut self) -> Result<MultiplexedConnection, Failure> {
        if let Some(connection) = self.connection.take() {
            return Ok(connection);
        }
        self.has_read = false;
        Box::pin(reload(self.reload.clone(), &mut self.client)).await;
        // The caller limits the time of each request.
        let config = AsyncConnectionConfig::new();
        let config = config.set_connection_timeout(None).set_response_timeout(None);
        Ok(Box::pin(self.client.get_multiplexed_async_connection_with_config(&config)).await?)
    }
}

fn key(node: &LocalNode) -> String {
    format!("purlin:discovery:v1:{}", node.transport.cluster())
}

async fn server_millis(
    connection: &mut MultiplexedConnection,
    node: &LocalNode,
) -> Result<u64, Failure> {
    match cmd("TIME").query_async::<(u64, u64)>(connection).await {
        Ok((seconds, micros)) => Ok(seconds.saturating_mul(1_000).saturating_add(micros / 1_000)),
        // `TIME` is in neither of the ACL categories `read` and `write`. The time to live of a key
        // with a known expiry shows the clock too.
        Err(error) if error.code() == Some("NOPERM") => {
            let (key, mut commands) =
                (format!("{}:clock:{}", key(node), node.address), redis::pipe());
            commands.cmd("SET").arg(&key).arg("").ignore();
            commands.cmd("PEXPIREAT").arg(&key).arg(FAR_MILLIS).ignore();
            commands.cmd("PTTL").arg(&key).cmd("DEL").arg(&key).ignore();
            let (remaining,): (u64,) = commands.query_async(connection).await?;
            Ok(FAR_MILLIS.saturating_sub(remaining))
        }
        Err(error) => Err(error.into()),
    }
}

impl Backend for SortedSet {
    fn kind(&self) -> &'static str {
        "redis"
    }

    fn describe(&self) -> String {
        format!("redis {}", self.client.get_connection_info().addr())
    }

    fn register<'a>(&'a mut self, node: &'a LocalNode, ttl: Duration) -> Request<'a, ()> {
        Box::pin(async move {
            let (mut connection, key) = (self.take_connection().await?, key(node));
            let now = server_millis(&mut connection, node).await?;
            let expiry = now.saturating_add(u64::try_from(ttl.as_millis())?);
            let mut commands = redis::pipe();
            commands.cmd("ZADD").arg(&key).arg(expiry).arg(node.address.to_string());
            commands.cmd("ZREMRANGEBYSCORE").arg(&key).arg("-inf").arg(now);
            commands.cmd("EXPIRE").arg(&key).arg(KEY_SECONDS);
            commands.exec_async(&mut connection).await?;
            self.connection = Some(connection);
            Ok(())
        })
    }

    fn read<'a>(&'a mut self, node: &'a LocalNode, wait: Duration) -> Request<'a, Listing> {
        Box::pin(async move {
            if self.has_read && self.connection.is_some() {
                sleep(wait).await;
            }
            let mut connection = self.take_connection().await?;
            let now = server_millis(&mut connection, node).await?;
            let mut read = cmd("ZRANGEBYSCORE");
            read.arg(key(node)).arg(now).arg("+inf").arg("LIMIT").arg(0).arg(ENTRIES_MAX);
            let mut listing = Listing::default();
            for member in read.query_async::<Vec<Vec<u8>>>(&mut connection).await? {
                listing.add(&String::from_utf8_lossy(&member));
            }
            (self.connection, self.has_read) = (Some(connection), true);
            Ok(listing)
        })
    }

    fn withdraw<'a>(&'a mut self, node: &'a LocalNode) -> Request<'a, ()> {
        Box::pin(async move {
            let mut connection = self.take_connection().await?;
            let mut withdraw = cmd("ZREM");
            withdraw.arg(key(node)).arg(node.address.to_string());
            Ok(withdraw.exec_async(&mut connection).await?)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_password_is_in_no_description_or_error() {
        let source = Source::redis("\u{feff}REDIS://:secret@cache:6000/2\r\n").unwrap();
        assert_eq!(format!("{source:?}"), "Source(redis cache:6000)");
        for url in ["secret", "http://:secret@cache", "redis://secret:12/x@cache"] {
            assert!(!Source::redis(url).unwrap_err().0.contains("secret"), "{url}");
        }
    }
}
