//! Drives a contender's OS processes through a line protocol on stdin and stdout.
//!
//! Purlin and all baselines, in Rust and in Erlang, are driven the same way, so that none has an
//! advantage in timing or startup cost:
//!
//! ```text
//! process:  ready [ANYTHING]        once, when it can work (an address, for the next process)
//! harness:  round N                 to each receiver, then to the driver
//! process:  armed                   a receiver, when it will count from zero
//! process:  done COUNT              when its part of the N operations is done, with its count
//! process:  failed SENTENCE         instead of any of these
//! ```
//!
//! Measurements that need several processes send one request at a time:
//!
//! ```text
//! harness:  ask WORDS
//! process:  answer WORDS
//! ```
//!
//! For latency rows, the driver times each operation and the harness requests two quantiles after
//! the round:
//!
//! ```text
//! harness:  ask quantiles
//! process:  answer P50 P99          in nanoseconds
//! ```
//!
//! The harness measures from sending `round` to the driver until the last `done`. This adds a few
//! hundred microseconds to rounds of several hundred milliseconds. A `done` with an unexpected
//! count fails the round, so lost work never improves a result. A process exits when its stdin
//! closes.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use crate::failure::Failure;
use crate::machine::tree_processor_seconds;

/// How long a process may take to send `ready`, including connecting and compiling.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long one round may take before the contender counts as stuck.
const ROUND_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a deployment must use less than a tenth of a core to count as idle.
const QUIET_FOR: Duration = Duration::from_millis(300);

/// The processes of one contender, in the order they were started.
#[derive(Debug, Default)]
pub(crate) struct Deployment {
    /// Receivers, with how many messages each sees per operation.
    receivers: Vec<(Process, u64)>,
    driver: Option<(Process, u64)>,
    /// Servers that are only kept running: they take no part in rounds or do not use the protocol.
    passive: Vec<Process>,
    daemons: Vec<Daemon>,
    has_background_work: bool,
}

impl Deployment {
    /// A deployment that consists of a driver alone.
    pub(crate) fn with_driver(driver: Process) -> Self {
        Self::default().driver(driver, 1)
    }

    /// Adds a receiver, which is notified before each round and must count `per_operation` messages
    /// per operation.
    pub(crate) fn receiver(mut self, process: Process, per_operation: u64) -> Self {
        self.receivers.push((process, per_operation));
        self
    }

    /// Sets the driver, which starts the work and must count `per_operation` messages per
    /// operation.
    pub(crate) fn driver(mut self, process: Process, per_operation: u64) -> Self {
        self.driver = Some((process, per_operation));
        self
    }

    /// Adds a process that keeps running but takes no part in rounds.
    pub(crate) fn passive(mut self, process: Process) -> Self {
        self.passive.push(process);
        self
    }

    /// Adds a server that does not use the line protocol.
    pub(crate) fn daemon(mut self, daemon: Daemon) -> Self {
        self.daemons.push(daemon);
        self
    }

    /// States that the deployment keeps working after a round. See [`Deployment::settle`].
    pub(crate) fn with_background_work(self) -> Self {
        Self { has_background_work: true, ..self }
    }

    /// Waits until the background work has ended, so that it does not slow another contender.
    pub(crate) fn settle(&self) -> Result<(), Failure> {
        if !self.has_background_work {
            return Ok(());
        }
        let deadline = Instant::now() + ROUND_TIMEOUT;
        loop {
            let before = self.processor_seconds()?;
            std::thread::sleep(QUIET_FOR);
            if self.processor_seconds()? - before < QUIET_FOR.as_secs_f64() / 10.0 {
                return Ok(());
            } else if Instant::now() > deadline {
                let text = format!("the processes were still busy {ROUND_TIMEOUT:?} after a round");
                return Err(Failure::Role(text));
            }
        }
    }

    /// Returns the total CPU time of the deployment's processes, in seconds.
    pub(crate) fn processor_seconds(&self) -> Result<f64, Failure> {
        let active = self.receivers.iter().chain(&self.driver).map(|(process, _)| process);
        let children = active.chain(&self.passive).map(|process| &process.child);
        children
            .chain(self.daemons.iter().map(|daemon| &daemon.child))
            .map(|child| tree_processor_seconds(child.id()))
            .sum()
    }

