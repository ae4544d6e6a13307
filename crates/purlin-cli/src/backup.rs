//! `purlin backup` and `purlin restore`.
//!
//! Both stream the pages of capabilities, which may be larger than memory. They hold the other
//! records in memory, as every node does with the same data. A backup replaces its file only when it
//! is complete, and a restore verifies the whole file before it writes anything.

mod file;
mod pages;
mod segments;

use std::{fmt::Display, fs::File, path::Path, time::Duration};

use bytes::Bytes;
use purlin::{DrillKind, core::WallTime, net::certs::date};
use purlin_api::review::{self, DrillRequest};
use purlin_client::{Download, Request, Timeouts};
use purlin_command::{
    Client, CommandResult, Failure, Global, Output,
    files::{self, Secret},
    members::Members,
    output::human_bytes,
    progress::progress_bar,
};
use purlin_server::{
    backup::{Backup, BackupReader, BackupSummary, RestoreReport, RestoreRequest},
    endpoints::{BeginRestore, RestoreRecords, TakeBackup},
};
use serde_json::json;

use self::{
    file::{Contents, PartialFile},
    pages::Pages,
    segments::SegmentWriter,
};
use crate::args::{BackupArgs, RestoreArgs};

/// How long a node may take to write one batch.
const BATCH_WITHIN: Duration = Duration::from_secs(300);
/// How long a node may take to record a backup or a restore.
const RECORD_WITHIN: Duration = Duration::from_secs(40);
/// The number of failed records that are listed with their reason.
const FAILURES_SHOWN: usize = 100;
/// Durable state that an operator must copy or create separately.
const NEVER_INCLUDED: &str = "issued tokens, certificates, configuration, live settings, the audit log, \
                              the job archive, children of application supervisors";

pub(crate) async fn backup(
    client: &Client,
    args: &BackupArgs,
    output: &mut Output,
) -> CommandResult {
    let path = args.file.display().to_string();
    let passphrase = read_passphrase(args.passphrase_file.as_deref())?;
    file::check_destination(&args.file).map_err(|error| unwritable(&args.file, &error))?;
    let progress = progress_bar("{spinner} backing up  {bytes}  {elapsed}", output);
    let begin = async |node: &Client| -> Result<Download, Failure> {
        let request = Request::to(TakeBackup::new(), ()).timeout(Timeouts::default().idle);
        node.api()?.download(request).await.map_err(|error| node.failure(error))
    };
    let (node, download) = on_node_with_all_data(client, begin).await?;
    let (summary, bytes) =
        save(&node, download, &args.file, passphrase.as_ref(), |bytes| progress.inc(bytes)).await?;
    drop(progress);
    record_or_warn(&node, DrillKind::Backup, true, &summary, output).await;
    let encrypted = passphrase.is_some();
    if output.is_json() {
        return output.json(
            &json!({ "file": path, "bytes": bytes, "encrypted": encrypted, "summary": summary }),
        );
    }
    let encryption = if encrypted { "encrypted" } else { "not encrypted" };
    print_summary(&format!("wrote {path} ({}, {encryption})", human_bytes(bytes)), &summary, output)
}

/// Validates `download` and writes it to `path`. Returns its summary and the size of the file.
///
/// A backup without parts gets format 1, which earlier releases can restore.
async fn save(
    node: &Client,
    mut download: Download,
    path: &Path,
    passphrase: Option<&Secret>,
    on_chunk: impl Fn(u64),
) -> Result<(BackupSummary, u64), Failure> {
    let failed = |error: std::io::Error| unwritable(path, &error);
    let (mut reader, mut unwritten) = (BackupReader::without_records(), Vec::<u8>::new());
    let mut segments: Option<SegmentWriter<PartialFile>> = None;
    while let Some(chunk) = download.chunk().await.map_err(|error| node.failure(error))? {
        on_chunk(chunk.len() as u64);
        reader.push(&chunk).map_err(Failure::not_done)?;
        unwritten.extend_from_slice(&chunk);
        if segments.is_none() && reader.summary().is_some_and(|it| !it.parts.is_empty()) {
            let partial = PartialFile::create(path).map_err(failed)?;
            segments = Some(SegmentWriter::new(partial, passphrase).map_err(failed)?);
        }
        if let Some(segments) = &mut segments {
            segments.append(&unwritten).map_err(failed)?;
            unwritten.clear();
        }
    }
    let summary = reader.finish().map_err(Failure::not_done)?.summary;
    let written = match segments {
        Some(segments) => segments.finish().and_then(PartialFile::commit),
        None => file::write(path, &file::encode(&unwritten, passphrase)),
    };
    Ok((summary, written.map_err(failed)?))
}

