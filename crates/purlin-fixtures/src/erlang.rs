//! Real Elixir nodes on loopback, with an EPMD of their own.

use std::{
    env, fs,
    io::{BufRead as _, BufReader, Write as _},
    net::{TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::mpsc,
    thread,
    time::Instant,
};

use tempfile::TempDir;

use crate::{
    TIMEOUT, TestServer,
    server::{UNTIL_STDIN_CLOSES, directory},
    wait::POLL_INTERVAL,
};

/// Evaluates each line of its input, in which the byte 1 is a line break. It keeps the variables.
const SHELL: &str = r#"
Enum.reduce(IO.stream(:stdio, :line), [], fn line, binding ->
  {result, binding} = try do Code.eval_string(String.replace(line, <<1>>, "\n"), binding) catch kind, why -> {{kind, why}, binding} end
  IO.puts("\n=> " <> inspect(result, limit: :infinity, charlists: :as_lists))
  binding
end)"#;

/// One release of Erlang and Elixir, with a cookie and a port for EPMD.
#[derive(Debug)]
pub struct TestErlang {
    programs: Option<PathBuf>,
    dir: TempDir,
    epmd_port: u16,
    epmd: Option<Child>,
}

/// An Elixir node. Dropping it ends it with `kill -9`.
#[derive(Debug)]
pub struct TestBeam {
    /// Its name, such as `a@127.0.0.1`.
    pub name: String,
    child: Child,
    results: mpsc::Receiver<String>,
}

impl TestErlang {
    /// The cookie of all nodes.
    pub const COOKIE: &str = "fixture-cookie";

    /// Starts an EPMD of the release on the `PATH`. Returns `None` if the test must be skipped.
    #[must_use]
    pub fn start() -> Option<Self> {
        Self::without_epmd().map(Self::with_epmd)
    }

    /// As [`TestErlang::start`], but leaves the port of EPMD free.
    #[must_use]
    pub fn without_epmd() -> Option<Self> {
        TestServer::is_available("elixir", "PURLIN_ELIXIR_REQUIRED").then(|| Self::new(None))
    }

    /// Starts each release in turn: that on the `PATH`, and those in the folders of `PURLIN_OTP_RELEASES`.
    pub fn releases() -> impl Iterator<Item = Self> {
        let folders = env::var_os("PURLIN_OTP_RELEASES").into_iter();
        let folders = folders.flat_map(|it| Vec::from_iter(env::split_paths(&it)));
        Self::start().into_iter().chain(folders.map(|it| Self::new(Some(it)).with_epmd()))
    }

    /// Returns a folder for files. It holds `cookie`.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the port of EPMD.
    #[must_use]
    pub fn epmd_port(&self) -> u16 {
        self.epmd_port
    }

    /// Returns the command that starts the node `alive@127.0.0.1`, with further flags of `erl`.
    #[must_use]
    pub fn elixir(&self, alive: &str, flags: &str) -> Command {
        // Idle schedulers would spin, and starve the other tests.
        let flags = format!(
            "+S 2 +sbwt none +sbwtdcpu none +sbwtdio none -start_epmd false \
             -kernel inet_dist_use_interface {{127,0,0,1}} {flags}"
        );
        let mut command = self.command("elixir");
        command.args(["--name", &format!("{alive}@127.0.0.1"), "--cookie", Self::COOKIE]);
        command.env("ERL_FLAGS", flags);
        command
    }

    /// Starts the node `alive@127.0.0.1`, with further flags of `erl`.
    #[must_use]
    #[allow(clippy::print_stderr, reason = "a failed test shows the node's log")]
    pub fn node(&self, alive: &str, flags: &str) -> TestBeam {
        let mut command = self.elixir(alive, flags);
        command
            .args(["-e", SHELL])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let (mut child, (sender, results)) =
            (command.spawn().expect("Elixir starts"), mpsc::channel());
        let lines =
            BufReader::new(child.stdout.take().expect("it is piped")).lines().map_while(Result::ok);
        thread::spawn(move || {
            for line in lines.filter(|it| !it.is_empty()) {
                match line.strip_prefix("=> ") {
                    Some(result) => drop(sender.send(result.to_owned())),
                    None => eprintln!("{line}"),
                }
            }
        });
        let mut node = TestBeam { name: format!("{alive}@127.0.0.1"), child, results };
        node.check("Node.alive?()", "true");
        node
    }

    fn new(programs: Option<PathBuf>) -> Self {
        let (dir, free) =
            (directory(), TcpListener::bind("127.0.0.1:0").and_then(|it| it.local_addr()));
        fs::write(dir.path().join("cookie"), Self::COOKIE).expect("it is writable");
        Self { programs, dir, epmd_port: free.expect("a port is free").port(), epmd: None }
    }

    fn with_epmd(mut self) -> Self {
        let mut shell = self.command("/bin/sh");
        shell.args(["-c", UNTIL_STDIN_CLOSES, "sh", "epmd", "-address", "127.0.0.1"]);
        self.epmd = Some(
            shell.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().expect("the shell starts"),
        );
        let start = Instant::now();
        while TcpStream::connect(("127.0.0.1", self.epmd_port)).is_err() {
            assert!(start.elapsed() < TIMEOUT, "EPMD has not started");
            thread::sleep(POLL_INTERVAL);
        }
        self
    }

    fn command(&self, program: &str) -> Command {
        let path = env::var_os("PATH").unwrap_or_default();
        let path =
            env::join_paths(self.programs.clone().into_iter().chain(env::split_paths(&path)));
        let mut command = Command::new(program);
        command.env_clear().env("PATH", path.expect("it was a path")).env("HOME", self.dir());
        command
            .env("LANG", "C.UTF-8")
            .env("ERL_EPMD_PORT", self.epmd_port.to_string())
            .current_dir(self.dir());
        command
    }
}

impl TestBeam {
    /// Evaluates Elixir code, and returns the result as `inspect` prints it. An exit is `{:exit, reason}`.
    pub fn eval(&mut self, code: &str) -> String {
        let input = self.child.stdin.as_mut().expect("it is piped");
        writeln!(input, "{}", code.replace('\n', "\u{1}")).expect("the node runs");
        self.results.recv_timeout(2 * TIMEOUT).unwrap_or_else(|why| panic!("{why}: {code}"))
    }

    /// Asserts the result of `code`.
    #[track_caller]
    pub fn check(&mut self, code: &str, expected: &str) {
        assert_eq!(self.eval(code), expected, "{code}");
    }

    /// Evaluates `code` until it has the `expected` result.
    #[track_caller]
    pub fn until(&mut self, code: &str, expected: &str) {
        let start = Instant::now();
        while let found = self.eval(code)
            && found != expected
        {
            assert!(start.elapsed() < TIMEOUT, "{code} is {found}, not {expected}");
            thread::sleep(5 * POLL_INTERVAL);
        }
    }

    /// Sends a signal such as `STOP` to the node's process.
    pub fn signal(&self, name: &str) {
        let sent = Command::new("/bin/sh")
            .args(["-c", &format!("kill -{name} {}", self.child.id())])
            .status();
        assert!(sent.is_ok_and(|it| it.success()));
    }
}

impl Drop for TestBeam {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

impl Drop for TestErlang {
    fn drop(&mut self) {
        // Waiting closes stdin.
        drop(self.epmd.as_mut().map(Child::wait));
    }
}