    /// Returns the median and 99th percentile latency of the last round.
    pub(crate) fn quantiles(&mut self) -> Result<[Duration; 2], Failure> {
        let (driver, _) = self.driver.as_mut().expect("every deployment is built with a driver");
        let reply = driver.request("quantiles")?;
        let nanos: Vec<u64> = reply.split(' ').filter_map(|word| word.parse().ok()).collect();
        match nanos[..] {
            [p50, p99] => Ok([p50, p99].map(Duration::from_nanos)),
            _ => Err(driver.failed(format!("`answer {reply}` must contain two durations"))),
        }
    }

    /// Runs a round of `operations` operations and returns its duration.
    pub(crate) fn round(&mut self, operations: u64) -> Result<Duration, Failure> {
        let (driver, per_operation) =
            self.driver.as_mut().expect("every deployment is built with a driver");
        for (receiver, _) in &mut self.receivers {
            receiver.send_line(&format!("round {operations}"))?;
        }
        for (receiver, _) in &mut self.receivers {
            receiver.expect("armed", READY_TIMEOUT)?;
        }
        let started = Instant::now();
        driver.send_line(&format!("round {operations}"))?;
        driver.expect_count(operations * *per_operation)?;
        for (receiver, per_operation) in &mut self.receivers {
            receiver.expect_count(operations * *per_operation)?;
        }
        Ok(started.elapsed())
    }
}

/// A subprocess that uses the line protocol. Dropping it closes its stdin, then kills it if it does
/// not exit.
#[derive(Debug)]
pub(crate) struct Process {
    label: String,
    child: Child,
    stdin: Option<ChildStdin>,
    lines: Receiver<String>,
    /// The rest of the process's `ready` line.
    pub(crate) ready: String,
}

impl Process {
    /// Starts the process of a baseline and waits for its `ready` line.
    pub(crate) fn start(label: impl Into<String>, command: Command) -> Result<Self, Failure> {
        Self::spawn(label.into(), command).map_err(Failure::at_start)
    }

    /// As [`Process::start`], for a process that may be Purlin's. Its failure causes no new attempt.
    pub(crate) fn spawn(label: String, mut command: Command) -> Result<Self, Failure> {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .spawn()
            .map_err(Failure::os(format!(
                "starting {label} ({})",
                command.get_program().display()
            )))?;
        let stdin = child.stdin.take();
        let stdout = child.stdout.take().expect("stdout was piped above");
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        let mut process = Self { label, child, stdin, lines, ready: String::new() };
        process.ready = process.expect("ready", READY_TIMEOUT)?;
        Ok(process)
    }

    /// Returns the process id.
    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Kills the process with `SIGKILL` and waits for it to exit.
    pub(crate) fn kill(&mut self) -> Result<(), Failure> {
        let failed = || format!("killing {}", self.label);
        self.child.kill().map_err(Failure::os(failed()))?;
        self.child.wait().map(drop).map_err(Failure::os(failed()))
    }

    /// Sends an `ask` request without waiting. [`Process::answer`] waits for the reply.
    pub(crate) fn ask(&mut self, what: &str) -> Result<(), Failure> {
        self.send_line(&format!("ask {what}"))
    }

    /// Waits for the reply to the last `ask` request.
    pub(crate) fn answer(&mut self) -> Result<String, Failure> {
        self.expect("answer", ROUND_TIMEOUT)
    }

    /// Sends an `ask` request and waits for the reply.
    pub(crate) fn request(&mut self, what: &str) -> Result<String, Failure> {
        self.ask(what)?;
        self.answer()
    }

    /// Writes one line to the process's stdin.
    pub(crate) fn send_line(&mut self, line: &str) -> Result<(), Failure> {
        let stdin = self.stdin.as_mut().expect("stdin is closed only by drop");
        writeln!(stdin, "{line}")
            .map_err(Failure::os(format!("sending `{line}` to {}", self.label)))
    }

    /// Waits for a line that starts with `word`; returns the rest of it.
    pub(crate) fn expect(&mut self, word: &str, within: Duration) -> Result<String, Failure> {
        let line = self.lines.recv_timeout(within).map_err(|error| {
            let what = match error {
                RecvTimeoutError::Timeout => {
                    format!("sent no output for {within:?} (`{word}` was expected)")
                }
                RecvTimeoutError::Disconnected => format!("ended ({}) before `{word}`", self.end()),
            };
            self.failed(what)
        })?;
        match line.strip_prefix(word) {
            Some(rest) => Ok(rest.trim().to_owned()),
            None => Err(self.failed(line)),
        }
    }

