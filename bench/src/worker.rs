//! The subprocess side of the line protocol in `deployment`: runs rounds at the harness's request.

use std::fmt;
use std::io::{BufRead as _, Write as _};
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use tokio::runtime::Runtime;

use crate::failure::Failure;

/// The entry point of a role, which this binary runs when the harness re-executes it with `--role`.
pub(crate) type Role = fn(&mut Worker, &Arguments) -> Result<(), Failure>;

/// Runs a role until the harness closes stdin.
pub(crate) fn run_role(role: Role, arguments: &Arguments) -> ExitCode {
    let mut worker = Worker;
    match role(&mut worker, arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            worker.send_line(&format!("failed {failure}"));
            ExitCode::FAILURE
        }
    }
}

/// A role's connection to the harness, over standard input and standard output.
#[derive(Debug)]
pub(crate) struct Worker;

impl Worker {
    /// Reports that the process is ready. `info` is for the next process, for example an address.
    pub(crate) fn ready(&self, info: &str) {
        self.send_line(&format!("ready {info}"));
    }

    /// Waits for the next round and returns its operation count, or `None` when the harness has
    /// finished.
    pub(crate) fn next_round(&self) -> Option<u64> {
        self.next_line()?.strip_prefix("round ")?.parse().ok()
    }

    /// Waits for the next line, for roles that accept commands other than `round`.
    pub(crate) fn next_line(&self) -> Option<String> {
        let mut line = String::new();
        let read = std::io::stdin().lock().read_line(&mut line).ok()?;
        if read == 0 { None } else { Some(line.trim_end().to_owned()) }
    }

    /// Waits for the next `ask` request. Returns `None` when the harness has finished.
    pub(crate) fn next_request(&self) -> Option<String> {
        Some(self.next_line()?.strip_prefix("ask ")?.to_owned())
    }

    /// Replies to the last `ask` request.
    pub(crate) fn answer(&self, answer: &str) {
        self.send_line(&format!("answer {answer}"));
    }

    /// Runs rounds until the harness has finished. `round` returns the latency of each operation.
    /// The p50 and p99 of the last round are reported on request.
    pub(crate) fn timed_rounds(
        &self,
        mut round: impl FnMut(u64) -> Result<Timings, Failure>,
    ) -> Result<(), Failure> {
        let mut last = Timings::default();
        while let Some(line) = self.next_line() {
            match line.split_once(' ') {
                Some(("round", operations)) => {
                    let operations =
                        operations.parse().map_err(Failure::role("reading a number"))?;
                    last = round(operations)?;
                    self.done(last.0.len() as u64);
                }
                Some(("ask", "quantiles")) => {
                    let [p50, p99] = last.quantiles();
                    self.answer(&format!("{} {}", p50.as_nanos(), p99.as_nanos()));
                }
                _ => return Err(Failure::Role(format!("unknown command `{line}`"))),
            }
        }
        Ok(())
    }

    /// Reports that the next message will be counted as the first of the round.
    pub(crate) fn armed(&self) {
        self.send_line("armed");
    }

    /// Reports the number of operations or messages observed in this round.
    pub(crate) fn done(&self, count: u64) {
        self.send_line(&format!("done {count}"));
    }

    fn send_line(&self, line: &str) {
        let mut out = std::io::stdout().lock();
        // Ignore errors: if the harness has exited, the next read sees the end of stdin.
        drop(writeln!(out, "{line}").and_then(|()| out.flush()));
    }
}

/// How long each operation of a round took.
#[derive(Debug, Default)]
pub(crate) struct Timings(pub(crate) Vec<Duration>);

impl Timings {
    /// Returns the median and the 99th percentile.
    ///
    /// # Panics
    /// If there are no timings. Run a round first.
    pub(crate) fn quantiles(&mut self) -> [Duration; 2] {
        self.0.sort_unstable();
        [50, 99].map(|percent| self.0[self.0.len() * percent / 100])
    }
}

/// The command-line arguments after a role's name.
#[derive(Debug)]
pub(crate) struct Arguments(pub(crate) Vec<String>);

impl Arguments {
    /// Returns the required argument at index `index`.
    pub(crate) fn text(&self, index: usize) -> Result<&str, Failure> {
        self.0
            .get(index)
            .map(String::as_str)
            .ok_or_else(|| Failure::Role(format!("argument {index} is missing")))
    }

    /// Returns all arguments from index `index` onwards.
    pub(crate) fn rest(&self, index: usize) -> &[String] {
        self.0.get(index..).unwrap_or_default()
    }

    pub(crate) fn number(&self, index: usize) -> Result<u64, Failure> {
        self.text(index)?.parse().map_err(Failure::role("reading a number"))
    }

    pub(crate) fn address(&self, index: usize) -> Result<SocketAddr, Failure> {
        self.text(index)?.parse().map_err(Failure::role("reading an address"))
    }
}

/// The runtime every Rust contender runs on: multi-threaded, one worker per core.
pub(crate) fn runtime() -> Result<Runtime, Failure> {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(Failure::os("starting the runtime"))
}

/// The runtime of clients whose server is another process. One thread serves all connections with
/// the least processor time, which the server needs.
pub(crate) fn client_runtime() -> Result<Runtime, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(Failure::os("starting the runtime"))
}

/// Runs one round as a spawned task and returns the latencies of its operations.
pub(crate) fn run_timed_round(
    runtime: &Runtime,
    round: impl Future<Output = Result<Timings, Failure>> + Send + 'static,
) -> Result<Timings, Failure> {
    runtime.block_on(runtime.spawn(round)).map_err(Failure::role("running a round"))?
}

/// Runs one round as a task of the runtime and waits for its count.
pub(crate) fn run_round<E: fmt::Display + Send + 'static>(
    runtime: &Runtime,
    round: impl Future<Output = Result<u64, E>> + Send + 'static,
) -> Result<u64, Failure> {
    let round = runtime.spawn(round);
    runtime
        .block_on(round)
        .map_err(Failure::role("running a round"))?
        .map_err(Failure::role("working"))
}

#[cfg(test)]
mod tests {
    use super::Timings;
    use std::time::Duration;

    #[test]
    fn quantiles_are_taken_from_sorted_timings() {
        let mut timings = Timings((0..200).rev().map(Duration::from_micros).collect());
        assert_eq!(timings.quantiles(), [100, 198].map(Duration::from_micros));
    }
}
