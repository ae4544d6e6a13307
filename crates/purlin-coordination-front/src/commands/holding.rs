//! `purlin lock` and `purlin elect`: run a command while holding a lease.
//!
//! The lease is timed on the local clock, from just before it was requested. If renewal fails, the
//! command gets `SIGTERM` early and is killed before the Raft group can grant the lease to another
//! holder. The `sentinel` process kills the command if this process is itself killed or stopped.
//! Neither can help if the whole machine pauses, so a resource that needs a single writer must
//! check the fencing token in `PURLIN_FENCE`.

mod sentinel;

use std::{
    io::IsTerminal as _,
    os::unix::process::{CommandExt as _, ExitStatusExt as _},
    pin::pin,
    process::{ExitStatus, Stdio},
    time::Duration,
};

use nix::sys::signal::Signal;
use purlin_api::locks::{LeaderReport, Observe};
use purlin_client::locks::{Grant, LockRequest};
use purlin_command::{
    Client, CommandResult, Failure, Output, Tone,
    signals::Signals,
    watching::{self, ResumeScope},
};
use purlin_services::keeper::{LeaseKeeper, LossReason, Renewal};
use tokio::{
    process::{Child, Command},
    sync::mpsc,
    time::{Instant, sleep, sleep_until},
};

use self::sentinel::Sentinel;
pub(crate) use self::sentinel::run_if_sentinel;
use super::{
    args::{ElectArgs, HoldingArgs, LockArgs},
    kv,
};

/// The longest time one request waits in the queue. The next request joins the back of the queue.
const WAIT_MAX: Duration = Duration::from_secs(600);
/// The delay before retrying after a transient refusal.
const RETRY_EVERY: Duration = Duration::from_millis(250);

pub(crate) async fn lock(client: &Client, args: &LockArgs, output: &mut Output) -> CommandResult {
    let lock = client.api()?.lock(&args.name).store(args.store.as_deref());
    let lock = if args.shared { lock.shared() } else { lock };
    let request = LeaseRequest { client, lock, description: format!("lock {:?}", args.name) };
    request.run(&args.holding, &args.command, output).await
}

pub(crate) async fn elect(client: &Client, args: &ElectArgs, output: &mut Output) -> CommandResult {
    let endpoint = Observe::new(&args.name);
    let description = format!("election {:?}", args.name);
    if args.command.is_empty() {
        let line = |leader: &LeaderReport, output: &Output| leader_line(leader, output);
        return watching::follow(
            client,
            endpoint,
            &description,
            ResumeScope::None,
            args.count,
            output,
            line,
        )
        .await;
    }
    let lock = client.api()?.campaign(&args.name, args.value.clone());
    let request = LeaseRequest { client, lock, description };
    request.run(&args.holding, &args.command, output).await
}

fn leader_line(leader: &LeaderReport, output: &Output) -> String {
    let Some(token) = leader.token else {
        return output.styled(Tone::Warning, "no leader");
    };
    let owner = leader.owner.as_deref().unwrap_or_default();
    let published = match (&leader.value, &leader.value_base64) {
        (Some(value), _) if value.is_empty() => String::new(),
        (value, base64) => format!(", value {}", kv::text(value.as_deref(), base64.as_deref())),
    };
    format!("{} leads with token {token}{published}", output.styled(Tone::Good, owner))
}

/// The lock or election to acquire.
struct LeaseRequest<'a> {
    client: &'a Client,
    lock: LockRequest,
    description: String,
}

/// A held lease, timed on the local clock.
struct Lease {
    grant: Grant,
    keeper: LeaseKeeper,
}

impl Lease {
    /// When to kill the command, unless the lease is renewed.
    fn kill_at(&self) -> Instant {
        Instant::now() + self.keeper.must_stop_in()
    }
}

