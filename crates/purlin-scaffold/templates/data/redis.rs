//! Entries in Redis, at REDIS_URL, each with an expiry.

use std::time::Duration;

use purlin::Node;
use redis::{AsyncCommands as _, AsyncConnectionConfig, Client, aio::MultiplexedConnection};
use tokio::sync::Mutex;

use crate::{DataSet, Error, Result};

const WITHIN: Duration = Duration::from_secs(5);
const EXPIRY_SECONDS: u64 = 600;

pub struct Store {
    client: Client,
    connection: Mutex<Option<MultiplexedConnection>>,
}

impl Store {
    /// Connects at the first use and after an error, so that the service starts without Redis.
    async fn connection(&self) -> Result<MultiplexedConnection> {
        if let Some(connection) = self.connection.lock().await.clone() {
            return Ok(connection);
        }
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(WITHIN))
            .set_response_timeout(Some(WITHIN));
        let connected = self.client.get_multiplexed_async_connection_with_config(&config).await;
        let connection = connected.map_err(Error::not_done)?;
        Ok(self.connection.lock().await.insert(connection).clone())
    }

    async fn checked<T, E>(&self, result: std::result::Result<T, E>) -> std::result::Result<T, E> {
        self.connection.lock().await.take_if(|_| result.is_err());
        result
    }
}

impl DataSet for Store {
    const NAME: &str = "__NAME__";

    async fn open(_: &Node) -> Result<Self> {
        let client = Client::open(crate::setting("REDIS_URL", "redis://127.0.0.1"));
        Ok(Self { client: client.map_err(Error::not_done)?, connection: Mutex::default() })
    }

    async fn write(&self, key: String, value: String) -> Result<String> {
        let name = format!("{}/{key}", Self::NAME);
        let written = self.connection().await?.set_ex(name, value, EXPIRY_SECONDS).await;
        self.checked(written).await.map(|()| key).map_err(Error::unknown)
    }

    async fn read(&self, key: String) -> Result<Option<String>> {
        let read = self.connection().await?.get(format!("{}/{key}", Self::NAME)).await;
        self.checked(read).await.map_err(Error::not_done)
    }
}
