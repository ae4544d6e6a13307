//! The configuration of a supervisor and its children.

use std::{fmt, sync::Arc, time::Duration};

use crate::{
    AnyProcess, Processes, RemoteServer, Server, SpawnError, SpawnOptions,
    process::{Birth, Decode},
    supervisor::driver::Supervisor,
};

/// Which siblings are restarted when a child fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Strategy {
    /// Only the failed child is restarted.
    OneForOne,
    /// All other children are stopped in reverse start order. Then all are restarted in order.
    OneForAll,
    /// The children started after the failed one are stopped in reverse order. Then the failed
    /// child and those children are restarted in order.
    RestForOne,
    /// Only the failed child is restarted. Children are unordered: they are added and removed at
    /// run time and are shut down concurrently. A child that exits and will not be restarted is
    /// removed.
    Dynamic,
}

/// Whether a child is restarted when it exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Restart {
    /// The child is always restarted.
    Permanent,
    /// The child is restarted only after an abnormal exit.
    Transient,
    /// The child is never restarted, and is removed when it exits.
    Temporary,
}

/// How a supervisor stops a child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shutdown {
    /// The child has this long to handle its queued messages and terminate. Then it is killed.
    Within(Duration),
    /// The child has no time limit. Intended for supervisors, whose children have their own limits.
    Unbounded,
    /// The child is killed immediately.
    Kill,
}

/// The maximum restart rate. A supervisor that exceeds it fails, so that its parent can restart the
/// whole subtree.
///
/// # Source
/// Erlang/OTP `supervisor`. OTP's default is 1 in 5 s; ours is Elixir's 3 in 5 s.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Intensity {
    /// The number of restarts allowed within the window.
    pub restarts_max: u32,
    /// The length of the sliding window.
    pub within: Duration,
}

impl Default for Intensity {
    fn default() -> Self {
        Self { restarts_max: 3, within: Duration::from_secs(5) }
    }
}

/// Exponential backoff for restarts. The delay starts at `first` and doubles with each consecutive
/// failure, up to `most`. It resets after a child has run for longer than `most`.
///
/// The intensity window keeps sliding during the delay, so with `first` = 2 s one child never
/// exceeds the default intensity. There is no jitter, because local restarts share nothing with
/// other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    /// The wait after the first failure.
    pub first: Duration,
    /// The longest wait.
    pub most: Duration,
}

impl Backoff {
    /// Returns the delay after `failures` consecutive failures. Zero is treated as one.
    #[must_use]
    pub fn after(&self, failures: u32) -> Duration {
        let doubled = 2_u32.checked_pow(failures.saturating_sub(1)).unwrap_or(u32::MAX);
        self.first.checked_mul(doubled).unwrap_or(Duration::MAX).min(self.most)
    }
}

type Start =
    dyn Fn(&Processes, SpawnOptions, Birth) -> Result<AnyProcess, SpawnError> + Send + Sync;

/// How to start, restart and stop one child.
#[derive(Clone)]
pub struct ChildSpec {
    pub(crate) rule: super::lifecycle::Rule,
    pub(crate) is_supervisor: bool,
    options: SpawnOptions,
    start: Arc<Start>,
}

impl fmt::Debug for ChildSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChildSpec").field("rule", &self.rule).finish_non_exhaustive()
    }
}

impl ChildSpec {
    /// Specifies a permanent server with a 5 s shutdown timeout. `args` creates the arguments for
    /// each `init`.
    #[must_use]
    pub fn server<S: Server>(
        id: impl Into<Arc<str>>,
        args: impl Fn() -> S::Args + Send + Sync + 'static,
    ) -> Self {
        Self::of::<S>(id.into(), args, None)
    }

    /// Like [`ChildSpec::server`], but the child also accepts messages from other nodes.
    #[must_use]
    pub fn remote_server<S: RemoteServer>(
        id: impl Into<Arc<str>>,
        args: impl Fn() -> S::Args + Send + Sync + 'static,
    ) -> Self {
        Self::of::<S>(id.into(), args, Some(S::receive))
    }

    /// Specifies a permanent child supervisor with no shutdown timeout.
    #[must_use]
    pub fn supervisor(id: impl Into<Arc<str>>, spec: SupervisorSpec) -> Self {
        let options = spec.options();
        let child = Self::of::<Supervisor>(id.into(), move || spec.clone(), None);
        Self { is_supervisor: true, options, ..child }.shutdown(Shutdown::Unbounded)
    }

