//! The `purlin` binary: a ready-made node, and client commands for running nodes.

mod advise;
mod args;
mod audit;
mod backup;
mod cache;
mod catalogue;
mod cert;
mod chaos;
mod client;
mod config;
mod context;
mod drain;
mod ephemeral;
mod events;
mod exit;
mod fields;
mod files;
mod flag;
mod forget;
mod holding;
#[cfg(target_os = "linux")]
mod init;
mod jobs;
mod join;
mod kv;
mod listing;
mod logging;
mod man;
mod members;
mod names;
mod node;
#[cfg(feature = "otel")]
mod otel;
mod output;
mod ping;
mod presence;
mod programs;
mod publish;
mod raft;
mod replicated;
mod review;
mod settings;
mod signals;
mod state;
mod status;
mod subscribe;
mod supervisor;
mod support_bundle;
mod terminal;
mod token;
mod top;
mod up;
mod watching;

use std::process::ExitCode;

use futures_util::future::LocalBoxFuture;

use self::{
    args::{Cli, Command, OutputForm, RaftCommand},
    client::Client,
    exit::{CommandResult, Failure},
    output::Output,
};

fn main() -> ExitCode {
    // Check this first: a node re-executes this binary as the guard of each program that it runs.
    if let Some(code) = purlin::programs::guarded() {
        return code;
    }
    // `lock` and `elect` likewise re-execute this binary as the sentinel of their command.
    if let Some(code) = holding::run_if_sentinel() {
        return code;
    }
    #[cfg(target_os = "linux")]
    if let Some(code) = init::run_if_pid_1() {
        return code;
    }
    let cli = match args::parse(std::env::args_os()) {
        Ok(cli) => cli,
        Err(error) => return report_usage(&error),
    };
    let mut output = Output::new(cli.global.output);
    let done = run(&cli, &mut output).and_then(|()| output.flush());
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            // Output produced before the failure is still valid.
            drop(output.flush());
            output.failure(&failure);
            failure.code()
        }
    }
}

/// Prints a usage error or the requested help, and returns the exit code.
fn report_usage(error: &clap::Error) -> ExitCode {
    let is_error = error.use_stderr();
    if is_error && args::wants_json(std::env::args_os()) {
        let text = error.render().to_string();
        let text = text.strip_prefix("error: ").unwrap_or(&text).trim_end();
        let failure = Failure::Usage(text.to_owned());
        Output::new(OutputForm::Json).failure(&failure);
        return failure.code();
    }
    // The output stream may be closed, and there is nowhere to report that.
    drop(error.print());
    if is_error { ExitCode::from(2) } else { ExitCode::SUCCESS }
}

