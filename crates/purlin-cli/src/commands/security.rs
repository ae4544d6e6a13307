//! The commands for tokens, certificates and the audit log.

use clap::Subcommand;
use purlin_command::{Client, CommandResult, Commands, Global, Group, Output, on_runtime};

use crate::{
    args::{AuditCommand, CertCommand, TokenCommand},
    audit, cert, token,
};

pub(super) fn commands() -> Commands {
    Commands::without_runtime(Group::Security, run)
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create, list and revoke the tokens of the HTTP API, and join tokens
    #[command(subcommand)]
    Token(TokenCommand),
    /// Create and inspect the certificates that nodes use to authenticate each other
    #[command(
        subcommand,
        after_help = "\
Create the credentials of a new cluster:
  purlin cert new-ca --out ca
  purlin cert gossip-key --out gossip.key
  purlin cert issue n1 --ca ca --out n1"
    )]
    Cert(CertCommand),
    /// List and verify the record of administrative requests
    #[command(subcommand)]
    Audit(AuditCommand),
}

fn run(global: &Global, command: &Command, output: &mut Output) -> CommandResult {
    match command {
        Command::Token(command) => on_runtime(token::token(&Client::new(global)?, command, output)),
        Command::Cert(command) => cert::run(command, output),
        Command::Audit(command) => on_runtime(audit::audit(global, command, output)),
    }
}
