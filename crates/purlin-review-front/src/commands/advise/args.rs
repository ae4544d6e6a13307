//! Arguments of `purlin advise`. Each question about the service is also a flag.

use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use purlin_advise::{DATA_QUESTIONS, Question, SERVICE_QUESTIONS};

const REQUIREMENTS: &str = "Requirements";

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  purlin advise                          answer the questions in a terminal
  purlin advise --load 40k --survive zone --infrastructure postgres --data orders
  purlin advise --regions 3 --data carts:kind=set,partition=write,latency=5ms
  purlin advise shop.toml --load 400k    saved answers, with one of them changed
  purlin advise --live                   what the running cluster could do without

The advice lists the answers that it assumed. The exit code is 1 if requirements contradict
each other.")]
pub(crate) struct AdviseArgs {
    /// TOML file with answers, or '-' for standard input; flags override it
    pub(crate) file: Option<PathBuf>,
    /// Read the running cluster instead of answers
    #[arg(long, conflicts_with_all = ["file", "data", "save"], conflicts_with_all = question_ids())]
    pub(crate) live: bool,
    /// Also print the path through the decision trees
    #[arg(long)]
    pub(crate) explain: bool,
    /// Print the condition and the text of one rule, such as LADDER-001
    #[arg(long, value_name = "ID", conflicts_with_all = ["file", "data", "save", "live", "explain"], conflicts_with_all = question_ids())]
    pub(crate) rule: Option<String>,
    /// Save the answers to a new TOML file
    #[arg(long, value_name = "FILE")]
    pub(crate) save: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) answers: AnswerFlags,
}

/// The answers that flags give.
#[derive(Debug)]
pub(crate) struct AnswerFlags {
    /// The ids of questions about the service, with their answers.
    pub(crate) service: Vec<(&'static str, String)>,
    pub(crate) data: Vec<String>,
}

fn question_ids() -> impl Iterator<Item = &'static str> {
    SERVICE_QUESTIONS.iter().map(|question| question.id)
}

fn long_help(question: &Question) -> String {
    format!("{}. {}", question.prompt, question.help())
}

fn data_help() -> String {
    let keys = DATA_QUESTIONS.iter().map(|it| format!("\n\n{}: {}", it.id, long_help(it)));
    format!("A data set; may be repeated. All keys are optional.{}", keys.collect::<String>())
}

impl Args for AnswerFlags {
    fn augment_args(command: Command) -> Command {
        command
            .args(SERVICE_QUESTIONS.iter().map(|question| {
                Arg::new(question.id)
                    .long(question.id)
                    .value_name("ANSWER")
                    .help(format!("{}: {}", question.prompt, question.accepted()))
                    .long_help(long_help(question))
                    .help_heading(REQUIREMENTS)
            }))
            .arg(
                Arg::new("data")
                    .long("data")
                    .value_name("NAME:KEY=VALUE,...")
                    .action(ArgAction::Append)
                    .help("A data set; may be repeated")
                    .long_help(data_help())
                    .help_heading(REQUIREMENTS),
            )
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for AnswerFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = |it: &Question| Some((it.id, matches.get_one::<String>(it.id)?.clone()));
        let data = matches.get_many("data").into_iter().flatten().cloned().collect();
        Ok(Self { service: SERVICE_QUESTIONS.iter().filter_map(given).collect(), data })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
