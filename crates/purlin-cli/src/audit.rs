//! `purlin audit`: lists and verifies the members' audit logs.
//!
//! The chain is checked here, so the result does not depend on a node's own report of it.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
};

use futures_util::{StreamExt as _, stream};
use purlin_access::audit::{self, Entry, Head, Outcome, Verification};
use purlin_api::access::ReadAuditLog;
use purlin_command::{
    Client, CommandResult, Failure, Global, Output, Tone,
    files::{self, Access},
    members::Members,
    output::date_time,
    table,
};
use serde_json::json;

use crate::args::{AuditCommand, AuditSource, node_head};

/// How many members are read at once.
const READS_AT_ONCE: usize = 8;

/// A log that has rotated is larger than this: a node keeps 32 files of 512 KiB.
const ROTATED_BYTES_MIN: usize = 14 << 20;

/// The lines of each node's log, the oldest first, or why they could not be read.
type Logs = BTreeMap<String, Result<Vec<String>, String>>;

/// Says whether the newest lines that were read so far are enough.
type IsEnough<'a> = &'a dyn Fn(&[String]) -> bool;

pub(crate) async fn audit(
    global: &Global,
    command: &AuditCommand,
    output: &mut Output,
) -> CommandResult {
    match command {
        AuditCommand::Ls { limit, who, source } => {
            let (limit, who) = (*limit as usize, who.as_deref().unwrap_or_default());
            let is_enough = |lines: &[String]| requests(lines, who).len() >= limit;
            let logs = read(global, source, &is_enough, output).await?;
            list(&logs, who, limit, output)
        }
        AuditCommand::Verify { head, heads, source } => {
            let saved = heads.as_deref().map(|file| read_heads(file, output)).transpose()?;
            let logs = read(global, source, &|_| false, output).await?;
            verify(logs, source, head, heads.as_deref().zip(saved), output)
        }
    }
}

async fn read(
    global: &Global,
    source: &AuditSource,
    is_enough: IsEnough<'_>,
    output: &mut Output,
) -> Result<Logs, Failure> {
    if let Some(dir) = &source.dir {
        let lines = read_dir(dir)
            .map_err(|error| Failure::NotDone(format!("cannot read {}: {error}", dir.display())))?;
        let node = lines.iter().rev().find_map(|line| audit::parse(line)).map(|it| it.0.act.node);
        return Ok([(node.unwrap_or_else(|| "-".to_owned()), Ok(lines))].into());
    }
    let client = Client::new(global)?.pinned().await?;
    let (first, lines) = read_node(&client, is_enough).await?;
    let mut logs = Logs::from([(first.clone(), Ok(lines))]);
    if source.local {
        return Ok(logs);
    }
    let members = Members::of(&client).await?;
    let serving = members.members.iter().filter(|it| it.http_addr.is_some() && it.name != first);
    let mut names: BTreeSet<_> = serving.map(|it| &it.name).collect();
    names.retain(|name| {
        let has_left = members.find(name).is_some_and(|member| member.state == "left");
        if has_left {
            output.note(&format!("{name} has left: read its log from its data dir with --dir"));
        }
        !has_left
    });
    let reads = stream::iter(names).map(async |name| {
        let lines = match members.client(name, &client).await {
            None => Err("it is down".to_owned()),
            Some(member) => match read_node(&member, is_enough).await {
                Ok((node, lines)) if node == *name => Ok(lines),
                Ok((node, _)) => Err(format!("its address reaches {node}")),
                Err(failure) => Err(failure.text().unwrap_or_default().to_owned()),
            },
        };
        (name.clone(), lines)
    });
    logs.extend(reads.buffer_unordered(READS_AT_ONCE).collect::<Vec<_>>().await);
    Ok(logs)
}

/// Reads pages from the newest to the oldest. Returns the node's name and the lines.
async fn read_node(
    client: &Client,
    is_enough: IsEnough<'_>,
) -> Result<(String, Vec<String>), Failure> {
    let (mut after, mut lines) = (None::<String>, Vec::new());
    loop {
        let page = client.call(ReadAuditLog::new().after(&after), ()).await?;
        lines.splice(..0, page.lines);
        match page.next.filter(|_| !is_enough(&lines)) {
            Some(next) => after = Some(next),
            None => return Ok((page.node, lines)),
        }
    }
}

