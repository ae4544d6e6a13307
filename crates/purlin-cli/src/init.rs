//! The init process of a container.
//!
//! The kernel gives PID 1 every orphaned process, and drops the signals for which PID 1 has no
//! handler. A node cannot reap orphans itself, because `waitpid(-1)` would also take the exit status
//! of the children that tokio waits for. So PID 1 runs the command as its only child, reaps all
//! processes, and forwards signals to that child.

use std::{
    env,
    io::{self, Write as _},
    os::unix::process::CommandExt as _,
    process::{self, Command, ExitCode},
};

use nix::{
    errno::Errno,
    libc::SI_KERNEL,
    sys::{
        signal::{SigSet, Signal, kill},
        signalfd::SignalFd,
        wait::{WaitPidFlag, WaitStatus, waitpid},
    },
    unistd::Pid,
};

const FORWARDED: [Signal; 6] = [
    Signal::SIGHUP,
    Signal::SIGINT,
    Signal::SIGQUIT,
    Signal::SIGTERM,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
];

/// If this process is PID 1, runs its command line in a child and returns the child's exit code.
/// Call it before starting a thread, so that no other thread receives the signals.
pub(crate) fn run_if_pid_1() -> Option<ExitCode> {
    (process::id() == 1).then(|| match supervise() {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            // Standard error may be closed, and there is nowhere to report that.
            drop(writeln!(io::stderr(), "purlin: cannot run as PID 1: {error}"));
            ExitCode::FAILURE
        }
    })
}

fn supervise() -> io::Result<u8> {
    let child = spawn_self()?;
    // Block after the spawn, because a child inherits the signal mask.
    let signals: SigSet = FORWARDED.into_iter().chain([Signal::SIGCHLD]).collect();
    signals.thread_block()?;
    let signals = SignalFd::new(&signals)?;
    loop {
        if let Some(code) = reap(child)? {
            return Ok(code);
        }
        let received = match signals.read_signal() {
            Ok(Some(received)) => received,
            Ok(None) | Err(Errno::EINTR) => continue,
            Err(error) => return Err(error.into()),
        };
        let signal = Signal::try_from(received.ssi_signo.cast_signed())?;
        if needs_forwarding(signal, received.ssi_code == SI_KERNEL) {
            // The child may have exited. The next round reaps it.
            kill(child, signal).ok();
        }
    }
}

fn spawn_self() -> io::Result<Pid> {
    let mut args = env::args_os();
    let name = args.next().unwrap_or_else(|| "purlin".into());
    // Without /proc, the program is found by its name.
    let program = env::current_exe().unwrap_or_else(|_| name.clone().into());
    let child = Command::new(program).arg0(name).args(args).spawn()?;
    Ok(Pid::from_raw(child.id().cast_signed()))
}

/// A terminal sends Ctrl-C to the whole process group. The child would count a forwarded copy as a
/// second request, and stop without a drain.
fn needs_forwarding(signal: Signal, is_from_kernel: bool) -> bool {
    match signal {
        Signal::SIGCHLD => false,
        Signal::SIGINT | Signal::SIGQUIT => !is_from_kernel,
        _ => true,
    }
}

/// Reaps all processes that have exited. If `child` is one of them, returns its exit code, or 128
/// plus its signal.
fn reap(child: Pid) -> io::Result<Option<u8>> {
    loop {
        let code = match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::StillAlive) => return Ok(None),
            Ok(WaitStatus::Exited(pid, code)) if pid == child => code,
            Ok(WaitStatus::Signaled(pid, signal, _)) if pid == child => 128 + signal as i32,
            // nix returns EINVAL after it has reaped a process that a real-time signal killed.
            Err(Errno::EINVAL) if kill(child, None).is_err() => 1,
            Ok(_) | Err(Errno::EINTR | Errno::EINVAL) => continue,
            Err(error) => return Err(error.into()),
        };
        return Ok(Some(u8::try_from(code).unwrap_or(u8::MAX)));
    }
}
