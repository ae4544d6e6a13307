//! `purlin backup`.

use std::{
    fmt::Display,
    fs::{self, File, OpenOptions},
    io::{self, IsTerminal as _, Write},
    os::unix::fs::FileTypeExt as _,
    path::{Path, PathBuf},
    sync::OnceLock,
};

use purlin::{
    DrillKind,
    host::{contents::Edit, selection::Selection},
};
use purlin_client::Download;
use purlin_command::{
    Client, CommandResult, Failure, Output, files::Secret, output::human_bytes,
    progress::progress_bar,
};
use purlin_server::backup::{Backup, BackupReader, BackupSummary};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use super::{
    check_selected, download,
    file::{self, PartialFile},
    input::Input,
    is_unknown_parameter, omitted, on_node_with_all_data, read_passphrase, report,
    segments::SegmentWriter,
};
use crate::args::BackupArgs;

/// How often a backup to a file begins, if it loses a pin.
const ATTEMPTS_MAX: usize = 3;

/// Where a backup goes, and the number of bytes written.
struct Sink(Target, u64);

enum Target {
    File(PartialFile),
    Pipe(File),
}

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = match &mut self.0 {
            Target::File(file) => file.write(bytes),
            Target::Pipe(pipe) => pipe.write(bytes),
        };
        written.inspect(|count| self.1 += *count as u64)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) async fn backup(
    client: &Client,
    args: &BackupArgs,
    output: &mut Output,
) -> CommandResult {
    let pipe = open_pipe(&args.file).map_err(|error| unwritable(&args.file, &error))?;
    // A write to a pipe may block, so only the default action of a signal can end it.
    let listens = pipe.is_none() && !output.is_captured();
    let written = OnceLock::<PathBuf>::new();
    tokio::select! {
        biased;
        Ok(()) = interrupted(), if listens => Err(match written.get() {
            Some(path) => Failure::Unknown(format!("interrupted after {} was written", path.display())),
            None => Failure::NotDone(format!("interrupted; {} is unchanged", args.file.display())),
        }),
        taken = Box::pin(take(client, args, (pipe, &written), output)) => taken,
    }
}

/// Waits for SIGINT or SIGTERM, so that the unfinished file is deleted. `nohup` must keep its effect on SIGHUP.
async fn interrupted() -> io::Result<()> {
    let (mut interrupt, mut terminate) =
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    tokio::select! {
        biased;
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
    }
}

async fn take(
    client: &Client,
    args: &BackupArgs,
    (mut pipe, written): (Option<File>, &OnceLock<PathBuf>),
    output: &mut Output,
) -> CommandResult {
    let (selection, passphrase) =
        (args.parts.selection()?, read_passphrase(args.passphrase_file.as_deref())?);
    let failed = |error: io::Error| unwritable(&args.file, &error);
    let (is_pipe, mut attempt) = (pipe.is_some(), 1);
    let (node, backup, Sink(target, bytes)) = loop {
        let target = pipe.take().map_or_else(
            || PartialFile::create(&args.file).map(Target::File),
            |it| Ok(Target::Pipe(it)),
        );
        let sink = Sink(target.map_err(failed)?, 0);
        let progress = progress_bar("{spinner} backing up  {bytes}  {elapsed}", output);
        let refusal = OnceLock::new();
        let (node, body) = on_node_with_all_data(client, async |node| {
            let begun = begin(node, &selection).await;
            begun.inspect_err(|it| _ = refusal.set(it.text().unwrap_or_default().to_owned()))
        })
        .await?;
        if let Some(why) = refusal.get() {
            output.note(&format!(
                "another member takes the backup, so it lacks any embedded jobs and tables of the first ({why})"
            ));
        }
        let may_repeat = !is_pipe && attempt < ATTEMPTS_MAX;
        let saved =
            save(&node, body, (sink, &args.file), (passphrase.as_ref(), may_repeat), |it| {
                progress.inc(it)
            })
            .await?;
        drop(progress);
        match saved {
            Ok((backup, sink)) => break (node, backup, sink),
            Err(why) => output.note(&format!("beginning again: {why}")),
        }
        attempt += 1;
    };
    // An empty kind of part is no mistake, but a name that does not exist is.
    check_selected(selection.only.iter().filter(|it| it.contains('/')), &backup, "the cluster")?;
    omitted::mistyped(&selection, &backup.contents).iter().for_each(|it| output.note(it));
    let is_partial = !backup.summary.missing.is_empty();
    let (path, earlier) = match target {
        Target::File(file) => {
            commit(file, &args.file, &backup.summary, passphrase.as_ref()).map_err(failed)?
        }
        Target::Pipe(pipe) => {
            // The standard output may be a file.
            if pipe.metadata().is_ok_and(|it| it.is_file()) {
                pipe.sync_all().map_err(failed)?;
            }
            (args.file.clone(), None)
        }
    };
    written.get_or_init(|| path.clone());
    if selection.only.is_empty() {
        report::record_or_warn(&node, DrillKind::Backup, !is_partial, &backup, output).await;
    }
    print((&path, earlier), (bytes, passphrase.is_some(), is_pipe), &backup, output)?;
    if !is_partial {
        return Ok(());
    }
    let kept = if path == args.file {
        String::new()
    } else {
        format!(", and {} is unchanged", args.file.display())
    };
    Err(Failure::Unknown(format!(
        "{} is a partial backup without {}{kept}: fix the cause and repeat it, or pass --skip",
        path.display(),
        report::names(backup.summary.missing.keys()),
    )))
}

