//! The handler table and the execution of handlers.

use std::{
    any::Any,
    collections::HashMap,
    future::{Future, poll_fn},
    hash::{BuildHasherDefault, Hasher},
    marker::PhantomData,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll, Waker, ready},
};

use arc_swap::ArcSwap;
use purlin_core::{Clock, Deadline, NodeId, TraceContext, error::panic_message};
use purlin_guard::{Completion, Guard, Permit};
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::oneshot;

use super::{
    Method,
    checked::{self, Body, Form},
    error::{Rejection, ServeError},
    responder::{Responder, send_failure},
    stats::{Counts, MethodLoad},
    table::CallId,
    wire::{FailureCode, MethodId},
};
use crate::{
    peer::Peer,
    service::{Credit, Incoming},
};

/// Information about a call, passed to its handler.
#[derive(Debug, Clone)]
pub struct RpcContext {
    /// The calling node.
    pub from: NodeId,
    /// When the caller stops waiting; `None` for casts. A handler that is still running then is
    /// dropped at its next await.
    pub deadline: Option<Deadline>,
    /// The caller's trace.
    pub trace: Option<TraceContext>,
}

/// A request before it is decoded.
#[derive(Debug)]
pub struct RawRequest<'a, 'b> {
    /// The peer that sent the request.
    pub peer: &'a Peer,
    /// The requested method.
    pub method: MethodId,
    /// The encoded request.
    pub body: &'a [u8],
    /// When the caller stops waiting; `None` for casts.
    pub deadline: Option<Deadline>,
    /// The caller's trace.
    pub trace: Option<TraceContext>,
    /// The handle for sending the reply; `None` for casts.
    pub responder: Option<Responder>,
    pub(crate) frame: &'a mut Incoming<'b>,
    pub(crate) typed: Body<'a>,
}

impl RawRequest<'_, '_> {
    /// Holds the sender's credit for this request until the token is dropped.
    #[must_use]
    pub fn take_credit(&mut self) -> Credit {
        self.frame.take_credit()
    }

    /// Returns the last `len` bytes of the body. A large message is not copied.
    ///
    /// # Panics
    /// If the message is shorter.
    #[doc(hidden)]
    #[must_use]
    pub fn body_end(&self, len: usize) -> bytes::Bytes {
        let message = self.frame.to_bytes();
        message.slice(message.len() - len..)
    }
}

/// Handles undecoded requests and may reply later from any task. It is called on the reader task,
/// so it must pass the request on and return without blocking.
pub trait RawHandler: Send + Sync + 'static {
    /// Handles one incoming request.
    fn on_request(&self, request: RawRequest<'_, '_>);

    /// Returns whether a guard admits the requests, for [`MethodLoad::is_guarded`].
    fn is_guarded(&self) -> bool {
        false
    }
}

/// A pass-through hasher, because method numbers are already hashes.
#[derive(Default)]
pub(crate) struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn finish(&self) -> u64 {
        self.0
    }
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = self.0 << 8 | u64::from(*byte);
        }
    }
    fn write_u64(&mut self, number: u64) {
        self.0 = number;
    }
}

type Table = HashMap<MethodId, (Arc<str>, Arc<dyn RawHandler>), BuildHasherDefault<IdentityHasher>>;

#[derive(Default)]
pub(crate) struct Handlers {
    table: ArcSwap<Table>,
}

impl Handlers {
    /// The name of `method` if this node serves it, otherwise its number.
    pub(crate) fn name_of(&self, method: MethodId) -> String {
        self.table
            .load()
            .get(&method)
            .map_or_else(|| format!("{method:?}"), |(name, _)| name.to_string())
    }

    /// Counts how often each served method occurs in `waiting`. Returns the busiest first.
    pub(crate) fn loads(&self, waiting: &[MethodId]) -> Vec<MethodLoad> {
        let table = self.table.load();
        let loads = table.iter().map(|(id, (name, handler))| MethodLoad {
            name: name.to_string(),
            running: waiting.iter().filter(|method| *method == id).count(),
            is_guarded: handler.is_guarded(),
        });
        let mut loads: Vec<_> = loads.collect();
        loads.sort_unstable_by(|a, b| (b.running, &a.name).cmp(&(a.running, &b.name)));
        loads
    }

    pub(crate) fn add(&self, name: &str, handler: Arc<dyn RawHandler>) -> Result<(), ServeError> {
        let id = MethodId::of(name);
        let mut refused = None;
        self.table.rcu(|table| {
            refused = table.get(&id).map(|(other, _)| {
                if **other == *name {
                    ServeError::Taken(name.to_owned())
                } else {
                    ServeError::Collision { name: name.to_owned(), other: other.to_string() }
                }
            });
            let mut table = Table::clone(table);
            if refused.is_none() {
                table.insert(id, (name.into(), Arc::clone(&handler)));
            }
            table
        });
        refused.map_or(Ok(()), Err)
    }

