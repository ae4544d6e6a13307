//! The commands for BEAM nodes, and the Elixir client, with real Elixir nodes.

use std::{fs, path::Path, process::Command};

use purlin_testkit::TestErlang;
use serde_json::{Value, json};

use crate::{
    node::prepare_node,
    support::{Background, Sandbox, code_and_output},
};

fn dial_options(erlang: &TestErlang) -> String {
    format!("--cookie-file {}/cookie --epmd-port {}", erlang.dir().display(), erlang.epmd_port())
}

/// Starts `purlin@127.0.0.1`, which serves the Elixir client.
fn start_node(erlang: &TestErlang, user: &Sandbox) -> Background {
    let (cookie, port) = (erlang.dir().join("cookie"), erlang.epmd_port());
    let more = format!(
        "[raft]\nvoters = [\"n1\"]\n[beam]\nname = \"purlin@127.0.0.1\"\nnodes = [\"a@127.0.0.1\"]\n\
         cookie_file = \"{}\"\nepmd_port = {port}\ntoken_file = \"../beam-token\"\n",
        cookie.display()
    );
    let url = format!("http://127.0.0.1:{}", prepare_node(user, &more).0);
    for file in ["token", "beam-token"] {
        fs::write(user.path(file), "test-token-0123456789-abcdef").unwrap();
    }
    let process = user.spawn("node --data n1 --set http.token_file=token");
    user.expect_exit(0, &format!("context add prod {url} --token-file token"));
    user.wait_for_output("--cluster prod kv put ready yes", "");
    process
}

#[test]
fn the_commands_call_a_node_and_report_three_outcomes() {
    let Some(erlang) = TestErlang::start() else { return };
    let (user, _a, dial) = (Sandbox::new(), erlang.node("a", ""), dial_options(&erlang));
    let beam = |code, line: &str| user.expect_exit(code, &format!("beam {line} {dial}"));
    assert!(beam(0, "ping a@127.0.0.1").contains("answered"));
    assert!(beam(4, "ping b@127.0.0.1").contains("has no node b"));
    assert!(beam(2, "ping a").contains("NAME@HOST"));
    assert_eq!(beam(0, "call a@127.0.0.1 Enum.sum [1,2,3]"), "6");
    assert_eq!(beam(0, "call a@127.0.0.1 :erlang.abs -2"), "2");
    assert_eq!(beam(0, "call a@127.0.0.1 :net_kernel {:is_auth,:x}"), ":yes");
    assert!(beam(1, "call a@127.0.0.1 Missing :get").contains("no process"));
    beam(3, "call a@127.0.0.1 Process.sleep 60000 --timeout 3s");
    assert!(beam(0, "nodes a@127.0.0.1").contains("connected"));
}

