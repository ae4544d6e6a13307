//! Former names, kept so that programs written for earlier releases compile.

use crate::Response;

/// The former name of [`Response`].
#[deprecated(note = "renamed to `Response`")]
pub type Answer<'a> = Response<'a>;