fn unwritable(path: &Path, error: &dyn Display) -> Failure {
    Failure::NotDone(format!("cannot write {}: {error}", path.display()))
}

pub(crate) async fn restore(
    global: &Global,
    args: &RestoreArgs,
    output: &mut Output,
) -> CommandResult {
    let path = args.file.display().to_string();
    let (mut backup, mut pages) = read_backup(args, output)?;
    if args.check {
        return match output.is_json() {
            true => output.json(&json!({ "file": path, "summary": backup.summary })),
            false => print_summary(&format!("{path} is intact"), &backup.summary, output),
        };
    }
    if let Some(pages) = &mut pages {
        pages.rewind().map_err(|error| {
            Failure::NotDone(format!("cannot read {path} twice: {error}; use a regular file"))
        })?;
    }
    if args.skip_programs {
        backup.programs.clear();
        backup.summary.counts.programs = 0;
    }
    let origin = origin_client(global, args, &backup.summary).await?;
    let request = RestoreRequest { summary: backup.summary.clone(), overwrite: args.overwrite };

    let begin = async |node: &Client| node.call(BeginRestore::new(), &request).await;
    let (node, _) = on_node_with_all_data(&Client::new(global)?, begin).await?;
    let url = &node.endpoints()[0].url;
    let incomplete = |reason: &str| {
        Failure::Unknown(format!(
            "the restore through {url} is incomplete: {reason}; fix the cause and repeat it with --overwrite"
        ))
    };
    let uploaded = upload(&node, &backup, pages.as_deref_mut(), args, output).await;
    let passed = uploaded.as_ref().is_ok_and(|report| report.failed.is_empty());
    for cluster in [Some(&node), origin.as_ref()].into_iter().flatten() {
        record_or_warn(cluster, DrillKind::RestoreTest, passed, &backup.summary, output).await;
    }
    let RestoreReport { expired, failed, .. } =
        uploaded.map_err(|failure| incomplete(failure.text().unwrap_or_default()))?;
    for (name, reason) in failed.iter().take(FAILURES_SHOWN) {
        output.note(&format!("{name}: {reason}"));
    }
    if !failed.is_empty() {
        let mut reason = format!("all but {} of its records were restored", failed.len());
        if failed.keys().any(|name| name.starts_with("capability ")) {
            reason += ", and the later pages of a capability that refused one were skipped";
        }
        return Err(incomplete(&reason));
    }
    if args.overwrite {
        note_kept_crdts(&node, &backup, output).await;
    }
    if output.is_json() {
        return output.json(
            &json!({ "file": path, "url": url, "expired": expired, "summary": backup.summary }),
        );
    }
    print_summary(&format!("restored {path} through {url}"), &backup.summary, output)?;
    if expired > 0 {
        output.line(&format!("records skipped because they have expired: {expired}"))?;
    }
    Ok(())
}

/// Names the CRDTs that the backup does not have. An empty set or map leaves no record, so a restore
/// cannot distinguish it from a name that was first used later, which it must keep.
async fn note_kept_crdts(node: &Client, backup: &Backup, output: &mut Output) {
    let (mut next_page, mut kept) = (purlin_api::state::ListKeys::new("crdt"), Vec::new());
    loop {
        let page = match node.call(next_page.clone(), ()).await {
            Ok(page) => page,
            Err(failure) => {
                let reason = failure.text().unwrap_or_default();
                return output.note(&format!("cannot list the CRDTs that were kept: {reason}"));
            }
        };
        let names = page.rows.into_iter().filter_map(|row| row.name);
        kept.extend(names.filter(|name| !backup.crdt_names.contains(name.as_bytes())));
        let Some(next) = page.next else { break };
        next_page = next_page.after(next);
    }
    if !kept.is_empty() {
        let (count, shown) = (kept.len(), &kept[..kept.len().min(FAILURES_SHOWN)]);
        output.note(&format!(
            "kept the CRDTs that were empty or did not exist at the backup ({count}): {shown:?}"
        ));
    }
}

