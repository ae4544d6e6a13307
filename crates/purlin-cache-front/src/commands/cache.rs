//! `purlin cache`: reads and writes cached values, which can be evicted at any time. The kind of
//! cache determines which nodes store them.

use base64::{Engine as _, prelude::BASE64_STANDARD as STANDARD};
use purlin_api::caches::{self as api, CacheReport, CachesReport};
use purlin_command::{
    Client, CommandResult, Failure, Output, Tone, client::millis, input::value_of,
    output::human_bytes, table, values::read,
};

use super::args::CacheCommand;

pub(crate) async fn cache(
    client: &Client,
    command: &CacheCommand,
    output: &mut Output,
) -> CommandResult {
    match command {
        CacheCommand::Get { cache, key } => {
            read(client, api::Get::new(cache, key), key, output).await
        }
        CacheCommand::Put { cache, key, value, ttl, kind, if_absent, if_present } => {
            let put = api::Put::new(cache, key).if_absent(if_absent).if_present(if_present);
            let put = put.ttl_ms(ttl.map(millis)).kind(kind);
            let value = value_of(value.as_deref())?;
            let done = client.call(put, value).await?;
            if output.is_json() {
                output.json(&done)?;
            }
            if done.written {
                return Ok(());
            }
            let held = if *if_absent { "already exists" } else { "not found" };
            Err(Failure::NotDone(format!("{key:?} {held}")))
        }
        CacheCommand::Incr { cache, key, by, ttl } => {
            let endpoint = api::Change::new(cache, key, "increment").by(by).ttl_ms(ttl.map(millis));
            change(client, endpoint, key, output).await
        }
        CacheCommand::Take { cache, key } => {
            change(client, api::Change::new(cache, key, "take"), key, output).await
        }
        CacheCommand::Touch { cache, key, ttl } => {
            let endpoint = api::Change::new(cache, key, "touch").ttl_ms(ttl.map(millis));
            change(client, endpoint, key, output).await
        }
        CacheCommand::Clear { cache } => {
            let done = client.call(api::Clear::new(cache), ()).await?;
            if output.is_json() { output.json(&done) } else { Ok(()) }
        }
        CacheCommand::Delete { cache, key } => {
            let done = client.call(api::Remove::new(cache, key), ()).await?;
            if output.is_json() { output.json(&done) } else { Ok(()) }
        }
        CacheCommand::Stats { cache: Some(cache), everywhere: _ } => {
            let caches = vec![client.call(api::GetStats::new(cache), ()).await?];
            stats(CachesReport { caches, nodes: Vec::new() }, output)
        }
        CacheCommand::Stats { cache: None, everywhere } => {
            stats(client.call(api::List::new().everywhere(everywhere), ()).await?, output)
        }
    }
}

/// Applies an operation to a value on the node that stores it, and prints the result.
async fn change(
    client: &Client,
    endpoint: api::Change,
    key: &str,
    output: &mut Output,
) -> CommandResult {
    let response = client.call(endpoint, ()).await?;
    if !response.done {
        return Err(Failure::NotDone(format!("{key:?} not found")));
    }
    if output.is_json() {
        return output.json(&response);
    }
    match (response.value, response.value_base64) {
        (Some(text), _) => output.value(text.as_bytes()),
        (None, Some(encoded)) => {
            let decoded = STANDARD.decode(encoded);
            let value = decoded.map_err(|error| Failure::Unknown(format!("{key:?}: {error}")))?;
            output.value(&value)
        }
        (None, None) => Ok(()),
    }
}

fn stats(report: CachesReport, output: &mut Output) -> CommandResult {
    if output.is_json() {
        return output.json_entry(&report);
    }
    let is_everywhere = !report.nodes.is_empty();
    let mut rows = Vec::new();
    if is_everywhere {
        for node in report.nodes {
            match node.problem {
                Some(problem) => {
                    let mut row = vec![(Tone::Strong, node.node), (Tone::Bad, problem)];
                    row.resize(HEADS.len() + 1, (Tone::Quiet, String::new()));
                    rows.push(row);
                }
                None => rows.extend(node.caches.into_iter().map(|cache| {
                    let mut row = vec![(Tone::Strong, node.node.clone())];
                    row.extend(row_of(cache));
                    row
                })),
            }
        }
    } else {
        rows.extend(report.caches.into_iter().map(row_of));
    }
    let mut heads = Vec::from(HEADS);
    if is_everywhere {
        heads.insert(0, "NODE");
    }
    table(&heads, &rows, output)
}

const HEADS: [&str; 10] = [
    "CACHE", "KIND", "ENTRIES", "BYTES", "HIT RATE", "HITS", "MISSES", "EVICTED", "LOADS", "MOVED",
];

/// The share of reads that found a value, in whole percent.
fn hit_rate(cache: &CacheReport) -> String {
    let found = u128::from(cache.hits) + u128::from(cache.stale_hits);
    let reads = found + u128::from(cache.misses);
    (found * 100).checked_div(reads).map_or_else(|| "-".to_owned(), |rate| format!("{rate} %"))
}

fn row_of(cache: CacheReport) -> Vec<(Tone, String)> {
    let used = format!("{} of {}", human_bytes(cache.bytes), human_bytes(cache.bytes_max));
    let numbers = [cache.hits, cache.misses, cache.evictions, cache.loads, cache.moved];
    let rate = hit_rate(&cache);
    let mut row = vec![
        (Tone::Strong, cache.name),
        (Tone::Quiet, cache.kind),
        (Tone::Quiet, cache.entries.to_string()),
        (Tone::Quiet, used),
        (Tone::Quiet, rate),
    ];
    row.extend(numbers.map(|number| (Tone::Quiet, number.to_string())));
    row
}