    fn of<S: Server>(
        id: Arc<str>,
        args: impl Fn() -> S::Args + Send + Sync + 'static,
        decode: Option<Decode<S>>,
    ) -> Self {
        let start = move |processes: &Processes, options, birth| {
            // `args` is user code. A panic in it must fail the child, not the supervisor.
            let args = std::panic::catch_unwind(std::panic::AssertUnwindSafe(&args));
            let args =
                args.map_err(|panic| SpawnError::Init(crate::ExitReason::from_panic(&*panic)))?;
            processes.launch::<S>(args, options, birth, decode).map(|process| process.untyped())
        };
        Self {
            rule: super::lifecycle::Rule {
                id,
                restart: Restart::Permanent,
                shutdown: Shutdown::Within(Duration::from_secs(5)),
                backoff: None,
                quarantine: None,
            },
            is_supervisor: false,
            options: SpawnOptions::default(),
            start: Arc::new(start),
        }
    }

    /// Sets the spawn options of the process, such as its name.
    #[must_use]
    pub fn options(self, options: SpawnOptions) -> Self {
        Self { options, ..self }
    }

    /// Sets the restart policy.
    #[must_use]
    pub fn restart(mut self, restart: Restart) -> Self {
        self.rule.restart = restart;
        self
    }

    /// Sets the shutdown policy.
    #[must_use]
    pub fn shutdown(mut self, shutdown: Shutdown) -> Self {
        self.rule.shutdown = shutdown;
        self
    }

    /// Sets the delay before each restart.
    #[must_use]
    pub fn backoff(mut self, backoff: Backoff) -> Self {
        self.rule.backoff = Some(backoff);
        self
    }

    /// Quarantines the child when its failures exceed `limit`. Only this child then stays stopped,
    /// until it is explicitly restarted, and the supervisor keeps running. Failures within `limit`
    /// still count towards the supervisor's intensity.
    #[must_use]
    pub fn quarantine(mut self, limit: Intensity) -> Self {
        self.rule.quarantine = Some(limit);
        self
    }

    /// Returns the child's id within its supervisor.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.rule.id
    }

    pub(crate) fn start(
        &self,
        processes: &Processes,
        birth: Birth,
    ) -> Result<AnyProcess, SpawnError> {
        (self.start)(processes, self.options.clone(), birth)
    }
}

/// The configuration of a supervisor: strategy, restart intensity and initial children.
#[derive(Debug, Clone)]
pub struct SupervisorSpec {
    /// Which siblings are restarted when a child fails.
    pub strategy: Strategy,
    /// The restart rate above which the supervisor fails.
    pub intensity: Intensity,
    /// The initial children, in start order. Each starts after the previous one is running.
    pub children: Vec<ChildSpec>,
    /// The limit on the number of children. Default 1,000,000 (guess).
    pub children_max: usize,
    /// A unique name under which the supervisor is registered.
    pub name: Option<String>,
}

impl SupervisorSpec {
    /// Creates a spec with no children and an intensity of 3 restarts in 5 s.
    #[must_use]
    pub fn new(strategy: Strategy) -> Self {
        Self {
            strategy,
            intensity: Intensity::default(),
            children: Vec::new(),
            children_max: 1_000_000,
            name: None,
        }
    }

    /// Appends `child` to the initial children.
    #[must_use]
    pub fn child(mut self, child: ChildSpec) -> Self {
        self.children.push(child);
        self
    }

    /// Sets the restart intensity.
    #[must_use]
    pub fn intensity(self, intensity: Intensity) -> Self {
        Self { intensity, ..self }
    }

    /// Sets the limit on the number of children.
    #[must_use]
    pub fn children_max(self, children_max: usize) -> Self {
        Self { children_max, ..self }
    }

    /// Sets the unique name under which the supervisor is registered.
    #[must_use]
    pub fn named(self, name: impl Into<String>) -> Self {
        Self { name: Some(name.into()), ..self }
    }

    /// Returns options that trap exits and let the supervisor wait as long as its children need.
    pub(crate) fn options(&self) -> SpawnOptions {
        const LONG: Duration = Duration::from_secs(365 * 24 * 3_600);
        SpawnOptions {
            name: self.name.clone(),
            start_within: LONG,
            terminate_within: LONG,
            drain_within: LONG,
            trap_exit: true,
            ..SpawnOptions::default()
        }
    }
}
