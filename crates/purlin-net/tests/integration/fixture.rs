//! Fixtures for this crate's tests: transports on loopback.
use std::{
    future::Future,
    sync::{Arc, LazyLock},
    time::Duration,
};

use parking_lot::Mutex;
use purlin_core::{
    Clock as _, ClusterName, Incarnation, NodeId, NodeName, Rng, SystemClock, WallTime,
};
use purlin_net::{
    Authority, BindError, ChannelId, Credit, GossipKeys, Incoming, IssuedCertificate, PartitionKey,
    Peer, PeerEvent, Service, ServiceId, TlsIdentity, Transport, TransportConfig, Urgency,
};
use tokio::sync::broadcast;

pub(crate) const SERVICE: ServiceId = ServiceId(20);

/// The timeout for waits in tests. It is long enough for a heavily loaded machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

static AUTHORITY: LazyLock<Authority> = LazyLock::new(|| authority("shop"));

pub(crate) fn authority_pem() -> String {
    AUTHORITY.certificate_pem().to_owned()
}

pub(crate) fn now() -> WallTime {
    SystemClock::new().wall()
}

pub(crate) fn authority(cluster: &str) -> Authority {
    Authority::generate(&ClusterName::parse(cluster).unwrap(), now()).unwrap()
}

pub(crate) fn name(name: &str) -> NodeName {
    NodeName::parse(name).unwrap()
}

pub(crate) fn node(text: &str, incarnation: u64) -> NodeId {
    NodeId::new(name(text), Incarnation(incarnation))
}

pub(crate) fn issued(authority: &Authority, node: &str) -> IssuedCertificate {
    authority.issue(&name(node), now(), purlin_net::certs::NODE_VALID_FOR).unwrap()
}

pub(crate) fn identity(node: &str) -> TlsIdentity {
    TlsIdentity::from_issued(AUTHORITY.certificate_pem(), &issued(&AUTHORITY, node)).unwrap()
}

pub(crate) fn identity_of(authority: &Authority, node: &str) -> TlsIdentity {
    TlsIdentity::from_issued(authority.certificate_pem(), &issued(authority, node)).unwrap()
}

pub(crate) fn keys() -> GossipKeys {
    GossipKeys::parse(&"5a".repeat(32)).unwrap()
}

pub(crate) fn config(text: &str, incarnation: u64) -> TransportConfig {
    TransportConfig::new(
        ClusterName::parse("shop").unwrap(),
        node(text, incarnation),
        "127.0.0.1:0".parse().unwrap(),
        identity(text),
        keys(),
    )
}

pub(crate) async fn start(config: TransportConfig) -> Transport {
    within("a free port", async {
        loop {
            let clock = Arc::new(SystemClock::new());
            match Transport::bind(config.clone(), clock, Rng::from_os()).await {
                Ok(transport) => return transport,
                // The previous incarnation's listener closes asynchronously.
                Err(BindError::InUse { .. }) => tokio::task::yield_now().await,
                Err(error) => panic!("{error}"),
            }
        }
    })
    .await
}

/// Returns an address that always refuses connections: the port stays bound without a listener.
pub(crate) fn refusing_addr() -> std::net::SocketAddr {
    static BOUND: LazyLock<tokio::net::TcpSocket> = LazyLock::new(|| {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        socket
    });
    BOUND.local_addr().unwrap()
}

pub(crate) async fn transport(text: &str) -> Transport {
    start(config(text, 1)).await
}

/// Starts `n1` and `n2`, adds `n2` as a peer of `n1` and waits until they are connected.
pub(crate) async fn pair() -> (Transport, Transport, Peer) {
    pair_of(config("n1", 1), config("n2", 1)).await
}

pub(crate) async fn pair_of(
    one: TransportConfig,
    two: TransportConfig,
) -> (Transport, Transport, Peer) {
    let (one, two) = (start(one).await, start(two).await);
    let peer = one.add_peer(two.node().clone(), two.local_addr()).unwrap();
    until("the peers are up", || peer.is_up() && two.peers().iter().any(Peer::is_up)).await;
    (one, two, peer)
}

pub(crate) async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let waited = tokio::time::timeout(PATIENCE, async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    });
    assert!(waited.await.is_ok(), "timed out after {PATIENCE:?} waiting until {what}");
}

pub(crate) async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(PATIENCE, future).await {
        Ok(value) => value,
        Err(_) => panic!("timed out after {PATIENCE:?} waiting for {what}"),
    }
}

pub(crate) async fn event<T>(
    events: &mut broadcast::Receiver<PeerEvent>,
    what: &str,
    mut pick: impl FnMut(PeerEvent) -> Option<T>,
) -> T {
    within(what, async {
        loop {
            if let Some(found) = pick(events.recv().await.unwrap()) {
                return found;
            }
        }
    })
    .await
}

pub(crate) fn send(peer: &Peer, message: &[u8]) {
    peer.send(ChannelId::STREAM, SERVICE, PartitionKey::ZERO, Urgency::Batch, |payload| {
        payload.put(message);
    })
    .unwrap();
}

