//! Reports a node's state to its service manager, with the protocol of `sd_notify(3)`.
//!
//! The `sd-notify` crate sends with a blocking call, which would stall a worker thread while the
//! manager is busy.

use std::{
    convert::Infallible,
    env,
    ffi::OsStr,
    future::pending,
    io,
    os::unix::net::{self, SocketAddr},
    time::Duration,
};

use purlin_cluster::{DrainProgress, Phase, State, View};
use tokio::{net::UnixDatagram, time::timeout};

use super::Node;

/// How often a stopping node extends the manager's stop timeout.
const EXTEND_EVERY: Duration = Duration::from_secs(1);

/// How long a node may need after it has left, without the grace period of programs. It stops its
/// processes, closes its storage and lets open HTTP requests finish.
const EXIT_WITHIN: Duration = Duration::from_secs(30);

/// Sends notifications to the socket in `NOTIFY_SOCKET`, if that is set. Never returns.
pub(super) async fn report(node: &Node) -> Infallible {
    if let Some(socket) = env::var_os("NOTIFY_SOCKET").filter(|socket| !socket.is_empty())
        && let Err(error) = Box::pin(report_to(&socket, node)).await
    {
        tracing::warn!(%error, ?socket, "cannot notify the service manager at NOTIFY_SOCKET");
    }
    pending().await
}

async fn report_to(socket: &OsStr, node: &Node) -> io::Result<()> {
    let manager = address(socket)?;
    tokio::select! {
        biased;
        error = report_running(&manager, node) => return error.map(|never| match never {}),
        () = node.stop_requested() => {}
    }
    report_stopping(&manager, node).await;
    Ok(())
}

/// Reports readiness, then the number of members whenever it changes.
///
/// Readiness does not wait for other members. Otherwise the first node of a cluster could not start.
async fn report_running(manager: &SocketAddr, node: &Node) -> io::Result<Infallible> {
    let mut views = node.cluster().watch();
    let mut status = running_status(&views.view());
    send(manager, &format!("READY=1\nSTATUS={status}\n")).await?;
    loop {
        let next = running_status(&*views.changed().await);
        if next != status {
            status = next;
            // A lost status is harmless, and must not end the reports.
            send(manager, &format!("STATUS={status}\n")).await.ok();
        }
    }
}

/// Extends the stop timeout until the node has left, which the drain deadline bounds. A node that
/// hangs afterwards is killed by the manager.
async fn report_stopping(manager: &SocketAddr, node: &Node) {
    let mut progress = node.cluster().drain_progress();
    let mut first_line = "STOPPING=1\n";
    loop {
        let has_left = node.cluster().has_left();
        let status = stopping_status(&progress.borrow_and_update(), has_left);
        let extension = (EXIT_WITHIN + longest_grace(node)).as_micros();
        let message = format!("{first_line}STATUS={status}\nEXTEND_TIMEOUT_USEC={extension}\n");
        if send(manager, &message).await.is_ok() {
            first_line = "";
        }
        if has_left || matches!(timeout(EXTEND_EVERY, progress.changed()).await, Ok(Err(_))) {
            return;
        }
    }
}

#[cfg(feature = "programs")]
fn longest_grace(node: &Node) -> Duration {
    let programs = node.host().started::<purlin_programs::ProgramsCapability>();
    programs.map_or(Duration::ZERO, |programs| programs.longest_local_grace())
}

#[cfg(not(feature = "programs"))]
fn longest_grace(_: &Node) -> Duration {
    Duration::ZERO
}

fn running_status(view: &View) -> String {
    let members = view.members.iter().filter(|member| member.state != State::Left).count();
    format!("{}: {} of {members} members alive", view.me.name, view.alive().count())
}

fn stopping_status(progress: &DrainProgress, has_left: bool) -> String {
    match progress.phase {
        _ if has_left => "left the cluster, stopping processes".to_owned(),
        Phase::Serving => "stopping".to_owned(),
        Phase::Finishing => format!("draining: finishing {} requests", progress.in_flight),
        phase => format!("draining: {phase}"),
    }
}

/// Parses `NOTIFY_SOCKET`: a path, or `@` and a name in the abstract namespace.
fn address(socket: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = socket.as_encoded_bytes().strip_prefix(b"@") {
        use std::os::linux::net::SocketAddrExt as _;
        return SocketAddr::from_abstract_name(name);
    }
    SocketAddr::from_pathname(socket)
}

/// Sends one notification. Connects each time, because the manager may have replaced its socket.
async fn send(manager: &SocketAddr, message: &str) -> io::Result<()> {
    let socket = net::UnixDatagram::unbound()?;
    socket.connect_addr(manager)?;
    socket.set_nonblocking(true)?;
    match socket.send(message.as_bytes()) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            UnixDatagram::from_std(socket)?.send(message.as_bytes()).await.map(drop)
        }
        sent => sent.map(drop),
    }
}
