//! Runs the command line and the Python and TypeScript clients against nodes that serve HTTPS.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use crate::{
    node::prepare_node,
    rust_client::WORK_FILE,
    support::{Background, Sandbox, bind_options, code_and_output},
};

/// If this variable is set, a missing interpreter or compiler fails a test instead of skipping it.
const REQUIRED: &str = "PURLIN_CLIENT_TOOLS_REQUIRED";

/// The node n1, which presents its node certificate.
struct HttpsNode {
    _process: Background,
    user: Sandbox,
    address: String,
}

impl HttpsNode {
    fn start() -> Self {
        let user = Sandbox::new();
        let more = format!(
            "[raft]\nvoters = [\"n1\"]\n[exec]\nenabled = true\n[work]\nfile = {WORK_FILE:?}\n"
        );
        let address = format!("127.0.0.1:{}", prepare_node(&user, &more).0);
        fs::write(user.path("token"), "test-token-0123456789-abcdef").unwrap();
        let settings = "--set http.tls=true --set http.token_file=token --set tls.ca_dir=ca";
        let process = user.spawn(&format!("node --data n1 {settings}"));
        let add = format!("context add prod n1@{address} --token-file token --ca-file ca/ca.pem");
        user.expect_exit(0, &add);
        user.wait_for_output("--cluster prod kv put ready yes", "");
        Self { _process: process, user, address }
    }

    /// Runs the space-separated `line` in `dir`, with the node in its environment. It must succeed.
    #[track_caller]
    fn run_in(&self, dir: &Path, line: &str) -> String {
        let words: Vec<_> = line.split(' ').collect();
        let mut command = Command::new(words[0]);
        command.args(&words[1..]).current_dir(dir);
        command.env("PURLIN_NODE", format!("https://n1@{}", self.address));
        command.env("PURLIN_TOKEN_FILE", self.user.path("token"));
        command.env("PURLIN_CA_FILE", self.user.path("ca/ca.pem"));
        let (code, out, err) = code_and_output(&command.output().unwrap());
        assert_eq!(code, Some(0), "{line}: {out}{err}");
        out
    }

    /// Copies the client in `folder`, so that no tool writes into the source tree.
    fn copy_client(&self, folder: &str) -> PathBuf {
        let mut copy = Command::new("cp");
        copy.arg("-R").arg(root().join("clients").join(folder)).arg(self.user.dir.path());
        assert!(copy.status().unwrap().success());
        self.user.path(folder)
    }

    /// Returns the guide's program in `language`, with this node instead of its example cluster.
    fn guide_program(&self, language: &str) -> String {
        let guide = fs::read_to_string(root().join("docs/guide/clients.md")).unwrap();
        let program = guide.split_once(&format!("```{language}\n")).unwrap().1;
        let program = program.split_once("```").unwrap().0;
        // Without this replacement the program would contact another cluster on this machine.
        assert_eq!(program.matches("http://").count(), 1);
        assert!(program.contains("http://127.0.0.1:4900"));
        let ca = if language == "python" { "ca_file=" } else { "caFile: " };
        program
            .replace("http://127.0.0.1:4900", &format!("https://n1@{}", self.address))
            .replace("\"demo/admin.token\"", &format!("\"../token\", {ca}\"../ca/ca.pem\""))
    }
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns whether a test that needs the command `probe` should run. Prints a notice if not.
#[expect(clippy::print_stderr, reason = "a skipped check must be visible")]
fn is_available(probe: &[&str]) -> bool {
    let output = Command::new(probe[0]).args(&probe[1..]).output();
    let is_available =
        output.is_ok_and(|it| it.status.success()) || env::var_os(REQUIRED).is_some();
    if !is_available {
        eprintln!(
            "NOT CHECKED: {} is missing or too old: `cargo xtask test` installs it",
            probe[0]
        );
    }
    is_available
}

#[test]
fn a_certificate_needs_the_right_name_and_authority() {
    let HttpsNode { user, address, .. } = &HttpsNode::start();
    user.expect_exit(0, "cert new-ca --out other");
    for (options, remedy) in [
        (format!("--node {address} --ca-file ca/ca.pem"), "https://NAME@HOST:PORT"),
        (format!("--node n2@{address} --ca-file ca/ca.pem"), "only valid for"),
        (format!("--node n1@{address} --ca-file other/ca.pem"), "--ca-file"),
    ] {
        let error = user.expect_exit(4, &format!("{options} kv put a b"));
        assert!(error.contains(remedy), "{options}: {error}");
    }
}

#[test]
fn a_node_joins_and_drains_over_https() {
    let HttpsNode { user, address, .. } = &HttpsNode::start();
    let (options, url) = bind_options();
    let _joined = user.spawn(&format!("join n1@{address} --cluster prod --data n2 {options}"));
    let second = url.replace("http://", "https://n2@");
    user.wait_for_output(&format!("--cluster prod --node {second} members"), "2 alive");
    user.wait_for_output("--cluster prod members", "2 alive");
    assert!(user.expect_exit(0, "--cluster prod drain n2").contains("n2 has left"));
}

#[test]
fn the_python_client_works_against_a_node() {
    if !is_available(&["python3", "-c", "import sys; sys.exit(sys.version_info < (3, 15))"]) {
        return;
    }
    let node = HttpsNode::start();
    let dir = node.copy_client("python");
    node.run_in(&dir, "python3 -W error -m unittest discover -s tests");
    fs::write(dir.join("guide.py"), node.guide_program("python")).unwrap();
    assert!(node.run_in(&dir, "python3 guide.py").contains("green\nHello, Ada"));
    if is_available(&["mypy", "--version"]) {
        node.run_in(&dir, "mypy --strict --python-version 3.15 purlin_client tests guide.py");
    }
}

#[test]
fn the_typescript_client_works_against_a_node() {
    if !is_available(&["tsc", "--version"]) {
        return;
    }
    let node = HttpsNode::start();
    let dir = node.copy_client("typescript");
    node.run_in(&dir, "tsc");
    // These import the package by its name, so they see only its exports and declarations.
    fs::write(dir.join("test/guide.ts"), node.guide_program("ts")).unwrap();
    node.run_in(&dir, "tsc --project test");
    node.run_in(&dir, "node test/client.test.js");
    assert!(node.run_in(&dir, "node test/guide.js").contains("green\nHello, Ada"));
}
