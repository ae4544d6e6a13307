//! `purlin chaos`: runs faults on a cluster, and prints the progress and the report.
//!
//! - `live`: the subcommands, which drive `purlin-chaos` on a running cluster
//! - `temporary`: the form without a subcommand, which drives `purlin-injector`

mod live;
mod temporary;

use purlin_chaos::{Report, Verdict};
use purlin_command::{CommandResult, Failure, Global, Output, Tone};

use super::args::ChaosArgs;

pub(crate) async fn chaos(global: &Global, args: &ChaosArgs, output: &mut Output) -> CommandResult {
    match (&args.command, &args.check) {
        (Some(_), _) if args.has_options() => {
            let why = "the options of `purlin chaos` configure a temporary cluster: omit them before a subcommand";
            Err(Failure::Usage(why.to_owned()))
        }
        (Some(command), _) => live::command(global, command, output).await,
        (None, Some(path)) => temporary::check(path, output),
        (None, None) => temporary::run(args, output).await,
    }
}

fn print_progress(lines: &[String], output: &mut Output) -> CommandResult {
    for line in lines {
        match output.is_json() {
            true => output.note(line.trim_start()),
            false => output.line(&output.sanitize(line))?,
        }
    }
    output.flush()
}

fn print_report(report: &Report, output: &mut Output) -> CommandResult {
    if output.is_json() {
        output.json(report)?;
    }
    conclude(report.verdict, report.to_string(), output)
}

/// Prints `text` as the last line of a success, or returns it as the failure that fits `verdict`.
fn conclude(verdict: Verdict, text: String, output: &mut Output) -> CommandResult {
    match verdict {
        Verdict::Passed | Verdict::Planned | Verdict::Holds => match output.is_json() {
            true => Ok(()),
            false => output.line(&output.styled(Tone::Good, &text)),
        },
        Verdict::Unknown | Verdict::Undecided => Err(Failure::Unknown(text)),
        _ => Err(Failure::NotDone(text)),
    }
}
