//! The node's side of the connection to a guard, and the readers of the program's output.

use std::{
    future::pending,
    io,
    os::{fd::OwnedFd, unix::net::UnixStream as StdStream},
    pin::pin,
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use nix::{sys::signal::Signal, unistd::Pid};
use purlin_core::watch;
use purlin_process::ExitReason;
use purlin_services::lease::HeldLease;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
    process::{Child, Command},
    sync::mpsc,
    task::JoinHandle,
    time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout},
};

use crate::{
    lines::LineSplitter,
    log::LogStream,
    logs::Writer,
    os,
    wire::{self, ExitInfo, LaunchSpec, Report, Request},
};

/// Heartbeat interval. Short enough that a few missed heartbeats do not cause a timeout.
const HEARTBEAT_EVERY: Duration = Duration::from_millis(500);
/// Write timeout. A guard reads immediately unless its process has been suspended.
const WRITE_WITHIN: Duration = Duration::from_secs(1);
/// How long to wait for remaining output, and for the guard to exit, after the program exits. An
/// escaped descendant could keep the pipes open forever.
const FINAL_OUTPUT_WITHIN: Duration = Duration::from_secs(2);
/// Delay after which an unterminated line, such as a prompt, is logged.
const LINE_WITHIN: Duration = Duration::from_secs(1);
const READ_BYTES: usize = 32 << 10;
/// Rate-limit windows per second.
const SLICES: usize = 10;

/// Why a program did not start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    /// The guard failed to start or exited, typically because system resources are exhausted.
    #[error("the guard process failed: {0}")]
    Guard(#[from] io::Error),
    /// The guard reported that the program cannot run as specified.
    #[error("{0}")]
    Refused(String),
}

/// How a program's run ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The program exited or was killed by a signal.
    Ended(ExitInfo),
    /// The guard died, and the program was killed with it.
    GuardLost,
}

impl Outcome {
    /// Converts the outcome to a process exit reason.
    pub(crate) fn reason(&self) -> ExitReason {
        match self {
            Self::Ended(ExitInfo { status: Some(0), .. }) => ExitReason::Normal,
            Self::Ended(_) | Self::GuardLost => ExitReason::failed(self),
        }
    }
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self::Ended(end) = self else { return f.write_str("its guard was killed") };
        match (end.status, end.signal) {
            (Some(status), _) => write!(f, "exit status {status}"),
            (None, Some(signal)) => match Signal::try_from(signal) {
                Ok(known) => write!(f, "killed by {}", known.as_str()),
                Err(_) => write!(f, "killed by signal {signal}"),
            },
            (None, None) => f.write_str("ended"),
        }?;
        if end.dumped {
            f.write_str(", core dumped")?;
        }
        match end.left {
            0 => Ok(()),
            1 => f.write_str("; a process it had left behind was killed"),
            left => write!(f, "; {left} processes it had left behind were killed"),
        }
    }
}

/// A running program. Dropping this handle kills it.
#[derive(Debug)]
pub(crate) struct RunningProgram {
    pub(crate) pid: i32,
    signals: mpsc::Sender<Signal>,
    ended: watch::Receiver<Option<Outcome>>,
}

impl RunningProgram {
    /// Sends `signal` to the program and its group.
    pub(crate) async fn signal(&self, signal: Signal) {
        // Fails only if the program has already exited.
        self.signals.send(signal).await.ok();
    }

    /// Returns a weak handle that can stop the program with `stop_signal`.
    pub(crate) fn downgrade(&self, stop_signal: Signal) -> WeakProgram {
        WeakProgram { signals: self.signals.downgrade(), stop_signal, ended: self.ended.clone() }
    }

    /// Waits up to `within` for the program to exit.
    pub(crate) async fn ended(&mut self, within: Duration) -> Option<Outcome> {
        let ended = timeout(within, self.ended.wait_for(Option::is_some)).await;
        ended.ok()?.ok().and_then(|outcome| *outcome)
    }
}

/// A weak handle to a running program. It does not keep the program alive.
#[derive(Debug)]
pub(crate) struct WeakProgram {
    signals: mpsc::WeakSender<Signal>,
    stop_signal: Signal,
    ended: watch::Receiver<Option<Outcome>>,
}

impl WeakProgram {
    /// Waits for the program to exit.
    pub(crate) async fn ended(&mut self) {
        // An error means that the monitoring task was dropped, which kills the program.
        self.ended.wait_for(Option::is_some).await.ok();
    }

