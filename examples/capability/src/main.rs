//! The `purlin` command with notes.

use std::process::ExitCode;

use example_capability::{NotesCapability, commands, module};

fn main() -> ExitCode {
    let program = purlin_cli::Program::new().capability(|| NotesCapability);
    program.module(module).commands(commands()).run()
}
