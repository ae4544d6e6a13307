//! The shop as a program. It uses nothing outside `shop`, so that it also builds with an earlier Purlin.

use std::{
    io,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::Parser;
use purlin::{Config, Node};
use tokio::net::TcpListener;
use tracing_subscriber::EnvFilter;

use super::{
    Failure, Release,
    outside::{self, Outside},
};

/// The variable that selects the release of the shop.
pub(crate) const RELEASE: &str = "DRILL_RELEASE";

/// The arguments after `node`, as `purlin node` has them.
#[derive(Debug, Parser)]
struct Options {
    #[arg(long)]
    config: PathBuf,
    #[arg(long, env = RELEASE)]
    release: Release,
    #[arg(long, required = true)]
    stop_with_stdin: bool,
}

/// Runs this process as a node, or as the guard of a node's program, if its arguments ask for that.
#[must_use]
pub fn run_if_node() -> Option<ExitCode> {
    if let Some(code) = purlin::programs::guarded() {
        return Some(code);
    }
    std::env::args_os().nth(1).filter(|command| command == "node")?;
    let Options { config, release, .. } = Options::parse_from(std::env::args_os().skip(1));
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).init();
    let ended =
        run(&config, release).inspect_err(|error| tracing::error!(%error, "the shop failed"));
    Some(if ended.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs one node, until it is drained or its standard input ends.
#[tokio::main(worker_threads = 2)]
async fn run(config: &Path, release: Release) -> Result<(), Failure> {
    let folder = config.ancestors().nth(2).ok_or("the file is not in the folder of a drill")?;
    let (outside, config) = (Outside::open(&outside::file(folder))?, Config::load(config)?);
    let listener = TcpListener::bind(config.http.bind).await?;
    let node = Node::builder().config(&config).http_addr(listener.local_addr()?).start().await?;
    let orphan = node.clone();
    // A plain thread, because the runtime would wait for a blocking task before the process exits.
    std::thread::spawn(move || {
        drop(io::copy(&mut io::stdin(), &mut io::sink()));
        orphan.request_stop();
    });
    super::serve(node, release, outside, listener).await
}
