//! Runs the examples and checks their output.

use std::{
    io::{BufRead as _, BufReader, Read, Write as _},
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

const TIMEOUT: Duration = Duration::from_secs(120);

/// Runs `program` to completion and asserts that its output contains `lines`.
fn assert_prints(program: &str, lines: &[&str]) {
    let output = Command::new(program).output().unwrap();
    let out = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{out}{}", String::from_utf8_lossy(&output.stderr));
    for line in lines {
        assert!(out.contains(line), "{line} is not in:\n{out}");
    }
}

#[test]
fn counter_service_counts_across_processes() {
    assert_prints(
        env!("CARGO_BIN_EXE_counter_service"),
        &["40 + 2 = 42", "after a hundred more: 142", "after a reset: 0"],
    );
}

#[test]
fn hello_cluster_connects_three_nodes() {
    assert_prints(
        env!("CARGO_BIN_EXE_hello_cluster"),
        &[
            "n1 sees n1, n2, n3",
            "n3 sees n1, n2, n3",
            "hello world, from n3 to n1",
            "n2 received on news/today: three nodes make a cluster",
            "state of n3: left",
        ],
    );
}

#[test]
fn shopping_cart_keeps_writes_made_during_a_partition() {
    assert_prints(
        env!("CARGO_BIN_EXE_shopping_cart"),
        &[
            "the phone sees flour 500 g, milk 1 l",
            "during the partition, the kitchen has eggs 6, flour 500 g\n",
            "during the partition, the phone has apples 1 kg, flour 500 g, milk 2 l\n",
            "after healing, both have apples 1 kg, eggs 6, flour 500 g, milk 2 l",
        ],
    );
}

#[test]
fn feature_flag_changes_reach_every_node() {
    assert_prints(
        env!("CARGO_BIN_EXE_feature_flags"),
        &[
            "on n2, staff: on; customers: off",
            "both nodes agree: true",
            "killed: staff off, on n2 too",
            "bob on n1: it loses carts\nada on n2: a quarter\nada on n1: staff first",
        ],
    );
}

#[test]
fn game_rooms_keep_their_scores_during_a_drain() {
    assert_prints(
        env!("CARGO_BIN_EXE_game_room"),
        &[
            "12 rooms are open on n1, n2, n3",
            "n2 is drained: its rooms moved to other nodes",
            "ada and bob kept playing, and no call failed",
            "every room has kept its score",
        ],
    );
}

#[test]
fn virtual_actors_count_every_call_in_a_rolling_restart() {
    assert_prints(
        env!("CARGO_BIN_EXE_virtual_actors"),
        &[
            "1000 meters are active",
            "n1 was drained and started again",
            "n5 was drained and started again",
            " 0 failed, ",
            " 0 meters with a wrong count",
        ],
    );
}

#[test]
fn supervised_worker_restarts_after_a_panic() {
    assert_prints(
        env!("CARGO_BIN_EXE_supervised_worker"),
        &["7 items left", "outcome Unknown", "restarted with 10 items"],
    );
}

#[test]
fn mailer_sends_one_receipt_after_a_retry() {
    let lines = ["duplicate: true", "sent receipt 7/1042 at try 2"];
    assert_prints(env!("CARGO_BIN_EXE_mailer"), &lines);
}

#[test]
fn ticket_sales_sells_a_seat_once() {
    assert_prints(
        env!("CARGO_BIN_EXE_ticket_sales"),
        &["ada bought seat 14c", "bob is too late", "wrote the report"],
    );
}

#[test]
fn tenants_reads_an_order_of_a_sharded_store_on_another_node() {
    assert_prints(env!("CARGO_BIN_EXE_tenants"), &["changed: {acme}/order/7", "n3 reads: paid"]);
}

#[test]
fn regions_hands_a_tenant_over_and_calls_its_new_home() {
    let lines = ["acme is in us, epoch 2", "eu reads: gold", "served by us for eu"];
    assert_prints(env!("CARGO_BIN_EXE_regions"), &lines);
}

#[test]
fn http_service_serves_its_data_through_the_mounted_api_until_sigterm() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_http_service"));
    let mut service = command.arg("127.0.0.1:0").stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(service.stdout.take().unwrap()).lines();
    let url = lines.next().unwrap().unwrap();
    let address = url.split('/').nth(2).unwrap();
    let [visit, counter] = ["POST /visits", "GET /purlin/v1/counters/visits"].map(|request| {
        let mut stream = std::net::TcpStream::connect(address).unwrap();
        write!(stream, "{request} HTTP/1.0\r\nHost: {address}\r\n\r\n").unwrap();
        std::io::read_to_string(stream).unwrap()
    });
    Command::new("sh").args(["-c", &format!("kill {}", service.id())]).status().unwrap();
    assert!(service.wait().unwrap().success());
    assert!(visit.ends_with("visit 1\n"), "{visit}");
    assert!(counter.contains("\"value\":1"), "{counter}");
}

