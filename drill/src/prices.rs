//! Clerks read and change a price, which is one key. Two checkers judge whether that was linearizable.

use std::{fs, io, path::Path, process::Command};

use purlin::{chaos::Verdict, core::Rng};
use purlin_client::{Error, Outcome, Request, api::kv, keys::Txn};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::{
    checks::{Finding, Violation},
    clients::REPLY_WITHIN,
    drill::{Drill, RunReport},
    site::Name,
};

/// The file of the history, in the folder of a drill.
const HISTORY: &str = "history.jsonl";

impl Drill {
    /// Reads, writes or swaps the price, and records the operation.
    pub(crate) async fn use_price(&self, name: Name, rng: &mut Rng) {
        let (era, number) = (self.record.borrow().era(), self.record.borrow().history.len());
        let (key, value) = (format!("price/{era}"), number.to_string());
        let is_seen =
            |it: &&Value| it["key"] == key && it["outcome"] == "done" && it["succeeded"] != false;
        let seen = self.record.borrow().history.iter().rfind(is_seen).map(|it| it["value"].clone());
        let expected = seen.as_ref().and_then(Value::as_str);
        let op = ["read", "read", "write", if expected.is_some() { "cas" } else { "write" }]
            [rng.below(4)];
        let (client, start_ns) = (self.at(name), self.now().as_nanos());
        // This is the operation's record if the run ends before its reply.
        let mut line = json!({
            "client": number, "node": name, "op": op, "key": key, "value": value, "expected": expected,
            "outcome": "unknown", "start_ns": start_ns, "end_ns": start_ns,
        });
        self.record.borrow_mut().history.push(line.clone());
        let request = async {
            match (op, expected) {
                ("read", _) => {
                    let level = if self.has_stale_reads { "stale" } else { "linearizable" };
                    line["value"] =
                        match client.send(Request::to(kv::Get::new(&key).read(level), ())).await {
                            Ok(found) => String::from_utf8_lossy(&found.body).into(),
                            Err(error) if error.code() == Some("absent") => Value::Null,
                            Err(error) => return Err(error),
                        };
                }
                ("cas", Some(expected)) => {
                    let swap = Txn::default().if_value(&key, expected).put(&key, &value);
                    line["succeeded"] = client.keys().transact(&swap).await?.succeeded.into();
                }
                _ => drop(client.keys().put(&key, value.clone()).await?),
            }
            Ok::<_, Error>(())
        };
        let result = timeout(REPLY_WITHIN, request).await;
        line["end_ns"] = json!(self.now().as_nanos());
        line["outcome"] = json!(match result {
            // A reply from after a recovery says nothing about the key before it.
            Ok(Ok(())) if self.record.borrow().era() == era => "done",
            Ok(Err(error)) if error.outcome() == Outcome::NotDone => "not_done",
            _ => "unknown",
        });
        self.record.borrow_mut().history[number] = line;
    }

    pub(crate) fn write_history(&self) {
        let lines = Vec::from_iter(self.record.borrow().history.iter().map(Value::to_string));
        fs::write(self.site.folder.join(HISTORY), lines.join("\n"))
            .expect("the folder is writable");
    }
}

/// Adds the verdicts of Purlin's checker and of Porcupine on the history in `folder` to `report`.
pub(crate) fn judge(folder: &Path, report: &mut RunReport) {
    let path = folder.join(HISTORY);
    if fs::metadata(&path).map_or(true, |file| file.len() == 0) {
        return;
    }
    let ours = purlin_injector::check(&path).and_then(|(_, verdict, why)| match verdict {
        Verdict::Holds | Verdict::Violated => Ok(why),
        _ => Err(why.unwrap_or_default()),
    });
    for (judge, verdict) in [("Purlin's checker", ours), ("Porcupine", porcupine(&path))] {
        match verdict {
            Ok(None) => {}
            Ok(Some(why)) => {
                let evidence = format!("{judge}: {}", why.lines().next().unwrap_or_default());
                report.findings.push(Finding { violation: Violation::NotLinearizable, evidence });
            }
            Err(why) => report.unchecked.push(format!("{judge}: {why}")),
        }
    }
}

/// Returns why the history is not linearizable, if it is not. Fails if there is no verdict.
fn porcupine(history: &Path) -> Result<Option<String>, String> {
    let mut go = Command::new("go");
    go.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/porcupine"))
        .args(["run", "."])
        .arg(history);
    let output = go.output().map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => "it needs Go: install the package golang-go".to_owned(),
        _ => format!("cannot run go: {error}"),
    })?;
    match String::from_utf8_lossy(&output.stdout).trim() {
        "linearizable" => Ok(None),
        verdict if verdict.contains("not linearizable") => Ok(Some(verdict.to_owned())),
        _ => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
    }
}
