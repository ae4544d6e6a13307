//! `purlin shards`: sharded stores.

pub(crate) mod args;

use std::time::Duration;

use purlin_api::shards::{self as api, ShardReport, StoreList, StoreReport};
use purlin_command::{
    Client, CommandResult, Failure, Output, Tone,
    output::{count, human_bytes, report, table},
    progress::progress_bar,
};
use tokio::time::{Instant, sleep};

use self::args::ShardsCommand;

/// Longer than a node waits for new shards to form.
const CHANGE_WITHIN: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// A command stops waiting for a change that has shown no progress for this long.
const STALLED_AFTER: Duration = Duration::from_secs(120);

pub(crate) async fn shards(
    client: &Client,
    command: &ShardsCommand,
    output: &mut Output,
) -> CommandResult {
    match command {
        ShardsCommand::Create { name, count: shards, replicas } => {
            let _bar = progress_bar("{spinner} forming the shards", output);
            let list = client.call_within(
                api::Create::new(name, shards).replicas(replicas),
                (),
                CHANGE_WITHIN,
            );
            let line = format!("the store {name} has {}", count((*shards).into(), "shard"));
            report(&list.await?, &line, output)
        }
        ShardsCommand::Ls { name } => ls(client, name.as_deref(), output).await,
        ShardsCommand::Move { name, shard, to, from, kind, .. } => {
            let endpoint =
                api::Move::new(name, shard).kind(kind).from(from.as_deref()).to(to.as_deref());
            client.call(endpoint, ()).await?;
            let at = *shard as usize;
            let pending = |it: &StoreReport| {
                Some(format!("moving to {}", it.shards.get(at)?.moving_to.as_ref()?.join(", ")))
            };
            let store = wait(client, (name, kind), pending, output).await?;
            let voters = store.shards.get(at).map(|it| it.voters.clone()).unwrap_or_default();
            let line = format!("shard {shard} of {name} is on {}", voters.join(", "));
            match to.as_ref().filter(|to| !voters.contains(to)) {
                Some(to) => {
                    Err(Failure::NotDone(format!("the move ended because {to} failed: {line}")))
                }
                None => report(&store, &line, output),
            }
        }
        ShardsCommand::Reshard { name, count: shards, replicas } => {
            client.call(api::Reshard::new(name).count(shards).replicas(replicas), ()).await?;
            reshard(client, name, *shards, output).await
        }
        ShardsCommand::Remove { name, yes_lose: false } => Err(Failure::NotDone(format!(
            "this would delete all keys, locks and tables of the store {name}: repeat it with --yes-lose"
        ))),
        ShardsCommand::Remove { name, yes_lose: true } => {
            client.call(api::Remove::new(name), ()).await?;
            report(
                &serde_json::json!({ "removed": true }),
                &format!("removed the store {name}"),
                output,
            )
        }
    }
}

async fn reshard(
    client: &Client,
    name: &str,
    wanted: Option<u32>,
    output: &mut Output,
) -> CommandResult {
    let pending = |it: &StoreReport| {
        let differs = |shard: &&ShardReport| shard.voters.len() as u64 != it.replicas;
        match (it.copied_keys, it.shards.iter().filter(differs).count()) {
            (Some(copied), _) => Some(format!("{} copied", count(copied, "key"))),
            (None, left @ 1..) if wanted.is_none() => {
                Some(format!("{} to change", count(left as u64, "shard")))
            }
            (None, _) => None,
        }
    };
    let store = wait(client, (name, "keys"), pending, output).await?;
    let has_tables =
        |list: StoreList| list.stores.iter().any(|it| it.name == name && it.kind == "tables");
    if wanted.is_none() && client.call(api::List::new(), ()).await.is_ok_and(has_tables) {
        wait(client, (name, "tables"), pending, output).await?;
    }
    let (shards, replicas) =
        (count(store.shards.len() as u64, "shard"), count(store.replicas, "replica"));
    let line = format!("the store {name} has {shards} of {replicas}");
    if wanted.is_some_and(|wanted| wanted as usize != store.shards.len()) {
        let why = store.failure.as_deref().unwrap_or("the copy was cancelled");
        return Err(Failure::NotDone(format!("{why}: {line}")));
    }
    report(&store, &line, output)
}

