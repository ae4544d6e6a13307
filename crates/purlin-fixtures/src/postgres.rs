//! A PostgreSQL server for one test.

use std::{
    env, fs,
    net::SocketAddr,
    os::unix::{
        fs::{MetadataExt as _, PermissionsExt as _, chown},
        process::CommandExt as _,
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use tempfile::TempDir;

use crate::{
    server::{TestServer, directory, own_address},
    wait::{POLL_INTERVAL, TIMEOUT},
};

/// If this variable is set, a missing PostgreSQL fails a test instead of skipping it.
const REQUIRED: &str = "PURLIN_POSTGRES_REQUIRED";

/// As [`REQUIRED`], for PgBouncer.
const POOLER_REQUIRED: &str = "PURLIN_PGBOUNCER_REQUIRED";

/// The user and group `nobody`. PostgreSQL refuses to run as root.
const NOBODY: u32 = 65_534;

/// Runs its arguments until stdin is closed, so that a killed test leaves no server behind.
/// SIGQUIT stops PostgreSQL without a checkpoint.
const UNTIL_STDIN_CLOSES: &str = r#""$@" 2>>log & read _; kill -QUIT $!; wait"#;

/// A PostgreSQL server on loopback that flushes its commits. Dropping it removes it and its data.
#[derive(Debug)]
pub struct TestPostgres {
    programs: PathBuf,
    dir: TempDir,
    is_root: bool,
    address: SocketAddr,
    server: Option<Child>,
}

impl TestPostgres {
    /// The password in every URL of the server.
    pub const PASSWORD: &str = "fixture-secret";

    /// Returns whether a test that needs PostgreSQL should run. Prints a notice if not.
    #[must_use]
    #[allow(clippy::print_stderr, reason = "a skipped test must be visible")]
    pub fn is_available() -> bool {
        let is_available = programs().is_some() || env::var_os(REQUIRED).is_some();
        if !is_available {
            eprintln!("NOT CHECKED: PostgreSQL is missing: apt-get install postgresql");
        }
        is_available
    }

    /// Creates a server and waits until it accepts connections.
    pub async fn start() -> Self {
        let programs = programs().expect("PostgreSQL is installed: apt-get install postgresql");
        let dir = tempfile::tempdir().expect("a temporary directory is created");
        let password = dir.path().join("password");
        fs::write(&password, Self::PASSWORD).expect("the directory is writable");
        let is_root = password.metadata().expect("the file exists").uid() == 0;
        if is_root {
            for path in [dir.path(), &password] {
                chown(path, Some(NOBODY), Some(NOBODY)).expect("root may change owners");
            }
        }
        let mut postgres = Self { programs, dir, is_root, address: own_address(), server: None };
        let arguments = "-D data -U purlin -A password --pwfile password -E UTF8 --no-locale -N";
        postgres.run("initdb", &arguments.split(' ').collect::<Vec<_>>()).await;
        postgres.restart().await;
        postgres
    }

    /// Returns the URL of the default database.
    #[must_use]
    pub fn url(&self) -> String {
        self.url_of("postgres")
    }

    /// Creates an empty database and returns its URL.
    pub async fn create_database(&self, name: &str) -> String {
        self.run("createdb", &["--maintenance-db", &self.url(), name]).await;
        self.url_of(name)
    }

    /// Starts PgBouncer in transaction mode, with `sessions` sessions that it uses in turn. Returns
    /// it with its URL of the default database, or `None` if the test should be skipped.
    pub async fn pooler(&self, sessions: u8) -> Option<(TestServer, String)> {
        // An ordinary user's PATH often lacks sbin.
        let debian = Some("/usr/sbin/pgbouncer").filter(|path| Path::new(path).is_file());
        if debian.is_none() && !TestServer::is_available("pgbouncer", POOLER_REQUIRED) {
            return None;
        }
        let (dir, address, password) = (directory(), own_address(), Self::PASSWORD);
        let config = format!(
            "[databases]\n* = host={} port={}\n[pgbouncer]\nlisten_addr = {}\nlisten_port = {}\n\
             unix_socket_dir =\nauth_type = plain\nauth_file = users\npool_mode = transaction\n\
             default_pool_size = {sessions}\nserver_round_robin = 1\n",
            self.address.ip(),
            self.address.port(),
            address.ip(),
            address.port(),
        );
        for (name, text) in [("pool.ini", config), ("users", format!("\"purlin\" \"{password}\""))]
        {
            fs::write(dir.path().join(name), text).expect("the directory is writable");
        }
        let user = if self.is_root { "-u nobody" } else { "" };
        let command_line = format!("{} {user} pool.ini", debian.unwrap_or("pgbouncer"));
        let pooler = TestServer::start(dir, address, command_line).await;
        Some((pooler, format!("postgres://purlin:{password}@{address}/postgres")))
    }

    /// Restarts the server with a certificate for `name`, and makes it refuse unencrypted clients.
    /// Returns the file of the self-signed certificate.
    pub async fn require_tls(&mut self, name: &str) -> PathBuf {
        let identity = rcgen::generate_simple_self_signed([name.to_owned()]).expect("it is a name");
        let files = [
            ("server.crt", identity.cert.pem()),
            ("server.key", identity.signing_key.serialize_pem()),
            ("pg_hba.conf", "hostssl all all all password".to_owned()),
            ("postgresql.auto.conf", "ssl = on".to_owned()),
        ];
        let data = self.dir.path().join("data");
        for (name, text) in files {
            let path = data.join(name);
            fs::write(&path, text).expect("the directory is writable");
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("the file exists");
            if self.is_root {
                chown(&path, Some(NOBODY), Some(NOBODY)).expect("root may change owners");
            }
        }
        self.restart().await;
        data.join("server.crt")
    }

    /// Returns the address for clients.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops the server abruptly, so that its next start runs crash recovery.
    pub async fn crash(&mut self) {
        let Some(mut server) = self.server.take() else { return };
        // Waiting closes stdin.
        drop(tokio::task::spawn_blocking(move || server.wait()).await);
    }

    /// Starts the server at its previous address. Crashes it first if it is running.
    pub async fn restart(&mut self) {
        self.crash().await;
        let mut command = self.command(Path::new("/bin/sh"));
        command.args(["-c", UNTIL_STDIN_CLOSES, "sh"]).arg(self.programs.join("postgres"));
        command.args(["-D", "data", "-k", "", "-h", &self.address.ip().to_string()]);
        command.args(["-p", &self.address.port().to_string()]);
        // A stopping server waits this long for a client that has connected and sent nothing. The
        // default is a minute, and `drop` blocks the runtime that would close the client's socket.
        command.args(["-c", "authentication_timeout=10"]);
        self.server = Some(command.stdin(Stdio::piped()).spawn().expect("the shell starts"));
        let read = |name| fs::read_to_string(self.dir.path().join(name)).unwrap_or_default();
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        while !read("data/postmaster.pid").contains("\nready") {
            assert!(tokio::time::Instant::now() < deadline, "not started: {}", read("log"));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Copies the data, as a standby that receives nothing more. The server restarts.
    pub async fn copy_to_standby(&mut self) {
        self.crash().await;
        let copied = self.command(Path::new("/bin/cp")).args(["-a", "data", "standby"]).status();
        assert!(copied.expect("cp starts").success());
        self.restart().await;
    }

    /// Replaces the server with the promoted copy of [`TestPostgres::copy_to_standby`], at the same address.
    pub async fn fail_over(&mut self) {
        self.crash().await;
        let path = |name| self.dir.path().join(name);
        fs::remove_dir_all(path("data")).expect("the directory is writable");
        fs::rename(path("standby"), path("data")).expect("a standby was copied");
        // A recovery from an archive ends as a promotion does, with the next timeline.
        let settings = "restore_command = 'false'\nhot_standby = off\n";
        fs::write(path("data/postgresql.auto.conf"), settings).expect("the file is writable");
        fs::write(path("data/recovery.signal"), "").expect("the directory is writable");
        drop(fs::remove_file(path("data/postmaster.pid")));
        self.restart().await;
    }

    fn url_of(&self, database: &str) -> String {
        format!("postgres://purlin:{}@{}/{database}", Self::PASSWORD, self.address)
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.current_dir(self.dir.path()).env_clear().env("TZ", "UTC");
        if self.is_root {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }

    async fn run(&self, program: &str, arguments: &[&str]) {
        let mut command = tokio::process::Command::from(self.command(&self.programs.join(program)));
        let output = command.args(arguments).output().await.expect("the program starts");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
}

impl Drop for TestPostgres {
    fn drop(&mut self) {
        drop(self.server.as_mut().map(Child::wait));
    }
}

/// Finds the directory of the server's programs, which Debian keeps outside the PATH.
fn programs() -> Option<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let path = env::var_os("PATH").unwrap_or_default();
    let debian = versions.map(|version| version.path().join("bin"));
    debian.chain(env::split_paths(&path)).find(|dir| dir.join("initdb").is_file())
}
