//! `purlin cells`: the federation, its exports, its tenants and their keys.

mod args;
mod keys;
mod status;
mod tenants;

use std::time::Duration;

use clap::Subcommand;
use purlin_api::cells as api;
use purlin_command::{Client, CommandResult, Commands, Failure, Group, Output, output::report};

use self::args::CellsCommand;

/// Longer than a node repeats the requests of one command.
const WITHIN: Duration = Duration::from_secs(30);

/// Returns the command `cells`.
pub fn commands() -> Commands {
    Commands::new(Group::Cluster, run)
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Connect clusters as cells: exports, the homes of tenants, failover, and global keys
    #[command(subcommand)]
    Cells(CellsCommand),
}

async fn run(
    client: &Client,
    Command::Cells(command): &Command,
    output: &mut Output,
) -> CommandResult {
    let client = &client.preferring_ready().await;
    let (changed, line) = match command {
        CellsCommand::Ls => return status::ls(client, output).await,
        CellsCommand::Home(args) => return tenants::home(client, args, output).await,
        CellsCommand::Failover(args) => return tenants::failover(client, args, output).await,
        CellsCommand::Lost { tenant, discard: false } => {
            return tenants::lost(client, tenant, output).await;
        }
        CellsCommand::Keys(command) => return keys::run(client, command, output).await,
        CellsCommand::Lost { tenant, discard: true } => {
            let discarded = client.call_within(api::DiscardLost::new(tenant), (), WITHIN).await?;
            (discarded, format!("discarded the lost writes of {tenant}"))
        }
        CellsCommand::Remove { tenant, yes_lose: false } => {
            let text = format!(
                "this would delete all keys of {tenant} in all cells: repeat it with --yes-lose"
            );
            return Err(Failure::NotDone(text));
        }
        CellsCommand::Remove { tenant, yes_lose: true } => {
            return tenants::remove(client, tenant, output).await;
        }
        CellsCommand::Export { name, direction, cells, budget, no_compress, copied_as } => {
            let cells = (!cells.is_empty()).then(|| cells.join(","));
            let endpoint = api::PutExport::new(name)
                .direction(direction)
                .cells(cells.as_deref())
                .copied_as(copied_as.as_deref());
            let declared = client
                .call_within(endpoint.budget(budget).compress(!no_compress), (), WITHIN)
                .await?;
            (
                declared,
                format!("this cell declares {name}; it crosses to the cells that declare it too"),
            )
        }
        CellsCommand::Unexport { name } => (
            client.call_within(api::RemoveExport::new(name), (), WITHIN).await?,
            format!("removed {name}"),
        ),
        CellsCommand::Pause(which) | CellsCommand::Resume(which) => {
            let is_paused = matches!(command, CellsCommand::Pause(_));
            let endpoint = api::PauseExport::new().name(which.name.as_deref()).paused(is_paused);
            let verb = if is_paused { "paused" } else { "resumed" };
            let line =
                format!("{verb} {} in this cell", which.name.as_deref().unwrap_or("all exports"));
            (client.call_within(endpoint, (), WITHIN).await?, line)
        }
        CellsCommand::Forget { cell } => (
            client.call_within(api::Forget::new(cell), (), WITHIN).await?,
            format!("forgot the cell {cell}"),
        ),
        CellsCommand::Voters { voters } => {
            let changed =
                client.call_within(api::SetVoters::new(voters.join(",")), (), WITHIN).await?;
            (changed, format!("the voters of the global group are {}", voters.join(", ")))
        }
    };
    report(&changed, &line, output)
}
