//! `purlin kv`: the strongly consistent key-value store.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use purlin_api::{
    kv::{
        self as api, KvChange, KvEntry, KvPage, KvWritten, TxnCondition, TxnOperation, TxnPut,
        TxnReport, TxnRequest,
    },
    raft::is_placement_key,
    shards::{ListKeys, StoreChange, StorePage, WatchKeys},
};
use purlin_command::{
    Client, CommandResult, Failure, Output, Tone,
    client::millis,
    input::{object_of, value_of},
    listing::{Page, list},
    output::human_micros,
    values::read,
    watching::{self, ResumeScope},
};
use purlin_endpoint::content::Unchecked;

use super::args::{KvArgs, KvCommand, ReadConsistency};

/// The maximum number of characters of a value shown in a table.
const SHOWN_CHARS: usize = 60;

/// The maximum number of operations in one transaction.
const TXN_OPERATIONS_MAX: usize = 128;

pub(crate) async fn kv(client: &Client, args: &KvArgs, output: &mut Output) -> CommandResult {
    let store = args.store.as_deref();
    match &args.command {
        KvCommand::Get { key, read: consistency } => {
            let endpoint = api::Get::new(key).read(consistency.as_str()).store(store);
            read(client, endpoint, key, output).await
        }
        KvCommand::Put { key, value, ttl, lease, if_version, if_absent } => {
            let put = api::Put::new(key)
                .store(store)
                .ttl_ms(ttl.map(millis))
                .lease(lease.as_ref().map(ToString::to_string));
            let put = put.if_version(if_version.or((*if_absent).then_some(0)));
            let value = value_of(value.as_deref())?;
            let written: KvWritten = client.call(put, value).await?;
            print_written(&written, output)
        }
        KvCommand::Delete { key, prefix: true, .. } => {
            delete_prefix(client, store, key, output).await
        }
        KvCommand::Delete { key, if_version, prefix: false } => {
            let deleted =
                client.call(api::Remove::new(key).if_version(if_version).store(store), ()).await?;
            if output.is_json() {
                return output.json(&deleted);
            }
            if !deleted.removed {
                output.note("there was nothing to remove");
            }
            Ok(())
        }
        KvCommand::Cas { key, expected, value } => {
            cas(client, store, key, expected, value, output).await
        }
        KvCommand::Txn { txn } => {
            let txn = object_of("the transaction", txn.as_deref()).map_err(refused_by_nodes)?;
            let report = client.call(api::Transact::new().store(store), Unchecked(txn)).await?;
            if output.is_json() {
                output.json_entry(&report)?;
            } else {
                print_txn(&report, output)?;
            }
            if report.succeeded {
                return Ok(());
            }
            Err(Failure::NotDone("a condition did not hold".to_owned()))
        }
        KvCommand::Export { read: ReadConsistency::Stale, .. }
        | KvCommand::Ls { read: ReadConsistency::Stale, .. }
            if store.is_some() =>
        {
            Err(Failure::Usage("a sharded store has no stale reads".to_owned()))
        }
        KvCommand::Export { prefix, read } => export(client, (store, prefix), *read, output).await,
        KvCommand::Ls { prefix, read } => ls(client, (store, prefix), *read, output).await,
        KvCommand::Watch { prefix, from, cursor, count } => {
            let (what, ids) = (format!("{prefix:?}"), ResumeScope::AnyNode);
            match (store, from, cursor) {
                (None, _, None) => {
                    let endpoint = api::Watch::new().prefix(prefix).from(from);
                    watching::follow(client, endpoint, &what, ids, *count, output, change_line).await
                }
                (Some(store), None, _) => {
                    let endpoint = WatchKeys::new(store).prefix(prefix).cursor(cursor.as_deref());
                    let line = |change: &StoreChange, output: &Output| {
                        let StoreChange { revision, key, version, value, value_base64, .. } = change.clone();
                        change_line(&KvChange { revision, key, version, value, value_base64 }, output)
                    };
                    watching::follow(client, endpoint, &what, ids, *count, output, line).await
                }
                _ => Err(Failure::Usage(
                    "each shard has its own revisions: use --cursor with --store, and --from without it"
                        .to_owned(),
                )),
            }
        }
    }
}

