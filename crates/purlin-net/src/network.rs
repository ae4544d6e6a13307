//! The socket abstraction between the transport and a real or simulated network.
//!
//! Protocols must be testable on a faulty network, so the transport gets its sockets from a
//! [`Network`]. [`Kernel`] provides the operating system's sockets and a simulator provides its
//! own; the code above them is the same. [`Stream`] is an enum instead of a trait object, so that
//! real sockets need no virtual call or allocation per read or write.
//!
//! An implementation must give the guarantees of TCP and UDP. Streams are ordered and reliable
//! until they close. Datagrams may be lost, duplicated and reordered, but never truncated.

use std::{
    fmt,
    future::{Future, poll_fn},
    io::{self, IoSlice, Write},
    net::{Shutdown, SocketAddr},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use tokio::{
    io::{AsyncReadExt as _, ReadBuf},
    net::{
        TcpListener, TcpStream, UdpSocket,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
};

/// A boxed future; the same type as `futures_util`'s.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Creates sockets. Each node has its own instance, which binds and dials for that node.
pub trait Network: Send + Sync + fmt::Debug + 'static {
    /// Listens for streams and for datagrams on one port; port 0 takes any that is free for both.
    ///
    /// # Errors
    /// [`io::ErrorKind::AddrInUse`] if the port is taken, or any other system error.
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Listening>>;

    /// Opens a stream to `addr`. Needs no timeout: the caller drops the future at its deadline.
    ///
    /// # Errors
    /// [`io::ErrorKind::ConnectionRefused`] if nothing listens at `addr`; other errors if it is
    /// unreachable.
    ///
    /// # Cancel safety
    /// Dropping the future abandons the attempt.
    fn connect(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Stream>>;
}

/// The stream listener and the datagram socket of one bound port.
#[derive(Debug)]
pub struct Listening {
    /// The address, with the port that was taken.
    pub addr: SocketAddr,
    /// The stream listener. Dropping it closes the port; accepted streams stay open.
    pub streams: Box<dyn Accept>,
    /// The datagram socket of a bound port.
    pub datagrams: Box<dyn DatagramSocket>,
}

/// A listener for incoming streams.
pub trait Accept: Send + fmt::Debug {
    /// The next stream and the address it came from.
    ///
    /// # Errors
    /// Any system error. The transport logs it, waits briefly and calls again.
    ///
    /// # Cancel safety
    /// Dropping the future loses no stream.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, SocketAddr)>>;
}

/// A byte stream with readiness polling and non-blocking reads and writes.
///
/// Used by one reading and one writing task at a time; each direction has to remember only the
/// waker it was given last. Dropping it closes as TCP does: orderly if everything received was
/// read, by a reset otherwise.
pub trait StreamSocket: Send + Sync + fmt::Debug {
    /// Ready when [`StreamSocket::try_read`] would not return `WouldBlock`: on data, end of stream
    /// or an error.
    ///
    /// # Errors
    /// The stream is broken; [`StreamSocket::try_read`] may return the error instead.
    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// Ready when [`StreamSocket::try_write`] would not return `WouldBlock`.
    ///
    /// # Errors
    /// The stream is broken; [`StreamSocket::try_write`] may return the error instead.
    fn poll_writable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// Reads the available bytes. Returns 0 at the end of the stream.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] when no data is available; [`io::ErrorKind::ConnectionReset`]
    /// or similar when the stream is broken.
    fn try_read(&self, into: &mut [u8]) -> io::Result<usize>;

    /// Writes as many bytes as fit into the send buffer, at least one.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] when the send buffer is full; [`io::ErrorKind::BrokenPipe`] or
    /// similar when the stream is broken or was shut down.
    fn try_write(&self, bytes: &[u8]) -> io::Result<usize>;

    /// Like [`StreamSocket::try_write`], but writes the concatenation of several buffers.
    ///
    /// # Errors
    /// As [`StreamSocket::try_write`].
    fn try_write_vectored(&self, pieces: &[IoSlice<'_>]) -> io::Result<usize>;

    /// Shuts down one or both directions. After [`Shutdown::Write`], the peer receives all written
    /// data and then the end of the stream. [`Shutdown::Both`] also ends local reads, which wakes a
    /// waiting reader.
    ///
    /// # Errors
    /// The stream is already broken. Callers can ignore this.
    fn shutdown(&self, how: Shutdown) -> io::Result<()>;
}

/// The datagram socket of a bound port.
pub trait DatagramSocket: Send + Sync + fmt::Debug {
    /// Hands a datagram to the network, without waiting.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] when the send buffer is full, or any other system error. `Ok`
    /// does not guarantee delivery.
    fn try_send_to(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()>;

    /// Polls for the next datagram and its source address, truncating the datagram to fit `into`.
    /// One task waits at a time: only the waker given last is remembered.
    ///
    /// # Errors
    /// A system error caused by an earlier send. The caller keeps receiving.
    fn poll_recv_from(
        &self,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>>;
}

/// A byte stream from any network implementation.
#[derive(Debug)]
pub enum Stream {
    /// A TCP stream of the operating system.
    Tcp(TcpStream),
    /// A stream of another implementation, such as a simulator.
    Other(Box<dyn StreamSocket>),
}

impl Stream {
    pub(crate) async fn readable(&self) -> io::Result<()> {
        match self {
            Self::Tcp(stream) => stream.readable().await,
            Self::Other(socket) => poll_fn(|cx| socket.poll_readable(cx)).await,
        }
    }

    pub(crate) async fn writable(&self) -> io::Result<()> {
        match self {
            Self::Tcp(stream) => stream.writable().await,
            Self::Other(socket) => poll_fn(|cx| socket.poll_writable(cx)).await,
        }
    }

    pub(crate) fn try_read(&self, into: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Tcp(stream) => stream.try_read(into),
            Self::Other(socket) => socket.try_read(into),
        }
    }

    pub(crate) fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        match self {
            Self::Tcp(stream) => socket2::SockRef::from(stream).shutdown(how),
            Self::Other(socket) => socket.shutdown(how),
        }
    }

    /// A non-blocking `Write` adapter for the stream.
    pub(crate) fn writer(&self) -> Writer<'_> {
        match self {
            Self::Tcp(stream) => Writer::Tcp(stream),
            Self::Other(socket) => Writer::Other(&**socket),
        }
    }

    pub(crate) fn into_split(self) -> (ReadHalf, WriteHalf) {
        match self {
            Self::Tcp(stream) => {
                let (read, write) = stream.into_split();
                (ReadHalf::Tcp(read), WriteHalf::Tcp(write))
            }
            Self::Other(socket) => {
                let socket: Arc<dyn StreamSocket> = Arc::from(socket);
                (ReadHalf::Other(Arc::clone(&socket)), WriteHalf::Other(socket))
            }
        }
    }
}

#[derive(Debug)]
pub(crate) enum ReadHalf {
    Tcp(OwnedReadHalf),
    Other(Arc<dyn StreamSocket>),
}

impl ReadHalf {
    /// Waits for data and reads once. Returns 0 at the end of the stream.
    pub(crate) async fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let socket = match self {
            // Use tokio's `read` instead of readiness polling. After a short read it treats the
            // socket as empty, which saves a system call on the next read.
            Self::Tcp(half) => return half.read(into).await,
            Self::Other(socket) => socket,
        };
        loop {
            poll_fn(|cx| socket.poll_readable(cx)).await?;
            match socket.try_read(into) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return read,
            }
        }
    }
}

#[derive(Debug)]
pub(crate) enum WriteHalf {
    Tcp(OwnedWriteHalf),
    Other(Arc<dyn StreamSocket>),
}

impl WriteHalf {
    pub(crate) async fn writable(&self) -> io::Result<()> {
        match self {
            Self::Tcp(half) => half.writable().await,
            Self::Other(socket) => poll_fn(|cx| socket.poll_writable(cx)).await,
        }
    }

    pub(crate) fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        match self {
            Self::Tcp(half) => socket2::SockRef::from(half.as_ref()).shutdown(how),
            Self::Other(socket) => socket.shutdown(how),
        }
    }

    /// A non-blocking `Write` adapter for the stream.
    pub(crate) fn writer(&self) -> Writer<'_> {
        match self {
            Self::Tcp(half) => Writer::Tcp(half.as_ref()),
            Self::Other(socket) => Writer::Other(&**socket),
        }
    }
}