/// A service that records the messages it receives and can withhold their credit.
#[derive(Debug, Default)]
pub(crate) struct Collector {
    pub(crate) messages: Mutex<Vec<Vec<u8>>>,
    pub(crate) hold: std::sync::atomic::AtomicBool,
    pub(crate) held: Mutex<Vec<Credit>>,
}

impl Collector {
    pub(crate) fn on(transport: &Transport) -> Arc<Self> {
        let collector = Arc::new(Self::default());
        transport.register(SERVICE, Arc::<Self>::clone(&collector));
        collector
    }

    pub(crate) fn count(&self) -> usize {
        self.messages.lock().len()
    }

    pub(crate) fn release(&self) {
        self.hold.store(false, std::sync::atomic::Ordering::Relaxed);
        self.held.lock().clear();
    }
}

impl Service for Collector {
    fn on_frame(&self, mut frame: Incoming<'_>) {
        self.messages.lock().push(frame.payload().to_vec());
        if self.hold.load(std::sync::atomic::Ordering::Relaxed) {
            self.held.lock().push(frame.take_credit());
        }
    }
}

/// A blocking TLS client with a valid certificate that can send arbitrary bytes.
pub(crate) struct RawPeer(rustls::StreamOwned<rustls::ClientConnection, std::net::TcpStream>);

impl RawPeer {
    /// Connects as `me`, expecting `them` at `addr`.
    pub(crate) fn connect(addr: std::net::SocketAddr, me: &str, them: &str) -> Self {
        Self::connect_as(addr, &issued(&AUTHORITY, me), AUTHORITY.certificate_pem(), them)
    }

    pub(crate) fn connect_as(
        addr: std::net::SocketAddr,
        me: &IssuedCertificate,
        root: &str,
        them: &str,
    ) -> Self {
        use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _};
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(root.as_bytes()).unwrap()).unwrap();
        #[expect(deprecated, reason = "the provider that nodes use")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(
                vec![CertificateDer::from_pem_slice(me.certificate_pem.as_bytes()).unwrap()],
                PrivateKeyDer::from_pem_slice(me.key_pem.as_bytes()).unwrap(),
            )
            .unwrap();
        let name = ServerName::try_from(them.to_owned()).unwrap();
        let session = rustls::ClientConnection::new(Arc::new(config), name).unwrap();
        let socket = std::net::TcpStream::connect(addr).unwrap();
        socket.set_nodelay(true).unwrap();
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        Self(rustls::StreamOwned::new(session, socket))
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        use std::io::Write as _;
        self.0.write_all(bytes)?;
        self.0.flush()
    }

    /// Sends a TLS `close_notify`, then writes `bytes` to the socket anyway.
    pub(crate) fn close_notify_and_write(&mut self, bytes: &[u8]) {
        use std::io::Write as _;
        self.0.conn.send_close_notify();
        while self.0.conn.wants_write() {
            self.0.conn.write_tls(&mut self.0.sock).unwrap();
        }
        drop(self.0.sock.write_all(bytes));
    }

    /// Reads until the other side closes or resets.
    pub(crate) fn read_to_end(&mut self) -> Vec<u8> {
        use std::io::Read as _;
        let (mut all, mut chunk) = (Vec::new(), [0; 4096]);
        while let Ok(bytes) = self.0.read(&mut chunk) {
            if bytes == 0 {
                break;
            }
            all.extend_from_slice(&chunk[..bytes]);
        }
        all
    }

    pub(crate) fn read_exactly(&mut self, bytes: usize) -> Vec<u8> {
        use std::io::Read as _;
        let mut all = vec![0; bytes];
        self.0.read_exact(&mut all).unwrap();
        all
    }

    /// Reads one handshake message's body.
    pub(crate) fn read_handshake(&mut self) -> Vec<u8> {
        use purlin_net::handshake::{PROLOGUE_BYTES, Prologue};
        let head = self.read_exactly(PROLOGUE_BYTES);
        let prologue = Prologue::decode(&head).unwrap().unwrap();
        self.read_exactly(prologue.body_bytes as usize)
    }
}

/// Builds the hello that `me` would send for the stream channel.
pub(crate) fn hello(me: NodeId) -> purlin_net::handshake::Hello {
    use purlin_net::handshake::{Capabilities, Hello, Purpose, VERSION, VERSION_MIN, Window};
    Hello {
        versions: (VERSION_MIN, VERSION),
        cluster: ClusterName::parse("shop").unwrap(),
        node: me,
        expects: None,
        advertise: refusing_addr(),
        capabilities: Capabilities::OURS,
        purpose: Purpose::Channel {
            name: purlin_net::ChannelName::parse("stream").unwrap(),
            index: 0,
            connection: 77,
            last: 0,
            window: Window {
                frame_bytes_max: 1 << 18,
                payload_bytes_max: 1 << 22,
                credit_bytes: 1 << 20,
            },
        },
    }
}
