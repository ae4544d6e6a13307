//! Sends requests over a pool of connections.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use http::{Request, Response};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy,
    rt::{TokioExecutor, TokioTimer},
};
use rustls::ClientConfig;

use crate::{
    body::Body,
    error::{Error, cause},
    proxy::Connector,
    tls::{self, Tls, TlsError},
    upload::Upload,
};

/// Shorter than that of common servers. A request on a closing connection has an unknown outcome.
const IDLE_TIMEOUT: Duration = Duration::from_millis(1_500);

type Pool = legacy::Client<HttpsConnector<Connector>, Upload>;

/// A client for `http://` and `https://` URLs. Clones share their connections.
#[derive(Debug, Clone)]
pub struct Client {
    connector: Connector,
    plain: Pool,
    /// Empty until the first HTTPS request, because reading the system's authorities is slow.
    encrypted: Arc<OnceLock<Pool>>,
}

impl Client {
    /// Creates a client that trusts the system's authorities. `connect_within` limits the time to
    /// open a TCP connection.
    #[must_use]
    pub fn new(connect_within: Duration) -> Self {
        Self::with_connector(Connector::from_env(connect_within), None)
    }

    /// Creates a client with the certificates of `tls`, which are read now.
    ///
    /// # Errors
    /// [`TlsError`] if a file is unreadable or invalid.
    pub fn with_tls(connect_within: Duration, tls: &Tls) -> Result<Self, TlsError> {
        if *tls == Tls::default() {
            return Ok(Self::new(connect_within));
        }
        Ok(Self::with_connector(Connector::from_env(connect_within), Some(tls.load()?)))
    }

    pub(crate) fn with_connector(connector: Connector, tls: Option<ClientConfig>) -> Self {
        let encrypted = tls.map_or_else(OnceLock::new, |tls| pool(tls, &connector).into());
        Self { plain: pool(tls::untrusting(), &connector), encrypted: encrypted.into(), connector }
    }

    /// Sends `request` and waits for the head of the response. Every status counts as a response.
    ///
    /// # Limits
    /// Only connecting has a timeout. The caller sets the deadline, and must treat its expiry as an
    /// unknown outcome.
    ///
    /// # Errors
    /// [`Error::Connect`] if the request was not sent, or [`Error::NoResponse`].
    #[purlin_macros::compiled_once]
    pub async fn send(&self, mut request: Request<Bytes>) -> Result<Response<Body>, Error> {
        // hyper omits the length of an empty body, and some servers answer 411 then.
        if request.body().is_empty()
            && matches!(request.method().as_str(), "POST" | "PUT" | "PATCH")
        {
            request.headers_mut().insert(http::header::CONTENT_LENGTH, 0.into());
        }
        let authority = request.uri().authority().map_or("", |it| it.as_str());
        let server = authority.rsplit('@').next().unwrap_or_default().to_owned();
        let pool = match request.uri().scheme_str() {
            Some("https") => self.encrypted.get_or_init(|| {
                let system = Tls::default().load().expect("the default names no file");
                pool(system, &self.connector)
            }),
            _ => &self.plain,
        };
        match pool.request(request.map(Upload::new)).await {
            Ok(response) => Ok(response.map(|incoming| Body { incoming, server })),
            Err(error) if error.is_connect() => {
                Err(Error::Connect { server, reason: cause(&error) })
            }
            Err(error) => Err(Error::NoResponse { server, reason: cause(&error) }),
        }
    }
}

fn pool(tls: ClientConfig, tcp: &Connector) -> Pool {
    let connector = HttpsConnectorBuilder::new().with_tls_config(tls);
    legacy::Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(IDLE_TIMEOUT)
        .build(connector.https_or_http().enable_http1().wrap_connector(tcp.clone()))
}

#[cfg(test)]
mod tests {
    use purlin_core::Outcome;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::{TcpListener, TcpSocket},
    };

    use super::*;

    const WITHIN: Duration = Duration::from_secs(60);

    /// Requests a body of at most 5 bytes from a server that sends `response` and closes.
    async fn fetch(response: &'static str) -> Result<Bytes, Error> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
            stream.write_all(response.as_bytes()).await.unwrap();
        });
        let request = Request::get(url).body(Bytes::new()).unwrap();
        Client::new(WITHIN).send(request).await?.into_body().bytes(5).await
    }

    #[tokio::test]
    async fn a_body_is_read_up_to_its_limit() {
        let fits = fetch("HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhello").await;
        assert_eq!(fits.unwrap(), "hello");
        let exceeds = fetch("HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\nhello!").await;
        assert!(matches!(exceeds, Err(Error::TooLarge { bytes_max: 5, .. })), "{exceeds:?}");
    }

    #[tokio::test]
    async fn a_connection_that_ends_early_has_an_unknown_outcome() {
        for response in ["", "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhe"] {
            assert_eq!(fetch(response).await.unwrap_err().outcome(), Outcome::Unknown);
        }
    }

    #[tokio::test]
    async fn a_refused_connection_is_not_done() {
        let unlistening = TcpSocket::new_v4().unwrap();
        unlistening.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let url = format!("http://me:secret@{}/?secret", unlistening.local_addr().unwrap());
        let request = Request::get(url).body(Bytes::new()).unwrap();
        let error = Client::new(WITHIN).send(request).await.unwrap_err();
        assert_eq!(error.outcome(), Outcome::NotDone);
        assert!(!error.to_string().contains("secret"), "{error}");
    }

    #[test]
    fn a_ca_file_without_a_certificate_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let error = Client::with_tls(WITHIN, &Tls::default().ca_file(file.path())).unwrap_err();
        assert_eq!(error.reason, "no certificate in PEM form");
    }
}
