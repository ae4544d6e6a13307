//! A TCP proxy on loopback, whose connections a test can stall and cut.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
};

use purlin_core::watch;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    task::JoinSet,
};
use tokio_util::task::AbortOnDropHandle;

/// Forwards connections from a free port of 127.0.0.1 to a server, until it is dropped.
#[derive(Debug)]
pub struct Proxy {
    address: SocketAddr,
    state: watch::Sender<State>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Debug, Default)]
struct State {
    cuts: u64,
    is_stalled: bool,
}

impl Proxy {
    /// Starts a proxy to the server at `port`. While that is down, each connection is closed at once.
    ///
    /// # Errors
    /// No port is free.
    pub async fn start(port: u16) -> io::Result<Self> {
        Self::to((Ipv4Addr::LOCALHOST, port).into()).await
    }

    /// As [`Proxy::start`], for a server on another host than 127.0.0.1.
    ///
    /// # Errors
    /// No port is free.
    pub async fn to(server: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let (address, (state, states)) = (listener.local_addr()?, watch::channel(State::default()));
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                connections.spawn(forward(client, server, states.clone()));
            }
        });
        Ok(Self { address, state, _task: AbortOnDropHandle::new(task) })
    }

    /// Returns the address for the connector.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Closes all connections, and drops the bytes that it holds. It accepts new ones.
    pub fn cut(&self) {
        self.state.send_modify(|state| state.cuts += 1);
    }

    /// Stops forwarding in both directions. The connections stay open.
    pub fn stall(&self) {
        self.state.send_modify(|state| state.is_stalled = true);
    }

    /// Forwards again.
    pub fn resume(&self) {
        self.state.send_modify(|state| state.is_stalled = false);
    }
}

async fn forward(
    mut client: TcpStream,
    server: SocketAddr,
    state: watch::Receiver<State>,
) -> io::Result<()> {
    let (cuts, mut changes) = (state.borrow().cuts, state.clone());
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
    let both = futures_util::future::try_join(
        copy(from_client, to_server, state.clone()),
        copy(from_server, to_client, state),
    );
    tokio::select! {
        biased;
        () = async { drop(changes.wait_for(|state| state.cuts > cuts).await) } => Ok(()),
        copied = both => copied.map(drop),
    }
}

async fn copy(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    mut state: watch::Receiver<State>,
) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let count = from.read(&mut buffer).await?;
        drop(state.wait_for(|state| !state.is_stalled).await);
        if count == 0 {
            return to.shutdown().await;
        }
        to.write_all(&buffer[..count]).await?;
    }
}
