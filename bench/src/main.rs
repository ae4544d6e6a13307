//! Benchmarks Purlin against baseline systems, with the same workload in the same run on the same
//! machine.
//!
//! Absolute figures depend mostly on the machine, so rows report the ratio of Purlin to a baseline
//! (a "peer" in the code and the table). Each contender runs in its own processes, and their rounds
//! are interleaved.
//!
//! Reading order: [`case`] defines the types. The topic modules ([`local`], [`remote`], [`pubsub`],
//! [`idle`], [`pure`], [`log`], [`replica`], [`presence`], [`membership`], [`simulator`]) define
//! the rows. [`run`] measures them, [`deployment`] drives the processes, and [`peers`] holds the
//! baselines. `docs/benchmarks.md` explains each row and how the comparison is kept fair.

mod adder;
mod arrivals;
mod backup;
mod beam;
mod broadcast;
mod caches;
mod case;
mod cells;
mod chart;
mod children;
mod compare;
mod deployment;
mod detectors;
mod documents;
mod events;
mod failure;
mod growth;
mod guard;
mod handshake;
mod harness;
mod http_keys;
mod idle;
mod job_failover;
mod job_history;
mod load;
mod local;
mod log;
mod machine;
mod membership;
mod mesh;
mod nodes;
mod peers;
mod pipelines;
mod presence;
mod progress;
mod pubsub;
mod pure;
mod raft;
mod registry;
mod remote;
mod replacement;
mod replica;
mod report;
mod run;
mod shards;
mod simulator;
mod soak;
mod stats;
mod streams;
mod tables;
mod tail;
mod telemetry;
mod work;
mod worker;

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::slice;
use std::time::Duration;

use clap::Parser;
// The Plumtree sources that `broadcast` includes expect it here.
use purlin_pubsub::TOPIC_BYTES_MAX;

use crate::case::Case;
use crate::failure::Failure;
use crate::harness::Harness;
use crate::machine::Machine;
use crate::progress::Progress;
use crate::report::Row;
use crate::run::{Effort, run};
use crate::worker::{Arguments, Role, run_role};

/// Benchmarks purlin against comparable systems and prints a table of ratios.
///
/// Exit code: 0 if every measured row meets its target (the bar column), 1 if a row misses it, 2 if
/// a row could not be measured. With --compare, 1 means that a row became slower.
#[derive(Debug, Parser)]
#[command(name = "bench", version)]
struct Cli {
    /// Only cases or rows whose name contains NAME; may be repeated
    #[arg(long, value_name = "NAME")]
    only: Vec<String>,
    /// Write the rows as a JSON array to FILE
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Draw the headline rows as an SVG chart in FILE
    #[arg(long, value_name = "FILE", conflicts_with_all = ["compare", "soak"])]
    chart: Option<PathBuf>,
    /// List the cases and rows without measuring
    #[arg(long)]
    list: bool,
    /// Run fewer and shorter rounds
    #[arg(long)]
    quick: bool,
    /// Rounds per contender [default: 7, or 3 with --quick]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1_000))]
    rounds: Option<u16>,
    /// Duration of the one-way partition in the row raft-one-way-cut; its target is meant for 600
    #[arg(long, value_name = "SECONDS", default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    cut_seconds: u64,
    /// Runs of the case job-kill; each kills one of three nodes and takes about seven seconds
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    kills: u16,
    /// Run only the soak, a steady load on all capabilities, for 1 to 1440 whole minutes; its limits are meant for 60
    #[arg(long, value_name = "MINUTES", conflicts_with_all = ["only", "compare"], value_parser = clap::value_parser!(u16).range(1..=1_440))]
    soak: Option<u16>,
    /// Name the rows that are slower than at the git revision REV; needs `cargo xtask bench`, which builds REV
    #[arg(long, value_name = "REV", conflicts_with_all = ["json", "list"])]
    compare: Option<String>,
    /// Internal: the bench program of the revision that --compare names
    #[arg(long, hide = true, requires = "compare")]
    compare_program: Option<PathBuf>,
    /// Internal: the role and arguments of a contender's subprocess
    #[arg(long, hide = true, num_args = 1.., allow_hyphen_values = true)]
    role: Vec<String>,
}

