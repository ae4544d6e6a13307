//! The guard: a helper process that kills a program when its node cannot.
//!
//! A node killed with `kill -9` runs no cleanup. Its children would keep running unnoticed,
//! alongside the replacements that other nodes start. There are four ways to prevent this:
//!
//! - The parent-death signal (`PR_SET_PDEATHSIG`). It fires when the spawning *thread* exits, and
//!   runtime threads can exit at any time. It must be set between fork and exec, which is `unsafe`
//!   in Rust. It does not reach grandchildren, and it is specific to Linux.
//! - Cleanup by the node's next incarnation, from a list of programs. The node may never restart.
//! - cgroups. Few nodes have permission to create them.
//! - A second process, which is the approach used here. The node starts its own executable again,
//!   connected by a socket. When the node dies, the kernel closes the socket, and the guard kills
//!   the program and its descendants. The guard spawns from a thread that lives as long as the
//!   guard, so the parent-death signal reliably covers the guard's own death. The guard adopts
//!   orphans (`PR_SET_CHILD_SUBREAPER`), so it also kills processes that left the group with
//!   `setsid`.
//!
//! The guard launches the program through a third instance of the executable. That instance sets
//! the directory, user, limits and parent-death signal, then calls `exec`. No `unsafe` is needed.
//!
//! Limitation: if node and guard are killed simultaneously, the program dies but its descendants
//! survive. If they are in a cgroup (`exec.cgroup`), the next start of the same program kills them.

use std::{
    env,
    ffi::{OsStr, OsString},
    io::{self, Read as _, Seek as _, Write as _},
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::{
            ffi::OsStringExt as _,
            net::UnixStream,
            process::{CommandExt as _, ExitStatusExt as _},
        },
    },
    path::{Path, PathBuf},
    process::{Child, Command, ExitCode, ExitStatus, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use nix::{sys::signal::Signal, unistd::Pid};
use parking_lot::Mutex;
use purlin_core::postcard;
use purlin_core::{
    Clock as _, Instant, SystemClock,
    text::{hex, parse_hex},
};
use serde::{Deserialize, Serialize};

use crate::{
    os,
    wire::{self, ExitInfo, LaunchSpec, Report, Request},
};

/// Heartbeat timeout after which the guard kills a singleton that has no lease. The guard cannot
/// know whether other nodes have replaced a paused node. The value is well above the 500 ms
/// heartbeat interval, and is meant to expire before other nodes react to the pause.
pub const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(5);

const GUARD: &str = "__exec-guard";
const START: &str = "__exec-start";
/// Maximum length of a start error message.
const REFUSAL_BYTES_MAX: u64 = 4 << 10;

/// Whether `main` has called [`guarded`].
static IS_GUARDED: AtomicBool = AtomicBool::new(false);

/// Runs the guard if this process was started as one, and returns its exit code.
///
/// Call it first in the `main` of any executable whose nodes run programs:
///
/// ```no_run
/// # mod purlin { pub use purlin_programs as programs; }
/// fn main() -> std::process::ExitCode {
///     if let Some(code) = purlin::programs::guarded() {
///         return code;
///     }
///     // Start the runtime and the node here.
///     std::process::ExitCode::SUCCESS
/// }
/// ```
///
/// Call it before creating a runtime or parsing arguments, because a guard is the same executable
/// with special arguments. In any other process it returns `None` immediately.
#[must_use]
pub fn guarded() -> Option<ExitCode> {
    let mut args = env::args_os().skip(1);
    let role = args.next();
    match role.as_deref().and_then(OsStr::to_str) {
        Some(GUARD) => Some(exit_code(guard())),
        Some(START) => Some(exit_code(start(args))),
        Some(_) | None => {
            IS_GUARDED.store(true, Ordering::Relaxed);
            None
        }
    }
}

/// Why a node cannot run programs at all.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HostError {
    /// The executable's `main` does not call `guarded`, so it cannot act as a guard.
    #[error("this executable cannot run programs: its main must begin with exec::guarded()")]
    NotGuarded,
}

/// The command that starts a guard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuardCommand {
    program: PathBuf,
    name: OsString,
}

impl GuardCommand {
    /// Uses the current executable as the guard.
    ///
    /// # Errors
    /// [`HostError::NotGuarded`] if `main` has not called [`guarded`]. Such an executable would run
    /// its normal `main` instead of the guard.
    pub fn this_program() -> Result<Self, HostError> {
        if !IS_GUARDED.load(Ordering::Relaxed) {
            return Err(HostError::NotGuarded);
        }
        Ok(Self { program: own_program(), name: own_name() })
    }

