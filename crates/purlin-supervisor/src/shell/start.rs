//! Creates or wakes a child, and finds a node that starts it.

use std::{sync::Arc, time::Duration};

use purlin_core::{NodeId, NodeName, Outcome};
use purlin_names::error::check_key;
use purlin_net::policy::{Action, BuiltIn};

use super::{
    Service, Shell,
    wire::{IfSlow, StartAtError, StartRejection},
};
use crate::{
    core::{ChildInput, Gate, Input, Refusal, StartRequest},
    error::StartChildError,
    kind::KindError,
    placement::Unplaceable,
    record::{ARGS_BYTES_MAX, Cause, Placement, PlacementState, RecordKey, Spec},
};

/// How long a start waits for an earlier process of the child to end.
const BUSY_FOR: Duration = Duration::from_secs(15);

/// Retry interval while an earlier process of the child is still stopping.
const BUSY_EVERY: Duration = Duration::from_millis(10);

/// How the first node of a child is chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeChoice {
    /// By the supervisor's configured strategy.
    Strategy,
    /// By its id: all nodes that see the same hosts choose the same.
    Id,
    /// The longest-serving host.
    Age,
}

impl Shell {
    /// Returns the spec of the child `id`, as this node knows it.
    pub(crate) fn spec_of(&self, id: &str) -> Option<Arc<Spec>> {
        self.state.lock().core.child(id).map(|(spec, _)| Arc::clone(spec))
    }

    /// Writes the child's spec and asks a node to start it.
    pub(crate) async fn start_child(
        self: &Arc<Self>,
        service: &Arc<Service>,
        id: &Arc<str>,
        spec: Arc<Spec>,
        by: NodeChoice,
    ) -> Result<Placement, StartChildError> {
        check_key("child id", id).map_err(StartChildError::Id)?;
        spec.options.wish.check()?;
        // Other nodes would refuse the record, and it would take effect after a later grant.
        let authorizer = service.rpc.rpc().authorizer();
        authorizer
            .check(&service.me.name, Action::Use(BuiltIn::Programs))
            .map_err(KindError::refused)?;
        let bytes = spec.plain_args().len();
        if bytes > ARGS_BYTES_MAX {
            return Err(StartChildError::ArgsTooLarge { bytes });
        }
        let (children_max, within) = {
            let config = self.config.read();
            (config.children_max, config.start_within)
        };
        let (spec, version, fence, first) = {
            let mut state = self.state.lock();
            if let Some((known, _)) = state.core.child(id) {
                let same = known.is_same(&spec);
                return Err(StartChildError::Exists { id: id.to_string(), same });
            }
            match state.core.gate() {
                Gate::Open => {}
                Gate::Waiting => {
                    return Err(StartChildError::Refused(
                        "the split policy has not decided yet".to_owned(),
                    ));
                }
                Gate::Shut(why) => return Err(StartChildError::Refused(why.to_string())),
            }
            let count = state.core.count();
            if count >= children_max {
                return Err(StartChildError::TooMany { count, max: children_max });
            }
            let constraints = &spec.options.wish;
            let first = match by {
                NodeChoice::Strategy => state.core.choose(id, &spec.kind, constraints)?,
                NodeChoice::Id => state.core.choose_fixed(id, &spec.kind, constraints, &[])?,
                NodeChoice::Age => state.core.choose_oldest(&spec.kind, constraints)?,
            };
            let key = RecordKey::Spec(Arc::clone(&self.name), Arc::clone(id)).to_bytes();
            let value = spec.to_bytes();
            // Decode the spec again to intern the kind and options that many children share.
            let spec = state.reader.read_described(&value).map_or(spec, Arc::new);
            service.records.check_open()?;
            let version = service.records.put(key, value, None)?;
            let known = Some((version, Arc::clone(&spec)));
            self.step_locked(service, &mut state, Input::Child(id, ChildInput::SpecChanged(known)));
            let fence = state.core.next_token(id);
            (spec, version, fence, first)
        };
        let request =
            StartRequest { version, spec, fence, restarts: 0, state: None, cause: Cause::Asked };
        let started = self.start_on_any(service, id, first, request, within).await;
        match &started {
            Ok(_) | Err(StartChildError::Unknown { .. }) => {}
            Err(_) => drop(self.stop_here(service, id, version).await),
        }
        started
    }

