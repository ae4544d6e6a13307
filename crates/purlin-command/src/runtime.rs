//! The runtime of client commands.

use futures_util::future::LocalBoxFuture;

use crate::exit::Failure;

/// Runs a client command on a single-threaded runtime. A node builds its own multi-threaded one.
pub fn on_runtime<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    block_on(Box::pin(work))
}

/// Takes a boxed future, so that the runtime's code is not compiled once per command.
fn block_on<T>(work: LocalBoxFuture<'_, Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::NotDone(format!("cannot start: {error}")))?;
    let done = runtime.block_on(work);
    // A thread may be blocked reading a terminal; it must not keep the process alive.
    runtime.shutdown_background();
    done
}