    /// Uses another executable whose `main` calls [`guarded`], such as `purlin`.
    #[must_use]
    pub fn program(path: impl Into<PathBuf>) -> Self {
        let program = path.into();
        Self { name: program.clone().into_os_string(), program }
    }

    pub(crate) fn command(&self, of: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.arg0(&self.name).arg(GUARD).arg(of);
        command
    }
}

/// Returns the path of the running executable. Prefers `/proc/self/exe`, which stays correct after
/// an in-place upgrade replaces the file.
fn own_program() -> PathBuf {
    let own = Path::new("/proc/self/exe");
    if own.exists() { own.to_owned() } else { env::current_exe().unwrap_or_default() }
}

fn own_name() -> OsString {
    env::args_os().next().unwrap_or_else(|| "purlin".into())
}

fn exit_code(done: io::Result<()>) -> ExitCode {
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Standard error is the program's log.
            drop(writeln!(io::stderr(), "purlin guard: {error}"));
            ExitCode::FAILURE
        }
    }
}

/// The program's pid, cleared before the pid can be reused. Hold the lock while signalling it.
type SharedPid = Arc<Mutex<Option<Pid>>>;

fn guard() -> io::Result<()> {
    // Signals sent to a whole service or terminal also reach the guard. If the guard died, the
    // program would be killed without its grace period. So the guard ignores them and reacts to the
    // node's exit instead.
    catch_stop_signals()?;
    let mut node = own_stdin()?;
    let launch = match wire::read(&mut node)? {
        Request::Run(launch) => launch,
        other => return Err(io::Error::other(format!("expected a launch request, got {other:?}"))),
    };
    os::adopt_orphans();
    let message = run(&launch, &node).unwrap_or_else(Report::Refused);
    // The node may have exited, in which case the result is not needed.
    wire::write(&mut node, &message).ok();
    Ok(())
}

/// Runs the program until it and all its descendants have exited.
fn run(launch: &LaunchSpec, node: &UnixStream) -> Result<Report, String> {
    let limits = &launch.limits;
    let base = limits.cgroup.as_deref().map(Path::new);
    let cgroup = base.map(|base| os::Cgroup::make(base, &launch.name, limits)).transpose()?;
    let ended = start_and_wait(launch, node, cgroup.as_ref());
    if let Some(cgroup) = cgroup {
        cgroup.remove();
    }
    ended
}

fn start_and_wait(
    launch: &LaunchSpec,
    node: &UnixStream,
    cgroup: Option<&os::Cgroup>,
) -> Result<Report, String> {
    let failed = |error: io::Error| format!("cannot start a process: {error}");
    let (mut report, theirs) = UnixStream::pair().map_err(failed)?;
    let mut node = node.try_clone().map_err(failed)?;
    let listener = node.try_clone().map_err(failed)?;
    let child = spawn(launch, cgroup, theirs).map_err(failed)?;
    let pid = Pid::from_raw(i32::try_from(child.id()).expect("a pid fits in an i32"));
    let running = Arc::new(Mutex::new(Some(pid)));
    let heartbeat_timeout = launch.heartbeat_timeout_ms.map(Duration::from_millis);
    // Listen before any blocking wait: the start can hang, and the node can die meanwhile.
    let listening = Arc::clone(&running);
    thread::spawn(move || listen(listener, heartbeat_timeout, &listening));
    // If the launcher stops reading, it reports the reason.
    report.write_all(&launch.input).ok();
    let refusal = refusal(&mut report);
    if refusal.is_none() {
        wire::write(&mut node, &Report::Started(pid.as_raw())).ok();
    }
    let (status, left) =
        end(child, pid, &running, Duration::from_millis(launch.linger_ms)).map_err(failed)?;
    Ok(match refusal {
        Some(refusal) => Report::Refused(refusal),
        None => Report::Ended(ExitInfo {
            status: status.code(),
            signal: status.signal(),
            dumped: status.core_dumped(),
            // After a death by signal, the descendants were killed with the program and do not
            // count as left behind.
            left: status.code().map_or(0, |_| left),
        }),
    })
}

