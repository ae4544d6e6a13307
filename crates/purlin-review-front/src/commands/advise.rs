//! `purlin advise`: collects requirements, or reads a running cluster, and prints the advice.

pub(super) mod args;
mod interview;
#[cfg(test)]
mod tests;

use std::{
    fmt::Display,
    fs::File,
    io::{self, IsTerminal as _, Read as _, Write as _},
    path::Path,
};

use purlin_advise::{Answers, Observation, Rule};
use purlin_api::review;
use purlin_command::{Client, CommandResult, Failure, Global, Output, Tone};
use purlin_review::{ClusterFacts, NodeFacts, Reply};
use serde_json::json;

use self::{
    args::{AdviseArgs, AnswerFlags},
    interview::Interview,
};

const FILE_BYTES_MAX: u64 = 1 << 20;

const NO_INPUT: &str = "\
no answers were given, and there is no terminal for the questions. Pass one of these:
  flags     purlin advise --load 10k --survive node --data orders:size=5GB
  a file    purlin advise answers.toml    ('-' reads standard input; `purlin new` takes --answers)
  --live    to read the running cluster
`purlin advise --help` lists the questions";

pub(crate) async fn advise(
    global: &Global,
    args: &AdviseArgs,
    output: &mut Output,
) -> CommandResult {
    if let Some(id) = &args.rule {
        let text = Rule::describe(id).map_err(usage)?;
        let is_json = output.is_json();
        return if is_json { output.json(&json!({ "text": text })) } else { print(&text, output) };
    }
    if let Some(count) = global.node.as_ref().filter(|node| node.parse::<u32>().is_ok()) {
        return Err(usage(format!(
            "--node names a node to contact; did you mean --nodes {count}?"
        )));
    }
    let mut report = if args.live {
        observe(&fetch_facts(&Client::new(global)?).await?).advise()
    } else {
        answers(args.file.as_deref(), &args.answers, args.save.as_deref(), output)?.advise()
    };
    if !args.explain {
        report.path.clear();
    }
    if output.is_json() {
        output.json_text(&report.to_json())?;
    } else {
        print(&report.to_text(), output)?;
    }
    if report.has_contradictions() {
        let text = "the requirements contradict each other: the advice lists the choices first";
        return Err(Failure::Refused { code: "contradiction".to_owned(), text: text.to_owned() });
    }
    Ok(())
}

fn usage(error: impl Display) -> Failure {
    Failure::Usage(error.to_string())
}

/// Prints `text` with its headings emphasized.
fn print(text: &str, output: &mut Output) -> CommandResult {
    text.lines().try_for_each(|line| {
        if line.starts_with(char::is_alphabetic) {
            output.line(&output.styled(Tone::Strong, line))
        } else {
            output.line(line)
        }
    })
}

/// Takes the answers from the file and the flags, or else from prompts. Saves them if requested.
pub(super) fn answers(
    file: Option<&Path>,
    flags: &AnswerFlags,
    save_to: Option<&Path>,
    output: &mut Output,
) -> Result<Answers, Failure> {
    let mut answers = file.map(read).transpose()?.unwrap_or_default();
    for (id, text) in &flags.service {
        answers.set(None, id, text).map_err(usage)?;
    }
    for data in &flags.data {
        answers.set_data(data).map_err(usage)?;
    }
    if file.is_none() && answers.is_empty() {
        if !(io::stdin().is_terminal() && io::stderr().is_terminal()) {
            return Err(usage(NO_INPUT));
        }
        let mut show = |text: &str| drop(output.program(true, text.as_bytes()));
        return Interview::new(&mut io::stdin().lock(), &mut show).run(save_to);
    }
    if let Some(path) = save_to {
        save(&answers, path).map_err(Failure::NotDone)?;
    }
    Ok(answers)
}

fn read(path: &Path) -> Result<Answers, Failure> {
    let is_stdin = path == Path::new("-");
    let name = if is_stdin { "standard input".into() } else { path.to_string_lossy() };
    let invalid = |error: &dyn Display| usage(format!("{name}: {error}"));
    let mut bytes = Vec::new();
    let mut fill = |from: &mut dyn io::Read| from.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes);
    let length = if is_stdin {
        fill(&mut io::stdin())
    } else {
        File::open(path).and_then(|mut it| fill(&mut it))
    };
    if length.map_err(|error| invalid(&error))? as u64 > FILE_BYTES_MAX {
        return Err(invalid(&format!("the answers exceed the limit of {FILE_BYTES_MAX} bytes")));
    }
    let text = purlin_core::text::decode(&bytes).map_err(|error| invalid(&error))?;
    if text.is_empty() {
        return Err(invalid(&"no answers found: write lines such as load = \"10k\""));
    }
    Answers::from_toml(&text).map_err(|error| invalid(&error))
}

/// Writes the answers to a new file. An existing file is never replaced.
fn save(answers: &Answers, path: &Path) -> Result<(), String> {
    File::create_new(path)
        .and_then(|mut file| file.write_all(answers.to_toml().as_bytes()))
        .map_err(|error| format!("cannot save to {}: {error}; choose another path", path.display()))
}

async fn fetch_facts(client: &Client) -> Result<ClusterFacts, Failure> {
    let body = client.find(review::GetFacts::new()).await?.unwrap_or_default();
    ClusterFacts::from_json(&body).map_err(Failure::not_done)
}

fn observe(facts: &ClusterFacts) -> Observation {
    let mut cluster = Observation::default();
    let mut regions = Vec::new();
    for member in &facts.members {
        cluster.nodes += 1;
        if member.region.is_some() && !regions.contains(&&member.region) {
            regions.push(&member.region);
            cluster.regions += 1;
        }
        let Reply::Facts(node) = &member.reply else {
            cluster.unanswered += 1;
            continue;
        };
        cluster.unanswered += u64::from(!knows_its_use(node));
        cluster.used.extend(node.used.iter().flatten().cloned());
        cluster.uptime_minutes = cluster.uptime_minutes.max(node.uptime_ms.unwrap_or(0) / 60_000);
        let longest = node.round_trips_us.iter().flatten().map(|(_, micros)| *micros).max();
        cluster.round_trip_us = cluster.round_trip_us.max(longest);
        for main in node.groups.iter().flatten().filter(|group| group.name == "main") {
            cluster.voters = cluster.voters.max(main.voters.len() as u64);
        }
    }
    cluster
}

/// A Raft member without a leader may not have applied its log, so it can wrongly appear empty.
fn knows_its_use(node: &NodeFacts) -> bool {
    let has_leaders = node.groups.iter().flatten().all(|group| group.leader.is_some());
    node.used.as_ref().is_some_and(|used| has_leaders || used.iter().any(|it| it == "coordination"))
}
