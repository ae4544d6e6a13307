//! Stops a node: stop requests, drain and shutdown.

use std::time::Duration;

use purlin_cluster::DrainProgress;
use purlin_core::watch;
use purlin_host::node::Stage;
use purlin_process::ShutdownReport;

use super::Node;

/// How long processes may take to stop after the node has left. No caller waits for them by then.
const PROCESS_STOP_TIMEOUT: Duration = Duration::from_secs(5);

impl Node {
    /// Leaves the cluster without losing work. The node announces the drain, stops accepting work,
    /// hands off its state, finishes accepted work and leaves. It then stops all processes and
    /// closes all connections.
    ///
    /// `within` limits the time until the node leaves; `None` uses `node.drain_deadline`. A second
    /// call joins the running drain, and shortens it if the new deadline is earlier.
    ///
    /// Running jobs have half of that time to finish. The rest start elsewhere and lose no try.
    ///
    /// # Guarantees
    /// A request accepted before the drain is answered unless the deadline expires first. A later
    /// request is refused with a typed "draining" error, and its outcome is not done.
    ///
    /// # Cancel safety
    /// Dropping the future does not stop the drain.
    pub async fn drain(&self, within: Option<Duration>) -> DrainProgress {
        let within = within.unwrap_or_else(|| self.settings().current().node.drain_deadline);
        self.host().advance_to(Stage::Stopping);
        let mut first = None;
        let mut drain_result = self
            .inner
            .drain_result
            .get_or_init(|| {
                let (done, drain_result) = watch::channel(None);
                first = Some(done);
                drain_result
            })
            .clone();
        match first {
            Some(done) => {
                let node = self.clone();
                // Use a separate task, so that the drain continues if the caller is cancelled.
                tokio::spawn(async move {
                    let progress = node.cluster().drain(within).await;
                    node.stop_services().await;
                    drop(done.send_replace(Some(progress)));
                    node.host().advance_to(Stage::Stopped);
                });
            }
            None => drop(self.cluster().drain(within).await),
        }
        let progress =
            drain_result.wait_for(Option::is_some).await.ok().and_then(|progress| progress.clone());
        // The task is dropped early only when the runtime shuts down.
        progress.unwrap_or_else(|| self.cluster().drain_progress().borrow().clone())
    }

    /// Leaves the cluster immediately, without handoff or waiting for requests. Stops all processes
    /// and closes all connections. Callers of in-flight calls get the outcome unknown.
    ///
    /// # Guarantees
    /// Local writes to replicated data reach the other members first, unless that takes longer than
    /// half a second. After this method or [`Node::drain`] returns, the node no longer writes to
    /// the data dir, and another node may use it.
    pub async fn shutdown(&self) {
        self.host().leave(Duration::ZERO).await;
        // An error means that membership has already stopped, so there is no leave to announce.
        self.cluster().leave().await.ok();
        self.stop_services().await;
        self.host().advance_to(Stage::Stopped);
    }

    /// Waits until a drain or shutdown has stopped the node, regardless of what requested it.
    ///
    /// # Cancel safety
    /// Cancel safe: waiting has no side effects.
    pub async fn stopped(&self) {
        self.host().reached(Stage::Stopped).await;
    }

    /// Returns a future that resolves as soon as a stop is requested, before the node has stopped.
    /// Pass it to an HTTP server as its graceful shutdown signal; see [`Node::serve_until_signal`].
    ///
    /// A stop is requested by [`Node::request_stop`], [`Node::drain`], [`Node::shutdown`], dropping
    /// the node, or a signal while [`Node::until_signal`] or [`Node::serve_until_signal`] runs.
    ///
    /// # Cancel safety
    /// Cancel safe: waiting has no side effects.
    pub fn stop_requested(&self) -> impl Future<Output = ()> + Send + use<> {
        self.host().reached(Stage::StopRequested)
    }

    /// Requests a stop, like SIGTERM. [`Node::stop_requested`] resolves, and a running
    /// [`Node::until_signal`] drains the node.
    pub fn request_stop(&self) {
        self.host().advance_to(Stage::StopRequested);
    }

    /// Stops all processes and services and closes all connections. Runs after the node has left.
    async fn stop_services(&self) {
        super::name_conflict::mark_if_refused(self).await;
        let ShutdownReport { killed, stuck, .. } = self.host().stop(PROCESS_STOP_TIMEOUT).await;
        if killed + stuck > 0 {
            tracing::warn!(killed, stuck, "some processes did not stop in time");
        }
    }
}
