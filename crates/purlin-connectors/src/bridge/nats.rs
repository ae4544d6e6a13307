//! The subjects of NATS, without JetStream.

use std::{future::ready, sync::Arc};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream::select_all};
use purlin_pipeline_engine::{BoxFuture, Failure};
use purlin_pubsub::Pattern;

use super::{Bridge, Channels, Connected, Patterns};
use crate::nats::{Link, unavailable};

pub(super) async fn connect(
    bridge: &Bridge,
    name: &str,
    patterns: Patterns,
) -> Result<Connected, Failure> {
    let credentials = bridge.credentials_file.as_deref();
    let link = Link::connect(&bridge.connection, credentials, name, true).await?;
    let mut subscribers = Vec::new();
    for (index, pattern) in patterns.0.iter().enumerate() {
        for subject in subjects(pattern) {
            let subscriber = link.client.subscribe(subject).await.map_err(unavailable)?;
            subscribers.push(subscriber.map(move |message| (index, message)));
        }
    }
    link.probe().await?;
    let once = select_all(subscribers).filter_map(move |(index, message)| {
        let topic = message.subject.replace('.', "/");
        // A wildcard would also import the server's own traffic, such as every delivery of JetStream.
        let is_system = topic.starts_with('$') || topic.starts_with("_INBOX/");
        let is_wanted = !is_system || !patterns.0[index].as_str().starts_with('*');
        ready(
            (is_wanted && patterns.first(&topic) == Some(index))
                .then_some((topic, message.payload)),
        )
    });
    let watched = link.clone();
    Ok((Arc::new(link), once.take_until(async move { watched.failed().await }).boxed()))
}

/// `a/**` also matches `a`, unlike `a.>`.
fn subjects(pattern: &Pattern) -> Vec<String> {
    let subject = pattern.as_str().replace('/', ".").replace("**", ">");
    let parent = subject.strip_suffix(".>").map(str::to_owned);
    parent.into_iter().chain([subject]).collect()
}

impl Channels for Link {
    fn publish<'a>(
        &'a self,
        all: &'a [(&'a str, &'a Bytes)],
    ) -> BoxFuture<'a, Result<u64, Failure>> {
        Box::pin(self.run(async move {
            let (bytes_max, mut unfit) = (self.client.server_info().max_payload, 0);
            for (topic, payload) in all {
                if topic.contains(['.', '>']) || payload.len() > bytes_max {
                    unfit += 1;
                    continue;
                }
                let subject = topic.replace('/', ".");
                self.client.publish(subject, Bytes::clone(payload)).await.map_err(unavailable)?;
            }
            self.client.flush().await.map(|()| unfit).map_err(unavailable)
        }))
    }

    /// The client pings the server, and reports a connection without answers as failed.
    fn probe(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(self.run(async { self.client.flush().await.map_err(unavailable) }))
    }
}