fn read_dir(dir: &Path) -> io::Result<Vec<String>> {
    let mut paths =
        std::fs::read_dir(dir)?.map(|it| Ok(it?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| path.extension().is_some_and(|it| it == "jsonl"));
    paths.sort();
    if paths.is_empty() {
        return Err(io::Error::other(
            "it has no .jsonl files: name the folder `audit` of a data dir",
        ));
    }
    let mut lines = Vec::new();
    for path in paths {
        lines.extend(audit::lines(&std::fs::read(path)?));
    }
    Ok(lines)
}

/// Returns one entry per request of `who`. A start without an outcome becomes `unknown`.
fn requests(lines: &[String], who: &str) -> Vec<Entry> {
    let mut entries: Vec<_> = lines.iter().filter_map(|line| Some(audit::parse(line)?.0)).collect();
    let finished: BTreeSet<_> = entries.iter().filter_map(|entry| entry.act.started).collect();
    entries.retain(|entry| entry.act.who.contains(who) && !finished.contains(&entry.seq));
    for entry in entries.iter_mut().filter(|entry| entry.act.outcome == Outcome::Started) {
        entry.act.outcome = Outcome::Unknown;
        entry.act.detail = Some("started; no outcome is recorded".to_owned());
    }
    entries
}

fn list(logs: &Logs, who: &str, limit: usize, output: &mut Output) -> CommandResult {
    let (mut entries, mut unread) = (Vec::new(), Vec::new());
    for (node, log) in logs {
        match log {
            Ok(lines) if lines.iter().any(|line| audit::parse(line).is_none()) => {
                output.note(&format!(
                    "the log of {node} has invalid lines: run `purlin audit verify`"
                ));
            }
            Ok(_) => {}
            Err(reason) => {
                output.note(&format!("the log of {node} is not included: {reason}"));
                unread.push(node);
            }
        }
        entries.extend(log.iter().flat_map(|lines| requests(lines, who)));
    }
    entries.sort_by_key(|entry| entry.act.at_ms);
    let entries = &entries[entries.len().saturating_sub(limit)..];
    if output.is_json() {
        return output.json(&json!({ "entries": entries, "unread": unread }));
    }
    let row = |Entry { act, .. }: &Entry| {
        let detail = act.detail.as_ref().map(|it| format!(" ({it})")).unwrap_or_default();
        let tone = if act.outcome == Outcome::Done { Tone::Good } else { Tone::Warning };
        vec![
            (Tone::Quiet, date_time(act.at_ms)),
            (Tone::Quiet, act.node.clone()),
            (Tone::Strong, one_line(&act.who)),
            (Tone::Quiet, act.from.clone()),
            (tone, act.outcome.as_str().to_owned()),
            (Tone::Strong, one_line(&format!("{}{detail}", act.what))),
        ]
    };
    let rows: Vec<_> = entries.iter().map(row).collect();
    table(&["TIME", "NODE", "WHO", "FROM", "OUTCOME", "REQUEST"], &rows, output)
}

/// Keeps a caller's text from adding a row, also where the output is not a terminal.
fn one_line(text: &str) -> String {
    text.replace(char::is_control, " ")
}

fn verify(
    mut logs: Logs,
    source: &AuditSource,
    given: &[(String, Head)],
    mut file: Option<(&Path, BTreeMap<String, Head>)>,
    output: &mut Output,
) -> CommandResult {
    for (node, _) in given {
        logs.entry(node.clone()).or_insert_with(|| Err("it is not among the read logs".to_owned()));
    }
    for node in file.iter().flat_map(|it| it.1.keys()) {
        if source.dir.is_none() && !source.local {
            let reason = "its log was not read; if the node is gone, remove its head from the file";
            logs.entry(node.clone()).or_insert_with(|| Err(reason.to_owned()));
        } else if !logs.contains_key(node) {
            output.note(&format!("the head of {node} was not checked: its log was not read"));
        }
    }
    let has_heads = file.as_ref().is_some_and(|it| !it.1.is_empty());
    let (mut failed, mut reports) = (Vec::new(), Vec::new());
    for (node, log) in logs {
        let saved = file.as_ref().and_then(|(_, heads)| heads.get(&node).copied());
        let kept: Vec<_> =
            given.iter().filter(|it| it.0 == node).map(|it| it.1).chain(saved).collect();
        let (found, mut problems) = match log {
            Ok(lines) => check(&lines, &kept, source.dir.as_deref()),
            Err(reason) => (Verification::default(), vec![format!("not checked: {reason}")]),
        };
        // The name of a folder's node comes from its lines, which may have been rewritten.
        if let Some(head) =
            found.head.filter(|_| source.dir.is_some() && has_heads && kept.is_empty())
        {
            problems.push(format!(
                "no kept head is for this node; if its log is new, add the line {node}:{head}"
            ));
        }
        if !problems.is_empty() {
            failed.push(node.clone());
        } else if let (Some((_, heads)), Some(head)) = (&mut file, found.head) {
            heads.insert(node.clone(), head);
        }
        let head = found.head.map(|head| format!("{node}:{head}"));
        if !output.is_json() {
            print_verification(&node, &found, &problems, output)?;
        }
        reports.push(json!({
            "node": node, "first": found.first, "head": head, "lost": found.lost, "problems": problems,
        }));
    }
    if output.is_json() {
        output.json(&json!({ "ok": failed.is_empty(), "nodes": reports }))?;
    }
    file.map_or(Ok(()), |(path, heads)| write_heads(path, &heads))?;
    match failed.is_empty() {
        true => Ok(()),
        false => {
            Err(Failure::NotDone(format!("the audit log of {} is not verified", failed.join(", "))))
        }
    }
}

/// Verifies one log, which was read from `dir` or from its node. Also returns its problems.
fn check(lines: &[String], kept: &[Head], dir: Option<&Path>) -> (Verification, Vec<String>) {
    let found = audit::verify(lines, kept);
    let mut problems: Vec<_> = found.defects.iter().map(ToString::to_string).collect();
    let bytes: usize = lines.iter().map(String::len).sum();
    if let Some(first) = found.first.filter(|first| *first > 1 && bytes < ROTATED_BYTES_MIN) {
        problems.push(format!(
            "the log begins at entry {first} and is too small to have rotated: its oldest entries were removed"
        ));
    }
    if let Some(dir) = dir {
        let checked = check_files(dir, &found);
        problems.extend(checked.unwrap_or_else(|error| vec![format!("not checked: {error}")]));
    }
    (found, problems)
}

/// Returns the problems of the files' names and sizes. A node numbers its files from 1, without gaps.
fn check_files(dir: &Path, found: &Verification) -> io::Result<Vec<String>> {
    let mut files = std::fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?;
    files.sort_by_key(std::fs::DirEntry::file_name);
    let (mut problems, mut expected) = (Vec::new(), found.first.filter(|first| *first == 1));
    for (at, file) in files.iter().enumerate() {
        let name = file.file_name().to_string_lossy().into_owned();
        let number = name.strip_suffix(".jsonl").and_then(|stem| stem.parse::<u64>().ok());
        let Some(number) = number.filter(|number| name == format!("{number:08}.jsonl")) else {
            let is_log =
                name.contains(".jsonl") || name.starts_with(|it: char| it.is_ascii_digit());
            problems.extend(is_log.then(|| {
                format!("{name:?} is not a name that a node writes: the file was renamed or added")
            }));
            continue;
        };
        if let Some(missing) = expected.filter(|it| *it != number) {
            problems.push(format!("{missing:08}.jsonl is missing: it was renamed or removed"));
        }
        // A crash can leave the newest file empty.
        if file.metadata()?.len() == 0 && (at + 1 < files.len() || found.head.is_none()) {
            problems.push(format!("{name} was emptied"));
        }
        expected = number.checked_add(1);
    }
    if found.head.is_none() && problems.is_empty() {
        problems.push("the files hold no entry".to_owned());
    }
    Ok(problems)
}

fn print_verification(
    node: &str,
    found: &Verification,
    problems: &[String],
    output: &mut Output,
) -> CommandResult {
    if found.lost > 0 {
        output.line(&format!("{node}: the node failed to write {} entries", found.lost))?;
    }
    match (found.first.zip(found.head), problems) {
        (None, []) => output.line(&format!("{node}: no entries")),
        (Some((first, head)), []) => output.line(&format!(
            "{node}: entries {first} to {} are intact; head {node}:{head}",
            head.seq
        )),
        _ => problems.iter().try_for_each(|problem| output.line(&format!("{node}: {problem}"))),
    }
}

fn read_heads(path: &Path, output: &mut Output) -> Result<BTreeMap<String, Head>, Failure> {
    if !path.exists() {
        output.note(&format!("{} does not exist yet, so no head is compared", path.display()));
        return Ok(BTreeMap::new());
    }
    let text = files::read_text(path).map_err(Failure::NotDone)?;
    let parse = |(at, line): (usize, &str)| {
        node_head(line)
            .map_err(|why| Failure::NotDone(format!("{}:{}: {why}", path.display(), at + 1)))
    };
    text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty()).map(parse).collect()
}

fn write_heads(path: &Path, heads: &BTreeMap<String, Head>) -> CommandResult {
    let text: String = heads.iter().map(|(node, head)| format!("{node}:{head}\n")).collect();
    files::write(path, text.as_bytes(), Access::Public)
        .map_err(|error| Failure::NotDone(format!("cannot write {}: {error}", path.display())))
}