/// Shows the text of `pending` until it has none. The change continues without this command.
async fn wait(
    client: &Client,
    (name, kind): (&str, &str),
    pending: impl Fn(&StoreReport) -> Option<String>,
    output: &Output,
) -> Result<StoreReport, Failure> {
    let bar = progress_bar("{spinner} {msg}", output);
    let (mut shown, mut since) = (String::new(), Instant::now());
    while since.elapsed() < STALLED_AFTER {
        if let Ok(list) = Client::poll(|| client.call(api::List::new(), ())).await? {
            let store = list.stores.into_iter().find(|it| it.name == name && it.kind == kind);
            let store =
                store.ok_or_else(|| Failure::NotDone(format!("the store {name} was removed")))?;
            let Some(text) = pending(&store) else { return Ok(store) };
            if text != shown {
                bar.set_message(text.clone());
                (shown, since) = (text, Instant::now());
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(Failure::Unknown(format!(
        "no progress for {STALLED_AFTER:?} ({shown}), but the change continues: see `purlin status`"
    )))
}

async fn ls(client: &Client, name: Option<&str>, output: &mut Output) -> CommandResult {
    let mut list: StoreList = client.call(api::List::new(), ()).await?;
    list.stores.retain(|store| name.is_none_or(|name| store.name == name));
    if let Some(name) = name.filter(|_| list.stores.is_empty()) {
        return Err(Failure::NotDone(format!("the sharded store {name} does not exist")));
    } else if output.is_json() {
        return output.json(&list);
    } else if list.stores.is_empty() {
        output.note("no sharded stores; create one with `purlin shards create NAME --count 16`");
        return Ok(());
    }
    let rows: Vec<_> = list.stores.iter().map(store_row).collect();
    table(&["STORE", "KIND", "SHARDS", "REPLICAS", "KEYS", "SIZE", "STATE"], &rows, output)?;
    if name.is_none() {
        return Ok(());
    }
    output.line("")?;
    let rows =
        list.stores.iter().flat_map(|store| store.shards.iter().map(|it| shard_row(store, it)));
    let head = ["KIND", "SHARD", "LEADER", "VOTERS", "KEYS", "SIZE", "GROUP", "NOTE"];
    table(&head, &Vec::from_iter(rows), output)
}

fn store_row(store: &StoreReport) -> Vec<(Tone, String)> {
    let shards = |is: fn(&ShardReport) -> bool| {
        count(store.shards.iter().filter(|it| is(it)).count() as u64, "shard")
    };
    let state = match (store.state.as_str(), store.next_count, &store.failure) {
        ("unavailable", ..) => {
            (Tone::Bad, format!("{} without a leader", shards(|it| it.leader.is_none())))
        }
        (_, Some(next), _) => (Tone::Warning, format!("resharding to {next}")),
        ("ready", ..) if store.shards.iter().any(|it| it.moving_to.is_some()) => {
            (Tone::Good, format!("ready, {} moving", shards(|it| it.moving_to.is_some())))
        }
        ("ready", _, Some(why)) => (Tone::Warning, format!("ready; the re-shard failed: {why}")),
        ("ready", ..) => (Tone::Good, store.state.clone()),
        _ => (Tone::Warning, store.state.clone()),
    };
    let sum = |of: fn(&ShardReport) -> Option<u64>| store.shards.iter().map(of).sum();
    let [keys, bytes] = sizes(sum(|it| it.keys), sum(|it| it.bytes));
    let quiet = [
        store.kind.clone(),
        store.shards.len().to_string(),
        store.replicas.to_string(),
        keys,
        bytes,
    ];
    [(Tone::Strong, store.name.clone())]
        .into_iter()
        .chain(quiet.map(|it| (Tone::Quiet, it)))
        .chain([state])
        .collect()
}

fn shard_row(store: &StoreReport, shard: &ShardReport) -> Vec<(Tone, String)> {
    let moving = shard.moving_to.as_ref().map(|to| format!("moving to {}", to.join(",")));
    let notes = moving.into_iter().chain(shard.pinned.then(|| "pinned".to_owned()));
    let [keys, bytes] = sizes(shard.keys, shard.bytes);
    vec![
        (Tone::Quiet, store.kind.clone()),
        (Tone::Strong, shard.shard.to_string()),
        shard.leader.clone().map_or_else(|| (Tone::Bad, "none".to_owned()), |it| (Tone::Good, it)),
        (Tone::Quiet, shard.voters.join(",")),
        (Tone::Quiet, keys),
        (Tone::Quiet, bytes),
        (Tone::Quiet, shard.group.clone()),
        (Tone::Warning, Vec::from_iter(notes).join("; ")),
    ]
}

fn sizes(keys: Option<u64>, bytes: Option<u64>) -> [String; 2] {
    [keys.map(|it| it.to_string()), bytes.map(human_bytes)]
        .map(|it| it.unwrap_or_else(|| "-".to_owned()))
}