    pub(crate) fn remove(&self, name: &str) {
        self.table.rcu(|table| {
            let mut table = Table::clone(table);
            table.remove(&MethodId::of(name));
            table
        });
    }

    #[inline]
    pub(crate) fn get(&self, method: MethodId) -> Option<Arc<dyn RawHandler>> {
        self.table.load().get(&method).map(|(_, handler)| Arc::clone(handler))
    }
}

/// Adapts a typed handler: decodes the request, runs the handler and encodes the reply.
pub(crate) struct TypedHandler<Q, R, F> {
    runner: HandlerRunner,
    guard: Option<Guard>,
    handler: F,
    method: Served,
    types: PhantomData<fn(Q) -> R>,
}

/// The name of a typed handler's method, and the fingerprint of its types.
#[derive(Clone, Copy)]
struct Served {
    name: &'static str,
    fingerprint: u64,
}

impl<Q, R, F> TypedHandler<Q, R, F> {
    pub(super) fn new(
        runner: HandlerRunner,
        guard: Option<Guard>,
        method: Method<Q, R>,
        handler: F,
    ) -> Self {
        let fingerprint = method.types().map_or(0, checked::fingerprint);
        let method = Served { name: method.name(), fingerprint };
        Self { runner, guard, handler, method, types: PhantomData }
    }
}

impl<Q, R, F, Fut> RawHandler for TypedHandler<Q, R, F>
where
    Q: DeserializeOwned + Send + 'static,
    R: Serialize + Send + 'static,
    F: Fn(RpcContext, Q) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<R, Rejection>> + Send + 'static,
{
    fn on_request(&self, request: RawRequest<'_, '_>) {
        self.runner.run(request, self.method, self.guard.as_ref(), &|context, body| {
            Ok(Box::pin((self.handler)(context, body.read()?)))
        });
    }

    fn is_guarded(&self) -> bool {
        self.guard.is_some()
    }
}

/// An admitted request that has not ended. A cast has no responder.
struct Admitted {
    responder: Option<Responder>,
    permit: Option<Permit>,
    form: Form,
}

impl Admitted {
    /// Ends the permit and returns the responder. In the opposite order, the caller's next request
    /// could arrive while the permit is still held.
    fn finish(&mut self, completion: Completion) -> Option<Responder> {
        if let Some(permit) = self.permit.take() {
            let is_late = self.responder.as_ref().is_some_and(|responder| responder.is_late);
            permit.finish(if is_late { Completion::Late } else { completion });
        }
        self.responder.take()
    }
}

/// A handler's future with its reply type erased, so that `HandlerRunner` is compiled only once.
trait HandlerFuture: Send {
    /// Polls the handler, and sends its result to the caller when it is ready.
    fn poll_reply(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        request: &mut Admitted,
    ) -> Poll<()>;
}

impl<R: Serialize, F: Future<Output = Result<R, Rejection>> + Send> HandlerFuture for F {
    fn poll_reply(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        request: &mut Admitted,
    ) -> Poll<()> {
        let result = ready!(self.poll(context));
        let completion =
            result.as_ref().map_or_else(Rejection::completion, |_| Completion::Success);
        match (request.finish(completion), result) {
            // `reply` counts a failed send and notifies the caller where possible.
            (Some(responder), Ok(reply)) => drop(responder.reply(|payload| {
                payload.append(|out| checked::write(&reply, request.form, out).map(drop));
            })),
            (Some(responder), Err(rejection)) => responder.reject(&rejection),
            (None, _) => {}
        }
        Poll::Ready(())
    }
}

type Running = Pin<Box<dyn HandlerFuture>>;
type StartHandler<'a> =
    &'a dyn Fn(RpcContext, Body<'_>) -> Result<Running, purlin_core::shape::Error>;

/// Runs handlers: catches their panics, and stops them when the caller cancels or times out.
#[derive(Clone)]
pub(crate) struct HandlerRunner {
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) stats: Arc<Counts>,
}