fn run(cli: &Cli, output: &mut Output) -> CommandResult {
    match &cli.command {
        Command::Node(args) => node::run(args, output),
        Command::Join(args) => {
            let node = on_runtime(join::prepare(&cli.global, args, output))?;
            if args.no_start { Ok(()) } else { node::run(&node, output) }
        }
        Command::Context(command) => context::run(&cli.global, command, output),
        Command::Config(command) => config::run(command, output),
        Command::Cert(command) => cert::run(command, output),
        // This command works on the files of a stopped node, so it needs no client.
        Command::Raft(RaftCommand::Log(command)) => raft::log(command, output),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut args::command(), "purlin", &mut script);
            output.bytes_line(&script)
        }
        Command::Man { dir } => man::write_pages(dir, output),
        Command::Up(args) => on_runtime(up::up(args, cli.global.cluster.as_deref(), output)),
        Command::Chaos(args) => on_runtime(chaos::chaos(&cli.global, args, output)),
        Command::Status => on_runtime(status::status(&Client::new(&cli.global)?, output)),
        Command::Top(args) => on_runtime(top::top(&Client::new(&cli.global)?, args, output)),
        Command::SupportBundle(args) => {
            on_runtime(support_bundle::support_bundle(&Client::new(&cli.global)?, args, output))
        }
        Command::Review(args) => on_runtime(review::review(&cli.global, args, output)),
        Command::Advise(args) => on_runtime(advise::advise(&cli.global, args, output)),
        Command::Members(args) => {
            on_runtime(members::members(&Client::new(&cli.global)?, args, output))
        }
        Command::Settings(command) => {
            on_runtime(settings::settings(&Client::new(&cli.global)?, command, output))
        }
        Command::Ping(args) => on_runtime(ping::ping(&Client::new(&cli.global)?, args, output)),
        Command::Drain(args) => on_runtime(drain::drain(&Client::new(&cli.global)?, args, output)),
        Command::Forget(args) => {
            on_runtime(forget::forget(&Client::new(&cli.global)?, args, output))
        }
        Command::Backup(args) => {
            on_runtime(backup::backup(&Client::new(&cli.global)?, args, output))
        }
        Command::Token(command) => {
            on_runtime(token::token(&Client::new(&cli.global)?, command, output))
        }
        Command::Audit(command) => on_runtime(audit::audit(&cli.global, command, output)),
        Command::Restore(args) => on_runtime(backup::restore(&cli.global, args, output)),
        Command::Events(args) => {
            on_runtime(events::events(&Client::new(&cli.global)?, args, output))
        }
        Command::Pub(args) => {
            on_runtime(publish::publish(&Client::new(&cli.global)?, args, output))
        }
        Command::Counter(command) => {
            on_runtime(replicated::counter(&Client::new(&cli.global)?, command, output))
        }
        Command::Set(command) => {
            on_runtime(replicated::set(&Client::new(&cli.global)?, command, output))
        }
        Command::Map(command) => {
            on_runtime(replicated::map(&Client::new(&cli.global)?, command, output))
        }
        Command::Register(command) => {
            on_runtime(replicated::register(&Client::new(&cli.global)?, command, output))
        }
        Command::Switch(command) => {
            on_runtime(replicated::switch(&Client::new(&cli.global)?, command, output))
        }
        Command::Text(command) => {
            on_runtime(replicated::text(&Client::new(&cli.global)?, command, output))
        }
        Command::State(command) => {
            on_runtime(catalogue::catalogue(&Client::new(&cli.global)?, command, output))
        }
        Command::Ephemeral(command) => {
            on_runtime(ephemeral::ephemeral(&Client::new(&cli.global)?, command, output))
        }
        Command::Kv(command) => on_runtime(kv::kv(&Client::new(&cli.global)?, command, output)),
        Command::Lock(args) => on_runtime(holding::lock(&Client::new(&cli.global)?, args, output)),
        Command::Elect(args) => {
            on_runtime(holding::elect(&Client::new(&cli.global)?, args, output))
        }
        Command::Cache(command) => {
            on_runtime(cache::cache(&Client::new(&cli.global)?, command, output))
        }
        Command::Registry(command) => {
            on_runtime(names::registry(&Client::new(&cli.global)?, command, output))
        }
        Command::Groups(command) => {
            on_runtime(names::groups(&Client::new(&cli.global)?, command, output))
        }
        Command::Raft(command) => {
            on_runtime(raft::raft(&Client::new(&cli.global)?, command, output))
        }
        Command::Presence(command) => {
            on_runtime(presence::presence(&Client::new(&cli.global)?, command, output))
        }
        Command::Supervisor(command) => {
            on_runtime(supervisor::supervisor(&cli.global, command, output))
        }
        Command::Run(args) => on_runtime(programs::run(&Client::new(&cli.global)?, args, output)),
        Command::Ps(args) => on_runtime(programs::ps(&Client::new(&cli.global)?, args, output)),
        Command::Logs(args) => on_runtime(programs::logs(&Client::new(&cli.global)?, args, output)),
        Command::Stop(args) => on_runtime(programs::stop(&Client::new(&cli.global)?, args, output)),
        Command::Jobs(command) => {
            on_runtime(jobs::jobs(&Client::new(&cli.global)?, command, output))
        }
        Command::Cron(command) => {
            on_runtime(jobs::cron(&Client::new(&cli.global)?, command, output))
        }
        Command::Workflows(command) => {
            on_runtime(jobs::workflows(&Client::new(&cli.global)?, command, output))
        }
        Command::Flag(command) => {
            on_runtime(flag::flag(&Client::new(&cli.global)?, command, output))
        }
        Command::Sub(args) => {
            on_runtime(subscribe::subscribe(&Client::new(&cli.global)?, args, output))
        }
    }
}

/// Runs a client command on a single-threaded runtime. A node builds its own multi-threaded one.
fn on_runtime<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    block_on(Box::pin(work))
}

/// Takes a boxed future, so that the runtime's code is not compiled once per command.
fn block_on<T>(work: LocalBoxFuture<'_, Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::NotDone(format!("cannot start: {error}")))?;
    let done = runtime.block_on(work);
    // A thread may be blocked reading a terminal; it must not keep the process alive.
    runtime.shutdown_background();
    done
}
