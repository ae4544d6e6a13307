//! Streams of Redis 7 and Valkey.
//!
//! - `source`: the options; `session`: reads and acknowledges; `group`: the script that inspects the group
//! - `sink`; `entry`: how a message is stored in an entry

mod entry;
mod group;
mod session;
mod sink;
mod source;

use std::time::Duration;

use futures_util::future::{MaybeDone, maybe_done, poll_immediate};
use purlin_pipeline_engine::{BoxFuture, Failure};
use redis::{
    AsyncConnectionConfig, Client, ClientTlsConfig, TlsCertificates, aio::MultiplexedConnection,
    io::tcp::TcpSettings,
};
use tokio::task::coop::unconstrained;

pub use self::{sink::RedisSink, source::RedisSource};
use crate::connection::{Connection, Schemes, invalid_url};

pub(crate) const SCHEMES: Schemes = ["redis", "rediss"];

const CONNECT_WITHIN: Duration = Duration::from_secs(10);
/// The longest wait for an answer, which may be large.
const ANSWER_WITHIN: Duration = Duration::from_secs(25);

/// Returns a client with the present URL and certificates. It has not connected.
///
/// For TLS, ring becomes the process's rustls provider if it has none.
pub(crate) async fn client(connection: &Connection) -> Result<Client, Failure> {
    let endpoint = connection.load(SCHEMES).await?;
    // The client would take `#insecure` as an order to accept any certificate.
    let client = Client::open(endpoint.url.as_str()).ok().filter(|_| !endpoint.url.contains('#'));
    let client = client.ok_or_else(|| Failure::unavailable(invalid_url(SCHEMES)))?;
    // Commands overlap, so Nagle's algorithm would hold one back until Redis acknowledges the previous one.
    let settings = TcpSettings::default().set_nodelay(true);
    let info = client.get_connection_info().clone().set_tcp_settings(settings);
    if endpoint.tls.is_none() {
        return Client::open(info).map_err(Failure::unavailable);
    }
    // The redis crate panics if several providers are compiled and none is installed.
    #[expect(deprecated, reason = "the provider of purlin-net")]
    drop(rustls::crypto::ring::default_provider().install_default());
    let (authorities, identity) = connection.pem().await?;
    let client_tls = identity
        .map(|(cert, key)| ClientTlsConfig { client_cert: cert.into(), client_key: key.into() });
    let certificates = TlsCertificates { client_tls, root_cert: authorities.map(Into::into) };
    Client::build_with_tls(info, certificates).map_err(Failure::unavailable)
}

/// Opens a connection, which does not reconnect. Dropping its last clone closes it.
pub(crate) async fn connect(client: &Client) -> Result<MultiplexedConnection, Failure> {
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(CONNECT_WITHIN))
        .set_response_timeout(Some(ANSWER_WITHIN));
    let connected = Box::pin(client.get_multiplexed_async_connection_with_config(&config)).await;
    let address = client.get_connection_info().addr();
    connected.map_err(|why| Failure::unavailable(format!("cannot connect to {address}: {why}")))
}

/// A request that its connection has queued. Redis runs such requests in order, while earlier answers are
/// still being decoded.
struct Sent<'a, T>(MaybeDone<BoxFuture<'a, T>>);

impl<'a, T> Sent<'a, T> {
    /// Queues `request`. A connection queues 50 without waiting, and more could change their order.
    async fn new(request: impl Future<Output = T> + Send + 'a) -> Self {
        let mut request = maybe_done(Box::pin(request) as BoxFuture<'a, T>);
        poll_immediate(unconstrained(&mut request)).await;
        // The connection's task may be waiting for this thread.
        tokio::task::yield_now().await;
        Self(request)
    }

    async fn answer(mut self) -> T {
        (&mut self.0).await;
        std::pin::Pin::new(&mut self.0).take_output().expect("the request has ended")
    }
}

fn check_stream(stream: &str) -> Result<(), String> {
    // The name is also that of the partition.
    const BYTES_MAX: usize = 300;
    let is_valid = (1..=BYTES_MAX).contains(&stream.len());
    is_valid
        .then_some(())
        .ok_or_else(|| format!("the stream's name must have 1 to {BYTES_MAX} bytes"))
}