/// A chat process and its captured output.
struct Participant {
    child: Child,
    seen: Arc<Mutex<String>>,
}

impl Participant {
    fn start(keys: &std::path::Path, args: &[&str]) -> Self {
        let mut child = Command::new(env!("CARGO_BIN_EXE_chat"))
            .args(args)
            .env("CHAT_KEYS", keys)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let seen = Arc::new(Mutex::new(String::new()));
        collect(child.stdout.take().unwrap(), Arc::clone(&seen));
        Self { child, seen }
    }

    fn send_line(&mut self, line: &str) {
        writeln!(self.child.stdin.as_mut().unwrap(), "{line}").unwrap();
    }

    /// Sends `line` until `other` prints `expected`. A message reaches only subscriptions that have
    /// already propagated.
    fn send_until_received(&mut self, line: &str, other: &Self, expected: &str) {
        let deadline = Instant::now() + TIMEOUT;
        while !other.seen.lock().unwrap().contains(expected) {
            assert!(Instant::now() < deadline, "{expected:?} was never received");
            self.send_line(line);
            thread::sleep(Duration::from_millis(20));
        }
    }

    fn wait_for(&self, text: &str) {
        self.until(text, |seen| seen.contains(text).then_some(()));
    }

    fn wait_for_address(&self) -> String {
        let ending = ", listening on ";
        self.until(ending, |seen| {
            let line = seen.lines().find(|line| line.starts_with("you are "))?;
            Some(line.split_once(ending)?.1.to_owned())
        })
    }

    fn until<T>(&self, text: &str, extract: impl Fn(&str) -> Option<T>) -> T {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let seen = self.seen.lock().unwrap().clone();
            if let Some(found) = extract(&seen) {
                return found;
            }
            assert!(Instant::now() < deadline, "{text:?} is not in:\n{seen}");
            thread::sleep(Duration::from_millis(20));
        }
    }

    fn quit(mut self) {
        drop(self.child.stdin.take());
        assert!(self.child.wait().unwrap().success());
    }
}

fn collect(from: impl Read + Send + 'static, into: Arc<Mutex<String>>) {
    thread::spawn(move || {
        for line in BufReader::new(from).lines().map_while(Result::ok) {
            into.lock().unwrap().push_str(&format!("{line}\n"));
        }
    });
}

#[test]
fn chat_delivers_lines_in_both_directions() {
    let keys = tempfile::tempdir().unwrap();
    // Bind to a free port. The program prints the address.
    let mut ann = Participant::start(keys.path(), &["ann", "127.0.0.1:0"]);
    let address = ann.wait_for_address();
    let mut bob = Participant::start(keys.path(), &["bob", "127.0.0.1:0", &address]);
    ann.wait_for("* bob joined");
    bob.wait_for("* ann joined");
    ann.send_until_received("hello bob", &bob, "ann: hello bob");
    bob.send_until_received("hello ann", &ann, "bob: hello ann");
    bob.quit();
    ann.wait_for("* bob left");
    ann.quit();
}
