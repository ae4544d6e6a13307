//! Messages in a JetStream stream, at NATS_URL. A write publishes one, and a read returns the last of its key.
//! To process each message, add a pull consumer that acknowledges after its work.

use std::time::Duration;

use async_nats::jetstream::{
    self, Context,
    stream::{Config, LastRawMessageErrorKind, Stream},
};
use purlin::Node;
use tokio::{sync::OnceCell, time::timeout};

use crate::{DataSet, Error, Result};

const WITHIN: Duration = Duration::from_secs(5);

pub struct Store(OnceCell<(Context, Stream)>);

impl Store {
    /// Connects at the first use, so that the service starts without NATS.
    async fn stream(&self) -> Result<&(Context, Stream)> {
        let connect = async || {
            let client = async_nats::connect(crate::setting("NATS_URL", "nats://127.0.0.1")).await;
            let context = jetstream::new(client.map_err(Error::not_done)?);
            let (name, subjects) = (Self::NAME.to_owned(), vec![format!("{}.*", Self::NAME)]);
            let config = Config { name, subjects, max_bytes: 256 << 20, ..Config::default() };
            let stream = context.get_or_create_stream(config).await.map_err(Error::not_done)?;
            Ok((context, stream))
        };
        timeout(WITHIN, self.0.get_or_try_init(connect))
            .await
            .map_err(|_| Error::not_done("NATS does not reply"))?
    }
}

impl DataSet for Store {
    const NAME: &str = "__NAME__";

    async fn open(_: &Node) -> Result<Self> {
        Ok(Self(OnceCell::new()))
    }

    async fn write(&self, key: String, value: String) -> Result<String> {
        let (context, _) = self.stream().await?;
        let sent = context.publish(format!("{}.{key}", Self::NAME), value.into()).await;
        sent.map_err(Error::unknown)?.await.map_err(Error::unknown)?;
        Ok(key)
    }

    async fn read(&self, key: String) -> Result<Option<String>> {
        let (_, stream) = self.stream().await?;
        match stream.get_last_raw_message_by_subject(&format!("{}.{key}", Self::NAME)).await {
            Ok(message) => Ok(Some(String::from_utf8_lossy(&message.payload).into_owned())),
            Err(error) if error.kind() == LastRawMessageErrorKind::NoMessageFound => Ok(None),
            Err(error) => Err(Error::not_done(error)),
        }
    }
}