    /// Sends the stop signal, kills the program after `grace`, and waits for it to exit.
    pub(crate) async fn end_within(&mut self, grace: Duration) {
        for signal in [self.stop_signal, Signal::SIGKILL] {
            if let Some(signals) = self.signals.upgrade() {
                signals.send(signal).await.ok();
            }
            if signal != Signal::SIGKILL && timeout(grace, self.ended()).await.is_ok() {
                return;
            }
        }
        self.ended().await;
    }
}

/// How long a program may run without a heartbeat from its node.
#[derive(Debug, Clone)]
pub(crate) enum Watchdog {
    /// Indefinitely. The guard still detects the node's exit.
    Off,
    /// For this long after each heartbeat.
    Heartbeat(Duration),
    /// Until the lease is no longer usable, plus the time allowed for stopping.
    Leased(Arc<HeldLease>),
}

impl Watchdog {
    /// Returns the time allowed from now, in milliseconds.
    pub(crate) fn heartbeat_timeout_ms(&self) -> Option<u64> {
        let left = match self {
            Self::Off => return None,
            Self::Heartbeat(heartbeat_timeout) => *heartbeat_timeout,
            Self::Leased(lease) => lease.must_stop_in(),
        };
        Some(u64::try_from(left.as_millis()).unwrap_or(u64::MAX))
    }
}

/// Spawns `guard`, sends it `launch`, and returns once the program runs. `watchdog` sets the
/// heartbeat timeout. `on_exit` is called after the program has exited and its output and exit are
/// logged.
///
/// # Cancel safety
/// Dropping the future kills what was started.
pub(crate) async fn start(
    guard: std::process::Command,
    launch: LaunchSpec,
    watchdog: Watchdog,
    log: Arc<Writer>,
    on_exit: impl FnOnce(Outcome) + Send + 'static,
) -> Result<RunningProgram, StartError> {
    let read = |pipe, stream| tokio::spawn(read_output(pipe, stream, Arc::clone(&log)));
    let (connection, signals) = connect(guard, launch, watchdog, &read).await?;
    let (pid, (end, ended)) = (connection.pid, watch::channel(None));
    tokio::spawn(async move {
        let outcome = connection.until_end().await;
        log.note(format_args!("ended: {outcome}"));
        end.send_replace(Some(outcome));
        on_exit(outcome);
    });
    Ok(RunningProgram { pid, signals, ended })
}

/// One output stream of a program.
pub(crate) type Pipe = Box<dyn AsyncRead + Send + Unpin>;

/// Starts the program, and calls `read` for each of its output streams. Dropping the connection or
/// the sender of signals kills the program.
pub(crate) async fn connect(
    guard: std::process::Command,
    launch: LaunchSpec,
    watchdog: Watchdog,
    read: &(dyn Fn(Pipe, LogStream) -> JoinHandle<()> + Sync),
) -> Result<(GuardConnection, mpsc::Sender<Signal>), StartError> {
    let (ours, theirs) = StdStream::pair()?;
    ours.set_nonblocking(true)?;
    let (mut reader, mut writer) = UnixStream::from_std(ours)?.into_split();
    let mut guard = spawn(guard, theirs)?;
    let readers = [
        guard.stdout.take().map(|out| read(Box::new(out), LogStream::Out)),
        guard.stderr.take().map(|out| read(Box::new(out), LogStream::Err)),
    ];
    writer.write_all(&wire::encode(&Request::Run(Box::new(launch)))?).await?;
    let pid = match read_report(&mut reader).await? {
        Report::Started(pid) => pid,
        Report::Refused(why) => return Err(StartError::Refused(why)),
        Report::Ended(_) => return Err(io::Error::other("exit reported before the start").into()),
    };
    let (signals, to_send) = mpsc::channel(8);
    let writer = Some(writer);
    Ok((GuardConnection { pid, reader, writer, to_send, watchdog, guard, readers }, signals))
}

fn spawn(guard: std::process::Command, theirs: StdStream) -> io::Result<Child> {
    // The command owns the guard's end of the socket, so it must not outlive this function. Each
    // side detects the other's exit by the socket closing.
    Command::from(guard)
        .env_clear()
        .current_dir("/")
        .stdin(Stdio::from(OwnedFd::from(theirs)))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        // A separate process group, so that a terminal's Ctrl-C reaches only the node.
        .process_group(0)
        .spawn()
}

pub(crate) struct GuardConnection {
    pid: i32,
    reader: OwnedReadHalf,
    /// `None` once the program's handle is dropped. The guard then reads end-of-file.
    writer: Option<OwnedWriteHalf>,
    to_send: mpsc::Receiver<Signal>,
    watchdog: Watchdog,
    guard: Child,
    readers: [Option<JoinHandle<()>>; 2],
}

