//! Passes the results of the transport's call table to the callers of processes.

use std::{sync::Arc, time::Duration};

use purlin_core::Outcome;
use purlin_core::postcard;
use purlin_net::{
    SendError,
    rpc::{
        self,
        table::{CallEnd, Callback},
    },
};
use purlin_process::{CallError, ExitReason, ReplySlot};

use super::wire::{DENIED, Failure};

/// A caller that waits for the reply of a remote process.
pub(crate) struct Caller {
    pub(crate) slot: Arc<dyn ReplySlot>,
    /// The call's timeout, which its errors report.
    pub(crate) within: Duration,
}

impl Caller {
    /// Delivers the callee's encoded [`Failure`] and classifies it.
    pub(crate) fn fail_encoded(self, failure: &[u8]) -> (Outcome, CallEnd) {
        let error = match postcard::take_from_bytes::<Failure>(failure) {
            Ok((failure @ Failure::Overloaded(..), refusal)) => postcard::from_bytes(refusal)
                .map_or_else(|_| failure.into_error(self.within), CallError::Refused),
            Ok((Failure::Undecodable(_, text), [DENIED])) => CallError::Denied(text),
            Ok((failure, _)) => failure.into_error(self.within),
            // A later release may send failure variants that this release cannot decode.
            Err(error) => CallError::ReplyUndecodable(error.to_string()),
        };
        let classified = (error.outcome(), call_end(&error));
        self.slot.complete(Err(error));
        classified
    }
}

impl Callback for Caller {
    #[inline]
    fn reply(self, body: &[u8]) {
        self.slot.complete(Ok(body));
    }

    fn fail(self, error: rpc::CallError) {
        self.slot.complete(Err(process_error(error, self.within)));
    }
}

fn call_end(error: &CallError) -> CallEnd {
    match error {
        CallError::ExitedDuring(_)
        | CallError::ExitedBefore(ExitReason::Failed(_) | ExitReason::Panicked(_)) => {
            CallEnd::Failure
        }
        CallError::Overloaded { .. } | CallError::Refused(_) => CallEnd::Overloaded,
        CallError::Expired(_) => CallEnd::Timeout,
        _ => CallEnd::Other,
    }
}

/// Converts an error of the call table into the process error with the same outcome.
fn process_error(error: rpc::CallError, within: Duration) -> CallError {
    match error {
        rpc::CallError::NotSent(SendError::NotConnected { peer, .. })
        | rpc::CallError::NoService(peer) => CallError::Unreachable(peer),
        rpc::CallError::Lost { peer, .. } => CallError::Disconnected(peer),
        // The table's only other error is the deadline.
        _ => CallError::NoReply(within),
    }
}

#[cfg(test)]
mod tests {
    use purlin_core::{Incarnation, NodeId, NodeName};
    use purlin_net::Cause;

    use super::*;

    #[test]
    fn a_refusal_is_not_done_for_a_caller_that_decodes_only_the_failure() {
        let guard = purlin_guard::Guard::new("db", purlin_guard::Policy::new().bulkhead(0));
        let refusal = guard.admit().unwrap_err();
        let bytes = postcard::to_vec(&(Failure::of(&refusal.clone().into()), refusal)).unwrap();
        let failure: Failure = postcard::from_bytes(&bytes).unwrap();
        assert_eq!(failure.into_error(Duration::ZERO).outcome(), Outcome::NotDone);
    }

    #[test]
    fn a_process_error_has_the_outcome_that_the_call_table_decided() {
        let peer = || NodeId::new(NodeName::parse("n1").unwrap(), Incarnation(1));
        for error in [
            rpc::CallError::Deadline,
            rpc::CallError::NoService(peer()),
            rpc::CallError::Lost { peer: peer(), cause: Cause::Reset },
            rpc::CallError::NotSent(SendError::NotConnected {
                peer: peer(),
                cause: Cause::Refused,
            }),
        ] {
            assert_eq!(error.outcome(), process_error(error, Duration::ZERO).outcome());
        }
    }
}
