//! The clients of Purlin's HTTP API. Each has its own HTTP/1.1 connection on loopback, without TLS.
//!
//! Like the gRPC client of the baseline, it writes its requests directly.

use std::net::SocketAddr;

use serde::Deserialize;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use super::appender::{self, Appender, DATA, KIND};
use crate::failure::{Failure, Fallible};
use crate::worker::{Arguments, Worker, client_runtime};

/// The token of the measured node, which checks it on every request.
pub(super) const TOKEN: &str = "bench-token-0123456789-abcdef";

/// Arguments: the node's address, the condition (`tag` or `version`), and the number of clients.
pub(super) fn client(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let (address, by_tag) = (arguments.address(0)?, arguments.text(1)? == "tag");
    let (runtime, mut clients) = (client_runtime()?, Vec::new());
    for _ in 0..arguments.number(2)? {
        let stream = runtime.block_on(TcpStream::connect(address));
        let stream = stream.map_err(Failure::os("connecting to the node"))?;
        stream.set_nodelay(true).map_err(Failure::os("setting TCP_NODELAY"))?;
        clients.push(Client { stream: BufReader::new(stream), address, by_tag });
    }
    appender::run_rounds(worker, &runtime, clients)
}

struct Client {
    stream: BufReader<TcpStream>,
    address: SocketAddr,
    by_tag: bool,
}

#[derive(Deserialize)]
struct Appended {
    last: u64,
    version: Option<u64>,
}

impl Appender for Client {
    async fn append(&mut self, key: &str, last: u64) -> Result<u64, Failure> {
        let (target, condition) = if self.by_tag {
            let tags = format!(r#""tags":["{key}"]"#);
            let condition = format!(r#""unless":{{"query":[{{{tags}}}],"after":{last}}}"#);
            (tags, condition)
        } else {
            (format!(r#""stream":"{key}""#), format!(r#""expect":{last}"#))
        };
        let data = DATA.as_str();
        let body =
            format!(r#"{{"events":[{{"type":"{KIND}",{target},"data":{data}}}],{condition}}}"#);
        let appended = self.post(&body).await.map_err(Failure::role("appending"))?;
        Ok(appended.version.unwrap_or(appended.last))
    }
}

impl Client {
    async fn post(&mut self, body: &str) -> Fallible<Appended> {
        let (address, length) = (self.address, body.len());
        let request = format!(
            "POST /v1/eventstore/default/events HTTP/1.1\r\nhost: {address}\r\n\
             authorization: Bearer {TOKEN}\r\ncontent-type: application/json\r\n\
             content-length: {length}\r\n\r\n{body}"
        );
        self.stream.write_all(request.as_bytes()).await?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if self.stream.read_line(&mut head).await? == 0 {
                return Err("the node closed the connection".into());
            }
        }
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut response = vec![0; length.ok_or("the response has no length")?.parse()?];
        self.stream.read_exact(&mut response).await?;
        if !head.starts_with("HTTP/1.1 200") {
            return Err(String::from_utf8_lossy(&response).into());
        }
        Ok(serde_json::from_slice(&response)?)
    }
}
