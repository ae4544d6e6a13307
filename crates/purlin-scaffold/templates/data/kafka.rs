//! Messages in Kafka, at KAFKA_BROKERS. A write produces one, and a read returns the last that this node consumed.
//! A read searches only the last 1,000 messages that this node has received.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use purlin::Node;
use rdkafka::{
    ClientConfig, Message as _,
    consumer::{Consumer as _, StreamConsumer},
    producer::{FutureProducer, FutureRecord},
};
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

async fn consume(consumer: StreamConsumer, recent: Recent) {
    let text =
        |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned();
    loop {
        let handled = async {
            let message = consumer.recv().await?;
            remember(&recent, text(message.key()), text(message.payload())).await;
            // The offset follows the work, so a crash repeats a message and loses none.
            consumer.store_offset_from_message(&message)
        };
        if let Err(error) = handled.await {
            tracing::warn!(%error, "cannot consume from Kafka");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
}

pub struct Store {
    producer: FutureProducer,
    recent: Recent,
}

impl DataSet for Store {
    const NAME: &str = "__NAME__";

    async fn open(_: &Node) -> Result<Self> {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", crate::setting("KAFKA_BROKERS", "127.0.0.1:9092"));
        let producer = config
            .clone()
            .set("enable.idempotence", "true")
            .set("message.timeout.ms", "5000")
            .create();
        config
            .set("group.id", "__PACKAGE__")
            .set("auto.offset.reset", "earliest")
            .set("enable.auto.offset.store", "false");
        let (consumer, recent): (StreamConsumer, _) =
            (config.create().map_err(Error::not_done)?, Recent::default());
        consumer.subscribe(&[Self::NAME]).map_err(Error::not_done)?;
        tokio::spawn(consume(consumer, Arc::clone(&recent)));
        Ok(Self { producer: producer.map_err(Error::not_done)?, recent })
    }

    async fn write(&self, key: String, value: String) -> Result<String> {
        let record = FutureRecord::to(Self::NAME).key(&key).payload(&value);
        self.producer
            .send(record, Duration::from_secs(1))
            .await
            .map_err(|(why, _)| Error::unknown(why))?;
        Ok(key)
    }

    async fn read(&self, key: String) -> Result<Option<String>> {
        let recent = self.recent.lock().await;
        Ok(recent.iter().find(|(known, _)| *known == key).map(|(_, value)| value.clone()))
    }
}
