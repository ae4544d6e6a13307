//! One node's process.

use std::{
    fmt,
    fs::OpenOptions,
    os::unix::process::ExitStatusExt as _,
    process::{ExitStatus, Stdio},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use purlin_command::Failure;
use tokio::{
    process::{ChildStdin, Command},
    sync::mpsc,
};

use super::layout::NodeFiles;
use crate::node::RESTART_EXIT_CODE;

/// A running node. Dropping this value closes the node's standard input, which makes it drain.
#[derive(Debug)]
pub(super) struct NodeProcess {
    pid: u32,
    _stdin: Option<ChildStdin>,
}

/// The exit of a node's process.
#[derive(Debug)]
pub(super) struct NodeExit {
    pub(super) name: String,
    pub(super) pid: u32,
    status: std::io::Result<ExitStatus>,
}

impl NodeExit {
    /// Whether the node exited successfully, which means that it finished draining.
    pub(super) fn is_drained(&self) -> bool {
        self.status.as_ref().is_ok_and(ExitStatus::success)
    }

    /// Whether a chaos experiment ended the node, and expects its restart.
    pub(super) fn is_by_experiment(&self) -> bool {
        self.status.as_ref().is_ok_and(|status| status.code() == Some(RESTART_EXIT_CODE.into()))
    }
}

impl fmt::Display for NodeExit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "pid {}, ", self.pid)?;
        match &self.status {
            Ok(status) => match (status.code(), status.signal()) {
                (Some(code), _) => write!(f, "exit code {code}"),
                (None, Some(signal)) => match Signal::try_from(signal) {
                    Ok(signal) => write!(f, "{signal}"),
                    Err(_) => write!(f, "signal {signal}"),
                },
                (None, None) => write!(f, "{status}"),
            },
            Err(error) => write!(f, "lost: {error}"),
        }
    }
}

impl NodeProcess {
    /// Starts the node described by `files`. Its exit is reported to `exit_sender`.
    pub(super) fn spawn(
        files: &NodeFiles,
        exit_sender: mpsc::Sender<NodeExit>,
    ) -> Result<Self, Failure> {
        let failed = |what: &str, error: std::io::Error| {
            Failure::NotDone(format!("cannot start {}: {what}: {error}", files.name))
        };
        files.keep_log_bounded().map_err(|error| failed("its log", error))?;
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&files.log)
            .map_err(|error| failed("its log", error))?;
        let error_log = log.try_clone().map_err(|error| failed("its log", error))?;
        let program =
            std::env::current_exe().map_err(|error| failed("this program's own path", error))?;
        let mut command = Command::new(program);
        command
            .arg("node")
            .arg("--data")
            .arg(&files.dir)
            .arg("--stop-with-stdin")
            .stdin(Stdio::piped())
            .stdout(log)
            .stderr(error_log)
            // A terminal sends Ctrl-C to its whole foreground group. Each node must get only the
            // signal from `up`, because a second signal would stop it without draining.
            .process_group(0);
        for variable in files.identity_variables() {
            command.env_remove(variable);
        }
        if files.is_new {
            command.args(["--set", "raft.founding_wait=0s"]);
        }
        let mut child = command.spawn().map_err(|error| failed("the process", error))?;
        let pid = child.id().expect("a child just spawned has not been waited for");
        // Take the pipe now, because `wait` would close it.
        let stdin = child.stdin.take();
        let name = files.name.clone();
        tokio::spawn(async move {
            let status = child.wait().await;
            // The receiver is dropped when `up` is exiting.
            drop(exit_sender.send(NodeExit { name, pid, status }).await);
        });
        Ok(Self { pid, _stdin: stdin })
    }

    pub(super) fn pid(&self) -> u32 {
        self.pid
    }

    pub(super) fn request_drain(&self) {
        self.signal(Signal::SIGTERM);
    }

    pub(super) fn kill(&self) {
        self.signal(Signal::SIGKILL);
    }

    fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.pid).expect("process ids are positive i32 by POSIX");
        // Ignore errors: the process may have just exited, and its exit is reported anyway.
        kill(Pid::from_raw(pid), signal).ok();
    }
}
