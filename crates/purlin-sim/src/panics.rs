//! Records task panics, which tokio catches but a simulation must report.

use std::{
    cell::RefCell,
    panic::{self, PanicHookInfo},
    sync::Once,
};

thread_local! {
    static SEEN: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Installs a panic hook that records the panic in a thread-local and then calls the previous hook.
pub(crate) fn watch() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            remember(info);
            before(info);
        }));
    });
}

fn remember(info: &PanicHookInfo<'_>) {
    let text = info.to_string();
    // The thread-local is unavailable while the thread exits, when it would not be read anyway.
    SEEN.try_with(|seen| {
        seen.borrow_mut().get_or_insert(text);
    })
    .ok();
}

/// Returns the first panic on this thread since the previous call.
pub(crate) fn take() -> Option<String> {
    SEEN.take()
}