/// A non-blocking `Write` adapter for the stream.
pub(crate) enum Writer<'a> {
    Tcp(&'a TcpStream),
    Other(&'a dyn StreamSocket),
}

impl Write for Writer<'_> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Tcp(stream) => stream.try_write(bytes),
            Self::Other(socket) => socket.try_write(bytes),
        }
    }

    #[inline]
    fn write_vectored(&mut self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        match (self, pieces) {
            // `send` is cheaper than `writev`, which passes through the file layer.
            (Self::Tcp(stream), [only]) => stream.try_write(only),
            (Self::Tcp(stream), _) => stream.try_write_vectored(pieces),
            (Self::Other(socket), _) => socket.try_write_vectored(pieces),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The operating system's sockets: TCP and UDP.
///
/// Requires a tokio runtime with I/O enabled.
#[derive(Debug, Clone, Copy, Default)]
pub struct Kernel;

impl Network for Kernel {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Listening>> {
        Box::pin(async move {
            // With port 0 the system picks a free TCP port, which may be taken for UDP. Retry if
            // so.
            let mut attempts = if addr.port() == 0 { 32 } else { 1 };
            loop {
                let listener = TcpListener::bind(addr).await?;
                let addr = listener.local_addr()?;
                match UdpSocket::bind(addr).await {
                    Ok(socket) => {
                        // Large enough for the probes of a thousand nodes. A larger burst loses
                        // datagrams, which is allowed. A smaller buffer also works.
                        drop(socket2::SockRef::from(&socket).set_recv_buffer_size(1 << 20));
                        return Ok(Listening {
                            addr,
                            streams: Box::new(listener),
                            datagrams: Box::new(socket),
                        });
                    }
                    Err(error) => {
                        attempts -= 1;
                        if attempts == 0 {
                            return Err(error);
                        }
                    }
                }
            }
        })
    }

    fn connect(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Stream>> {
        Box::pin(async move { TcpStream::connect(addr).await.map(Stream::Tcp) })
    }
}

impl Accept for TcpListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, SocketAddr)>> {
        Box::pin(async move {
            let (stream, addr) = Self::accept(self).await?;
            Ok((Stream::Tcp(stream), addr))
        })
    }
}

impl DatagramSocket for UdpSocket {
    fn try_send_to(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        // Call the operating system directly, regardless of tokio's cached write readiness.
        socket2::SockRef::from(self).send_to(datagram, &to.into()).map(|_bytes| ())
    }

    fn poll_recv_from(
        &self,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        let mut into = ReadBuf::new(into);
        let polled = Self::poll_recv_from(self, cx, &mut into);
        polled.map_ok(|from| (into.filled().len(), from))
    }
}
