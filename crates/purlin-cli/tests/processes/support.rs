//! Fixtures that run the `purlin` binary. Each test gets its own directory and ports.
//!
//! All waits poll for a condition. A deadline only ends a wait that has failed.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{TcpListener, TcpStream, UdpSocket},
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    sync::{Arc, LazyLock, Mutex},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;

/// The timeout for waits. It allows for a machine that is busy compiling, so only a failing test
/// reaches it.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// The response timeout. Only a paused node reaches it.
const RESPONSE_WITHIN: Duration = Duration::from_secs(20);

pub(crate) fn binary() -> &'static str {
    env!("CARGO_BIN_EXE_purlin")
}

/// A member as `/v1/members` shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) incarnation: u64,
    pub(crate) state: String,
}

/// One test's temporary directory, for node data and per-user state.
pub(crate) struct Sandbox {
    pub(crate) dir: tempfile::TempDir,
    /// Variables for every command, and for the nodes of `up`.
    pub(crate) env: Vec<(&'static str, String)>,
    state_home: PathBuf,
}

impl Sandbox {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { state_home: dir.path().join("state"), dir, env: Vec::new() }
    }

    /// Creates another directory whose commands see the same contexts.
    pub(crate) fn of_same_user(&self) -> Self {
        Self { state_home: self.state_home.clone(), ..Self::new() }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Builds a `purlin` command that is isolated from the developer's own clusters and settings.
    pub(crate) fn purlin(&self, args: &[&str]) -> Command {
        self.command(binary(), args)
    }

    /// Builds a shell for `line`, in which `purlin` is the binary under test.
    pub(crate) fn shell(&self, line: &str) -> Command {
        let folder = Path::new(binary()).parent().unwrap().display();
        self.command("bash", &["-o", "pipefail", "-c", &format!("PATH='{folder}':$PATH; {line}")])
    }

    fn command(&self, program: &str, args: &[&str]) -> Command {
        let mut command = Command::new(program);
        for (name, _) in
            std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("PURLIN_"))
        {
            command.env_remove(name);
        }
        command
            .args(args)
            .env("XDG_STATE_HOME", &self.state_home)
            .env("XDG_DATA_HOME", self.path("share"))
            .envs(self.env.iter().cloned())
            .current_dir(self.dir.path())
            .stdin(Stdio::null());
        command
    }

    pub(crate) fn run(&self, args: &[&str]) -> Output {
        self.purlin(args).output().unwrap()
    }

    /// Runs the space-separated `line` and asserts its exit code. Returns standard output for code
    /// 0, and standard error otherwise.
    #[track_caller]
    pub(crate) fn expect_exit(&self, expected: i32, line: &str) -> String {
        let (code, out, err) = code_and_output(&self.run(&line.split(' ').collect::<Vec<_>>()));
        assert_eq!(code, Some(expected), "{line}: {out}{err}");
        if expected == 0 { out } else { err }.trim_end().to_owned()
    }

    /// Runs the space-separated `line`, which must succeed, and returns its JSON output.
    #[track_caller]
    pub(crate) fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.expect_exit(0, &format!("--output json {line}"))).unwrap()
    }

    /// Repeats the space-separated `line` until it succeeds with `expected` in its output.
    pub(crate) fn wait_for_output(&self, line: &str, expected: &str) {
        let run = || code_and_output(&self.run(&line.split(' ').collect::<Vec<_>>()));
        let poll = || matches!(run(), (Some(0), out, _) if out.contains(expected)).then_some(());
        let description = format!("`{line}` prints {expected:?}");
        wait_until_or(&description, TIMEOUT, poll, || format!("{:?}", run()));
    }

    /// Starts the space-separated `line` in the background.
    pub(crate) fn spawn(&self, line: &str) -> Background {
        let mut command = self.purlin(&line.split(' ').collect::<Vec<_>>());
        Background(command.env("PURLIN_LOG__LEVEL", "off").stdout(Stdio::null()).spawn().unwrap())
    }
}

/// A process that is killed when this value is dropped.
pub(crate) struct Background(pub(crate) Child);

