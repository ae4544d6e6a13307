//! Runs the example capability on real nodes, through their HTTP API and its binary.

use std::{path::Path, time::Duration};

use example_capability::{Notes, NotesCapability};
use purlin::{DevAuthority, LocalNode, Node, NodeBuilder, Sources, settings::Change};
use purlin_server::{HttpConfig, Server, Token, backup::Backup};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

type Result<T = ()> = std::result::Result<T, purlin::host::BoxError>;

const TOKEN: &str = "0123456789abcdef0123456789abcdef";

struct Member {
    node: Node,
    server: Server,
}

impl Member {
    async fn start(builder: NodeBuilder) -> Result<Self> {
        let node = builder.start().await?;
        let config = HttpConfig::new("127.0.0.1:0".parse()?).with_token(Token::new(TOKEN)?);
        let bound = purlin_server::bind(config).await?.module(example_capability::module());
        Ok(Self { server: bound.serve(node.clone()), node })
    }

    async fn alone(builder: NodeBuilder) -> Result<Self> {
        Self::start(builder.name("n1").dev(&DevAuthority::new()?)).await
    }

    /// Starts `n1` and `n2` as one cluster.
    async fn pair(n1: NodeBuilder, n2: NodeBuilder) -> Result<[Self; 2]> {
        let authority = DevAuthority::new()?;
        let n1 = Self::start(n1.name("n1").dev(&authority)).await?;
        let n2 = Self::start(n2.name("n2").dev(&authority).join([n1.node.cluster_addr()])).await?;
        for member in [&n1, &n2] {
            member.node.cluster().wait_for_members(2, Duration::from_secs(30)).await?;
        }
        Ok([n1, n2])
    }

    fn notes(&self) -> Result<&Notes> {
        Ok(self.node.capability::<NotesCapability>().ok_or("the node has no notes")?)
    }

    async fn put(&self, title: &str) -> Result {
        Ok(self.notes()?.put(self.node.host(), title, "text").await?)
    }

    async fn send(&self, method: Method, path: &str, body: Vec<u8>) -> Result<reqwest::Response> {
        let client = reqwest::Client::builder().no_proxy().build()?;
        let request = client.request(method, format!("http://{}{path}", self.server.local_addr()));
        let is_binary = path.ends_with("records");
        let kind = if is_binary { "application/octet-stream" } else { "application/json" };
        Ok(request.bearer_auth(TOKEN).header("content-type", kind).body(body).send().await?)
    }

    async fn get(&self, path: &str) -> Result<reqwest::Response> {
        self.send(Method::GET, path, Vec::new()).await
    }

    async fn post(&self, path: &str, body: Vec<u8>) -> Result<(StatusCode, Value)> {
        let response = self.send(Method::POST, path, body).await?;
        Ok((response.status(), response.json().await?))
    }

    async fn backup(&self) -> Result<Backup> {
        Ok(Backup::parse(self.get("/v1/backup").await?.error_for_status()?.bytes().await?)?)
    }

    /// Returns the problem of a refused restore, or else the report of its last batch.
    async fn restore(&self, backup: &Backup) -> Result<Value> {
        let request = json!({ "summary": backup.summary }).to_string();
        match self.post("/v1/restore", request.into()).await? {
            (StatusCode::OK, _) => {
                let mut report = Value::Null;
                for batch in &backup.data {
                    report = self.post("/v1/restore/records", batch.to_vec()).await?.1;
                }
                Ok(report)
            }
            (_, problem) => Ok(problem),
        }
    }
}

/// Runs the example's binary in `dir`. Returns its exit code and its output.
async fn run(dir: &Path, arguments: &[&str]) -> Result<(Option<i32>, String)> {
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_purlin-notes"));
    command.args(arguments).current_dir(dir).env_clear().env("HOME", dir);
    let output = command.output().await?;
    Ok((output.status.code(), String::from_utf8([output.stdout, output.stderr].concat())?))
}

fn with_notes() -> NodeBuilder {
    Node::builder().capability(NotesCapability)
}

#[test]
fn the_key_is_read_from_the_file_and_the_environment() -> Result {
    let file = Sources::new().text("[node]\nname = 'n1'\n[notes]\ncount_max = 7");
    assert!(file.clone().load().unwrap_err().to_string().contains("notes is unknown"));
    let file = file.capability::<NotesCapability>();
    let with = |value: &str| file.clone().env([("PURLIN_NOTES__COUNT_MAX".into(), value.into())]);
    for (sources, expected) in [(file.clone(), "7"), (with("9"), "9")] {
        let shown = sources.load()?.effective_settings().pop().ok_or("no keys")?;
        assert_eq!(shown.key.path(), "notes.count_max");
        assert_eq!(shown.value.as_deref(), Some(expected));
    }
    let refusal = with("0").check(|_| Vec::new()).unwrap_err().to_string();
    assert!(refusal.contains("notes.count_max is \"0\", but must be"), "{refusal}");
    Ok(())
}

