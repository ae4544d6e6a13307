//! A watchdog process that kills the command of `purlin lock` when `purlin lock` cannot.
//!
//! If `purlin lock` is killed with `kill -9` or stopped with Ctrl-Z, its command could keep running
//! while another holder gets the lock. This binary therefore runs a second time as a sentinel,
//! which leads the process group that the command joins. The sentinel receives the remaining lease
//! time over a socket. When that time expires or the socket closes, it kills the whole group,
//! including itself.
//!
//! The group id cannot be reused while the sentinel runs, so the signal never hits an unrelated
//! process. The sentinel starts before the command, so the command is never unguarded.
//!
//! Two cases are not covered. The command survives if `purlin lock` and the sentinel are killed at
//! the same moment, and a process that leaves the group (`setsid`) is not killed. The fencing token
//! protects against both.

use std::{
    io::{self, Read as _, Write as _},
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::{net::UnixStream, process::CommandExt as _},
    },
    path::Path,
    process::{ExitCode, Stdio},
    time::Duration,
};

use nix::{
    sys::signal::{SigSet, SigmaskHow, Signal, killpg},
    unistd::{Pid, getpgrp, getpid},
};
use tokio::{
    process::{Child, Command},
    time::Instant,
};

const SENTINEL: &str = "__lease-sentinel";

/// Runs the sentinel and returns its exit code, if this process was started as a sentinel.
///
/// Call this before parsing arguments or creating a runtime.
pub(crate) fn run_if_sentinel() -> Option<ExitCode> {
    (std::env::args_os().nth(1)? == SENTINEL).then(run)
}

fn run() -> ExitCode {
    // A sentinel that does not lead its process group was started manually. Leave that group alone.
    if getpgrp() != getpid() {
        return ExitCode::FAILURE;
    }
    // Block signals, because those meant for the command are sent to the whole group.
    if SigSet::all().thread_block().is_ok() {
        wait_for_expiry().unwrap_or_default();
    }
    killpg(getpgrp(), Signal::SIGKILL).unwrap_or_default();
    ExitCode::FAILURE
}

/// Returns when the lease expires or the holder closes the socket.
fn wait_for_expiry() -> io::Result<()> {
    let mut holder = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    loop {
        let mut left_ms = [0; 8];
        holder.read_exact(&mut left_ms)?;
        let left = Duration::from_millis(u64::from_be_bytes(left_ms).max(1));
        holder.set_read_timeout(Some(left))?;
    }
}

/// A sentinel process and the process group that it leads.
pub(super) struct Sentinel {
    child: Child,
    group: Pid,
    socket: UnixStream,
}

impl Sentinel {
    /// Starts a sentinel for a lease that is valid until `until`.
    pub(super) fn start(until: Instant) -> io::Result<Self> {
        let (socket, theirs) = UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        let mut command = std::process::Command::new(own_program()?);
        command
            .arg(SENTINEL)
            .env_clear()
            .current_dir("/")
            .stdin(Stdio::from(OwnedFd::from(theirs)))
            // Do not inherit the output pipes: their readers should wait only for the command.
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0);
        let child = spawn_with_signals_blocked(command.into())?;
        let id = child.id().expect("a child just spawned has not been waited for");
        let group = Pid::from_raw(i32::try_from(id).expect("process numbers are positive i32"));
        let mut sentinel = Self { child, group, socket };
        sentinel.set_deadline(until);
        Ok(sentinel)
    }

    /// Returns the id of the process group that the command must join.
    pub(super) fn group(&self) -> i32 {
        self.group.as_raw()
    }

    /// Sends the sentinel the lease's new deadline.
    pub(super) fn set_deadline(&mut self, until: Instant) {
        let left = until.saturating_duration_since(Instant::now()).as_millis();
        let left = u64::try_from(left).unwrap_or(u64::MAX);
        // Ignore errors: `ended` detects a sentinel that has exited, and a stopped sentinel reads
        // the deadline when it resumes.
        self.socket.write_all(&left.to_be_bytes()).unwrap_or_default();
    }

    /// Sends `signal` to the whole process group. Do not call this after both the sentinel and the
    /// command were reaped, because the group id may then have been reused.
    pub(super) fn signal(&self, signal: Signal) {
        // Ignore errors: the process may have just exited.
        killpg(self.group, signal).unwrap_or_default();
    }

    /// Waits until the sentinel exits, which is unexpected while the command runs.
    ///
    /// # Cancel safety
    /// Safe: dropping the future has no effect on the sentinel.
    pub(super) async fn ended(&mut self) {
        // The exit status is irrelevant. An error means that the process cannot be waited for.
        drop(self.child.wait().await);
    }
}

/// A child inherits the signal mask. A sentinel that blocked signals only after its start could be
/// ended by an early one that is meant for the command.
fn spawn_with_signals_blocked(mut command: Command) -> io::Result<Child> {
    let mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    let child = command.spawn();
    mask.thread_set_mask()?;
    child
}

/// Returns a path to the running executable that works even if its file was replaced. An in-place
/// upgrade can replace the file during a long wait for a lock.
fn own_program() -> io::Result<std::path::PathBuf> {
    let own = Path::new("/proc/self/exe");
    if own.exists() { Ok(own.to_owned()) } else { std::env::current_exe() }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;

    #[tokio::test]
    async fn a_signal_right_after_the_start_does_not_end_the_child() {
        let mut command = Command::new("sleep");
        command.arg("600").process_group(0);
        let mut child = spawn_with_signals_blocked(command).unwrap();
        let group = Pid::from_raw(child.id().unwrap().try_into().unwrap());
        // The first signal that is not blocked determines the exit status.
        killpg(group, Signal::SIGTERM).unwrap();
        killpg(group, Signal::SIGKILL).unwrap();
        assert_eq!(child.wait().await.unwrap().signal(), Some(Signal::SIGKILL as i32));
        assert!(!SigSet::thread_get_mask().unwrap().contains(Signal::SIGTERM));
    }
}
