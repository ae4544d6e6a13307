//! Tests `purlin top`, `purlin support-bundle`, the catalogue of metrics, and the dashboard and rules
//! in `deploy/`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{Read as _, Write as _},
    net::TcpStream,
    path::{Path, PathBuf},
    process::Command,
    sync::{Arc, Mutex},
    thread,
};

use nix::{
    pty::{Winsize, openpty},
    sys::{signal::Signal, termios::tcgetattr},
};
use purlin_server::{MetricDescription, metric_descriptions};
use serde_json::{Value, json};

use crate::support::{Cluster, Sandbox, TIMEOUT, code_and_output, wait_until, wait_until_or};

/// If this variable is set, a missing `promtool` fails a test instead of skipping it.
const REQUIRED: &str = "PURLIN_PROMTOOL_REQUIRED";

/// Sends a request with the extra `headers`. Returns the body if the status is 200.
pub(crate) fn request(port: u16, method: &str, path: &str, headers: &str) -> Option<String> {
    request_with_body(port, method, path, headers, "")
}

pub(crate) fn request_with_body(
    port: u16,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> Option<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let head = format!("host: localhost:{port}\r\norigin: http://localhost:{port}\r\n{headers}");
    let head = format!("{head}connection: close\r\ncontent-length: {}\r\n", body.len());
    write!(stream, "{method} {path} HTTP/1.1\r\n{head}\r\n{body}").ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    Some(response.strip_prefix("HTTP/1.1 200")?.split_once("\r\n\r\n")?.1.to_owned())
}

fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

