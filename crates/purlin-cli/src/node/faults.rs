//! Pauses or ends the process of `purlin node` for an experiment.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use purlin::{Node, chaos::ProcessFault};

/// The exit code with which a node asks its service manager for a restart (`EX_TEMPFAIL`).
pub(crate) const RESTART_EXIT_CODE: u8 = 75;

/// Lets experiments control this process, if the node allows them. The returned function tells
/// whether an experiment has drained the node, so that it must exit with [`RESTART_EXIT_CODE`].
pub(crate) fn accept_process_faults(node: &Node) -> impl Fn() -> bool + use<> {
    let wants_restart = Arc::new(AtomicBool::new(false));
    if let Some(chaos) = node.chaos() {
        // The handler keeps the node alive, which is harmless: it lives as long as this process.
        let (node, wants_restart) = (node.clone(), Arc::clone(&wants_restart));
        chaos.on_process_fault(move |fault| match fault {
            ProcessFault::Pause(length) => pause(length),
            #[expect(clippy::exit, reason = "a crash runs no destructor")]
            ProcessFault::Kill => std::process::exit(RESTART_EXIT_CODE.into()),
            ProcessFault::Restart => {
                wants_restart.store(true, Ordering::SeqCst);
                node.request_stop();
            }
        });
    }
    move || wants_restart.load(Ordering::SeqCst)
}

/// Blocks every worker thread. Unlike `SIGSTOP`, this ends without the help of another process.
fn pause(length: Duration) {
    let (runtime, end) = (tokio::runtime::Handle::current(), Instant::now() + length);
    // Twice as many tasks as workers, because a task may be queued behind a blocked worker.
    for _ in 0..2 * runtime.metrics().num_workers() {
        runtime.spawn(
            async move { std::thread::sleep(end.saturating_duration_since(Instant::now())) },
        );
    }
}
