//! Starts operations at a fixed rate, whether or not the earlier ones have ended (an open loop).
//!
//! A latency counts from the planned start of its operation. A stall therefore shows in every
//! operation that was due meanwhile, and there is no coordinated omission.

use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use purlin_core::Rng;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use crate::failure::Fallible;

/// The operations in flight while the peak is measured.
const IN_FLIGHT_AT_PEAK: usize = 256;
/// The most operations in flight at a fixed rate. Further ones wait, which adds to their latency.
const IN_FLIGHT_MAX: usize = 1_024;
/// An operation that takes longer has failed.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Creates the future of the next operation.
pub(crate) type Operation = Box<dyn FnMut() -> BoxFuture<'static, Fallible<()>> + Send>;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Rate {
    /// Operations a second, evenly spaced.
    Fixed(f64),
    /// As many operations as possible, with [`IN_FLIGHT_AT_PEAK`] in flight.
    Peak,
}

/// The result of one run. The latencies include those of failed operations.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(crate) done: u64,
    pub(crate) failed: u64,
    pub(crate) first_error: Option<String>,
    /// The time until the last operation ended.
    pub(crate) elapsed: Duration,
    pub(crate) p99: Duration,
    pub(crate) p999: Duration,
}

/// Starts operations as tasks of `runtime` for `length`, and waits until all have ended.
///
/// The calling thread keeps the schedule, because tokio's timer has steps of 1 ms. The thread wakes
/// about 0.1 ms late, and then starts all operations that are due.
pub(crate) fn run(
    runtime: &Handle,
    operation: &mut Operation,
    rate: Rate,
    length: Duration,
) -> Summary {
    let (sender, ended) = channel();
    let (mut summary, mut latencies) = (Summary::default(), Vec::new());
    let mut record = |(latency, result): (Duration, Fallible<()>)| {
        latencies.push(latency);
        match result {
            Ok(()) => summary.done += 1,
            Err(error) => {
                summary.failed += 1;
                summary.first_error.get_or_insert_with(|| error.to_string());
            }
        }
    };
    // Loads that run side by side would otherwise start their operations in bursts.
    let phase = (Rng::from_os().next_u64() % 1_000) as f64 / 1_000.0;
    let (began, mut in_flight) = (Instant::now(), 0);
    for number in 0_u64.. {
        let (offset, limit) = match rate {
            Rate::Fixed(rate) => {
                (Duration::from_secs_f64((number as f64 + phase) / rate), IN_FLIGHT_MAX)
            }
            Rate::Peak => (began.elapsed(), IN_FLIGHT_AT_PEAK),
        };
        if offset >= length {
            break;
        }
        let planned = began + offset;
        std::thread::sleep(planned.saturating_duration_since(Instant::now()));
        if in_flight == limit {
            record(ended.recv().expect("this thread holds a sender"));
            in_flight -= 1;
        }
        let (future, sender) = (operation(), sender.clone());
        runtime.spawn(async move {
            let result = tokio::time::timeout(TIMEOUT, future).await;
            let result = result.unwrap_or_else(|elapsed| Err(elapsed.into()));
            drop(sender.send((planned.elapsed(), result)));
        });
        in_flight += 1;
    }
    drop(sender);
    for _ in 0..in_flight {
        record(ended.recv().unwrap_or_else(|_| (TIMEOUT, Err("the operation panicked".into()))));
    }
    let elapsed = began.elapsed();
    latencies.sort_unstable();
    let quantile = |per_mille| latencies.get(latencies.len() * per_mille / 1_000).copied();
    let [p99, p999] = [990, 999].map(|per_mille| quantile(per_mille).unwrap_or_default());
    Summary { elapsed, p99, p999, ..summary }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{Operation, Rate, Summary};
    use crate::failure::Fallible;
    use crate::worker::runtime;

    /// Runs 200 operations. `start` gets their numbers on the thread that keeps the schedule.
    fn run(start: fn(u32) -> Fallible<()>) -> Summary {
        let mut number = 0;
        let mut operation: Operation = Box::new(move || {
            number += 1;
            Box::pin(std::future::ready(start(number)))
        });
        let length = Duration::from_millis(100);
        super::run(runtime().unwrap().handle(), &mut operation, Rate::Fixed(2_000.0), length)
    }

    #[test]
    fn a_stall_counts_for_the_operations_that_were_due_meanwhile() {
        let summary = run(|number| {
            if number == 1 {
                std::thread::sleep(Duration::from_millis(50));
            }
            Ok(())
        });
        // The p99 is the second longest latency, so it is not that of the stalled operation alone.
        assert!(summary.p99 >= Duration::from_millis(49), "{summary:?}");
        assert_eq!(summary.done, 200);
    }

    #[test]
    fn failed_operations_are_counted() {
        let summary = run(|number| if number % 50 == 0 { Err("full".into()) } else { Ok(()) });
        assert_eq!((summary.done, summary.failed), (196, 4));
        assert_eq!(summary.first_error.as_deref(), Some("full"));
    }
}
