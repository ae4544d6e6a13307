//! Calls between members under a guard.

use purlin_core::{Advice, NodeName, Outcome};
use purlin_guard::{AttemptError, Completion, Guard, Refusal};
use purlin_net::rpc::{CallOptions, Method, Rejection, RpcContext, ServeError};
use serde::{Serialize, de::DeserializeOwned};

use crate::members_rpc::{MemberCallError, MembersRpc};

impl MembersRpc {
    /// Answers the calls of `method` that `guard` admits; see
    /// [`Rpc::serve_guarded`](purlin_net::rpc::Rpc::serve_guarded).
    ///
    /// # Errors
    /// [`ServeError`] when the name is served already.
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
        self.rpc().serve_guarded(guard, method, handler)
    }

    /// Like [`MembersRpc::call`], under the policy of `guard`. Each attempt looks up the member
    /// again, so a retry can reach its next incarnation.
    ///
    /// # Errors
    /// As [`Rpc::call_guarded`](purlin_net::rpc::Rpc::call_guarded).
    pub async fn call_guarded<Q: Serialize, R: DeserializeOwned>(
        &self,
        guard: &Guard,
        name: &NodeName,
        method: Method<Q, R>,
        request: &Q,
        options: impl Into<CallOptions>,
    ) -> Result<R, MemberCallError> {
        let options = options.into();
        let attempt = |within| self.call(name, method, request, CallOptions { within, ..options });
        guard.call_within(options.within, attempt).await
    }
}

impl From<Refusal> for MemberCallError {
    fn from(refusal: Refusal) -> Self {
        Self::Call(refusal.into())
    }
}

impl AttemptError for MemberCallError {
    fn outcome(&self) -> Outcome {
        Self::outcome(self)
    }

    fn is_transient(&self) -> bool {
        self.advice() != Advice::GiveUp
    }

    fn completion(&self) -> Completion {
        match self {
            Self::NoMember(_) | Self::Gone { .. } => Completion::Failure,
            Self::Myself(_) => Completion::Cancelled,
            Self::Call(error) => error.completion(),
        }
    }
}