fn first_page(prefix: &str, read: &str) -> api::List {
    api::List::new().limit(1_000).read(read).prefix(prefix)
}

/// A sharded store unless the keys are in `main`, and a prefix.
type Keys<'a> = (Option<&'a str>, &'a str);

/// Reads the page that follows `after`, and replaces `after` by its `next`.
async fn next_page(
    client: &Client,
    (store, prefix): Keys<'_>,
    read: ReadConsistency,
    after: &mut Option<String>,
) -> Result<Vec<KvEntry>, Failure> {
    let entries;
    (entries, *after) = match store {
        None => {
            let page =
                client.call(first_page(prefix, read.as_str()).after(after.as_deref()), ()).await?;
            (page.entries, page.next)
        }
        Some(store) => {
            let page = client
                .call(ListKeys::new(store).prefix(prefix).after(after.as_deref()), ())
                .await?;
            (page.entries, page.next)
        }
    };
    Ok(entries)
}

async fn ls(
    client: &Client,
    keys: Keys<'_>,
    read: ReadConsistency,
    output: &mut Output,
) -> CommandResult {
    let head = &["KEY", "VERSION", "EXPIRES", "VALUE"];
    match keys {
        (None, prefix) => {
            let page = |it: &KvPage| keys_page(&it.entries, it.next.as_deref());
            list(client, first_page(prefix, read.as_str()), head, page, output).await
        }
        (Some(store), prefix) => {
            let page = |it: &StorePage| keys_page(&it.entries, it.next.as_deref());
            list(client, ListKeys::new(store).prefix(prefix), head, page, output).await
        }
    }
}

/// Prints each page as it arrives.
async fn export(
    client: &Client,
    keys: Keys<'_>,
    read: ReadConsistency,
    output: &mut Output,
) -> CommandResult {
    let mut after = None;
    loop {
        next_page(client, keys, read, &mut after)
            .await?
            .iter()
            .try_for_each(|it| output.json(it))?;
        if after.is_none() {
            return Ok(());
        }
    }
}

async fn delete_prefix(
    client: &Client,
    store: Option<&str>,
    prefix: &str,
    output: &mut Output,
) -> CommandResult {
    // An unset shell variable must not remove every key.
    if prefix.is_empty() {
        return Err(Failure::Usage("the prefix must not be empty".to_owned()));
    }
    let mut removed = 0;
    match delete_pages(client, (store, prefix), &mut removed).await {
        Ok(()) if output.is_json() => output.json(&serde_json::json!({ "count": removed })),
        Ok(()) => output.line(&removed.to_string()),
        Err(failure) if removed == 0 => Err(failure),
        Err(failure) => Err(Failure::Unknown(format!(
            "{removed} keys were removed, and others may remain: {}",
            failure.text().unwrap_or_default()
        ))),
    }
}

/// Removes the keys with `prefix` in one pass, and counts them in `removed`.
async fn delete_pages(client: &Client, keys: Keys<'_>, removed: &mut usize) -> CommandResult {
    let mut after = None;
    let tag = |it: &KvEntry| Some(it.key.split_once('{')?.1.split_once('}')?.0.to_owned());
    let may_share = |a: &KvEntry, b: &KvEntry| {
        keys.0.is_none() || tag(a).is_some_and(|it| !it.is_empty() && Some(it) == tag(b))
    };
    let delete =
        |it: &KvEntry| TxnOperation { delete: Some(it.key.clone()), ..TxnOperation::default() };
    loop {
        let mut page = next_page(client, keys, ReadConsistency::Linearizable, &mut after).await?;
        // The nodes' own keys are reserved, and would make the whole transaction fail.
        page.retain(|it| !is_placement_key(&it.key));
        for entries in page.chunk_by(may_share).flat_map(|it| it.chunks(TXN_OPERATIONS_MAX)) {
            let then = entries.iter().map(delete).collect();
            let request = TxnRequest { then, ..TxnRequest::default() };
            let report = client.call(api::Transact::new().store(keys.0), &request).await?;
            *removed += report.results.iter().filter(|it| it.removed == Some(true)).count();
        }
        if after.is_none() {
            return Ok(());
        }
    }
}

