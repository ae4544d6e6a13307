//! Connects a resumable event stream to the output. Every command that prints a stream uses it.

pub use purlin_client::stream::{ResumeScope, StreamItem};
use purlin_client::{NodeUrl, Request, stream::EventStream};
use purlin_endpoint::{
    Endpoint,
    content::{Empty, Events},
};

use crate::{client::Client, exit::Failure, output::Output};

/// Reads the events at one path, across broken connections and node restarts.
#[derive(Debug)]
pub struct ResumableStream<'a> {
    client: &'a Client,
    request: Request,
    ids: ResumeScope,
    events: Option<EventStream>,
}

impl<'a> ResumableStream<'a> {
    pub fn new<T>(
        client: &'a Client,
        endpoint: impl Endpoint<Body = Empty, Response = Events<T>>,
        ids: ResumeScope,
    ) -> Self {
        Self { client, request: Request::to(endpoint, ()), ids, events: None }
    }

    /// The URL of the node of the latest connection.
    pub fn url(&self) -> &str {
        self.events.as_ref().and_then(EventStream::node).map_or("", NodeUrl::as_str)
    }

    /// Flushes `output`, then waits for the next item.
    ///
    /// Flushing once per chunk gives low latency at low rates and low overhead at high rates.
    pub async fn next(&mut self, output: &mut Output) -> Result<StreamItem, Failure> {
        output.flush()?;
        let (client, api) = (self.client, self.client.api()?);
        let events = self.events.get_or_insert_with(|| api.events(self.request.clone(), self.ids));
        let mut note = |error| output.note(client.failure(error).text().unwrap_or_default());
        events.next_item(&mut note).await.map_err(|error| client.failure(error))
    }
}
