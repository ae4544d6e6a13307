//! Checkers for safety properties over recorded histories.
//!
//! A test that inspects only the final state misses transient violations, such as a lock that
//! briefly had two holders. So tests record a history, and a checker reads it afterwards. Each
//! checker is a pure function for one named property, cites its source, and is tested with forged
//! histories that it must reject. Simulations, process tests and namespace tests share the
//! checkers, and `purlin chaos` runs them on what its clients observed. Your tests can use them
//! too.
//!
//! - [`convergence`]: after healing, all replicas are equal
//! - [`updates`]: no write is lost, and no removed write reappears
//! - [`linearizability`]: every operation takes effect at one moment between invocation and return
//! - [`serializability`]: transactions take effect one at a time, in an order that respects real time
//! - [`ownership`]: at most one owner at any time
//! - [`fencing`]: tokens increase, and no older token is accepted after a newer one
//! - [`coordination`]: the combined checks for a service with keys, locks and sequences

pub mod convergence;
pub mod coordination;
mod deprecated;
pub mod fencing;
pub mod linearizability;
pub mod ownership;
pub mod serializability;
pub mod updates;
