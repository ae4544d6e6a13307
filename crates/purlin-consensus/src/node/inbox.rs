//! Dispatches incoming messages to their groups.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use purlin_core::Instant;
use purlin_core::postcard;
use purlin_net::rpc::{RawHandler, RawRequest, Rejection};
use purlin_net::{Capabilities, policy::Action};

use super::{
    Inner, Raft, admission, ending,
    management::{ManageReply, ManageRequest, execute},
};
use crate::{
    engine::{Engine, ProposeError, wire},
    group::{ProposeReply, QueryMode, ReadIndexReply},
};

/// The type of an incoming message.
#[derive(Debug, Clone, Copy)]
pub(super) enum RequestKind {
    Member(wire::Kind),
    Propose,
    Turn,
    Index,
    Query,
    Supported,
    Eligible,
    Identity,
    Invite,
    Epoch,
    Ended,
    Manage,
}

/// The RPC handler for one message type.
pub(super) struct Inbox {
    pub(super) kind: RequestKind,
    pub(super) owner: Weak<Inner>,
}

impl Inbox {
    /// Returns the time left until the request's deadline.
    fn left(&self, request: &RawRequest<'_, '_>) -> Duration {
        let now = self.owner.upgrade().map_or(Instant::ZERO, |inner| inner.clock.now());
        request.deadline.and_then(|at| at.remaining(now)).unwrap_or_default()
    }
}

impl RawHandler for Inbox {
    fn on_request(&self, mut request: RawRequest<'_, '_>) {
        let reject = |request: &mut RawRequest<'_, '_>, why: String| {
            if let Some(responder) = request.responder.take() {
                responder.reject(&Rejection::here(why));
            }
        };
        let (known, message) = wire::take_recoveries(request.body);
        let (head, body) = match wire::take_header(message) {
            Ok(taken) => taken,
            Err(error) => return reject(&mut request, error.to_string()),
        };
        let inner = self.owner.upgrade();
        let group_state = inner.as_ref().and_then(|inner| {
            let groups = inner.groups.read();
            groups.get(&head.group).map(|running| Arc::clone(&running.group_state))
        });
        if let (RequestKind::Invite, Some(inner), Some(_)) = (self.kind, &inner, &group_state) {
            return admission::accept(Raft(Arc::clone(inner)), head.group, request);
        }
        if let (RequestKind::Ended, Some(inner)) = (self.kind, &inner) {
            return ending::on_ended(Raft(Arc::clone(inner)), head.group, request, body);
        }
        if let (RequestKind::Eligible, Some(inner), Some(group)) = (self.kind, &inner, &group_state)
        {
            let (raft, name) = (Raft(Arc::clone(inner)), group.name.clone());
            let is_eligible = raft.has_disk_space() && group.accepts_vote();
            // Sending fails only if the caller is no longer waiting.
            match (body.try_into().map(u64::from_le_bytes), request.responder.take()) {
                (Ok(bytes), Some(responder)) => drop(tokio::spawn(async move {
                    let refusal = raft.reserve(&name, bytes).await;
                    drop(responder.reply(|into| into.encode(&(is_eligible, refusal))));
                })),
                (Err(_), Some(responder)) => {
                    drop(responder.reply(|into| into.encode(&is_eligible)))
                }
                (_, None) => {}
            }
            return;
        }
        let running =
            group_state.and_then(|group_state| Some((group_state.engine()?, group_state)));
        let Some((engine, group_state)) = running else {
            if let Some(inner) = inner {
                Raft(inner).notify_ended(head.group, request.peer);
            }
            return reject(&mut request, format!("no group {:016x} here", head.group));
        };
        let is_command = matches!(self.kind, RequestKind::Propose);
        let uses_state = is_command || matches!(self.kind, RequestKind::Query | RequestKind::Index);
        if uses_state && engine.is_before(known.epoch) {
            return reject(&mut request, "the group was recovered without this log".to_owned());
        }
        if uses_state && request.peer.supports(Capabilities::RECOVERIES) {
            if let Err(rejection) = group_state.check_recovery(known.last_at, is_command) {
                return refuse_outdated(&engine, request, is_command, &rejection);
            }
            if is_command && group_state.is_outdated_end(known.of_main, body) {
                return reject(&mut request, "the sender has missed a recovery of main".to_owned());
            }
        }
        match self.kind {
            RequestKind::Member(_)
                if inner.as_ref().is_some_and(|it| it.is_resuming(head.group)) =>
            {
                reject(&mut request, "this member is resuming from a pause".to_owned());
            }
            RequestKind::Member(kind) => {
                engine.receive(kind, body, request, group_state.is_replaced(&engine))
            }
            RequestKind::Propose => {
                let body = body.to_vec();
                engine.serve(request, async move |engine| {
                    ProposeReply::from(engine.propose(&body).await)
                });
            }
            RequestKind::Turn => {
                // Leave the queue at the caller's deadline, so that it does not delay later
                // commands.
                let within = self.left(&request);
                engine.serve(request, async move |engine| {
                    let turn = tokio::time::timeout(within, engine.wait_for_turn()).await;
                    let turn = turn.unwrap_or(Err(ProposeError::NoQuorum));
                    ProposeReply::from(turn.map(|()| (0, Bytes::new())))
                });
            }
            RequestKind::Manage => match ManageRequest::decode(body) {
                Ok(operation) => {
                    let within = self.left(&request);
                    let sender = request.peer.name().clone();
                    engine.serve(request, async move |engine| {
                        if operation.needs_vote(&sender)
                            && let Err(denial) = engine.authorize(&sender, Action::Vote)
                        {
                            return ManageReply::Refused(denial.to_string());
                        }
                        execute(&group_state, &engine, &operation, within).await
                    });
                }
                Err(error) => reject(&mut request, error.to_string()),
            },
            RequestKind::Query => match postcard::take_from_bytes::<QueryMode>(body) {
                Ok((mode, query)) => {
                    let query = query.to_vec();
                    engine.serve(request, async move |engine| {
                        group_state.answer_remote(&engine, mode, &query).await
                    });
                }
                Err(error) => reject(&mut request, error.to_string()),
            },
            RequestKind::Supported => engine.serve(request, async |engine| {
                engine.applied().read_async().await.machine.status().supported
            }),
            RequestKind::Identity => match postcard::from_bytes::<u64>(body) {
                Ok(log) => engine.serve(request, async move |engine| engine.identity(log)),
                Err(error) => reject(&mut request, error.to_string()),
            },
            RequestKind::Invite | RequestKind::Ended | RequestKind::Eligible => {}
            RequestKind::Epoch => match engine.on_epoch(body) {
                Ok(()) => engine.serve(request, async |_| ()),
                Err(error) => reject(&mut request, error.to_string()),
            },
            RequestKind::Index => {
                let name = request.peer.name().clone();
                engine.serve(request, async move |engine| {
                    let index = ReadIndexReply::from(engine.read_index_for_other().await);
                    (index, engine.has_member(&name), engine.logs(), engine.cannot_commit())
                });
            }
        }
    }
}

/// Refuses a request that was made before a recovery. A follower redirects a command instead, because
/// the recovery may not concern its leader.
fn refuse_outdated(
    engine: &Engine,
    mut request: RawRequest<'_, '_>,
    is_command: bool,
    rejection: &Rejection,
) {
    let Some(responder) = request.responder.take() else { return };
    match engine.leader().filter(|leader| is_command && leader != engine.me()) {
        None => responder.reject(rejection),
        leader => drop(responder.reply(|into| into.encode(&ProposeReply::NotLeader(leader)))),
    }
}
