//! Ends a test program in which a test hangs, and names that test.
//!
//! The test harness has no timeout. With two or more threads it prints a notice for each test that
//! has run for a minute, and the time limit counts on from that notice.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use crate::checkout::capture;

/// The longest that one test may run: five times the slowest test on two busy cores.
const LIMIT: Duration = Duration::from_secs(480);
const NOTICE: &str = " has been running for over 60 seconds";
const NOTICE_AFTER: Duration = Duration::from_secs(60);
/// How long output is read after the program has exited. A leaked child may keep the pipes open.
const LINGER: Duration = Duration::from_secs(10);

/// The result of a test program.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) stdout: String,
    pub(crate) stderr: String,
    pub(crate) status: ExitStatus,
    /// Says what hung, if the program was killed.
    pub(crate) timeout: Option<String>,
}

/// Runs a command that uses the test harness. Kills it and its descendants if a test hangs.
pub(crate) fn run(command: &mut Command) -> io::Result<Ended> {
    let threads = thread::available_parallelism().map_or(2, usize::from).max(2);
    run_with_limit(command.env("RUST_TEST_THREADS", threads.to_string()), LIMIT)
}

fn run_with_limit(command: &mut Command, limit: Duration) -> io::Result<Ended> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    let (sender, lines) = mpsc::channel();
    forward(child.stdout.take().expect("stdout was piped"), Line::Stdout, sender.clone());
    forward(child.stderr.take().expect("stderr was piped"), Line::Stderr, sender);
    let (mut stdout, mut stderr) = (String::new(), String::new());
    let mut deadlines = Deadlines::new(limit);
    let (mut timeout, mut exited_at) = (None, None);
    while exited_at.is_none_or(|at: Instant| at.elapsed() < LINGER) {
        match lines.recv_timeout(Duration::from_secs(1)) {
            Ok(Line::Stdout(line)) => {
                deadlines.read(&line, Instant::now());
                stdout += &line;
            }
            Ok(Line::Stderr(line)) => stderr += &line,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
        if child.try_wait()?.is_some() {
            exited_at.get_or_insert_with(Instant::now);
        } else if timeout.is_none() {
            timeout = deadlines.expired(Instant::now());
            if timeout.is_some() {
                kill_with_descendants(&mut child)?;
            }
        }
    }
    Ok(Ended { stdout, stderr, status: child.wait()?, timeout })
}

enum Line {
    Stdout(String),
    Stderr(String),
}

fn forward(pipe: impl Read + Send + 'static, wrap: fn(String) -> Line, lines: Sender<Line>) {
    thread::spawn(move || {
        for line in BufReader::new(pipe).split(b'\n').map_while(Result::ok) {
            drop(lines.send(wrap(format!("{}\n", String::from_utf8_lossy(&line)))));
        }
    });
}

/// The deadlines of one program, derived from its standard output.
struct Deadlines {
    limit: Duration,
    /// The tests that have run for a minute and have not ended.
    tests: BTreeMap<String, Instant>,
    /// `None` before the first line, because cargo may wait for another build until then.
    silence: Option<Instant>,
}

impl Deadlines {
    fn new(limit: Duration) -> Self {
        Self { limit, tests: BTreeMap::new(), silence: None }
    }

    fn read(&mut self, line: &str, now: Instant) {
        self.silence = Some(now + self.limit);
        // A child process can write to the same line, so a result may begin anywhere in it.
        self.tests.retain(|test, _| !line.contains(&format!("test {test} ")));
        let notice = line.split_once(NOTICE).and_then(|(start, _)| start.split_once("test "));
        if let Some((_, test)) = notice {
            self.tests.insert(test.to_owned(), now + self.limit.saturating_sub(NOTICE_AFTER));
        }
    }

    fn expired(&self, now: Instant) -> Option<String> {
        let seconds = self.limit.as_secs();
        if let Some((test, _)) = self.tests.iter().find(|(_, deadline)| now >= **deadline) {
            return Some(format!("test {test} did not end within {seconds} s"));
        }
        let is_silent = self.silence.is_some_and(|deadline| now >= deadline);
        is_silent.then(|| format!("the program printed nothing for {seconds} s"))
    }
}

/// Kills `child` and the nodes and servers that it started. A process group would be simpler, but
/// Ctrl-C would not reach it.
fn kill_with_descendants(child: &mut Child) -> io::Result<()> {
    let table = capture(Command::new("ps").args(["-A", "-o", "ppid=", "-o", "pid="]));
    let table = table.unwrap_or_default();
    let mut family = vec![child.id().to_string()];
    let mut next = 0;
    while let Some(parent) = family.get(next).cloned() {
        let rows = table.lines().filter_map(|row| row.trim().split_once(' '));
        family.extend(rows.filter(|row| row.0 == parent).map(|row| row.1.trim().to_owned()));
        next += 1;
    }
    // Some of them may have exited since the listing.
    drop(capture(Command::new("sh").args(["-c", "kill -KILL \"$@\"", "sh"]).args(family)));
    child.kill()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expired_after(lines: &[&str], time: Duration) -> Option<String> {
        let (mut deadlines, start) = (Deadlines::new(LIMIT), Instant::now());
        lines.iter().for_each(|line| deadlines.read(line, start));
        deadlines.expired(start + time)
    }

    #[test]
    fn only_a_slow_test_without_a_result_expires() {
        let (a, ab) = (format!("test a{NOTICE}\n"), format!("test ab{NOTICE}\n"));
        let (lines, rest) = ([&a, &ab, "noise test a ... ok <61s>\n"], LIMIT - NOTICE_AFTER);
        assert_eq!(expired_after(&lines, rest).unwrap(), "test ab did not end within 480 s");
        assert_eq!(expired_after(&lines, rest - Duration::from_secs(1)), None);
    }

    #[test]
    fn silence_counts_from_the_first_line() {
        assert_eq!(expired_after(&[], LIMIT), None);
        assert!(expired_after(&["running 1 test\n"], LIMIT).unwrap().contains("printed nothing"));
    }

    #[test]
    fn a_hung_test_is_killed_with_its_children() {
        let script = format!("sleep 600 & echo $! >&2; echo 'test a::b{NOTICE}'; wait");
        let ended = run_with_limit(Command::new("sh").args(["-c", &script]), NOTICE_AFTER).unwrap();
        assert_eq!(ended.timeout.unwrap(), "test a::b did not end within 60 s");
        assert!(!ended.status.success());
        let state = || capture(Command::new("ps").args(["-o", "stat=", "-p", ended.stderr.trim()]));
        let has_exited = |_| {
            thread::sleep(Duration::from_millis(50));
            state().ok().is_none_or(|state| state.trim().starts_with('Z'))
        };
        assert!((0..600).any(has_exited));
    }

    #[test]
    fn the_output_of_a_program_that_ends_is_complete() {
        let ended = run(Command::new("sh").args(["-c", "echo out; printf err >&2"])).unwrap();
        assert_eq!((&*ended.stdout, &*ended.stderr, ended.timeout), ("out\n", "err\n", None));
        assert!(ended.status.success());
    }
}
