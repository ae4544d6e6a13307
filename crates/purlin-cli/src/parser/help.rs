//! The commands that describe the command line itself.

use std::path::PathBuf;

use clap::Subcommand;
use purlin_command::{CommandResult, Output};

use super::Parser;
use crate::{man, program};

#[derive(Debug, Subcommand)]
pub(super) enum HelpCommand {
    /// Write a man page for each command
    #[command(after_help = "\
Examples:
  purlin man ~/.local/share/man/man1             then: man purlin-kv-put")]
    Man {
        /// Directory for the pages; created if it is missing
        dir: PathBuf,
    },
    /// Print a completion script
    #[command(after_help = "\
Examples:
  purlin completions bash > /etc/bash_completion.d/purlin
  purlin completions zsh  > ~/.zfunc/_purlin
  purlin completions fish > ~/.config/fish/completions/purlin.fish")]
    Completions {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
}

pub(super) fn run(parser: &Parser, command: &HelpCommand, output: &mut Output) -> CommandResult {
    match command {
        HelpCommand::Man { dir } => man::write_pages(parser, dir, output),
        HelpCommand::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut parser.command(), program::name(), &mut script);
            output.bytes_line(&script)
        }
    }
}
