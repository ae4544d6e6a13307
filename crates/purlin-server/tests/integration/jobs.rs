//! Jobs, queues and workflows over real HTTP, against one node with a store in memory.

use purlin::work::{
    Job, JobError, Kind, Worker,
    engine::Json,
    workflow::{Flow, Step, StepOptions, Workflow},
};
use reqwest::Method;
use serde_json::{Value, json};

use crate::cluster::{TOKEN, TestCluster, eventually};

/// A node whose kind `echo`, in the queue `mail`, returns its arguments.
struct Api(TestCluster);

impl Api {
    async fn start() -> Self {
        let cluster = TestCluster::start(1).await;
        let echo = async |_: Job, args: Json| Ok::<_, JobError>(args);
        let worker = Worker::new().job(Kind::new("echo").queue("mail"), echo);
        cluster.node(0).jobs().register(worker).await.unwrap();
        Self(cluster)
    }

    /// Also serves the workflow `order`: the step `reserve`, then a signal. A payload of `false`
    /// makes it fail, and its compensation always fails.
    async fn with_order() -> Self {
        let api = Self::start().await;
        let run = async |flow: Flow, input: Value| {
            flow.step::<Value>("reserve", &input).await?;
            let approval = flow.signal_named::<Value>("approved").await?;
            flow.step::<Value>("charge", &approval).await
        };
        let step = async |_: Step, input: Value| {
            if input == false { Err(JobError::discard("declined")) } else { Ok(input) }
        };
        let release = async |_: Step, _: Value| Err::<Value, _>(JobError::discard("closed"));
        let order = Workflow::new("order", run)
            .step(StepOptions::new("reserve").undo("release"), step)
            .step(StepOptions::new("charge"), step)
            .undo(StepOptions::new("release").tries(1), release);
        api.0.node(0).workflows().serve_workflow(order).await.unwrap();
        api.post("jobs", r#"{"kind": "order", "unique": "7", "args": "lamp"}"#).await;
        api.reach("order:7", "suspended").await;
        api
    }

    fn url(&self, path: &str) -> String {
        format!("{}/v1/{path}", self.0.url(0))
    }

    async fn send(&self, path: &str, key: Option<&str>, body: &str) -> (u16, Value) {
        let mut request = self.0.http.post(self.url(path)).bearer_auth(TOKEN).body(body.to_owned());
        if let Some(key) = key {
            request = request.header("idempotency-key", key);
        }
        let response = request.send().await.unwrap();
        (response.status().as_u16(), response.json().await.unwrap())
    }

    async fn post(&self, path: &str, body: &str) -> Value {
        let (status, response) = self.send(path, None, body).await;
        assert_eq!(status, 200, "{path}: {response}");
        response
    }

    async fn get(&self, path: &str) -> Value {
        self.0.get(&self.url(path)).await
    }

    async fn text(&self, path: &str) -> String {
        self.0.http.get(self.url(path)).send().await.unwrap().text().await.unwrap()
    }

    /// Waits until the job is in `state`, and returns it.
    async fn reach(&self, job: &str, state: &str) -> Value {
        let path = format!("jobs/{job}");
        eventually(state, async || {
            Some(self.get(&path).await["job"].take()).filter(|it| it["state"] == state)
        })
        .await
    }
}

fn many(job: &str, count: usize) -> String {
    format!(r#"{{"jobs": [{}]}}"#, vec![job; count].join(","))
}

#[tokio::test]
async fn reads_and_refused_writes_do_not_start_the_service() {
    let api = Api(TestCluster::start(1).await);
    for (path, list) in [
        ("jobs", "jobs"),
        ("queues", "queues"),
        ("cron", "cron"),
        ("job-kinds", "kinds"),
        ("workflows/check", "stopped"),
    ] {
        assert_eq!(api.get(path).await[list], json!([]));
    }
    assert_eq!(
        api.post("workflows/check", &api.text("workflows/export").await).await["checked"],
        0
    );
    assert_eq!(api.0.try_get(&api.url("jobs/1?wait_ms=60000")).await.0, 404);
    assert_eq!(api.0.open(0, "/v1/jobs-watch").await.next().await.unwrap().name, "ready");
    assert_eq!(api.send("jobs", None, "{}").await.0, 422);
    assert_eq!(api.send("queues/mail/pause", None, "").await.0, 404);
    assert!(api.0.node(0).jobs_if_started().is_none());
}

#[tokio::test]
async fn every_change_needs_the_token() {
    let cluster = TestCluster::start(1).await;
    let paths = "jobs jobs/cancel jobs/retry jobs/delete queues/a/pause workflows/1/signals/a \
                 cron/a/run workflows/1/fork workflows/1/resolve";
    for path in paths.split(' ') {
        assert_eq!(cluster.send(0, Method::POST, &format!("/v1/{path}"), "{}").await.0, 401);
    }
}

#[tokio::test]
async fn the_members_of_the_job_group_cannot_be_set_directly() {
    let dir = tempfile::tempdir().unwrap();
    let api = Api(TestCluster::start_with_voters(1, 1, dir.path()).await);
    let body = r#"{"group": "purlin.work", "voters": ["n1"]}"#;
    let (status, problem) = api.send("raft/members", None, body).await;
    assert_eq!((status, &problem["field"]), (422, &json!("group")));
    api.0.stop().await;
}

#[tokio::test]
async fn the_topics_of_endings_are_reserved_once_jobs_are_used() {
    let api = Api(TestCluster::start(1).await);
    api.post("topics/purlin/jobs/a/completed", "{}").await;
    api.post("jobs", r#"{"kind": "a"}"#).await;
    for topic in ["purlin/jobs/a/completed", "purlin%2Fjobs%2Fa%2Fcompleted"] {
        assert_eq!(api.send(&format!("topics/{topic}"), None, "{}").await.0, 422);
    }
    api.post("topics/purlin/other", "{}").await;
}

#[tokio::test]
async fn an_awaited_result_keeps_every_digit() {
    let (api, args) = (Api::start().await, "[123456789012345678901234567890,0.10]");
    api.post("jobs", &format!(r#"{{"kind": "echo", "after": "50ms", "args": {args}}}"#)).await;
    let job = api.text("jobs/1?wait_ms=60000").await;
    assert!(job.contains(&format!(r#""result":{args}"#)), "{job}");
}

#[tokio::test]
async fn an_idempotency_key_enqueues_one_body_once() {
    let (api, body) = (Api::start().await, r#"{"kind": "echo"}"#);
    let first = api.send("jobs", Some("k"), body).await;
    assert_eq!(api.send("jobs", Some("k"), body).await, first);
    assert_eq!(api.send("jobs", Some("k"), r#"{"kind": "echo", "args": 2}"#).await.0, 422);
    assert_eq!(api.get("jobs").await["jobs"].as_array().unwrap().len(), 1);
}

#[tokio::test]
async fn an_unknown_kind_gets_one_warning_with_the_nearest_name() {
    let response = Api::start().await.post("jobs", &many(r#"{"kind": "ecoh"}"#, 2)).await;
    let warning = r#"no node runs the kind "ecoh", so its jobs will wait; did you mean "echo"?"#;
    assert_eq!(response["warnings"], json!([warning]));
}

#[tokio::test]
async fn a_callback_runs_after_its_batch() {
    let api = Api::start().await;
    let body =
        r#"{"jobs": [{"kind": "none"}], "callbacks": [{"kind": "echo", "run_if": "failed"}]}"#;
    let jobs = api.post("jobs", body).await["jobs"].take();
    api.reach(&jobs[1]["id"].to_string(), "waiting").await;
    api.post("jobs/cancel", r#"{"kind": "none"}"#).await;
    api.reach(&jobs[1]["id"].to_string(), "completed").await;
}

#[tokio::test]
async fn a_paused_queue_holds_its_jobs_until_it_resumes() {
    let api = Api::start().await;
    api.post("queues/mail/pause", "").await;
    api.post("jobs", &many(r#"{"kind": "echo"}"#, 2)).await;
    let why = api.get("jobs/2/why").await;
    assert_eq!((&why["blocked_by"], &why["position"]), (&json!("paused"), &json!(2)));
    api.post("queues/mail/resume", "").await;
    api.reach("2", "completed").await;
}

#[tokio::test]
async fn a_retry_by_filter_skips_completed_jobs_unless_it_names_their_state() {
    let api = Api::start().await;
    api.post("jobs", r#"{"kind": "echo"}"#).await;
    api.reach("1", "completed").await;
    assert_eq!(api.post("jobs/retry", r#"{"queue": "mail"}"#).await["changed"], 0);
    assert_eq!(api.post("jobs/retry", r#"{"state": "completed"}"#).await["changed"], 1);
}

#[tokio::test]
async fn a_bulk_action_covers_every_page() {
    let api = Api::start().await;
    for count in [10_000, 1] {
        api.post("jobs", &many(r#"{"kind": "echo", "after": "9h"}"#, count)).await;
    }
    assert_eq!(api.post("jobs/cancel", r#"{"queue": "mail"}"#).await["changed"], 10_001);
}

#[tokio::test]
async fn a_stream_resumes_after_its_last_event() {
    let api = Api(TestCluster::start(1).await);
    let (mut stream, job) = (api.0.open(0, "/v1/jobs-watch").await, r#"{"kind": "a"}"#);
    api.post("jobs", &many(job, 2)).await;
    stream.next().await.unwrap();
    let first = stream.next().await.unwrap();
    assert_eq!(first.data["id"], 1);
    let resume = async || {
        let mut stream = api.0.open_after(0, "/v1/jobs-watch", first.id.as_deref()).await;
        assert_eq!(stream.next().await.unwrap().name, "ready");
        stream.next().await.unwrap()
    };
    assert_eq!(resume().await.data["id"], 2);
    api.post("jobs", &many(job, purlin::work::engine::limits::EVENTS_MAX)).await;
    assert_eq!(resume().await.data, json!({"reason": "forgotten", "missed": 1}));
}

#[tokio::test]
async fn a_fork_keeps_earlier_results_and_takes_its_own_signal() {
    let api = Api::with_order().await;
    let fork =
        api.post("workflows/order:7/fork", r#"{"from": "approved"}"#).await["id"].to_string();
    assert_eq!(api.get(&format!("workflows/{fork}/queries/reserve")).await, "lamp");
    api.post(&format!("workflows/{fork}/signals/approved"), r#""ada""#).await;
    assert_eq!(api.reach(&fork, "completed").await["result"], "ada");
}

#[tokio::test]
async fn resolving_a_failed_compensation_ends_the_workflow() {
    let api = Api::with_order().await;
    let (path, done) = ("workflows/order:7/resolve", r#"{"action": "done"}"#);
    assert_eq!(api.send(path, None, done).await.0, 409);
    api.post("workflows/order:7/signals/approved", "false").await;
    api.reach("order:7", "parked").await;
    api.post(path, done).await;
    api.reach("order:7", "discarded").await;
}

#[tokio::test]
async fn a_check_names_an_exported_workflow_whose_compensation_is_missing() {
    let api = Api::with_order().await;
    let live = api.get("workflows/check").await;
    assert_eq!((&live["checked"], &live["stopped"]), (&json!(1), &json!([])));
    let export = api.text("workflows/export?kind=order").await.replace("release", "put_back");
    assert_eq!(api.post("workflows/check", &export).await["stopped"][0]["id"], 1);
}

#[tokio::test]
async fn a_cron_entry_is_paused_run_resumed_and_removed() {
    let api = Api::start().await;
    let entry = purlin::work::Cron::new("c", "@yearly", "echo");
    api.0.node(0).jobs().put_cron(entry).await.unwrap();
    assert_eq!(api.post("cron/c/pause", "").await["next_at"], Value::Null);
    api.reach(&api.post("cron/c/run", "").await["job"].to_string(), "completed").await;
    assert!(api.post("cron/c/resume", "").await["next_at"].is_u64());
    assert_eq!(api.send("cron/c/stop", None, "").await.0, 422);
    api.post("cron/c/remove", "").await;
    assert_eq!(api.send("cron/c/run", None, "").await.0, 404);
}

#[tokio::test]
async fn a_search_by_argument_continues_after_a_full_page() {
    let api = Api::start().await;
    for order in [7, 7, 8, 7] {
        api.post("jobs", &format!(r#"{{"kind": "none", "args": {{"order": {order}}}}}"#)).await;
    }
    let path = "jobs?args=%7B%22order%22:7%7D&limit=2";
    let first = api.get(path).await;
    let found = json!([first["jobs"][0]["id"], first["jobs"][1]["id"], first["next"]]);
    assert_eq!(found, json!([4, 2, 2]));
    let second = api.get(&format!("{path}&after=2")).await;
    assert_eq!((&second["jobs"][0]["id"], &second["next"]), (&json!(1), &Value::Null));
}

#[tokio::test]
async fn a_bulk_action_selects_by_argument_across_pages() {
    let api = Api::start().await;
    let job = |n| json!({"kind": "echo", "after": "1h", "args": {"order": n % 600}});
    api.post("jobs", &json!({"jobs": Vec::from_iter((0..1_800).map(job))}).to_string()).await;
    assert_eq!(api.send("jobs/cancel", None, r#"{"args": {}}"#).await.0, 422);
    assert_eq!(api.post("jobs/cancel", r#"{"args": {"order": 7}}"#).await["changed"], 3);
    assert_eq!(api.post("jobs/delete", r#"{"args": {"order": 8}}"#).await["changed"], 0);
    assert_eq!(api.post("jobs/delete", r#"{"args": {"order": "7"}}"#).await["changed"], 3);
    api.0.stop().await;
}

#[tokio::test]
async fn a_workflow_refuses_the_options_that_only_its_steps_have() {
    let api = Api::with_order().await;
    for kind in [r#""kind": "order""#, r#""kind": "later", "workflow": true"#] {
        for (option, cause) in [(r#""tries": 2"#, "no tries"), (r#""timeout": "1s""#, "no timeout")]
        {
            let (status, problem) = api.send("jobs", None, &format!("{{{kind}, {option}}}")).await;
            assert!(status == 422 && problem.to_string().contains(cause), "{problem}");
        }
    }
}

#[tokio::test]
async fn replace_refuses_a_queue_or_tenant_that_the_waiting_job_would_not_take() {
    let api = Api::start().await;
    let job = |options: &str| {
        format!(r#"{{"kind": "echo", "unique": "k", "replace": true, "after": "1h", {options}}}"#)
    };
    let (first, moved) = (job(r#""queue": "a", "tenant": "t""#), job(r#""queue": "b""#));
    api.post("jobs", &first).await;
    for (body, cause) in [(&moved, "the queue"), (&job(r#""tenant": "u""#), "the tenant")] {
        let (status, problem) = api.send("jobs", None, body).await;
        assert!(status == 422 && problem.to_string().contains(cause), "{problem}");
    }
    for body in [&first, &job(r#""args": 2"#)] {
        assert_eq!(api.post("jobs", body).await["jobs"][0]["replaced"], true);
    }
    api.post("jobs/cancel", r#"{"ids": [1]}"#).await;
    assert_eq!(api.post("jobs", &moved).await["jobs"][0]["duplicate"], false);
}