async fn begin(node: &Client, selection: &Selection) -> Result<Download, Failure> {
    match download(node, Some((selection, None))).await {
        Err(failure) if is_unknown_parameter(&failure) && selection.is_all() => {
            download(node, None).await
        }
        Err(failure) if is_unknown_parameter(&failure) => Err(Failure::NotDone(
            "--only and --skip need a node of release 0.1.3 or later".to_owned(),
        )),
        begun => begun,
    }
}

/// Opens `path` if it is `-`, a pipe or a device. Otherwise checks that a backup may replace it.
fn open_pipe(path: &Path) -> io::Result<Option<File>> {
    let is_stream = |it: fs::Metadata| it.file_type().is_fifo() || it.file_type().is_char_device();
    let pipe = if path == Path::new("-") || path == Path::new("/dev/stdout") {
        File::from(std::os::fd::AsFd::as_fd(&io::stdout()).try_clone_to_owned()?)
    } else if fs::metadata(path).is_ok_and(is_stream) {
        OpenOptions::new().write(true).open(path)?
    } else {
        return file::check_destination(path).map(|()| None);
    };
    if pipe.is_terminal() {
        Err(io::Error::other("it is a terminal: redirect it, or name a file"))
    } else {
        Ok(Some(pipe))
    }
}

/// Validates `body` and writes it. With `may_repeat`, the inner error says why another attempt may be complete.
///
/// A backup without parts gets format 1, which earlier releases can restore.
async fn save(
    node: &Client,
    mut body: Download,
    (sink, path): (Sink, &Path),
    (passphrase, may_repeat): (Option<&Secret>, bool),
    on_chunk: impl Fn(u64),
) -> Result<Result<(Backup, Sink), String>, Failure> {
    let failed = |error: io::Error| unwritable(path, &error);
    let (mut reader, mut unwritten) =
        (BackupReader::without_records().with_edit(Edit::default()), Vec::<u8>::new());
    let (mut sink, mut segments) = (Some(sink), None);
    while let Some(chunk) = body.chunk().await.map_err(|error| node.failure(error))? {
        on_chunk(chunk.len() as u64);
        reader.push(&chunk).map_err(Failure::not_done)?;
        if let Some(why) = reader.lost_pin().filter(|_| may_repeat) {
            return Ok(Err(why.to_owned()));
        }
        if let Some(sink) =
            sink.take_if(|_| reader.summary().is_some_and(|it| !it.parts.is_empty()))
        {
            let writer = segments.insert(SegmentWriter::new(sink, passphrase).map_err(failed)?);
            writer.append(&std::mem::take(&mut unwritten)).map_err(failed)?;
        }
        match &mut segments {
            Some(segments) => segments.append(&chunk).map_err(failed)?,
            None => unwritten.extend_from_slice(&chunk),
        }
    }
    let backup = reader.finish().map_err(Failure::not_done)?;
    let written = match (segments, sink) {
        (Some(segments), _) => segments.finish(),
        (None, Some(mut sink)) => {
            sink.write_all(&file::encode(&unwritten, passphrase)).map(|()| sink)
        }
        (None, None) => unreachable!("only the writer of segments takes the sink"),
    };
    Ok(Ok((backup, written.map_err(failed)?)))
}

