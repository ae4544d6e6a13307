//! Dispatches incoming messages to their groups.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use purlin_core::Instant;
use purlin_net::rpc::{RawHandler, RawRequest, Rejection};

use super::{
    Inner, Raft, admission, ending,
    orders::{Order, obey},
};
use crate::{
    engine::{ProposeError, wire},
    group::{Forwarded, Indexed, When},
};

/// The type of an incoming message.
#[derive(Debug, Clone, Copy)]
pub(super) enum Asked {
    Member(wire::Kind),
    Propose,
    Turn,
    Index,
    Question,
    Supported,
    Room,
    Identity,
    Invited,
    Epoch,
    Ended,
    Manage,
}

/// The RPC handler for one message type.
pub(super) struct Inbox {
    pub(super) kind: Asked,
    pub(super) of: Weak<Inner>,
}

impl Inbox {
    /// Returns the time left until the request's deadline.
    fn left(&self, request: &RawRequest<'_, '_>) -> Duration {
        let now = self.of.upgrade().map_or(Instant::ZERO, |inner| inner.clock.now());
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
        let (head, body) = match wire::take_head(request.body) {
            Ok(taken) => taken,
            Err(error) => return reject(&mut request, error.to_string()),
        };
        let inner = self.of.upgrade();
        let shell = inner.as_ref().and_then(|inner| {
            let groups = inner.groups.read();
            groups.get(&head.group).map(|running| Arc::clone(&running.shell))
        });
        if let (Asked::Invited, Some(inner), Some(_)) = (self.kind, &inner, &shell) {
            return admission::accept(Raft(Arc::clone(inner)), head.group, request);
        }
        if let (Asked::Ended, Some(inner)) = (self.kind, &inner) {
            return ending::hear(Raft(Arc::clone(inner)), head.group, request, body);
        }
        if let (Asked::Room, Some(shell)) = (self.kind, &shell) {
            if let Some(responder) = request.responder.take() {
                // Sending fails only if the caller is no longer waiting.
                drop(responder.reply(|into| into.encode(&shell.room.is_there())));
            }
            return;
        }
        let running = shell.and_then(|shell| Some((shell.engine()?, shell)));
        let Some((engine, shell)) = running else {
            if let Some(inner) = inner {
                Raft(inner).tell_end(head.group, request.peer);
            }
            return reject(&mut request, format!("no group {:016x} here", head.group));
        };
        match self.kind {
            Asked::Member(kind) => engine.receive(kind, body, request),
            Asked::Propose => {
                let body = body.to_vec();
                engine.serve(request, async move |engine| {
                    Forwarded::from(engine.propose(&body).await)
                });
            }
            Asked::Turn => {
                // Leave the queue at the caller's deadline, so that it does not delay later
                // commands.
                let within = self.left(&request);
                engine.serve(request, async move |engine| {
                    let turn = tokio::time::timeout(within, engine.turn()).await;
                    let turn = turn.unwrap_or(Err(ProposeError::NoQuorum));
                    Forwarded::from(turn.map(|()| (0, Bytes::new())))
                });
            }
            Asked::Manage => match postcard::from_bytes::<Order>(body) {
                Ok(order) => {
                    let within = self.left(&request);
                    engine.serve(request, async move |engine| {
                        obey(&shell, &engine, &order, within).await
                    });
                }
                Err(error) => reject(&mut request, error.to_string()),
            },
            Asked::Question => match postcard::take_from_bytes::<When>(body) {
                Ok((when, question)) => {
                    let question = question.to_vec();
                    engine.serve(request, async move |engine| {
                        shell.answer(&engine, when, &question).await
                    });
                }
                Err(error) => reject(&mut request, error.to_string()),
            },
            Asked::Supported => engine.serve(request, async |engine| {
                engine.applied().look().await.machine.status().supported
            }),
            Asked::Identity => match postcard::from_bytes::<u64>(body) {
                Ok(log) => engine.serve(request, async move |engine| engine.identity(log)),
                Err(error) => reject(&mut request, error.to_string()),
            },
            Asked::Invited | Asked::Ended | Asked::Room => {}
            Asked::Epoch => match engine.hear_epoch(body) {
                Ok(()) => engine.serve(request, async |_| ()),
                Err(error) => reject(&mut request, error.to_string()),
            },
            Asked::Index => {
                let name = request.peer.name().clone();
                engine.serve(request, async move |engine| {
                    let index = Indexed::from(engine.read_index_for_other().await);
                    (index, engine.has_member(&name))
                });
            }
        }
    }
}
