//! Runs a node until the process receives a signal.

use std::{io, time::Duration};

use futures_util::future::{FutureExt as _, maybe_done};
use purlin_host::node::Stage;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    time::{Instant, timeout},
};

use super::{Node, notify};

/// Signals within this interval count as one request. `timeout` and some supervisors signal a
/// process and then its process group. A user does not press Ctrl-C twice this quickly.
const SIGNAL_DEBOUNCE: Duration = Duration::from_millis(250);

/// Why [`Node::until_signal`] returned.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Stop {
    /// The node has drained and left.
    Drained,
    /// A second signal arrived before the drain finished. Accepted work may be lost.
    AtOnce,
    /// Another process has this node's name, so this node has shut down.
    Superseded,
}

impl Node {
    /// Runs until Ctrl-C or SIGTERM, then drains. A second signal makes it return immediately. Also
    /// returns when another caller has drained the node, or when another process has its
    /// name.
    ///
    /// SIGHUP reloads the certificates and gossip keys, like [`Node::reload_credentials`], and the
    /// [configuration](crate::settings::LiveSettings::reload_with). If the
    /// terminal of the process was closed, SIGHUP starts a drain instead.
    ///
    /// If `NOTIFY_SOCKET` is set, as under systemd with `Type=notify`, this reports that the node
    /// is ready. It then reports the node's status, and extends the stop timeout during the drain.
    ///
    /// # Errors
    /// Fails if the signal handlers cannot be installed. The node keeps running.
    pub async fn until_signal(&self) -> io::Result<Stop> {
        self.serve_until_signal(self.stop_requested().map(Ok)).await
    }

    /// Like [`Node::until_signal`], but also runs `server` and lets it finish before the drain.
    ///
    /// 1. A signal resolves [`Node::stop_requested`], on which `server` must stop accepting.
    /// 2. `server` finishes its open requests, while all services of the node still work.
    /// 3. The node drains and leaves.
    ///
    /// The node also drains if `server` ends without a signal. A direct call of [`Node::drain`] or
    /// [`Node::shutdown`] does not wait for `server`.
    ///
    /// ```no_run
    /// # async fn serve(_: impl Future<Output = ()> + Send + 'static) -> std::io::Result<()> { Ok(()) }
    /// # async fn run(node: purlin::Node) -> std::io::Result<()> {
    /// // With axum: axum::serve(listener, app).with_graceful_shutdown(node.stop_requested())
    /// let server = serve(node.stop_requested());
    /// node.serve_until_signal(server).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Limits
    /// Steps 2 and 3 share `node.drain_deadline`. `server` is dropped after half of it.
    ///
    /// # Errors
    /// Returns the error of `server` after the drain. Fails immediately, with the node still
    /// running, if the signal handlers cannot be installed.
    pub async fn serve_until_signal(
        &self,
        server: impl IntoFuture<Output = io::Result<()>>,
    ) -> io::Result<Stop> {
        // Listen first: the service manager may send a signal as soon as the node is ready.
        let signals = Signals::listen()?;
        tokio::select! {
            biased;
            never = notify::report(self) => match never {},
            stop = self.serve_and_drain(server, signals) => stop,
        }
    }

    async fn serve_and_drain(
        &self,
        server: impl IntoFuture<Output = io::Result<()>>,
        mut signals: Signals,
    ) -> io::Result<Stop> {
        let mut server = Box::pin(maybe_done(server.into_future()));
        let is_signalled = tokio::select! {
            biased;
            () = signals.next(self) => true,
            () = self.stop_requested() => false,
            () = self.cluster().superseded() => {
                tracing::error!(node = %self.id(), "another process has this node's name; shutting down");
                self.shutdown().await;
                return Ok(Stop::Superseded);
            }
            () = &mut server => false,
        };
        self.request_stop();
        let (started, deadline) = (Instant::now(), self.settings().current().node.drain_deadline);
        let stopped = async {
            if timeout(deadline / 2, &mut server).await.is_err() {
                tracing::warn!("the server still has open requests; draining anyway");
            }
            let served = server.as_mut().take_output().unwrap_or(Ok(()));
            drop(server);
            // Only a signal may shorten a drain that another caller has started.
            if is_signalled || self.host().stage() < Stage::Stopping {
                self.drain(Some(deadline.saturating_sub(started.elapsed()))).await;
            }
            self.stopped().await;
            served.map(|()| Stop::Drained)
        };
        let second_signal = async {
            if !is_signalled {
                signals.next(self).await;
                let node = self.clone();
                tokio::spawn(async move { node.drain(None).await });
            }
            tracing::info!("draining; a second signal stops at once");
            let first_at = Instant::now();
            while first_at.elapsed() < SIGNAL_DEBOUNCE {
                signals.next(self).await;
            }
        };
        tokio::select! {
            biased;
            stop = stopped => stop,
            () = second_signal => Ok(Stop::AtOnce),
        }
    }
}

/// Listens for Ctrl-C, SIGTERM and SIGHUP.
struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
    /// Whether the process started with a terminal and has not yet detected that it closed.
    has_terminal: bool,
}

/// Whether any standard stream is a terminal. Returns false once the terminal is closed.
fn has_terminal() -> bool {
    use io::IsTerminal as _;
    io::stdin().is_terminal() || io::stdout().is_terminal() || io::stderr().is_terminal()
}

impl Signals {
    fn listen() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: signal(SignalKind::hangup())?,
            has_terminal: has_terminal(),
        })
    }

    /// Waits for the next stop request. Until then, SIGHUP reloads the credentials of `node`.
    async fn next(&mut self, node: &Node) {
        loop {
            tokio::select! {
                biased;
                _ = self.interrupt.recv() => return,
                _ = self.terminate.recv() => return,
                _ = self.hangup.recv() => {}
            }
            if self.has_terminal && !has_terminal() {
                // The shell and the kernel may both send SIGHUP. Count them as one request.
                self.has_terminal = false;
                return;
            }
            node.settings().reload_on_signal();
            tracing::info!("SIGHUP: reading certificates and gossip keys again");
            if let Err(error) = node.reload_credentials() {
                tracing::warn!(%error, "the previous certificates and keys stay in use");
            }
        }
    }
}
