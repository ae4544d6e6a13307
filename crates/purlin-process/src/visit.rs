//! Runs a closure inside a process to inspect or extract its state, without a dedicated message
//! type.
//!
//! Intended for code that is generic over servers, such as a supervisor that hands a server's state
//! off to another node.

use std::{fmt, marker::PhantomData, time::Duration};

use crate::{Call, Context, Handle, Message, ProcessRef, Server};

/// A closure that runs once in a process, between two of its messages. See [`ProcessRef::visit`].
pub struct Visit<S, F, R> {
    run: F,
    types: PhantomData<fn(S) -> R>,
}

impl<S, F, R> fmt::Debug for Visit<S, F, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Visit")
    }
}

impl<S, F, R> Message for Visit<S, F, R>
where
    S: Server,
    F: FnOnce(&mut S, &mut Context<S>) -> R + Send + 'static,
    R: Send + 'static,
{
    type Reply = R;
    const NAME: &'static str = "purlin.visit";
}

impl<S, F, R> Handle<Visit<S, F, R>> for S
where
    S: Server,
    F: FnOnce(&mut S, &mut Context<S>) -> R + Send + 'static,
    R: Send + 'static,
{
    async fn handle(&mut self, visit: Visit<S, F, R>, ctx: &mut Context<Self>) -> R {
        (visit.run)(self, ctx)
    }

    fn handle_now(
        &mut self,
        visit: Visit<S, F, R>,
        ctx: &mut Context<Self>,
    ) -> Result<R, Visit<S, F, R>> {
        Ok((visit.run)(self, ctx))
    }
}

impl<S: Server> ProcessRef<S> {
    /// Runs `run` in the process after the currently queued messages, and waits up to `within` for
    /// its result. If the closure calls [`Context::stop`], no further message is handled.
    ///
    /// Local only, because a closure cannot be serialized. A panic in the closure crashes the
    /// process.
    ///
    /// # Errors
    /// As [`ProcessRef::call_within`].
    ///
    /// # Cancel safety
    /// As [`ProcessRef::call_within`].
    pub fn visit<F, R>(&self, run: F, within: Duration) -> Call<'_, S, Visit<S, F, R>>
    where
        F: FnOnce(&mut S, &mut Context<S>) -> R + Send + 'static,
        R: Send + 'static,
    {
        self.call_within(Visit { run, types: PhantomData }, within)
    }
}
