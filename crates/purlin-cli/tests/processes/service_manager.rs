//! Tests of what service managers and container engines need: notifications, PID 1 and man pages.

use std::{
    fs,
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{SocketAddr, UnixDatagram},
    },
    process::{Child, Command, Stdio},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::{
    documents::{help, subcommands},
    node::prepare_node,
    support::{Sandbox, TIMEOUT, binary, get_json, wait_until},
};

/// A node that runs programs. It is killed when this value is dropped.
struct Service {
    process: Child,
    http_port: u16,
    sandbox: Sandbox,
}

impl Service {
    /// Starts the command that `command` builds from the arguments of the node.
    fn start(command: impl FnOnce(&Sandbox, &[&str]) -> Command) -> Self {
        let sandbox = Sandbox::new();
        let (http_port, _) = prepare_node(&sandbox, "[exec]\nenabled = true\n");
        fs::write(sandbox.path("token"), "0123456789abcdef0123456789abcdef\n").unwrap();
        let token = format!("http.token_file={}", sandbox.path("token").display());
        let mut command = command(&sandbox, &["node", "--data", "n1", "--set", &token]);
        let process = command.env("PURLIN_LOG__LEVEL", "error").spawn().unwrap();
        Self { process, http_port, sandbox }
    }

    /// Starts a node that notifies `socket`.
    fn notifying(socket: &str) -> Self {
        Self::start(|sandbox, args| {
            let mut command = sandbox.purlin(args);
            command.env("NOTIFY_SOCKET", socket);
            command
        })
    }

    /// Starts a node as PID 1 of a new PID namespace, and waits until it serves.
    fn as_pid_1() -> Self {
        let service = Self::start(|sandbox, args| {
            let mut command = in_pid_namespace(args);
            command.current_dir(sandbox.dir.path());
            command
        });
        service.wait_until_live();
        service
    }

    fn wait_until_live(&self) {
        wait_until("the node serves", TIMEOUT, || get_json(self.http_port, "/v1/health/live"));
    }

    /// Runs a client command, which must succeed.
    fn client(&self, line: &str) {
        let node = format!("--node 127.0.0.1:{} --token-file token", self.http_port);
        self.sandbox.expect_exit(0, &format!("{node} {line}"));
    }

    /// Starts a program that needs the file `release` before it exits after SIGTERM.
    fn run_slow_program(&self) {
        let script = "trap 'until [ -e release ]; do sleep 0.05; done; exit' TERM\n\
                      touch started\nwhile :; do sleep 0.05; done\n";
        fs::write(self.sandbox.path("slow.sh"), script).unwrap();
        self.client("run slow --grace 10m -- sh slow.sh");
        let has_started = || self.sandbox.path("started").exists().then_some(());
        wait_until("the program starts", TIMEOUT, has_started);
    }

    fn pid(&self) -> Pid {
        Pid::from_raw(self.process.id().cast_signed())
    }

    fn exit_code(&mut self) -> Option<i32> {
        wait_until("the node exits", TIMEOUT, || self.process.try_wait().unwrap()).code()
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

/// The socket of a service manager.
struct Manager {
    socket: UnixDatagram,
    /// The value of `NOTIFY_SOCKET`.
    address: String,
    _dir: tempfile::TempDir,
}

impl Manager {
    fn at_path() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        Self { socket, address: path.display().to_string(), _dir: dir }
    }

    fn in_abstract_namespace() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let name = dir.path().display().to_string();
        let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap());
        Self { socket: socket.unwrap(), address: format!("@{name}"), _dir: dir }
    }

    /// Returns the next notification that contains `text`.
    fn wait_for(&self, text: &str) -> String {
        self.socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut buffer = [0; 4096];
        loop {
            let length = self.socket.recv(&mut buffer).expect(text);
            let message = String::from_utf8_lossy(&buffer[..length]);
            if message.contains(text) {
                return message.into_owned();
            }
        }
    }
}

#[test]
fn a_node_serves_http_when_it_reports_readiness() {
    for manager in [Manager::at_path(), Manager::in_abstract_namespace()] {
        let service = Service::notifying(&manager.address);
        assert_eq!(manager.wait_for("READY"), "READY=1\nSTATUS=n1: 1 of 1 members alive\n");
        assert!(get_json(service.http_port, "/v1/health/live").is_some());
    }
}

#[test]
fn a_stopping_node_extends_the_timeout_by_the_grace_period_of_its_programs() {
    let manager = Manager::at_path();
    let mut service = Service::notifying(&manager.address);
    manager.wait_for("READY=1");
    service.run_slow_program();
    kill(service.pid(), Signal::SIGTERM).unwrap();
    let stopping = manager.wait_for("STOPPING=1");
    assert!(stopping.ends_with("\nEXTEND_TIMEOUT_USEC=630000000\n"), "{stopping}");
    manager.wait_for("EXTEND_TIMEOUT_USEC=");
    fs::write(service.sandbox.path("release"), "").unwrap();
    assert_eq!(service.exit_code(), Some(0));
}

