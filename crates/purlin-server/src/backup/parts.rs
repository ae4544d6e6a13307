//! Exports and restores the parts that capabilities declare.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::http::StatusCode;
use futures_util::{Stream, StreamExt as _, stream};
use purlin::{
    Node,
    host::{
        BackupError, BackupPart, BoxStream, Page, Pages, cut::Source, restoring::exempt,
        selection::Selection,
    },
};
use purlin_cluster::view::Selector;
use purlin_core::{Advice, Outcome};
use purlin_net::rpc::Method;
use purlin_route::Problem;
use tokio::sync::mpsc;

use super::{
    contents::part_of,
    export::partial_node,
    format::{BackupCounts, Record, encode_record},
};
use crate::host::has_capability;

/// Returns the names of the member's capabilities that a backup holds. Older releases reject it.
const PARTS: Method<(), Vec<String>> = Method::internal("purlin.backup.parts");

/// Counts as a capability, because only a node with this setting can read the part `jobs/outbox`.
const OUTBOX_URL: &str = "work.outbox_url_file";

/// The timeout for replies from other nodes.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a capability may take for one page. It is below the client's limit for a batch.
const PAGE_WITHIN: Duration = Duration::from_secs(60);

/// How long a backup keeps its pins for a reader that has stopped. Files grow meanwhile.
const READER_WITHIN: Duration = Duration::from_secs(15 * 60);
/// Is in the text of a restore's problem if only the store of the page has failed.
pub const PART_UNAVAILABLE: &str = "its store is unavailable";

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
    let outbox = node.host().settings().is_set(OUTBOX_URL).then_some(OUTBOX_URL);
    kinds.chain(parts).chain(outbox).map(str::to_owned).collect()
}

/// The pages of the parts that are read before all other data, by the name of their capability. `None` if
/// the part has failed.
pub(super) type Early = BTreeMap<&'static str, Option<Vec<Page>>>;

/// Returns the selected pages of the part of the capability `name`.
fn pages<'a>(
    node: &'a Node,
    (name, part): (&str, &'a dyn BackupPart),
    source: &'a Source,
) -> Pages<'a> {
    part.export_from(source).unwrap_or_else(|| match source.selection.has(name) {
        true => part.export(node.host()),
        false => Box::pin(stream::empty()),
    })
}

/// Reads the parts that come first. Those that do not `read_cuts` must precede the cut.
pub(super) async fn read_early(
    node: &Node,
    source: &Source,
    read_cuts: bool,
) -> Result<Early, Problem> {
    let mut early = Early::new();
    for (name, part) in node.host().backup_parts() {
        if part.is_read_first() && part.export_from(source).is_some() == read_cuts {
            let (mut pages, mut kept) = (pages(node, (name, part), source), Some(Vec::new()));
            while let Some(page) = next_page(&mut pages).await.transpose() {
                match page {
                    Ok(page) => kept.get_or_insert_default().push(page),
                    Err(error) => {
                        kept = omit(node, source, name, error).map(|()| None)?;
                        break;
                    }
                }
            }
            early.insert(name, kept);
        }
    }
    Ok(early)
}

/// Refuses if another member has a part that this node would leave out.
pub(super) async fn check_capabilities(node: &Node, selection: &Selection) -> Result<(), Problem> {
    let mut own = names(node);
    own.extend((!selection.has("jobs/outbox")).then(|| OUTBOX_URL.to_owned()));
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
    Ok(())
}

/// Names the parts that have a first page.
pub(super) async fn with_data(
    node: &Node,
    source: &Source,
    early: &Early,
) -> Result<Vec<String>, Problem> {
    let mut found = Vec::new();
    for (name, part) in node.host().backup_parts() {
        if early.get(name).is_some_and(Option::is_none) {
            continue;
        }
        // The export begins again later, so that no part waits while the parts before it are sent.
        match next_page(&mut pages(node, (name, part), source)).await {
            Ok(first) => found.extend(first.map(|_| name.to_owned())),
            Err(error) => omit(node, source, name, error)?,
        }
    }
    Ok(found)
}

/// Whether the part of the capability `name` has a page that a restore would overwrite.
pub(super) async fn has_data(node: &Node, source: &Source, name: &str) -> Result<bool, Problem> {
    let Some(found) = node.host().backup_parts().into_iter().find(|it| it.0 == name) else {
        return Ok(true);
    };
    let mut pages = pages(node, found, source);
    while let Some(page) = next_page(&mut pages).await.map_err(|it| problem(node, name, &it))? {
        if found.1.is_data(&page) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Leaves out the part of the capability `name`, unless the backup must be complete or another node has the part.
fn omit(node: &Node, source: &Source, name: &str, error: BackupError) -> Result<(), Problem> {
    let omitted = match error {
        BackupError::PartialNode(_) => Err(error),
        _ => source.omit([part_of(name).to_owned()], error),
    };
    omitted.map_err(|error| problem(node, name, &error))
}

/// Returns the frames of the pages of the parts `names`, and then the end record. Without names, the
/// stream is empty.
///
/// At most two pages are read ahead. Dropping the stream stops the export.
pub(super) fn export(
    node: Node,
    source: Arc<Source>,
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
                _ = exempt(send_pages(&node, &source, &names, early, &sender)) => {}
            }
        });
    }
    stream::poll_fn(move |context| receiver.poll_recv(context))
}

/// Sends the pages and the end record. Returns `None` if the receiver was dropped or has stopped reading.
async fn send_pages(
    node: &Node,
    source: &Source,
    names: &[String],
    mut early: Early,
    sender: &mpsc::Sender<Vec<u8>>,
) -> Option<()> {
    let send = async |record: Record| {
        sender.send_timeout(encode_record(&record), READER_WITHIN).await.ok()
    };
    let (mut count, mut error) = (0, None);
    for (name, part) in node.host().backup_parts() {
        let capability = name.to_owned();
        let mut pages = match (names.contains(&capability), early.remove(name)) {
            (true, None) => pages(node, (name, part), source),
            (false, None) | (_, Some(None)) => continue,
            (is_named, Some(Some(kept))) => {
                after_early(pages(node, (name, part), source), kept, is_named)
            }
        };
        while error.is_none() {
            let page = next_page(&mut pages).await.unwrap_or_else(|reason| {
                tracing::warn!(capability = name, %reason, "cannot read a part of the backup");
                error = source
                    .omit([part_of(name).to_owned()], reason)
                    .err()
                    .map(|it| format!("{name}: {it}"));
                None
            });
            for omission in source.take_omissions() {
                send(omission.into()).await?;
            }
            let Some(Page { version, bytes, .. }) = page else { break };
            send(Record::Part { capability: capability.clone(), version, bytes: bytes.into() })
                .await?;
            count += 1;
        }
    }
    send(Record::End { pages: count, error }).await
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
    let restored = async {
        #[cfg(feature = "work")]
        let page = super::jobs::write_history(node, name, page).await?;
        part.restore(node.host(), page).await
    };
    match in_time(Box::pin(restored)).await {
        Ok(()) => Ok(None),
        Err(BackupError::Refused(reason)) => Ok(Some(reason)),
        Err(BackupError::Unavailable(why)) => Err(problem(
            node,
            name,
            &BackupError::Unavailable(format!("{PART_UNAVAILABLE}: {why}")),
        )),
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
