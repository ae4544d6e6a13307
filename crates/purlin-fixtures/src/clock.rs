//! A clock whose wall time a test can move.

use std::sync::atomic::{AtomicI64, Ordering};

use purlin_core::{Clock, Instant, SystemClock, WallTime};

/// The system's clock, with an offset on the wall time. The offset starts at zero.
#[derive(Debug, Default)]
pub struct JumpingClock {
    system: SystemClock,
    offset_ms: AtomicI64,
}

impl JumpingClock {
    /// Moves the wall time by `millis`, backwards if it is negative.
    pub fn jump(&self, millis: i64) {
        self.offset_ms.fetch_add(millis, Ordering::SeqCst);
    }
}

impl Clock for JumpingClock {
    fn now(&self) -> Instant {
        self.system.now()
    }

    fn wall(&self) -> WallTime {
        let offset_ms = self.offset_ms.load(Ordering::SeqCst);
        WallTime::from_millis(self.system.wall().as_millis().saturating_add_signed(offset_ms))
    }
}
