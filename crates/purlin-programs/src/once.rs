//! Runs a program once under a guard, without a supervisor, and returns its output.

use std::{
    future::pending,
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use nix::sys::signal::Signal;
use parking_lot::Mutex;
use tokio::io::AsyncReadExt as _;

use crate::{
    ExecArgs, LogStream,
    run::{self, Outcome, Pipe, Watchdog},
    server::signal,
};

/// The number of bytes kept from the end of each output stream.
pub const OUTPUT_BYTES_MAX: usize = 32 << 10;
/// The size of a program's standard input, in bytes.
pub const INPUT_BYTES_MAX: usize = 16 << 20;
/// How long descendants may outlive the program, so that one such as `tee` can flush its output.
const LINGER_MS: u64 = 1_000;

/// Receives output. It must not block.
pub type OutputSink = Arc<dyn Fn(&[u8]) + Send + Sync>;

/// The result of [`ExecArgs::run_once`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Exited {
    /// The exit status, or `None` if the program was killed.
    pub status: Option<i32>,
    /// How the program ended, such as `exit status 3` or `killed by SIGSEGV`.
    pub description: String,
    /// The end of standard output.
    pub stdout: Tail,
    /// The end of standard error.
    pub stderr: Tail,
}

/// The last [`OUTPUT_BYTES_MAX`] bytes of a stream.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Tail {
    /// The bytes that were kept.
    pub bytes: Vec<u8>,
    /// The number of earlier bytes that were dropped.
    pub dropped: u64,
}

impl Tail {
    /// Appends `bytes`, and drops the oldest bytes above the limit.
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
        let excess = self.bytes.len().saturating_sub(OUTPUT_BYTES_MAX);
        self.bytes.drain(..excess);
        self.dropped += excess as u64;
    }
}

impl ExecArgs {
    /// Runs the program with the additional `variables` until it and its descendants have exited.
    ///
    /// The program receives its stop signal when `stop` resolves, and `SIGKILL` after its grace
    /// period. The guard kills it if this process dies, or is paused for longer than `pause_max`,
    /// which must exceed a second. Descendants are killed a second after the program has exited.
    ///
    /// # Errors
    /// The reason why the program did not start.
    ///
    /// # Cancel safety
    /// Dropping the future kills the program and its descendants.
    pub async fn run_once(
        &self,
        variables: &[(&str, String)],
        pause_max: Duration,
        stop: Pin<&mut (dyn Future<Output = ()> + Send + '_)>,
    ) -> Result<Exited, String> {
        self.run_once_copying(variables, pause_max, stop, Arc::new(|_| {})).await
    }

    /// Like [`ExecArgs::run_once`], and also passes the output of both streams to `copy` as it
    /// arrives.
    ///
    /// # Errors
    /// The reason why the program did not start.
    pub async fn run_once_copying(
        &self,
        variables: &[(&str, String)],
        pause_max: Duration,
        stop: Pin<&mut (dyn Future<Output = ()> + Send + '_)>,
        copy: OutputSink,
    ) -> Result<Exited, String> {
        self.run_with(variables, pause_max, stop, Vec::new(), [Arc::clone(&copy), copy]).await
    }

    /// Like [`ExecArgs::run_once`], for a program that reads `input`, of at most [`INPUT_BYTES_MAX`].
    /// Passes its standard output to `output` as it arrives. Drop the future to stop the program.
    ///
    /// # Errors
    /// The reason why the program did not start.
    pub async fn run_once_with_input(
        &self,
        variables: &[(&str, String)],
        pause_max: Duration,
        input: Vec<u8>,
        output: OutputSink,
    ) -> Result<Exited, String> {
        self.run_with(variables, pause_max, pin!(pending()), input, [output, Arc::new(|_| {})])
            .await
    }

    /// `copies` receive standard output and standard error. For Purlin's own crates.
    #[doc(hidden)]
    pub async fn run_with(
        &self,
        variables: &[(&str, String)],
        pause_max: Duration,
        stop: Pin<&mut (dyn Future<Output = ()> + Send + '_)>,
        input: Vec<u8>,
        copies: [OutputSink; 2],
    ) -> Result<Exited, String> {
        self.check()?;
        let watchdog = Watchdog::Heartbeat(pause_max);
        let mut launch = self.launch(&watchdog);
        (launch.linger_ms, launch.input) = (LINGER_MS, input);
        for (name, value) in variables {
            launch.env.push((name.as_bytes().to_vec(), value.as_bytes().to_vec()));
        }
        let [stdout, stderr] = <[Arc<Mutex<Tail>>; 2]>::default();
        let read = |pipe, stream| {
            let (tail, copy) = if stream == LogStream::Out {
                (&stdout, &copies[0])
            } else {
                (&stderr, &copies[1])
            };
            tokio::spawn(read_tail(pipe, Arc::clone(tail), Arc::clone(copy)))
        };
        let connected = run::connect(self.host.guard.command(&self.name), launch, watchdog, &read);
        let (connection, signals) = connected.await.map_err(|error| error.to_string())?;
        let forward_stop = async {
            stop.await;
            signals.send(signal(self.spec.stop_signal)).await.ok();
            tokio::time::sleep(self.spec.grace).await;
            signals.send(Signal::SIGKILL).await.ok();
            pending().await
        };
        let outcome = tokio::select! {
            biased;
            outcome = connection.until_end() => outcome,
            never = forward_stop => never,
        };
        let status = match outcome {
            Outcome::Ended(end) => end.status,
            Outcome::GuardLost => None,
        };
        let [stdout, stderr] = [stdout, stderr].map(|tail| std::mem::take(&mut *tail.lock()));
        Ok(Exited { status, description: outcome.to_string(), stdout, stderr })
    }
}

async fn read_tail(mut pipe: Pipe, tail: Arc<Mutex<Tail>>, copy: OutputSink) {
    let mut buffer = vec![0; OUTPUT_BYTES_MAX];
    while let Ok(count @ 1..) = pipe.read(&mut buffer).await {
        tail.lock().push(&buffer[..count]);
        copy(&buffer[..count]);
        if count == buffer.len() {
            // Limits a flood to about 30 MB/s, so that reading it does not occupy a core.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}
