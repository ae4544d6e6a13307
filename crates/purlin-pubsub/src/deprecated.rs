//! Former names, kept so that programs written for earlier releases compile.

use crate::typed::PayloadError;

/// The former name of [`PayloadError`].
#[deprecated(note = "renamed to `PayloadError`")]
pub type NotA = PayloadError;
