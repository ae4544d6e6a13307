//! Builds and runs the command-line program.

use std::{cell::RefCell, ffi::OsStr, fmt, path::PathBuf, process::ExitCode};

use purlin::host::Capability;
use purlin_command::{
    CommandResult, Commands, Failure, Output, OutputForm, output::memory::Written,
};
use purlin_server::module::Module;

use crate::{
    commands,
    node::Extensions,
    parser::{Invocation, Parser},
};

/// The `purlin` command, with the capabilities, routes and commands that you add.
///
/// ```no_run
/// fn main() -> std::process::ExitCode {
///     purlin_cli::Program::new().run()
/// }
/// ```
#[derive(Debug, Default)]
#[must_use]
pub struct Program {
    extensions: Extensions,
    commands: Commands,
}

impl Program {
    /// Creates the program with all of Purlin's own capabilities and commands.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a capability to the node, and its keys to the configuration.
    ///
    /// `create` is called only by the commands that run a node.
    pub fn capability<C: Capability>(mut self, create: impl Fn() -> C + 'static) -> Self {
        self.extensions.add_capability(create);
        self
    }

    /// Adds the endpoints of a module to the node's HTTP API.
    ///
    /// `create` is called only by the commands that run a node.
    pub fn module(mut self, create: impl Fn() -> Module + 'static) -> Self {
        self.extensions.add_module(create);
        self
    }

    /// Adds commands. The help lists them after Purlin's own commands of the same group.
    pub fn commands(self, commands: Commands) -> Self {
        Self { commands: self.commands.merge(commands), ..self }
    }

    /// Parses the arguments of this process, runs the command and returns its exit code.
    ///
    /// Call this first in `main`, outside a tokio runtime. Some commands re-execute the binary, for
    /// example `up` for each node, so earlier code in `main` runs in those processes too.
    ///
    /// # Panics
    /// If two commands have the same name.
    pub fn run(self) -> ExitCode {
        // Check this first: a node re-executes this binary as the guard of each program that it runs.
        if let Some(code) = purlin::programs::guarded() {
            return code;
        }
        let commands = commands::built_in(self.extensions).merge(self.commands);
        if let Some(code) = commands.run_before_parsing() {
            return code;
        }
        #[cfg(target_os = "linux")]
        if let Some(code) = crate::init::run_if_pid_1() {
            return code;
        }
        let parser = Parser::new(commands);
        match parser.parse(std::env::args_os()) {
            Ok(invocation) => execute(invocation),
            Err(error) => report_usage(&parser, &error),
        }
    }
}

/// Runs Purlin's commands inside the current process and runtime, which may be simulated.
#[doc(hidden)]
pub struct Shell {
    parser: Parser,
    root: RefCell<clap::Command>,
}

impl Default for Shell {
    fn default() -> Self {
        let parser = Parser::new(commands::built_in(Extensions::default()));
        Self { root: RefCell::new(parser.command()), parser }
    }
}

impl Shell {
    /// Runs the command with these arguments. Only commands that call a node are supported.
    pub async fn run(&self, arguments: impl Iterator<Item = String>) -> (CommandResult, Written) {
        let line = std::iter::once("purlin".to_owned()).chain(arguments);
        self.parser.call(&self.root, line.collect()).await
    }
}

impl fmt::Debug for Shell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shell").finish_non_exhaustive()
    }
}

/// Returns the name of this binary, for hints. A binary with more capabilities may have its own.
pub(crate) fn name() -> String {
    let path = std::env::args_os().next().map(PathBuf::from).unwrap_or_default();
    path.file_name().and_then(OsStr::to_str).unwrap_or("purlin").to_owned()
}

fn execute(Invocation { global, action }: Invocation<'_>) -> ExitCode {
    let mut output = Output::new(global.output);
    match action(&global, &mut output).and_then(|()| output.flush()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            // Output produced before the failure is still valid.
            drop(output.flush());
            output.failure(&failure);
            failure.code()
        }
    }
}

/// Prints a usage error or the requested help, and returns the exit code.
fn report_usage(parser: &Parser, error: &clap::Error) -> ExitCode {
    let is_error = error.use_stderr();
    if is_error && parser.wants_json(std::env::args_os()) {
        let text = error.render().to_string();
        let text = text.strip_prefix("error: ").unwrap_or(&text).trim_end();
        let failure = Failure::Usage(text.to_owned());
        Output::new(OutputForm::Json).failure(&failure);
        return failure.code();
    }
    // The output stream may be closed, and there is nowhere to report that.
    drop(error.print());
    if is_error { ExitCode::from(2) } else { ExitCode::SUCCESS }
}
