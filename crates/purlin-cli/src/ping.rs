//! `purlin ping NODE`: a round trip from the contacted node to a member and back.

use std::time::Duration;

use purlin_api::cluster;
use purlin_command::{Client, CommandResult, Failure, Output, output::human_micros};

use crate::args::PingArgs;

pub(crate) async fn ping(client: &Client, args: &PingArgs, output: &mut Output) -> CommandResult {
    let mut worst = Ok(());
    for round in 0..args.count {
        if round > 0 {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        match client.call(cluster::Ping::new(&args.member), ()).await {
            Ok(pong) if output.is_json() => output.json(&pong)?,
            Ok(pong) => {
                output.line(&format!(
                    "{}@{} answered in {}",
                    pong.node,
                    pong.incarnation,
                    human_micros(pong.rtt_us)
                ))?;
            }
            // With several pings, report a lost one and continue.
            Err(
                failure @ (Failure::Unknown(_) | Failure::NotDone(_) | Failure::Refused { .. }),
            ) if args.count > 1 => {
                output.note(failure.text().unwrap_or_default());
                worst = Err(failure);
            }
            Err(failure) => return Err(failure),
        }
        output.flush()?;
    }
    worst
}
