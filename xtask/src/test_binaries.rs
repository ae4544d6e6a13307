//! Runs the test programs that cargo has built, as many at a time as there are processors.
//!
//! `cargo test` runs them sequentially. Most of them wait for timers, disks and other processes,
//! which leaves the machine idle half of the time.

use std::collections::{BTreeSet, VecDeque};
use std::ffi::OsString;
use std::io::BufReader;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use cargo_metadata::diagnostic::DiagnosticLevel;
use cargo_metadata::{Artifact, CompilerMessage, Message, Package};

use crate::changed::Selection;
use crate::checkout::{Checkout, Failure, clippy};
use crate::flaky::{self, Policy};
use crate::timeout::{self, Ended};

/// A test executable, with the package details that cargo would pass in its environment.
#[derive(Debug)]
pub(crate) struct Program {
    title: String,
    path: PathBuf,
    folder: PathBuf,
    pub(crate) package: String,
    version: String,
    /// Parts of the names of the tests to run. If empty, all tests run.
    filter: Vec<String>,
    /// Parts of the names of the tests that do not run.
    skipped: Vec<&'static str>,
}

impl Program {
    fn of(checkout: &Checkout, artifact: Artifact) -> Option<Self> {
        let path = artifact.executable.filter(|_| artifact.profile.test)?;
        let package: &Package =
            checkout.metadata.packages.iter().find(|package| package.id == artifact.package_id)?;
        let root = checkout.metadata.workspace_root.as_std_path();
        let source = artifact.target.src_path.as_std_path();
        Some(Self {
            title: source.strip_prefix(root).unwrap_or(source).display().to_string(),
            path: path.into_std_path_buf(),
            folder: package.manifest_path.parent()?.as_std_path().to_owned(),
            package: package.name.to_string(),
            version: package.version.to_string(),
            filter: Vec::new(),
            skipped: Vec::new(),
        })
    }

    /// Leaves out the tests that are not in `selection`.
    fn restrict(&mut self, selection: &Selection) {
        if !selection.crates.contains(&self.package) {
            self.filter = selection.tests.iter().cloned().collect();
        }
    }

