//! Tokens, grants and the audit log, over real HTTP.

mod audit;
mod clock_jumps;
mod full_node;
mod grants;
mod join;
mod matrix;
mod modules;
mod oidc;
mod pipelines;
mod relay;
mod reserved;
mod tokens;

use std::path::Path;

use purlin::{DevAuthority, Node, NodeBuilder};
use purlin_server::{HttpConfig, Server, Token};
use reqwest::Response;
use serde_json::{Value, json};

use crate::cluster::{SseReader, TOKEN};

/// A client of one node that sends one token.
#[derive(Clone)]
struct Caller {
    http: reqwest::Client,
    url: String,
    token: String,
}

impl Caller {
    fn admin(url: &str) -> Self {
        let http = reqwest::Client::builder().no_proxy().build().unwrap();
        Self { http, url: url.to_owned(), token: TOKEN.to_owned() }
    }

    fn with(&self, token: &str) -> Self {
        Self { token: token.to_owned(), ..self.clone() }
    }

    fn at(&self, url: &str) -> Self {
        Self { url: url.to_owned(), ..self.clone() }
    }

    /// Sends `line`, which is a method and a path. An empty token sends none, as if through a proxy.
    async fn request(&self, line: &str, body: impl Into<reqwest::Body>) -> Response {
        let (method, path) = line.split_once(' ').unwrap();
        let request = self.http.request(method.parse().unwrap(), format!("{}{path}", self.url));
        let request = match self.token.as_str() {
            "" => request.header("via", "1.1 proxy"),
            token => request.bearer_auth(token),
        };
        request.body(body).send().await.unwrap()
    }

    /// Returns `ok`, or the code of the problem. Does not read the body of a success.
    async fn code(&self, line: &str, body: &str) -> String {
        let response = self.request(line, body.to_owned()).await;
        match response.status().is_success() {
            true => "ok".to_owned(),
            false => response.json::<Value>().await.unwrap()["code"].as_str().unwrap().to_owned(),
        }
    }

    /// Returns the body of the response, which may be a problem document.
    async fn json(&self, line: &str, body: &str) -> Value {
        self.request(line, body.to_owned()).await.json().await.unwrap()
    }

    /// Creates a token with the fields of `request`, and returns a caller that sends it.
    async fn issue(&self, mut request: Value) -> Self {
        request.as_object_mut().unwrap().entry("name").or_insert_with(|| json!("test"));
        let created = self.json("POST /v1/tokens", &request.to_string()).await;
        self.with(created["secret"].as_str().unwrap_or_else(|| panic!("{created}")))
    }

    fn id(&self) -> &str {
        self.token.rsplit('_').nth(1).unwrap()
    }

    async fn revoke(&self, other: &Self) -> Value {
        self.json(&format!("DELETE /v1/tokens/{}", other.id()), "").await
    }

    async fn open(&self, path: &str) -> SseReader {
        let response = self.request(&format!("GET {path}"), "").await;
        assert_eq!(response.status(), 200, "{path}");
        // The end of its token closes the connection, so the client must not use it again.
        assert_eq!(response.headers()["connection"], "close", "{path}");
        SseReader::new(response)
    }
}

/// Reads a stream until its connection ends. Returns the reason in its last event.
async fn end_reason(mut stream: SseReader) -> Value {
    let mut last = None;
    while let Some(event) = stream.next().await {
        last = Some(event);
    }
    last.filter(|event| event.name == "end").unwrap().data["reason"].take()
}

/// One node with its server, for tests that configure or restart it.
struct Served {
    node: Node,
    server: Server,
    admin: Caller,
}

impl Served {
    fn builder(name: &str, authority: &DevAuthority, dir: &Path) -> NodeBuilder {
        Node::builder().name(name).cluster_name("test").dev(authority).data_dir(dir.join(name))
    }

    async fn start(builder: NodeBuilder) -> Self {
        Self::start_with(builder, Token::new(TOKEN).unwrap()).await
    }

    async fn start_with(builder: NodeBuilder, token: Token) -> Self {
        let config = HttpConfig::new("127.0.0.1:0".parse().unwrap()).with_token(token);
        Self::serve(builder, config).await
    }

    async fn serve(builder: NodeBuilder, config: HttpConfig) -> Self {
        let bound = purlin_server::bind(config).await.unwrap();
        let node = builder.http_addr(bound.local_addr()).start().await.unwrap();
        let admin = Caller::admin(&format!("http://{}", bound.local_addr()));
        Self { server: bound.serve(node.clone()), node, admin }
    }

    async fn stop(self) {
        self.server.shutdown().await;
        self.node.shutdown().await;
    }
}
