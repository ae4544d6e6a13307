//! `purlin review code`: distributed faults in source code.

use std::path::{Path, PathBuf};

use clap::Args;
use purlin_code_review::{Baseline, Finding, Options, Report};
use purlin_command::{
    CommandResult, Failure, Global, Output, OutputForm, Tone, files, progress::progress_bar,
};
use purlin_review::Outcome;

use super::{args::FailOn, conclude, print::labelled};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  purlin review code                              the current folder
  purlin review code lib config --fail-on high
  purlin review code --changed-since origin/main --output sarif > review.sarif
  purlin review code --write-baseline review.baseline
  purlin review code --baseline review.baseline   only the new findings

Reads Elixir, Erlang and Rust, vm.args, purlin.toml and Kubernetes manifests. It compiles nothing
and needs no cluster. --output also takes markdown, sarif and junit. The exit code is 1 if a finding
reaches --fail-on, and 2 if no file could be read or the report could not be written.

A comment on the line of a finding, or above it, accepts the finding:
  # purlin:ignore CODE-001 the caller has its own deadline")]
pub(crate) struct CodeArgs {
    /// Files and folders
    #[arg(default_value = ".", value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Exit with 1 on a finding of high confidence and at least high severity (fail), on any finding
    /// (issues), or on one of at least a severity
    #[arg(long, value_enum, value_name = "LEVEL", ignore_case = true, default_value = "fail")]
    fail_on: FailOn,
    /// Accept the findings in this file
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// Write all findings to this file, and accept them; entries of files that are not reviewed stay
    #[arg(long, value_name = "FILE", conflicts_with_all = ["baseline", "changed_since"])]
    write_baseline: Option<PathBuf>,
    /// Report only on the files that have changed since this branch left a Git revision
    #[arg(long, value_name = "REV")]
    changed_since: Option<String>,
    /// Also review tests, benchmarks and examples
    #[arg(long)]
    tests: bool,
}

pub(super) fn review(global: &Global, args: &CodeArgs, output: &mut Output) -> CommandResult {
    let baseline = args.baseline.as_deref().map(read_baseline).transpose()?;
    let mut options = Options::default();
    (options.has_tests, options.changed_since) = (args.tests, args.changed_since.clone());
    let bar = progress_bar("{bar} {pos}/{len} files", output);
    let progress = |done: usize, total: usize| {
        bar.set_length(total as u64);
        bar.set_position(done as u64);
    };
    let report = purlin_code_review::review(&args.paths, &options, &progress);
    bar.finish_and_clear();
    let mut report = report.map_err(|error| Failure::Usage(error.to_string()))?;
    // A hook may pass only tests, and that is no error.
    if report.files == 0 && (report.test_files == 0 || !report.skipped.is_empty()) {
        report.notices().iter().for_each(|(label, text)| output.note(&format!("{label} {text}")));
        return Err(Failure::Usage(
            "nothing was reviewed: found no readable Elixir, Erlang or Rust".to_owned(),
        ));
    }
    let written =
        args.write_baseline.as_deref().map(|path| write_baseline(path, &report)).transpose()?;
    written.or(baseline).unwrap_or_default().apply(&mut report);
    let is_failure = |it: &Finding| args.fail_on.is_reached_by(it.outcome(), it.severity);
    let printed = match global.output {
        OutputForm::Text => print(&report, output),
        OutputForm::Json => output.json(&report),
        OutputForm::Markdown => output.line(&report.to_markdown()),
        OutputForm::Sarif => output.json_text(&report.to_sarif()),
        OutputForm::Junit => output.line(&report.to_junit(&is_failure)),
    };
    conclude(printed, report.problems().any(is_failure), output).map_err(|failure| match failure {
        // The report could not be written. Exit code 1 would mean a finding.
        Failure::NotDone(why) => Failure::Usage(why),
        other => other,
    })
}

fn read_baseline(path: &Path) -> Result<Baseline, Failure> {
    Baseline::parse(&files::read_text(path).map_err(Failure::Usage)?)
        .map_err(|error| Failure::Usage(format!("{}: {error}", path.display())))
}

/// Replaces only another baseline, so that a mistyped path destroys no source file.
fn write_baseline(path: &Path, report: &Report) -> Result<Baseline, Failure> {
    let Ok(old) = path.exists().then(|| read_baseline(path)).transpose() else {
        return Err(Failure::Usage(format!(
            "{} exists and is no baseline: choose another file",
            path.display()
        )));
    };
    let text = old.unwrap_or_default().updated_text(report);
    std::fs::write(path, &text)
        .map_err(|error| Failure::Usage(format!("cannot write {}: {error}", path.display())))?;
    Baseline::parse(&text).map_err(Failure::not_done)
}

fn print(report: &Report, output: &mut Output) -> CommandResult {
    if report.files > 0 {
        labelled(Tone::Strong, "map", &report.map.level_text(), output)?;
    }
    for part in &report.map.parts {
        let first = part.places.first().map(ToString::to_string).unwrap_or_default();
        labelled(
            Tone::Quiet,
            "  uses",
            &format!("{}: {}, first at {first}", part.area, part.name),
            output,
        )?;
        labelled(Tone::Quiet, "", &format!("  in a partition, {}", part.partition), output)?;
    }
    for group in report.problems().collect::<Vec<_>>().chunk_by(|one, next| one.id == next.id) {
        output.line("")?;
        for it @ Finding { id, place, text, severity, confidence, .. } in group {
            let (tone, label) = if it.outcome() == Outcome::Fail {
                (Tone::Bad, "FAIL")
            } else {
                (Tone::Warning, "issue")
            };
            labelled(
                tone,
                label,
                &format!("{id} {place}: {text} ({severity}; {confidence} confidence)"),
                output,
            )?;
            labelled(Tone::Quiet, "", &format!("  {}", it.excerpt), output)?;
        }
        labelled(Tone::Quiet, "  impact", group[0].impact, output)?;
        labelled(Tone::Quiet, "  fix", group[0].fix, output)?;
    }
    for it in &report.questions {
        output.line("")?;
        labelled(
            Tone::Strong,
            "question",
            &format!("{} {} {}", it.id, it.question, it.why),
            output,
        )?;
        labelled(Tone::Quiet, "  at", &it.places_text(), output)?;
    }
    output.line("")?;
    report
        .notices()
        .iter()
        .try_for_each(|(label, text)| labelled(Tone::Warning, label, text, output))?;
    labelled(Tone::Strong, "result", &report.summary(), output)
}
