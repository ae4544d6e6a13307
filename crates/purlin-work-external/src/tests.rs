//! Commands need a guard, so the tests of the `purlin` binary run them.

use std::{path::Path, sync::Arc, time::Duration};

use purlin_core::{Incarnation, NodeId};
use purlin_pubsub::{Limits, PubSub};
use purlin_work::{engine::limits::SIGNAL_BYTES_MAX, testing::TestWork, workflow::keyed};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
};

use crate::{
    FileError, Trigger, WorkFile,
    action::{Action, Effect, Failure, Runners},
};

fn parse(text: &str) -> Result<WorkFile, FileError> {
    WorkFile::parse(text, Path::new("/"))
}

fn action(keys: &str) -> Arc<Action> {
    parse(&format!("[jobs.a]\n{keys}")).unwrap().jobs.remove(0).1
}

fn arguments(command: &str, args: &Value) -> Result<Vec<String>, String> {
    let Effect::Command(command) = &action(&format!("command = {command}")).effect else {
        panic!("not a command")
    };
    Ok(command.spec(&json!({"args": args}))?.args)
}

#[test]
fn keys_match_in_any_letter_case_and_with_hyphens() {
    parse("[Queues.mail]\nAt-Once = 3\nRATE = '10 / 2D'").unwrap();
}