impl GuardConnection {
    pub(crate) async fn until_end(mut self) -> Outcome {
        let outcome = self.until_reported().await;
        if outcome == Outcome::GuardLost {
            // The kernel killed the program with its guard, but not the program's descendants.
            os::signal_group(Pid::from_raw(self.pid), Signal::SIGKILL);
        }
        for mut reader in self.readers.into_iter().flatten() {
            if timeout(FINAL_OUTPUT_WITHIN, &mut reader).await.is_err() {
                reader.abort();
            }
        }
        // Tokio would reap the guard eventually. Wait, so that it has exited when the outcome is
        // reported.
        drop(timeout(FINAL_OUTPUT_WITHIN, self.guard.wait()).await);
        outcome
    }

    async fn until_reported(&mut self) -> Outcome {
        let mut message = pin!(read_report(&mut self.reader));
        let sends_heartbeats = self.watchdog.heartbeat_timeout_ms().is_some();
        let mut heartbeat = interval(HEARTBEAT_EVERY);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let request = tokio::select! {
                biased;
                message = &mut message => return match message {
                    Ok(Report::Ended(end)) => Outcome::Ended(end),
                    Ok(Report::Started(_) | Report::Refused(_)) | Err(_) => Outcome::GuardLost,
                },
                signal = self.to_send.recv(), if self.writer.is_some() => match signal {
                    Some(signal) => Request::Signal(signal as i32),
                    None => {
                        self.writer = None;
                        continue;
                    }
                },
                _ = heartbeat.tick(), if sends_heartbeats && self.writer.is_some() => {
                    Request::Heartbeat(self.watchdog.heartbeat_timeout_ms().unwrap_or_default())
                }
            };
            if let (Some(writer), Ok(bytes)) = (&mut self.writer, wire::encode(&request)) {
                // The read side detects a dead guard. A suspended guard reads the message later.
                drop(timeout(WRITE_WITHIN, writer.write_all(&bytes)).await);
            }
        }
    }
}

async fn read_report(reader: &mut OwnedReadHalf) -> io::Result<Report> {
    let mut head = [0; 4];
    reader.read_exact(&mut head).await?;
    let mut body = vec![0; wire::length(head)?];
    reader.read_exact(&mut body).await?;
    wire::decode(&body)
}

/// Copies one output stream to the log until end-of-file, subject to the rate limit.
async fn read_output(mut from: impl AsyncRead + Unpin, stream: LogStream, log: Arc<Writer>) {
    let limits = *log.log().limits();
    let mut lines = LineSplitter::new(limits.line_bytes_max);
    let mut buffer = vec![0; READ_BYTES];
    let mut rate = RateLimiter::new(limits.bytes_per_second);
    loop {
        let line_ends = async {
            match lines.is_waiting() {
                true => sleep(LINE_WITHIN).await,
                false => pending().await,
            }
        };
        let read = tokio::select! {
            biased;
            read = from.read(&mut buffer) => read,
            () = line_ends => {
                if let Some(piece) = lines.rest(false) {
                    log.push(stream, piece.is_part, piece.text);
                }
                continue;
            }
        };
        let bytes = match read {
            Ok(0) | Err(_) => break,
            Ok(bytes) => bytes,
        };
        lines.push(&buffer[..bytes], |piece| log.push(stream, piece.is_part, piece.text));
        rate.consume(bytes).await;
    }
    if let Some(piece) = lines.rest(true) {
        log.push(stream, piece.is_part, piece.text);
    }
}

/// A fixed-window rate limiter. A reader that uses up a window's bytes waits for the next window.
struct RateLimiter {
    per_slice: usize,
    taken: usize,
    slice_ends: Instant,
}

impl RateLimiter {
    fn new(bytes_per_second: usize) -> Self {
        let per_slice = (bytes_per_second / SLICES).max(1);
        Self { per_slice, taken: 0, slice_ends: Instant::now() }
    }