    /// Leaves out the tests whose program and part of a name are in `tests`.
    pub(crate) fn skip(&mut self, tests: &[(&str, &'static str)]) {
        let own = tests.iter().filter(|(program, _)| *program == self.title);
        self.skipped = own.map(|(_, part)| *part).collect();
    }

    fn run(&self, environment: &[(&str, OsString)], filter: &[String]) -> std::io::Result<Ended> {
        let mut command = Command::new(&self.path);
        command
            // The test harness reports the time per test only through an unstable option. The
            // variable unlocks it at run time; compilation stays on stable Rust.
            .args(["-Zunstable-options", "--report-time"])
            .args(filter)
            .args(self.skipped.iter().flat_map(|part| ["--skip", part]))
            .env("RUSTC_BOOTSTRAP", "1")
            .current_dir(&self.folder)
            .env("CARGO_MANIFEST_DIR", &self.folder)
            .env("CARGO_PKG_NAME", &self.package)
            .env("CARGO_PKG_VERSION", &self.version)
            .envs(environment.iter().cloned());
        timeout::run(&mut command)
    }

    /// Runs only `test`, and returns whether it passed.
    fn passes(&self, environment: &[(&str, OsString)], test: &str) -> bool {
        println!("\nrepeating {test}");
        let started = Instant::now();
        let output = self.run(environment, &["--exact".to_owned(), test.to_owned()]);
        let has_run = |output: Ended| output.stdout.contains("ok. 1 passed");
        report(&self.title, &output, started) && output.is_ok_and(has_run)
    }
}

/// Runs `programs`, and appends the duration and name of each test to `times`. Returns the
/// [`flaky`] tests. Without a `policy`, no test is repeated.
///
/// # Errors
/// Fails if any test program fails. A failing program does not stop the others.
pub(crate) fn run(
    mut programs: Vec<Program>,
    environment: &[(&str, OsString)],
    times: &mut Vec<(Duration, String)>,
    policy: Option<&Policy>,
) -> Result<Vec<String>, Failure> {
    // Programs that spawn processes take longest. Start them first, so that none runs alone at the
    // end.
    programs.sort_by_key(|program| {
        let starts_processes = program.title.starts_with("crates/purlin-cli/tests");
        (!starts_processes, program.title.contains("/src/"), program.title.clone())
    });
    let waiting = Mutex::new(VecDeque::from(programs));
    let failed = Mutex::new(Vec::new());
    let times = Mutex::new(times);
    let workers = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                while let Some(program) = { waiting.lock().expect("no worker panics").pop_front() }
                {
                    let started = Instant::now();
                    let output = program.run(environment, &program.filter);
                    if let Ok(output) = &output {
                        let timed = output
                            .stdout
                            .lines()
                            .filter_map(test_time)
                            .map(|(time, name)| (time, format!("{} {name}", program.package)));
                        times.lock().expect("no worker panics").extend(timed);
                    }
                    let passed = report(&program.title, &output, started);
                    if !passed {
                        failed.lock().expect("no worker panics").push((program, output.ok()));
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().expect("no worker panics");
    let (mut tests, mut findings) = (Vec::new(), Vec::new());
    let mut may_repeat = true;
    for (program, output) in &failed {
        let title = &program.title;
        let Some(names) = output.as_ref().and_then(|it| flaky::failed_tests(&it.stdout)) else {
            let timeout = output.as_ref().and_then(|it| it.timeout.as_deref());
            findings.push(format!("{title}: {}", timeout.unwrap_or("the program crashed")));
            may_repeat = false;
            continue;
        };
        for test in names {
            may_repeat &= policy.is_some_and(|policy| policy.may_repeat(title, &test));
            findings.push(format!("{title}: {test}"));
            tests.push((program, test));
        }
    }
    if may_repeat && flaky::are_flaky(&tests, |(program, test)| program.passes(environment, test)) {
        return Ok(tests
            .iter()
            .map(|(program, test)| format!("{} {test}", program.package))
            .collect());
    }
    Err(Failure::list("tests that failed:", &findings))
}

/// Runs other tests, such as the doc tests, under the same [`timeout`].
pub(crate) fn run_command(title: &str, command: &mut Command) -> Result<(), Failure> {
    let started = Instant::now();
    let output = timeout::run(command);
    if report(title, &output, started) {
        return Ok(());
    }
    let timeout = output.ok().and_then(|output| output.timeout);
    Err(Failure(format!("{title}: {}", timeout.as_deref().unwrap_or("see the failures above"))))
}

/// The results of a build.
#[derive(Debug)]
pub(crate) struct Built {
    pub(crate) programs: Vec<Program>,
    /// The warnings of the compiler and of Clippy, also for crates that were up to date.
    pub(crate) warnings: BTreeSet<String>,
}

/// Builds and lints all targets of `selection`, or else of the workspace.
pub(crate) fn build(checkout: &Checkout, selection: Option<&Selection>) -> Result<Built, Failure> {
    if !clippy().is_file() {
        return Err(Failure::new(
            "the tests are built by Clippy: run `rustup component add clippy`",
        ));
    }
    let mut cargo = checkout
        .cargo_for_tests("build", selection.map(|it| &it.built))
        .args(["--lib", "--bins", "--tests", "--examples", "--message-format=json"])
        .stdout(Stdio::piped())
        .spawn()
        .map_err(|error| Failure(format!("cannot start cargo: {error}")))?;
    let messages = cargo.stdout.take().expect("stdout was piped");
    let (mut programs, mut warnings) = (Vec::new(), BTreeSet::new());
    for message in Message::parse_stream(BufReader::new(messages)) {
        match message.map_err(Failure::new)? {
            Message::CompilerArtifact(artifact) => programs.extend(Program::of(checkout, artifact)),
            Message::CompilerMessage(CompilerMessage { message, .. }) => {
                let text = message.rendered.unwrap_or(message.message);
                match message.level {
                    DiagnosticLevel::Warning => drop(warnings.insert(text)),
                    _ => print!("{text}"),
                }
            }
            _ => {}
        }
    }
    let status = cargo.wait().map_err(Failure::new)?;
    if !status.success() {
        return Err(Failure(format!("the tests do not build: cargo ended with {status}")));
    }
    if programs.is_empty() {
        return Err(Failure::new("cargo built no test program"));
    }
    if let Some(selection) = selection {
        programs.iter_mut().for_each(|program| program.restrict(selection));
    }
    Ok(Built { programs, warnings })
}

/// Prints a program's output as one block. Returns whether the program succeeded.
fn report(title: &str, output: &std::io::Result<Ended>, started: Instant) -> bool {
    // Hold the lock throughout, so that the output of two programs does not interleave.
    static PRINTING: Mutex<()> = Mutex::new(());
    let _alone = PRINTING.lock().expect("printing does not panic");
    println!("\n{title} ({:.1} s)", started.elapsed().as_secs_f64());
    match output {
        Ok(output) => {
            // Omit passed tests, so that failures are easy to find.
            for line in
                output.stdout.lines().filter(|line| !line.is_empty() && !line.contains(" ... ok"))
            {
                println!("{line}");
            }
            if !output.status.success() {
                println!("{}\nended with {}", output.stderr, output.status);
                output.timeout.iter().for_each(|timeout| println!("TIMEOUT: {timeout}"));
            }
            output.status.success()
        }
        Err(error) => {
            println!("cannot start: {error}");
            false
        }
    }
}

/// Parses a result line of the test harness into the test's duration and name.
fn test_time(line: &str) -> Option<(Duration, &str)> {
    let (name, result) = line.strip_prefix("test ")?.split_once(" ... ")?;
    let (_, seconds) = result.strip_suffix("s>")?.rsplit_once('<')?;
    Some((Duration::try_from_secs_f64(seconds.parse().ok()?).ok()?, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a program whose `test` fails in the first run only.
    fn fails_once(title: &str, test: &str, is_strict: bool) -> Result<Vec<String>, Failure> {
        let folder = tempfile::tempdir().unwrap();
        let script = format!(
            "#!/bin/sh\n[ $3 = --exact ] && echo 'ok. 1 passed' && exit\n\
             printf '\\nfailures:\\n {test}\\ntest result: FAILED. 0 passed; 1 failed;'; exit 1"
        );
        // A file that this process has opened for writing may be busy while another test forks.
        let mut write = Command::new("sh");
        write.args(["-c", "printf %s \"$0\" >program; chmod +x program", &script]);
        crate::checkout::run(write.current_dir(&folder)).unwrap();
        let program = Program {
            title: title.to_owned(),
            path: folder.path().join("program"),
            folder: folder.path().to_owned(),
            package: "a".to_owned(),
            version: String::new(),
            filter: Vec::new(),
            skipped: Vec::new(),
        };
        let policy = Policy::read(&Checkout::find().unwrap()).unwrap();
        run(vec![program], &[], &mut Vec::new(), (!is_strict).then_some(&policy))
    }

    #[test]
    fn a_single_failure_is_forgiven_only_where_the_policy_allows_it() {
        let processes = "crates/purlin-cli/tests/processes/main.rs";
        assert_eq!(fails_once(processes, "up::starts", false).unwrap(), ["a up::starts"]);
        assert!(fails_once(processes, "up::starts", true).is_err());
        assert!(fails_once(processes, "stored::opens", false).is_err());
        assert!(fails_once("crates/purlin-sim/src/lib.rs", "up::starts", false).is_err());
    }

    #[test]
    fn only_result_lines_have_a_test_time() {
        let expected = (Duration::from_millis(1500), "log::opens");
        assert_eq!(test_time("test log::opens ... ok <1.500s>"), Some(expected));
        assert_eq!(test_time("test result: ok. 1 passed; finished in 1.50s"), None);
    }
}
