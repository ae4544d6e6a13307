//! Hides openraft's logs, except its errors, from the application's subscriber.
//!
//! openraft logs each message at `info`, and this crate logs the important events itself. A library
//! cannot add a filter to the subscriber. So openraft's futures are polled under a subscriber of
//! this module, which passes on all other events.

use std::{
    cell::Cell,
    env,
    future::poll_fn,
    ops::Deref,
    sync::{
        LazyLock,
        atomic::{AtomicBool, Ordering},
    },
};

use tracing::{
    Dispatch, Event, Level, Metadata, Subscriber, dispatcher,
    level_filters::LevelFilter,
    span::{Attributes, Id, Record},
    subscriber::Interest,
};

/// The id of a span that was created without asking whether it is enabled.
const NO_SPAN: u64 = u64::MAX;

static IS_SHOWN: LazyLock<AtomicBool> =
    LazyLock::new(|| env::var("RUST_LOG").is_ok_and(|filter| filter.contains("openraft")).into());

/// Shared by all groups, because creating a dispatcher visits every log statement of the process.
static FILTER: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(Filter));

thread_local! {
    /// The application's subscriber, while [`FILTER`] replaces it on this thread.
    static APPLICATION: Cell<Option<Dispatch>> = const { Cell::new(None) };
}

/// Passes all logs of the consensus engine, which have the target `openraft`, to the `tracing`
/// subscriber. By default only its errors are passed, unless `RUST_LOG` names `openraft`.
pub fn show_engine_logs() {
    IS_SHOWN.store(true, Ordering::Relaxed);
}

/// Runs a future of openraft without its logs.
pub(super) fn without_logs<F: Future>(future: F) -> impl Future<Output = F::Output> {
    let mut future = Box::pin(future);
    poll_fn(move |context| filtered(|| future.as_mut().poll(context)))
}

fn filtered<R>(run: impl FnOnce() -> R) -> R {
    if LevelFilter::current() < LevelFilter::WARN || IS_SHOWN.load(Ordering::Relaxed) {
        return run();
    }
    let application = dispatcher::get_default(Dispatch::clone);
    if application.is::<Filter>() {
        return run();
    }
    let Ok(previous) = APPLICATION.try_with(|slot| slot.replace(Some(application))) else {
        // The thread is exiting.
        return run();
    };
    let _restore = Restore(previous);
    dispatcher::with_default(&FILTER, run)
}

/// A value of openraft that logs when it is dropped.
#[derive(Clone)]
pub(super) struct DropWithoutLogs<T>(Option<T>);

impl<T> DropWithoutLogs<T> {
    pub(super) fn new(value: T) -> Self {
        Self(Some(value))
    }
}

impl<T> Deref for DropWithoutLogs<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().expect("only the drop takes the value")
    }
}

impl<T> Drop for DropWithoutLogs<T> {
    fn drop(&mut self) {
        filtered(|| self.0 = None);
    }
}

/// Runs the application's code inside [`without_logs`], so that its spans work.
pub(super) fn with_logs<R>(run: impl FnOnce() -> R) -> R {
    match &Restore(APPLICATION.take()).0 {
        Some(application) => dispatcher::with_default(application, run),
        None => run(),
    }
}

/// Sets [`APPLICATION`] when it is dropped, also in a panic.
struct Restore(Option<Dispatch>);

impl Drop for Restore {
    fn drop(&mut self) {
        APPLICATION.set(self.0.take());
    }
}

/// Passes events to [`APPLICATION`]. It has no spans, because a span can outlive the poll.
struct Filter;

fn forward<R: Default>(call: impl FnOnce(&Dispatch) -> R) -> R {
    Restore(APPLICATION.take()).0.as_ref().map(call).unwrap_or_default()
}

impl Subscriber for Filter {
    // With these two answers, a statement that no other subscriber wants stays disabled, and every
    // other statement calls `enabled`.
    fn register_callsite(&self, _: &'static Metadata<'static>) -> Interest {
        Interest::never()
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::OFF)
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let is_hidden =
            metadata.target().starts_with("openraft") && *metadata.level() != Level::ERROR;
        metadata.is_event() && !is_hidden && forward(|application| application.enabled(metadata))
    }

    fn event(&self, event: &Event<'_>) {
        forward(|application| application.event(event));
    }

    // A subscriber closes the parent of a span through the current dispatcher.
    fn try_close(&self, id: Id) -> bool {
        id != Id::from_u64(NO_SPAN) && forward(|application| application.try_close(id))
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(NO_SPAN)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