    /// Asks `first` to start the child, and tries other nodes if it refuses.
    async fn start_on_any(
        self: &Arc<Self>,
        service: &Arc<Service>,
        id: &Arc<str>,
        first: NodeId,
        request: StartRequest,
        within: Duration,
    ) -> Result<Placement, StartChildError> {
        let mut node = first;
        let mut tried: Vec<NodeName> = Vec::new();
        let mut busy_until = None;
        let (mut declined, mut if_slow) = (Vec::new(), IfSlow::Decline);
        loop {
            let outcome = service.start_at(self, &node, id, request.clone(), within, if_slow).await;
            if if_slow == IfSlow::Decline
                && outcome.as_ref().is_err_and(|error| *error == StartRejection::slow().into())
            {
                declined.push(node.clone());
            }
            let refusal: StartChildError = match outcome {
                Ok((version, placement)) => {
                    let input = ChildInput::PlacementReplied(version, placement.clone());
                    self.step(service, Input::Child(id, input));
                    return Ok(placement);
                }
                Err(StartAtError::Rejected(StartRejection::Refused(Refusal::Busy))) => {
                    let now = tokio::time::Instant::now();
                    if now < *busy_until.get_or_insert(now + BUSY_FOR) {
                        tokio::time::sleep(BUSY_EVERY).await;
                        continue;
                    }
                    StartChildError::Refused(Refusal::Busy.to_string())
                }
                Err(StartAtError::Rejected(StartRejection::Refused(Refusal::Removed))) => {
                    return Err(StartChildError::Refused(Refusal::Removed.to_string()));
                }
                // Another node may be able to start the child.
                Err(StartAtError::Rejected(StartRejection::Kind(
                    error @ KindError::Refused(_),
                ))) => error.into(),
                Err(StartAtError::Rejected(StartRejection::Kind(error)))
                    if !matches!(error, KindError::Unknown(_) | KindError::NoRoom(_)) =>
                {
                    return Err(error.into());
                }
                Err(StartAtError::Call(error)) if error.outcome() == Outcome::Unknown => {
                    return Err(StartChildError::Unknown { node, error: error.to_string() });
                }
                Err(error) => StartChildError::Refused(error.to_string()),
            };
            tried.push(node.name.clone());
            let spec = &request.spec;
            let next = {
                let state = self.state.lock();
                state.core.choose_fixed(id, &spec.kind, &spec.options.wish, &tried)
            };
            (node, if_slow) = match next {
                Ok(next) => (next, IfSlow::Decline),
                Err(_none_left) => (declined.pop().ok_or(refusal)?, IfSlow::Start),
            };
        }
    }

    /// Wakes a sleeping child, or creates an actor that has never run.
    ///
    /// # Errors
    /// A human-readable reason why the child is not running.
    pub(crate) async fn activate(
        self: &Arc<Self>,
        service: &Arc<Service>,
        id: &Arc<str>,
        actor: Option<&Arc<Spec>>,
    ) -> Result<(), String> {
        let within = self.config.read().start_within;
        match (self.activation(id), actor) {
            (Activation::Awake, _) => Ok(()),
            (Activation::Asleep(node, request), _) => {
                let started = self.start_on_any(service, id, node, *request, within).await;
                started.map(drop).map_err(|error| error.to_string())
            }
            (Activation::Unplaceable(error), _) => Err(error.to_string()),
            (Activation::Unknown, None) => Err("the child was removed".to_owned()),
            (Activation::Unknown, Some(spec)) => {
                match self.start_child(service, id, Arc::clone(spec), NodeChoice::Id).await {
                    Ok(_) | Err(StartChildError::Exists { .. }) => Ok(()),
                    Err(error) => Err(error.to_string()),
                }
            }
        }
    }

    fn activation(&self, id: &Arc<str>) -> Activation {
        let state = self.state.lock();
        let (spec, placement) = match state.core.child(id) {
            None => return Activation::Unknown,
            Some((_, None)) => return Activation::Awake,
            Some((spec, Some(placement))) => (spec, placement),
        };
        let PlacementState::Asleep(given) = &placement.state else { return Activation::Awake };
        let constraints = &spec.options.wish;
        let node = match state.core.choose_again(id, &spec.kind, constraints, &placement.node) {
            Ok(node) => node,
            Err(error) => return Activation::Unplaceable(error),
        };
        let request = StartRequest {
            version: placement.spec,
            spec: Arc::clone(spec),
            fence: state.core.next_token(id),
            restarts: placement.restarts,
            state: given.as_deref().cloned(),
            cause: Cause::Woken,
        };
        Activation::Asleep(node, Box::new(request))
    }
}

/// The action needed to activate a child.
enum Activation {
    /// The child exists and is not asleep.
    Awake,
    /// The child is asleep, and the given node should wake it.
    Asleep(NodeId, Box<StartRequest>),
    /// The child is asleep, and no node is currently eligible.
    Unplaceable(Unplaceable),
    /// There is no such child.
    Unknown,
}
