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
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use nix::sys::signal::Signal;
use purlin::core::{Clock, SystemClock};
use purlin_server::shapes::{GrantReport, LeaderReport, ReleasedReport};
use purlin_services::keeper::{LeaseKeeper, LossReason, Renewal, renewal_interval, usable_for};
use reqwest::Method;
use tokio::{
    process::{Child, Command},
    sync::mpsc,
    time::{Instant, sleep, sleep_until, timeout},
};

use self::sentinel::Sentinel;
pub(crate) use self::sentinel::run_if_sentinel;
use crate::{
    args::{ElectArgs, HoldingArgs, LockArgs},
    client::{Client, segment},
    exit::{CommandResult, Failure},
    kv,
    output::{Output, Tone},
    signals::Signals,
    watching::{self, ResumeScope},
};

/// The longest time one request waits in the queue. The next request joins the back of the queue.
const WAIT_MAX: Duration = Duration::from_secs(600);
/// The response timeout, in addition to the request's wait in the queue.
const RESPONSE_WITHIN: Duration = Duration::from_secs(15);
/// The delay before retrying after a transient refusal.
const RETRY_EVERY: Duration = Duration::from_millis(250);
/// The timeout for releasing a lease.
const RELEASE_WITHIN: Duration = Duration::from_secs(5);

pub(crate) async fn lock(client: &Client, args: &LockArgs, output: &mut Output) -> CommandResult {
    let path = format!("/v1/locks/{}", segment(&args.name));
    let mode = if args.shared { "&mode=shared" } else { "" };
    let description = format!("lock {:?}", args.name);
    let request = LeaseRequest { client, path, extra_query: mode, description, value: &[] };
    request.run(&args.holding, &args.command, output).await
}

pub(crate) async fn elect(client: &Client, args: &ElectArgs, output: &mut Output) -> CommandResult {
    let path = format!("/v1/elections/{}", segment(&args.name));
    let description = format!("election {:?}", args.name);
    if args.command.is_empty() {
        let line = |leader: &LeaderReport, output: &Output| leader_line(leader, output);
        return watching::follow(
            client,
            &path,
            &description,
            ResumeScope::None,
            args.count,
            output,
            line,
        )
        .await;
    }
    let value = args.value.as_bytes();
    let request = LeaseRequest { client, path, extra_query: "", description, value };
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

/// The lock or election to acquire, and the API path for it.
struct LeaseRequest<'a> {
    client: &'a Client,
    path: String,
    extra_query: &'static str,
    description: String,
    value: &'a [u8],
}

/// A held lease, timed on the local clock.
struct Lease {
    lease: String,
    token: u64,
    ttl: Duration,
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
        let lease_id = lease.lease.clone();
        let ended = self.hold(lease, command, &mut signals, output).await;
        self.release(&lease_id).await;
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
            match self.request_lease(holding.ttl, wait, &owner).await {
                Ok(lease) => return Ok(lease),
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

    async fn request_lease(
        &self,
        ttl: Duration,
        wait: Duration,
        owner: &str,
    ) -> Result<Lease, Failure> {
        let path = format!(
            "{}?ttl_ms={}&wait_ms={}&owner={}{}",
            self.path,
            ttl.as_millis(),
            wait.as_millis(),
            segment(owner),
            self.extra_query
        );
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let mut requested_at = clock.continuous();
        let within = wait + RESPONSE_WITHIN;
        let grant: GrantReport =
            self.client.send_within(Method::POST, &path, self.value, within).await?;
        if clock.continuous().saturating_since(requested_at) >= renewal_interval(ttl) {
            // The request took long, so the remaining lease time is unknown. Renew to get a known
            // expiry.
            requested_at = clock.continuous();
            if let Err(failure) = self.renew_once(&grant.lease, ttl).await {
                self.release(&grant.lease).await;
                return Err(failure);
            }
        }
        let keeper = LeaseKeeper::new(clock, requested_at, ttl);
        if !keeper.is_held() {
            // Another client may hold the lease by now, so the command must not start.
            self.release(&grant.lease).await;
            let text = format!("{} was granted too late to use", self.description);
            return Err(Failure::Unknown(text));
        }
        Ok(Lease { lease: grant.lease, token: grant.token, ttl, keeper })
    }

    /// Renews the lease through the first node that succeeds. Renewal is safe to repeat, so a slow
    /// request stays open while the next node is tried.
    async fn renew_once(&self, lease: &str, ttl: Duration) -> CommandResult {
        let path = &format!("{}/renew?lease={}", self.path, segment(lease));
        let mut last = Failure::Unreachable("no node is known".to_owned());
        let (mut untried, mut pending) = (self.client.endpoints().iter(), FuturesUnordered::new());
        loop {
            if let Some(endpoint) = untried.next() {
                let node = self.client.at(&endpoint.url);
                pending.push(async move {
                    node.send_within::<GrantReport>(Method::POST, path, [], usable_for(ttl)).await
                });
            }
            match timeout(renewal_interval(ttl) / 2, pending.next()).await {
                Ok(Some(Ok(_))) => return Ok(()),
                Ok(Some(Err(failure))) if is_lease_ended(&failure) => return Err(failure),
                Ok(Some(Err(failure))) => last = failure,
                Ok(None) => return Err(last),
                Err(_elapsed) => {}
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
            match self.renew_once(&lease.lease, lease.ttl).await {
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

    async fn release(&self, lease: &str) {
        let path = format!("{}?lease={}", self.path, segment(lease));
        let released = self.client.send::<ReleasedReport>(Method::DELETE, &path, Vec::new());
        // If the release fails, the lease expires on its own.
        drop(timeout(RELEASE_WITHIN, released).await);
    }

    /// Runs the command while renewing the lease. Kills the command before the lease can expire.
    async fn hold(
        &self,
        lease: Lease,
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
            .spawn(&lease, sentinel.group(), command)
            .map_err(|error| cannot(&format!("{:?}", command[0]), error))?;
        let (mut stopping, mut is_lost) = (false, false);
        // The loop below both fills and empties this channel, so it stays short.
        let (sender, mut renewals) = mpsc::unbounded_channel();
        let mut keeping = pin!(self.keep(&lease, sender));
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
        command.env("PURLIN_FENCE", lease.token.to_string()).env("PURLIN_LEASE", &lease.lease);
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
