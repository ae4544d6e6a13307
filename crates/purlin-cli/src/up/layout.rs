//! The directory of a local cluster: `DIR/{admin.token,ca/}` and `DIR/nI/`.
//!
//! The certificate authority, gossip key, token and data are created once and kept. Files that
//! depend on the command line (port configuration, node certificates) are written on every start.

use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
};

use purlin::DevAuthority;
use purlin_command::{
    Failure, contexts,
    files::{self, Secret},
};

use super::{NodePlan, absolute, cells::Cell};
use crate::args::UpArgs;

/// A larger log is rotated when its node starts. One old log is kept.
const LOG_BYTES_MAX: u64 = 16 << 20;
const CLUSTER_NAME: &str = "local";
/// The number of log lines shown when a node fails to start.
const LAST_LINES: usize = 8;
/// The maximum number of Raft voters.
const VOTERS_MAX: usize = 5;
/// The maximum number of seeds of a node.
const SEEDS_MAX: usize = 8;

/// A prepared cluster directory, locked by this process.
#[derive(Debug)]
pub(super) struct Layout {
    pub(super) dir: PathBuf,
    pub(super) token: Secret,
    pub(super) token_file: PathBuf,
    pub(super) nodes: Vec<NodeFiles>,
    // Keeping the file open holds the lock.
    _lock: File,
}

/// The files and addresses of one node.
#[derive(Debug, Clone)]
pub(super) struct NodeFiles {
    pub(super) name: String,
    pub(super) dir: PathBuf,
    pub(super) log: PathBuf,
    pub(super) http_addr: SocketAddr,
    pub(super) cluster_addr: SocketAddr,
    /// Whether its next start is the first one of a new cluster.
    pub(super) is_new: bool,
}

impl Layout {
    /// Creates or completes the directory and locks it.
    pub(super) fn prepare(
        dir: &Path,
        plan: &[NodePlan],
        args: &UpArgs,
        cell: Option<&Cell<'_>>,
    ) -> Result<Self, Failure> {
        let dir = absolute(dir);
        let refused = |error: io::Error| {
            Failure::NotDone(format!("directory {} (--data) is not usable: {error}", dir.display()))
        };
        files::private_dir(&dir).map_err(refused)?;
        let lock = lock_directory(&dir)?;
        let is_new = !dir.join("ca").exists();
        let authority = DevAuthority::in_dir(dir.join("ca")).map_err(Failure::not_done)?;
        let token_file = dir.join("admin.token");
        let token = ensure_token(&token_file).map_err(refused)?;
        let mut nodes = Vec::with_capacity(plan.len());
        for node in plan {
            let files = NodeFiles::of(&dir, node, is_new);
            files::private_dir(&files.dir).map_err(refused)?;
            authority.store_for(&node.name, &files.dir).map_err(Failure::not_done)?;
            let mut config = files.config(plan, args, cell.map(Cell::name));
            if let Some(cell) = cell {
                config.push_str(&cell.prepare(node, &files.dir)?);
            }
            files::write(&files.dir.join("purlin.toml"), config.as_bytes(), files::Access::Private)
                .map_err(refused)?;
            nodes.push(files);
        }
        Ok(Self { dir, token, token_file, nodes, _lock: lock })
    }
}

/// Locks the directory. If it is already locked, the error names the holder.
fn lock_directory(dir: &Path) -> Result<File, Failure> {
    let path = dir.join(contexts::UP_LOCK_FILE);
    let refused = |error: io::Error| {
        Failure::NotDone(format!("directory {} (--data) is not usable: {error}", dir.display()))
    };
    let mut lock = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(refused)?;
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            let mut pid = String::new();
            // The holder's pid only improves the message, so a read error is ignored.
            let holder = lock
                .read_to_string(&mut pid)
                .map(|_| format!(" (pid {})", pid.trim()))
                .unwrap_or_default();
            return Err(Failure::NotDone(format!(
                "the cluster in {} is already running{holder}: stop it, or choose another directory with --data",
                dir.display()
            )));
        }
        Err(TryLockError::Error(error)) => return Err(refused(error)),
    }
    lock.set_len(0)
        .and_then(|()| lock.seek(SeekFrom::Start(0)))
        .and_then(|_| writeln!(lock, "{}", std::process::id()))
        .map_err(refused)?;
    Ok(lock)
}

