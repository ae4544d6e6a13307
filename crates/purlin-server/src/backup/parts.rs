//! Exports and restores the parts that capabilities declare.

use std::{collections::BTreeMap, time::Duration};

use axum::http::StatusCode;
use futures_util::{Stream, StreamExt as _, stream};
use purlin::{
    Node,
    host::{BackupError, BoxStream, Page},
};
use purlin_cluster::view::Selector;
use purlin_core::{Advice, Outcome};
use purlin_net::rpc::Method;
use purlin_route::Problem;
use tokio::sync::mpsc;

use super::{
    export::partial_node,
    format::{BackupCounts, Record, encode_record},
};
use crate::host::has_capability;

/// Returns the names of the member's capabilities that a backup holds. Older releases reject it.
const PARTS: Method<(), Vec<String>> = Method::new("purlin.backup.parts");

/// The timeout for replies from other nodes.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a capability may take for one page. It is below the client's limit for a batch.
const PAGE_WITHIN: Duration = Duration::from_secs(60);

/// Registers the RPC handler that reports this node's parts to other nodes.
pub(super) fn register_rpc(node: &Node) {
    let names = names(node);
    if let Err(error) = node.rpc().serve(PARTS, move |_, ()| std::future::ready(Ok(names.clone())))
    {
        tracing::debug!(%error, "the backup RPC is already registered");
    }
}

/// Lists the capabilities of `node` that have a part, or records of their own kind.
fn names(node: &Node) -> Vec<String> {
    let kinds = super::kinds(&BackupCounts::default()).map(|(name, ..)| name);
    let kinds = kinds.into_iter().filter(|name| has_capability(node, name));
    let parts = node.host().backup_parts().into_iter().map(|(name, _)| name);
    kinds.chain(parts).map(str::to_owned).collect()
}

/// The pages of the parts that are read before all other data, by the name of their capability.
pub(super) type Early = BTreeMap<&'static str, Vec<Page>>;

pub(super) async fn read_early(node: &Node) -> Result<Early, Problem> {
    let mut early = Early::new();
    for (name, part) in node.host().backup_parts() {
        if part.is_read_first() {
            let (mut pages, kept) = (part.export(node.host()), early.entry(name).or_default());
            let failed = |error| problem(node, name, &error);
            while let Some(page) = next_page(&mut pages).await.map_err(failed)? {
                kept.push(page);
            }
        }
    }
    Ok(early)
}

/// Names the parts that have a first page. Refuses if another member has a part that this node would
/// leave out.
pub(super) async fn with_data(node: &Node) -> Result<Vec<String>, Problem> {
    let (parts, own) = (node.host().backup_parts(), names(node));
    for (member, reply) in node.rpc().multi_call(&Selector::all(), PARTS, &(), REPLY_TIMEOUT).await
    {
        let names = reply.unwrap_or_default();
        if let Some(name) = names.iter().find(|name| !own.contains(name)) {
            return Err(partial_node(
                node,
                &format!("lacks the capability {name} of {}", member.name),
            ));
        }
    }
    let mut found = Vec::new();
    for (name, part) in parts {
        // The export begins again later, so that no part waits while the parts before it are sent.
        let mut pages = part.export(node.host());
        if next_page(&mut pages).await.map_err(|error| problem(node, name, &error))?.is_some() {
            found.push(name.to_owned());
        }
    }
    Ok(found)
}

/// Returns the frames of the pages of the parts `names`, and then the end record. Without names, the
/// stream is empty.
///
/// At most two pages are read ahead. Dropping the stream stops the export.
pub(super) fn export(
    node: Node,
    names: Vec<String>,
    early: Early,
) -> impl Stream<Item = Vec<u8>> + Send + 'static {
    let (sender, mut receiver) = mpsc::channel::<Vec<u8>>(1);
    if !names.is_empty() {
        // The stream of a part borrows the node, so a task owns both.
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = sender.closed() => {}
                _ = send_pages(&node, &names, early, &sender) => {}
            }
        });
    }
    stream::poll_fn(move |context| receiver.poll_recv(context))
}

