//! `purlin join`: fetches a new node's credentials from a member and writes its directory.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket},
    path::{Path, PathBuf},
};

use purlin::{Sources, config::Origin, core::NodeName};
use purlin_access::token::{bearer_id, join_id};
use purlin_command::{
    Client, CommandResult, Failure, Global, Output,
    client::Endpoint,
    files::{self, Access, Secret},
};
use purlin_server::{
    Token,
    endpoints::Join,
    join::{JoinAttempt, JoinGrant},
};
use serde_json::json;

use crate::args::{ConfigArgs, JoinArgs, NodeArgs};

const CONFIG_FILE: &str = "purlin.toml";
/// The first line of the configuration. It marks a directory that a repeated `join` may start.
const CONFIG_HEADER: &str = "# Written by `purlin join`. Edits are kept.\n";
/// The configuration keys that name credential files, with the file names.
const CREDENTIALS: [(&str, &str); 5] = [
    ("tls.ca", "ca.pem"),
    ("tls.cert", "node.pem"),
    ("tls.key", "node.key"),
    ("gossip.key_file", "gossip.key"),
    ("http.token_file", "admin.token"),
];
/// The configuration keys whose files the member sends if it has them, with the file names.
const SENT_FILES: [(&str, &str); 2] =
    [("cluster.policy_file", "policy.toml"), ("oidc.ca_file", "oidc-ca.pem")];
/// The number of seeds written. One reachable seed is enough to find all members.
const SEEDS_MAX: usize = 16;
/// The number of ports tried for each listener.
const PORTS_TRIED: usize = 200;

/// Prepares the node's directory, unless an earlier `join` did. Returns the arguments to run it.
pub(crate) async fn prepare(
    base: &Sources,
    global: &Global,
    args: &JoinArgs,
    output: &mut Output,
) -> Result<NodeArgs, Failure> {
    args.name.as_deref().map(parse_name).transpose()?;
    let dir = match args.data.clone().or_else(|| args.name.as_ref().map(PathBuf::from)) {
        Some(dir) if has_joined(&dir) => {
            output.note(&format!("{} has joined before: using its {CONFIG_FILE}", dir.display()));
            dir
        }
        dir => {
            let (grant, token) = fetch_grant(global, args).await?;
            let name = parse_name(&grant.name)?;
            let dir = dir.unwrap_or_else(|| name.as_str().into());
            if grant.files.is_none() {
                output.note(
                    "the member runs an earlier release and passes on no member policy, http.loopback \
                     or [discovery]: if the cluster uses them, set them before this node starts",
                );
            }
            let is_join_token = join_id(token.reveal().trim()).is_some();
            let token_file = match (&grant.token_file, is_join_token) {
                (Some(hashes), true) => Secret::new(hashes),
                // The member has no admin token, and a join token must not become one.
                (None, true) => Secret::new(files::random_hex::<32>()),
                (_, false) => token,
            };
            configuration(base, &grant, args)
                .and_then(|config| write_directory(&dir, &grant, &token_file, &config))
                .map_err(|failure| match failure.text().filter(|_| is_join_token) {
                    Some(text) => Failure::NotDone(format!("{text}; the join token is now used")),
                    None => failure,
                })?;
            dir
        }
    };
    let config = base.clone().file(dir.join(CONFIG_FILE)).load().map_err(Failure::not_done)?;
    let (name, cluster) = (config.node.name.as_str(), config.cluster.name.as_str());
    let (path, url) = (dir.display().to_string(), config.http_url(config.http.bind));
    if args.name.as_ref().is_some_and(|wanted| !wanted.eq_ignore_ascii_case(name)) {
        return Err(Failure::NotDone(format!("{path} belongs to {name}: choose another --data")));
    }
    if output.is_json() {
        output.json(&json!({ "node": name, "cluster": cluster, "dir": path, "url": url }))?;
    } else {
        output.line(&format!("{name} is set up for cluster {cluster}, with its API at {url}"))?;
        output
            .line(&format!("to start it later: {} node --data {path}", crate::program::name()))?;
    }
    output.flush()?;
    let config = ConfigArgs { data: Some(dir), ..ConfigArgs::default() };
    Ok(NodeArgs { config, log: args.log.clone(), work: None, stop_with_stdin: false })
}