impl LeaseRequest<'_> {
    async fn run(
        &self,
        holding: &HoldingArgs,
        command: &[String],
        output: &mut Output,
    ) -> CommandResult {
        // Install the signal handlers first: the command must not outlive this process.
        let mut signals = Signals::new()?;
        let acquired = async { self.acquire(holding, output).await };
        let lease = tokio::select! {
            biased;
            lease = acquired => lease?,
            // The node withdraws the queued request when the client disconnects.
            () = signals.next() => return Err(Failure::NotDone("interrupted while waiting".to_owned())),
        };
        let ended = self.hold(&lease, command, &mut signals, output).await;
        lease.grant.release().await;
        let status = ended?;
        if status.success() { Ok(()) } else { Err(Failure::Exited(exit_code(status))) }
    }

    async fn acquire(&self, holding: &HoldingArgs, output: &mut Output) -> Result<Lease, Failure> {
        let owner = holding.owner.clone().unwrap_or_else(default_owner);
        // A wait that overflows `Instant` means no deadline.
        let until = holding.wait.and_then(|wait| Instant::now().checked_add(wait));
        let mut is_waiting = false;
        loop {
            let left = until.map_or(WAIT_MAX, |until| {
                until.saturating_duration_since(Instant::now()).min(WAIT_MAX)
            });
            // The first attempt does not wait, so that the user can be shown why the command
            // blocks.
            let wait = if is_waiting { left } else { Duration::ZERO };
            let request = self.lock.clone().ttl(holding.ttl).wait(wait).owner(&owner);
            match request.grant().await.map_err(|error| self.client.failure(error)) {
                Ok(grant) => return Ok(Lease { keeper: grant.keeper(), grant }),
                Err(failure) if until.is_some_and(|until| Instant::now() >= until) => {
                    return Err(failure);
                }
                Err(Failure::Refused { code, text, .. }) if is_transient(&code) => {
                    if !is_waiting {
                        output.note(&format!("{text}; waiting"));
                    } else {
                        sleep(RETRY_EVERY).await;
                    }
                    is_waiting = true;
                }
                // If a lease was granted, it is not renewed and expires on its own.
                Err(Failure::Unknown(text)) => {
                    output.note(&text);
                    is_waiting = true;
                    sleep(RETRY_EVERY).await;
                }
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Renews the lease until it is lost. Sends the result of each renewal to `results`.
    async fn keep(
        &self,
        lease: &Lease,
        results: mpsc::UnboundedSender<CommandResult>,
    ) -> LossReason {
        let report = &|result| drop(results.send(result));
        let renew = |_timeout| async move {
            match lease.grant.renew().await.map_err(|error| self.client.failure(error)) {
                Ok(()) => Renewal::Renewed,
                Err(failure) if is_lease_ended(&failure) => Renewal::Ended,
                Err(failure) => {
                    report(Err(failure));
                    Renewal::Unknown
                }
            }
        };
        lease.keeper.keep(renew, || report(Ok(()))).await
    }

    /// Runs the command while renewing the lease. Kills the command before the lease can expire.
    async fn hold(
        &self,
        lease: &Lease,
        command: &[String],
        signals: &mut Signals,
        output: &mut Output,
    ) -> Result<ExitStatus, Failure> {
        let cannot = |description: &str, error: std::io::Error| {
            Failure::NotDone(format!("cannot start {description}: {error}"))
        };
        let mut sentinel =
            Sentinel::start(lease.kill_at()).map_err(|error| cannot("its sentinel", error))?;
        let mut child = self
            .spawn(lease, sentinel.group(), command)
            .map_err(|error| cannot(&format!("{:?}", command[0]), error))?;
        let (mut stopping, mut is_lost) = (false, false);
        // The loop below both fills and empties this channel, so it stays short.
        let (sender, mut renewals) = mpsc::unbounded_channel();
        let mut keeping = pin!(self.keep(lease, sender));
        loop {
            tokio::select! {
                biased;
                status = child.wait() => {
                    // Kill any processes that the command left in its group.
                    sentinel.signal(Signal::SIGKILL);
                    return status.map_err(Failure::not_done);
                }
                () = sleep_until(lease.kill_at()) => break,
                () = sentinel.ended() => {
                    output.note("the command's sentinel has ended; the command is killed");
                    return kill(&sentinel, &mut child).await;
                }
                reason = &mut keeping, if !is_lost => {
                    if reason == LossReason::Ended {
                        break;
                    }
                    let description = &self.description;
                    output.note(&format!("{description} cannot be renewed; sending SIGTERM to the command"));
                    if !stopping {
                        sentinel.signal(Signal::SIGTERM);
                    }
                    (stopping, is_lost) = (true, true);
                }
                () = signals.next() => {
                    sentinel.signal(if stopping { Signal::SIGKILL } else { Signal::SIGTERM });
                    stopping = true;
                }
                Some(renewal) = renewals.recv() => match renewal {
                    Ok(()) => sentinel.set_deadline(lease.kill_at()),
                    Err(failure) => output.note(failure.text().unwrap_or_default()),
                },
            }
        }
        output.note(&format!("{} is lost; the command is killed", self.description));
        kill(&sentinel, &mut child).await
    }

    fn spawn(&self, lease: &Lease, group: i32, command: &[String]) -> std::io::Result<Child> {
        let (program, args) = command.split_first().expect("clap requires a command");
        let mut command = std::process::Command::new(program);
        // Use the sentinel's process group, so that the command's descendants are killed with it. A
        // background group cannot read from the terminal.
        command.args(args).process_group(group);
        command.env("PURLIN_FENCE", lease.grant.token().to_string());
        command.env("PURLIN_LEASE", lease.grant.lease().to_string());
        if std::io::stdin().is_terminal() {
            command.stdin(Stdio::null());
        }
        let mut command = Command::from(command);
        command.kill_on_drop(true);
        command.spawn()
    }
}

async fn kill(sentinel: &Sentinel, child: &mut Child) -> Result<ExitStatus, Failure> {
    sentinel.signal(Signal::SIGKILL);
    child.wait().await.map_err(Failure::not_done)
}

fn is_transient(code: &str) -> bool {
    matches!(code, "held" | "no_leader" | "no_quorum" | "no_space" | "full" | "lease_over")
}

fn is_lease_ended(failure: &Failure) -> bool {
    matches!(failure, Failure::Refused { code, .. } if code == "lease_over")
}

fn default_owner() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    format!("{}/{}", host.trim(), std::process::id())
}

/// Returns the exit code as a shell does: the command's own code, or 128 plus the signal number.
fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}