    /// Sends the process a signal by name, such as `KILL`.
    pub(crate) fn signal(&self, signal: &str) -> Result<(), Failure> {
        let mut kill = Command::new("kill");
        kill.arg(format!("-{signal}")).arg(self.child.id().to_string());
        let done = kill.status().map_err(Failure::os("running kill"))?;
        if done.success() {
            Ok(())
        } else {
            Err(self.failed(format!("could not be sent SIG{signal}")))
        }
    }

    fn expect_count(&mut self, expected: u64) -> Result<(), Failure> {
        let reply = self.expect("done", ROUND_TIMEOUT)?;
        let got =
            reply.parse().map_err(|_error| self.failed(format!("`done {reply}` has no count")))?;
        if got == expected {
            Ok(())
        } else {
            Err(Failure::Lost { label: self.label.clone(), got, expected })
        }
    }

    fn failed(&self, what: String) -> Failure {
        Failure::Process { label: self.label.clone(), what }
    }

    fn end(&mut self) -> String {
        end_within(&mut self.child, Duration::from_secs(2));
        let status = self.child.wait().map_or_else(|it| it.to_string(), |it| it.to_string());
        format!("process {}, {status}", self.child.id())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.stdin.take());
        end_within(&mut self.child, Duration::from_secs(2));
    }
}

/// A background server that is killed when dropped.
#[derive(Debug)]
pub(crate) struct Daemon {
    child: Child,
}

impl Daemon {
    /// Starts the server with empty stdin and discards its output.
    pub(crate) fn start(label: &str, mut command: Command) -> Result<Self, Failure> {
        let child = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(Failure::os(format!("starting {label}")))?;
        Ok(Self { child })
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        end_within(&mut self.child, Duration::ZERO);
    }
}

/// Waits up to `timeout` for `child` to exit, then kills it.
fn end_within(child: &mut Child, timeout: Duration) {
    let until = Instant::now() + timeout;
    loop {
        match child.try_wait() {
            Ok(Some(_)) => return,
            Ok(None) if Instant::now() < until => std::thread::sleep(Duration::from_millis(5)),
            // `kill` fails only if the process has already exited.
            Ok(None) | Err(_) => {
                drop(child.kill());
                drop(child.wait());
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Deployment, Process};
    use crate::failure::Failure;
    use std::process::Command;
    use std::time::Duration;

    fn shell(script: &str) -> Process {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        Process::start("shell", command).unwrap()
    }

    #[test]
    fn a_round_ends_when_all_processes_are_done() {
        let receiver =
            shell("echo ready; while read w n; do echo armed; echo done $((n * 2)); done");
        let driver = shell("echo ready here; while read w n; do echo done $n; done");
        assert_eq!(driver.ready, "here");
        let mut deployment = Deployment::default().receiver(receiver, 2).driver(driver, 1);
        deployment.round(10).unwrap();
        deployment.round(20).unwrap();
    }

    #[test]
    fn a_driver_reports_latency_quantiles() {
        let mut deployment =
            Deployment::with_driver(shell("echo ready; read line; echo answer 1500 20000"));
        assert_eq!(deployment.quantiles().unwrap(), [1_500, 20_000].map(Duration::from_nanos));
        let mut deployment =
            Deployment::with_driver(shell("echo ready; read line; echo answer soon"));
        assert!(deployment.quantiles().unwrap_err().to_string().contains("soon"));
    }

    #[test]
    fn lost_messages_fail_the_round() {
        let mut deployment = Deployment::with_driver(shell(
            "echo ready; while read w n; do echo done $((n - 1)); done",
        ));
        assert!(matches!(deployment.round(10), Err(Failure::Lost { got: 9, expected: 10, .. })));
    }

    #[test]
    fn a_failed_process_reports_its_error() {
        let mut deployment =
            Deployment::with_driver(shell("echo ready; read line; echo failed disk full"));
        assert_eq!(deployment.round(1).unwrap_err().to_string(), "shell: failed disk full");
    }
}
