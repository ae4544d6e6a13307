//! Integration tests of processes, supervisors and `#[server]`.

mod processes;
mod server_forms;
mod server_macro;
mod supervisors;
