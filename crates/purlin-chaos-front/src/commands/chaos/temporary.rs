//! `purlin chaos` without a subcommand: faults on a temporary cluster, and `--check`.

use std::{fs, path::Path};

use purlin_chaos::{Report, Verdict, WorkloadReport};
use purlin_command::{CommandResult, Failure, Output, files, signals::Signals};
use purlin_injector::{DURATION_MAX, Injector, Options};

use super::{conclude, print_progress, print_report};
use crate::commands::args::ChaosArgs;

/// Checks an existing history file.
pub(super) fn check(path: &Path, output: &mut Output) -> CommandResult {
    let (counts, verdict, why) = purlin_injector::check(path).map_err(Failure::NotDone)?;
    if output.is_json() {
        output
            .json(&serde_json::json!({ "verdict": verdict, "why": why, "operations": counts }))?;
    }
    let text = why.unwrap_or_else(|| {
        let (all, path) = (counts.all(), path.display());
        format!("holds: {all} operations of {path} are linearizable; no lock had two holders")
    });
    conclude(verdict, text, output)
}

pub(super) async fn run(args: &ChaosArgs, output: &mut Output) -> CommandResult {
    let options = options(args)?;
    let (folder, history) = (options.folder.clone(), options.history.clone());
    let ran = inject(options, output).await;
    // After an error, the folder is worth keeping only if a node was set up in it.
    let is_kept = args.keep
        || ran
            .as_ref()
            .map_or_else(|_| folder.join("n1").exists(), |it| it.verdict != Verdict::Holds);
    if !is_kept {
        // Ignore errors: any leftovers are in the system's temporary directory.
        fs::remove_dir_all(&folder).ok();
    } else if ran.is_err() {
        output.note(&format!("the nodes' files are in {}", folder.display()));
    }
    let mut report = ran?;
    if let Some(workload) = &mut report.workload {
        workload.history = (is_kept || args.history.is_some()).then_some(history);
        workload.folder = is_kept.then_some(folder);
        if !output.is_json() {
            print_workload(workload, args, output)?;
        }
    }
    print_report(&report, output)
}

/// Checks the arguments and creates the folder of the run.
fn options(args: &ChaosArgs) -> Result<Options, Failure> {
    if args.lasts > DURATION_MAX {
        let text = format!("--for {:?} exceeds limit {DURATION_MAX:?}", args.lasts);
        return Err(Failure::Usage(text));
    }
    let binary = std::env::current_exe()
        .map_err(|error| Failure::NotDone(format!("cannot find this program: {error}")))?;
    let folder = files::new_private_dir(&std::env::temp_dir(), "purlin-chaos-")
        .map_err(|error| Failure::NotDone(format!("cannot create a directory: {error}")))?;
    Ok(Options {
        binary,
        history: args.history.clone().unwrap_or_else(|| folder.join("history.jsonl")),
        folder,
        seed: args.seed.unwrap_or_else(|| purlin_core::Rng::from_os().next_u64() >> 32),
        duration: args.lasts,
        nodes: args.nodes.into(),
        clients: args.clients.into(),
        kinds: args.faults.clone(),
    })
}

async fn inject(options: Options, output: &mut Output) -> Result<Report, Failure> {
    let mut signals = Signals::new()?;
    let token = files::random_hex::<32>();
    let injector = Injector::start(options, &token, &mut |text| output.note(text))
        .map_err(Failure::NotDone)?;
    // With `--output json`, this form prints only its report.
    let print =
        |lines: &[String]| if output.is_json() { Ok(()) } else { print_progress(lines, output) };
    tokio::select! {
        biased;
        () = signals.next() => Err(Failure::not_done("interrupted before the run finished")),
        report = injector.run(print, Failure::NotDone) => report,
    }
}

fn print_workload(report: &WorkloadReport, args: &ChaosArgs, output: &mut Output) -> CommandResult {
    output.line(&format!("operations       {}", report.operations))?;
    let faults: Vec<String> =
        report.faults.iter().map(|(kind, times)| format!("{kind} {times}")).collect();
    output.line(&format!("faults           {}", faults.join(", ")))?;
    output.line(&format!("packets dropped  {}", report.packets_dropped))?;
    output.line(&format!("longest outage   {} ms", report.longest_silence_ms))?;
    if let Some(path) = &report.history {
        let path = path.display();
        output.line(&format!("history          {path}"))?;
        output.line(&format!("check it again   purlin chaos --check {path}"))?;
    }
    if let Some(folder) = &report.folder {
        output.line(&format!("logs of nodes    {}", folder.join("n*/log").display()))?;
    }
    let mut again = format!("purlin chaos --seed {} --for {}s", report.seed, args.lasts.as_secs());
    again.push_str(&format!(" --nodes {} --clients {}", args.nodes, args.clients));
    if !args.faults.is_empty() {
        let names: Vec<&str> = args.faults.iter().map(|kind| kind.as_str()).collect();
        again.push_str(&format!(" --faults {}", names.join(",")));
    }
    output.line(&format!("same faults      {again}"))
}
