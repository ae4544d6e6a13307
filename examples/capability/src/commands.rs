//! `purlin notes`.

use purlin_command::{Client, CommandResult, Commands, Group, Output, Tone, table};

use crate::routes::{List, Note, Put};

#[derive(clap::Subcommand)]
enum Command {
    /// Write and list the notes of a node
    #[command(subcommand)]
    Notes(NotesCommand),
}

#[derive(clap::Subcommand)]
enum NotesCommand {
    /// Add or replace a note
    Put {
        /// The name of the note
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        title: String,
        /// Its content
        text: String,
    },
    /// List the notes
    Ls,
}

/// Returns the commands.
pub fn commands() -> Commands {
    Commands::new(Group::Data, run)
}

async fn run(
    client: &Client,
    Command::Notes(command): &Command,
    output: &mut Output,
) -> CommandResult {
    match command {
        NotesCommand::Put { title, text } => {
            client.call(Put::new(title), &Note { text: text.clone() }).await
        }
        NotesCommand::Ls => {
            let listing = client.call(List::new(), ()).await?;
            if output.is_json() {
                return output.json(&listing);
            }
            let row = |(title, text)| vec![(Tone::Strong, title), (Tone::Quiet, text)];
            table(&["TITLE", "TEXT"], &Vec::from_iter(listing.notes.into_iter().map(row)), output)
        }
    }
}
