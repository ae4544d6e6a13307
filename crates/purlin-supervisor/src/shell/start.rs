//! Creates or wakes a child, and finds a node that starts it.

use std::{sync::Arc, time::Duration};

use purlin_core::{NodeId, NodeName, Outcome};
use purlin_names::error::check_key;

use super::{
    Hub, Room,
    wire::{NotStarted, StartAtError},
};
use crate::{
    core::{Gate, Refusal, StartHere},
    error::StartChildError,
    kind::KindError,
    placement::Unplaceable,
    record::{ARGS_BYTES_MAX, Cause, Place, PlaceState, RecordKey, Spec},
};

/// How long a start waits for an earlier process of the child to end.
const BUSY_FOR: Duration = Duration::from_secs(15);

/// Retry interval while an earlier process of the child is still stopping.
const BUSY_EVERY: Duration = Duration::from_millis(10);

/// How the first node of a child is chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum By {
    /// By the supervisor's configured strategy.
    Strategy,
    /// By its id: all nodes that see the same hosts choose the same.
    Id,
    /// The longest-serving host.
    Age,
}

impl Room {
    /// Writes the child's spec and asks a node to start it.
    pub(crate) async fn start_child(
        self: &Arc<Self>,
        hub: &Arc<Hub>,
        id: &Arc<str>,
        spec: Arc<Spec>,
        by: By,
    ) -> Result<Place, StartChildError> {
        check_key("child id", id).map_err(StartChildError::Id)?;
        spec.options.wish.check()?;
        if spec.args.len() > ARGS_BYTES_MAX {
            return Err(StartChildError::ArgsTooLarge { bytes: spec.args.len() });
        }
        let (children_max, within) = {
            let config = self.config.read();
            (config.children_max, config.start_within)
        };
        let (spec, version, fence, first) = {
            let mut state = self.state.lock();
            if let Some((known, _)) = state.core.child(id) {
                let same = **known == *spec;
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
            let wish = &spec.options.wish;
            let first = match by {
                By::Strategy => state.core.choose(id, &spec.kind, wish)?,
                By::Id => state.core.choose_fixed(id, &spec.kind, wish, &[])?,
                By::Age => state.core.choose_oldest(&spec.kind, wish)?,
            };
            let key = RecordKey::Spec(Arc::clone(&self.name), Arc::clone(id)).to_bytes();
            let value = spec.to_bytes();
            // Decode the spec again to intern the kind and options that many children share.
            let spec = state.reader.read(&value).map_or(spec, Arc::new);
            hub.records.check_open()?;
            let version = hub.records.put(key, value, None)?;
            let known = Some((version, Arc::clone(&spec)));
            self.step_in(hub, &mut state, |core, now, out| core.spec_changed(now, id, known, out));
            let fence = state.core.next_fence(id);
            (spec, version, fence, first)
        };
        let ask = StartHere { version, spec, fence, restarts: 0, state: None, cause: Cause::Asked };
        let started = self.start_somewhere(hub, id, first, ask, within).await;
        match &started {
            Ok(_) | Err(StartChildError::Unknown { .. }) => {}
            Err(_) => drop(self.stop_here(hub, id, version).await),
        }
        started
    }

    /// Asks `first` to start the child, and tries other nodes if it refuses.
    async fn start_somewhere(
        self: &Arc<Self>,
        hub: &Arc<Hub>,
        id: &Arc<str>,
        first: NodeId,
        ask: StartHere,
        within: Duration,
    ) -> Result<Place, StartChildError> {
        let mut node = first;
        let mut tried: Vec<NodeName> = Vec::new();
        let mut busy_until = None;
        loop {
            let outcome = hub.start_at(self, &node, id, ask.clone(), within).await;
            let refusal: StartChildError = match outcome {
                Ok((version, place)) => {
                    let known = (version, place.clone());
                    self.step(hub, |core, now, out| core.place_answered(now, id, known, out));
                    return Ok(place);
                }
                Err(StartAtError::Not(NotStarted::Refused(Refusal::Busy))) => {
                    let now = tokio::time::Instant::now();
                    if now < *busy_until.get_or_insert(now + BUSY_FOR) {
                        tokio::time::sleep(BUSY_EVERY).await;
                        continue;
                    }
                    StartChildError::Refused(Refusal::Busy.to_string())
                }
                Err(StartAtError::Not(NotStarted::Refused(Refusal::Removed))) => {
                    return Err(StartChildError::Refused(Refusal::Removed.to_string()));
                }
                // Another node may be able to start the child.
                Err(StartAtError::Not(NotStarted::Kind(error @ KindError::Refused(_)))) => {
                    error.into()
                }
                Err(StartAtError::Not(NotStarted::Kind(error)))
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
            let spec = &ask.spec;
            let next = {
                let state = self.state.lock();
                state.core.choose_fixed(id, &spec.kind, &spec.options.wish, &tried)
            };
            node = next.map_err(|_none_left| refusal)?;
        }
    }

    /// Wakes a sleeping child, or creates an actor that has never run.
    ///
    /// # Errors
    /// A human-readable reason why the child is not running.
    pub(crate) async fn activate(
        self: &Arc<Self>,
        hub: &Arc<Hub>,
        id: &Arc<str>,
        actor: Option<&Arc<Spec>>,
    ) -> Result<(), String> {
        let within = self.config.read().start_within;
        match (self.to_wake(id), actor) {
            (ToWake::IsUp, _) => Ok(()),
            (ToWake::Asleep(node, ask), _) => {
                let started = self.start_somewhere(hub, id, node, *ask, within).await;
                started.map(drop).map_err(|error| error.to_string())
            }
            (ToWake::Unplaceable(error), _) => Err(error.to_string()),
            (ToWake::Unknown, None) => Err("the child was removed".to_owned()),
            (ToWake::Unknown, Some(spec)) => {
                match self.start_child(hub, id, Arc::clone(spec), By::Id).await {
                    Ok(_) | Err(StartChildError::Exists { .. }) => Ok(()),
                    Err(error) => Err(error.to_string()),
                }
            }
        }
    }

    fn to_wake(&self, id: &Arc<str>) -> ToWake {
        let state = self.state.lock();
        let (spec, place) = match state.core.child(id) {
            None => return ToWake::Unknown,
            Some((_, None)) => return ToWake::IsUp,
            Some((spec, Some(place))) => (spec, place),
        };
        let PlaceState::Asleep(given) = &place.state else { return ToWake::IsUp };
        let wish = &spec.options.wish;
        let node = match state.core.choose_again(id, &spec.kind, wish, &place.node) {
            Ok(node) => node,
            Err(error) => return ToWake::Unplaceable(error),
        };
        let ask = StartHere {
            version: place.spec,
            spec: Arc::clone(spec),
            fence: state.core.next_fence(id),
            restarts: place.restarts,
            state: given.as_deref().cloned(),
            cause: Cause::Woken,
        };
        ToWake::Asleep(node, Box::new(ask))
    }
}

/// The action needed to activate a child.
enum ToWake {
    /// The child exists and is not asleep.
    IsUp,
    /// The child is asleep, and the given node should wake it.
    Asleep(NodeId, Box<StartHere>),
    /// The child is asleep, and no node is currently eligible.
    Unplaceable(Unplaceable),
    /// There is no such child.
    Unknown,
}
