//! The lower bound for a remote call: a 16-byte round trip over a bare tokio TCP connection.
//!
//! Configuration: two processes on loopback, `TCP_NODELAY` on both ends, no TLS, no framing, both
//! ends in spawned tasks of the runtime that every Rust contender uses.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::deployment::Deployment;
use crate::failure::Failure;
use crate::harness::Harness;
use crate::worker::{Arguments, Worker, runtime};

/// The same size as the other contenders' remote call payload.
const PAYLOAD: [u8; 16] = [7; 16];

/// An echo server and one client that waits for each answer.
pub(crate) fn start(harness: &Harness) -> Result<Deployment, Failure> {
    let server = harness.role("echo-server", &[])?;
    let client = harness.role("echo-client", &[&server.ready])?;
    Ok(Deployment::with_driver(client).passive(server))
}

/// Echoes one connection, 16 bytes at a time.
pub(crate) fn server(worker: &mut Worker, _: &Arguments) -> Result<(), Failure> {
    let runtime = runtime()?;
    let listener =
        runtime.block_on(TcpListener::bind("127.0.0.1:0")).map_err(Failure::os("listening"))?;
    worker.ready(&listener.local_addr().map_err(Failure::os("reading the port"))?.to_string());
    runtime.spawn(async move {
        let (mut stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let mut buffer = PAYLOAD;
        loop {
            stream.read_exact(&mut buffer).await?;
            stream.write_all(&buffer).await?;
        }
        #[expect(unreachable_code, reason = "gives the block its error type")]
        Ok::<(), std::io::Error>(())
    });
    while worker.next_round().is_some() {}
    Ok(())
}

/// Sends one payload at a time and waits for its echo.
pub(crate) fn client(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let runtime = runtime()?;
    let address = arguments.address(0)?;
    let mut stream =
        runtime.block_on(TcpStream::connect(address)).map_err(Failure::os("connecting"))?;
    stream.set_nodelay(true).map_err(Failure::os("setting TCP_NODELAY"))?;
    worker.ready("");
    while let Some(trips) = worker.next_round() {
        let round = runtime.spawn(async move {
            let mut buffer = PAYLOAD;
            let mut done: u64 = 0;
            for _ in 0..trips {
                stream.write_all(&PAYLOAD).await?;
                stream.read_exact(&mut buffer).await?;
                done += u64::from(buffer == PAYLOAD);
            }
            Ok::<_, std::io::Error>((stream, done))
        });
        let done;
        (stream, done) = runtime
            .block_on(round)
            .map_err(Failure::role("echoing"))?
            .map_err(Failure::os("echoing"))?;
        worker.done(done);
    }
    Ok(())
}
