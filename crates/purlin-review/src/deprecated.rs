//! Former names, kept so that programs written for earlier releases compile.

#[doc(hidden)]
pub use crate::OperatorAnswer as Answer;