fn print_written(written: &KvWritten, output: &mut Output) -> CommandResult {
    if output.is_json() {
        return output.json(written);
    }
    output.line(&written.version.to_string())
}

async fn cas(
    client: &Client,
    store: Option<&str>,
    key: &str,
    expected: &str,
    value: &str,
    output: &mut Output,
) -> CommandResult {
    let put = TxnPut { key: key.to_owned(), value: Some(value.to_owned()), ..TxnPut::default() };
    let request = TxnRequest {
        conditions: vec![TxnCondition {
            key: Some(key.to_owned()),
            value: Some(expected.to_owned()),
            ..TxnCondition::default()
        }],
        then: vec![TxnOperation { put: Some(put), ..TxnOperation::default() }],
        otherwise: vec![TxnOperation { get: Some(key.to_owned()), ..TxnOperation::default() }],
    };
    let report = client.call(api::Transact::new().store(store), &request).await?;
    let result = report.results.first();
    if report.succeeded {
        let version = result.and_then(|result| result.version).unwrap_or_default();
        return print_written(&KvWritten { version, revision: report.revision }, output);
    }
    if output.is_json() {
        output.json_entry(&report)?;
    }
    Err(Failure::NotDone(match result.and_then(|result| result.entry.as_ref()) {
        Some(entry) => format!("{key:?} is {}, not {expected:?}", value_text(entry)),
        None => format!("{key:?} not found"),
    }))
}

/// Turns a usage error into exit code 1. Earlier versions sent malformed transactions to a node,
/// which refused them, and scripts expect that exit code.
fn refused_by_nodes(failure: Failure) -> Failure {
    match failure {
        Failure::Usage(text) => Failure::NotDone(text),
        other => other,
    }
}

fn print_txn(report: &TxnReport, output: &mut Output) -> CommandResult {
    for result in &report.results {
        let line = match (&result.entry, result.version, result.removed) {
            (Some(entry), ..) => {
                format!("{} = {} (version {})", entry.key, value_text(entry), entry.version)
            }
            (None, Some(version), _) => format!("written, version {version}"),
            (None, None, Some(true)) => "removed".to_owned(),
            (None, None, Some(false)) => "nothing to remove".to_owned(),
            (None, None, None) => "absent".to_owned(),
        };
        output.line(&line)?;
    }
    Ok(())
}

fn value_text(entry: &KvEntry) -> String {
    text(entry.value.as_deref(), entry.value_base64.as_deref())
}

/// Formats a value on one line, truncating long text.
pub(crate) fn text(value: Option<&str>, base64: Option<&str>) -> String {
    match (value, base64) {
        (Some(value), _) => {
            let shown: String = value.chars().take(SHOWN_CHARS).collect();
            let rest = value.chars().count() > SHOWN_CHARS;
            format!("{:?}{}", shown, if rest { "..." } else { "" })
        }
        (None, Some(code)) => {
            let bytes = STANDARD.decode(code).map_or(0, |bytes| bytes.len());
            format!("({bytes} bytes, not text)")
        }
        (None, None) => "nothing".to_owned(),
    }
}

fn keys_page(entries: &[KvEntry], next: Option<&str>) -> Page {
    let row = |entry: &KvEntry| {
        let ends = match (&entry.lease, entry.expires_in_ms) {
            (Some(lease), _) => format!("with lease {lease}"),
            (None, Some(ms)) => format!("in {}", human_micros(ms.saturating_mul(1_000))),
            (None, None) => "never".to_owned(),
        };
        vec![
            (Tone::Strong, entry.key.clone()),
            (Tone::Quiet, entry.version.to_string()),
            (Tone::Quiet, ends),
            (Tone::Quiet, value_text(entry)),
        ]
    };
    Page::new(next, entries.iter().map(row).collect())
}

fn change_line(change: &KvChange, output: &Output) -> String {
    let KvChange { key, revision, version, value, value_base64 } = change;
    match version {
        Some(version) => {
            let value = text(value.as_deref(), value_base64.as_deref());
            let set = output.styled(Tone::Good, "set");
            format!("{revision} {set} {key} = {value} (version {version})")
        }
        None => format!("{revision} {} {key}", output.styled(Tone::Bad, "deleted")),
    }
}
