//! The per-user files that record the known clusters, called contexts.
//!
//! They are in `$XDG_STATE_HOME/purlin` or `~/.local/state/purlin`. Each running `up` has an entry
//! in `clusters.json`. Saved contexts and the selection are in `contexts.json`. Both files name
//! token files and contain no tokens.

use std::{
    env, fs, io,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

use purlin_core::ClusterName;
use serde::{Deserialize, Serialize};

use crate::{
    exit::{CommandResult, Failure},
    files,
};

/// The context name of an `up` that has no other.
pub const DEFAULT_CONTEXT: &str = "local";
/// The file in a cluster's directory that its `up` keeps locked.
pub const UP_LOCK_FILE: &str = "up.lock";
const CONTEXTS_FILE: &str = "contexts.json";

/// A named cluster that commands can contact.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Context {
    pub name: String,
    pub urls: Vec<String>,
    pub token_file: Option<PathBuf>,
    /// The authority for HTTPS, instead of the system's. Earlier releases record none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// The running `up`, or `None` for a saved context.
    #[serde(skip)]
    pub local: Option<LocalCluster>,
}

/// All contexts, and the user's selection.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Contexts {
    selected: Option<String>,
    saved: Vec<Context>,
    /// The running `up` clusters, oldest first.
    #[serde(skip)]
    running: Vec<Context>,
}

impl Contexts {
    /// Reads both files. A damaged `contexts.json` is an error: ignoring the selection would send
    /// commands to another cluster.
    pub fn load() -> Result<Self, Failure> {
        let file = path().map(|it| it.with_file_name(CONTEXTS_FILE)).filter(|it| it.exists());
        let mut contexts = Self::default();
        if let Some(file) = file {
            let text = files::read_text(&file).map_err(Failure::NotDone)?;
            contexts = serde_json::from_str(&text).map_err(|error| {
                let file = file.display();
                Failure::NotDone(format!("{file} is damaged: {error}; repair or delete it"))
            })?;
        }
        contexts.running.extend(clusters().into_iter().map(|cluster| Context {
            name: cluster.name.clone(),
            urls: cluster.nodes.iter().map(|node| node.url.clone()).collect(),
            token_file: Some(cluster.token_file.clone()),
            ca_file: None,
            local: Some(cluster),
        }));
        Ok(contexts)
    }

    /// Applies `change` under the lock, and saves the result if it succeeds.
    pub fn update(change: impl FnOnce(&mut Self) -> CommandResult) -> CommandResult {
        let path =
            path().ok_or_else(|| Failure::not_done("contexts need HOME or XDG_STATE_HOME"))?;
        let path = path.with_file_name(CONTEXTS_FILE);
        let failed = |error| Failure::NotDone(format!("cannot write {}: {error}", path.display()));
        let _lock = lock_directory_of(&path).map_err(failed)?;
        let mut contexts = Self::load()?;
        change(&mut contexts)?;
        write(&path, &contexts).map_err(failed)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Context> {
        self.running.iter().chain(&self.saved)
    }

    /// Reads `PURLIN_CLUSTER`. Clap would also pass it to the unrelated `cert new-ca --cluster`.
    #[must_use]
    pub fn name_in_environment() -> Option<String> {
        env::var("PURLIN_CLUSTER").ok().filter(|name| !name.is_empty())
    }

    /// Returns the context named by `flag`, `PURLIN_CLUSTER` or `context use`, else the oldest `up`.
    pub fn selected(&self, flag: Option<&str>) -> Result<Option<&Context>, Failure> {
        let variable = Self::name_in_environment();
        match flag.or(variable.as_deref()).or(self.selected.as_deref()) {
            Some(name) => self.get(name).map(Some),
            None => Ok(self.running.first()),
        }
    }

    pub fn select(&mut self, name: Option<&str>) -> CommandResult {
        name.map(|name| self.get(name)).transpose()?;
        self.selected = name.map(str::to_owned);
        Ok(())
    }

    pub fn add(&mut self, context: Context) -> CommandResult {
        self.check_new_name(&context.name)?;
        self.saved.push(context);
        Ok(())
    }

    pub fn remove(&mut self, name: &str) -> CommandResult {
        if let Some(LocalCluster { pid, .. }) = self.get(name)?.local {
            return Err(Failure::NotDone(format!(
                "context {name} belongs to a running `purlin up` (pid {pid}): stop that instead"
            )));
        }
        self.saved.retain(|context| context.name != name);
        self.selected.take_if(|selected| selected == name);
        Ok(())
    }

    /// Checks that `name` is valid and unused.
    pub fn check_new_name(&self, name: &str) -> CommandResult {
        ClusterName::parse(name).map_err(|error| Failure::Usage(error.to_string()))?;
        match self.get(name) {
            Ok(_) => Err(Failure::NotDone(format!("context {name} exists: choose another name"))),
            Err(_) => Ok(()),
        }
    }

    fn get(&self, name: &str) -> Result<&Context, Failure> {
        self.iter().find(|context| context.name == name).ok_or_else(|| {
            Failure::Usage(match self.selected.as_deref() == Some(name) {
                true => format!(
                    "the selected context {name} is not running: start it, or run `purlin context use --none`"
                ),
                false => format!("no context is named {name:?}: see `purlin context list`"),
            })
        })
    }
}

/// One running `up`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalCluster {
    /// The context name. Earlier releases record none.
    #[serde(default = "default_context")]
    pub name: String,
    /// The cluster's directory.
    pub dir: PathBuf,
    /// The process id of `up`.
    pub pid: u32,
    /// The file with the nodes' bearer token.
    pub token_file: PathBuf,
    /// The cluster's nodes, in order.
    pub nodes: Vec<LocalNode>,
}

