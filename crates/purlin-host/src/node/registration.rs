//! Capabilities and services without their types, so that a node can keep them in one list.

use std::{
    any::{Any, TypeId},
    fmt,
};

use parking_lot::Mutex;

use crate::{
    Alarm, Backup, BoxError, BoxFuture, Capability, Facts, Grant, Host, Metric, Objection,
    Reserved, Service, StopPhase,
    config::{KeySpec, Problem, Settings},
};

/// What is known about a capability without a value of it.
#[derive(Debug, Clone, Copy)]
pub struct Declaration {
    pub name: &'static str,
    pub keys: &'static [KeySpec],
    pub metrics: &'static [Metric],
    pub methods: &'static [(&'static str, Grant)],
    pub after: &'static [&'static str],
    pub reserved: &'static [Reserved],
    pub type_id: fn() -> TypeId,
    pub configure: fn(&Settings, &mut Vec<Problem>),
    pub check: fn(&Settings) -> Vec<Problem>,
}

impl Declaration {
    #[must_use]
    pub const fn of<C: Capability>() -> Self {
        Self {
            name: C::NAME,
            keys: C::KEYS,
            metrics: C::METRICS,
            methods: C::METHODS,
            after: C::AFTER,
            reserved: C::RESERVED,
            type_id: TypeId::of::<C>,
            configure: |settings, problems| drop(C::configure(settings, problems)),
            check: |settings| C::check(settings, &config_of::<C>(settings)),
        }
    }

    /// Whether both describe the same capability.
    #[must_use]
    pub fn is(&self, other: &Self) -> bool {
        (self.type_id)() == (other.type_id)()
    }
}

/// Reads the configuration of `C` from settings whose problems are reported elsewhere.
#[must_use]
pub fn config_of<C: Capability>(settings: &Settings) -> C::Config {
    C::configure(settings, &mut Vec::new())
}

/// A capability that waits for its start.
pub struct Registration {
    pub declaration: Declaration,
    /// `None` after the start has begun.
    pub(super) pending: Mutex<Option<Box<dyn Pending>>>,
}

impl Registration {
    #[must_use]
    pub fn new<C: Capability>(capability: C) -> Self {
        Self {
            declaration: Declaration::of::<C>(),
            pending: Mutex::new(Some(Box::new(capability))),
        }
    }
}

impl fmt::Debug for Registration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.declaration.name)
    }
}

type Started = Result<Box<dyn Running>, BoxError>;

pub(super) trait Pending: Send {
    fn prepare(&mut self, host: &Host) -> Result<(), BoxError>;
    fn start(self: Box<Self>, host: &Host) -> BoxFuture<'_, Started>;
}

impl<C: Capability> Pending for C {
    fn prepare(&mut self, host: &Host) -> Result<(), BoxError> {
        Capability::prepare(self, host, &config_of::<C>(&host.settings()))
    }

    fn start(self: Box<Self>, host: &Host) -> BoxFuture<'_, Started> {
        let starting = Capability::start(*self, host, config_of::<C>(&host.settings()));
        Box::pin(async { Ok(Box::new(starting.await?) as Box<dyn Running>) })
    }
}

/// [`Service`] as a trait object.
pub(crate) trait Running: Any + Send + Sync {
    fn stop<'a>(&'a self, host: &'a Host, phase: StopPhase) -> BoxFuture<'a, ()>;
    fn may_drain<'a>(&'a self, host: &'a Host) -> BoxFuture<'a, Result<(), Objection>>;
    fn backup(&self) -> Backup<'_>;
    fn alarms<'a>(&'a self, host: &'a Host) -> BoxFuture<'a, Vec<Alarm>>;
    #[cfg_attr(not(feature = "cluster"), allow(dead_code, reason = "reviews need a cluster"))]
    fn facts<'a>(&'a self, host: &'a Host, facts: &'a mut Facts) -> BoxFuture<'a, ()>;
    fn refresh_metrics<'a>(&'a self, host: &'a Host) -> BoxFuture<'a, ()>;
}

impl<S: Service> Running for S {
    fn stop<'a>(&'a self, host: &'a Host, phase: StopPhase) -> BoxFuture<'a, ()> {
        Box::pin(Service::stop(self, host, phase))
    }

    fn may_drain<'a>(&'a self, host: &'a Host) -> BoxFuture<'a, Result<(), Objection>> {
        Box::pin(Service::may_drain(self, host))
    }

    fn backup(&self) -> Backup<'_> {
        Service::backup(self)
    }

    fn alarms<'a>(&'a self, host: &'a Host) -> BoxFuture<'a, Vec<Alarm>> {
        Box::pin(Service::alarms(self, host))
    }

    fn facts<'a>(&'a self, host: &'a Host, facts: &'a mut Facts) -> BoxFuture<'a, ()> {
        Box::pin(Service::facts(self, host, facts))
    }

    fn refresh_metrics<'a>(&'a self, host: &'a Host) -> BoxFuture<'a, ()> {
        Box::pin(Service::refresh_metrics(self, host))
    }
}