impl HandlerRunner {
    fn run(
        &self,
        request: RawRequest<'_, '_>,
        served: Served,
        guard: Option<&Guard>,
        start: StartHandler<'_>,
    ) {
        let RawRequest { peer, method, typed, mut deadline, trace, responder, frame, .. } = request;
        let body = typed.compare(served.fingerprint, method, frame.path());
        let refuse = |responder: Option<Responder>, code, text: String| match responder {
            Some(responder) => responder.fail(code, &text),
            None => send_failure(frame.path(), CallId(0), code, &text),
        };
        let permit = match guard.map(Guard::admit).transpose() {
            Ok(permit) => permit,
            Err(refusal) => return refuse(responder, FailureCode::Overloaded, refusal.to_string()),
        };
        if let (Some(guard), Some(deadline)) = (guard, &mut deadline) {
            deadline.at = deadline.at.min(self.clock.now() + guard.attempt_timeout());
        }
        let mut request = Admitted { responder, permit, form: body.form };
        let context = RpcContext { from: peer.node().clone(), deadline, trace };
        let mut running = match catch_unwind(AssertUnwindSafe(|| start(context, body))) {
            Ok(Ok(running)) => running,
            Ok(Err(error)) => {
                self.stats.undecodable.fetch_add(1, Ordering::Relaxed);
                let responder = request.finish(Completion::Cancelled);
                let why = format!("{}: {error}", served.name);
                if responder.is_none() && body.form != Form::Unchecked {
                    self.stats.unreadable_cast.report(self.clock.now(), peer.name(), &why);
                }
                return refuse(responder, FailureCode::Undecodable, why);
            }
            Err(panic) => return self.on_panic(&*panic, &mut request),
        };
        // Most handlers are ready at once; only the others need a task.
        if self
            .poll(&mut running, &mut Context::from_waker(Waker::noop()), &mut request)
            .is_pending()
        {
            self.clone().spawn(running, request, deadline);
        }
    }

    fn poll(
        &self,
        running: &mut Running,
        context: &mut Context<'_>,
        request: &mut Admitted,
    ) -> Poll<()> {
        let polled =
            catch_unwind(AssertUnwindSafe(|| running.as_mut().poll_reply(context, request)));
        polled.unwrap_or_else(|panic| {
            self.on_panic(&*panic, request);
            Poll::Ready(())
        })
    }

    fn on_panic(&self, panic: &(dyn Any + Send), request: &mut Admitted) {
        let text = panic_message(panic).unwrap_or("panic without a message");
        self.stats.panics.fetch_add(1, Ordering::Relaxed);
        tracing::error!(panic = text, "a handler panicked");
        if let Some(responder) = request.finish(Completion::Failure) {
            responder.fail(FailureCode::Panicked, text);
        }
    }

    /// Runs a handler in its own task until it finishes, is cancelled or reaches its deadline.
    fn spawn(self, mut running: Running, mut request: Admitted, deadline: Option<Deadline>) {
        let (Some(call), Some(deadline)) = (&mut request.responder, deadline) else {
            // A cast cannot be cancelled, so its handler runs to completion.
            tokio::spawn(poll_fn(move |context| self.poll(&mut running, context, &mut request)));
            return;
        };
        let (cancel, cancelled) = oneshot::channel::<()>();
        call.on_cancel(move || drop(cancel));
        let span = call.span.clone();
        let remaining = deadline.remaining(self.clock.now()).unwrap_or_default();
        tokio::spawn(async move {
            let handler = poll_fn(|context| {
                let _entered = span.enter();
                if let Some(responder) = &mut request.responder {
                    responder.is_late = deadline.is_past(self.clock.now());
                }
                self.poll(&mut running, context, &mut request)
            });
            let is_expired = tokio::select! {
                biased;
                () = handler => return,
                _cancelled = cancelled => false,
                () = tokio::time::sleep(remaining) => true,
            };
            let completion = if is_expired { Completion::Late } else { Completion::Cancelled };
            let Some(responder) = request.finish(completion) else { return };
            if is_expired {
                responder.fail(FailureCode::Deadline, "stopped at the deadline");
            } else {
                responder.discard();
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct NoopHandler;
    impl RawHandler for NoopHandler {
        fn on_request(&self, _request: RawRequest<'_, '_>) {}
    }

    #[test]
    fn a_name_is_served_once() {
        let handlers = Handlers::default();
        handlers.add("a.b", Arc::new(NoopHandler)).unwrap();
        assert_eq!(
            handlers.add("a.b", Arc::new(NoopHandler)),
            Err(ServeError::Taken("a.b".to_owned()))
        );
        handlers.remove("a.b");
        assert!(handlers.get(MethodId::of("a.b")).is_none());
        assert!(handlers.add("a.b", Arc::new(NoopHandler)).is_ok());
    }

    #[test]
    fn a_hash_collision_is_refused_with_both_names() {
        let handlers = Handlers::default();
        // No collision is known, so one is put there by hand.
        let mut table = Table::default();
        table.insert(MethodId::of("new.name"), ("old.name".into(), Arc::new(NoopHandler)));
        handlers.table.store(Arc::new(table));
        let refused = handlers.add("new.name", Arc::new(NoopHandler)).unwrap_err();
        assert_eq!(refused.to_string(), "methods `new.name` and `old.name` have the same hash");
    }
}
