//! Runs one test in a separate process, and waits for signals to take effect.

use std::{env, fs, process::Command, thread};

use crate::wait::{POLL_INTERVAL, TIMEOUT};

/// Set in the child process.
const IS_CHILD: &str = "PURLIN_TEST_CHILD";

/// Runs `body` in a new process in which only the calling test runs. `test` is the name of that
/// test, with its module path.
pub fn in_own_process(test: &str, body: impl FnOnce()) {
    if env::var_os(IS_CHILD).is_some() {
        return body();
    }
    let output = Command::new(env::current_exe().expect("the test binary has a path"))
        .args(["--exact", test])
        .env(IS_CHILD, "1")
        .output()
        .expect("the test binary starts");
    let [stdout, stderr] =
        [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    // A misspelt name runs no test, but still exits with success.
    assert!(output.status.success() && stdout.contains(" 1 passed"), "{stdout}{stderr}");
}

/// Blocks until every thread of process `pid` has stopped or exited. Sending SIGSTOP or SIGKILL
/// returns earlier, while the process may still answer requests or hold its ports.
pub fn wait_until_halted(pid: u32) {
    let is_running = |thread: fs::DirEntry| {
        let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        stat.rsplit_once(") ").is_some_and(|(_, state)| !state.starts_with(['T', 'Z', 'X']))
    };
    for _ in 0..TIMEOUT.as_millis() / POLL_INTERVAL.as_millis() {
        let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else { return };
        if !threads.flatten().any(is_running) {
            return;
        }
        thread::sleep(POLL_INTERVAL);
    }
    panic!("timed out waiting until process {pid} has halted");
}
