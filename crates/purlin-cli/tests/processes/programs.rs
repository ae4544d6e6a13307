//! Tests of supervised programs on real nodes, one of which is killed.

use std::{
    fs,
    process::{Child, Stdio},
    sync::{Arc, Mutex},
};

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::support::{
    Cluster, TIMEOUT, code_and_output, collect, get_json, has_exited, wait_until, wait_until_or,
};

/// Fetches the report of the program `name` from `node`.
fn program(cluster: &Cluster, node: u16, name: &str) -> Option<Value> {
    get_json(cluster.http_port + node - 1, &format!("/v1/supervised/{name}"))
}

fn wait_for_state(cluster: &Cluster, node: u16, name: &str, state: &str) -> Value {
    wait_until_or(
        &format!("n{node} knows {name} {state}"),
        TIMEOUT,
        || program(cluster, node, name).filter(|it| it["state"] == state),
        || format!("{:?}\n{}", program(cluster, node, name), cluster.logs()),
    )
}

fn number(node: &Value) -> u16 {
    node.as_str().unwrap().trim_start_matches('n').parse().unwrap()
}

/// Runs `purlin logs` against `node`.
fn logs(cluster: &Cluster, node: u16, args: &[&str]) -> (Option<i32>, String, String) {
    cluster.run_on(node, &[&["logs"], args].concat())
}

/// A background `purlin logs -f` with its captured output.
struct LogFollower {
    child: Child,
    printed: Arc<Mutex<Vec<String>>>,
}

impl LogFollower {
    fn start(cluster: &Cluster, node: u16, name: &str) -> Self {
        let mut command = cluster.at(node, &["logs", "-f", name]);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let printed = Arc::default();
        collect(child.stdout.take().unwrap(), Arc::clone(&printed));
        Self { child, printed }
    }

    fn wait_for_stdout(&self, text: &str) {
        wait_until_or(
            &format!("the command prints {text:?}"),
            TIMEOUT,
            || self.printed.lock().unwrap().iter().any(|line| line.contains(text)).then_some(()),
            || self.printed.lock().unwrap().join("\n"),
        );
    }
}

