//! A program written against release 0.1.0 compiles and works.
//!
//! Add to these files for each release. Never edit them to fit a change of the library: users cannot
//! be asked to make that edit.

#![allow(deprecated, reason = "released names stay as deprecated aliases")]

mod paths;
mod program;
