//! Applies a node's current policy, and counts and logs what it denies.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use arc_swap::ArcSwap;
use parking_lot::{Mutex, RwLock};
use purlin_core::NodeName;

use super::{Action, MemberPolicy};
use crate::{CallError, log_once::LogOnce};

/// Begins the text of each denial. Callers recognise a denial by it, so it must never change.
const PREFIX: &str = "the member policy does not allow ";

/// The policy does not grant an action. The action was not done.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Denial(String);

impl Denial {
    /// Returns the denial if the callee's policy caused `error`, and not its handler.
    #[must_use]
    pub fn of(error: &CallError) -> Option<Self> {
        match error {
            CallError::Rejected { text, .. } if text.starts_with(PREFIX) => {
                Some(Self(text.clone()))
            }
            _ => None,
        }
    }
}

/// A node's view of its member policy. Cheap to clone. Without a policy it allows everything.
#[derive(Debug, Clone, Default)]
pub struct Authorizer(Option<Arc<Enforced>>);

#[derive(Debug)]
struct Enforced {
    policy: ArcSwap<MemberPolicy>,
    /// The grants that capabilities have declared for their methods.
    declared: RwLock<BTreeMap<&'static str, Action<'static>>>,
    denials: AtomicU64,
    logged: Mutex<LogOnce<String>>,
}

impl Authorizer {
    pub(crate) fn new(policy: Option<MemberPolicy>) -> Self {
        Self(policy.map(|policy| {
            let policy = ArcSwap::from_pointee(policy);
            Arc::new(Enforced {
                policy,
                declared: RwLock::default(),
                denials: AtomicU64::new(0),
                logged: Mutex::default(),
            })
        }))
    }

    /// Whether the node has a policy. This never changes while the node runs.
    #[inline]
    #[must_use]
    pub fn has_policy(&self) -> bool {
        self.0.is_some()
    }

    /// The policy in force.
    #[must_use]
    pub fn policy(&self) -> Option<Arc<MemberPolicy>> {
        self.0.as_ref().map(|enforced| enforced.policy.load_full())
    }

    /// Whether `member` may do `action`. Counts nothing; use [`Authorizer::check`] for a request.
    #[inline]
    #[must_use]
    pub fn allows(&self, member: &NodeName, action: Action<'_>) -> bool {
        self.0
            .as_ref()
            .is_none_or(|enforced| enforced.policy.load().allows(member, enforced.needed(action)))
    }

    /// Checks a request of `member`, whose name must come from a connection.
    ///
    /// # Errors
    /// [`Denial`], which names the missing grant. It is counted, and logged the first time.
    #[inline]
    pub fn check(&self, member: &NodeName, action: Action<'_>) -> Result<(), Denial> {
        self.0.as_ref().map_or(Ok(()), |enforced| enforced.check(member, action))
    }

    /// The number of denials since the node started.
    #[must_use]
    pub fn denials(&self) -> u64 {
        self.0.as_ref().map_or(0, |enforced| enforced.denials.load(Ordering::Relaxed))
    }

    /// Makes calls of `method` need `grant`. Returns `false` if the method needs another grant: the
    /// reserved names keep theirs, which every release must apply alike.
    #[doc(hidden)]
    #[must_use]
    pub fn declare(&self, method: &'static str, grant: Action<'static>) -> bool {
        match (super::built_in::of_method(method), &self.0) {
            (Some(reserved), _) => reserved == grant,
            (None, Some(enforced)) => {
                *enforced.declared.write().entry(method).or_insert(grant) == grant
            }
            (None, None) => true,
        }
    }

    pub(crate) fn replace(&self, policy: MemberPolicy) {
        if let Some(enforced) = &self.0 {
            enforced.policy.store(Arc::new(policy));
            *enforced.logged.lock() = LogOnce::default();
        }
    }
}

impl Enforced {
    fn needed<'a>(&self, action: Action<'a>) -> Action<'a> {
        let Action::Method(name) = action else { return action };
        self.declared.read().get(name).copied().unwrap_or(action)
    }

    fn check(&self, member: &NodeName, action: Action<'_>) -> Result<(), Denial> {
        let action = self.needed(action);
        if self.policy.load().allows(member, action) {
            return Ok(());
        }
        let (key, verb, remedy) = describe(action.resolve());
        let text = format!("{PREFIX}{member} to {verb}: {remedy}");
        self.denials.fetch_add(1, Ordering::Relaxed);
        metrics::counter!("purlin_net_policy_denials_total", "grant" => key).increment(1);
        if self.logged.lock().is_due(text.clone()) {
            tracing::warn!("{text}");
        }
        Err(Denial(text))
    }
}

/// Returns the key of a grant that allows `action`, the action in words, and the remedy.
fn describe(action: Action<'_>) -> (&'static str, String, String) {
    let add = |key, verb, value: &dyn std::fmt::Debug| {
        (key, verb, format!("add {value:?} to `{key}` in its grant"))
    };
    match action {
        Action::Join => ("members", "join".into(), "add it to `members` in a grant".into()),
        Action::Vote => (
            "vote",
            "vote in or manage a Raft group".into(),
            "set `vote = true` in its grant".into(),
        ),
        Action::Use(service) => {
            add("services", format!("use {}", service.as_str()), &service.as_str())
        }
        Action::Method(name) => add("methods", "call this method".into(), &name),
        Action::Process { name: Some(name), .. } => {
            add("processes", "send to this process".into(), &name)
        }
        Action::Process { name: None, kind } => {
            add("process_types", "send to this process".into(), &kind)
        }
        Action::Send(id) => add("service_ids", "send to this service".into(), &id.0),
    }
}
