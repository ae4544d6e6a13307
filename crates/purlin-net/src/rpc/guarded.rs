//! Handlers and calls under a guard.

use std::sync::Arc;

use purlin_guard::Guard;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    CallError, CallOptions, Method, Rejection, Rpc, RpcContext, ServeError, handlers::TypedHandler,
};
use crate::peer::Peer;

impl Rpc {
    /// Like [`Rpc::serve`], but `guard` admits each call and cast before it is decoded.
    ///
    /// A refused caller receives [`CallError::Overloaded`]. The guard's deadline shortens the
    /// caller's. Panics and [`Rejection::here`] count as failures. The handler is never retried.
    ///
    /// # Errors
    /// As [`Rpc::serve`].
    pub fn serve_guarded<Q, R, F, Fut>(
        &self,
        guard: &Guard,
        method: Method<Q, R>,
        handler: F,
    ) -> Result<(), ServeError>
    where
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + Send + 'static,
        F: Fn(RpcContext, Q) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<R, Rejection>> + Send + 'static,
    {
        guard.warn_if_repeating();
        let typed = TypedHandler::new(self.runner(), Some(guard.clone()), method, handler);
        self.serve_raw(method.name(), Arc::new(typed))
    }

    /// Like [`Rpc::call`], under the policy of `guard`. `options.within` covers all attempts.
    ///
    /// # Errors
    /// [`CallError::Refused`] if the guard refuses. The outcome is unknown if any attempt may have
    /// run.
    ///
    /// # Guarantees
    /// Runs at most once, unless the guard is [idempotent](Guard::idempotent). A later call can
    /// overtake a retry.
    pub async fn call_guarded<Q: Serialize, R: DeserializeOwned>(
        &self,
        guard: &Guard,
        peer: &Peer,
        method: Method<Q, R>,
        request: &Q,
        options: impl Into<CallOptions>,
    ) -> Result<R, CallError> {
        let options = options.into();
        let attempt = |within| self.call(peer, method, request, CallOptions { within, ..options });
        guard.call_within(options.within, attempt).await
    }
}
