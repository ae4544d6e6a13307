//! The `purlin` binary: a ready-made node, and client commands for running nodes.

fn main() -> std::process::ExitCode {
    purlin_cli::Program::new().run()
}