fn ensure_token(path: &Path) -> io::Result<Secret> {
    match fs::read_to_string(path) {
        Ok(text) if !text.trim().is_empty() => Ok(Secret::new(text.trim())),
        Ok(_) => fresh_token(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => fresh_token(path),
        Err(error) => Err(error),
    }
}

fn fresh_token(path: &Path) -> io::Result<Secret> {
    let token = files::random_hex::<32>();
    files::write(path, format!("{token}\n").as_bytes(), files::Access::Private)?;
    Ok(Secret::new(token))
}

impl NodeFiles {
    fn of(dir: &Path, node: &NodePlan, is_new: bool) -> Self {
        let here = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let dir = dir.join(&node.name);
        Self {
            name: node.name.clone(),
            log: dir.join("log"),
            is_new,
            dir,
            http_addr: here(node.http_port),
            cluster_addr: here(node.cluster_port),
        }
    }

    pub(super) fn url(&self) -> String {
        format!("http://{}", self.http_addr)
    }

    /// Returns the environment variables that nodes must not inherit, because they would give all
    /// nodes the same identity.
    pub(super) fn identity_variables(&self) -> impl Iterator<Item = String> {
        let own = [
            "node.name",
            "node.data_dir",
            "node.zone",
            "cluster.name",
            "cluster.bind",
            "cluster.advertise",
            "cluster.seeds",
        ];
        let files = [
            "http.bind",
            "http.token_file",
            "tls.ca",
            "tls.ca_dir",
            "tls.cert",
            "tls.key",
            "gossip.key_file",
        ];
        let keys = purlin::config::Key::all().iter();
        keys.filter(move |key| own.iter().chain(&files).any(|own| *own == key.path()))
            .map(purlin::config::Key::env)
    }

    fn config(&self, plan: &[NodePlan], args: &UpArgs, cell: Option<&str>) -> String {
        let region = cell.map(|cell| format!("region = \"{cell}\"\n")).unwrap_or_default();
        let cluster = cell.unwrap_or(CLUSTER_NAME);
        let seeds: Vec<_> = plan
            .iter()
            .filter(|node| node.name != self.name)
            .take(SEEDS_MAX)
            .map(|node| format!("\"127.0.0.1:{}\"", node.cluster_port))
            .collect();
        // More voters would only make majorities larger.
        let voters: Vec<_> =
            plan.iter().take(VOTERS_MAX).map(|node| format!("\"{}\"", node.name)).collect();
        let index = plan.iter().take_while(|node| node.name != self.name).count();
        let zone = args.zones.map_or(index, |zones| index % usize::from(zones)) + 1;
        // Omitted by default, so that the previous release can read the file.
        let chaos = if args.allow_chaos { "[chaos]\nallow = true\n\n" } else { "" };
        let work = args.work.as_deref().map_or_else(String::new, |file| {
            format!(
                "[work]\nfile = {}\n\n",
                toml::Value::from(absolute(file).display().to_string())
            )
        });
        let mut log = String::new();
        if let Some(level) = &args.log.log_level {
            log.push_str(&format!("level = {}\n", toml::Value::String(level.clone())));
        }
        if let Some(format) = args.log.log_format {
            log.push_str(&format!("format = \"{}\"\n", format.as_str()));
        }
        format!(
            "\
# Written by `purlin up` on every start, so edits here do not last.
# Run only this node: purlin node --data {dir}
# All keys with their defaults:  purlin config show --data {dir}

[node]
name = \"{name}\"
data_dir = \"data\"
zone = \"{zone}\"
{region}
[cluster]
name = \"{cluster}\"
bind = \"{cluster_addr}\"
seeds = [{seeds}]

[http]
bind = \"{http_addr}\"
token_file = \"../admin.token\"

[tls]
ca = \"../ca/ca.pem\"
ca_dir = \"../ca\"
cert = \"node.pem\"
key = \"node.key\"

[gossip]
key_file = \"../ca/gossip.key\"

[raft]
voters = [{voters}]
autopilot = true

[exec]
enabled = true

{chaos}{work}[log]
{log}",
            dir = self.dir.display(),
            name = self.name,
            // One machine is one failure domain. The separate zones are only for demonstration.
            zone = format_args!("zone-{zone}"),
            cluster_addr = self.cluster_addr,
            http_addr = self.http_addr,
            seeds = seeds.join(", "),
            voters = voters.join(", "),
        )
    }

    /// Whether this node's process is running, even if `up` did not start it.
    pub(super) fn is_running(&self) -> bool {
        let pid =
            fs::read_to_string(self.dir.join("pid")).ok().and_then(|text| text.trim().parse().ok());
        pid.is_some_and(contexts::is_running)
    }

    /// Returns the incarnation of this node's latest start.
    pub(super) fn incarnation(&self) -> Option<u64> {
        fs::read_to_string(self.dir.join("data/incarnation")).ok()?.trim().parse().ok()
    }

    pub(super) fn keep_log_bounded(&self) -> io::Result<()> {
        match fs::metadata(&self.log) {
            Ok(log) if log.len() > LOG_BYTES_MAX => {
                fs::rename(&self.log, self.log.with_extension("old"))
            }
            Ok(_) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns the tail of the log, to explain why a node failed to start.
    pub(super) fn log_tail(&self) -> String {
        let text = fs::read(&self.log).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<_> = text.lines().collect();
        let shown = lines[lines.len().saturating_sub(LAST_LINES)..]
            .iter()
            .map(|line| format!("  {line}\n"));
        format!("{}  (from {})", shown.collect::<String>(), self.log.display())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args() -> UpArgs {
        UpArgs::of(&["--log-level", "debug", "--log-format", "json"])
    }

    fn plan() -> Vec<NodePlan> {
        vec![
            NodePlan { name: "n1".into(), http_port: 5001, cluster_port: 6001, gateway_port: None },
            NodePlan { name: "n2".into(), http_port: 5002, cluster_port: 6002, gateway_port: None },
        ]
    }

    #[test]
    fn up_writes_a_valid_config() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::prepare(dir.path(), &plan(), &args(), None).unwrap();
        let config =
            purlin::Sources::new().file(layout.nodes[1].dir.join("purlin.toml")).load().unwrap();
        config.check().unwrap();
        assert_eq!(config.node.name.as_str(), "n2");
        assert_eq!(config.cluster.seeds, ["127.0.0.1:6001"]);
        assert_eq!(config.http.bind, layout.nodes[1].http_addr);
        assert_eq!(config.log.level, "debug");
        assert!(config.exec.enabled);
        assert_eq!(config.node.data_dir, layout.nodes[1].dir.join("data"));
    }

    #[test]
    fn a_second_start_keeps_the_credentials() {
        let dir = tempfile::tempdir().unwrap();
        let first = Layout::prepare(dir.path(), &plan(), &args(), None).unwrap();
        let keep = |name: &str| fs::read(dir.path().join(name)).unwrap();
        let before = [keep("ca/ca.pem"), keep("ca/gossip.key"), keep("admin.token")];
        let Err(Failure::NotDone(text)) = Layout::prepare(dir.path(), &plan(), &args(), None)
        else {
            panic!("held twice")
        };
        assert!(text.contains("already running (pid"), "{text}");
        drop(first);
        Layout::prepare(dir.path(), &plan(), &args(), None).unwrap();
        assert_eq!(before, [keep("ca/ca.pem"), keep("ca/gossip.key"), keep("admin.token")]);
    }

    #[test]
    fn only_the_owner_can_read_secrets() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        drop(Layout::prepare(dir.path(), &plan(), &args(), None).unwrap());
        for name in ["admin.token", "ca/gossip.key", "ca/ca.key", "n1/node.key"] {
            let mode = fs::metadata(dir.path().join(name)).unwrap().permissions().mode();
            assert_eq!(mode & 0o077, 0, "{name} has mode {mode:o}");
        }
    }
}
