//! An event stream that reconnects and resumes. Every command that prints a stream uses it.

use crate::{
    client::Client,
    exit::Failure,
    output::Output,
    sse::{Event, Stream},
};

/// Where a stream can be resumed from its event ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResumeScope {
    /// Ids, if the stream has any, are valid only on the node that issued them.
    SameNode,
    /// Ids are valid on every node, so resuming on another node misses no change.
    AnyNode,
    /// Ids are not used: each connection starts with the current state.
    None,
}

/// The next thing that happened on a [`ResumableStream`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum StreamItem {
    /// The first connection is open.
    Connected,
    /// A new connection is open, but it could not resume, so events may be missing.
    Restarted,
    /// These events arrived together.
    Events(Vec<Event>),
    /// The connection ended. Reading further reconnects.
    Disconnected,
}

/// Reads the events at one path, across broken connections and node restarts.
pub(crate) struct ResumableStream<'a> {
    client: &'a Client,
    path: &'a str,
    ids: ResumeScope,
    connection: Option<Stream>,
    url: Option<String>,
    last_id: Option<String>,
}

impl<'a> ResumableStream<'a> {
    pub(crate) fn new(client: &'a Client, path: &'a str, ids: ResumeScope) -> Self {
        Self { client, path, ids, connection: None, url: None, last_id: None }
    }

    /// The URL of the node of the latest connection.
    pub(crate) fn url(&self) -> &str {
        self.url.as_deref().unwrap_or_default()
    }

    /// Flushes `output`, then waits for the next item.
    ///
    /// Flushing once per chunk gives low latency at low rates and low overhead at high rates.
    pub(crate) async fn next(&mut self, output: &mut Output) -> Result<StreamItem, Failure> {
        output.flush()?;
        if self.connection.is_none()
            && let Some(item) = self.connect(output).await?
        {
            return Ok(item);
        }
        let connection = self.connection.as_mut().expect("`connect` opened a connection");
        let Some(events) = connection.next().await? else {
            self.connection = None;
            return Ok(StreamItem::Disconnected);
        };
        if self.ids != ResumeScope::None
            && let Some(id) = events.iter().rev().find_map(|event| event.id.clone())
        {
            self.last_id = Some(id);
        }
        Ok(StreamItem::Events(events))
    }

    /// Opens a connection. Returns `None` if it resumes the previous one; the node reports any gap.
    async fn connect(&mut self, output: &mut Output) -> Result<Option<StreamItem>, Failure> {
        let (last_id, is_reconnect) = (self.last_id.as_deref(), self.url.is_some());
        let connection = self.client.stream(self.path, last_id, is_reconnect, output).await?;
        if self.ids == ResumeScope::SameNode && self.url() != connection.url {
            self.last_id = None;
        }
        self.url = Some(connection.url.clone());
        self.connection = Some(connection);
        if !is_reconnect {
            return Ok(Some(StreamItem::Connected));
        }
        Ok((self.last_id.is_none() && self.ids != ResumeScope::None)
            .then_some(StreamItem::Restarted))
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
        net::TcpListener,
    };

    use super::*;
    use crate::{args::OutputForm, client::Endpoint, output::memory};

    /// Starts a mock node that serves `connections` streams. Each has one event with the id 7, whose
    /// data is the request's `Last-Event-ID`.
    async fn node(connections: usize) -> Endpoint {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            for _ in 0..connections {
                let mut socket = BufReader::new(listener.accept().await.unwrap().0);
                let mut head = String::new();
                while socket.read_line(&mut head).await.unwrap() > 2 {}
                let id = head.lines().find_map(|line| line.strip_prefix("last-event-id: "));
                let event = format!("id: 7\ndata: after {}\n\n", id.unwrap_or("none"));
                let response = format!("HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{event}");
                socket.write_all(response.as_bytes()).await.unwrap();
            }
            // Keep the port, so that no other test binds it, but close every connection.
            while listener.accept().await.is_ok() {}
        });
        Endpoint { url, token: None }
    }

    /// Returns the first item after the first connection has ended.
    async fn after_reconnect(nodes: Vec<Endpoint>, ids: ResumeScope) -> String {
        let client = Client::of(nodes).unwrap();
        let (mut output, _) = memory::output(OutputForm::Text, false);
        let mut stream = ResumableStream::new(&client, "/v1/events", ids);
        while stream.next(&mut output).await.unwrap() != StreamItem::Disconnected {}
        match stream.next(&mut output).await.unwrap() {
            StreamItem::Events(events) => events[0].data.clone(),
            other => format!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn a_node_local_stream_resumes_only_on_the_same_node() {
        assert_eq!(after_reconnect(vec![node(2).await], ResumeScope::SameNode).await, "after 7");
        let nodes = vec![node(1).await, node(1).await];
        assert_eq!(after_reconnect(nodes, ResumeScope::SameNode).await, "Restarted");
    }

    #[tokio::test]
    async fn a_cluster_wide_stream_resumes_on_another_node() {
        let nodes = vec![node(1).await, node(1).await];
        assert_eq!(after_reconnect(nodes, ResumeScope::AnyNode).await, "after 7");
    }

    #[tokio::test]
    async fn a_stream_of_current_state_reconnects_without_an_id() {
        assert_eq!(after_reconnect(vec![node(2).await], ResumeScope::None).await, "after none");
    }
}
