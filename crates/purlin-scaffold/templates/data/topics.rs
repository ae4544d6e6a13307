//! Broadcasts. Each subscriber gets a message at most once, and a partition loses those for the other side.
//! A read searches only the last 1,000 messages that this node has received.

use std::{collections::VecDeque, sync::Arc};

use purlin::{Node, pubsub::PubSub};
use tokio::sync::Mutex;

use crate::{DataSet, Error, Result};

const RECENT_MAX: usize = 1_000;

/// The last keys and values that this node has received.
type Recent = Arc<Mutex<VecDeque<(String, String)>>>;

async fn remember(recent: &Recent, key: String, value: String) {
    let mut recent = recent.lock().await;
    recent.push_front((key, value));
    recent.truncate(RECENT_MAX);
}

pub struct Store {
    pubsub: PubSub,
    recent: Recent,
}

impl DataSet for Store {
    const NAME: &str = "__NAME__";

    async fn open(node: &Node) -> Result<Self> {
        let (pubsub, recent) = (node.pubsub().clone(), Recent::default());
        let mut messages =
            pubsub.subscribe(&format!("{}/*", Self::NAME)).map_err(Error::not_done)?;
        let received = Arc::clone(&recent);
        tokio::spawn(async move {
            while let Some(message) = messages.recv().await {
                // A real service would send the message to its clients here.
                let key =
                    message.topic().as_str().rsplit('/').next().unwrap_or_default().to_owned();
                remember(&received, key, String::from_utf8_lossy(message.payload()).into_owned())
                    .await;
            }
        });
        Ok(Self { pubsub, recent })
    }

    async fn write(&self, key: String, value: String) -> Result<String> {
        let name = format!("{}/{key}", Self::NAME);
        self.pubsub.publish(&name, value).map_err(Error::not_done)?;
        Ok(key)
    }

    async fn read(&self, key: String) -> Result<Option<String>> {
        let recent = self.recent.lock().await;
        Ok(recent.iter().find(|(known, _)| *known == key).map(|(_, value)| value.clone()))
    }
}