/// Returns the content of every file below `dir`, by its path below `dir`.
fn files_below(dir: &Path) -> BTreeMap<String, String> {
    let mut files = BTreeMap::new();
    let mut unread = vec![dir.to_owned()];
    while let Some(path) = unread.pop() {
        if path.is_dir() {
            unread.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else {
            let name = path.strip_prefix(dir).unwrap().display().to_string();
            files.insert(name, String::from_utf8_lossy(&fs::read(path).unwrap()).into_owned());
        }
    }
    files
}

#[test]
fn without_a_terminal_top_prints_one_frame_with_every_member() {
    let cluster = Cluster::start(3);
    cluster.signal(3, Signal::SIGKILL);
    let frame = || cluster.run_ok(1, &["top", "--interval", "250ms"]);
    let is_complete = || {
        let frame = frame();
        let row = |start| frame.lines().find(|line| line.starts_with(start));
        let has_figures = |row: &str| row.contains(" MB ") && !row.contains(" - ");
        let rows = [row("n1 ")?, row("n2 ")?];
        // Only the names of led groups follow the uptime.
        let has_leader = rows.iter().any(|row| !row.ends_with(" s") && !row.ends_with(" min"));
        (rows.into_iter().all(has_figures) && has_leader && row("n3 ")?.contains("down"))
            .then(|| assert!(!frame.contains('\x1b'), "{frame:?}"))
    };
    wait_until_or("top shows two nodes, a leader and a down member", TIMEOUT, is_complete, frame);
}

/// `purlin top` on a pseudo-terminal.
struct Top {
    process: std::process::Child,
    keyboard: File,
    terminal: File,
    printed: Arc<Mutex<Vec<u8>>>,
}

impl Top {
    fn start(cluster: &Cluster) -> (Self, nix::sys::termios::Termios) {
        let size = Winsize { ws_row: 20, ws_col: 100, ws_xpixel: 0, ws_ypixel: 0 };
        let pty = openpty(&size, None).unwrap();
        let (keyboard, terminal) = (File::from(pty.master), File::from(pty.slave));
        let settings = tcgetattr(&terminal).unwrap();
        let mut command = cluster.at(1, &["top", "--interval", "250ms"]);
        command.env("TERM", "xterm").stdin(terminal.try_clone().unwrap());
        let process = command.stdout(terminal.try_clone().unwrap()).spawn().unwrap();
        let printed = Arc::<Mutex<Vec<u8>>>::default();
        let (mut screen, shared) = (keyboard.try_clone().unwrap(), Arc::clone(&printed));
        thread::spawn(move || {
            let mut buffer = [0; 4_096];
            while let Ok(count @ 1..) = screen.read(&mut buffer) {
                shared.lock().unwrap().extend(&buffer[..count]);
            }
        });
        (Self { process, keyboard, terminal, printed }, settings)
    }

    fn wait_for(&self, text: &str) {
        let printed = || String::from_utf8_lossy(&self.printed.lock().unwrap()).into_owned();
        wait_until_or(text, TIMEOUT, || printed().contains(text).then_some(()), printed);
    }
}

impl Drop for Top {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

#[test]
fn top_restores_the_terminal_when_it_quits() {
    let cluster = Cluster::start(1);
    let (mut top, before) = Top::start(&cluster);
    top.wait_for("NODE▴");
    assert_ne!(tcgetattr(&top.terminal).unwrap().local_flags, before.local_flags);
    top.keyboard.write_all(b"m").unwrap();
    top.wait_for("MEM▾");
    top.keyboard.write_all(b"q").unwrap();
    assert!(wait_until("top exits", TIMEOUT, || top.process.try_wait().unwrap()).success());
    top.wait_for("\x1b[?25h\x1b[?1049l");
    assert_eq!(tcgetattr(&top.terminal).unwrap().local_flags, before.local_flags);
}

#[test]
fn top_continues_with_another_member_when_its_node_is_killed() {
    let cluster = Cluster::start(2);
    let (top, _) = Top::start(&cluster);
    top.wait_for("2 alive");
    cluster.signal(1, Signal::SIGKILL);
    top.wait_for("from n2");
}

/// Writes a bundle and unpacks it with the system's `tar`. Returns the output and the files.
fn bundle(cluster: &Cluster) -> (String, BTreeMap<String, String>) {
    let printed = cluster.run_ok(1, &["support-bundle", "bundle.tar.gz"]);
    let dir = tempfile::tempdir().unwrap();
    let mut tar = Command::new("tar");
    tar.args(["--strip-components=1", "-xzf"]).arg(cluster.sandbox.path("bundle.tar.gz"));
    assert!(tar.current_dir(dir.path()).status().unwrap().success());
    (printed, files_below(dir.path()))
}

#[test]
fn a_support_bundle_has_the_reachable_nodes_and_names_the_others() {
    let cluster = Cluster::start(3);
    cluster.signal(3, Signal::SIGKILL);
    let (printed, files) = bundle(&cluster);
    assert!(printed.contains("with 2 of 3 nodes\nmissing n3: "), "{printed}");
    let summary: Value = serde_json::from_str(&files["summary.json"]).unwrap();
    assert_eq!((&summary["nodes"], &summary["missing_files"]), (&json!(["n1", "n2"]), &json!([])));
    assert_eq!(summary["missing_nodes"][0]["name"], "n3");
    for (file, text) in [
        ("cluster/review.json", "\"findings\""),
        ("nodes/n2/status.json", "\"name\": \"n2\""),
        ("nodes/n2/config.json", "http.token_file"),
        ("nodes/n2/metrics.txt", "purlin_raft_term{group=\"main\"}"),
        ("nodes/n2/events.jsonl", "\"kind\":\"joined\""),
    ] {
        assert!(files[file].contains(text), "{file}: {}", files[file]);
    }
}

#[test]
fn a_support_bundle_contains_no_token_key_or_stored_value() {
    let mut cluster = Cluster::start(1);
    let token = fs::read_to_string(cluster.dir().join("admin.token")).unwrap();
    let mut secrets =
        ["label-7Qz", "url-8Rw", "stored-9Sx", token.trim()].map(String::from).to_vec();
    let keys = files_below(&cluster.dir()).into_iter().filter(|(name, _)| name.ends_with(".key"));
    let keys: Vec<_> = keys.map(|(_, content)| content).collect();
    assert!(keys.len() >= 3, "the node, the authority and the gossip each have a key");
    let lines = keys.iter().flat_map(|key| key.lines()).filter(|line| line.len() > 16);
    secrets.extend(lines.map(str::to_owned));

    // An operator has put secrets into labels, which several routes show.
    let labels = "db_password = \"label-7Qz\", db = \"postgres://ada:url-8Rw@db\"";
    let labels = format!("[node]\nlabels = {{ {labels}, note = \"{}\" }}\n", token.trim());
    let config = cluster.dir().join("n1/purlin.toml");
    fs::write(&config, fs::read_to_string(&config).unwrap().replace("[node]\n", &labels)).unwrap();
    cluster.signal(1, Signal::SIGKILL);
    cluster.wait_for_stdout("n1 died");
    cluster.start_node(1);
    let put = || (cluster.run_on(1, &["kv", "put", "k", "stored-9Sx"]).0 == Some(0)).then_some(());
    wait_until_or("n1 stores a value", TIMEOUT, put, || cluster.logs());

    let token_file = cluster.dir().join("admin.token").display().to_string();
    cluster.sandbox.env.push(("PURLIN_TOKEN_FILE", token_file));
    let (_, files) = bundle(&cluster);
    assert!(files["nodes/n1/config.json"].contains("postgres://[removed]@db"));
    for (name, content) in &files {
        let found: Vec<_> = secrets.iter().filter(|secret| content.contains(*secret)).collect();
        assert!(found.is_empty(), "{name} contains {found:?}");
    }
}

/// Returns the entry of the metric that has the series `name`.
fn described(name: &str) -> Option<MetricDescription> {
    metric_descriptions().find(|metric| match name.strip_prefix(metric.name) {
        Some("_bucket" | "_sum" | "_count") => metric.kind == "histogram",
        suffix => suffix == Some(""),
    })
}

/// Finds each `purlin_name` or `purlin_name{label=…}` in `text`. Returns the names with their labels.
fn series_in(text: &str) -> Vec<(&str, BTreeSet<&str>)> {
    let is_separator = |c: char| !c.is_ascii_lowercase() && !c.is_ascii_digit() && c != '_';
    let series = text.match_indices("purlin_").map(|(at, _)| {
        let (name, rest) = text[at..].split_at(text[at..].find(is_separator).unwrap());
        let (mut labels, quoted) = (BTreeSet::new(), rest.strip_prefix('{').unwrap_or("}"));
        for unquoted in quoted.split('"').step_by(2).take_while(|part| !part.starts_with('}')) {
            labels.insert(unquoted.trim_matches(is_separator));
        }
        (name, &labels - &BTreeSet::from(["job", "instance", "le"]))
    });
    series.collect()
}

fn labels(metric: MetricDescription) -> BTreeSet<&'static str> {
    metric.labels.split_terminator(',').collect()
}

#[test]
fn every_scraped_series_has_the_labels_of_the_catalogue() {
    let cluster = Cluster::start(2);
    cluster.run_ok(1, &["cache", "put", "prices", "k", "v"]);
    let scrape = wait_until("the periodic metrics are published", TIMEOUT, || {
        let scrape = request(cluster.http_port, "GET", "/metrics", "")?;
        scrape.contains("purlin_net_connections{").then_some(scrape)
    });
    let samples: String = scrape.split_inclusive('\n').filter(|it| !it.starts_with('#')).collect();
    let series = series_in(&samples);
    for metric in metric_descriptions().filter(|it| it.name.starts_with("purlin_cache_")) {
        assert!(series.iter().any(|(name, _)| *name == metric.name), "{} is absent", metric.name);
    }
    for (name, found) in series {
        assert_eq!(described(name).map(labels), Some(found), "{name} in metrics.tsv");
    }
}

/// A scrape cannot show the metrics of rare events, so this test reads the source.
#[test]
fn the_catalogue_lists_exactly_the_metrics_that_the_source_records() {
    let crates = fs::read_dir(in_repository("crates")).unwrap();
    let files = crates.flat_map(|entry| files_below(&entry.unwrap().path().join("src")));
    let source: String = files.map(|(_, content)| content).collect();
    let literals = source.match_indices("\"purlin_").filter_map(|(at, _)| {
        let name = source[at + 1..].split('"').next()?;
        let before = source[..at].trim_end();
        // A capability's declaration of a metric does not record it.
        if ["counter", "gauge", "histogram"]
            .iter()
            .any(|it| before.ends_with(&format!("Metric::{it}(")))
        {
            return None;
        }
        let is_macro =
            ["counter!(", "gauge!(", "histogram!("].iter().any(|it| before.ends_with(it));
        Some((name, is_macro || name.ends_with("_total")))
    });
    let literals: BTreeSet<_> = literals.collect();
    let recorded = literals.iter().filter(|(_, is_metric)| *is_metric);
    let unlisted: Vec<_> = recorded.filter(|(name, _)| described(name).is_none()).collect();
    assert!(unlisted.is_empty(), "add to METRICS or metrics.tsv: {unlisted:?}");
    // A macro builds the names of the cache's counters, so the test of a scrape checks those.
    let is_named = |metric: &&str| {
        metric.starts_with("purlin_cache_") || literals.iter().any(|(name, _)| name == metric)
    };
    let unused: Vec<_> =
        metric_descriptions().map(|it| it.name).filter(|it| !is_named(it)).collect();
    assert!(unused.is_empty(), "remove from METRICS or metrics.tsv: {unused:?}");
}

/// Returns the queries of the dashboard's panels.
fn dashboard_queries() -> Vec<String> {
    let text = fs::read_to_string(in_repository("deploy/grafana/purlin.json")).unwrap();
    let dashboard: Value = serde_json::from_str(&text).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let targets = panels.filter_map(|panel| panel["targets"].as_array()).flatten();
    targets.map(|it| it["expr"].as_str().unwrap().replace("$__rate_interval", "1m")).collect()
}

#[test]
fn the_dashboard_and_the_rules_use_only_metrics_and_labels_of_the_catalogue() {
    let rules = fs::read_to_string(in_repository("deploy/prometheus/rules.yml")).unwrap();
    let examples = fs::read_to_string(in_repository("deploy/prometheus/rules.test.yml")).unwrap();
    for text in [rules, examples, dashboard_queries().join("\n") + "\n"] {
        let series = series_in(&text);
        assert!(series.len() > 10, "{text}");
        for (name, used) in series {
            let known = described(name).map(labels);
            assert!(known.is_some_and(|known| used.is_subset(&known)), "{name} with {used:?}");
        }
    }
}

/// Runs `promtool`, which must succeed. Prints a notice if it is not installed.
#[expect(clippy::print_stderr, reason = "a skipped check must be visible")]
fn promtool(verb: &str, file: &Path) {
    match Command::new("promtool").args([verb, "rules"]).arg(file).output() {
        Ok(output) => assert!(output.status.success(), "{:#?}", code_and_output(&output)),
        Err(error) if std::env::var_os(REQUIRED).is_some() => panic!("promtool: {error}"),
        Err(_) => eprintln!("NOT CHECKED: promtool is missing: apt-get install prometheus"),
    }
}

#[test]
fn every_alert_fires_for_its_fault_and_not_for_healthy_series() {
    let [rules, tests] =
        ["rules.yml", "rules.test.yml"].map(|name| in_repository("deploy/prometheus").join(name));
    promtool("check", &rules);
    promtool("test", &tests);
    let [rules, tests] = [rules, tests].map(|path| fs::read_to_string(path).unwrap());
    for alert in rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(tests.contains(&format!("alertname: {alert}\n")), "{alert} has no test");
    }
}

#[test]
fn every_query_of_the_dashboard_is_valid_promql() {
    let rule = |(number, expr)| json!({ "record": format!("query{number}"), "expr": expr });
    let rules: Vec<_> = dashboard_queries().into_iter().enumerate().map(rule).collect();
    let sandbox = Sandbox::new();
    let groups = json!({ "groups": [{ "name": "dashboard", "rules": rules }] });
    fs::write(sandbox.path("rules.yml"), groups.to_string()).unwrap();
    promtool("check", &sandbox.path("rules.yml"));
}
