//! The bound on everything that a machine writes to the log or to a snapshot.

use minicbor::{Decode, Encode};

/// A type that can be stored on disk. Its fields are numbered, so a later release can add more.
///
/// Implemented by everything that has `minicbor`'s `Encode` and `Decode`; usually derived.
pub trait Stored: Encode<()> + for<'b> Decode<'b, ()> + Send + 'static {}

impl<T: Encode<()> + for<'b> Decode<'b, ()> + Send + 'static> Stored for T {}