impl Drop for Background {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Returns `--http-bind` and `--cluster-bind` options with free ports, and the resulting URL.
pub(crate) fn bind_options() -> (String, String) {
    let (http, cluster) = free_ports(1);
    let options = format!("--http-bind 127.0.0.1:{http} --cluster-bind 127.0.0.1:{cluster}");
    (options, format!("http://127.0.0.1:{http}"))
}

/// The exit code, standard output and standard error of `output`, as text.
pub(crate) fn code_and_output(output: &Output) -> (Option<i32>, String, String) {
    (
        output.status.code(),
        String::from_utf8_lossy(&output.stdout).into_owned(),
        String::from_utf8_lossy(&output.stderr).into_owned(),
    )
}

/// A running `purlin up`. Dropping it kills all its nodes.
pub(crate) struct Cluster {
    pub(crate) sandbox: Sandbox,
    pub(crate) http_port: u16,
    pub(crate) cluster_port: u16,
    pub(crate) nodes: u16,
    up: Child,
    printed: Arc<Mutex<Vec<String>>>,
    manual_nodes: Vec<Child>,
}

impl Cluster {
    pub(crate) fn start(nodes: u16) -> Self {
        Self::start_with(Sandbox::new(), nodes, &[])
    }

    /// Starts `up` in `sandbox` and waits until the cluster is ready and has a leader.
    pub(crate) fn start_with(sandbox: Sandbox, nodes: u16, more: &[&str]) -> Self {
        for _ in 0..20 {
            let (http_port, cluster_port) = free_ports(nodes);
            let mut cluster =
                Self::launch(sandbox.path("up"), &sandbox, nodes, http_port, cluster_port, more);
            if cluster.wait_until_ready() {
                let cluster = Self {
                    sandbox,
                    http_port,
                    cluster_port,
                    nodes,
                    up: cluster.up,
                    printed: cluster.printed,
                    manual_nodes: Vec::new(),
                };
                cluster.wait_for_first_election();
                return cluster;
            }
        }
        panic!("no free ports found in twenty tries");
    }

    /// `up` waits only for membership. The group `main` is created later, and only while all its
    /// voters run.
    fn wait_for_first_election(&self) {
        for port in self.http_port..self.http_port + self.nodes {
            let read = || get_json(port, "/v1/kv?limit=1");
            wait_until_or("every node reaches a leader", TIMEOUT, read, || self.logs());
        }
    }

    fn launch(
        dir: PathBuf,
        sandbox: &Sandbox,
        nodes: u16,
        http_port: u16,
        cluster_port: u16,
        more: &[&str],
    ) -> StartingCluster {
        let mut up = sandbox
            .purlin(&["up", "--nodes", &nodes.to_string(), "--data", dir.to_str().unwrap()])
            .args([
                "--http-port",
                &http_port.to_string(),
                "--cluster-port",
                &cluster_port.to_string(),
            ])
            .args(more)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let printed = Arc::new(Mutex::new(Vec::new()));
        let readers = vec![
            collect(up.stdout.take().unwrap(), Arc::clone(&printed)),
            collect(up.stderr.take().unwrap(), Arc::clone(&printed)),
        ];
        StartingCluster { up, printed, readers, dir }
    }

    pub(crate) fn dir(&self) -> PathBuf {
        self.sandbox.path("up")
    }

    pub(crate) fn url(&self, node: u16) -> String {
        format!("http://127.0.0.1:{}", self.http_port + node - 1)
    }

    pub(crate) fn printed(&self) -> String {
        self.printed.lock().unwrap().join("\n")
    }

    pub(crate) fn wait_for_stdout(&self, text: &str) {
        wait_until(&format!("up prints {text:?}"), TIMEOUT, || {
            self.printed().contains(text).then_some(())
        });
    }

    pub(crate) fn pid(&self, node: u16) -> i32 {
        let path = self.dir().join(format!("n{node}/pid"));
        fs::read_to_string(&path).unwrap().trim().parse().unwrap()
    }

    /// Sends `signal` to `node`. Waits until SIGKILL or SIGSTOP has taken effect.
    pub(crate) fn signal(&self, node: u16, signal: Signal) {
        let pid = self.pid(node);
        kill(Pid::from_raw(pid), signal).unwrap();
        if matches!(signal, Signal::SIGKILL | Signal::SIGSTOP) {
            purlin_testkit::wait_until_halted(pid.unsigned_abs());
        }
    }

    pub(crate) fn signal_up(&self, signal: Signal) {
        kill(Pid::from_raw(i32::try_from(self.up.id()).unwrap()), signal).unwrap();
    }

