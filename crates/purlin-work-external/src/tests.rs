//! Commands need a guard, so the tests of the `purlin` binary run them.

use std::{future::pending, path::Path, pin::pin, sync::Arc, time::Duration};

use purlin_core::{Incarnation, NodeId, SystemClock};
use purlin_pubsub::{Limits, PubSub};
use purlin_work::{
    engine::{Json, limits::SIGNAL_BYTES_MAX},
    testing::TestWork,
    workflow::keyed,
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
};

use crate::{
    FileError, Host, Trigger, WorkFile,
    action::{Action, Effect, Failure, Runners},
    long_output::LongOutput,
    template::{Place, Template},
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
    Ok(command.spec(&json!({"args": args}).to_string())?.args)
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
        ("jobs.a.command = ['x', '{result}']", "unknown placeholder {result}"),
        ("jobs.a = {command = ['x'], cwd = '{args.d}'}", "jobs.a.cwd: "),
        (
            "jobs.a = {command = ['x'], unique = ['id']}\ntriggers = [{topic = 't', job = 'a', key = 'k'}]",
            "would replace jobs.a.unique",
        ),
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
        ("jobs.a.url = 'http://a.test/{args}/a b'", "must be a URL"),
        ("jobs.a = {url = 'http://a.test', headers = {A = '1', a = '2'}}", "set twice"),
        ("jobs.a = {command = ['x'], unique_states = ['all']}", "requires unique"),
        ("jobs.a = {command = ['x'], unique = [], unique_states = ['x']}", "a.unique_states: "),
        ("jobs.a = {command = ['x'], tags = ['']}", "jobs.a: "),
        (
            "jobs.a = {command = ['x'], unique = ['shop']}\ncron.c = {schedule = '@daily', job = 'a'}",
            "cron.c.args: ",
        ),
        (
            "jobs.a.command = ['x', '{args.b}']\ncron.c = {schedule = '@daily', job = 'a'}",
            "{args.b}",
        ),
        ("jobs.a.command = ['x']\ncron.c = {schedule = '@daily', job = 'a', args = [nan]}", "nan"),
        ("jobs.a.command = ['x']\ncron.c = {schedule = '0 0 30 2 *', job = 'a'}", "cron.c"),
        (
            "workflows.w.steps = [{signal = 's'}]\ntriggers = [{topic = 't', workflow = 'w', signal = 'x', key = 'k'}]",
            "no step waits",
        ),
        (
            "workflows.w.steps = [{name = 'a', command = ['x'], pivot = true}, {name = 'b', command = ['x'], undo.command = ['x']}]",
            "after a pivot",
        ),
        (
            "workflows.w.steps = [{name = 'purlin', command = ['x'], undo.command = ['x']}]",
            "workflows.w: ",
        ),
        ("workflows.w.steps = [{signal = 's'}, {signal = 's'}]", "steps[2].name: each step"),
        ("workflows.w.steps = [{name = 'a', command = ['x', '{steps.a}']}]", "unknown placeholder"),
    ] {
        let error = parse(text).unwrap_err().0;
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[cfg(feature = "events")]
#[test]
fn a_trigger_on_events_is_checked_without_the_store() {
    for (keys, expected) in [
        ("types = ['A']", "subscription"),
        ("subscription = 'a b'", "invalid subscription"),
        ("subscription = 'a', scope = ''", "invalid scope"),
        ("subscription = 'a', from = 'then'", "now or start"),
        ("subscription = 'a', type = 'A'", "types"),
        ("subscription = 'a', job = 'a'}, {subscription = 'a'", "the same name"),
    ] {
        let text = format!("jobs.a.command = ['x']\ntriggers = [{{{keys}, job = 'a'}}]");
        let error = parse(&text).unwrap_err().0;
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
    let built = request.build(r#"{"args": "a/b?c"}"#).unwrap();
    assert_eq!(built.uri(), "http://a.test/orders/a%2Fb%3Fc/pay");
    for value in [json!(".."), json!(""), json!(null)] {
        request.build(&json!({"args": value}).to_string()).unwrap_err();
    }
}

#[tokio::test]
async fn a_response_is_done_not_done_refused_or_unknown() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let action = action(&format!("url = 'http://{}/'", listener.local_addr().unwrap()));
    let Effect::Request(request) = &action.effect else { panic!("not a request") };
    let (runners, values) = (Runners::default(), r#"{"args": "END", "job": {"key": "k7"}}"#);
    let call = async |response: &str| {
        let (clock, stop) = (SystemClock::new(), pin!(pending::<()>()));
        let long = LongOutput::default();
        let sent = request.send(&runners, &clock, values, stop, &|_| {}, &long);
        let (result, received) = tokio::join!(sent, respond(&listener, response));
        assert!(received.contains("idempotency-key: k7\r\n"));
        result.map(|json| serde_json::from_str::<Value>(&json).unwrap())
    };
    assert_eq!(call("200 OK\r\n\r\n[1]").await, Ok(json!([1])));
    let flood = call(&format!("200 OK\r\n\r\n{}", "x".repeat(40_000))).await.unwrap();
    assert_eq!(flood["truncated"], true);
    let busy = call("429 Busy\r\nretry-after: 7\r\n\r\n").await;
    assert!(matches!(busy, Err(Failure::NotDone(_, Some(it))) if it == Duration::from_secs(7)));
    assert!(matches!(call("422 No\r\n\r\n").await, Err(Failure::Refused(_))));
    assert!(matches!(
        call("422 No\r\nPurlin-Effect: None\r\n\r\n").await,
        Err(Failure::NeverDone(_))
    ));
    assert!(matches!(
        call("500 No\r\npurlin-effect: none\r\n\r\n").await,
        Err(Failure::NotDone(..))
    ));
    let dates = "date: Sun, 06 Nov 1994 08:49:37 GMT\r\nretry-after: Sun, 06 Nov 1994 08:51:37 GMT";
    let busy = call(&format!("503 Busy\r\n{dates}\r\n\r\n")).await;
    assert!(matches!(busy, Err(Failure::NotDone(_, Some(it))) if it == Duration::from_secs(120)));
    let broken = call("201 Created\r\ncontent-length: 9\r\n\r\n1").await;
    assert_eq!(broken.unwrap()["truncated"], true);
    for response in ["", "504 Late\r\n\r\n"] {
        assert!(matches!(call(response).await, Err(Failure::Unknown(_))), "{response}");
    }
}

#[test]
fn a_value_stays_in_its_field_of_a_form() {
    let form = "headers.Content-Type = 'application/x-www-form-urlencoded'";
    let action = action(&format!("url = 'http://a.test/'\nbody = 'name={{args}}'\n{form}"));
    let Effect::Request(request) = &action.effect else { panic!("not a request") };
    let body = request.build(r#"{"args": "a&b=c"}"#).unwrap().into_body();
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

#[tokio::test]
async fn a_step_with_a_long_response_is_undone_with_its_result() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let text = format!(
        "[[workflows.w.steps]]\nname = 'pay'\nurl = '{url}/pay'\nundo.url = '{url}/refund/{{result.id}}'\n\
         [[workflows.w.steps]]\nname = 'ship'\nurl = '{url}/ship'"
    );
    let work = TestWork::live();
    work.serve_workflow(parse(&text).unwrap().workflows().remove(0)).await.unwrap();
    work.job("w", &"END").enqueue().await.unwrap();
    let until_refund = async {
        let long = json!({"id": "ch7", "log": "x".repeat(300_000)});
        respond(&listener, &format!("200 OK\r\n\r\n{long}")).await;
        respond(&listener, "422 No\r\n\r\n").await;
        respond(&listener, "200 OK\r\n\r\n").await
    };
    let refund = tokio::time::timeout(Duration::from_secs(120), until_refund).await.unwrap();
    assert!(refund.contains("/refund/ch7"), "{refund}");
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

/// Parses a command whose words are separated by spaces, and in which `@` is a placeholder.
fn parse_command(line: &str) -> Result<WorkFile, FileError> {
    let words: Vec<_> = line.split(' ').map(|word| word.replace('@', "{args.x}")).collect();
    parse(&format!("jobs.a.command = {words:?}"))
}

#[test]
fn a_placeholder_that_a_known_program_would_run_is_refused() {
    let lines = "flock lock -c @|flock -w 5 lock --command x@|su -c @ app|su - app --command=@|\
        runuser app -lc @|ssh -p 22 host ls @|ssh -o Proxy@ host|env -S x@|env A=1 @|\
        sudo -u app -i ls @|sudo -u app timeout 5 ssh host @|timeout 5 @|xargs sh -c @|\
        busybox sh -c -- @|sh @|fish --command=@|/usr/bin/python3.12 -W error -uc @|python -cx@|\
        perl -Mlocale -e 1 -ne @|ruby -e @|node -pe @|node --eval=@|php -r @|awk -F , x@|\
        sed -e s/a/@/|watch -n 1 ls @|pwsh -NoProfile -command ls @|psql db -c x@|deno eval @|\
        prlimit --nofile=5 @|unshare @|setpriv --reuid 5 @|tmux new -d x@|\
        ./unknown python3 -c @|docker exec box ssh host @|nice -n 5 flock lock sh -c @";
    for line in lines.split('|') {
        assert!(parse_command(line).is_err_and(|it| it.0.contains("as code")), "{line}");
    }
}

#[test]
fn a_placeholder_that_stays_data_is_accepted() {
    let lines = "flock lock tool -c @|flock /run/@ -c true|sh -c true sh @|bash run.sh -c @|\
        python3 -u run.py -c @|python3 -m tool -c @|python3 -c pass @|perl -e 1 -- @|\
        env A=@ tool @|sudo -u @ tool -s @|timeout @ tool|sudo kubectl delete node @|\
        awk -v a=@ 1 @|sed -n 1p @|ssh @ uptime|runuser -u app -- tool -c @|psql -v id=@ -f a.sql|\
        pwsh -NoProfile -File run.ps1 @|node --max-old-space-size=@ run.js @";
    for line in lines.split('|') {
        parse_command(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    }
}

#[test]
fn arguments_and_variables_are_encoded_for_their_place() {
    let (value, scope) = ("a+/\"&<", ["args".to_owned()]);
    for (place, text, expected) in [
        (Place::Url, "http://a/@?k=@", "http://a/a%2B%2F%22%26%3C?k=a%2B%2F%22%26%3C"),
        (Place::Form, "k=@", "k=a%2B%2F%22%26%3C"),
        (Place::Json, r#"["\" @", @]"#, r#"["\" a+/\"&<", "a+/\"&<"]"#),
        (Place::Xml, "<k>@</k>", "<k>a+/&quot;&amp;&lt;</k>"),
        (Place::Text, "@", value),
    ] {
        for placeholder in ["{args}", "{env.A}"] {
            let text = text.replace('@', placeholder);
            let template = Template::parse_with(&text, &scope, place, &|_| Ok(value.into()));
            let template = template.unwrap();
            assert_eq!(template.fill(&json!({"args": value}).to_string()).unwrap(), expected);
            assert!(!template.is_safe_as_script());
        }
    }
}

#[test]
fn a_variable_at_the_start_of_a_url_is_not_encoded() {
    let url = Template::parse_with("{env.A}/b", &[], Place::Url, &|_| Ok("http://a/v1".into()));
    assert_eq!(url.unwrap().prefix, "http://a/v1/b");
}

#[test]
fn a_file_name_stays_within_its_directory() {
    for name in ["", ".", "./", "/", "..", "a/../../b"] {
        arguments("['rm', '-r', '/data/{args}']", &json!(name)).unwrap_err();
    }
    arguments("['rm', '-r', '/data/{args}']", &json!("a/.b..c")).unwrap();
    arguments("['echo', '{args}']", &json!("")).unwrap();
}

#[test]
fn a_json_body_that_is_malformed_is_refused() {
    let job = |body: &str, headers: &str| {
        parse(&format!("[jobs.a]\nurl = 'http://a.test/'\nbody = '{body}'\n{headers}"))
    };
    for body in [r#"{"a": {args.a}"#, r#"{"a": "{args.a}}"#, r#"{"a": 1,}"#, "{a: 1}"] {
        for headers in ["", "headers.content-type = 'application/ld+json; charset=utf-8'"] {
            let error = job(body, headers).unwrap_err().0;
            assert!(error.contains("jobs.a.body: is not valid JSON"), "{body}: {error}");
        }
        job(body, "headers.content-type = 'application/x-ndjson'").unwrap();
    }
    for body in
        ["", "a={args}", "{args}", r#"{"a": ["Hi {args.a}", -{job.id}]}"#, "{ {args.k}: {args.v} }"]
    {
        job(body, "").unwrap();
    }
}

#[test]
fn forms_and_headers_carry_their_values_unchanged() {
    let build = |keys: &str, args: &str| {
        let action = action(&format!("url = 'http://a.test/'\n{keys}"));
        let Effect::Request(request) = &action.effect else { panic!("not a request") };
        request.build(&format!(r#"{{"args": {args}}}"#))
    };
    let form = "headers.content-type = 'application/x-www-form-urlencoded'";
    assert_eq!(build(form, r#"{"a b": "c&", "n": 1.10}"#).unwrap().body(), "a%20b=c%26&n=1.10");
    let parts =
        "headers.content-type = 'multipart/form-data; boundary=B'\nbody = '--B {args} --B--'";
    assert_eq!(build(parts, r#""a\"b""#).unwrap().body(), "--B a\"b --B--");
    build(parts, r#""--B""#).unwrap_err();
    let request = build("headers.name = '{args}'", r#""Zoë""#).unwrap();
    assert_eq!(request.headers()["name"].as_bytes(), "Zoë".as_bytes());
}

#[tokio::test]
async fn the_arguments_of_a_cron_entry_keep_their_digits() {
    let entry = "[Cron.c]\nschedule = '@daily'\njob = 'a'\nArgs = {v = [1.10, +1_0.5e3, 0x10, -1]}";
    let cron = parse(&format!("jobs.a.command = ['x']\n{entry}")).unwrap().cron.remove(0).cron;
    let work = TestWork::live();
    work.put_cron(cron).await.unwrap();
    work.run_cron("file.c").await.unwrap();
    let jobs = work.list(purlin_work::JobFilter::default(), None).await.unwrap().jobs;
    assert_eq!(jobs[0].args.as_str(), r#"{"v":[1.10,10.5e3,16,-1]}"#);
}

/// Starts a node with `text` on the data dir `dir`, and returns the limit of its queue and the number of cron entries.
async fn start_with(work: &TestWork, dir: &Path, text: &str) -> (Option<u32>, usize) {
    let data = Arc::new(purlin_host::DataDir::open(purlin_store::RealDisk::shared(), dir).unwrap());
    let (file, id) = (parse(text).unwrap(), NodeId::new("n1".parse().unwrap(), Incarnation(1)));
    let pubsub = PubSub::on_one_node(id, Limits::default(), Arc::clone(work.clock()));
    let mut host = Host::new(purlin_work::Work::clone(work), pubsub);
    host.applied =
        crate::applied::Applied::read(&data, purlin_host::restoring::Restoring::default());
    // The paused clock advances only when the registration has nothing left to do.
    tokio::time::timeout(Duration::from_secs(1), file.serve(host).unwrap()).await.unwrap_err();
    let limit = work.queue("mail").status().await.unwrap().settings.global_limit;
    (limit, work.cron_entries().await.unwrap().len())
}

#[tokio::test(start_paused = true)]
async fn a_restart_with_the_same_file_does_not_undo_a_newer_one_but_a_rollback_does() {
    let old = "queues.mail.limit = 1\njobs.a.url = 'http://a.test'";
    let new = old.replace("= 1", "= 2") + "\ncron.c = {schedule = '@daily', job = 'a'}";
    let (work, [first, second]) =
        (TestWork::live(), [(); 2].map(|()| tempfile::tempdir().unwrap()));
    assert_eq!(start_with(&work, first.path(), old).await, (Some(1), 0));
    assert_eq!(start_with(&work, second.path(), &new).await, (Some(2), 1));
    assert_eq!(start_with(&work, first.path(), old).await, (Some(2), 1));
    assert_eq!(start_with(&work, second.path(), old).await, (Some(1), 0));
}

#[tokio::test(start_paused = true)]
async fn a_trigger_keeps_its_messages_while_the_queue_drains() {
    let (work, id) = (TestWork::live(), NodeId::new("n1".parse().unwrap(), Incarnation(1)));
    let pubsub = PubSub::on_one_node(id, Limits::default(), Arc::clone(work.clock()));
    tokio::spawn(Trigger::enqueue("t", "a").subscribe(&work, &pubsub).unwrap());
    work.queue("default").drain().await.unwrap();
    pubsub.publish("t", "1".to_owned()).unwrap();
    tokio::time::sleep(Duration::from_secs(5)).await;
    work.queue("default").resume().await.unwrap();
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(work.list(purlin_work::JobFilter::default(), None).await.unwrap().jobs.len(), 1);
}

/// Serves `text` on a node without keys.
fn serve(text: &str) -> (TestWork, PubSub, purlin_work::Alarms) {
    let (work, id) = (TestWork::live(), NodeId::new("n2".parse().unwrap(), Incarnation(1)));
    let pubsub = PubSub::on_one_node(id.clone(), Limits::default(), Arc::clone(work.clock()));
    // A second node on the same store, because a `TestWork` always has an encryption key.
    let rng = purlin_core::Rng::from_seed(1);
    let settings = purlin_work::Settings::new(id, Arc::clone(work.clock()), rng);
    let keyless = purlin_work::Work::start(Arc::clone(work.store()), settings);
    let alarms = keyless.alarms().clone();
    let host = Host::new(keyless, pubsub.clone());
    tokio::spawn(parse(text).unwrap().serve(host).unwrap());
    (work, pubsub, alarms)
}

#[tokio::test]
async fn numbers_keep_their_digits_from_a_message_to_the_result_of_a_workflow() {
    const NUMBERS: &str = "[1.10,2500000000000000000001,51.248178375505404]";
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let url = format!("url = 'http://{address}', headers.content-type = 'application/x-ndjson'");
    let (work, pubsub, _) = serve(&format!(
        "triggers = [{{topic = 't', workflow = 'w', key = '0'}}]\nworkflows.w.steps = [\
         {{name = 'a', {url}, body = '{{args}}\"END\"'}},\
         {{name = 'b', {url}, body = '{{steps.a}}\"END\"'}}]"
    ));
    pubsub.publish("t", NUMBERS.to_owned()).unwrap();
    for _step in ["a", "b"] {
        let request = respond(&listener, &format!("200 OK\r\n\r\n{NUMBERS}")).await;
        assert!(request.contains(NUMBERS), "{request}");
    }
    let existing = keyed(work.job("w", &()), "1.10").returning::<Json>().enqueue().await.unwrap();
    assert_eq!(existing.wait(Duration::from_secs(120)).await.unwrap().as_str(), NUMBERS);
}

#[tokio::test]
async fn a_refused_entry_does_not_stop_the_others() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("url = 'http://{}'", listener.local_addr().unwrap());
    let (work, pubsub, alarms) = serve(&format!(
        "jobs.a = {{{url}, encrypted = true}}\njobs.b = {{{url}}}\n\
         triggers = [{{topic = 'a', job = 'a'}}]\n\
         cron.a = {{schedule = '@daily', job = 'a'}}\n\
         cron.b = {{schedule = '* * * * * *', job = 'b', args = 'END'}}"
    ));
    pubsub.publish("a", "secret".to_owned()).unwrap();
    assert!(respond(&listener, "200 OK\r\n\r\n").await.contains("purlin-job-tick: "));
    assert_eq!(work.cron_entries().await.unwrap().len(), 1);
    let alarms = alarms.current();
    assert!(matches!(&alarms[..], [it] if it.text.starts_with("jobs.a of the work")), "{alarms:?}");
    assert!(
        !format!("{:?}", work.list(purlin_work::JobFilter::default(), None).await.unwrap())
            .contains("secret")
    );
}

#[tokio::test]
async fn a_call_whose_body_stalls_after_a_2xx_is_done_at_its_timeout() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let action = action(&format!("url = 'http://{}/'", listener.local_addr().unwrap()));
    let Effect::Request(request) = &action.effect else { panic!("not a request") };
    let (mut connection, has_status) = (None, tokio::sync::Notify::new());
    let stop = async {
        let stream = connection.insert(listener.accept().await.unwrap().0);
        stream.read_u8().await.unwrap();
        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n").await.unwrap();
        has_status.notified().await;
    };
    let (runners, clock) = (Runners::default(), SystemClock::new());
    let log = |_: &[u8]| has_status.notify_one();
    let result = request
        .send(&runners, &clock, r#"{"args":1}"#, pin!(stop), &log, &LongOutput::default())
        .await;
    assert!(result.unwrap().contains("truncated"));
}

#[test]
fn a_job_may_outlive_its_lease() {
    let kind = parse("jobs.a = {command = ['x'], outlive_lease = true}").unwrap().jobs.remove(0).0;
    assert_eq!(kind, kind.clone().outlive_lease());
}

#[test]
fn unique_states_and_the_window_reach_the_kind() {
    let keys = "unique = ['x'], unique_within = '1m', unique_states = ['unfinished', 'running']";
    let kind = parse(&format!("jobs.a = {{command = ['x'], {keys}}}")).unwrap().jobs.remove(0).0;
    let unique = purlin_work::Unique::by(&["x"]).within(Duration::from_secs(60));
    assert_eq!(kind, kind.clone().unique(unique.states(&purlin_work::JobState::UNFINISHED)));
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

#[test]
fn a_byte_order_mark_does_not_turn_json_into_text() {
    let mut output = purlin_programs::once::Tail::default();
    output.push("\u{feff}{\"a\":1}".as_bytes());
    assert_eq!(crate::action::result(&output, true).as_str(), r#"{"a":1}"#);
}