fn parse_name(name: &str) -> Result<NodeName, Failure> {
    NodeName::parse(name).map_err(|error| Failure::Usage(error.to_string()))
}

fn has_joined(dir: &Path) -> bool {
    files::read_text(&dir.join(CONFIG_FILE)).is_ok_and(|text| text.starts_with(CONFIG_HEADER))
}

/// Runs the join exchange. Returns the grant and the token that obtained it.
async fn fetch_grant(global: &Global, args: &JoinArgs) -> Result<(JoinGrant, Secret), Failure> {
    let mut global = global.clone();
    global.node = Some(args.url.clone());
    let member = Client::new(&global)?;
    let Endpoint { url, token, tls, member: None } = member.endpoints()[0].clone() else {
        return Err(Failure::Usage(format!("give the URL of {}, not its name", args.url)));
    };
    let secret = args.token.clone().or(token).ok_or_else(|| {
        Failure::Usage(
            "joining needs a join token or the admin token: pass --token-file or --token"
                .to_owned(),
        )
    })?;
    if bearer_id(secret.reveal().trim()).is_some() {
        let text = "this token cannot join: create one with `purlin token create NODE --join`";
        return Err(Failure::Usage(text.to_owned()));
    }
    let token = Token::new(secret.reveal()).map_err(|error| Failure::Usage(error.to_string()))?;
    let attempt = JoinAttempt::new(token, args.name.clone()).map_err(Failure::not_done)?;

    // This client has no token, so it sends no `Authorization` header.
    let reply = match Client::of(vec![Endpoint { url, token: None, tls, member: None }])?
        .call(Join::new(), attempt.request())
        .await
    {
        // A lost grant changes nothing in the cluster.
        Err(Failure::Unknown(_)) => Err(Failure::not_done("no valid reply arrived: check the URL")),
        reply => reply,
    }?;
    Ok((attempt.open(&reply).map_err(Failure::not_done)?, secret))
}

/// Builds and validates the text of the configuration file.
fn configuration(base: &Sources, grant: &JoinGrant, args: &JoinArgs) -> Result<String, Failure> {
    let mut taken = [&grant.seeds[..], &grant.http_addrs].concat();
    taken.extend(args.http_bind);
    let mut choose = |flag: &str, given: Option<SocketAddr>, members: &[SocketAddr]| {
        let address = given.or_else(|| free_address(*members.first()?, &taken));
        taken.extend(address);
        address.ok_or_else(|| Failure::NotDone(format!("cannot choose an address: pass {flag}")))
    };
    let cluster_bind = choose("--cluster-bind", args.cluster_bind, &grant.seeds)?.to_string();
    let http_bind = choose("--http-bind", args.http_bind, &grant.http_addrs)?.to_string();
    let own = [
        ("node.name", grant.name.as_str()),
        ("node.data_dir", "data"),
        ("cluster.bind", &cluster_bind),
        ("http.bind", &http_bind),
    ];
    let zone = args.zone.as_deref().map(|zone| ("node.zone", zone));
    let sent = sent_files(grant).map(|(key, name, _)| (key, name));
    let mut settings = grant.settings.clone();
    // The seeds below replace a seed file that exists only on the member's machine.
    settings.retain(|key, value| key != "cluster.seed_file" || exists_here(value));
    for (key, value) in own.into_iter().chain(CREDENTIALS).chain(zone).chain(sent) {
        settings.insert(key.to_owned(), toml::Value::from(value).to_string());
    }
    let seeds: Vec<_> = grant.seeds.iter().take(SEEDS_MAX).map(ToString::to_string).collect();
    settings.insert("cluster.seeds".to_owned(), toml::Value::from(seeds).to_string());
    // Paths in `--set` must become absolute, because the file is in another directory.
    let working_dir = std::env::current_dir().map_err(Failure::not_done)?;
    let mut sources = base.clone().base(working_dir).text(render(&settings));
    for (key, value) in &args.set {
        sources = sources.set(key, value, "--set");
    }
    let config = sources.load().map_err(Failure::not_done)?;
    let overrides = config
        .effective_settings()
        .into_iter()
        .filter(|it| it.origin == Origin::Flag("--set".into()));
    settings.extend(overrides.filter_map(|it| Some((it.key.path(), it.value?))));
    check_discovery_files(&settings)?;
    Ok(render(&settings))
}

