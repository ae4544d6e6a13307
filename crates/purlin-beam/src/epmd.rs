//! EPMD, which maps the names of a host's nodes to their ports: a client, and a server for hosts without one.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
    time::Duration,
};

use bytes::BufMut as _;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use purlin_core::Rng;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    time::{Instant, sleep, timeout},
};

const NAMES: u8 = 110;
const REGISTERED: u8 = 118;
const PORT: u8 = 119;
const REGISTER: u8 = 120;
const LOOK_UP: u8 = 122;
/// The fields of a registration before the length of the name.
const FIXED_BYTES: usize = 8;
const WITHIN: Duration = Duration::from_secs(5);
const TAKE_OVER_AFTER: Duration = Duration::from_secs(30);
const CLIENTS_MAX: usize = 256;

/// Registrations by name, as they were received.
type Table = Mutex<BTreeMap<Vec<u8>, Vec<u8>>>;

/// Returns the port of the node `alive`, or `None` if it is not registered.
pub(crate) async fn look_up(host: &str, port: u16, alive: &str) -> io::Result<Option<u16>> {
    let mut stream = request((host, port), &[&[LOOK_UP], alive.as_bytes()].concat()).await?;
    match (stream.read_u8().await?, stream.read_u8().await?) {
        (PORT, 0) => stream.read_u16().await.map(Some),
        (PORT, _) => Ok(None),
        _ => Err(io::Error::other("the answer is not that of an EPMD")),
    }
}

async fn request(to: (&str, u16), body: &[u8]) -> io::Result<TcpStream> {
    let (mut stream, mut packet) = (TcpStream::connect(to).await?, Vec::new());
    packet.put_uint(body.len() as u64, 2);
    packet.extend_from_slice(body);
    stream.write_all(&packet).await.map(|()| stream)
}

/// A node's entry in the EPMD of its host.
#[derive(Debug)]
pub(crate) struct Registration {
    epmd_port: u16,
    ip: IpAddr,
    request: Vec<u8>,
}

/// What keeps an entry alive.
#[derive(Debug)]
pub(crate) enum Registered {
    With(TcpStream),
    Own(Vec<TcpListener>),
}

impl Registration {
    pub(crate) fn new(
        alive: &str,
        at: std::net::SocketAddr,
        is_visible: bool,
        epmd_port: u16,
    ) -> Self {
        let mut request = vec![REGISTER];
        request.put_u16(at.port());
        // The node's type, TCP, and the highest and lowest version.
        request.extend([if is_visible { b'M' } else { b'H' }, 0, 0, 6, 0, 6]);
        request.put_uint(alive.len() as u64, 2);
        request.extend(alive.bytes().chain([0, 0]));
        Self { epmd_port, ip: at.ip(), request }
    }

    /// Registers with the host's EPMD. If none runs, this node becomes it.
    pub(crate) async fn register(&self) -> io::Result<Registered> {
        match timeout(WITHIN, self.ask()).await? {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {}
            result => return result.map(Registered::With),
        }
        let loopback = IpAddr::from(Ipv4Addr::LOCALHOST);
        let mut listeners = vec![TcpListener::bind((self.ip, self.epmd_port)).await?];
        if !self.ip.is_unspecified() && self.ip != loopback {
            listeners.push(TcpListener::bind((loopback, self.epmd_port)).await?);
        }
        tracing::info!(port = self.epmd_port, "no EPMD runs on this host, so this node acts as it");
        Ok(Registered::Own(listeners))
    }

    /// Keeps the entry, also when EPMD restarts. Never returns.
    pub(crate) async fn keep(self, first: Registered) {
        let mut registered = Ok(first);
        loop {
            match registered {
                Ok(Registered::With(mut stream)) => drop(stream.read_u8().await),
                Ok(Registered::Own(listeners)) => {
                    let own = parse_registration(&self.request[1..]);
                    let table = Arc::new(Mutex::new(own.into_iter().collect()));
                    let served = listeners.iter().map(|it| serve(it, &table));
                    futures_util::future::join_all(served).await;
                }
                Err(error) => tracing::debug!(%error, "cannot register with EPMD"),
            }
            // An EPMD that restarts gets time to take its port again.
            let lost_at = Instant::now();
            registered = loop {
                sleep(Duration::from_secs(1)).await;
                if lost_at.elapsed() >= TAKE_OVER_AFTER {
                    break self.register().await;
                }
                if let Ok(Ok(stream)) = timeout(WITHIN, self.ask()).await {
                    break Ok(Registered::With(stream));
                }
            };
        }
    }

    async fn ask(&self) -> io::Result<TcpStream> {
        let mut stream = request(("127.0.0.1", self.epmd_port), &self.request).await?;
        match (stream.read_u8().await?, stream.read_u8().await?) {
            (REGISTERED, 0) => stream.read_u32().await.map(|_| stream),
            (_, 0) => Err(io::Error::other("it is older than OTP 23")),
            _ => Err(io::Error::other("another node on this host has the name")),
        }
    }
}

fn parse_registration(body: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let (length, rest) = body.get(FIXED_BYTES..)?.split_first_chunk()?;
    Some((rest.get(..u16::from_be_bytes(*length).into())?.to_vec(), body.to_vec()))
}

async fn serve(listener: &TcpListener, table: &Table) {
    let mut clients = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            Some(_) = clients.next() => {}
            accepted = listener.accept(), if clients.len() < CLIENTS_MAX => match accepted {
                Ok((stream, from)) => clients.push(answer(stream, from.ip(), table)),
                Err(_) => sleep(Duration::from_millis(100)).await,
            },
        }
    }
}

async fn answer(mut stream: TcpStream, from: IpAddr, table: &Table) -> io::Result<()> {
    let read = async {
        let mut body = vec![0; stream.read_u16().await?.into()];
        stream.read_exact(&mut body).await.map(|_| body)
    };
    let reply = match timeout(WITHIN, read).await??.split_first() {
        Some((&LOOK_UP, name)) => match table.lock().get(name) {
            Some(entry) => [&[PORT, 0], &entry[..]].concat(),
            None => vec![PORT, 1],
        },
        Some((&NAMES, _)) => {
            let mut reply = u32::from(stream.local_addr()?.port()).to_be_bytes().to_vec();
            for (name, entry) in &*table.lock() {
                let port = u16::from_be_bytes([entry[0], entry[1]]);
                reply.extend(format!("name {} at port {port}\n", name.escape_ascii()).bytes());
            }
            reply
        }
        Some((&REGISTER, body)) if from.to_canonical().is_loopback() => {
            return hold(stream, body, table).await;
        }
        _ => return Ok(()),
    };
    timeout(WITHIN, stream.write_all(&reply)).await?
}

/// Keeps another node's entry until its connection closes.
async fn hold(mut stream: TcpStream, body: &[u8], table: &Table) -> io::Result<()> {
    let Some((name, entry)) = parse_registration(body) else { return Ok(()) };
    let mut is_new = false;
    table.lock().entry(name.clone()).or_insert_with(|| {
        is_new = true;
        entry
    });
    let mut reply = vec![REGISTERED, (!is_new).into()];
    reply.put_u32(creation(&mut Rng::from_os()));
    let written = stream.write_all(&reply).await;
    if is_new {
        drop(stream.read_u8().await);
        table.lock().remove(&name);
    }
    written
}

/// Draws the number that tells two starts of a node apart. Values below 4 are reserved.
pub(crate) fn creation(rng: &mut Rng) -> u32 {
    word(rng).max(4)
}

pub(crate) fn word(rng: &mut Rng) -> u32 {
    u32::try_from(rng.next_u64() >> 32).expect("32 bits remain")
}
