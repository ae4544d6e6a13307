//! `purlin drain [NODE]`: drains a node and waits until it has left.

use std::time::{Duration, Instant};

use serde::Serialize;
use tokio::net::TcpStream;

use crate::{
    args::DrainArgs,
    client::Client,
    exit::{Done, Failure},
    members::{Member, Members},
    output::Output,
};

/// How often the member list is polled to see whether the node has left.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Extra time after the drain deadline for the other members to learn that the node has left.
const MARGIN: Duration = Duration::from_secs(15);
/// How long a node's process may take to exit after leaving. It waits for open HTTP requests.
const ENDS_WITHIN: Duration = Duration::from_secs(15);
/// How often to check whether the process has exited.
const LOOK_FOR_END_EVERY: Duration = Duration::from_millis(20);

#[derive(Debug, Serialize)]
struct Drained<'a> {
    node: &'a str,
    incarnation: u64,
    state: &'a str,
    took_ms: u128,
    /// Whether the node's process has also exited, freeing its ports and its data directory.
    process_ended: bool,
}

pub(crate) async fn drain(client: &Client, args: &DrainArgs, output: &mut Output) -> Done {
    let members = Members::of(client).await?;
    let name = match &args.member {
        Some(name) => name.clone(),
        None if client.is_chosen() => {
            let node: serde_json::Value = client.get("/v1/node").await?;
            node["name"]
                .as_str()
                .map(str::to_owned)
                .ok_or_else(|| Failure::not_done("the node did not say its name"))?
        }
        None => {
            return Err(Failure::Usage(
                "say which node: purlin drain NODE, or purlin drain --node URL".to_owned(),
            ));
        }
    };
    let target = members.find(&name).cloned().ok_or_else(|| {
        let known: Vec<_> = members.members.iter().map(|member| member.name.as_str()).collect();
        Failure::NotDone(format!("no member is called {name}; members are {}", known.join(", ")))
    })?;
    if !matches!(target.state.as_str(), "alive" | "suspect") {
        return Err(Failure::NotDone(format!("{name} is {} already", target.state)));
    }
    let address = target.http_addr.as_deref().ok_or_else(|| {
        Failure::NotDone(format!("{name} serves no HTTP that others know of; stop its process with SIGTERM instead, which drains too"))
    })?;
    let path = match args.deadline {
        Some(deadline) => format!("/v1/drain?deadline_ms={}", deadline.as_millis()),
        None => "/v1/drain".to_owned(),
    };
    let started = Instant::now();
    let node = client.at(&format!("http://{address}"));
    let _: serde_json::Value = node.post(&path, Vec::new()).await?;
    if !output.is_json() {
        output.note(&format!("{name} is draining"));
    }
    // The node's default deadline is at most an hour. The user can stop waiting with Ctrl-C.
    let patience = args.deadline.unwrap_or(Duration::from_secs(3600)) + MARGIN;
    let state = wait_until_gone(client, &target, started, patience).await?;
    let process_ended = wait_until_ended(&node, address, target.incarnation).await;
    let took_ms = started.elapsed().as_millis();
    if output.is_json() {
        output.json(&Drained {
            node: &name,
            incarnation: target.incarnation,
            state: &state,
            took_ms,
            process_ended,
        })
    } else if state == "left" {
        output.line(&format!("{name} has left after {took_ms} ms"))?;
        if !process_ended {
            output.note("its process still runs and holds its ports");
        }
        // Report what the drain has stopped. This fails if no other node is known.
        let alarms = crate::status::alarms(client).await.unwrap_or_default();
        for alarm in alarms.iter().filter(|it| matches!(&*it.code, "program" | "no_majority")) {
            output.note(&alarm.text);
        }
        Ok(())
    } else {
        Err(Failure::NotDone(format!(
            "{name} is {state}: it stopped before its drain was finished"
        )))
    }
}

/// Waits until the process of `node` has ended, which frees its HTTP port. Returns false if the
/// process keeps running: a service that embeds a node may continue after the node has left.
async fn wait_until_ended(node: &Client, address: &str, incarnation: u64) -> bool {
    let has_ended = async {
        while TcpStream::connect(address).await.is_ok() {
            let asked = node.get::<serde_json::Value>("/v1/node");
            // A timeout means that the port is open but no longer served, so the process is about
            // to exit.
            if let Ok(Ok(found)) = tokio::time::timeout(LOOK_EVERY, asked).await
                && found["incarnation"].as_u64() != Some(incarnation)
            {
                // A new process has bound the port.
                return;
            }
            tokio::time::sleep(LOOK_FOR_END_EVERY).await;
        }
    };
    tokio::time::timeout(ENDS_WITHIN, has_ended).await.is_ok()
}

async fn wait_until_gone(
    client: &Client,
    target: &Member,
    started: Instant,
    patience: Duration,
) -> Result<String, Failure> {
    let mut last = target.state.clone();
    while started.elapsed() < patience {
        match Members::of(client).await {
            Ok(members) => {
                let now = members.members.iter().find(|member| {
                    member.name == target.name && member.incarnation == target.incarnation
                });
                match now.map(|member| member.state.as_str()) {
                    // A member that is no longer listed counts as left.
                    None | Some("left") => return Ok("left".to_owned()),
                    Some("down") => return Ok("down".to_owned()),
                    Some(state) => state.clone_into(&mut last),
                }
            }
            // The only known endpoint may be the node that left.
            Err(Failure::Unreachable(_)) if client.endpoints().len() == 1 => {
                return Ok("left".to_owned());
            }
            Err(failure) => return Err(failure),
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
    Err(Failure::Unknown(format!(
        "{} was asked to drain but is still {last} after {patience:?}",
        target.name
    )))
}