/// Returns all cases in table order. Add new topic modules here.
fn cases() -> Vec<Case> {
    [
        local::cases(),
        remote::cases(),
        telemetry::cases(),
        pubsub::cases(),
        idle::cases(),
        growth::cases(),
        streams::cases(),
        pure::cases(),
        guard::cases(),
        handshake::cases(),
        replica::cases(),
        documents::cases(),
        caches::cases(),
        presence::cases(),
        registry::cases(),
        children::cases(),
        log::cases(),
        raft::cases(),
        http_keys::cases(),
        work::cases(),
        job_failover::cases(),
        job_history::cases(),
        events::cases(),
        tables::cases(),
        pipelines::cases(),
        tail::cases(),
        membership::cases(),
        broadcast::cases(),
        shards::cases(),
        replacement::cases(),
        backup::cases(),
        cells::cases(),
        beam::cases(),
        mesh::cases(),
        detectors::cases(),
        simulator::cases(),
        soak::cases(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

/// Looks up a subprocess role by name.
fn role(name: &str) -> Option<Role> {
    [
        local::ROLES,
        remote::ROLES,
        telemetry::ROLES,
        pubsub::ROLES,
        presence::ROLES,
        pure::ROLES,
        peers::ROLES,
        registry::ROLES,
        children::ROLES,
        log::ROLES,
        raft::ROLES,
        replacement::ROLES,
        backup::ROLES,
        job_failover::ROLES,
        job_history::ROLES,
        work::ROLES,
        events::ROLES,
        tables::ROLES,
        pipelines::ROLES,
        load::ROLES,
        caches::ROLES,
        documents::ROLES,
        http_keys::ROLES,
    ]
    .into_iter()
    .flatten()
    .find(|(known, _)| *known == name)
    .map(|&(_, role)| role)
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    if let Some((name, arguments)) = cli.role.split_first() {
        return match role(name) {
            Some(role) => run_role(role, &Arguments(arguments.to_vec())),
            None => ExitCode::from(2),
        };
    }
    let progress = Progress::new();
    match bench(&cli, &progress) {
        Ok(code) => code,
        Err(failure) => {
            progress.note(&format!("bench: {failure}"));
            ExitCode::from(2)
        }
    }
}

fn bench(cli: &Cli, progress: &Progress) -> Result<ExitCode, Failure> {
    let mut cases = cases();
    cases.retain(|case| (case.name() == "soak") == cli.soak.is_some());
    check_names(&cases, &cli.only)?;
    cases.retain(|case| !wanted_rows(case, &cli.only).is_empty());
    if cli.list {
        return list(&cases).map(|()| ExitCode::SUCCESS);
    }
    if let Some(revision) = &cli.compare {
        return compare(cli, revision, progress);
    }
    let mut wanted = cases.iter().flat_map(|case| wanted_rows(case, &cli.only));
    if cli.chart.is_some() && !wanted.any(chart::is_headline) {
        return Err(Failure::Role("--only selects no headline row for --chart".to_owned()));
    }
    cli.json.iter().chain(&cli.chart).try_for_each(|file| check_writable(file))?;
    let effort = effort(cli);
    let machine = Machine::sample();
    let mut harness = Harness::open(Duration::from_secs(cli.cut_seconds), cli.kills)?;
    harness.soak_minutes = cli.soak.unwrap_or(0);
    let (mut rows, mut unmeasured) = (Vec::<Row>::new(), Vec::new());
    for case in &cases {
        let wanted = wanted_rows(case, &cli.only);
        match run(case, &wanted, &harness, effort, progress) {
            Ok(measured) => rows.extend(measured),
            Err(failure) => {
                progress.note(&format!("{} could not be measured: {failure}", case.name()));
            }
        }
        unmeasured
            .extend(wanted.into_iter().filter(|&name| rows.iter().all(|row| row.name != name)));
    }
    progress.note("");
    let has_rounds = cases.iter().any(|case| matches!(case, Case::Comparison(_)));
    show(&rows, &machine, has_rounds.then_some(effort))?;
    if !unmeasured.is_empty() {
        print(&format!("not measured: {}\n", unmeasured.join(", ")))?;
    }
    if let Some(file) = &cli.json {
        let json = serde_json::to_string_pretty(&rows).map_err(Failure::role("writing JSON"))?;
        write(file, &(json + "\n"))?;
    }
    if let Some(file) = &cli.chart {
        write(file, &chart::svg(&rows))?;
    }
    Ok(match (unmeasured.len(), rows.iter().all(|row| row.holds)) {
        (0, true) => ExitCode::SUCCESS,
        (0, false) => ExitCode::from(1),
        _ => ExitCode::from(2),
    })
}

/// Refuses a name in `only` that selects no row, because a check with that name would always pass.
fn check_names(cases: &[Case], only: &[String]) -> Result<(), Failure> {
    let selects = |name| cases.iter().any(|it| !wanted_rows(it, slice::from_ref(name)).is_empty());
    match only.iter().find(|name| !selects(name)) {
        None => Ok(()),
        Some(name) if name.starts_with("soak") => {
            Err(Failure::Role("the soak runs only with --soak MINUTES".to_owned()))
        }
        Some(name) => {
            Err(Failure::Role(format!("no case or row is called {name}; --list names them")))
        }
    }
}

/// Fails before a long run if its result could not be written. Keeps the file's content.
fn check_writable(file: &Path) -> Result<(), Failure> {
    let opened = fs::OpenOptions::new().create(true).append(true).open(file);
    opened.map(drop).map_err(Failure::os(format!("writing {}", file.display())))
}

fn compare(cli: &Cli, revision: &str, progress: &Progress) -> Result<ExitCode, Failure> {
    let Some(program) = &cli.compare_program else {
        let advice =
            format!("{revision} is not built: run `cargo xtask bench --compare {revision}`");
        return Err(Failure::Role(advice));
    };
    // Every revision since release 0.1.1 has these options.
    let mut options = vec![
        format!("--rounds={}", effort(cli).rounds),
        format!("--cut-seconds={}", cli.cut_seconds),
        format!("--kills={}", cli.kills),
    ];
    options.extend(cli.quick.then(|| "--quick".to_owned()));
    let machine = Machine::sample();
    let is_wanted = |case: &str, row: &str| is_selected(&cli.only, case, row);
    let changes = compare::run(revision, program, &options, is_wanted, progress)?;
    progress.note("");
    let (table, summary) = (changes.table(revision), changes.summary(revision));
    print(&format!("{table}\n{}\n{summary}\n", machine.line()))?;
    Ok(ExitCode::from(changes.exit_code()))
}

fn effort(cli: &Cli) -> Effort {
    let (rounds, round) =
        if cli.quick { (3, Duration::from_millis(150)) } else { (7, Duration::from_millis(600)) };
    Effort { rounds: cli.rounds.map_or(rounds, usize::from), round, quick: cli.quick }
}

/// Returns the rows of `case` that `only` selects, by row name or case name.
fn wanted_rows(case: &Case, only: &[String]) -> Vec<&'static str> {
    let rows = case.rows().into_iter().map(|(row, _)| row);
    rows.filter(|row| is_selected(only, case.name(), row)).collect()
}

fn is_selected(only: &[String], case: &str, row: &str) -> bool {
    only.is_empty() || only.iter().any(|name| case.contains(name) || row.contains(name))
}

fn list(cases: &[Case]) -> Result<(), Failure> {
    let mut text = String::new();
    for case in cases {
        text.push_str(&format!("{}: {}\n", case.name(), case.about()));
        for (row, bar) in case.rows() {
            text.push_str(&format!("  {row:<24} {bar}\n"));
        }
    }
    print(&text)
}

fn show(rows: &[Row], machine: &Machine, rounds: Option<Effort>) -> Result<(), Failure> {
    let bars = rows.iter().filter(|row| row.has_bar()).count();
    let missed: Vec<&str> = rows.iter().filter(|row| !row.holds).map(|row| row.name).collect();
    let verdict = if rows.is_empty() {
        "nothing was measured".to_owned()
    } else if bars == 0 {
        "no row has a bar".to_owned()
    } else if missed.is_empty() {
        format!("all {bars} bars hold")
    } else {
        format!("{} of {bars} bars missed: {}", missed.len(), missed.join(", "))
    };
    let how = match rounds {
        Some(Effort { rounds, round, .. }) => format!(
            "medians of {rounds} interleaved rounds of about {} ms; ±% is half the range of the rounds",
            round.as_millis()
        ),
        None => "the worst reading of each row; ±% is half the range of its readings".to_owned(),
    };
    print(&format!("{}\n{how}\n{}\n{verdict}\n", report::table(rows), machine.line()))
}

fn print(text: &str) -> Result<(), Failure> {
    std::io::stdout().lock().write_all(text.as_bytes()).map_err(Failure::os("printing"))
}

fn write(file: &Path, text: &str) -> Result<(), Failure> {
    fs::write(file, text).map_err(Failure::os(format!("writing {}", file.display())))
}

#[cfg(test)]
mod tests {
    use super::{Case, Cli, cases, check_names, wanted_rows};
    use clap::CommandFactory as _;
    use std::collections::BTreeSet;

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }

    #[test]
    fn rows_are_selected_by_row_or_case_name() {
        let cases = cases();
        let case = cases.iter().find(|case| case.name() == "local-call").unwrap();
        assert_eq!(wanted_rows(case, &["local-call-floor".into()]), ["local-call-floor"]);
        assert_eq!(wanted_rows(case, &["local".into()]).len(), case.rows().len());
        assert!(wanted_rows(case, &["pubsub".into()]).is_empty());
    }

    #[test]
    fn a_name_without_a_row_is_refused_beside_a_valid_one() {
        let error = check_names(&cases(), &["jump".into(), "nosuch".into()]).unwrap_err();
        assert!(error.to_string().contains("nosuch"), "{error}");
    }

    #[test]
    fn row_names_are_unique() {
        let cases = cases();
        let names: Vec<&str> =
            cases.iter().flat_map(|case| case.rows()).map(|(name, _)| name).collect();
        assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), names.len(), "{names:?}");
    }

    #[test]
    fn every_row_names_only_peers_of_its_case() {
        for case in cases() {
            let Case::Comparison(comparison) = case else {
                continue;
            };
            let peers: Vec<&str> =
                comparison.contenders.iter().skip(1).map(|contender| contender.name).collect();
            for row in comparison.rows {
                assert!(
                    !row.peers.is_empty() && row.peers.iter().all(|name| peers.contains(name)),
                    "{}",
                    row.name
                );
            }
        }
    }
}
