//! The channels of Redis.

use std::{
    collections::{BTreeSet, HashMap, hash_map::Entry},
    future::ready,
    hash::{BuildHasher as _, RandomState},
    sync::Arc,
};

use bytes::Bytes;
use futures_util::StreamExt as _;
use parking_lot::Mutex;
use purlin_pipeline_engine::{BoxFuture, Failure};
use purlin_pubsub::Pattern;
use redis::{
    Value,
    aio::{MultiplexedConnection, PubSubSink},
};

use super::{Bridge, Channels, Connected, Patterns};

/// The messages whose echo may be outstanding. With more, the subscription counts as broken.
const ECHOES_MAX: usize = 1 << 20;

struct Redis {
    publisher: MultiplexedConnection,
    subscriber: PubSubSink,
    echoes: Arc<Echoes>,
}

/// Counts the messages that Redis will send back. It has no headers with which to mark them. If another
/// client's equal message is taken for an echo, the echo crosses in its place.
#[derive(Default)]
struct Echoes {
    hasher: RandomState,
    expected: Mutex<HashMap<u64, u32>>,
}

pub(super) async fn connect(bridge: &Bridge, patterns: Patterns) -> Result<Connected, Failure> {
    let client = crate::redis::client(&bridge.connection).await?;
    let publisher = crate::redis::connect(&client).await?;
    let (mut subscriber, messages) = client.get_async_pubsub().await.map_err(unavailable)?.split();
    let globs = Vec::from_iter(patterns.0.iter().map(glob));
    for glob in BTreeSet::from_iter(&globs) {
        subscriber.psubscribe(glob).await.map_err(unavailable)?;
    }
    let echoes = Arc::<Echoes>::default();
    let channels = Arc::new(Redis { publisher, subscriber, echoes: Arc::clone(&echoes) });
    let foreign = move |message: redis::Msg| {
        let (topic, payload) = (message.get_channel::<String>().ok()?, message.get_payload_bytes());
        let counts = globs[patterns.first(&topic)?] == message.get_pattern::<String>().ok()?;
        (counts && !echoes.take(&topic, payload)).then(|| (topic, Bytes::copy_from_slice(payload)))
    };
    Ok((channels, messages.filter_map(move |message| ready(foreign(message))).boxed()))
}

/// Returns a pattern of Redis that matches at least the topics of `pattern`.
fn glob(pattern: &Pattern) -> String {
    let text = pattern.as_str();
    let (start, rest) =
        text.split_once('*').map_or((text, ""), |it| (it.0.trim_end_matches('/'), "*"));
    start.replace('\\', "\\\\").replace('?', "\\?").replace('[', "\\[") + rest
}

impl Echoes {
    fn expect(&self, topic: &str, payload: &[u8]) -> bool {
        let mut expected = self.expected.lock();
        *expected.entry(self.hasher.hash_one((topic, payload))).or_default() += 1;
        expected.len() <= ECHOES_MAX
    }

    fn take(&self, topic: &str, payload: &[u8]) -> bool {
        match self.expected.lock().entry(self.hasher.hash_one((topic, payload))) {
            Entry::Vacant(_) => return false,
            Entry::Occupied(entry) if *entry.get() == 1 => drop(entry.remove()),
            Entry::Occupied(mut entry) => *entry.get_mut() -= 1,
        }
        true
    }
}

impl Channels for Redis {
    fn publish<'a>(
        &'a self,
        all: &'a [(&'a str, &'a Bytes)],
    ) -> BoxFuture<'a, Result<u64, Failure>> {
        Box::pin(async move {
            let mut commands = redis::pipe();
            for (topic, payload) in all {
                if !self.echoes.expect(topic, payload) {
                    return Err(unavailable("the subscription has stopped receiving"));
                }
                commands.cmd("PUBLISH").arg(topic).arg(&payload[..]).ignore();
            }
            commands.exec_async(&mut self.publisher.clone()).await.map_err(unavailable)?;
            Ok(0)
        })
    }

    fn probe(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async {
            self.subscriber.clone().ping::<Value>().await.map(drop).map_err(unavailable)
        })
    }
}

fn unavailable(why: impl std::fmt::Display) -> Failure {
    Failure::unavailable(format!("Redis: {why}"))
}