/// Returns the key, the name and the contents of each further file in `grant`.
fn sent_files(grant: &JoinGrant) -> impl Iterator<Item = (&'static str, &'static str, &str)> {
    let contents = |key| Some(grant.files.as_ref()?.get(key)?.as_str());
    SENT_FILES.into_iter().filter_map(move |(key, name)| Some((key, name, contents(key)?)))
}

/// Refuses settings that name a missing file of `[discovery]`. The member does not send these.
fn check_discovery_files(settings: &BTreeMap<String, String>) -> CommandResult {
    let is_path = |key: &str| {
        key.starts_with("discovery.") && (key.ends_with("_file") || key.ends_with("_dir"))
    };
    match settings.iter().find(|(key, value)| is_path(key) && !exists_here(value)) {
        Some((key, value)) => Err(Failure::NotDone(format!(
            "the cluster's discovery needs {key} = {value}, which is missing here: copy it there, or pass --set {key}=PATH"
        ))),
        None => Ok(()),
    }
}

/// Whether `value`, a string in TOML, is the absolute path of an existing file or directory.
fn exists_here(value: &str) -> bool {
    let table = toml::from_str::<toml::Table>(&format!("path = {value}")).unwrap_or_default();
    let path = table.get("path").and_then(toml::Value::as_str).map(Path::new);
    path.is_some_and(|path| path.is_absolute() && path.exists())
}

/// Renders a map from `section.key` to TOML values as a configuration file.
fn render(settings: &BTreeMap<String, String>) -> String {
    let (mut text, mut current) = (CONFIG_HEADER.to_owned(), "");
    for (path, value) in settings {
        let (section, key) = path.split_once('.').unwrap_or(("", path));
        if std::mem::replace(&mut current, section) != section {
            text.push_str(&format!("\n[{section}]\n"));
        }
        text.push_str(&format!("{key} = {value}\n"));
    }
    text
}

/// Finds a free address on the interface that reaches `member`, from the member's port upwards.
fn free_address(member: SocketAddr, taken: &[SocketAddr]) -> Option<SocketAddr> {
    let any: IpAddr = match member {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    // Connecting a UDP socket selects the route without sending anything.
    let socket = UdpSocket::bind((any, 0)).ok()?;
    let ip = socket.connect(member).and_then(|()| socket.local_addr()).ok()?.ip();
    (member.port()..=u16::MAX)
        .take(PORTS_TRIED)
        .map(|port| SocketAddr::new(ip, port))
        .filter(|address| !taken.contains(address))
        .find(|address| TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok())
}

fn write_directory(dir: &Path, grant: &JoinGrant, token: &Secret, config: &str) -> CommandResult {
    let token = format!("{}\n", token.reveal().trim());
    let contents =
        [&grant.ca_pem, &grant.certificate_pem, &grant.key_pem, &grant.gossip_keys, &token];
    let names = CREDENTIALS.map(|(_, name)| name);
    // The configuration comes last, because it marks the directory as complete.
    let new_files: Vec<_> = std::iter::zip(names, contents.map(String::as_str))
        .chain(sent_files(grant).map(|(_, name, text)| (name, text)))
        .chain([(CONFIG_FILE, config)])
        .map(|(name, text)| (dir.join(name), text))
        .filter(|(path, text)| !files::read_text(path).is_ok_and(|old| old.trim() == text.trim()))
        .collect();
    let data = dir.join("data");
    if let Some(path) = new_files.iter().map(|(path, _)| path).chain([&data]).find(|it| it.exists())
    {
        let path = path.display();
        return Err(Failure::NotDone(format!(
            "{path} exists: choose an empty directory with --data"
        )));
    }
    let write = || -> io::Result<()> {
        files::private_dir(dir)?;
        new_files
            .iter()
            .try_for_each(|(path, text)| files::write(path, text.as_bytes(), Access::Private))
    };
    write().map_err(|error| {
        // Leftover files would block the next attempt.
        new_files.iter().for_each(|(path, _)| drop(std::fs::remove_file(path)));
        Failure::NotDone(format!("cannot write to {}: {error}", dir.display()))
    })
}