    /// Waits for `up` to exit and returns its exit code.
    pub(crate) fn wait_for_end(&mut self) -> Option<i32> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(status) = self.up.try_wait().unwrap() {
                return status.code();
            }
            assert!(Instant::now() < deadline, "up did not end; its output:\n{}", self.printed());
            thread::sleep(Duration::from_millis(20));
        }
    }

    /// Starts a node of this cluster by hand, the way `up` advises.
    pub(crate) fn start_node(&mut self, node: u16) {
        let dir = self.dir().join(format!("n{node}"));
        let log = fs::OpenOptions::new().append(true).create(true).open(dir.join("log")).unwrap();
        let child = self
            .sandbox
            .purlin(&["node", "--data", dir.to_str().unwrap()])
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap();
        self.manual_nodes.push(child);
    }

    /// Returns the member list of `node`, or `None` if it does not respond.
    pub(crate) fn members(&self, node: u16) -> Option<Vec<Member>> {
        let value = get_json(self.http_port + node - 1, "/v1/members")?;
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let members = value["members"].as_array()?.iter().map(|member| Member {
            name: text(&member["name"]),
            incarnation: member["incarnation"].as_u64().unwrap(),
            state: text(&member["state"]),
        });
        Some(members.collect())
    }

    /// Returns the latest incarnation of `name`, as reported by `node`.
    pub(crate) fn latest(&self, node: u16, name: &str) -> Option<Member> {
        self.members(node)?
            .into_iter()
            .filter(|member| member.name == name)
            .max_by_key(|member| member.incarnation)
    }

    pub(crate) fn wait_for_state(
        &self,
        node: u16,
        name: &str,
        state: &str,
        within: Duration,
    ) -> Member {
        let what = format!("n{node} sees {name} {state}");
        let logs = || self.logs();
        wait_until_or(
            &what,
            within,
            || self.latest(node, name).filter(|member| member.state == state),
            logs,
        )
    }

    /// The end of every node's log, for the failure message.
    pub(crate) fn logs(&self) -> String {
        // A long report is cut, so the reasons of exits come first.
        let logs = node_logs(&self.dir());
        let exits = Vec::from_iter(logs.lines().filter(|it| it.starts_with("purlin: "))).join("\n");
        format!("{exits}\noutput of up:\n{}\n{logs}", self.printed())
    }

    /// Builds a command that contacts `node`. `--node` comes first, so arguments after `--` stay
    /// last.
    pub(crate) fn at(&self, node: u16, args: &[&str]) -> Command {
        self.sandbox.purlin(&[&["--node", &self.url(node)], args].concat())
    }

    /// Runs the binary against `node`. Returns the exit code, standard output and standard error.
    pub(crate) fn run_on(&self, node: u16, args: &[&str]) -> (Option<i32>, String, String) {
        code_and_output(&self.at(node, args).output().unwrap())
    }

    /// Runs the binary against `node`, asserts success and returns standard output.
    pub(crate) fn run_ok(&self, node: u16, args: &[&str]) -> String {
        let (code, out, err) = self.run_on(node, args);
        assert_eq!(code, Some(0), "{args:?}: {err}");
        out.trim_end().to_owned()
    }
}

/// The last lines of each log in `dir`.
fn node_logs(dir: &Path) -> String {
    let mut text = String::new();
    for node in 1..=9 {
        let Ok(log) = fs::read_to_string(dir.join(format!("n{node}/log"))) else { continue };
        let lines: Vec<_> = log.lines().collect();
        let last = lines[lines.len().saturating_sub(40)..].join("\n");
        text.push_str(&format!("--- n{node}\n{last}\n"));
    }
    text
}

struct StartingCluster {
    up: Child,
    printed: Arc<Mutex<Vec<String>>>,
    readers: Vec<JoinHandle<()>>,
    dir: PathBuf,
}

impl StartingCluster {
    /// Waits until the cluster is ready. Returns `false` if another process took one of its ports.
    fn wait_until_ready(&mut self) -> bool {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let printed = self.printed.lock().unwrap().join("\n");
            if printed.contains("Ctrl-C drains") || printed.starts_with("{") {
                return true;
            }
            if let Some(status) = self.up.try_wait().unwrap() {
                // Wait until the readers have collected the remaining output.
                self.readers.drain(..).for_each(|reader| reader.join().unwrap());
                let printed = self.printed.lock().unwrap().join("\n");
                if printed.contains("is taken") || printed.contains("is in use") {
                    return false;
                }
                panic!("up ended ({status}) with output:\n{printed}\n{}", node_logs(&self.dir));
            }
            assert!(Instant::now() < deadline, "up is not ready; its output:\n{printed}");
            thread::sleep(Duration::from_millis(20));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in &mut self.manual_nodes {
            drop(child.kill());
            drop(child.wait());
        }
        // Kill the nodes directly: a paused node would not notice that its pipe to `up` has closed.
        for node in 1..=self.nodes {
            let pid = fs::read_to_string(self.dir().join(format!("n{node}/pid")));
            if let Some(pid) = pid.ok().and_then(|pid| pid.trim().parse().ok()) {
                kill(Pid::from_raw(pid), Signal::SIGKILL).ok();
            }
        }
        drop(self.up.kill());
        drop(self.up.wait());
    }
}

