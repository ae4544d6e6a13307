//! The IO of a handshake: a socket and a session before they become a connection.

use purlin_core::NodeName;

use crate::{
    error::Cause,
    handshake::{HandshakeError, PROLOGUE_BYTES, Prologue},
    network::Stream,
    tls::{Session, WriteStatus},
};

/// Why a handshake did not complete.
#[derive(Debug)]
pub(crate) enum HandshakeFailure {
    /// The peer sent an invalid handshake message.
    Message(HandshakeError),
    /// TLS failed.
    Tls(rustls::Error),
    /// The other side closed or the network failed.
    Lost(Cause),
}

impl From<std::io::Error> for HandshakeFailure {
    fn from(error: std::io::Error) -> Self {
        Self::Lost(Cause::of_io(&error))
    }
}

#[derive(Debug)]
pub(crate) struct HandshakeIo {
    pub(crate) stream: Stream,
    pub(crate) session: Session,
    /// Decrypted bytes that are not yet decoded. After the handshake, these are the first frames.
    pub(crate) plain: Vec<u8>,
    pub(crate) is_relayed: bool,
    records: Box<[u8]>,
}

impl HandshakeIo {
    pub(crate) fn new(stream: Stream, session: Session) -> Self {
        let records = vec![0; 8 << 10].into_boxed_slice();
        Self { stream, session, plain: Vec::new(), is_relayed: false, records }
    }

    /// Runs the TLS handshake.
    pub(crate) async fn secure(&mut self) -> Result<(), HandshakeFailure> {
        loop {
            self.flush().await?;
            if !self.session.is_handshaking() {
                return Ok(());
            }
            self.fill().await?;
        }
    }

    pub(crate) fn is_for(&self, node: &NodeName) -> bool {
        self.session.is_for(node)
    }

    pub(crate) async fn send(&mut self, message: &[u8]) -> Result<(), HandshakeFailure> {
        self.session.push(message);
        self.flush().await
    }

    /// Sends the final message, ignoring errors, and waits for the peer to close.
    pub(crate) async fn send_last(&mut self, message: &[u8]) {
        if self.send(message).await.is_ok() {
            self.session.push_close_notify();
            drop(self.flush().await);
            // Let the peer read before the socket closes: closing with unread bytes sends a reset.
            drop(self.stream.shutdown(std::net::Shutdown::Write));
            while self.fill().await.is_ok() {
                self.plain.clear();
            }
        }
    }

    pub(crate) async fn receive(&mut self) -> Result<(Prologue, Vec<u8>), HandshakeFailure> {
        let prologue = loop {
            if let Some(prologue) =
                Prologue::decode(&self.plain).map_err(HandshakeFailure::Message)?
            {
                break prologue;
            }
            self.fill().await?;
        };
        let end = PROLOGUE_BYTES + prologue.body_bytes as usize;
        while self.plain.len() < end {
            self.fill().await?;
        }
        let rest = self.plain.split_off(end);
        let mut message = std::mem::replace(&mut self.plain, rest);
        message.drain(..PROLOGUE_BYTES);
        Ok((prologue, message))
    }

    /// Reads from the socket once and decrypts. Also used to detect that the peer disconnected.
    pub(crate) async fn fill(&mut self) -> Result<(), HandshakeFailure> {
        let bytes = loop {
            self.stream.readable().await?;
            match self.stream.try_read(&mut self.records) {
                Ok(0) => return Err(HandshakeFailure::Lost(Cause::Reset)),
                Ok(bytes) => break bytes,
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error.into()),
            }
        };
        match self.session.receive(&self.records[..bytes], &mut self.plain) {
            Ok(_closed) => Ok(()),
            Err(error) => {
                // Send the TLS alert that gives the peer the reason.
                drop(self.flush().await);
                Err(HandshakeFailure::Tls(error))
            }
        }
    }

    async fn flush(&mut self) -> Result<(), HandshakeFailure> {
        while self.session.write_to(&mut self.stream.writer())? == WriteStatus::Blocked {
            self.stream.writable().await?;
        }
        Ok(())
    }
}
