//! Samples each node's member list over time and checks the resulting history.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use crate::cluster::TOKEN;

/// One node's member list at one moment.
#[derive(Debug, Clone)]
pub(crate) struct Sample {
    pub(crate) at: Instant,
    pub(crate) host: usize,
    /// State and incarnation by member name, or the error if the request failed.
    pub(crate) reported: Result<BTreeMap<String, (String, u64)>, String>,
}

impl Sample {
    /// Queries the node at `api` in the calling thread's network namespace.
    pub(crate) fn take(host: usize, api: SocketAddr) -> Self {
        let at = Instant::now();
        let reported = get(api, "/v1/members").and_then(|body| parse(&body));
        Self { at, host, reported }
    }

    /// Whether the node lists exactly `members` members, all `alive`.
    pub(crate) fn all_alive(&self, members: usize) -> bool {
        self.reported.as_ref().is_ok_and(|reported| {
            reported.len() == members && reported.values().all(|(state, _)| state == "alive")
        })
    }

    /// Whether the sampled node reports the node on `host` as `down`.
    pub(crate) fn reports_down(&self, host: usize) -> bool {
        self.state_of(host) == Some("down")
    }

    fn state_of(&self, host: usize) -> Option<&str> {
        let (state, _) = self.reported.as_ref().ok()?.get(&name(host))?;
        Some(state)
    }
}

/// All samples taken during a fault.
#[derive(Debug, Default)]
pub(crate) struct History {
    pub(crate) samples: Vec<Sample>,
}

impl History {
    /// Returns one message per problem in the samples: a member that is missing, unexpected, or
    /// neither `alive` nor `suspect`, or a node that did not respond.
    ///
    /// A fault may make a running member suspect, but must not get it declared down.
    pub(crate) fn false_reports(&self, members: usize) -> Vec<String> {
        let mut found = Vec::new();
        for sample in &self.samples {
            match &sample.reported {
                Err(why) => found.push(format!("n{} did not answer: {why}", sample.host)),
                Ok(reported) => {
                    for host in 1..=members {
                        match sample.state_of(host) {
                            Some("alive" | "suspect") => {}
                            Some(state) => {
                                found.push(format!("n{} reported n{host} as {state}", sample.host));
                            }
                            None => found.push(format!("n{} forgot n{host}", sample.host)),
                        }
                    }
                    if reported.len() > members {
                        found.push(format!("n{} lists unknown members: {reported:?}", sample.host));
                    }
                }
            }
        }
        found
    }

    /// Formats the changes in each node's member list, one per line, for a failing test's output.
    pub(crate) fn timeline(&self, since: Instant) -> String {
        let mut text = String::new();
        let mut last: BTreeMap<usize, String> = BTreeMap::new();
        let mut samples: Vec<&Sample> = self.samples.iter().collect();
        samples.sort_by_key(|sample| sample.at);
        for sample in samples {
            let now = match &sample.reported {
                Err(why) => why.clone(),
                Ok(reported) => reported
                    .iter()
                    .map(|(name, (state, incarnation))| format!("{name}@{incarnation} {state}"))
                    .collect::<Vec<_>>()
                    .join(", "),
            };
            if last.get(&sample.host) != Some(&now) {
                let after = sample.at.saturating_duration_since(since).as_secs_f64();
                writeln!(text, "  {after:6.2} s  n{}: {now}", sample.host)
                    .expect("writing to a String cannot fail");
                last.insert(sample.host, now);
            }
        }
        text
    }
}

/// The name of the node on a host.
pub(crate) fn name(host: usize) -> String {
    format!("n{host}")
}

/// Parses a `/v1/members` response into state and incarnation by name.
fn parse(body: &str) -> Result<BTreeMap<String, (String, u64)>, String> {
    let json: serde_json::Value =
        serde_json::from_str(body).map_err(|error| format!("no JSON: {error}: {body}"))?;
    let members = json["members"].as_array().ok_or("no `members`")?;
    let mut reported = BTreeMap::new();
    for member in members {
        let name = member["name"].as_str().ok_or("a member without `name`")?;
        let state = member["state"].as_str().ok_or("a member without `state`")?;
        let incarnation = member["incarnation"].as_u64().ok_or("a member without `incarnation`")?;
        if reported.insert(name.to_owned(), (state.to_owned(), incarnation)).is_some() {
            return Err(format!("{name} is listed twice: {body}"));
        }
    }
    Ok(reported)
}

/// Sends a GET request over a plain socket, to keep the checker independent of the code under test.
fn get(api: SocketAddr, path: &str) -> Result<String, String> {
    const TIMEOUT: Duration = Duration::from_secs(20);
    let fault = |error: std::io::Error| error.to_string();
    let mut stream = TcpStream::connect_timeout(&api, TIMEOUT).map_err(fault)?;
    stream.set_read_timeout(Some(TIMEOUT)).map_err(fault)?;
    let head = format!("Host: {api}\r\nAuthorization: Bearer {TOKEN}\r\nConnection: close");
    write!(stream, "GET {path} HTTP/1.1\r\n{head}\r\n\r\n").map_err(fault)?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).map_err(fault)?;
    let (head, body) = answer.split_once("\r\n\r\n").ok_or("no HTTP answer")?;
    if !head.starts_with("HTTP/1.1 200") {
        return Err(head.lines().next().unwrap_or_default().to_owned());
    }
    if head.to_lowercase().contains("transfer-encoding: chunked") {
        return Err("the member list came in chunks".to_owned());
    }
    Ok(body.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(host: usize, states: &[&str]) -> Sample {
        let reported = states
            .iter()
            .enumerate()
            .map(|(index, state)| (name(index + 1), ((*state).to_owned(), 7)))
            .collect();
        Sample { at: Instant::now(), host, reported: Ok(reported) }
    }

    #[test]
    fn a_suspicion_does_not_count_as_down() {
        let history = History { samples: vec![sample(1, &["alive", "suspect", "alive"])] };
        assert_eq!(history.false_reports(3), Vec::<String>::new());
    }

    #[test]
    fn a_down_missing_or_unresponsive_member_is_caught() {
        let mut unresponsive = sample(3, &[]);
        unresponsive.reported = Err("connection refused".to_owned());
        let history = History {
            samples: vec![
                sample(1, &["alive", "down", "alive"]),
                sample(2, &["alive", "alive"]),
                unresponsive,
            ],
        };
        assert_eq!(
            history.false_reports(3),
            ["n1 reported n2 as down", "n2 forgot n3", "n3 did not answer: connection refused"]
        );
    }

    #[test]
    fn a_member_listed_twice_is_an_error() {
        let body = r#"{"members":[{"name":"n1","state":"alive","incarnation":1},
                                  {"name":"n1","state":"down","incarnation":2}]}"#;
        assert!(parse(body).unwrap_err().contains("listed twice"));
    }
}