/// Spawns a thread that appends every line of `from` to `into`.
pub(crate) fn collect(
    from: impl std::io::Read + Send + 'static,
    into: Arc<Mutex<Vec<String>>>,
) -> JoinHandle<()> {
    thread::spawn(move || {
        for line in BufReader::new(from).lines().map_while(Result::ok) {
            into.lock().unwrap().push(line);
        }
    })
}

/// Polls `poll` until it returns a value. Panics after `within`.
pub(crate) fn wait_until<T>(what: &str, within: Duration, poll: impl FnMut() -> Option<T>) -> T {
    wait_until_or(what, within, poll, String::new)
}

pub(crate) fn wait_until_or<T>(
    what: &str,
    within: Duration,
    mut poll: impl FnMut() -> Option<T>,
    diagnostics: impl FnOnce() -> String,
) -> T {
    let deadline = Instant::now() + within;
    loop {
        if let Some(found) = poll() {
            return found;
        }
        if Instant::now() > deadline {
            panic!("timed out after {within:?} waiting until {what}\n{}", diagnostics());
        }
        thread::sleep(Duration::from_millis(20));
    }
}

/// Fetches the JSON at `path` from the node on `port`. Returns `None` on any failure.
pub(crate) fn get_json(port: u16, path: &str) -> Option<Value> {
    request_json("GET", port, path)
}

/// Sends a same-origin request without a body, as the node's console would. Returns the JSON
/// response, or `None` on any failure.
pub(crate) fn request_json(method: &str, port: u16, path: &str) -> Option<Value> {
    let mut stream =
        TcpStream::connect_timeout(&([127, 0, 0, 1], port).into(), RESPONSE_WITHIN).ok()?;
    stream.set_read_timeout(Some(RESPONSE_WITHIN)).unwrap();
    let head = format!("host: 127.0.0.1:{port}\r\norigin: http://127.0.0.1:{port}");
    let rest = "content-length: 0\r\nconnection: close\r\n\r\n";
    write!(stream, "{method} {path} HTTP/1.1\r\n{head}\r\n{rest}").ok()?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).ok()?;
    let response = String::from_utf8_lossy(&response);
    let (head, body) = response.split_once("\r\n\r\n")?;
    if !head.starts_with("HTTP/1.1 200") {
        return None;
    }
    serde_json::from_str(body).ok()
}

/// Finds consecutive free ports for `nodes` nodes. Returns the first HTTP and first cluster port.
///
/// No port is returned twice, because an earlier caller may not have bound it yet.
pub(crate) fn free_ports(nodes: u16) -> (u16, u16) {
    // Below the range from which the kernel hands out ports to outgoing connections, and above the
    // ports of the tests with etcd.
    const PORTS: std::ops::Range<u16> = 16_000..32_000;
    static NEXT: LazyLock<Mutex<u16>> = LazyLock::new(|| {
        Mutex::new(PORTS.start + u16::try_from(random() % PORTS.len() as u64).unwrap())
    });
    let is_free = |port: u16| {
        TcpListener::bind(("127.0.0.1", port)).is_ok()
            && UdpSocket::bind(("127.0.0.1", port)).is_ok()
    };
    let mut next = NEXT.lock().unwrap();
    for _ in 0..2_000 {
        if PORTS.end - *next < 2 * nodes {
            *next = PORTS.start;
        }
        let first = *next;
        *next += 2 * nodes;
        if (first..*next).all(is_free) {
            return (first, first + nodes);
        }
    }
    panic!("no {nodes} free ports in a row");
}

/// Whether the process has exited. Zombies count, because the init process may not reap orphans.
pub(crate) fn has_exited(pid: i32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with(['Z', 'X']))
}

fn random() -> u64 {
    use std::hash::{BuildHasher as _, Hasher as _};
    std::collections::hash_map::RandomState::new().build_hasher().finish()
}

/// Writes a text file of `lines` distinct lines and returns its path.
pub(crate) fn big_file(dir: &Path, lines: usize) -> PathBuf {
    let path = dir.join("lines.txt");
    let mut text = String::with_capacity(lines * 90);
    let words = [
        "purlin",
        "rafter",
        "joist",
        "beam",
        "ridge",
        "truss",
        "grün",
        "\ttab",
        "\"quote\"",
        "\\back",
        "",
        "日本",
    ];
    for line in 0..lines {
        let word = words[line % words.len()];
        let filling = ".".repeat(line % 61);
        text.push_str(&format!("{line:07} {word} {filling} end of line {line}\n"));
    }
    fs::write(&path, text).unwrap();
    path
}
