//! Tests of the public interface, with paused time.

mod admission;
mod calls;

use std::time::Duration;

use tokio::time::sleep;

use crate::*;

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn guard(policy: Policy) -> Guard {
    Guard::new("db", policy)
}