impl Drop for LogFollower {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

#[test]
fn a_program_fails_over_when_its_node_is_killed() {
    let mut cluster = Cluster::start(3);
    let script = "echo here $PURLIN_NODE_NAME fence $PURLIN_FENCE again $PURLIN_RESTARTS; \
                  setsid sleep 1000 & echo pids $$ $!; wait";
    let run = ["run", "--singleton", "nightly", "--", "sh", "-c", script];
    let (code, out, err) = cluster.run_on(1, &run);
    assert_eq!(code, Some(0), "{err}");
    assert!(out.starts_with("nightly runs on n"), "{out}");
    let first = wait_for_state(&cluster, 1, "nightly", "running");
    let (dead, fence) = (number(&first["node"]), first["fence"].as_u64().unwrap());
    let here = format!("here n{dead} fence {fence} again 0");
    let (reader, other) = if dead == 1 { (2, 3) } else { (1, 5 - dead) };
    let pids: Vec<i32> = wait_until("the program has printed its pids", TIMEOUT, || {
        let (_, out, _) = logs(&cluster, reader, &["nightly"]);
        let pids = out.lines().find_map(|line| line.strip_prefix("pids "))?;
        assert!(out.contains(&here), "{out}");
        Some(pids.split(' ').map(|pid| pid.parse().unwrap()).collect())
    });
    assert!(pids.len() == 2 && pids.iter().all(|pid| !has_exited(*pid)));
    wait_for_state(&cluster, reader, "nightly", "running");
    // Running the same program again succeeds. A different program with the same name is refused.
    let (code, out, err) = cluster.run_on(reader, &run);
    assert_eq!(code, Some(0), "{err}");
    assert!(out.contains("already exists"), "{out}");
    let (code, _, err) = cluster.run_on(1, &["run", "nightly", "--", "true"]);
    assert_eq!(code, Some(1), "{err}");
    assert!(err.contains("already exists with other settings"), "{err}");

    let following = LogFollower::start(&cluster, reader, "nightly");
    following.wait_for_stdout(&here);
    cluster.signal(dead, Signal::SIGKILL);
    for pid in pids {
        wait_until(&format!("{pid} has exited"), TIMEOUT, || has_exited(pid).then_some(()));
    }
    let second = wait_until("it runs elsewhere", TIMEOUT, || {
        program(&cluster, reader, "nightly")
            .filter(|it| it["state"] == "running" && it["node"] != first["node"])
    });
    let now = second["fence"].as_u64().unwrap();
    assert!(now > fence, "{second}");
    let here_now = format!("here {} fence {now} again 1", second["node"].as_str().unwrap());
    following.wait_for_stdout(&here_now);
    // Both surviving nodes return the output, whichever of them runs the program.
    for node in [reader, other] {
        wait_until("its output is read", TIMEOUT, || {
            logs(&cluster, node, &["nightly"]).1.contains(&here_now).then_some(())
        });
    }
    // The output stored on the killed node is readable after that node restarts.
    cluster.start_node(dead);
    wait_until_or(
        "the old output is read",
        TIMEOUT,
        || {
            let (_, out, _) = logs(&cluster, reader, &["nightly", "--on", &format!("n{dead}")]);
            out.contains(&here).then_some(())
        },
        || cluster.logs(),
    );
    wait_until("the other survivor knows of the failover", TIMEOUT, || {
        program(&cluster, other, "nightly")
            .filter(|it| it["state"] == "running" && it["fence"].as_u64() >= Some(now))
    });
    let (code, out, err) = cluster.run_on(other, &["stop", "nightly"]);
    assert_eq!((code, out.trim()), (Some(0), "nightly has ended"), "{err}");
    let mut following = following;
    assert!(following.child.wait().unwrap().success());
    wait_until("no node lists the program", TIMEOUT, || {
        let gone = |node| {
            let (code, out, _) = cluster.run_on(node, &["ps"]);
            code == Some(0) && !out.contains("nightly")
        };
        (gone(reader) && gone(other)).then_some(())
    });
    let (code, _, err) = cluster.run_on(reader, &["stop", "nightly"]);
    assert_eq!(code, Some(1), "{err}");
    // The output remains readable after the program is stopped.
    let (code, out, err) = logs(&cluster, reader, &["nightly"]);
    assert_eq!(code, Some(0), "{err}");
    assert!(out.contains(&here_now) && err.contains("-- ended: killed by SIGTERM"), "{out}{err}");
}

#[test]
fn a_repeatedly_failing_program_is_quarantined_until_run_again() {
    let cluster = Cluster::start(1);
    let go = cluster.sandbox.path("go");
    let script =
        format!("[ -e {} ] && exec sleep 1000; echo run $PURLIN_RESTARTS; exit 7", go.display());
    let run = ["run", "sick", "--", "sh", "-c", &script];
    let (code, _, err) = cluster.run_on(1, &run);
    assert_eq!(code, Some(0), "{err}");
    let sick = wait_for_state(&cluster, 1, "sick", "quarantined");
    assert!(sick["cause"].as_str().unwrap().contains("exit status 7"), "{sick}");
    let (_, out, err) = logs(&cluster, 1, &["sick"]);
    assert!(out.starts_with("run 0\nrun 1\n"), "{out}");
    assert!(err.contains("-- ended: exit status 7"), "{err}");
    let (_, out, _) = cluster.run_on(1, &["ps"]);
    assert!(out.contains("quarantined") && out.contains("exit status 7"), "{out}");
    fs::write(go, "").unwrap();
    let (code, out, err) = cluster.run_on(1, &run);
    assert_eq!(code, Some(0), "{err}");
    assert!(out.contains("was restarted"), "{out}");
    wait_for_state(&cluster, 1, "sick", "running");
}

#[test]
fn operators_control_the_placement_of_programs() {
    let cluster = Cluster::start(3);
    for node in 1..=3 {
        let (name, zone) = (format!("at-{node}"), format!("zone-{node}"));
        // Retry: n1 can place a program on a node only after learning that the node runs programs.
        let out = wait_until("the program runs", TIMEOUT, || {
            let run = ["run", &name, "--zone", &zone, "--", "sleep", "1000"];
            let (code, out, _) = cluster.run_on(1, &run);
            (code == Some(0)).then_some(out)
        });
        assert!(out.contains(&format!("on n{node}")), "{out}");
        // The `supervisor` commands below read n2's replica.
        wait_for_state(&cluster, 2, &name, "running");
    }
    let (code, _, err) = cluster.run_on(1, &["run", "x", "--label", "disk=ssd", "--", "true"]);
    assert!(code == Some(1) && err.contains("disk=ssd"), "{err}");
    let (code, out, err) = cluster.run_on(2, &["supervisor", "move", "exec", "at-1", "n3"]);
    assert_eq!((code, out.trim()), (Some(0), "at-1 moved from n1 to n3"), "{err}");
    let (code, _, err) = cluster.run_on(2, &["supervisor", "release", "exec", "at-2"]);
    assert!(code == Some(1) && err.contains("not quarantined or interrupted"), "{err}");
    let (code, out, err) = cluster.run_on(2, &["supervisor", "stop", "exec", "at-2"]);
    assert_eq!((code, out.trim()), (Some(0), "at-2 has ended"), "{err}");
    let run = ["run", "sick", "--", "sh", "-c", "exit 7"];
    let (code, _, err) = cluster.run_on(1, &run);
    assert_eq!(code, Some(0), "{err}");
    wait_for_state(&cluster, 2, "sick", "quarantined");
    let (code, out, err) = cluster.run_on(2, &["supervisor", "release", "exec", "sick"]);
    assert!(code == Some(0) && out.starts_with("sick was restarted on n"), "{out}{err}");
}

#[test]
fn a_program_that_cannot_start_is_refused_with_the_reason() {
    let cluster = Cluster::start(1);
    let cases: [(&[&str], i32, &str); 9] = [
        (&["run", "job"], 2, "COMMAND"),
        (&["run", "a/b", "--", "true"], 1, "name \"a/b\" is not 1 to 128"),
        (&["run", "job", "--", "/no/such/program"], 1, "cannot run /no/such/program: No such file"),
        (&["run", "job", "--cwd", "/no/such/dir", "--", "true"], 1, "cannot start in"),
        (&["run", "job", "--user", "no-such-user", "--", "true"], 1, "there is no user"),
        (&["run", "job", "--cpus", "0.5", "--", "true"], 1, "needs a cgroup"),
        (&["run", "job", "--memory-max", "1KiB", "--", "true"], 1, "is outside 1048576"),
        (&["run", "job", "--env", "PURLIN_FENCE=9", "--", "true"], 1, "begins with PURLIN_"),
        (&["run", "job", "--stop-signal", "STOP", "--", "true"], 1, "is not TERM, INT"),
    ];
    for (args, expected, text) in cases {
        let (code, out, err) = cluster.run_on(1, args);
        assert_eq!(code, Some(expected), "{args:?}: {out}{err}");
        assert!(err.contains(text), "{args:?}: {err:?} does not contain {text:?}");
    }
    let (code, out, err) = cluster.run_on(1, &["ps", "--output", "json"]);
    assert_eq!(code, Some(0), "{err}");
    assert!(out.contains("\"programs\":[]"), "{out}");
    for args in [&["stop", "job"][..], &["logs", "missing"]] {
        let (code, _, err) = cluster.run_on(1, args);
        assert_eq!(code, Some(1), "{args:?}: {err}");
    }
    // A run-once program is removed when it exits, but its output remains.
    let once = ["run", "once", "--restart", "never", "--", "sh", "-c", "pwd; echo $PURLIN_NODE"];
    let (code, _, err) = cluster.run_on(1, &once);
    assert_eq!(code, Some(0), "{err}");
    // The program starts in the working directory of `purlin run`.
    let here = cluster.sandbox.dir.path().canonicalize().unwrap();
    let expected = format!("{}\n{}\n", here.display(), cluster.url(1));
    wait_until_or(
        "it has run, here",
        TIMEOUT,
        || (logs(&cluster, 1, &["once"]).1 == expected).then_some(()),
        || format!("{:?}", logs(&cluster, 1, &["once"])),
    );
    wait_until("the program is removed", TIMEOUT, || {
        program(&cluster, 1, "once").is_none().then_some(())
    });
}

/// Output that a program writes during a drain is on disk when the node exits.
#[test]
fn the_last_output_of_a_program_outlives_its_node() {
    let mut cluster = Cluster::start(1);
    let script =
        "trap 'seq -f \"bye %.0f\" 5000; exit 0' TERM; echo ready; while :; do sleep 1; done";
    let (code, _, err) = cluster.run_on(1, &["run", "job", "--", "sh", "-c", script]);
    assert_eq!(code, Some(0), "{err}");
    wait_until("the signal handler is installed", TIMEOUT, || {
        logs(&cluster, 1, &["job"]).1.contains("ready").then_some(())
    });
    cluster.signal_up(Signal::SIGTERM);
    assert_eq!(cluster.wait_for_end(), Some(0), "{}", cluster.logs());
    let log = fs::read_to_string(cluster.dir().join("n1/data/exec/job.log")).unwrap();
    let lines: Vec<_> = log.lines().collect();
    let printed = lines.iter().filter(|line| line.contains(" bye ")).count();
    assert_eq!(printed, 5000, "{:?}", lines.last());
    assert!(lines.last().unwrap().contains("ended: "), "{:?}", lines.last());
}

/// Running a program, stopping it and reading its logs all require the token.
#[test]
fn programs_need_the_token() {
    let cluster = Cluster::start(1);
    let token = cluster.sandbox.path("no-token");
    fs::write(&token, "wrong\n").unwrap();
    for args in [&["run", "job", "--", "true"][..], &["stop", "job"], &["logs", "job"]] {
        let mut command =
            cluster.at(1, &[&["--token-file", token.to_str().unwrap()], args].concat());
        let (code, _, err) = code_and_output(&command.output().unwrap());
        assert_eq!(code, Some(1), "{args:?}: {err}");
        assert!(err.contains("token"), "{args:?}: {err}");
    }
}

/// Runs `script` as the program `job` in `zone`, and returns a follower of its log at n1 once the
/// script has printed `ready`.
fn run_job(cluster: &Cluster, zone: &str, options: &[&str], script: &str) -> LogFollower {
    let run = [&["run", "job", "--zone", zone], options, &["--", "sh", "-c", script]].concat();
    wait_until("the program runs", TIMEOUT, || {
        (cluster.run_on(1, &run).0 == Some(0)).then_some(())
    });
    let following = LogFollower::start(cluster, 1, "job");
    following.wait_for_stdout("ready");
    following
}

/// Starts `job` on n2 and abandons a `stop` of it. Returns a file that it creates as it exits.
fn stopping_job(cluster: &Cluster) -> std::path::PathBuf {
    let exited = cluster.sandbox.path("exited");
    let script = format!(
        "trap 'echo stopping; sleep 3; touch {}; exit' TERM; echo ready; sleep 1000 & wait",
        exited.display()
    );
    let following = run_job(cluster, "zone-2", &[], &script);
    let mut stop = cluster.at(1, &["stop", "job"]).spawn().unwrap();
    following.wait_for_stdout("stopping");
    stop.kill().unwrap();
    stop.wait().unwrap();
    exited
}

#[test]
fn a_repeated_stop_waits_for_the_program_to_exit() {
    let cluster = Cluster::start(2);
    let exited = stopping_job(&cluster);
    let answer = cluster.run_on(1, &["stop", "job"]);
    assert!(exited.exists(), "{answer:?}");
}

#[test]
fn run_starts_no_copy_beside_a_program_that_is_stopping() {
    let cluster = Cluster::start(2);
    let exited = stopping_job(&cluster);
    cluster.run_ok(1, &["run", "job", "--zone", "zone-1", "--", "sleep", "1000"]);
    assert!(exited.exists());
}

#[test]
fn the_outcome_of_a_stop_is_unknown_while_the_programs_node_is_paused() {
    let cluster = Cluster::start(3);
    let _following = run_job(&cluster, "zone-2", &[], "echo ready; sleep 1000");
    cluster.signal(2, Signal::SIGSTOP);
    wait_for_state(&cluster, 1, "job", "no_node");
    let answer = cluster.run_on(1, &["stop", "job"]);
    cluster.signal(2, Signal::SIGCONT);
    assert_eq!(answer.0, Some(3), "{answer:?}");
}

#[test]
fn a_follower_gets_the_last_lines_of_a_program_that_a_drain_cannot_move() {
    let cluster = Cluster::start(3);
    let script = "trap 'sleep 3; echo last; exit' TERM; echo ready; sleep 1000 & wait";
    let following = run_job(&cluster, "zone-2", &[], script);
    cluster.run_ok(1, &["drain", "n2"]);
    following.wait_for_stdout("last");
}

#[test]
fn operators_learn_that_a_drain_interrupted_a_program() {
    let cluster = Cluster::start(3);
    let once = ["--restart", "never"];
    let mut following = run_job(&cluster, "zone-2", &once, "echo ready; sleep 1000");
    let (_, _, err) = cluster.run_on(1, &["drain", "n2", "--deadline", "5s"]);
    assert!(err.contains("program job is not running"), "{err}");
    wait_until("`logs -f` ends", TIMEOUT, || following.child.try_wait().unwrap());
}

#[test]
fn the_fencing_token_grows_when_a_program_changes_its_mode() {
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    user.wait_for_output("kv ls", "");
    let mut tokens = Vec::new();
    for mode in ["", "--singleton ", ""] {
        user.expect_exit(0, &format!("run {mode}writer -- sleep 1000"));
        let token = || user.json("ps")["programs"][0]["fence"].as_u64();
        let token = wait_until("the program has a token", TIMEOUT, token);
        assert!(user.expect_exit(0, "supervisor ls exec").contains(&token.to_string()));
        tokens.push(token);
        user.expect_exit(0, "stop writer");
    }
    assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
}
