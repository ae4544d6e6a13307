//! Tests of OS programs that run as Purlin processes, with the real binary as their guard.

use std::{
    fs::Permissions,
    future::Future,
    os::unix::fs::PermissionsExt as _,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use nix::{
    errno::Errno,
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use purlin::{
    core::{Incarnation, NodeId, SystemClock},
    names::lease::{Fencing, InMemoryLeases, Leases},
    process::{ExitReason, ProcessRef, Processes, SpawnError, SpawnOptions},
    programs::{
        Exec, ExecArgs, ExecHost, ExecSpec, GuardCommand, LogLimits, LogStream, Logs,
        ProgramStatus, SingletonLeases, StopSignal,
    },
};
use purlin_testkit::FlakyLeases;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The parts of a node that are needed to run programs.
struct Fixture {
    processes: Processes,
    host: Arc<ExecHost>,
    fence: AtomicU64,
}

struct Program {
    process: ProcessRef<Exec>,
    logs: Logs,
    me: NodeId,
}

impl Fixture {
    fn new() -> Self {
        Self::guarded_by(GuardCommand::program(env!("CARGO_BIN_EXE_purlin")))
    }

    fn guarded_by(guard: GuardCommand) -> Self {
        Self::with("n2", guard, None)
    }

    /// Creates the node `name`, whose singletons must acquire a lease from `leases`.
    fn leased(name: &str, leases: Arc<dyn Leases>) -> Self {
        // A program that loses its lease has an eighth of the TTL to exit.
        let turns = SingletonLeases::new(Fencing { leases, ttl: Duration::from_secs(8) });
        Self::with(name, GuardCommand::program(env!("CARGO_BIN_EXE_purlin")), Some(turns))
    }

    fn with(name: &str, guard: GuardCommand, turns: Option<SingletonLeases>) -> Self {
        let clock = Arc::new(SystemClock::new());
        let host = ExecHost {
            node: NodeId { name: name.parse().unwrap(), incarnation: Incarnation(3) },
            clock: clock.clone(),
            guard,
            logs: Logs::new(LogLimits::default(), None, clock),
            cgroup: None,
            url: None,
            turns,
        };
        Self { processes: Processes::for_tests(), host: Arc::new(host), fence: AtomicU64::new(7) }
    }

    async fn try_start(&self, spec: ExecSpec) -> Result<Program, SpawnError> {
        let args = ExecArgs {
            host: Arc::clone(&self.host),
            name: "job".into(),
            spec,
            fence: self.fence.fetch_add(1, Ordering::Relaxed),
            restarts: 2,
        };
        let options = SpawnOptions { terminate_within: TIMEOUT, ..SpawnOptions::default() };
        let process = self.processes.spawn_remote::<Exec>(args, options).await?;
        Ok(Program { process, logs: self.host.logs.clone(), me: self.host.node.clone() })
    }

    async fn start(&self, script: &str) -> Program {
        self.try_start(sh(script)).await.unwrap()
    }
}

fn sh(script: &str) -> ExecSpec {
    ExecSpec::new("sh").args(["-c", script])
}

impl Program {
    /// Returns the lines written to `stream` so far.
    async fn printed(&self, stream: LogStream) -> Vec<String> {
        let Some(log) = self.logs.get("job").await else { return Vec::new() };
        let page = log.after(0, usize::MAX);
        let lines = page.lines.into_iter().filter(|line| line.stream == stream);
        lines.map(|line| line.text).collect()
    }

    async fn wait_for_line(&self, begins: &str) -> String {
        until(&format!("the program prints {begins:?}"), || async {
            self.printed(LogStream::Out).await.into_iter().find(|line| line.starts_with(begins))
        })
        .await
    }

    /// Waits for a line that starts with `word` and returns the pid that follows it.
    async fn wait_for_pid(&self, word: &str) -> i32 {
        let line = self.wait_for_line(word).await;
        line[word.len()..].trim().parse().unwrap()
    }

    async fn status(&self) -> ProgramStatus {
        purlin::programs::ExecHandle::from(self.process.clone()).status().await.unwrap()
    }

    async fn end(&self) -> ExitReason {
        tokio::time::timeout(TIMEOUT, self.process.exited()).await.unwrap()
    }

    /// Returns the last note that the node added to the program's log.
    async fn last_note(&self) -> String {
        self.printed(LogStream::Note).await.pop().unwrap()
    }
}

async fn until<T, F: Future<Output = Option<T>>>(what: &str, mut look: impl FnMut() -> F) -> T {
    let looking = async {
        loop {
            if let Some(found) = look().await {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, looking).await.unwrap_or_else(|_| panic!("not in time: {what}"))
}

fn has_exited(pid: i32) -> bool {
    // Count zombies as exited, because the init process may not reap orphans.
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let is_dead = stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with(['Z', 'X']));
    is_dead || kill(Pid::from_raw(pid), None) == Err(Errno::ESRCH)
}

/// The process that guards the program `pid`: its parent.
fn guard_of(pid: i32) -> Pid {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let guard = stat.lines().find_map(|line| line.strip_prefix("PPid:")).unwrap();
    Pid::from_raw(guard.trim().parse().unwrap())
}

async fn wait_until_gone(pid: i32) {
    until(&format!("{pid} has exited"), || async { has_exited(pid).then_some(()) }).await;
}

#[tokio::test]
async fn a_program_gets_its_identity_from_the_environment() {
    let fixture = Fixture::new();
    let script = "echo $PURLIN_CHILD $PURLIN_FENCE $PURLIN_RESTARTS $PURLIN_NODE_NAME $FRUIT; \
                  pwd; echo oops >&2; cat; exit 3";
    let mut spec = sh(script);
    spec.env.insert("FRUIT".to_owned(), "two pears".to_owned());
    spec.cwd = Some("/usr".to_owned());
    // The program may exit before its start is reported.
    let program = fixture.try_start(spec).await.unwrap();
    let reason = program.end().await;
    until("the end is noted", || async {
        program.last_note().await.starts_with("ended").then_some(())
    })
    .await;
    assert_eq!(program.printed(LogStream::Out).await, ["job 7 2 n2 two pears", "/usr"]);
    assert_eq!(program.printed(LogStream::Err).await, ["oops"]);
    assert_eq!(program.last_note().await, "ended: exit status 3");
    let expected = ExitReason::failed("exit status 3");
    assert!(reason == expected || reason == ExitReason::NoProcess, "{reason}");
}

#[tokio::test]
async fn the_exit_status_of_a_program_becomes_the_exit_reason() {
    let fixture = Fixture::new();
    for (script, expected) in [
        ("exit 0", ExitReason::Normal),
        ("exit 3", ExitReason::failed("exit status 3")),
        ("ulimit -c 0; kill -SEGV $$", ExitReason::failed("killed by SIGSEGV")),
    ] {
        // Delay the program's exit until a monitor is waiting for it.
        let dir = tempfile::tempdir().unwrap();
        let go = dir.path().join("go");
        let wait = format!("while [ ! -e {} ]; do sleep 0.02; done; {script}", go.display());
        let program = fixture.start(&wait).await;
        let status = program.status().await;
        assert_eq!((&*status.name, status.restarts, status.node), ("job", 2, program.me.clone()));
        let end = tokio::spawn({
            let process = program.process.clone();
            async move { process.exited().await }
        });
        until("the receiver is alive", || async {
            (program.process.untyped().info().monitors > 0).then_some(())
        })
        .await;
        std::fs::write(go, "").unwrap();
        let reason = tokio::time::timeout(TIMEOUT, end).await.unwrap().unwrap();
        assert_eq!(reason, expected, "{script}");
        assert!(has_exited(status.pid));
    }
}

#[tokio::test]
async fn a_stopped_program_receives_its_stop_signal() {
    let fixture = Fixture::new();
    let mut spec = sh("trap 'echo bye; exit 0' INT; echo ready; while :; do sleep 0.05; done");
    spec.stop_signal = StopSignal::Int;
    spec.grace = TIMEOUT;
    let program = fixture.try_start(spec).await.unwrap();
    program.wait_for_line("ready").await;
    program.process.stop(ExitReason::Shutdown);
    program.end().await;
    assert_eq!(program.printed(LogStream::Out).await, ["ready", "bye"]);
    let notes = program.printed(LogStream::Note).await;
    assert_eq!(notes[1..], ["stopping with SIGINT: shutdown", "ended: exit status 0"]);
}

#[tokio::test]
async fn a_program_receives_a_signal_that_its_node_ignores() {
    // A node started in the background of a shell script ignores SIGINT in the same way.
    let script = "echo $$; trap - INT; while :; do sleep 0.05; done";
    let ignoring = format!("trap '' INT; exec {} \"$@\"", env!("CARGO_BIN_EXE_purlin"));
    let dir = tempfile::tempdir().unwrap();
    let wrapper = dir.path().join("ignoring.sh");
    // Write in another process. A concurrent test's child would inherit the open file, and a file
    // that is open for writing cannot be executed.
    let write = ["-c", r#"printf '#!/bin/sh\n%s\n' "$0" > "$1""#, &ignoring];
    assert!(std::process::Command::new("sh").args(write).arg(&wrapper).status().unwrap().success());
    std::fs::set_permissions(&wrapper, Permissions::from_mode(0o755)).unwrap();
    let fixture = Fixture::guarded_by(GuardCommand::program(&wrapper));
    let mut spec = sh(script);
    spec.stop_signal = StopSignal::Int;
    spec.grace = TIMEOUT;
    let program = fixture.try_start(spec).await.unwrap();
    let pid = program.status().await.pid;
    program.wait_for_line(&pid.to_string()).await;
    program.process.stop(ExitReason::Shutdown);
    program.end().await;
    assert_eq!(program.last_note().await, "ended: killed by SIGINT");
}

#[tokio::test]
async fn a_program_that_ignores_its_signal_is_killed_with_its_descendants() {
    let fixture = Fixture::new();
    let mut spec =
        sh("trap '' TERM; sleep 1000 & echo same $!; setsid sleep 1000 & echo other $!; \
         setsid setsid sh -c 'echo grand $$; exec sleep 1000' & while :; do sleep 0.05; done");
    spec.grace = Duration::from_millis(50);
    let program = fixture.try_start(spec).await.unwrap();
    let mut pids = vec![program.status().await.pid];
    for word in ["same", "other", "grand"] {
        pids.push(program.wait_for_pid(word).await);
    }
    assert!(pids.iter().all(|pid| !has_exited(*pid)));
    program.process.stop(ExitReason::Shutdown);
    program.end().await;
    // Do not wait: all descendants must have exited by the time the process ends.
    for pid in pids {
        assert!(has_exited(pid), "{pid}");
    }
}

#[tokio::test]
async fn descendants_are_killed_when_a_program_exits() {
    let fixture = Fixture::new();
    let program = fixture.start("setsid sleep 1000 & echo left $!; exit 0").await;
    let left = program.wait_for_pid("left").await;
    until("the group has ended", || async { (!program.process.is_alive()).then_some(()) }).await;
    wait_until_gone(left).await;
    let note = program.last_note().await;
    assert_eq!(note, "ended: exit status 0; a process it had left behind was killed");
}

#[tokio::test]
async fn killing_a_process_kills_its_program() {
    let fixture = Fixture::new();
    let program = fixture.start("trap '' TERM; setsid sleep 1000 & echo left $!; wait").await;
    let (pid, left) = (program.status().await.pid, program.wait_for_pid("left").await);
    program.process.kill();
    wait_until_gone(pid).await;
    wait_until_gone(left).await;
}

#[tokio::test]
async fn killing_a_guard_kills_its_program() {
    let fixture = Fixture::new();
    let program = fixture.start("sleep 1000 & echo same $!; wait").await;
    let (pid, same) = (program.status().await.pid, program.wait_for_pid("same").await);
    kill(guard_of(pid), Signal::SIGKILL).unwrap();
    program.end().await;
    wait_until_gone(pid).await;
    wait_until_gone(same).await;
    until("it is noted", || async {
        (program.last_note().await == "ended: its guard was killed").then_some(())
    })
    .await;
}

/// A service manager signals every process of a service, and so does a shell when its terminal
/// closes.
#[tokio::test]
async fn a_guard_outlives_the_signals_that_ask_its_node_to_stop() {
    let fixture = Fixture::new();
    let mut spec = sh("trap 'echo bye; exit 0' TERM; echo ready; while :; do sleep 0.02; done");
    spec.grace = TIMEOUT;
    let program = fixture.try_start(spec).await.unwrap();
    program.wait_for_line("ready").await;
    let guard = guard_of(program.status().await.pid);
    for signal in [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGQUIT] {
        kill(guard, signal).unwrap();
    }
    program.process.stop(ExitReason::Shutdown);
    program.end().await;
    assert_eq!(program.printed(LogStream::Out).await, ["ready", "bye"]);
    assert_eq!(program.last_note().await, "ended: exit status 0");
}

/// The test blocks the runtime, as if the node were stopped, swapped out or paused.
#[tokio::test]
async fn a_singleton_is_killed_when_its_node_stalls() {
    let fixture = Fixture::new();
    let mut spec = sh("echo ready; sleep 1000");
    spec.singleton = true;
    let program = fixture.try_start(spec).await.unwrap();
    program.wait_for_line("ready").await;
    let pid = program.status().await.pid;
    for _ in 0..600 {
        // The guard kills and reaps the program without help from the blocked runtime.
        if has_exited(pid) {
            break;
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    assert!(has_exited(pid));
    program.end().await;
    assert_eq!(program.last_note().await, "ended: killed by SIGKILL");
}

#[tokio::test]
async fn a_singleton_ends_with_its_lease_before_another_node_starts_it_with_a_greater_token() {
    let leases = Arc::new(InMemoryLeases::new(Arc::new(SystemClock::new())));
    let reached = FlakyLeases::new(&leases);
    let [one, other] = [Fixture::leased("n1", reached.clone()), Fixture::leased("n2", leases)];
    // A program that handles SIGTERM gets a moment to exit cleanly.
    let script = "trap 'echo bye; exit 0' TERM; echo fence $PURLIN_FENCE; \
                  while :; do sleep 0.02; done";
    let mut spec = sh(script);
    spec.singleton = true;
    let first = one.try_start(spec.clone()).await.unwrap();
    first.wait_for_line("fence 1").await;
    let status = first.status().await;
    assert_eq!(status.fence, 1);
    // The second copy waits for the lease and cannot get it while the first runs.
    let second = tokio::spawn(async move { other.try_start(spec).await.unwrap() });
    assert!(!has_exited(status.pid) && !second.is_finished());
    reached.set_unreachable(true);
    let second = tokio::time::timeout(TIMEOUT, second).await.unwrap().unwrap();
    assert!(has_exited(status.pid), "two run at once");
    second.wait_for_line("fence 2").await;
    first.end().await;
    assert_eq!(first.printed(LogStream::Out).await, ["fence 1", "bye"]);
    let notes = first.printed(LogStream::Note).await;
    assert!(notes.iter().any(|note| note.starts_with("stopping: ")), "{notes:?}");
}

#[tokio::test]
async fn a_failed_start_reports_its_cause() {
    let fixture = Fixture::new();
    type BreakSpec = fn(&mut ExecSpec);
    let cases: [(BreakSpec, &str); 8] = [
        (|spec| spec.command = "/no/such/program".into(), "cannot run /no/such/program: No such"),
        (|spec| spec.command = "no-such-program".into(), "cannot run no-such-program: No such"),
        (|spec| spec.command = "/etc/passwd".into(), "cannot run /etc/passwd: Permission denied"),
        (
            |spec| spec.cwd = Some("/no/such/dir".into()),
            "cannot start in \"/no/such/dir\": No such",
        ),
        (|spec| spec.user = Some("no-such-user".into()), "there is no user \"no-such-user\" here"),
        (|spec| spec.cpu_millis = Some(500), "cpus of 0.500 needs a cgroup"),
        (|spec| spec.cwd = Some("here".into()), "cwd \"here\" is not an absolute path"),
        (|spec| spec.args = vec!["x".repeat(65 << 10)], "exceeds limit 57344"),
    ];
    for (spoil, expected) in cases {
        let mut spec = sh("echo never");
        spoil(&mut spec);
        let error = fixture.try_start(spec).await.err().unwrap();
        assert!(error.to_string().contains(expected), "{error:?} does not contain {expected:?}");
        // The failure applies only to this node: another node may be able to run the program.
        assert!(matches!(error, SpawnError::Init(ExitReason::Stopped(_))), "{error:?}");
    }
    let log = fixture.host.logs.get("job").await.unwrap().after(0, usize::MAX);
    assert!(log.lines.iter().all(|line| line.text.starts_with("cannot start: ")), "{log:?}");
}

#[tokio::test]
async fn the_memory_limit_is_enforced() {
    let fixture = Fixture::new();
    let mut spec = ExecSpec::new("dd").args(["if=/dev/zero", "of=/dev/null", "bs=256M", "count=1"]);
    spec.memory_max = Some(64 << 20);
    let program = fixture.try_start(spec).await.unwrap();
    until("the group has ended", || async { (!program.process.is_alive()).then_some(()) }).await;
    let printed = program.printed(LogStream::Err).await.join(" ");
    assert!(printed.contains("memory exhausted"), "{printed}");
}

#[tokio::test]
async fn a_program_runs_as_another_user_if_the_node_may_change_it() {
    let fixture = Fixture::new();
    let mut spec = sh("id -u; id -G; echo $HOME $USER; grep -c . /proc/self/fd/0; sleep 1000");
    spec.user = Some("nobody".to_owned());
    match fixture.try_start(spec).await {
        Ok(program) if nix::unistd::geteuid().is_root() => {
            program.wait_for_line("/").await;
            let printed = program.printed(LogStream::Out).await;
            assert_ne!(printed[0], "0");
            assert!(!printed[1].split(' ').any(|group| group == "0"), "{printed:?}");
            assert!(printed[2].ends_with(" nobody"), "{printed:?}");
        }
        Ok(_) => panic!("not root, and it runs as another user"),
        Err(error) => {
            assert!(!nix::unistd::geteuid().is_root(), "{error}");
            assert!(error.to_string().contains("only root can change that"), "{error}");
        }
    }
}

#[tokio::test]
async fn a_flood_of_output_stays_bounded() {
    let fixture = Fixture::new();
    let program = fixture.start("cat /dev/zero & cat /dev/urandom >&2").await;
    let limits = LogLimits::default();
    let log = until("there is a log", || fixture.host.logs.get("job")).await;
    until("the log has overflowed several times", || async {
        (log.after(1, 1).missed > 0).then_some(())
    })
    .await;
    assert_eq!(program.status().await.fence, 7);
    let bytes: usize = log.after(0, usize::MAX).lines.iter().map(|line| line.text.len()).sum();
    assert!(bytes <= limits.memory_bytes_max);
    program.process.stop(ExitReason::Shutdown);
    program.end().await;
}
