//! Servers of other projects that a test can kill and start again: etcd, Consul and Redis.

use std::{
    env, fs, io,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    process::{self, Child, Command, Stdio},
    sync::atomic::{AtomicU16, Ordering},
};

use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::wait::{POLL_INTERVAL, TIMEOUT};

/// Runs its arguments until stdin is closed, so that a killed test leaves no server behind.
pub(crate) const UNTIL_STDIN_CLOSES: &str = r#""$@" >>log 2>&1 & read _; kill -KILL $!; wait"#;

/// A server process on loopback. Dropping it removes it and its data.
#[derive(Debug)]
pub struct TestServer {
    dir: TempDir,
    address: SocketAddr,
    command_line: String,
    shell: Option<Child>,
    /// What the server must answer before it counts as started, if it opens its port earlier.
    pub(crate) greeting: &'static [u8],
    /// Another server that this one needs.
    pub(crate) companion: Option<Box<Self>>,
}

impl TestServer {
    /// The password of [`TestServer::redis`], and the management token of [`TestServer::consul`].
    pub const SECRET: &str = "fixture-secret";

    /// Returns whether a test that needs `program` should run. Prints a notice if not. If the
    /// variable `required` is set, the test runs, and fails without the program.
    #[must_use]
    #[allow(clippy::print_stderr, reason = "a skipped test must be visible")]
    pub fn is_available(program: &str, required: &str) -> bool {
        let path = env::var_os("PATH").unwrap_or_default();
        let is_installed = env::split_paths(&path).any(|dir| dir.join(program).is_file());
        let is_available = is_installed || env::var_os(required).is_some();
        if !is_available {
            eprintln!("NOT CHECKED: {program} is not on the PATH");
        }
        is_available
    }

    /// Starts a single-member etcd, which keeps its data over a restart.
    pub async fn etcd() -> Self {
        let (clients, peers) = (own_address(), own_address());
        let command_line = format!(
            "etcd --data-dir data --name e1 --initial-cluster e1=http://{peers} \
             --listen-client-urls http://{clients} --advertise-client-urls http://{clients} \
             --listen-peer-urls http://{peers} --initial-advertise-peer-urls http://{peers}"
        );
        Self::start(directory(), clients, command_line).await
    }

    /// Starts a Consul server that requires a token and loses its data in a restart.
    pub async fn consul() -> Self {
        let (dir, [http, serf, server]) = (directory(), [(); 3].map(|()| own_address()));
        let config = serde_json::json!({
            "node_name": "consul",
            "bind_addr": http.ip(),
            "client_addr": http.ip(),
            "disable_update_check": true,
            "connect": { "enabled": false },
            "ports": {
                "http": http.port(), "serf_lan": serf.port(), "server": server.port(),
                "serf_wan": -1, "dns": -1, "grpc": -1,
            },
            "acl": {
                "enabled": true,
                "default_policy": "deny",
                "tokens": { "master": Self::SECRET, "agent": Self::SECRET },
            },
        });
        fs::write(dir.path().join("consul.json"), config.to_string()).expect("it is writable");
        Self::start(dir, http, "consul agent -dev -config-file consul.json".to_owned()).await
    }

    /// Starts a Redis server that requires a password and loses its data in a restart.
    pub async fn redis() -> Self {
        let address = own_address();
        let (host, port, password) = (address.ip(), address.port(), Self::SECRET);
        let command_line = format!(
            "redis-server --bind {host} --port {port} --requirepass {password} --dbfilename none"
        );
        Self::start(directory(), address, command_line).await
    }

    /// Runs the words of `command_line` in `dir`, and waits until `address` accepts connections.
    pub async fn start(dir: TempDir, address: SocketAddr, command_line: String) -> Self {
        let mut server = Self::new(dir, address, command_line);
        server.restart().await;
        server
    }

    pub(crate) fn new(dir: TempDir, address: SocketAddr, command_line: String) -> Self {
        Self { dir, address, command_line, shell: None, greeting: b"", companion: None }
    }

    /// Returns the address for clients.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the server's working directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the server's output so far.
    #[must_use]
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir().join("log")).unwrap_or_default()
    }

    /// Ends the server with `kill -9`, and waits until it has exited.
    pub fn kill(&mut self) {
        // Waiting closes stdin.
        drop(self.shell.take().as_mut().map(Child::wait));
    }

    /// Starts the server at its previous address. Kills it first if it is running.
    pub async fn restart(&mut self) {
        self.kill();
        let mut command = Command::new("/bin/sh");
        command.args(["-c", UNTIL_STDIN_CLOSES, "sh"]).args(self.command_line.split_whitespace());
        // The user's other variables may be meant for a different server.
        command.env_clear().envs(env::var_os("PATH").map(|path| ("PATH", path)));
        command.current_dir(self.dir()).stdin(Stdio::piped()).stderr(Stdio::null());
        self.shell = Some(command.spawn().expect("the shell starts"));
        // RabbitMQ can take more than a minute on a busy machine.
        let deadline = tokio::time::Instant::now() + 3 * TIMEOUT;
        while self.greet().await.is_err() {
            assert!(tokio::time::Instant::now() < deadline, "not started: {}", self.log());
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn greet(&self) -> io::Result<()> {
        let mut stream = TcpStream::connect(self.address).await?;
        if !self.greeting.is_empty() {
            stream.write_all(self.greeting).await?;
            tokio::time::timeout(TIMEOUT, stream.read_u8()).await??;
        }
        Ok(())
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.kill();
    }
}

pub(crate) fn directory() -> TempDir {
    tempfile::tempdir().expect("a temporary directory is created")
}

/// Returns a loopback address that stays free while a server restarts: the host is derived from
/// the process id, and the port is below the ephemeral range.
#[must_use]
pub fn own_address() -> SocketAddr {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(15_432);
    let host = Ipv4Addr::from_bits(0x7f80_0000 | process::id());
    (host, NEXT_PORT.fetch_add(1, Ordering::Relaxed)).into()
}