#[test]
fn a_review_finds_the_faults_of_an_erlang_cluster() {
    let Some(erlang) = TestErlang::start() else { return };
    let flags = "-kernel prevent_overlapping_partitions false -kernel dist_auto_connect never";
    let [mut a, mut b, mut c] = ["a", "b", "c"].map(|name| erlang.node(name, flags));
    let (user, line) =
        (Sandbox::new(), format!("review beam a@127.0.0.1 {}", dial_options(&erlang)));
    let review = || {
        let report = user.json(&format!("{line} --fail-on never"));
        let findings = report["findings"].as_array().unwrap().iter();
        (findings.map(|it| it["outcome"].clone()).collect::<Value>(), report.to_string())
    };
    a.check(r#"Node.connect(:"b@127.0.0.1") and Node.connect(:"c@127.0.0.1")"#, "true");
    b.check(r#"Node.connect(:"c@127.0.0.1") and :global.sync()"#, ":ok");
    assert_eq!(review().0, json!(["pass", "pass", "skipped", "pass", "pass", "issues"]));

    a.check(":rpc.multicall(:mnesia, :start, []); elem(:mnesia.change_config(:extra_db_nodes, Node.list()), 0)", ":ok");
    b.check(r#"Node.disconnect(:"c@127.0.0.1")"#, "true");
    c.until("length(:mnesia.system_info(:running_db_nodes))", "2");
    c.check(":global.register_name(:leader, self())", ":yes");
    c.check("pid = spawn(fn -> Process.sleep(:infinity) end); Process.register(pid, :slow); Enum.each(1..2000, &send(pid, &1))", ":ok");
    let (outcomes, report) = review();
    assert_eq!(outcomes, json!(["fail", "fail", "fail", "pass", "issues", "issues"]), "{report}");
    for evidence in
        ["b@127.0.0.1 is not connected to c@", "missing on b@", ":slow on c@127.0.0.1 has 2000"]
    {
        assert!(report.contains(evidence), "{report}");
    }
    user.expect_exit(1, &line);
}

#[test]
fn the_elixir_client_works_and_its_monitors_fire_on_kill() {
    let Some(erlang) = TestErlang::start() else { return };
    let (user, mut a) = (Sandbox::new(), erlang.node("a", ""));
    let node = start_node(&erlang, &user);
    user.wait_for_output("--cluster prod members", "a@127.0.0.1");
    assert_eq!(user.json("--cluster prod beam nodes")["name"], "purlin@127.0.0.1");

    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../clients/elixir");
    assert!(Command::new("cp").arg("-R").arg(source).arg(erlang.dir()).status().unwrap().success());
    for (task, expected) in [
        ("test --warnings-as-errors", " 0 failures"),
        ("run examples/fenced_lock.exs", "was refused"),
    ] {
        let mut mix = erlang.elixir("mix", "");
        mix.args(["-S", "mix"]).args(task.split(' ')).current_dir(erlang.dir().join("elixir"));
        let (code, out, err) =
            code_and_output(&mix.env("PURLIN_NODE", "purlin@127.0.0.1").output().unwrap());
        assert!(code == Some(0) && out.contains(expected), "{out}{err}");
    }

    a.check(r#"api = {:purlin, :"purlin@127.0.0.1"}; ref = Process.monitor(api); :ok"#, ":ok");
    a.check(
        r#"elem(GenServer.call(api, {:request, "GET", "/v1/kv/ready", [], nil}, 60_000), 2)"#,
        r#"{:binary, "yes"}"#,
    );
    drop(node);
    a.check("receive do {:DOWN, ^ref, _, _, why} -> why end", ":noconnection");
}

#[test]
fn a_cookie_grants_no_access_to_the_api() {
    let Some(erlang) = TestErlang::start() else { return };
    let (user, mut a) = (Sandbox::new(), erlang.node("a", ""));
    let _node = start_node(&erlang, &user);
    fs::write(user.path("beam-token"), "another-token-0123456789-abcdef").unwrap();
    let headers =
        r#"[{"host", "localhost"}, {"authorization", "Bearer test-token-0123456789-abcdef"}]"#;
    let call = format!(
        r#"GenServer.call({{:purlin, :"purlin@127.0.0.1"}}, {{:request, "GET", "/v1/kv/ready", {headers}, nil}})"#
    );
    a.check(&format!("elem({call}, 0)"), "401");
    let status = || code_and_output(&user.run(&["--cluster", "prod", "status"])).1;
    assert!(status().contains("beam.token_file is refused"), "{}", status());
    fs::copy(user.path("token"), user.path("beam-token")).unwrap();
    a.check(&format!("elem({call}, 0)"), "200");
    assert!(!status().contains("beam.token_file"));

    a.eval(&call.replace(r#""GET", "/v1/kv/ready""#, r#""DELETE", "/v1/cells/gone""#));
    let audit = user.json("--cluster prod audit ls").to_string();
    assert!(audit.contains("gone") && !audit.contains("0.0.0.0"), "{audit}");
}