/// Returns a client for `--record-in`, after checking that the backup is from that cluster.
async fn origin_client(
    global: &Global,
    args: &RestoreArgs,
    summary: &BackupSummary,
) -> Result<Option<Client>, Failure> {
    /// The only field of a review that is needed here, so that the report of any release fits.
    #[derive(serde::Deserialize)]
    struct Reviewed {
        cluster: String,
    }
    let Some(context) = &args.record_in else { return Ok(None) };
    let refuse = |reason: &str| Failure::NotDone(format!("--record-in {context}: {reason}"));
    let failed = |failure: Failure| refuse(failure.text().unwrap_or_default());
    // `--node`, `--token-file` and `--ca-file` belong to the cluster that is restored.
    let mut global = global.clone();
    global.cluster = Some(context.clone());
    (global.node, global.token_file, global.ca_file) = (None, None, None);
    let client = Client::new(&global).map_err(failed)?;
    let report: Reviewed =
        client.json(Request::to(review::Run::new(), ())).await.map_err(failed)?;
    if report.cluster != summary.cluster {
        let (name, other) = (&summary.cluster, &report.cluster);
        return Err(refuse(&format!("the backup is of cluster {name:?}, not {other:?}")));
    }
    Ok(Some(client))
}

/// Records a drill for `purlin review`. A failure does not change the outcome of the command.
async fn record_or_warn(
    client: &Client,
    kind: DrillKind,
    passed: bool,
    summary: &BackupSummary,
    output: &mut Output,
) {
    let (kind, taken) = (kind.as_str(), date(WallTime::from_millis(summary.taken_at_ms)));
    let mut drill = DrillRequest::default();
    (drill.passed, drill.what) = (passed, format!("{}, taken {taken}", summary.counts));
    // An older release has no reviews, and therefore no such route.
    if let Err(failure) =
        client.call_within(review::PutDrill::new(kind), &drill, RECORD_WITHIN).await
        && failure.word() != "no_such_route"
    {
        let (url, reason) = (&client.endpoints()[0].url, failure.text().unwrap_or_default());
        let flag = if passed { "" } else { " --failed" };
        output.note(&format!(
            "{url} did not confirm the record for reviews: {reason}; repeat it with `purlin review record {kind}{flag}`"
        ));
    }
}

type FilePages = Box<Pages<File>>;

/// Verifies the whole file. The pages stay in the file, and the other records are returned.
fn read_backup(
    args: &RestoreArgs,
    output: &Output,
) -> Result<(Backup, Option<FilePages>), Failure> {
    let unusable = |error: &dyn Display| {
        Failure::NotDone(format!("cannot use {}: {error}", args.file.display()))
    };
    let passphrase = read_passphrase(args.passphrase_file.as_deref())?;
    match file::open(&args.file, passphrase.as_ref()).map_err(|error| unusable(&error))? {
        Contents::Whole(bytes) => {
            Ok((Backup::parse(bytes).map_err(|error| unusable(&error))?, None))
        }
        Contents::Segments(segments) => {
            let progress = progress_bar("{spinner} verifying  {bytes}  {elapsed}", output);
            let verified = Pages::verify(*segments, |bytes| progress.inc(bytes));
            let (backup, pages) = verified.map_err(|error| unusable(&error))?;
            Ok((backup, Some(Box::new(pages))))
        }
    }
}

fn read_passphrase(path: Option<&Path>) -> Result<Option<Secret>, Failure> {
    let passphrase = path.map(files::read_token).transpose();
    passphrase.map_err(|error| Failure::NotDone(format!("--passphrase-file: {error}")))
}

