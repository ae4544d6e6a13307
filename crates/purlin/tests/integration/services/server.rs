//! Runs real etcd servers on loopback, and pauses, kills and restarts them.

use std::{
    fs::File,
    net::TcpListener,
    path::Path,
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicU16, Ordering},
};

use purlin::{
    etcd::{Etcd, EtcdConfig},
    services::KvStore as _,
};
use purlin_testkit::TIMEOUT;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

/// Returns a free port below the kernel's ephemeral range, so that no outgoing connection takes it
/// while a server restarts.
fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    // Other test programs may run at the same time. Those of purlin-cli use ports from 16,000.
    let start = 10_000 + u16::try_from(std::process::id() % 50).unwrap() * 100;
    loop {
        let port = start + NEXT.fetch_add(1, Ordering::Relaxed);
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
}

/// The environment variable that `cargo xtask test` sets to make a missing etcd an error.
const REQUIRED: &str = "PURLIN_ETCD_REQUIRED";

/// Whether etcd is installed. If not, its tests are skipped, or fail if `PURLIN_ETCD_REQUIRED` is
/// set.
pub(crate) fn is_installed() -> bool {
    let is_installed = Command::new("etcd").arg("--version").output().is_ok();
    let why = "etcd is not installed; install the package etcd-server";
    assert!(
        is_installed || std::env::var_os(REQUIRED).is_none(),
        "{why}, which {REQUIRED} asks for"
    );
    is_installed
}

/// An etcd server process. It is killed when dropped.
pub(crate) struct Server {
    dir: tempfile::TempDir,
    child: Child,
    port: u16,
    /// All command-line arguments except the data directory.
    arguments: Vec<String>,
}

impl Server {
    /// Starts a single-member etcd with default settings and waits until it responds.
    pub(crate) async fn start() -> Self {
        let server = Self::launch("http", |_| Vec::new());
        server.client().within(TIMEOUT).get("is-it-there").await.unwrap();
        server
    }

    /// Starts a single-member etcd without waiting for it. `arguments` builds extra arguments from
    /// its temporary directory.
    pub(crate) fn launch(
        scheme: &'static str,
        arguments: impl FnOnce(&Path) -> Vec<String>,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let arguments = arguments(dir.path());
        let peers = free_port();
        let all = format!("e1=http://127.0.0.1:{peers}");
        Self::member(dir, scheme, ("e1", peers), &all, arguments)
    }

    /// Starts a three-member etcd cluster without waiting for it.
    pub(crate) fn three() -> [Self; 3] {
        let members = ["e1", "e2", "e3"].map(|name| (name, free_port()));
        let all = members.map(|(name, peers)| format!("{name}=http://127.0.0.1:{peers}")).join(",");
        members.map(|member| {
            Self::member(tempfile::tempdir().unwrap(), "http", member, &all, Vec::new())
        })
    }

    fn member(
        dir: tempfile::TempDir,
        scheme: &str,
        (name, peers): (&str, u16),
        all: &str,
        mut arguments: Vec<String>,
    ) -> Self {
        let port = free_port();
        let (clients, peers) =
            (format!("{scheme}://127.0.0.1:{port}"), format!("http://127.0.0.1:{peers}"));
        let words = ["--name", name, "--initial-cluster", all];
        arguments.extend(words.map(str::to_owned));
        for (url, is) in [
            (&clients, ["--listen-client-urls", "--advertise-client-urls"]),
            (&peers, ["--listen-peer-urls", "--initial-advertise-peer-urls"]),
        ] {
            arguments.extend(is.iter().flat_map(|is| [(*is).to_owned(), url.clone()]));
        }
        let child = run(dir.path(), &arguments);
        Self { dir, child, port, arguments }
    }

    pub(crate) fn url(&self) -> String {
        let is_secure = self.arguments.iter().any(|word| word == "--cert-file");
        format!("{}://127.0.0.1:{}", if is_secure { "https" } else { "http" }, self.port)
    }

    /// Creates a client with a separate connection.
    pub(crate) fn client(&self) -> Etcd {
        Etcd::new(EtcdConfig::at([self.url()])).unwrap()
    }

    fn signal(&self, signal: &str) {
        let pid = self.child.id().to_string();
        assert!(Command::new("kill").args([signal, &pid]).status().unwrap().success());
    }

    /// Suspends the server with SIGSTOP, and waits until all its threads have stopped.
    pub(crate) fn pause(&self) {
        self.signal("-STOP");
        purlin_testkit::wait_until_halted(self.child.id());
    }

    pub(crate) fn resume(&self) {
        self.signal("-CONT");
    }

    /// `kill -9`.
    pub(crate) fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Deletes the data of a killed server, as the restore of a backup from before its first write would.
    pub(crate) fn wipe(&self) {
        std::fs::remove_dir_all(self.dir.path().join("data")).unwrap();
    }

    pub(crate) fn restart(&mut self) {
        self.child = run(self.dir.path(), &self.arguments);
    }

    /// Posts JSON to an etcd endpoint that our client does not implement. Returns the HTTP
    /// response, including headers.
    pub(crate) async fn post(&self, path: &str, body: &str) -> String {
        let asked = async {
            let mut stream = TcpStream::connect(("127.0.0.1", self.port)).await.unwrap();
            let length = body.len();
            let request = format!(
                "POST /v3/{path} HTTP/1.1\r\nHost: etcd\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
            );
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await.unwrap();
            assert!(answer.starts_with("HTTP/1.1 200"), "{path}: {answer}");
            answer
        };
        tokio::time::timeout(TIMEOUT, asked).await.unwrap()
    }
}

fn run(dir: &Path, arguments: &[String]) -> Child {
    let log = File::options().create(true).append(true).open(dir.join("log")).unwrap();
    let mut command = Command::new("etcd");
    command.arg("--data-dir").arg(dir.join("data")).args(arguments);
    command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
    // `ETCD*` variables in the user's environment are meant for a different etcd.
    for (key, _) in std::env::vars_os() {
        if key.to_string_lossy().starts_with("ETCD") {
            command.env_remove(key);
        }
    }
    command.spawn().unwrap()
}

impl Drop for Server {
    #[expect(clippy::print_stderr, reason = "a failed test shows the server's log")]
    fn drop(&mut self) {
        self.child.kill().unwrap_or_default();
        self.child.wait().map(|_| ()).unwrap_or_default();
        if std::thread::panicking() {
            let log = std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            let last: Vec<&str> = log.lines().rev().take(30).collect();
            eprintln!("the last lines of etcd, backwards:\n{}", last.join("\n"));
        }
    }
}