impl LocalCluster {
    /// Whether its `up` still runs. The lock reveals a process id that was reused after a reboot.
    fn is_running(&self) -> bool {
        let is_locked = |file: fs::File| file.try_lock_shared().is_err();
        is_running(self.pid) && fs::File::open(self.dir.join(UP_LOCK_FILE)).is_ok_and(is_locked)
    }
}

fn default_context() -> String {
    DEFAULT_CONTEXT.to_owned()
}

/// A node of a [`LocalCluster`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalNode {
    pub name: String,
    pub url: String,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct StateFile {
    clusters: Vec<LocalCluster>,
}

/// Returns the path of the state file, or `None` if the user has no home directory.
#[must_use]
pub fn path() -> Option<PathBuf> {
    xdg("XDG_STATE_HOME", ".local/state").map(|dir| dir.join("purlin/clusters.json"))
}

/// Returns the default cluster directory of `up`.
#[must_use]
pub fn default_cluster_dir() -> Option<PathBuf> {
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
pub fn clusters() -> Vec<LocalCluster> {
    let mut clusters = path().map(|path| read(&path).clusters).unwrap_or_default();
    // A killed `up` cannot remove its entry, but its nodes stop with it.
    clusters.retain(LocalCluster::is_running);
    clusters
}

fn read(path: &Path) -> StateFile {
    fs::read(path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
}

/// Records `cluster`. Removes entries for the same directory and entries whose process has exited.
/// Returns its context name, which gets a number if the requested name is in use.
pub fn announce(mut cluster: LocalCluster) -> io::Result<String> {
    update(|clusters| {
        clusters.retain(|other| other.dir != cluster.dir && other.is_running());
        let saved = Contexts::load().unwrap_or_default().saved;
        let names = || clusters.iter().map(|it| &it.name).chain(saved.iter().map(|it| &it.name));
        let (requested, mut number) = (cluster.name.clone(), 1);
        while names().any(|name| *name == cluster.name) {
            number += 1;
            cluster.name = format!("{requested}-{number}");
        }
        clusters.push(cluster.clone());
    })?;
    Ok(cluster.name)
}

/// Removes the entries recorded by process `pid`.
pub fn withdraw(pid: u32) -> io::Result<()> {
    update(|clusters| clusters.retain(|cluster| cluster.pid != pid))
}

fn update(change: impl FnOnce(&mut Vec<LocalCluster>)) -> io::Result<()> {
    let Some(path) = path() else { return Ok(()) };
    let _lock = lock_directory_of(&path)?;
    let mut state = read(&path);
    change(&mut state.clusters);
    write(&path, &state)
}

fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    files::write(path, &serde_json::to_vec_pretty(value)?, files::Access::Private)
}

/// Excludes other writers of both state files until the returned file is closed.
fn lock_directory_of(path: &Path) -> io::Result<fs::File> {
    let dir = path.parent().expect("state files are in a directory");
    files::private_dir(dir)?;
    let lock = fs::OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(0o600)
        .open(dir.join("clusters.lock"))?;
    lock.lock()?;
    Ok(lock)
}

/// Whether a process with this id exists.
#[must_use]
pub fn is_running(pid: u32) -> bool {
    i32::try_from(pid).is_ok_and(|pid| {
        !matches!(
            nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), None),
            Err(nix::errno::Errno::ESRCH)
        )
    })
}