/// Sends the data, then the pages, and then the programs, which may need both.
async fn upload(
    node: &Client,
    backup: &Backup,
    pages: Option<&mut Pages<File>>,
    args: &RestoreArgs,
    output: &mut Output,
) -> Result<RestoreReport, Failure> {
    let progress = progress_bar("{spinner} restoring  {bar:30} {percent}%  {elapsed}", output);
    let in_memory: usize = backup.data.iter().chain(&backup.programs).map(Bytes::len).sum();
    progress.set_length(in_memory as u64 + pages.as_ref().map_or(0, |pages| pages.bytes));
    let endpoint = RestoreRecords::new().sequence_gap(args.sequence_gap);
    let send = async |batch: Bytes, replace: Option<&str>| -> Result<RestoreReport, Failure> {
        let bytes = batch.len() as u64;
        let report =
            node.call_within(endpoint.clone().replace(replace), batch, BATCH_WITHIN).await?;
        progress.inc(bytes);
        Ok(report)
    };
    let mut total = RestoreReport::default();
    let mut replaces = args.overwrite;
    for (position, batch) in backup.data.iter().enumerate() {
        let replace = match (replaces, backup.continuing.contains(&position)) {
            (false, _) => None,
            (true, false) => Some("all"),
            (true, true) => Some("all_but_first"),
        };
        let report = match send(batch.clone(), replace).await {
            Err(failure) if replaces && is_unknown_parameter(&failure) => {
                output.note(
                    "the node runs an older release: sets and maps have kept the entries that the backup does not have",
                );
                replaces = false;
                send(batch.clone(), None).await?
            }
            result => result?,
        };
        add_report(&mut total, report);
    }
    if let Some(pages) = pages {
        add_report(&mut total, pages.upload(async |batch: Bytes| send(batch, None).await).await?);
    }
    for batch in &backup.programs {
        add_report(&mut total, send(batch.clone(), None).await?);
    }
    Ok(total)
}

fn add_report(total: &mut RestoreReport, report: RestoreReport) {
    total.expired += report.expired;
    total.failed.extend(report.failed);
}

pub(crate) fn is_unknown_parameter(failure: &Failure) -> bool {
    failure.text().is_some_and(|text| text.contains("unknown query parameter"))
}

/// Sends `request` to the contacted node or, if that stores only part of the data, to the other
/// members in turn. Returns a client for the node that accepted it, and the response.
async fn on_node_with_all_data<T>(
    client: &Client,
    request: impl AsyncFn(&Client) -> Result<T, Failure>,
) -> Result<(Client, T), Failure> {
    let first = client.preferring_ready().await.pinned().await?;
    let refusal = match request(&first).await {
        Err(failure) if failure.word() == "partial_node" => failure,
        result => return Ok((first, result?)),
    };
    for member in Members::of(&first).await?.members {
        let Some(node) = member.client(&first).await else { continue };
        match request(&node).await {
            Err(failure)
                if matches!(
                    failure.word(),
                    "partial_node"
                        | "unreachable"
                        | "member_unreachable"
                        | "member_draining"
                        | "no_relay"
                ) => {}
            result => return Ok((node, result?)),
        }
    }
    Err(refusal)
}

fn print_summary(headline: &str, summary: &BackupSummary, output: &mut Output) -> CommandResult {
    let BackupSummary { cluster, node, revision, counts, .. } = summary;
    let taken = date(WallTime::from_millis(summary.taken_at_ms));
    output.line(&format!("{headline}: {counts}"))?;
    output
        .line(&format!("taken {taken} on {node} of cluster {cluster}, at revision {revision}"))?;
    if !summary.parts.is_empty() {
        output.line(&format!("capabilities with pages: {}", summary.parts.join(", ")))?;
    }
    if summary.omitted_leased_keys > 0 {
        output.line(&format!("leased keys not included: {}", summary.omitted_leased_keys))?;
    }
    for (kind, names) in
        [("run-once programs", &summary.omitted_programs), ("Raft groups", &summary.omitted_groups)]
    {
        if !names.is_empty() {
            output.line(&format!("{kind} not included: {}", names.join(", ")))?;
        }
    }
    output.line(&format!("no backup includes: {NEVER_INCLUDED}"))
}
