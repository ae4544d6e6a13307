//! Tests the pipelines of a work file, which need real nodes for their leases and the binary for commands.

use std::{collections::BTreeSet, fs};

use nix::sys::signal::Signal;

use crate::{
    node::prepare_node,
    support::{Cluster, Sandbox, TIMEOUT, wait_until_or},
};

const LINES: usize = 2_000;
const WORK: &str = r#"
[pipelines.orders]
source = { file = "in.jsonl" }
steps = [{ filter = 'paid == true' }, { select = ["id", "sum"] }]
sink = { file = "out.jsonl" }
rate = "500/s"

[pipelines.loud]
source = { file = "words.txt" }
steps = [{ command = ["sh", "-c", 'tr a-z A-Z; [ "$WORD" != bad ] || exit 65'], env.WORD = "{payload}" }]
sink = { file = "loud.txt" }

[pipelines.answers]
source = { file = "answers.txt" }
steps = [
    { command = ["echo", "1.10"], into = "text" },
    { command = ["true"], into = "empty" },
    { command = ["echo", "1.10"], into = "json", as = "json" },
    { command = ["sh", "-c", 'cat; printf "|"'], raw = true },
    { command = ["gzip"] },
    { command = ["gunzip"] },
]
sink = { file = "answered.txt" }

[pipelines.endless]
source = { file = "answers.txt" }
steps = [{ command = ["yes"] }]
sinks = []
timeout = "1h"

[pipelines.broken]
source = { file = "missing.jsonl" }
sink = { file = "missing/out.jsonl" }
"#;

#[test]
fn config_check_and_the_start_refuse_a_pipeline_that_could_never_run() {
    let sandbox = Sandbox::new();
    let (port, _) = prepare_node(&sandbox, "[work]\nfile = '../work.toml'");
    let on_api_port = format!("a = {{source.http = '{port}', sinks = []}}");
    for (pipelines, expected) in [
        ("a = {source.events = 'default', sinks = []}", "pipelines.a needs raft.voters"),
        ("a = {source.file = 'in', sink = {events = 'default', type = 'T'}}", "needs raft.voters"),
        (&*on_api_port, "http.bind also listens on"),
        (
            "a = {source.http = '8081', sinks = []}\nb = {source.http = '8081', sinks = []}",
            "pipelines.b.source: pipelines.a.source also listens",
        ),
    ] {
        fs::write(sandbox.path("work.toml"), format!("[pipelines]\n{pipelines}")).unwrap();
        for line in ["config check --data n1", "node --data n1"] {
            let error = sandbox.expect_exit(1, line);
            assert!(error.contains(expected), "{pipelines}: {error}");
        }
    }
}

#[test]
fn a_file_pipeline_loses_nothing_when_its_reading_node_is_killed() {
    let sandbox = Sandbox::new();
    let order = |id| format!("{{\"id\": {id}, \"paid\": {}, \"sum\": 1.10}}\r\n", id % 2 == 1);
    fs::write(sandbox.path("work.toml"), WORK).unwrap();
    fs::write(sandbox.path("words.txt"), "one\nbad\ntwo\n").unwrap();
    fs::write(sandbox.path("answers.txt"), "{}\n").unwrap();
    fs::write(sandbox.path("in.jsonl"), "").unwrap();
    let cluster = Cluster::start_with(sandbox, 3, &["--work", "work.toml"]);
    let user = &cluster.sandbox;
    let read = |name| fs::read_to_string(user.path(name)).unwrap_or_default();
    let wait_for = |what, holds: &dyn Fn() -> bool| {
        wait_until_or(what, TIMEOUT, || holds().then_some(()), || cluster.logs());
    };
    wait_for("the command has run", &|| read("loud.txt").ends_with("TWO\n"));
    assert_eq!(BTreeSet::from_iter(read("loud.txt").lines()), ["ONE", "TWO"].into());
    wait_for("the answers are written", &|| read("answered.txt").ends_with('\n'));
    let answered = r#"{"text":"1.10","empty":"","json":1.10}|"#;
    assert_eq!(read("answered.txt").lines().next(), Some(answered));
    user.wait_for_output("pipeline dead-letters endless", "the answer exceeds limit");
    user.wait_for_output("pipeline show broken", "the file does not exist");

    let find_reader = || {
        let status = user.json("pipeline show orders");
        let reader = status["nodes"].as_array()?.iter().find(|it| it["state"] == "running")?;
        reader["node"].as_str()?[1..].parse::<u16>().ok()
    };
    let reader = wait_until_or("a node reads the file", TIMEOUT, find_reader, || cluster.logs());
    fs::write(user.path("in.jsonl"), String::from_iter((0..LINES).map(order))).unwrap();
    wait_for("the first lines are written", &|| read("out.jsonl").lines().count() > LINES / 20);
    cluster.signal(reader, Signal::SIGKILL);

    let expected = (1..LINES).step_by(2).map(|id| format!(r#"{{"id":{id},"sum":1.10}}"#));
    let expected = Vec::from_iter(expected);
    wait_for("the last line is written", &|| read("out.jsonl").contains(&expected[LINES / 2 - 1]));
    let (written, mut seen) = (read("out.jsonl"), BTreeSet::new());
    assert_eq!(Vec::from_iter(written.lines().filter(|line| seen.insert(*line))), expected);
    let survivor = reader % 3 + 1;
    wait_for("the ledger has every line", &|| {
        let audit =
            cluster.run_on(survivor, &["--output", "json", "pipeline", "audit", "orders"]).1;
        let counts =
            &serde_json::from_str::<serde_json::Value>(&audit).unwrap_or_default()["counts"];
        counts["done"] == LINES / 2 && counts["filtered"] == LINES / 2
    });
    cluster.run_ok(survivor, &["pipeline", "audit", "orders"]);
}
