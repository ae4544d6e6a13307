//! `purlin node`: one node in the foreground.

mod extensions;
mod faults;

use std::{
    fs, io,
    os::fd::{AsFd as _, OwnedFd},
    path::{Path, PathBuf},
    sync::OnceLock,
};

use purlin::{
    Config, Node, Sources, Stop,
    core::{Clock as _, SystemClock},
    net::ServerCertificate,
};
use purlin_command::{CommandResult, Failure, Output, files};
use purlin_server::{HttpConfig, Token};
use tokio::signal::unix::{SignalKind, signal};

use self::faults::accept_process_faults;
pub(crate) use self::{extensions::Extensions, faults::RESTART_EXIT_CODE};
use crate::{args::NodeArgs, config, logging};

/// The released target of this module's log lines. Filters in `log.level` may name it.
const TARGET: &str = "purlin::node";

/// What a build without full optimisation says at its start.
pub(crate) const UNOPTIMISED: Option<&str> = match cfg!(debug_assertions) {
    true => Some(
        "this build is not optimised: to measure or deploy, run `cargo build --release` and use target/release/purlin",
    ),
    false => None,
};

/// Keeps the HTTP port bound until this process exits. `purlin drain` treats the closed port as the
/// sign that all ports and the data directory are free.
static HTTP_PORT: OnceLock<OwnedFd> = OnceLock::new();

pub(crate) fn run(extensions: &Extensions, args: &NodeArgs, output: &mut Output) -> CommandResult {
    let mut sources = config::sources(extensions.sources(), &args.config, Some(&args.log));
    if let Some(file) = &args.work {
        sources = sources.set("work.file", file.display().to_string(), "--work");
    }
    let config = sources.clone().check(config::extra_checks).map_err(Failure::not_done)?;
    let _traces = logging::start(&config.log, config.node.name.as_str())?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(config.node.worker_threads)
        .thread_name("purlin")
        .enable_all()
        .build()
        .map_err(|error| {
            Failure::NotDone(format!(
                "cannot start {} threads: {error}",
                config.node.worker_threads
            ))
        })?;
    let done = runtime.block_on(serve(extensions, &config, sources, args));
    // Do not wait for tasks that are still running after the drain.
    runtime.shutdown_background();
    output.flush()?;
    done
}

async fn serve(
    extensions: &Extensions,
    config: &Config,
    sources: Sources,
    args: &NodeArgs,
) -> CommandResult {
    // Handle SIGHUP now, so that a reload request does not terminate a node that is still starting.
    let _starting = signal(SignalKind::hangup())
        .map_err(|error| Failure::NotDone(format!("cannot listen for signals: {error}")))?;
    if let Err(error) = purlin_server::install_metrics() {
        tracing::warn!(target: TARGET, %error, "/metrics is unavailable");
    }
    #[cfg(feature = "otel")]
    let export_metrics = crate::otel::prepare_metrics()?;
    // Bind the HTTP port first: a node that cannot serve must not join the cluster, even briefly.
    let mut bound = purlin_server::bind(http(config)?).await.map_err(Failure::not_done)?;
    if let Some((cert, key)) = config.https_files() {
        let certificate = ServerCertificate::from_pem_files(cert, key, SystemClock::new().wall());
        bound = bound.tls(certificate.map_err(Failure::not_done)?);
    }
    let bound = extensions.modules().fold(bound, |bound, module| bound.module(module));
    let port = bound.as_fd().try_clone_to_owned().map_err(Failure::not_done)?;
    HTTP_PORT.get_or_init(|| port);
    let node = extensions
        .register(Node::builder().config(config))
        .http_addr(bound.local_addr())
        .start()
        .await
        .map_err(Failure::not_done)?;
    logging::follow(node.settings());
    node.settings().reload_with(move || sources.clone().check(config::extra_checks));
    let wants_restart = accept_process_faults(&node);
    let pid = args.config.data.as_deref().map(PidFile::write).transpose()?;
    let server = bound.loopback(config.http.loopback).follow_settings().serve(node.clone());
    #[cfg(feature = "otel")]
    export_metrics(&node);
    tracing::info!(target: TARGET, node = %node.id(), cluster = %config.cluster.name, addr = %node.cluster_addr(), http = %server.local_addr(), "node is up");
    if let Some(notice) = UNOPTIMISED {
        tracing::info!(target: TARGET, "{notice}");
    }
    if args.stop_with_stdin {
        drain_at_end_of_input(node.clone());
    }
    let stop = node
        .until_signal()
        .await
        .map_err(|error| Failure::NotDone(format!("cannot listen for signals: {error}")))?;
    server.shutdown().await;
    drop(pid);
    match stop {
        Stop::Drained if wants_restart() => Err(Failure::Exited(RESTART_EXIT_CODE)),
        Stop::Drained => {
            tracing::info!(target: TARGET, "node has left");
            Ok(())
        }
        Stop::Superseded if node.transport().is_name_refused() => Err(Failure::NotDone(format!(
            "a running voter is named {}: choose another name or stop that machine, and then delete the file \
             name-in-use in the data dir",
            node.id().name
        ))),
        Stop::Superseded => Err(Failure::NotDone(
            "a later process has taken this node's name; if none runs, \
             check that this machine's clock is not behind"
                .to_owned(),
        )),
        Stop::AtOnce => {
            Err(Failure::NotDone("stopped at once; the node did not finish draining".to_owned()))
        }
        other => Err(Failure::NotDone(format!("stopped: {other:?}"))),
    }
}

fn http(config: &Config) -> Result<HttpConfig, Failure> {
    let mut http = HttpConfig::new(config.http.bind);
    http.connections_max = config.http.connections_max;
    http.streams_max = config.http.streams_max;
    let token = token(config).map_err(|why| Failure::NotDone(format!("http.token_file: {why}")))?;
    Ok(match token {
        Some(token) => http.with_token(token),
        None => http,
    })
}

/// The token in `http.token_file`, if that is set.
///
/// # Errors
/// Describes the problem with the file, without quoting its content.
pub(crate) fn token(config: &Config) -> Result<Option<Token>, String> {
    let Some(path) = &config.http.token_file else { return Ok(None) };
    Token::from_file(path).map(Some).map_err(|error| error.to_string())
}

/// Drains the node when standard input closes. `purlin up` holds the other end of the pipe, so its
/// nodes do not outlive it.
fn drain_at_end_of_input(node: Node) {
    let (ended, end) = tokio::sync::oneshot::channel();
    // Use a dedicated thread: a blocked read on tokio's pool would prevent runtime shutdown.
    std::thread::spawn(move || {
        // Discard all input, and treat a read error as the end of input.
        drop(io::copy(&mut io::stdin().lock(), &mut io::sink()));
        ended.send(()).ok();
    });
    tokio::spawn(async move {
        if end.await.is_ok() {
            tracing::info!(target: TARGET, "the parent process has exited; draining");
            node.drain(None).await;
        }
    });
}

/// The file `DIR/pid`, which exists while the node runs.
#[derive(Debug)]
struct PidFile(PathBuf);

impl PidFile {
    fn write(dir: &Path) -> Result<Self, Failure> {
        let path = dir.join("pid");
        files::write(&path, format!("{}\n", std::process::id()).as_bytes(), files::Access::Public)
            .map_err(|error| {
                Failure::NotDone(format!("cannot write {}: {error}", path.display()))
            })?;
        Ok(Self(path))
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        // A stale pid file is harmless: readers check whether the process exists.
        drop(fs::remove_file(&self.0));
    }
}