/// Returns the file's name, and the new name of the earlier file if that was kept.
///
/// The earlier file may be the last that has the data. So a partial backup does not replace it, and neither does the
/// backup of another cluster or database, which may be an empty replacement, of another disk, of other parts, or
/// without its passphrase.
fn commit(
    file: PartialFile,
    path: &Path,
    summary: &BackupSummary,
    passphrase: Option<&Secret>,
) -> io::Result<(PathBuf, Option<PathBuf>)> {
    let is_taken = !summary.missing.is_empty() && fs::metadata(path).is_ok_and(|it| it.len() > 0);
    let path = if is_taken { path.with_added_extension("incomplete") } else { path.to_owned() };
    file::check_destination(&path)?;
    file.sync()?;
    let _lock = file::lock(&path);
    let read = |passphrase| Input::open(&path, passphrase, drop).ok()?.summary();
    let earlier = read(None).or_else(|| read(Some(passphrase?)));
    let is_unread = earlier.is_none() && fs::metadata(&path).is_ok_and(|it| it.len() > 0);
    let cause = || if file::is_encrypted(&path) { "encrypted" } else { "unreadable" }.to_owned();
    let name = |end: String| path.with_added_extension(format!("earlier-{end}"));
    let kept = (earlier.as_ref())
        .and_then(|it| other_history(it, summary).or_else(|| other_parts(it, summary)))
        .or_else(|| is_unread.then(cause))
        .and_then(|history| {
            let later = (2..u32::MAX).map(|number| format!("{history}-{number}"));
            [history.clone()].into_iter().chain(later).map(name).find(|it| !it.exists())
        })
        // One file for each disk suffices, so backups that alternate between nodes need bounded space.
        .or_else(|| {
            let disk = earlier?.disk.filter(|it| Some(it) != summary.disk.as_ref())?;
            Some(name(format!("disk-{}", disk.replace(|it: char| !it.is_ascii_hexdigit(), ""))))
        });
    if let Some(kept) = &kept {
        fs::remove_file(kept).ok();
        // The link leaves no moment without the file, but not all file systems have links.
        fs::hard_link(&path, kept).or_else(|_| fs::rename(&path, kept))?;
    }
    file.commit(&path).map(|()| (path, kept))
}

/// Returns a name for the history of `earlier`, unless `later` continues it.
fn other_history(earlier: &BackupSummary, later: &BackupSummary) -> Option<String> {
    let (databases, cluster): (Vec<_>, Vec<_>) =
        earlier.history.iter().partition(|it| it.starts_with("db-"));
    let lost = match cluster.first() {
        Some(first) if !cluster.iter().any(|it| later.history.contains(it)) => Some(*first),
        _ => databases.into_iter().find(|it| !later.history.contains(it)),
    };
    // A backup of release 0.1.2 has no history. The revision of another cluster is lower, or has jumped in a restore.
    let has_jumped =
        cluster.is_empty() && later.revision.wrapping_sub(earlier.revision) > u32::MAX.into();
    let name = lost.map(|it| it.replace(|it: char| !it.is_ascii_hexdigit(), ""));
    name.or_else(|| has_jumped.then(|| earlier.revision.to_string()))
}

/// Returns a name for `earlier`, if `later` may lack some of its parts.
fn other_parts(earlier: &BackupSummary, later: &BackupSummary) -> Option<String> {
    let has_all = later.only.is_empty()
        || (!earlier.only.is_empty() && earlier.only.iter().all(|it| later.only.contains(it)));
    let skips_more = later.skip.iter().any(|it| !earlier.skip.contains(it));
    (!has_all || skips_more).then(|| earlier.taken_at_ms.to_string())
}

fn print(
    (path, earlier): (&Path, Option<PathBuf>),
    (bytes, encrypted, is_pipe): (u64, bool, bool),
    backup: &Backup,
    output: &mut Output,
) -> CommandResult {
    let path = path.display().to_string();
    if !backup.summary.is_cut {
        output.note("a member runs an earlier release, so the parts of this backup are from different moments");
    }
    let mut document =
        report::document(json!({ "file": path, "bytes": bytes, "encrypted": encrypted }), backup);
    if let Some(earlier) = earlier.map(|it| it.display().to_string()) {
        output.note(&format!(
            "{path} was a backup of another cluster, database or disk, had other parts or another passphrase, or was unreadable, so it is kept as {earlier}"
        ));
        document["earlier"] = json!(earlier);
    }
    let encryption = if encrypted { "encrypted" } else { "not encrypted" };
    let lines =
        report::lines(&format!("wrote {path} ({}, {encryption})", human_bytes(bytes)), backup);
    match (is_pipe, output.is_json()) {
        (false, true) => return output.json(&document),
        (false, false) => return lines.iter().try_for_each(|line| output.line(line)),
        // The backup itself may be on the standard output.
        (true, true) => output.note(&document.to_string()),
        (true, false) => lines.iter().for_each(|line| output.note(line)),
    }
    Ok(())
}

fn unwritable(path: &Path, error: &dyn Display) -> Failure {
    Failure::NotDone(format!("cannot write {}: {error}", path.display()))
}
