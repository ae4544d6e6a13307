//! Runs one test in a separate process.

use std::{env, process::Command};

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