/// Sends the pages and the end record. Fails if the receiver was dropped.
async fn send_pages(
    node: &Node,
    names: &[String],
    mut early: Early,
    sender: &mpsc::Sender<Vec<u8>>,
) -> Result<(), mpsc::error::SendError<Vec<u8>>> {
    let (mut count, mut error) = (0, None);
    'parts: for (name, part) in node.host().backup_parts() {
        let capability = name.to_owned();
        let mut pages = match (names.contains(&capability), early.remove(name)) {
            (true, None) => part.export(node.host()),
            (false, None) => continue,
            (is_named, Some(kept)) => after_early(part.export(node.host()), kept, is_named),
        };
        loop {
            let page = match next_page(&mut pages).await {
                Ok(Some(page)) => page,
                Ok(None) => break,
                Err(reason) => {
                    tracing::warn!(capability = name, %reason, "cannot finish the backup");
                    error = Some(format!("{name}: {reason}"));
                    break 'parts;
                }
            };
            let (capability, version) = (capability.clone(), page.version);
            let frame =
                encode_record(&Record::Part { capability, version, bytes: page.bytes.into() });
            sender.send(frame).await?;
            count += 1;
        }
    }
    let end = encode_record(&Record::End { pages: count, error });
    sender.send(end).await
}

/// Returns the `kept` pages of a part that was read first, after the first page of its `later` export. That
/// page resets what the part has recorded meanwhile.
fn after_early(
    later: BoxStream<'_, Result<Page, BackupError>>,
    kept: Vec<Page>,
    is_named: bool,
) -> BoxStream<'_, Result<Page, BackupError>> {
    let first = later.take(1);
    if is_named {
        return Box::pin(first.chain(stream::iter(kept).map(Ok)));
    }
    // The summary is sent, and a restore accepts only the parts that it names.
    let why = "it stored its first data during the backup, so repeat the backup";
    Box::pin(
        first.map(move |page| page.and_then(|_| Err(BackupError::Unavailable(why.to_owned())))),
    )
}

async fn next_page(
    pages: &mut BoxStream<'_, Result<Page, BackupError>>,
) -> Result<Option<Page>, BackupError> {
    in_time(async { pages.next().await.transpose() }).await
}

/// Restores one page. Returns a refusal as text, so that the rest of the backup is restored.
pub(super) async fn restore(
    node: &Node,
    name: &str,
    page: Page,
) -> Result<Option<String>, Problem> {
    let Some((_, part)) = node.host().backup_parts().into_iter().find(|(own, _)| *own == name)
    else {
        let node = &node.id().name;
        return Ok(Some(format!(
            "{node} lacks this capability: restore through a node that has it"
        )));
    };
    match in_time(part.restore(node.host(), page)).await {
        Ok(()) => Ok(None),
        Err(BackupError::Refused(reason)) => Ok(Some(reason)),
        Err(error) => Err(problem(node, name, &error)),
    }
}

async fn in_time<T>(step: impl Future<Output = Result<T, BackupError>>) -> Result<T, BackupError> {
    let late = |_| Err(BackupError::Unavailable(format!("a page took more than {PAGE_WITHIN:?}")));
    tokio::time::timeout(PAGE_WITHIN, step).await.unwrap_or_else(late)
}

fn problem(node: &Node, name: &str, error: &BackupError) -> Problem {
    let (status, advice) = match error {
        BackupError::PartialNode(_) => {
            return partial_node(node, &format!("has only some data of {name} ({error})"));
        }
        BackupError::Unavailable(_) => (StatusCode::SERVICE_UNAVAILABLE, Advice::Retry),
        _ => (StatusCode::CONFLICT, Advice::GiveUp),
    };
    let title = "A capability cannot copy its data";
    Problem::new(status, "part_failed", title, format!("{name}: {error}"))
        .with_outcome(Outcome::NotDone, &advice)
}

#[cfg(test)]
mod tests {
    use futures_util::TryStreamExt as _;

    use super::*;

    async fn pages(later: &[u8], is_named: bool) -> Result<Vec<u8>, BackupError> {
        let later = stream::iter(later).map(|byte| Ok(Page::new(1, [*byte])));
        let kept = Vec::from_iter(is_named.then(|| Page::new(1, [0])));
        after_early(Box::pin(later), kept, is_named).map_ok(|it| it.bytes[0]).try_collect().await
    }

    #[tokio::test]
    async fn the_first_page_of_the_later_export_precedes_the_early_pages() {
        assert_eq!(pages(&[1, 2], true).await.unwrap(), [1, 0]);
    }

    #[tokio::test]
    async fn a_part_that_gets_its_first_data_during_a_backup_fails_it() {
        assert!(pages(&[], false).await.unwrap().is_empty());
        assert!(matches!(pages(&[1], false).await, Err(BackupError::Unavailable(_))));
    }
}
