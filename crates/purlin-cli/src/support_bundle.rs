//! `purlin support-bundle`: the diagnostics of all reachable nodes in one archive, without secrets.

mod redact;

use std::{
    fs::{self, OpenOptions},
    io,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use flate2::{Compression, write::GzEncoder};
use futures_util::{StreamExt as _, future::join_all, stream};
use purlin::core::{Clock as _, SystemClock};
use purlin_api::{cluster, inspect, operate, raft, review};
use purlin_client::Request;
use purlin_command::{
    Client, CommandResult, Failure, Output,
    members::{Member, Members},
    output::{date_time, human_bytes},
};
use purlin_server::endpoints::GetDetectors;
use serde::Serialize;
use serde_json::{Value, json};

use self::redact::Redactor;
use crate::args::SupportBundleArgs;

/// The files that describe the whole cluster, and their routes.
fn cluster_files() -> [(&'static str, Request); 8] {
    [
        ("alarms.json", Request::to(cluster::ListAlarms::new(), ())),
        ("review.json", Request::to(review::Run::new(), ())),
        ("review-facts.json", Request::to(review::GetFacts::new(), ())),
        ("raft.json", Request::to(raft::ListGroups::new().everywhere(true), ())),
        ("links.json", Request::to(cluster::ListLinks::new(), ())),
        ("detectors.json", Request::to(GetDetectors::new(), ())),
        ("guards.json", Request::to(cluster::ListGuards::new(), ())),
        ("activity.json", Request::to(cluster::GetActivity::new().window_s(7_200), ())),
    ]
}

/// The files of each node. Its alarms are included because the sides of a partition differ.
fn node_files() -> [(&'static str, Request); 6] {
    [
        ("status.json", Request::to(cluster::GetNode::new(), ())),
        ("members.json", Request::to(cluster::ListMembers::new(), ())),
        ("alarms.json", Request::to(cluster::ListAlarms::new(), ())),
        ("config.json", Request::to(inspect::GetConfig::new(), ())),
        ("metrics.txt", Request::to(operate::GetMetrics::new(), ())),
        ("events.jsonl", Request::to(cluster::WatchEvents::new().follow(false), ())),
    ]
}

const FILE_WITHIN: Duration = Duration::from_secs(30);
/// How long a member may take to show that it responds.
const CONTACT_WITHIN: Duration = Duration::from_secs(5);
const NODES_AT_ONCE: usize = 16;

/// A node or a file that is not in the bundle.
#[derive(Debug, Serialize)]
struct Missing {
    name: String,
    reason: String,
}

/// What was collected.
#[derive(Debug, Default, Serialize)]
struct Bundle {
    #[serde(skip)]
    files: Vec<(String, String)>,
    nodes: Vec<String>,
    missing_nodes: Vec<Missing>,
    missing_files: Vec<Missing>,
}

/// A file's path in the bundle, and its content or the reason why it is missing.
type Fetched = (String, Result<String, String>);

pub(crate) async fn support_bundle(
    client: &Client,
    args: &SupportBundleArgs,
    output: &mut Output,
) -> CommandResult {
    let now = SystemClock::new().wall().as_millis();
    let name =
        format!("purlin-support-{}", date_time(now).replace([':', '-'], "").replace(' ', "-"));
    let path = destination(&args.file, &name)?;
    let tokens = client.endpoints().iter().filter_map(|endpoint| endpoint.token.clone());
    let redactor = Redactor::new(tokens.collect());
    let contacted = client.pinned().await?;
    let mut bundle = collect(&contacted, &redactor).await?;
    let mut summary = json!(bundle);
    summary["format"] = json!(1);
    summary["created_at_ms"] = json!(now);
    summary["version"] = json!(env!("CARGO_PKG_VERSION"));
    bundle.files.insert(0, ("summary.json".to_owned(), redactor.document(summary.clone())));
    let bytes = write(&path, &name, &bundle.files, now / 1_000)
        .map_err(|error| Failure::NotDone(format!("cannot write {}: {error}", path.display())))?;
    if output.is_json() {
        summary["file"] = json!(path.to_string_lossy());
        summary["bytes"] = json!(bytes);
        return output.json(&summary);
    }
    print(&bundle, &format!("{} ({})", path.display(), human_bytes(bytes)), output)
}

/// Returns the path to write. Checks it now, because collecting can take a while.
fn destination(file: &Path, name: &str) -> Result<PathBuf, Failure> {
    let path = if file.is_dir() { file.join(format!("{name}.tar.gz")) } else { file.to_owned() };
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    let problem = match parent {
        _ if path.exists() => "it exists; name another file",
        Some(parent) if !parent.is_dir() => "its directory does not exist",
        _ => return Ok(path),
    };
    Err(Failure::NotDone(format!("cannot write {}: {problem}", path.display())))
}

async fn collect(contacted: &Client, redactor: &Redactor) -> Result<Bundle, Failure> {
    let status = contacted.call(cluster::GetNode::new(), ()).await?;
    let Members { members, .. } = Members::of(contacted).await?;
    let nodes = members.iter().filter(|member| member.state != "left").map(async |member| {
        let is_contacted = status.name == member.name;
        let client =
            if is_contacted { Ok(contacted.clone()) } else { reach(member, contacted).await };
        let folder = format!("nodes/{}", member.name);
        match client {
            Ok(client) => (member, Ok(fetch_all(&client, &folder, &node_files(), redactor).await)),
            Err(reason) => (member, Err(reason)),
        }
    });
    let nodes = stream::iter(nodes).buffered(NODES_AT_ONCE).collect::<Vec<_>>();
    let cluster_files = cluster_files();
    let (cluster, nodes) =
        tokio::join!(fetch_all(contacted, "cluster", &cluster_files, redactor), nodes);
    let mut bundle = Bundle::default();
    bundle.add(cluster);
    for (member, fetched) in nodes {
        let name = member.name.clone();
        match fetched {
            Ok(fetched) => {
                bundle.nodes.push(name);
                bundle.add(fetched);
            }
            Err(reason) => bundle.missing_nodes.push(Missing { name, reason }),
        }
    }
    Ok(bundle)
}

/// Returns a client for `member`, after checking that it responds.
async fn reach(member: &Member, contacted: &Client) -> Result<Client, String> {
    let Some(client) = member.client(contacted).await else {
        let reason = if member.is_reachable() { "serves no HTTP" } else { "is down" };
        return Err(format!("it {reason}"));
    };
    let status = within(CONTACT_WITHIN, client.call(cluster::GetNode::new(), ())).await?;
    if status.name != member.name {
        return Err("the contacted node runs an earlier release, which cannot relay".to_owned());
    }
    Ok(client)
}

async fn fetch_all(
    client: &Client,
    folder: &str,
    files: &[(&str, Request)],
    redactor: &Redactor,
) -> Vec<Fetched> {
    let fetches = files.iter().map(async |(file, request)| {
        let body = within(FILE_WITHIN, client.download(request.clone(), |_bytes| ())).await;
        let content = body.and_then(|body| format(file, &String::from_utf8_lossy(&body), redactor));
        (format!("{folder}/{file}"), content)
    });
    join_all(fetches).await
}

async fn within<T>(
    limit: Duration,
    request: impl Future<Output = Result<T, Failure>>,
) -> Result<T, String> {
    let response = tokio::time::timeout(limit, request).await;
    let response = response.map_err(|_elapsed| format!("no response within {limit:?}"))?;
    response.map_err(|failure| failure.text().unwrap_or_default().to_owned())
}

/// Converts a response to the content of `file`, without secrets.
fn format(file: &str, body: &str, redactor: &Redactor) -> Result<String, String> {
    let parse =
        |text| serde_json::from_str::<Value>(text).map_err(|it| format!("invalid JSON: {it}"));
    match file {
        "metrics.txt" => Ok(redactor.text(body)),
        "events.jsonl" => {
            let events = body.split("\n\n").filter(|event| !event.contains("event: end\n"));
            let data = events.flat_map(str::lines).filter_map(|line| line.strip_prefix("data: "));
            data.map(|data| Ok(format!("{}\n", redactor.value(parse(data)?)))).collect()
        }
        _ => Ok(redactor.document(parse(body)?)),
    }
}

impl Bundle {
    fn add(&mut self, fetched: Vec<Fetched>) {
        for (name, content) in fetched {
            match content {
                Ok(content) => self.files.push((name, content)),
                Err(reason) => self.missing_files.push(Missing { name, reason }),
            }
        }
    }
}

/// Writes `files` into the folder `name` of a new archive with mode 600. Returns its size.
fn write(path: &Path, name: &str, files: &[(String, String)], unix_time: u64) -> io::Result<u64> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    let appended = files.iter().try_for_each(|(file, content)| {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(unix_time);
        archive.append_data(&mut header, format!("{name}/{file}"), content.as_bytes())
    });
    let written = appended.and_then(|()| archive.into_inner()?.finish()?.metadata());
    written.map(|file| file.len()).inspect_err(|_| drop(fs::remove_file(path)))
}

fn print(bundle: &Bundle, file: &str, output: &mut Output) -> CommandResult {
    let (found, missing) = (bundle.nodes.len(), bundle.missing_nodes.len());
    output.line(&format!("wrote {file} with {found} of {} nodes", found + missing))?;
    for Missing { name, reason } in bundle.missing_nodes.iter().chain(&bundle.missing_files) {
        output.line(&format!("missing {name}: {reason}"))?;
    }
    Ok(())
}
