//! Resources for starting contenders: paths, free ports and one private `epmd` for all Erlang
//! nodes.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::deployment::Process;
use crate::failure::Failure;
use crate::peers::erlang::Erlang;

/// The resources shared by all cases of one run.
#[derive(Debug)]
pub(crate) struct Harness {
    scratch: TempDir,
    _remover: Child,
    exe: PathBuf,
    erlang: OnceLock<Erlang>,
    /// The duration of the one-way partition in `raft-one-way-cut`.
    pub(crate) cut: Duration,
    /// The number of runs of `job-kill`.
    pub(crate) kills: u16,
    /// The length of the soak.
    pub(crate) soak_minutes: u16,
}

impl Harness {
    pub(crate) fn open(cut: Duration, kills: u16) -> Result<Self, Failure> {
        let scratch = tempfile::Builder::new()
            .prefix("purlin-bench-")
            .tempdir()
            .map_err(Failure::os("making a scratch directory"))?;
        let exe =
            std::env::current_exe().map_err(Failure::os("finding this program's own path"))?;
        let _remover = remove_at_exit(scratch.path())?;
        Ok(Self { scratch, _remover, exe, erlang: OnceLock::new(), cut, kills, soak_minutes: 0 })
    }

    /// Returns a temporary directory that is deleted at the end of the run.
    pub(crate) fn scratch(&self) -> &Path {
        self.scratch.path()
    }

    /// Creates an empty directory for a contender and returns its path.
    pub(crate) fn new_folder(&self, purpose: &str) -> Result<String, Failure> {
        let folder = tempfile::Builder::new()
            .prefix(purpose)
            .tempdir_in(self.scratch())
            .map_err(Failure::os("making a directory"))?;
        Ok(folder.keep().display().to_string())
    }

    /// Creates a directory that is deleted when it is dropped, for a case that writes gigabytes.
    pub(crate) fn temporary_folder(&self) -> Result<TempDir, Failure> {
        tempfile::tempdir_in(self.scratch()).map_err(Failure::os("making a directory"))
    }

    /// Re-executes this program as a subprocess in `role`.
    pub(crate) fn role(&self, role: &str, arguments: &[&str]) -> Result<Process, Failure> {
        let mut command = Command::new(&self.exe);
        command.arg("--role").arg(role).args(arguments);
        Process::spawn(role.to_owned(), command)
    }

    /// Returns the Erlang environment. The first call compiles the modules and starts `epmd`.
    pub(crate) fn erlang(&self) -> Result<&Erlang, Failure> {
        if let Some(erlang) = self.erlang.get() {
            return Ok(erlang);
        }
        let erlang = Erlang::prepare(self.scratch())?;
        Ok(self.erlang.get_or_init(|| erlang))
    }

    /// Returns the directory under `target/` in which a baseline stays installed between runs.
    pub(crate) fn peer_folder(&self, name: &str) -> PathBuf {
        self.exe.parent().unwrap_or(&self.exe).with_file_name("bench-peers").join(name)
    }

    /// The `purlin` binary next to this one.
    pub(crate) fn purlin(&self) -> Result<PathBuf, Failure> {
        let path = self.exe.with_file_name("purlin");
        if path.is_file() {
            Ok(path)
        } else {
            Err(Failure::NotBuilt { path: path.display().to_string() })
        }
    }
}

/// Starts a process that removes `folder` once its standard input closes. That also happens when a
/// signal ends this program, and no destructor runs.
fn remove_at_exit(folder: &Path) -> Result<Child, Failure> {
    let mut command = Command::new("sh");
    // The pause lets the contenders end.
    command.args(["-c", r#"read -r _; sleep 1; rm -rf -- "$0""#]).arg(folder).process_group(0);
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    command.spawn().map_err(Failure::os("starting sh"))
}

/// Runs a command that installs or builds the baseline `name`. Its output goes to standard error.
pub(crate) fn install(name: &str, mut command: Command, remedy: &str) -> Result<(), Failure> {
    let cause = match command.stdout(std::io::stderr()).status() {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => status.to_string(),
        Err(error) => error.to_string(),
    };
    let cause = format!("{}: {cause}", command.get_program().display());
    Err(Failure::NotInstalled { name: name.to_owned(), cause, remedy: remedy.to_owned() })
}

/// Returns the first HTTP port and the first cluster port for `purlin up` with three nodes, which
/// takes consecutive ports. All were free a moment ago.
pub(crate) fn free_ports_of_three() -> Result<[u16; 2], Failure> {
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    // Outgoing connections take their ports from above this range.
    let mut firsts = (20_000..30_000).step_by(6);
    let first = firsts.find(|&first| (first..first + 6).all(is_free));
    first.map(|first| [first, first + 3]).ok_or_else(|| Failure::Role("no ports are free".into()))
}

/// A loopback port that was free a moment ago.
pub(crate) fn free_port() -> Result<u16, Failure> {
    TcpListener::bind(("127.0.0.1", 0))
        .and_then(|listener| listener.local_addr())
        .map(|address| address.port())
        .map_err(Failure::os("looking for a free port"))
}

/// Waits until the server of a baseline listens at `address`.
pub(crate) fn wait_for_listener(label: &str, address: SocketAddr) -> Result<(), Failure> {
    let until = Instant::now() + Duration::from_secs(10);
    loop {
        match TcpStream::connect(address) {
            Ok(_) => return Ok(()),
            Err(_) if Instant::now() < until => std::thread::sleep(Duration::from_millis(5)),
            Err(error) => {
                let failure = Failure::os(format!("waiting for {label} at {address}"))(error);
                return Err(failure.at_start());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::remove_at_exit;

    #[test]
    fn a_folder_is_removed_without_its_destructor() {
        let folder = tempfile::tempdir().unwrap().keep();
        std::fs::write(folder.join("data"), "").unwrap();
        // Waiting closes the standard input, as the end of this program would.
        assert!(remove_at_exit(&folder).unwrap().wait().unwrap().success());
        assert!(!folder.exists());
    }
}
