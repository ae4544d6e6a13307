//! The per-user file in which `up` records its URLs and token file for the other commands.
//!
//! The file is `$XDG_STATE_HOME/purlin/clusters.json` or `~/.local/state/purlin/clusters.json`.
//! Only its owner can read it, because it names the token file. Several clusters may run at once.
//! The one started last is the default, and each token is sent only to its own cluster's URLs.

use std::{
    env, fs, io,
    io::Write,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

/// One running `up`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LocalCluster {
    /// The cluster's directory.
    pub(crate) dir: PathBuf,
    /// The process id of `up`.
    pub(crate) pid: u32,
    /// The file with the nodes' bearer token.
    pub(crate) token_file: PathBuf,
    /// The cluster's nodes, in order.
    pub(crate) nodes: Vec<LocalNode>,
}

/// A node of a [`LocalCluster`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LocalNode {
    pub(crate) name: String,
    pub(crate) url: String,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct StateFile {
    clusters: Vec<LocalCluster>,
}

/// Returns the path of the state file, or `None` if the user has no home directory.
pub(crate) fn path() -> Option<PathBuf> {
    xdg("XDG_STATE_HOME", ".local/state").map(|dir| dir.join("purlin/clusters.json"))
}

/// Returns the default cluster directory of `up`.
pub(crate) fn default_cluster_dir() -> Option<PathBuf> {
    xdg("XDG_DATA_HOME", ".local/share").map(|dir| dir.join("purlin/up"))
}

fn xdg(variable: &str, under_home: &str) -> Option<PathBuf> {
    // The XDG specification requires relative paths to be ignored.
    let set = env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute());
    set.or_else(|| {
        env::var_os("HOME")
            .filter(|home| !home.is_empty())
            .map(|home| Path::new(&home).join(under_home))
    })
}

/// Returns the recorded clusters that are still running, newest last. A missing or unreadable file
/// yields none, because the commands work without it.
pub(crate) fn clusters() -> Vec<LocalCluster> {
    let mut clusters = path().map(|path| read(&path).clusters).unwrap_or_default();
    // A killed `up` cannot remove its entry, but its nodes stop with it.
    clusters.retain(|cluster| is_running(cluster.pid));
    clusters
}

fn read(path: &Path) -> StateFile {
    fs::read(path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
}

/// Records `cluster`. Removes entries for the same directory and entries whose process has exited.
pub(crate) fn announce(cluster: LocalCluster) -> io::Result<()> {
    update(|clusters| {
        clusters.retain(|other| other.dir != cluster.dir && is_running(other.pid));
        clusters.push(cluster);
    })
}

/// Removes the entries recorded by process `pid`.
pub(crate) fn withdraw(pid: u32) -> io::Result<()> {
    update(|clusters| clusters.retain(|cluster| cluster.pid != pid))
}

fn update(change: impl FnOnce(&mut Vec<LocalCluster>)) -> io::Result<()> {
    let Some(path) = path() else { return Ok(()) };
    let dir = path.parent().expect("the path ends in purlin/clusters.json");
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    // Take a lock, because two `up` processes may start at the same time.
    let lock = fs::OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(0o600)
        .open(dir.join("clusters.lock"))?;
    lock.lock()?;
    let mut state = read(&path);
    change(&mut state.clusters);
    let aside = path.with_extension("new");
    let mut file =
        fs::OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(&aside)?;
    file.write_all(&serde_json::to_vec_pretty(&state)?)?;
    fs::rename(&aside, &path)
}

/// Whether a process with this id exists.
pub(crate) fn is_running(pid: u32) -> bool {
    i32::try_from(pid).is_ok_and(|pid| {
        !matches!(
            nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), None),
            Err(nix::errno::Errno::ESRCH)
        )
    })
}
