//! Stands before a broker, and adds what the mock cluster lacks: TLS, SASL and the markers of transactions.
//!
//! It also replaces the address that the broker advertises, so that a client keeps using the proxy.

use std::{io, net::SocketAddr, path::Path, sync::Arc};

use purlin_fixtures::{TestServer, own_address};
use purlin_pipeline_engine::conformance::Proxy;
use rustls::{
    RootCertStore, ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    server::WebPkiClientVerifier,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::TlsAcceptor;

/// The key and value of a record that is fetched as the commit marker of a transaction.
pub(super) const MARKER: (&[u8], &[u8]) = (&[0, 0, 0, 1], b"MARKER");
/// The name of a header that is fetched with invalid UTF-8.
pub(super) const BAD_NAME: &str = "bad-name";

const FETCH: u8 = 1;
const SASL_HANDSHAKE: u8 = 17;
const API_VERSIONS: u8 = 18;
const SASL_AUTHENTICATE: u8 = 36;
const AUTHENTICATION_FAILED: u8 = 58;
/// The distance from the flags of a batch to the value of its only record, and the flag of a marker.
const FLAGS_TO_VALUE: usize = 49;
const CONTROL: u8 = 0x20;

/// Starts a gateway without TLS, behind a proxy. It ends with the runtime.
pub(super) async fn plain(broker: SocketAddr) -> Proxy {
    let listener = TcpListener::bind(own_address()).await.expect("the address is free");
    let proxy =
        Proxy::to(listener.local_addr().expect("it is bound")).await.expect("a port is free");
    tokio::spawn(accept(listener, broker, proxy.address(), None));
    proxy
}

/// Starts a gateway that requires a client certificate and the password. `dir` has the certificates.
pub(super) async fn secure(broker: SocketAddr, dir: &Path) -> SocketAddr {
    let certificate = |name| CertificateDer::from_pem_file(dir.join(name)).expect("it is PEM");
    let key = PrivateKeyDer::from_pem_file(dir.join("server.key")).expect("it is PEM");
    let mut roots = RootCertStore::empty();
    roots.add(certificate("ca.pem")).expect("it is an authority");
    #[expect(deprecated, reason = "the provider of purlin-net")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider));
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("ring supports them")
        .with_client_cert_verifier(clients.build().expect("it has an authority"))
        .with_single_cert(vec![certificate("server.pem")], key)
        .expect("the key matches");
    let address = own_address();
    let listener = TcpListener::bind(address).await.expect("the address is free");
    tokio::spawn(accept(listener, broker, address, Some(Arc::new(config).into())));
    address
}

async fn accept(
    listener: TcpListener,
    broker: SocketAddr,
    public: SocketAddr,
    tls: Option<TlsAcceptor>,
) {
    while let Ok((client, _)) = listener.accept().await {
        let tls = tls.clone();
        tokio::spawn(async move {
            client.set_nodelay(true)?;
            match tls {
                Some(tls) => serve(tls.accept(client).await?, broker, public).await,
                None => serve(client, broker, public).await,
            }
        });
    }
}

async fn serve(
    mut client: impl AsyncRead + AsyncWrite + Unpin,
    broker: SocketAddr,
    public: SocketAddr,
) -> io::Result<()> {
    let mut server = TcpStream::connect(broker).await?;
    server.set_nodelay(true)?;
    loop {
        let request = tokio::select! {
            size = client.read_u8() => frame(size?, &mut client).await?,
            // The broker sends nothing without a request, so it has closed the connection.
            _ = server.read_u8() => return Ok(()),
        };
        let (api, version, correlation) = (request[1], request[3], &request[4..8]);
        let mut answer = match api {
            SASL_HANDSHAKE => [correlation, b"\0\0\0\0\0\x01\0\x05PLAIN"].concat(),
            SASL_AUTHENTICATE => {
                let is_known =
                    request.ends_with(format!("\0purlin\0{}", TestServer::SECRET).as_bytes());
                let error = if is_known { 0 } else { AUTHENTICATION_FAILED };
                [correlation, &[0, error], b"\0\x07refused\0\0\0\0"].concat()
            }
            _ => {
                send(&mut server, &request).await?;
                frame(server.read_u8().await?, &mut server).await?
            }
        };
        match api {
            API_VERSIONS if version < 3 => {
                answer[9] += 2;
                answer.splice(
                    10..10,
                    [0, SASL_HANDSHAKE, 0, 0, 0, 1, 0, SASL_AUTHENTICATE, 0, 0, 0, 0],
                );
            }
            FETCH => {
                find(&answer, MARKER.1).for_each(|at| answer[at - FLAGS_TO_VALUE] |= CONTROL);
                find(&answer, BAD_NAME.as_bytes()).for_each(|at| answer[at] = 0xff);
            }
            _ => advertise(&mut answer, broker, public),
        }
        send(&mut client, &answer).await?;
    }
}

fn advertise(answer: &mut Vec<u8>, broker: SocketAddr, public: SocketAddr) {
    let encode = |it: SocketAddr| {
        [it.ip().to_string().as_bytes(), &u32::from(it.port()).to_be_bytes()].concat()
    };
    let (old, new) = (encode(broker), encode(public));
    for at in find(answer, &old).rev() {
        // In both encodings of a string, the byte before it grows with its length.
        let length = usize::from(answer[at - 1]) + new.len() - old.len();
        answer[at - 1] = length.try_into().expect("an address is short");
        answer.splice(at..at + old.len(), new.iter().copied());
    }
}

fn find(bytes: &[u8], part: &[u8]) -> std::vec::IntoIter<usize> {
    let starts = 0..if bytes.len() < 1 << 16 { bytes.len() } else { 0 };
    Vec::from_iter(starts.filter(|at| bytes[*at..].starts_with(part))).into_iter()
}

/// Reads the rest of a frame whose first byte is `first`.
async fn frame(first: u8, from: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut size = [first, 0, 0, 0];
    from.read_exact(&mut size[1..]).await?;
    let mut frame = vec![0; u32::from_be_bytes(size) as usize];
    from.read_exact(&mut frame).await.map(|_| frame)
}

async fn send(to: &mut (impl AsyncWrite + Unpin), frame: &[u8]) -> io::Result<()> {
    let size = u32::try_from(frame.len()).expect("it was read with such a size");
    to.write_all(&[&size.to_be_bytes(), frame].concat()).await?;
    to.flush().await
}
