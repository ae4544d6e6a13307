//! Detects memory pressure on this node.

use std::{
    sync::{Weak, atomic::Ordering},
    time::Duration,
};

use super::{Service, Shell};
use crate::core::Input;

/// Polling interval for memory usage.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Service {
    /// Polls memory usage against `high` until the node stops.
    pub(crate) fn limit_memory(&self, high: u64, used: impl Fn() -> Option<u64> + Send + 'static) {
        let service = Weak::clone(&self.weak);
        tokio::spawn(async move {
            loop {
                {
                    let Some(service) = service.upgrade() else { return };
                    let is_low_on_memory = used().is_some_and(|used| used > high);
                    if service.is_low_on_memory.swap(is_low_on_memory, Ordering::SeqCst)
                        != is_low_on_memory
                    {
                        tracing::info!(is_low_on_memory, high, "memory pressure changed");
                        service
                            .all()
                            .iter()
                            .for_each(|shell| shell.apply_memory_pressure(&service));
                    }
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
    }
}

impl Shell {
    pub(super) fn apply_memory_pressure(&self, service: &Service) {
        let is_low_on_memory = service.is_low_on_memory.load(Ordering::SeqCst);
        self.step(service, Input::ShortOfMemory(is_low_on_memory));
    }
}
