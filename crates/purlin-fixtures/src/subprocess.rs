//! Runs one test in a separate process, and waits for signals to take effect.

use std::{env, fs, net::IpAddr, path::PathBuf, process::Command, thread};

use crate::wait::{POLL_INTERVAL, TIMEOUT};

/// Set in the child process.
const IS_CHILD: &str = "PURLIN_TEST_CHILD";

/// If this variable is set, a machine without network namespaces fails a test instead of skipping it.
const NAMESPACES_REQUIRED: &str = "PURLIN_NAMESPACES_REQUIRED";

/// Prepares a new network namespace and runs its arguments.
const SET_UP_NETWORK: &str = r#"PATH=$PATH:/usr/sbin:/sbin
ip link set lo up multicast on
ip address add 10.244.0.254/24 dev lo
ip route add 224.0.0.0/4 dev lo
exec "$@""#;

/// Runs `body` in a new process in which only the calling test runs. `test` is the name of that
/// test, with its module path.
pub fn in_own_process(test: &str, body: impl FnOnce()) {
    if env::var_os(IS_CHILD).is_some() {
        return body();
    }
    run_child(Command::new(test_binary()), test);
}

/// Like [`in_own_process`], in a new network namespace. Its only interface is loopback, which also
/// carries multicast and the addresses of [`pod_ip`]. All ports are free, and no packet can leave.
///
/// Prints a notice and skips `body` if this machine cannot create a namespace.
#[allow(clippy::print_stderr, reason = "a skipped test must be visible")]
pub fn in_own_network(test: &str, body: impl FnOnce()) {
    if env::var_os(IS_CHILD).is_some() {
        return body();
    }
    let unshare = |flags: &str| {
        let mut command = Command::new("unshare");
        command.args([flags, "sh", "-ec", SET_UP_NETWORK, "sh"]);
        command
    };
    // Root needs no user namespace.
    let works =
        |flags: &&str| unshare(flags).arg("true").output().is_ok_and(|it| it.status.success());
    let Some(flags) = ["-n", "-rn"].into_iter().find(works) else {
        let why = "cannot create a network namespace with `unshare` and `ip`";
        assert!(env::var_os(NAMESPACES_REQUIRED).is_none(), "{why}");
        return eprintln!("NOT CHECKED: {why}");
    };
    let mut command = unshare(flags);
    command.arg(test_binary());
    run_child(command, test);
}

/// Returns a local address inside [`in_own_network`] that is not a loopback address.
#[must_use]
pub fn pod_ip(number: u8) -> IpAddr {
    [10, 244, 0, number].into()
}

fn test_binary() -> PathBuf {
    env::current_exe().expect("the test binary has a path")
}

fn run_child(mut command: Command, test: &str) {
    let output = command.args(["--exact", test]).env(IS_CHILD, "1").output();
    let output = output.expect("the test binary starts");
    let [stdout, stderr] =
        [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    // A misspelt name runs no test, but still exits with success.
    assert!(output.status.success() && stdout.contains(" 1 passed"), "{stdout}{stderr}");
}

/// Blocks until every thread of process `pid` has stopped or exited. Sending SIGSTOP or SIGKILL
/// returns earlier, while the process may still answer requests or hold its ports.
pub fn wait_until_halted(pid: u32) {
    let state = |task: PathBuf| {
        let stat = fs::read_to_string(task.join("stat")).unwrap_or_default();
        stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next())
    };
    let process = PathBuf::from(format!("/proc/{pid}"));
    for _ in 0..TIMEOUT.as_millis() / POLL_INTERVAL.as_millis() {
        let Ok(mut threads) = fs::read_dir(process.join("task")) else { return };
        let has_halted = match state(process.clone()) {
            None => true,
            Some('T') => threads.all(|it| it.is_ok_and(|it| state(it.path()) == Some('T'))),
            // The list of threads ends early when one of them exits, so only their number is reliable.
            Some('Z' | 'X') => fs::read_to_string(process.join("status"))
                .map_or(true, |status| status.contains("\nThreads:\t1\n")),
            Some(_) => false,
        };
        if has_halted {
            return;
        }
        thread::sleep(POLL_INTERVAL);
    }
    panic!("timed out waiting until process {pid} has halted");
}