fn spawn(
    launch: &LaunchSpec,
    cgroup: Option<&os::Cgroup>,
    report: UnixStream,
) -> io::Result<Child> {
    let settings = Settings {
        cwd: launch.cwd.clone(),
        user: launch.user.clone(),
        cgroup: cgroup.map(|cgroup| cgroup.dir().to_string_lossy().into_owned()),
        address_space_max: launch.limits.memory_max.filter(|_| cgroup.is_none()),
        guard: i32::try_from(std::process::id()).expect("a pid fits in an i32"),
        input_bytes: launch.input.len() as u64,
    };
    let text = |bytes: &[u8]| OsString::from_vec(bytes.to_vec());
    let child = Command::new(own_program())
        .arg0(own_name())
        .args([START, &settings.encode()?, &launch.command])
        .args(&launch.args)
        .env_clear()
        .envs(launch.env.iter().map(|(name, value)| (text(name), text(value))))
        .stdin(Stdio::from(OwnedFd::from(report)))
        .process_group(0)
        .spawn()?;
    Ok(child)
}

/// Waits for the program to exit, then kills the descendants that remain after `linger`.
fn end(
    mut child: Child,
    pid: Pid,
    running: &SharedPid,
    linger: Duration,
) -> io::Result<(ExitStatus, u32)> {
    os::wait_until_ended(pid);
    os::wait_for_orphans(pid, linger, &|| running.lock().is_none());
    #[cfg(not(target_os = "linux"))]
    let early = child.wait()?;
    // Clear the pid first: it can be reused as soon as the process is reaped.
    *running.lock() = None;
    os::signal_group(pid, Signal::SIGKILL);
    let status = child.wait()?;
    Ok((status, os::kill_orphans()))
}

/// Handles the node's requests until the node disconnects or times out.
fn listen(node: UnixStream, heartbeat_timeout: Option<Duration>, running: &SharedPid) {
    let signal = |signal| {
        let mut running = running.lock();
        if let Some(group) = *running {
            os::signal_group(group, signal);
        }
        // After a kill, descendants that left the group must not linger.
        running.take_if(|_| signal == Signal::SIGKILL);
    };
    let mut node = DeadlineReader::new(node, heartbeat_timeout);
    while let Ok(request) = wire::read::<Request>(&mut node) {
        match request {
            Request::Signal(number) => {
                if let Ok(known) = Signal::try_from(number) {
                    signal(known);
                }
            }
            Request::Heartbeat(heartbeat_timeout_ms) => {
                node.wait_for(Duration::from_millis(heartbeat_timeout_ms))
            }
            Request::Run(_) => {}
        }
    }
    // The node died or timed out. Skip the grace period: another node may be starting the program.
    signal(Signal::SIGKILL);
}

/// Reads from the node with a deadline that interrupted reads do not extend. Time spent suspended
/// counts, because other nodes may have replaced this one meanwhile.
struct DeadlineReader {
    node: UnixStream,
    clock: SystemClock,
    until: Option<Instant>,
}

impl DeadlineReader {
    fn new(node: UnixStream, heartbeat_timeout: Option<Duration>) -> Self {
        let clock = SystemClock::new();
        let until = heartbeat_timeout.map(|timeout| clock.continuous() + timeout);
        Self { node, clock, until }
    }

    /// Sets the deadline to `timeout` from now.
    fn wait_for(&mut self, timeout: Duration) {
        self.until = Some(self.clock.continuous() + timeout);
    }
}

impl io::Read for DeadlineReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // Socket timeouts do not count suspended time, so check the clock this often.
        const SLICE: Duration = Duration::from_millis(250);
        loop {
            let left = self.until.map(|until| (until - self.clock.continuous()).min(SLICE));
            // A zero timeout is an error, which ends the read once the deadline has passed.
            self.node.set_read_timeout(left)?;
            match self.node.read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && left == Some(SLICE) => {}
                read => return read,
            }
        }
    }
}

/// Waits for the program to start. Returns the error message if it failed to.
fn refusal(report: &mut UnixStream) -> Option<String> {
    let mut text = Vec::new();
    // The kernel closes the other end when `exec` succeeds.
    drop(report.take(REFUSAL_BYTES_MAX).read_to_end(&mut text));
    (!text.is_empty()).then(|| String::from_utf8_lossy(&text).into_owned())
}

fn own_stdin() -> io::Result<UnixStream> {
    Ok(UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?))
}

/// Settings that the launcher process applies before `exec`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Settings {
    cwd: String,
    user: Option<String>,
    cgroup: Option<String>,
    address_space_max: Option<u64>,
    guard: i32,
    /// The size of the program's input, which the guard writes to the launcher's socket.
    input_bytes: u64,
}