#[tokio::test]
async fn another_member_lists_the_alarm_until_the_live_key_is_raised() -> Result {
    let [n1, n2] = Member::pair(with_notes(), with_notes().set("notes.count_max", "1")).await?;
    n2.put("a").await?;
    let alarm = async || -> Result<Option<Value>> {
        // A member that is slow to reply is listed as unanswered.
        for _ in 0..30 {
            let report: Value = n1.get("/v1/alarms").await?.json().await?;
            if report["unanswered"] == json!([]) {
                let mut alarms = report["alarms"].as_array().into_iter().flatten();
                return Ok(alarms.find(|alarm| alarm["code"] == "notes_full").cloned());
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Err("n2 never replied".into())
    };
    assert_eq!(alarm().await?.ok_or("no alarm")?["node"], "n2");
    n2.node.settings().change(Change::set("notes.count_max", "2")).await?;
    assert_eq!(alarm().await?, None);
    Ok(())
}

#[tokio::test]
async fn the_metric_is_scraped_with_its_help_text() -> Result {
    let member = Member::start(with_notes().name("scraped").dev(&DevAuthority::new()?)).await?;
    member.put("a").await?;
    let text = member.get("/metrics").await?.text().await?;
    assert!(text.contains("# HELP notes_stored Notes on this node"), "{text}");
    assert!(text.contains("notes_stored{node=\"scraped\"} 1"), "{text}");
    Ok(())
}

#[tokio::test]
async fn a_backup_carries_the_notes_of_all_members_to_a_new_cluster() -> Result {
    let [n1, n2] = Member::pair(with_notes(), with_notes()).await?;
    n1.put("a").await?;
    n2.put("b").await?;
    let (backup, target) = (n1.backup().await?, Member::alone(with_notes()).await?);
    assert_eq!(target.restore(&backup).await?["failed"], json!({}));
    assert!(target.notes()?.get("a").await.is_some() && target.notes()?.get("b").await.is_some());
    assert_eq!(target.restore(&backup).await?["type"], "urn:purlin:problem:not_empty");
    Ok(())
}

#[tokio::test]
async fn the_commands_carry_the_notes_in_a_file_of_format_2() -> Result {
    let (source, target) = (Member::alone(with_notes()).await?, Member::alone(with_notes()).await?);
    source.put("a").await?;
    let dir = tempfile::tempdir()?;
    std::fs::write(dir.path().join("token"), TOKEN)?;
    for (member, command) in [(&source, "backup"), (&target, "restore")] {
        let url = format!("http://{}", member.server.local_addr());
        let arguments = ["--node", url.as_str(), "--token-file", "token", command, "file"];
        let (code, output) = run(dir.path(), &arguments).await?;
        assert!(code == Some(0) && output.contains("1 capability page"), "{output}");
    }
    assert!(std::fs::read(dir.path().join("file"))?.starts_with(b"PURLINBK\x02"));
    assert!(target.notes()?.get("a").await.is_some());
    Ok(())
}

#[tokio::test]
async fn a_backup_keeps_both_texts_of_one_title() -> Result {
    let [n1, n2] = Member::pair(with_notes(), with_notes()).await?;
    n1.put("a").await?;
    n2.notes()?.put(n2.node.host(), "a", "other").await?;
    let new = Member::alone(with_notes()).await?;
    new.restore(&n1.backup().await?).await?;
    assert_eq!(json!(new.notes()?.all().await), json!({ "a": "text", "a (n2)": "other" }));
    Ok(())
}

#[tokio::test]
async fn a_backup_is_refused_while_a_member_with_notes_is_drained() -> Result {
    let [n1, n2] = Member::pair(with_notes(), with_notes()).await?;
    n2.put("a").await?;
    n2.node.shutdown().await;
    let refusal = n1.get("/v1/backup").await?.text().await?;
    assert!(refusal.contains("start n2"), "{refusal}");
    Ok(())
}

#[tokio::test]
async fn a_restore_reports_a_part_that_no_capability_takes() -> Result {
    let source = Member::alone(with_notes()).await?;
    source.put("a").await?;
    let report = Member::alone(Node::builder()).await?.restore(&source.backup().await?).await?;
    assert!(report["failed"]["capability notes"].is_string(), "{report}");
    Ok(())
}

#[tokio::test]
async fn a_member_without_the_capability_refuses_a_backup() -> Result {
    let [n1, _n2] = Member::pair(Node::builder(), with_notes()).await?;
    let problem = n1.get("/v1/backup").await?.text().await?;
    assert!(problem.contains("lacks the capability notes of n2"), "{problem}");
    Ok(())
}

#[tokio::test]
async fn an_objection_stops_a_drain_unless_it_is_forced() -> Result {
    let member = Member::alone(with_notes()).await?;
    member.put("a").await?;
    let (_, problem) = member.post("/v1/drain", b"{}".to_vec()).await?;
    assert_eq!(problem["type"], "urn:purlin:problem:notes_in_memory");
    assert!(!member.node.cluster().is_draining());
    let (status, _) = member.post("/v1/drain?force=true", b"{}".to_vec()).await?;
    assert_eq!(status, StatusCode::ACCEPTED);
    Ok(())
}

#[tokio::test]
async fn a_review_sees_the_limit() -> Result {
    let member = Member::alone(with_notes()).await?;
    let facts = member.node.review().facts().await;
    let purlin::review::Reply::Facts(own) = &facts.members[0].reply else { panic!("no facts") };
    assert!(own.limits.iter().flatten().any(|limit| limit.name == "notes.count_max"));
    Ok(())
}

#[tokio::test]
async fn a_review_suggests_a_limit_above_the_present_use() -> Result {
    let dir = tempfile::tempdir()?;
    let n1 = Member::alone(with_notes().data_dir(dir.path())).await?;
    for title in ["a", "b", "c"] {
        n1.put(title).await?;
    }
    n1.node.settings().change(Change::set("notes.count_max", "1")).await?;
    let report = n1.get("/v1/review").await?.text().await?;
    assert!(report.contains("notes.count_max = 6"), "{report}");
    Ok(())
}

#[tokio::test]
async fn a_local_node_keeps_its_notes_across_a_restart() -> Result {
    let dir = tempfile::tempdir()?;
    for expected in [None, Some("text".to_owned())] {
        let builder = LocalNode::builder().name("n1").data_dir(dir.path());
        let node = builder.capability(NotesCapability).start().await?;
        let notes = node.capability::<NotesCapability>().ok_or("the node has no notes")?;
        assert_eq!(notes.get("a").await, expected);
        notes.put(node.host(), "a", "text").await?;
        node.shutdown(Duration::ZERO).await;
    }
    Ok(())
}

#[tokio::test]
async fn the_command_writes_only_the_notes_that_its_token_is_granted() -> Result {
    let (n1, dir) = (Member::alone(with_notes()).await?, tempfile::tempdir()?);
    let url = format!("http://{}", n1.server.local_addr());
    let with = async |token: &str, arguments: &[&str]| {
        std::fs::write(dir.path().join("token"), token)?;
        run(dir.path(), &[&["--node", &url, "--token-file", "token"], arguments].concat()).await
    };
    let request = json!({ "name": "team", "role": "operate", "grants": ["modules:notes/team-"] });
    let (_, created) = n1.post("/v1/tokens", request.to_string().into()).await?;
    let limited = created["secret"].as_str().ok_or_else(|| created.to_string())?;

    assert_eq!(
        with(limited, &["notes", "put", "team-a", "hello"]).await?,
        (Some(0), String::new())
    );
    let (code, refusal) = with(limited, &["notes", "put", "other", "hello"]).await?;
    assert!(code == Some(1) && refusal.contains("modules:notes/other"), "{refusal}");
    let (_, listing) = with(TOKEN, &["notes", "ls", "--output", "json"]).await?;
    assert_eq!(serde_json::from_str::<Value>(&listing)?, json!({ "notes": { "team-a": "hello" } }));
    Ok(())
}

#[tokio::test]
async fn the_binary_shows_the_key() -> Result {
    let dir = tempfile::tempdir()?;
    std::fs::write(dir.path().join("n.toml"), "[node]\nname = 'n1'\n[notes]\ncount_max = 77")?;
    let (code, shown) = run(dir.path(), &["config", "show", "--config", "n.toml"]).await?;
    let has_key = shown.lines().any(|line| line.contains("count_max") && line.contains("77"));
    assert!(code == Some(0) && has_key, "{shown}");
    Ok(())
}

#[tokio::test]
async fn the_console_has_the_page_and_its_script() -> Result {
    let n1 = Member::alone(with_notes()).await?;
    let page = n1.get("/").await?.text().await?;
    for part in ["id=\"nav-notes\"", "id=\"page-notes\"", "src=\"./console/notes.js\""] {
        assert!(page.contains(part), "{part}");
    }
    assert!(n1.get("/console/notes.js").await?.text().await?.contains("/v1/notes"));
    Ok(())
}

#[tokio::test]
async fn completions_are_for_the_name_of_the_binary() -> Result {
    let (_, script) = run(tempfile::tempdir()?.path(), &["completions", "fish"]).await?;
    assert!(script.contains("complete -c purlin-notes "), "{script}");
    Ok(())
}
