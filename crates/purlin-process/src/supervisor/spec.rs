//! The configuration of a supervisor and its children.

use std::{fmt, sync::Arc, time::Duration};

use crate::{
    AnyProcess, Processes, RemoteServer, Server, SpawnError, SpawnOptions,
    process::{startup::Startup, typed::Decode},
};

pub use super::policy::{Backoff, Intensity, Restart, Shutdown, Strategy};

type Start =
    dyn Fn(&Processes, SpawnOptions, Startup) -> Result<AnyProcess, SpawnError> + Send + Sync;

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

    pub(super) fn of<S: Server>(
        id: Arc<str>,
        args: impl Fn() -> S::Args + Send + Sync + 'static,
        decode: Option<Decode<S>>,
    ) -> Self {
        let start = move |processes: &Processes, options, startup| {
            // `args` is user code. A panic in it must fail the child, not the supervisor.
            let args = std::panic::catch_unwind(std::panic::AssertUnwindSafe(&args));
            let args =
                args.map_err(|panic| SpawnError::Init(crate::ExitReason::from_panic(&*panic)))?;
            processes.launch::<S>(args, options, startup, decode).map(|process| process.untyped())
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
        startup: Startup,
    ) -> Result<AnyProcess, SpawnError> {
        (self.start)(processes, self.options.clone(), startup)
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