impl Settings {
    fn encode(&self) -> io::Result<String> {
        let bytes = postcard::to_vec(self).map_err(io::Error::other)?;
        Ok(hex(&bytes))
    }

    fn decode(text: &str) -> Option<Self> {
        postcard::from_bytes(&parse_hex(text)?).ok()
    }
}

/// Executes the program, or writes the error to the socket passed as standard input.
fn start(mut args: impl Iterator<Item = OsString>) -> io::Result<()> {
    let mut report = own_stdin()?;
    let settings = args.next().and_then(|text| Settings::decode(text.to_str()?));
    let (Some(settings), Some(command)) = (settings, args.next()) else {
        return Err(io::Error::other("this subcommand is internal: only a guard may run it"));
    };
    let error = match input(&report, settings.input_bytes) {
        Ok(input) => become_program(&settings, &command, args, input),
        Err(error) => format!("cannot store the program's input: {error}"),
    };
    report.write_all(error.as_bytes())
}

/// Copies the program's input to a file, so that nothing waits for a program that does not read it.
fn input(guard: &UnixStream, bytes: u64) -> io::Result<Stdio> {
    if bytes == 0 {
        return Ok(Stdio::null());
    }
    let mut file = os::unnamed_file()?;
    if io::copy(&mut guard.take(bytes), &mut file)? < bytes {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    file.rewind()?;
    Ok(file.into())
}

fn become_program(
    settings: &Settings,
    command: &OsStr,
    args: impl Iterator<Item = OsString>,
    input: Stdio,
) -> String {
    let mut program = Command::new(command);
    if let Err(error) = prepare(settings, &mut program) {
        return error;
    }
    // `exec` resets caught signals but not ignored ones. A node started in the background of a
    // script ignores `SIGINT`, and a shell that inherited this could not even trap the signal.
    if let Err(error) = catch_stop_signals() {
        return format!("cannot reset the signal handlers: {error}");
    }
    let error = program.args(args).stdin(input).exec();
    format!("cannot run {}: {error}", command.display())
}

/// Installs no-op handlers for all catchable stop signals.
///
/// The handlers remain after the temporary runtime is dropped.
fn catch_stop_signals() -> io::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let _entered = runtime.enter();
    for kind in [
        SignalKind::hangup(),
        SignalKind::interrupt(),
        SignalKind::quit(),
        SignalKind::terminate(),
        SignalKind::user_defined1(),
        SignalKind::user_defined2(),
    ] {
        drop(signal(kind)?);
    }
    Ok(())
}

fn prepare(settings: &Settings, program: &mut Command) -> Result<(), String> {
    if let Some(dir) = &settings.cgroup {
        os::join_cgroup(dir)?;
    }
    if let Some(user) = &settings.user {
        let account = os::Account::find(user)?;
        account.switch_to()?;
        if let Some(entry) = &account.entry {
            let home = [("HOME", entry.dir.as_os_str()), ("SHELL", entry.shell.as_os_str())];
            let name = OsStr::new(&entry.name);
            let all = home.into_iter().chain([("USER", name), ("LOGNAME", name)]);
            program.envs(all.filter(|(variable, _)| env::var_os(variable).is_none()));
        }
    }
    env::set_current_dir(&settings.cwd)
        .map_err(|error| format!("cannot start in {:?}: {error}", settings.cwd))?;
    os::exit_with_parent(settings.guard)?;
    // Set this limit last, because it also applies to the launcher.
    settings.address_space_max.map_or(Ok(()), os::limit_address_space)
}

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::SILENT_MAX;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_survive_the_command_line() {
        let settings = Settings {
            cwd: "/tmp/grün".to_owned(),
            user: Some("nobody".to_owned()),
            cgroup: None,
            address_space_max: Some(1 << 30),
            guard: 4711,
            input_bytes: 7,
        };
        assert_eq!(Settings::decode(&settings.encode().unwrap()), Some(settings));
        for bad in ["", "zz", "0", "ffffffffff", "grün"] {
            assert_eq!(Settings::decode(bad), None, "{bad}");
        }
    }

    #[test]
    fn an_executable_that_never_called_guarded_cannot_be_a_guard() {
        // The test harness's `main` does not call `guarded`.
        assert!(matches!(GuardCommand::this_program(), Err(HostError::NotGuarded)));
    }
}
