//! A minimal HTTP/1.1 client, the same for Purlin and the baselines.
//!
//! It sends each request in one write on a connection that stays open, so that it leaves most of
//! the processor time to the server.

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::{CertificateDer, pem::PemObject as _};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto::ring};

use crate::failure::Fallible;

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// One connection, which carries one request at a time.
pub(crate) struct Connection {
    stream: BufReader<Box<dyn Stream>>,
    host: String,
}

impl Connection {
    /// Connects without TLS.
    pub(crate) async fn open(address: SocketAddr) -> Fallible<Self> {
        Ok(Self::new(connect(address).await?, address))
    }

    /// Connects with TLS to the server `name`, and trusts the PEM file `authority`.
    pub(crate) async fn open_tls(
        address: SocketAddr,
        name: &str,
        authority: &Path,
    ) -> Fallible<Self> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(authority)?)?;
        #[expect(deprecated, reason = "the provider of purlin-net")]
        let provider = Arc::new(ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let (connector, name) = (TlsConnector::from(Arc::new(config)), name.to_owned().try_into()?);
        Ok(Self::new(connector.connect(name, connect(address).await?).await?, address))
    }

    fn new(stream: impl Stream + 'static, address: SocketAddr) -> Self {
        Self { stream: BufReader::new(Box::new(stream)), host: address.to_string() }
    }

    /// Sends a request and returns the body of its response. Any status but 2xx is an error.
    pub(crate) async fn request(
        &mut self,
        method: &str,
        path: &str,
        body: &[u8],
    ) -> Fallible<Vec<u8>> {
        let (host, length) = (&self.host, body.len());
        let mut request = Vec::with_capacity(256 + length);
        write!(request, "{method} {path} HTTP/1.1\r\nhost: {host}\r\n")?;
        if method == "POST" {
            request.extend(b"content-type: application/json\r\n");
        }
        write!(request, "content-length: {length}\r\n\r\n")?;
        request.extend(body);
        self.stream.write_all(&request).await?;
        self.stream.flush().await?;

        let mut head = String::with_capacity(512);
        while !head.ends_with("\r\n\r\n") {
            self.read_line(&mut head).await?;
        }
        head.make_ascii_lowercase();
        let mut body = Vec::new();
        match head.lines().find_map(|line| line.strip_prefix("content-length: ")) {
            Some(length) => self.read_bytes(length.parse()?, &mut body).await?,
            None if head.starts_with("http/1.1 204") => {}
            None => self.read_chunks(&mut body).await?,
        }
        if !head.starts_with("http/1.1 2") {
            let (status, body) = (head.lines().next(), String::from_utf8_lossy(&body));
            return Err(format!("{method} {path}: {}: {body:?}", status.unwrap_or_default()).into());
        }
        Ok(body)
    }

    async fn read_chunks(&mut self, body: &mut Vec<u8>) -> Fallible<()> {
        loop {
            let mut line = String::new();
            self.read_line(&mut line).await?;
            let length = usize::from_str_radix(line.trim_end(), 16)?;
            self.read_bytes(length, body).await?;
            // An empty line ends each chunk. After the last chunk, trailers may come before it.
            while line != "\r\n" {
                line.clear();
                self.read_line(&mut line).await?;
            }
            if length == 0 {
                return Ok(());
            }
        }
    }

    async fn read_bytes(&mut self, length: usize, body: &mut Vec<u8>) -> Fallible<()> {
        let start = body.len();
        body.resize(start + length, 0);
        self.stream.read_exact(&mut body[start..]).await?;
        Ok(())
    }

    async fn read_line(&mut self, text: &mut String) -> Fallible<()> {
        match self.stream.read_line(text).await? {
            0 => Err("the server closed the connection".into()),
            _ => Ok(()),
        }
    }
}

async fn connect(address: SocketAddr) -> Fallible<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}
