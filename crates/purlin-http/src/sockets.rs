//! Lets a simulation replace the operating system's sockets, so that the real clients and commands
//! run in it.

use std::{cell::RefCell, io, pin::Pin, rc::Rc};

use hyper_util::client::legacy::connect::{Connected, Connection};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};

/// An open connection.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

impl Connection for Box<dyn Socket> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

/// A connection that is being opened.
pub type Opening = Pin<Box<dyn Future<Output = io::Result<Box<dyn Socket>>> + Send>>;
/// Opens a connection to `HOST:PORT`.
pub type Open = Rc<dyn Fn(&str) -> Opening>;

thread_local! {
    static REPLACEMENT: RefCell<Option<Open>> = const { RefCell::new(None) };
}

/// Makes all clients on the current thread connect with `open`, or again with the operating system.
pub fn replace(open: Option<Open>) {
    REPLACEMENT.set(open);
}

/// Begins to open a connection to `address`, if the current thread has replaced the sockets.
pub(crate) fn open_replaced(address: &str) -> Option<Opening> {
    REPLACEMENT.with_borrow(|open| open.as_ref().map(|open| open(address)))
}

/// Whether a server accepts connections at `HOST:PORT`.
pub async fn is_listening(address: &str) -> bool {
    match open_replaced(address) {
        Some(opening) => opening.await.is_ok(),
        None => TcpStream::connect(address).await.is_ok(),
    }
}
