//! Integration tests of key placement.

mod placement;