#[test]
fn a_drain_without_waiting_returns_while_the_node_is_stopping() {
    let manager = Manager::at_path();
    let mut service = Service::notifying(&manager.address);
    manager.wait_for("READY=1");
    service.run_slow_program();
    service.client("drain --no-wait");
    manager.wait_for("STOPPING=1");
    assert_eq!(service.process.try_wait().unwrap(), None);
    fs::write(service.sandbox.path("release"), "").unwrap();
    assert_eq!(service.exit_code(), Some(0));
}

#[test]
fn a_node_runs_although_its_notification_socket_is_missing() {
    let address = Manager::at_path().address;
    let service = Service::notifying(&address);
    service.wait_until_live();
    service.client("members");
}

/// Builds a command that runs the binary as PID 1. Killing it ends the whole namespace.
fn in_pid_namespace(args: &[&str]) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--pid", "--mount-proc", "--kill-child", binary()]).args(args);
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).stdin(Stdio::null());
    command
}

pub(crate) fn has_pid_namespaces() -> bool {
    let probe = Command::new("unshare").args(["--pid", "--mount-proc", "--fork", "true"]).output();
    let works = probe.as_ref().is_ok_and(|output| output.status.success());
    if !works {
        assert!(std::env::var_os("PURLIN_NAMESPACES_REQUIRED").is_none(), "{probe:?}");
        #[expect(clippy::print_stdout, reason = "the test reports that it is skipped")]
        {
            println!("NOT CHECKED: PID namespaces need root and unshare");
        }
    }
    works
}

/// Lists the children of `parent`, zombies included.
pub(crate) fn children(parent: Pid) -> Vec<Pid> {
    let is_child = |pid: &i32| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        status.contains(&format!("\nPPid:\t{parent}\n"))
    };
    let entries = fs::read_dir("/proc").unwrap().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(is_child).map(Pid::from_raw).collect()
}

#[test]
fn pid_1_reaps_orphans() {
    if !has_pid_namespaces() {
        return;
    }
    let service = Service::as_pid_1();
    let init = children(service.pid())[0];
    let node = children(init);
    // Like `docker exec`: the shell exits, and its background processes become orphans.
    let mut shell = Command::new("nsenter");
    shell.args(["--pid", "--target", &init.to_string(), "sh", "-c", "sleep 600 & sleep 600 &"]);
    assert!(shell.status().unwrap().success());
    let orphans: Vec<_> = children(init).into_iter().filter(|it| !node.contains(it)).collect();
    assert_eq!(orphans.len(), 2);
    orphans.iter().for_each(|orphan| kill(*orphan, Signal::SIGKILL).unwrap());
    wait_until("no zombie is left", TIMEOUT, || (children(init) == node).then_some(()));
}

#[test]
fn a_node_under_pid_1_receives_the_exit_status_of_its_programs() {
    if !has_pid_namespaces() {
        return;
    }
    let service = Service::as_pid_1();
    fs::write(service.sandbox.path("fail.sh"), "until [ -e release ]; do sleep 0.05; done; exit 7")
        .unwrap();
    service.client("run once --restart never -- sh fail.sh");
    fs::write(service.sandbox.path("release"), "").unwrap();
    let node = format!("127.0.0.1:{}", service.http_port);
    wait_until("the log shows the exit status", TIMEOUT, || {
        let logs = service.sandbox.run(&["--node", &node, "--token-file", "token", "logs", "once"]);
        String::from_utf8_lossy(&logs.stderr).contains("ended: exit status 7").then_some(())
    });
}

#[test]
fn sigterm_to_pid_1_drains_the_node() {
    if !has_pid_namespaces() {
        return;
    }
    let manager = Manager::at_path();
    let mut service = Service::start(|sandbox, args| {
        let mut command = in_pid_namespace(args);
        command.current_dir(sandbox.dir.path()).env("NOTIFY_SOCKET", &manager.address);
        command
    });
    manager.wait_for("READY=1");
    kill(children(service.pid())[0], Signal::SIGTERM).unwrap();
    manager.wait_for("STOPPING=1");
    assert_eq!(service.exit_code(), Some(0));
}

#[test]
fn pid_1_exits_with_the_code_of_its_command() {
    if !has_pid_namespaces() {
        return;
    }
    assert_eq!(in_pid_namespace(&["no-such-command"]).output().unwrap().status.code(), Some(2));
    let mut service = Service::as_pid_1();
    kill(children(children(service.pid())[0])[0], Signal::SIGKILL).unwrap();
    assert_eq!(service.exit_code(), Some(128 + 9));
}

#[test]
fn every_command_has_a_man_page_with_its_examples() {
    let sandbox = Sandbox::new();
    sandbox.expect_exit(0, "man pages");
    let page = |name: &str| fs::read_to_string(sandbox.path(&format!("pages/{name}.1"))).unwrap();
    for command in subcommands(&help(&[])).iter().filter(|command| *command != "help") {
        assert!(page(&format!("purlin-{command}")).contains(".SH SYNOPSIS"), "{command}");
    }
    assert!(page("purlin").contains(".SH \"WORK COMMANDS\"\n.TP\n\\&purlin\\-jobs(1)\n"));
    assert!(page("purlin-kv-put").contains("purlin kv put"));
    assert!(page("purlin-sub").contains("\n\\&  purlin sub feed \\-\\-count 10 \\-\\-json\n"));
}
