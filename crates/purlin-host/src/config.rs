//! Configuration keys, their checked values and their problems.
//!
//! The crate `purlin` reads the file, the environment and the flags into [`Settings`].

mod error;
mod key;
#[doc(hidden)]
pub mod log_filter;
#[cfg(feature = "cluster")]
#[doc(hidden)]
pub mod revision;
mod settings;
#[doc(hidden)]
pub mod value;

#[doc(hidden)]
pub use self::settings::Secrets;
pub use self::{
    error::{ConfigError, Problem},
    key::{KeySpec, Kind},
    settings::{Origin, Settings},
};