#[test]
fn an_invalid_file_is_refused_with_its_key_and_cause() {
    for (text, expected) in [
        ("\n[jobs", "line 2: "),
        ("[job.a]", "job: unknown key; did you mean jobs?"),
        ("jobs.a.comand = ['x']", "jobs.a.comand: unknown key; did you mean command?"),
        ("jobs.a.command = 'echo hi'", "must be a list of strings"),
        ("jobs.a.command = []", "must begin with a program"),
        ("jobs.a.command = ['{args.x}']", "without placeholders"),
        ("jobs.a.command = ['x', '{arg.x}']", "did you mean args?"),
        ("jobs.a.command = ['env', '/bin/sh', '-ec', 'echo {args.x}']", "as code"),
        ("jobs.a.command = ['bash', '-ceo', 'pipefail', 'echo {args.x}']", "as code"),
        ("jobs.a = {command = ['x'], method = 'GET'}", "jobs.a.method: unknown key"),
        ("jobs.a = {command = ['x'], timeout = 30}", "must be a duration"),
        ("jobs.a.url = 'http://a.test{args.x}/'", "only in the path"),
        ("jobs.a.url = 'a.test/send'", "must be a URL"),
        ("jobs.a.url = 'http://a.test:99999/'", "must be a URL"),
        ("cron.c = {schedule = '@daily', job = 'a'}", "has no job \"a\""),
        ("workflows.w.steps = [{signal = 's'}, {signal = 's'}]", "steps[2].name: each step"),
        ("workflows.w.steps = [{name = 'a', command = ['x', '{steps.a}']}]", "unknown placeholder"),
    ] {
        let error = parse(text).unwrap_err().0;
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn a_value_stays_one_argument_and_is_not_expanded_again() {
    let args = json!({"a": "two words; {args.b}", "b": [7]});
    let filled = arguments("['x', '{args.a}', '{\"n\": {args.b.0}}', '${args}']", &args);
    assert_eq!(filled.unwrap(), ["two words; {args.b}", "{\"n\": 7}", "${args}"]);
}

#[test]
fn a_value_does_not_become_an_option() {
    arguments("['x', '{args}']", &json!("--help")).unwrap_err();
    arguments("['wrapper', '--', 'x', '{args}']", &json!("--help")).unwrap_err();
    arguments("['x', '--name={args}', '--', '{args}']", &json!("--help")).unwrap();
    arguments("['x', '{args}']", &json!(-5)).unwrap();
}

#[test]
fn a_value_stays_in_its_segment_of_the_url() {
    let action = action("url = 'http://a.test/orders/{args}/pay'");
    let Effect::Request(request) = &action.effect else { panic!("not a request") };
    let built = request.build(&json!({"args": "a/b?c"})).unwrap();
    assert_eq!(built.uri(), "http://a.test/orders/a%2Fb%3Fc/pay");
    request.build(&json!({"args": ".."})).unwrap_err();
}

#[tokio::test]
async fn a_response_is_done_not_done_refused_or_unknown() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let action = action(&format!("url = 'http://{}/'", listener.local_addr().unwrap()));
    let Effect::Request(request) = &action.effect else { panic!("not a request") };
    let (runners, values) = (Runners::default(), json!({"args": "END", "job": {"key": "k7"}}));
    let call = async |response: &str| {
        let (result, received) =
            tokio::join!(request.send(&runners, &values), respond(&listener, response));
        assert!(received.contains("idempotency-key: k7\r\n"));
        result
    };
    assert_eq!(call("200 OK\r\n\r\n[1]").await, Ok(json!([1])));
    let flood = call(&format!("200 OK\r\n\r\n{}", "x".repeat(40_000))).await.unwrap();
    assert_eq!(flood["truncated"], true);
    let busy = call("429 Busy\r\nretry-after: 7\r\n\r\n").await;
    assert!(matches!(busy, Err(Failure::NotDone(_, Some(it))) if it == Duration::from_secs(7)));
    assert!(matches!(call("422 No\r\n\r\n").await, Err(Failure::Refused(_))));
    for response in ["", "504 Late\r\n\r\n", "200 OK\r\ncontent-length: 9\r\n\r\n1"] {
        assert!(matches!(call(response).await, Err(Failure::Unknown(_))), "{response}");
    }
}

#[test]
fn a_value_stays_in_its_field_of_a_form() {
    let form = "headers.Content-Type = 'application/x-www-form-urlencoded'";
    let action = action(&format!("url = 'http://a.test/'\nbody = 'name={{args}}'\n{form}"));
    let Effect::Request(request) = &action.effect else { panic!("not a request") };
    let body = request.build(&json!({"args": "a&b=c"})).unwrap().into_body();
    assert_eq!(body, "name=a%26b%3Dc");
}

#[tokio::test]
async fn a_step_that_is_refused_after_an_unknown_try_is_still_undone() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let text = format!(
        "[[workflows.w.steps]]\nname = 'pay'\nurl = '{url}/pay'\nbackoff = '1ms'\n\
         undo = {{url = '{url}/refund', by_key = true}}"
    );
    let work = TestWork::live();
    work.serve_workflow(parse(&text).unwrap().workflows().remove(0)).await.unwrap();
    work.job("w", &"END").enqueue().await.unwrap();
    let until_refund = async {
        for status in [504].into_iter().chain(std::iter::repeat(404)) {
            if respond(&listener, &format!("{status} No\r\n\r\n")).await.contains("/refund") {
                break;
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(120), until_refund).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_full_inbox_does_not_block_the_signals_of_other_workflows() {
    let (work, id) = (TestWork::live(), NodeId::new("n1".parse().unwrap(), Incarnation(1)));
    let pubsub = PubSub::on_one_node(id, Limits::default(), Arc::clone(work.clock()));
    let file = parse("workflows.w.steps = [{name = 'a', sleep = '1m'}, {signal = 'go'}]").unwrap();
    work.serve_workflow(file.workflows().remove(0)).await.unwrap();
    tokio::spawn(Trigger::signal("t", "w", "go", "id").subscribe(&work, &pubsub).unwrap());
    keyed(work.job("w", &()), 1).after(Duration::from_secs(3_600)).enqueue().await.unwrap();
    let other = keyed(work.job("w", &()), 2).enqueue().await.unwrap();
    for id in [1, 1, 1, 1, 1, 1, 2] {
        let payload = json!({"id": id, "text": "x".repeat(SIGNAL_BYTES_MAX / 4)});
        pubsub.publish("t", payload.to_string()).unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(other.wait(Duration::from_secs(120)).await.unwrap()["id"], 2);
}

/// Answers one request whose body is `"END"`, and returns the request.
async fn respond(listener: &TcpListener, response: &str) -> String {
    let (mut stream, mut received) = (listener.accept().await.unwrap().0, Vec::new());
    while !received.ends_with(b"\"END\"") {
        received.push(stream.read_u8().await.unwrap());
    }
    // The client closes the connection when a body is too large.
    stream.write_all(format!("HTTP/1.0 {response}").as_bytes()).await.ok();
    String::from_utf8(received).unwrap()
}
