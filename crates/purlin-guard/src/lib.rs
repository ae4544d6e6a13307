//! Deadlines, retry budgets, circuit breakers, bulkheads, load shedding and rate limits.
//!
//! A [`Guard`] applies the parts that its [`Policy`] sets, in any combination. It needs no node or
//! cluster. A guard never queues: it admits a call or refuses it at once, and a refused call is not
//! done. Use a mailbox or a semaphore where callers should wait.
//!
//! ```
//! # mod purlin { pub use purlin_guard as guard; }
//! # async fn read_price(_sku: &str) -> std::io::Result<u32> { Ok(12) }
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use std::time::Duration;
//! use purlin::guard::{Breaker, Guard, Policy, Retry};
//!
//! let policy = Policy::new()
//!     .deadline(Duration::from_secs(1))
//!     .retry(Retry::attempts(3))
//!     .breaker(Breaker::default());
//! let prices = Guard::new("prices", policy).idempotent();
//! assert_eq!(prices.call(|| read_price("oak-beam")).await?, 12);
//! # Ok(()) }
//! ```
//!
//! In reading order:
//! - `policy`, `error`: the settings, refusals and the classification of errors
//! - `retry`, `breaker`, `shedding`, `rate`: the parts; `admission` combines them. All are pure.
//! - `guard`: [`Guard::admit`]; `call`: [`Guard::call`]; `layer`: [`Guard::layer`] for tower
//! - `registry`, `snapshot`: the [`Guards`] of a node and their counters

mod admission;
mod breaker;
mod call;
mod error;
mod guard;
mod layer;
mod policy;
mod rate;
mod registry;
mod retry;
mod shedding;
mod snapshot;

pub use breaker::Breaker;
pub use error::{AttemptError, Classified, Completion, GuardError, Reason, Refusal};
pub use guard::{Guard, Permit};
pub use layer::{GuardLayer, GuardService};
pub use policy::Policy;
pub use purlin_core::{Advice, Outcome};
pub use rate::{Rate, RateUsage};
pub use registry::{GUARDS_MAX, Guards, RegistryError};
pub use retry::{Retry, RetryBudget};
pub use shedding::{Priority, Shedding};
pub use snapshot::{BreakerState, GuardSnapshot, ServedCalls};

#[cfg(test)]
mod tests;