    async fn consume(&mut self, bytes: usize) {
        let now = Instant::now();
        if now >= self.slice_ends {
            self.slice_ends = now + Duration::from_secs(1) / u32::try_from(SLICES).unwrap_or(1);
            self.taken = 0;
        }
        self.taken += bytes;
        if self.taken >= self.per_slice {
            sleep_until(self.slice_ends).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

    use purlin_core::{Clock, Incarnation, NodeId, WallTime};
    use purlin_services::lease::{Fencing, InMemoryLeases, Lease, LeaseFuture, Leases};

    use super::*;
    use crate::{LogLimits, Logs, SingletonLeases};

    const HOUR: i64 = 3_600_000;
    const SECOND: Duration = Duration::from_secs(1);

    /// Monotonic time follows tokio's clock. Wall time changes only by jumps.
    #[derive(Debug)]
    struct PausedClock {
        start: Instant,
        wall_ms: AtomicI64,
    }

    impl PausedClock {
        fn new() -> Arc<Self> {
            Arc::new(Self { start: Instant::now(), wall_ms: AtomicI64::new(10 * HOUR) })
        }

        fn jump(&self, millis: i64) {
            self.wall_ms.fetch_add(millis, Ordering::SeqCst);
        }
    }

    impl Clock for PausedClock {
        fn now(&self) -> purlin_core::Instant {
            purlin_core::Instant::from_start(self.start.elapsed())
        }

        fn wall(&self) -> WallTime {
            WallTime::from_millis(self.wall_ms.load(Ordering::SeqCst).unsigned_abs())
        }
    }

    #[test]
    fn an_exit_is_described_by_its_status_or_signal() {
        let end =
            |status, signal| Outcome::Ended(ExitInfo { status, signal, dumped: false, left: 0 });
        assert_eq!(end(Some(0), None).reason(), ExitReason::Normal);
        assert_eq!(end(Some(3), None).reason().to_string(), "failed: exit status 3");
        assert_eq!(end(None, Some(9)).reason().to_string(), "failed: killed by SIGKILL");
        assert_eq!(end(None, Some(64)).reason().to_string(), "failed: killed by signal 64");
        let dumped =
            Outcome::Ended(ExitInfo { status: None, signal: Some(11), dumped: true, left: 2 });
        assert_eq!(
            dumped.to_string(),
            "killed by SIGSEGV, core dumped; 2 processes it had left behind were killed"
        );
    }

    async fn writer() -> Arc<Writer> {
        let clock = Arc::new(purlin_core::SystemClock::new());
        Arc::new(Logs::new(LogLimits::default(), None, clock).open("job").await)
    }

    #[tokio::test(start_paused = true)]
    async fn an_output_flood_is_rate_limited() {
        let log = writer().await;
        let (mut program, output) = tokio::io::duplex(64 << 10);
        let reading = tokio::spawn(read_output(output, LogStream::Out, Arc::clone(&log)));
        let began = Instant::now();
        let garbage: Vec<u8> = (0..=255).cycle().take(1 << 20).collect();
        for _ in 0..32 {
            program.write_all(&garbage).await.unwrap();
        }
        drop(program);
        reading.await.unwrap();
        // 32 MiB at 8 MiB per second, minus an allowance for the window size.
        assert!(began.elapsed() >= Duration::from_millis(3_700), "{:?}", began.elapsed());
        let page = log.log().after(0, usize::MAX);
        assert!(page.missed > 0);
        let bytes: usize = page.lines.iter().map(|line| line.text.len()).sum();
        assert!(bytes <= log.log().limits().memory_bytes_max);
    }

    #[tokio::test(start_paused = true)]
    async fn a_prompt_is_shown_before_its_line_ends() {
        let log = writer().await;
        let (mut program, output) = tokio::io::duplex(1 << 10);
        let reading = tokio::spawn(read_output(output, LogStream::Err, Arc::clone(&log)));
        program.write_all(b"continue? ").await.unwrap();
        log.log().wait(0).await;
        program.write_all(b"yes\nbye").await.unwrap();
        drop(program);
        reading.await.unwrap();
        let page = log.log().after(0, usize::MAX);
        let lines: Vec<_> = page.lines.iter().map(|line| (&*line.text, line.is_part)).collect();
        assert_eq!(lines, [("continue? ", true), ("yes", false), ("bye", false)]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_lease_and_the_grace_period_of_a_singleton_ignore_a_clock_jump() {
        for jump in [HOUR, -HOUR] {
            let clock = PausedClock::new();
            let leases = Arc::new(InMemoryLeases::new(clock.clone()));
            // The lease is lost after 6 s without a renewal, and the grace period is 1 s.
            let leases = SingletonLeases::new(Fencing { leases, ttl: 8 * SECOND });
            let node = NodeId::new("n1".parse().unwrap(), Incarnation(1));
            let node_clock: Arc<dyn Clock> = clock.clone();
            let lease = leases.acquire(&"job".into(), &node, 0, &node_clock).await.unwrap();
            sleep(2 * SECOND).await;
            clock.jump(jump);
            assert_eq!(lease.watchdog().heartbeat_timeout_ms(), Some(5_000));
            sleep(4 * SECOND).await;

            let ((signals, mut received), (_end, ended)) = (mpsc::channel(8), watch::channel(None));
            let program = RunningProgram { pid: 0, signals, ended };
            tokio::spawn(lease.hold(program.downgrade(Signal::SIGTERM), |_| ()));
            for (signal, after) in [(Signal::SIGTERM, 6 * SECOND), (Signal::SIGKILL, 7 * SECOND)] {
                let next = timeout(60 * SECOND, received.recv()).await.unwrap();
                assert_eq!((next, clock.start.elapsed()), (Some(signal), after));
                clock.jump(jump);
            }
        }
    }

    /// Grants every lease, with a token that is one million above the last.
    #[derive(Debug)]
    struct CountingLeases(AtomicU64);

    impl Leases for CountingLeases {
        fn acquire<'a>(
            &'a self,
            name: &'a str,
            holder: &'a NodeId,
            _: Duration,
        ) -> LeaseFuture<'a, Lease> {
            let token = self.0.fetch_add(1_000_000, Ordering::Relaxed);
            Box::pin(async move { Ok(Lease { name: name.into(), holder: holder.clone(), token }) })
        }

        fn renew<'a>(&'a self, _: &'a Lease, _: Duration) -> LeaseFuture<'a, ()> {
            Box::pin(async { Ok(()) })
        }

        fn release<'a>(&'a self, _: &'a Lease) -> LeaseFuture<'a, ()> {
            Box::pin(async { Ok(()) })
        }

        fn holder<'a>(&'a self, _: &'a str) -> LeaseFuture<'a, Option<NodeId>> {
            Box::pin(async { Ok(None) })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_token_of_a_singleton_grows_with_a_lease_service_that_cannot_raise_its_tokens() {
        let clock: Arc<dyn Clock> = PausedClock::new();
        let created = 1_800_000_000_000_000;
        let (large_counter, late_clock) = (1 << 49, created - 2_500_000);
        let services: [Arc<dyn Leases>; 3] = [
            Arc::new(InMemoryLeases::new(Arc::clone(&clock))),
            Arc::new(CountingLeases(AtomicU64::new(large_counter))),
            Arc::new(CountingLeases(AtomicU64::new(late_clock))),
        ];
        for leases in services {
            let leases = SingletonLeases::new(Fencing { leases, ttl: 8 * SECOND });
            let (node, name) = (NodeId::new("n1".parse().unwrap(), Incarnation(1)), "job".into());
            // The token of the last run without a lease.
            let mut last = created - 1;
            // After a partition, the placement that survives may have been counted lower.
            for placements in [0, 40, 3, 4] {
                let lease =
                    leases.acquire(&name, &node, created + placements, &clock).await.unwrap();
                assert!(lease.token() > std::mem::replace(&mut last, lease.token()));
                lease.release().await;
            }
        }
    }

    #[tokio::test]
    async fn log_timestamps_follow_the_wall_clock() {
        let clock = PausedClock::new();
        let log = Logs::new(LogLimits::default(), None, clock.clone()).open("job").await;
        let expected = [HOUR, -2 * HOUR].map(|jump| {
            clock.jump(jump);
            log.push(LogStream::Out, false, "tick".to_owned());
            clock.wall()
        });
        let page = log.log().after(0, usize::MAX);
        assert_eq!(page.lines.iter().map(|line| line.at).collect::<Vec<_>>(), expected);
    }

    #[tokio::test]
    async fn a_program_keeps_running_while_its_output_cannot_be_written() {
        // No folder can be created below a file, so every write of the log fails.
        let file = tempfile::NamedTempFile::new().unwrap();
        let dir = Some(file.path().join("exec"));
        let limits = LogLimits { memory_bytes_max: 16 << 10, ..LogLimits::default() };
        let logs = Logs::new(limits, dir, PausedClock::new());
        let log = Arc::new(logs.open("job").await);
        log.note("started");
        logs.flushed().await;
        // The output is larger than the pipe and the in-memory log together.
        let mut program = Command::new("seq");
        program.arg("50000").stdout(Stdio::piped()).kill_on_drop(true);
        let mut program = program.spawn().unwrap();
        let reading = read_output(program.stdout.take().unwrap(), LogStream::Out, Arc::clone(&log));
        timeout(60 * SECOND, reading).await.unwrap();
        assert!(program.wait().await.unwrap().success());
        let last = log.log().after(log.log().before_last(1), usize::MAX);
        assert_eq!(last.lines[0].text, "50000");
    }
}
