//! Opens TCP connections, directly or through the tunnel of a proxy.
//!
//! The usual `HTTPS_PROXY` is not read. It is often set for other programs, and would redirect the
//! requests to nodes, Consul and Kubernetes. Plain HTTP is never sent to a proxy, which could read
//! its credentials.

use std::{
    env,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use http::Uri;
use hyper_util::{
    client::{
        legacy::connect::{HttpConnector, proxy::Tunnel},
        proxy::matcher::{Intercept, Matcher},
    },
    rt::TokioIo,
};
use tokio::{net::TcpStream, time::timeout};
use tower_service::Service;

use crate::{
    error::cause,
    sockets::{self, Socket},
};

const PROXY: &str = "PURLIN_HTTPS_PROXY";
const EXCEPTIONS: &str = "PURLIN_NO_PROXY";
const LOOPBACK: &str = "localhost,127.0.0.0/8,::1";

/// The idle time after which the kernel checks that the server of a long response still exists.
const KEEPALIVE: Duration = Duration::from_secs(15);

type Stream = TokioIo<TcpStream>;
type Failure = Box<dyn std::error::Error + Send + Sync>;

#[derive(Debug, Clone)]
pub(crate) struct Connector {
    tcp: HttpConnector,
    within: Duration,
    /// Selects the proxy for a URL. Unset if the variable is invalid.
    proxy: Option<Arc<Matcher>>,
}

impl Connector {
    pub(crate) fn from_env(within: Duration) -> Self {
        Self::new(within, &|name| Some(env::var_os(name)?.to_string_lossy().into_owned()))
    }

    pub(crate) fn new(within: Duration, variable: &dyn Fn(&str) -> Option<String>) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_keepalive(Some(KEEPALIVE));
        tcp.set_connect_timeout(Some(within));
        let url = variable(PROXY).unwrap_or_default().trim().to_owned();
        let exceptions = variable(EXCEPTIONS).unwrap_or_else(|| {
            let usual = variable("NO_PROXY").or_else(|| variable("no_proxy"));
            format!("{LOOPBACK},{}", usual.unwrap_or_default())
        });
        let is_valid = url.is_empty() || is_http_proxy(&url);
        let proxy =
            is_valid.then(|| Arc::new(Matcher::builder().https(url).no(exceptions).build_lossy()));
        Self { tcp, within, proxy }
    }

    async fn connect(mut self, server: Uri) -> Result<Stream, Failure> {
        match self.proxy.as_ref().map(|proxy| proxy.intercept(&server)) {
            Some(Some(proxy)) => self.tunnel(&proxy, server).await,
            // The text omits the value, which may contain a password.
            None if server.scheme_str() == Some("https") => {
                Err(format!("{PROXY} is invalid: write http://[USER:PASSWORD@]HOST:PORT").into())
            }
            _ => Ok(self.tcp.call(server).await?),
        }
    }

    async fn tunnel(self, proxy: &Intercept, server: Uri) -> Result<Stream, Failure> {
        let tunnel = Tunnel::new(proxy.uri().clone(), self.tcp);
        let mut tunnel = proxy.basic_auth().cloned().into_iter().fold(tunnel, Tunnel::with_auth);
        let reason = match timeout(self.within, tunnel.call(server)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => cause(&error),
            Err(_late) => format!("no tunnel within {:?}", self.within),
        };
        Err(format!("proxy {}: {reason}", proxy.uri()).into())
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Socket>>;
    type Error = Failure;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Failure>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Failure>> {
        self.tcp.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, server: Uri) -> Self::Future {
        let connector = self.clone();
        let replaced = sockets::open_replaced(server.authority().map_or("", |it| it.as_str()));
        Box::pin(async move {
            Ok(TokioIo::new(match replaced {
                Some(opening) => timeout(connector.within, opening).await??,
                None => Box::new(connector.connect(server).await?.into_inner()),
            }))
        })
    }
}

/// A matcher ignores an invalid URL, so requests would silently bypass the proxy.
fn is_http_proxy(url: &str) -> bool {
    let proxy =
        Matcher::builder().https(url).build_lossy().intercept(&Uri::from_static("https://a"));
    // A second `@` is part of a password, and errors would quote it as part of the host.
    proxy.is_some_and(|it| it.uri().scheme_str() == Some("http")) && url.matches('@').count() <= 1
}

#[cfg(test)]
mod tests {
    use std::{
        io::{self, BufRead as _, BufReader, Write as _},
        net::{SocketAddr, TcpListener, TcpStream},
        sync::mpsc,
        thread,
    };

    use bytes::Bytes;
    use http::Request;
    use purlin_core::Outcome;
    use rustls::{ServerConfig, ServerConnection, StreamOwned, pki_types::PrivateKeyDer};

    use super::*;
    use crate::{Client, Error, Tls};

    const WITHIN: Duration = Duration::from_secs(60);
    const OK: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";

    /// Handles one connection on loopback.
    fn listen(handle: impl FnOnce(TcpStream) + Send + 'static) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        thread::spawn(move || handle(listener.accept().unwrap().0));
        address
    }

    fn read_head(stream: impl io::Read) -> Vec<String> {
        BufReader::new(stream)
            .lines()
            .map_while(Result::ok)
            .take_while(|it| !it.is_empty())
            .collect()
    }

    /// Requests a page of a new HTTPS server. `PROXY` in a variable stands for the address of a new
    /// proxy, which answers with `status`. Also returns the request that the proxy received.
    async fn fetch(variables: &[(&str, &str)], status: u16) -> (Result<(), Error>, Vec<String>) {
        let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let ca = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&ca, identity.cert.pem()).unwrap();
        let tls = Tls::default().ca_file(ca.path()).load().unwrap();
        let key = PrivateKeyDer::try_from(identity.signing_key.serialize_der()).unwrap();
        let config = ServerConfig::builder_with_provider(Arc::clone(tls.crypto_provider()));
        let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let config = config.with_single_cert(vec![identity.cert.der().clone()], key).unwrap();
        let server = listen(|tcp| {
            let mut stream = StreamOwned::new(ServerConnection::new(config.into()).unwrap(), tcp);
            read_head(&mut stream);
            stream.write_all(OK).unwrap();
        });
        let (report, received) = mpsc::channel();
        let proxy = listen(move |mut client| {
            report.send(read_head(&client)).unwrap();
            write!(client, "HTTP/1.1 {status} Status\r\n\r\n").unwrap();
            if status == 200 {
                let mut server = TcpStream::connect(server).unwrap();
                let (mut from, mut to) = (client.try_clone().unwrap(), server.try_clone().unwrap());
                thread::spawn(move || io::copy(&mut from, &mut to));
                drop(io::copy(&mut server, &mut client));
            }
        });
        let variable = |name: &str| {
            let (_, value) = variables.iter().find(|(key, _)| *key == name)?;
            Some(value.replace("PROXY", &proxy.to_string()))
        };
        let client = Client::with_connector(Connector::new(WITHIN, &variable), Some(tls));
        let request = Request::get(format!("https://{server}/")).body(Bytes::new()).unwrap();
        let result = client.send(request).await.map(drop);
        let head = received.try_recv().unwrap_or_default();
        (result, head.iter().map(|line| line.replace(&server.to_string(), "SERVER")).collect())
    }

    #[tokio::test]
    async fn https_passes_through_a_tunnel_with_the_credentials_of_the_proxy() {
        let (result, head) =
            fetch(&[(PROXY, "http://me:p%40ss@PROXY"), (EXCEPTIONS, "")], 200).await;
        result.unwrap();
        let credentials = "Proxy-Authorization: Basic bWU6cEBzcw==";
        assert_eq!(head, ["CONNECT SERVER HTTP/1.1", "Host: SERVER", credentials]);
    }

    #[tokio::test]
    async fn exceptions_and_the_usual_variable_use_no_proxy() {
        for variables in [
            &[(PROXY, "PROXY")][..],
            &[(PROXY, "PROXY"), (EXCEPTIONS, "example.test, 127.0.0.1")],
            &[("HTTPS_PROXY", "PROXY"), (EXCEPTIONS, "")],
        ] {
            assert_eq!(fetch(variables, 200).await, (Ok(()), Vec::new()), "{variables:?}");
        }
    }

    #[tokio::test]
    async fn a_refusing_or_invalid_proxy_is_named_without_its_password() {
        for (url, cause) in [
            ("http://me:secret@PROXY", "proxy authorization required"),
            ("socks5://me:secret@PROXY", "PURLIN_HTTPS_PROXY is invalid"),
            ("http://me:a@secret@PROXY", "PURLIN_HTTPS_PROXY is invalid"),
        ] {
            let error = fetch(&[(PROXY, url), (EXCEPTIONS, "")], 407).await.0.unwrap_err();
            let text = error.to_string();
            assert!(text.contains(cause) && !text.contains("secret"), "{text}");
            assert_eq!(error.outcome(), Outcome::NotDone);
        }
    }
}
