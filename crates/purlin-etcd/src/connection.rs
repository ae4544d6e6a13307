//! Sends requests to one etcd member at a time, fails over, and classifies errors by outcome.
//!
//! After a failure, the caller must know whether the request may have taken effect. A request
//! written to a socket may have. It has not if no connection was made, or if etcd itself refused
//! it. The one exception is a full database ([`NO_SPACE`]).

use std::{error::Error, fmt, time::Duration};

use futures_util::stream;
use http::uri::PathAndQuery;
use purlin_core::{Advice, Outcome};
use purlin_services::error::ServiceError;
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, timeout, timeout_at},
};
use tonic::{
    Code, ConnectError, Request, Status, Streaming,
    client::Grpc,
    metadata::AsciiMetadataValue,
    transport::{Channel, Endpoint},
};
use tonic_prost::ProstCodec;

use crate::{
    config::{ConfigError, EtcdConfig, EtcdUser},
    wire::{AuthenticateRequest, AuthenticateResponse, WatchRequest, WatchResponse},
};

/// Timeout for connecting to one member, after which the next is tried.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for opening a watch on one member, after which the next is tried.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before a retry after all members have failed.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum size of a response, in bytes. It exceeds the largest transaction result under etcd's
/// default limits, which is 128 values of 1.5 MB.
const RESPONSE_BYTES_MAX: usize = 256 * 1024 * 1024;

/// The prefix of error messages that come from etcd itself.
pub(crate) const ERROR_PREFIX: &str = "etcdserver: ";

/// etcd's error for a write to a full database. The member that first detects this has already
/// applied the write (`quotaApplierV3` in etcd's source). Later writes get the same error and are
/// not applied.
const NO_SPACE: &str = "mvcc: database space exceeded";

/// Whether a request may be retried when its outcome is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryPolicy {
    /// The request is read-only or safe to repeat.
    Idempotent,
    /// A retry could apply the request twice.
    Never,
}

/// The endpoints of an etcd cluster, and the current connection.
pub(crate) struct Connections {
    endpoints: Vec<Endpoint>,
    user: Option<EtcdUser>,
    link: parking_lot::Mutex<Option<Link>>,
    /// The number of connection attempts, which selects the next endpoint. The lock allows only one
    /// attempt at a time.
    dialled: Mutex<u64>,
}

impl fmt::Debug for Connections {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let endpoints: Vec<_> = self.endpoints.iter().map(Endpoint::uri).collect();
        f.debug_struct("Connections").field("endpoints", &endpoints).finish_non_exhaustive()
    }
}

/// A connection and its authentication token.
#[derive(Clone)]
struct Link {
    number: u64,
    channel: Channel,
    token: Option<AsciiMetadataValue>,
}

impl Link {
    fn grpc(&self) -> Grpc<Channel> {
        Grpc::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    fn request<Q>(&self, message: Q) -> Request<Q> {
        let mut request = Request::new(message);
        // Makes a member without a leader fail immediately instead of waiting for one.
        request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }

    async fn call<Q, A>(&self, method: &'static str, message: Q) -> Result<A, Status>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        let mut grpc = self.grpc();
        grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
        let path = PathAndQuery::from_static(method);
        let reply = grpc.unary(self.request(message), path, ProstCodec::default()).await?;
        Ok(reply.into_inner())
    }
}

/// The classification of a failed call.
#[derive(Debug, PartialEq, Eq)]
enum FailureKind {
    /// etcd did not accept the request. It may succeed on another connection.
    NotAccepted,
    /// The client is not authenticated. Tokens expire after a few minutes, or when the issuing
    /// member stops. Nothing was done.
    Unauthenticated,
    /// etcd refused the request. Nothing was done.
    Refused(Advice),
    /// etcd refuses this request and later ones, but may have applied this one.
    RefusedButMayBeApplied,
    /// The outcome is unknown.
    Unknown,
}

impl FailureKind {
    fn of(status: &Status) -> Self {
        let mut cause: Option<&(dyn Error + 'static)> = Some(status);
        while let Some(error) = cause {
            // hyper reports "canceled" if the connection closed before the request was written.
            if error.is::<ConnectError>()
                || error.downcast_ref().is_some_and(hyper::Error::is_canceled)
            {
                return Self::NotAccepted;
            }
            cause = error.source();
        }
        // Libraries use the same codes for problems with the response to an applied request.
        let Some(error_text) = status.message().strip_prefix(ERROR_PREFIX) else {
            let is_too_large =
                status.message().starts_with("grpc: received message larger than max");
            return match status.code() {
                Code::ResourceExhausted if is_too_large => Self::Refused(Advice::GiveUp),
                Code::Unimplemented => Self::Refused(Advice::GiveUp),
                _ => Self::Unknown,
            };
        };
        match status.code() {
            Code::Unavailable if error_text == "no leader" => Self::NotAccepted,
            // A learner or former leader, so try another member. Releases before 3.5 report a
            // learner as `Unavailable`.
            Code::Unavailable | Code::FailedPrecondition
                if ["rpc not supported for learner", "not leader"].contains(&error_text) =>
            {
                Self::NotAccepted
            }
            Code::Unauthenticated => Self::Unauthenticated,
            Code::InvalidArgument
                if ["user name is empty", "revision of auth store is old"]
                    .contains(&error_text) =>
            {
                Self::Unauthenticated
            }
            Code::ResourceExhausted if error_text == "too many requests" => {
                Self::Refused(Advice::Retry)
            }
            Code::ResourceExhausted if error_text == NO_SPACE => Self::RefusedButMayBeApplied,
            // etcd's members have diverged. It applies nothing until an operator repairs it.
            Code::DataLoss if error_text == "corrupt cluster" => Self::Refused(Advice::GiveUp),
            Code::ResourceExhausted
            | Code::InvalidArgument
            | Code::NotFound
            | Code::FailedPrecondition
            | Code::OutOfRange
            | Code::PermissionDenied => Self::Refused(Advice::GiveUp),
            _ => Self::Unknown,
        }
    }
}

/// The state of a call, which determines its outcome on timeout.
struct Progress {
    /// The connection on which the request is in flight.
    sent_on: Option<u64>,
    /// The error of the previous attempt.
    why: String,
}

impl Connections {
    pub(crate) fn new(config: &EtcdConfig) -> Result<Self, ConfigError> {
        let (endpoints, user) = (config.parsed(DIAL_TIMEOUT)?, config.user.clone());
        let (link, dialled) = (parking_lot::Mutex::default(), Mutex::default());
        Ok(Self { endpoints, user, link, dialled })
    }

    /// Tries the members in turn until one answers or refuses, for at most `within`.
    pub(crate) async fn call<Q, A>(
        &self,
        method: &'static str,
        message: Q,
        retry: RetryPolicy,
        within: Duration,
    ) -> Result<A, ServiceError>
    where
        Q: prost::Message + Clone + 'static,
        A: prost::Message + Default + 'static,
    {
        let until = Instant::now() + within;
        let mut progress = Progress { sent_on: None, why: String::new() };
        // If the request may be retried, a hung member must not use up the whole timeout.
        let attempt_timeout = match retry {
            RetryPolicy::Idempotent if self.endpoints.len() > 1 => within / 3,
            RetryPolicy::Idempotent | RetryPolicy::Never => within,
        };
        let attempts =
            self.call_with_failover(method, message, retry, attempt_timeout, &mut progress);
        if let Ok(done) = timeout_at(until, attempts).await {
            return done;
        }
        if let Some(number) = progress.sent_on {
            self.disconnect(number);
        }
        let why = match progress.why {
            why if why.is_empty() => format!("no response within {within:?}"),
            why => format!("no response within {within:?}: {why}"),
        };
        Err(match (progress.sent_on, retry) {
            (Some(_), RetryPolicy::Never) => unknown(why),
            (None, _) | (_, RetryPolicy::Idempotent) => {
                failed(why, Outcome::NotDone, Advice::Retry)
            }
        })
    }

    async fn call_with_failover<Q, A>(
        &self,
        method: &'static str,
        message: Q,
        retry: RetryPolicy,
        attempt_timeout: Duration,
        progress: &mut Progress,
    ) -> Result<A, ServiceError>
    where
        Q: prost::Message + Clone + 'static,
        A: prost::Message + Default + 'static,
    {
        let mut has_reauthenticated = self.user.is_none();
        let mut failures = 0;
        loop {
            let link = match self.link().await {
                Ok(link) => link,
                Err(DialError::Refused(status)) => return Err(refused(&status, Advice::GiveUp)),
                Err(DialError::Failed(why)) => {
                    progress.why = why;
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            };
            progress.sent_on = Some(link.number);
            let status = match timeout(attempt_timeout, link.call(method, message.clone())).await {
                Ok(Ok(reply)) => return Ok(reply),
                Ok(Err(status)) => status,
                Err(_elapsed) => Status::deadline_exceeded("the member did not respond"),
            };
            let kind = FailureKind::of(&status);
            match (&kind, retry) {
                (FailureKind::Refused(advice), _) => return Err(refused(&status, advice.clone())),
                (FailureKind::RefusedButMayBeApplied, RetryPolicy::Idempotent) => {
                    return Err(refused(&status, Advice::GiveUp));
                }
                // The connection is still usable.
                (FailureKind::RefusedButMayBeApplied, RetryPolicy::Never) => {
                    return Err(unknown(error_text(&status)));
                }
                (FailureKind::Unknown, RetryPolicy::Never) => {
                    self.disconnect(link.number);
                    return Err(unknown(causes(&status)));
                }
                // Authentication failed even with a new token, or no user is configured.
                (FailureKind::Unauthenticated, _) if has_reauthenticated => {
                    return Err(refused(&status, Advice::GiveUp));
                }
                (FailureKind::Unauthenticated | FailureKind::NotAccepted, _)
                | (FailureKind::Unknown, RetryPolicy::Idempotent) => {
                    has_reauthenticated |= kind == FailureKind::Unauthenticated;
                    progress.sent_on = None;
                    progress.why = causes(&status);
                    self.disconnect(link.number);
                    failures += 1;
                    if failures % self.endpoints.len() == 0 {
                        sleep(RETRY_DELAY).await;
                    }
                }
            }
        }
    }

    /// Opens the watch described by `create` on a member that has a leader.
    pub(crate) async fn watch(
        &self,
        create: WatchRequest,
    ) -> Result<(u64, Streaming<WatchResponse>), ServiceError> {
        loop {
            let link = match self.link().await {
                Ok(link) => link,
                Err(DialError::Refused(status)) => return Err(refused(&status, Advice::GiveUp)),
                Err(DialError::Failed(why)) => {
                    tracing::debug!(why, "no member of etcd can be reached; trying again");
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            };
            // Keep the request stream open, because etcd may end a watch when that stream ends.
            let requests =
                stream::StreamExt::chain(stream::iter([create.clone()]), stream::pending());
            let opening = async {
                let mut grpc = link.grpc();
                grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
                let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
                grpc.streaming(link.request(requests), path, ProstCodec::default()).await
            };
            let status = match timeout(OPEN_TIMEOUT, opening).await {
                Ok(Ok(replies)) => return Ok((link.number, replies.into_inner())),
                Ok(Err(status)) => status,
                Err(_elapsed) => Status::deadline_exceeded("the member did not respond"),
            };
            match FailureKind::of(&status) {
                FailureKind::Refused(Advice::GiveUp) => {
                    return Err(refused(&status, Advice::GiveUp));
                }
                FailureKind::Unauthenticated if self.user.is_none() => {
                    return Err(refused(&status, Advice::GiveUp));
                }
                FailureKind::Refused(_)
                | FailureKind::RefusedButMayBeApplied
                | FailureKind::Unauthenticated
                | FailureKind::NotAccepted
                | FailureKind::Unknown => {}
            }
            tracing::debug!(why = causes(&status), "a watch could not be opened; trying again");
            self.disconnect(link.number);
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the current connection, or connects to the next reachable member.
    async fn link(&self) -> Result<Link, DialError> {
        let current = || self.link.lock().clone();
        if let Some(link) = current() {
            return Ok(link);
        }
        let mut dialled = self.dialled.lock().await;
        // Another task may have connected meanwhile.
        if let Some(link) = current() {
            return Ok(link);
        }
        let mut last = String::new();
        let members = self.endpoints.len();
        let turn = usize::try_from(*dialled).unwrap_or_default() % members;
        for endpoint in self.endpoints.iter().cycle().skip(turn).take(members) {
            // Advance first, so that a hung member is skipped even if the caller times out.
            *dialled += 1;
            let dialling = timeout(2 * DIAL_TIMEOUT, self.dial(endpoint, *dialled)).await;
            match dialling {
                Ok(Ok(link)) => return Ok(self.link.lock().insert(link).clone()),
                Ok(Err(DialError::Refused(status))) => return Err(DialError::Refused(status)),
                Ok(Err(DialError::Failed(why))) => last = format!("{}: {why}", endpoint.uri()),
                Err(_elapsed) => last = format!("{}: connection timed out", endpoint.uri()),
            }
        }
        Err(DialError::Failed(last))
    }

    async fn dial(&self, endpoint: &Endpoint, number: u64) -> Result<Link, DialError> {
        let channel =
            endpoint.connect().await.map_err(|error| DialError::Failed(causes(&error)))?;
        let mut link = Link { number, channel, token: None };
        let Some(EtcdUser { name, password }) = self.user.clone() else {
            return Ok(link);
        };
        let credentials = AuthenticateRequest { name, password };
        let reply = link.call("/etcdserverpb.Auth/Authenticate", credentials).await;
        let AuthenticateResponse { token } = match reply {
            Ok(reply) => reply,
            // Continue without a token, so that authentication can be enabled without downtime.
            Err(status) if status.message() == "etcdserver: authentication is not enabled" => {
                return Ok(link);
            }
            Err(status) => {
                return Err(match FailureKind::of(&status) {
                    FailureKind::Refused(_) | FailureKind::Unauthenticated => {
                        DialError::Refused(status)
                    }
                    FailureKind::RefusedButMayBeApplied
                    | FailureKind::NotAccepted
                    | FailureKind::Unknown => DialError::Failed(causes(&status)),
                });
            }
        };
        let token = token
            .parse()
            .map_err(|_invalid| DialError::Failed("invalid authentication token".to_owned()))?;
        link.token = Some(token);
        Ok(link)
    }

    /// Drops connection `number`, so that the next call tries the next member.
    pub(crate) fn disconnect(&self, number: u64) {
        self.link.lock().take_if(|link| link.number == number);
    }
}

/// Why there is no connection.
enum DialError {
    /// No member was reachable.
    Failed(String),
    /// etcd refused the authentication request.
    Refused(Status),
}

fn failed(why: String, outcome: Outcome, advice: Advice) -> ServiceError {
    ServiceError { service: "etcd", why, outcome, advice }
}

fn unknown(why: String) -> ServiceError {
    failed(why, Outcome::Unknown, Advice::SameRequestIdOnly)
}

fn refused(status: &Status, advice: Advice) -> ServiceError {
    failed(error_text(status), Outcome::NotDone, advice)
}

/// Returns etcd's error message without its `etcdserver: ` prefix.
fn error_text(status: &Status) -> String {
    let error_text = status.message();
    error_text.strip_prefix(ERROR_PREFIX).unwrap_or(error_text).to_owned()
}

/// Formats an error with its chain of causes, which the libraries' messages omit.
pub(crate) fn causes(error: &(dyn Error + 'static)) -> String {
    let mut text = match error.downcast_ref::<Status>() {
        Some(status) => status.message().to_owned(),
        None => error.to_string(),
    };
    let mut cause = error.source();
    while let Some(error) = cause {
        let more = error.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_error_from_etcd_itself_proves_that_nothing_was_done() {
        let kind = |code, error_text: &str| FailureKind::of(&Status::new(code, error_text));
        assert_eq!(kind(Code::Unavailable, "etcdserver: no leader"), FailureKind::NotAccepted);
        let token = "etcdserver: invalid auth token";
        assert_eq!(kind(Code::Unauthenticated, token), FailureKind::Unauthenticated);
        let timed_out = "etcdserver: request timed out, possibly due to previous leader failure";
        assert_eq!(kind(Code::Unavailable, timed_out), FailureKind::Unknown);
        assert_eq!(
            kind(Code::PermissionDenied, "etcdserver: permission denied"),
            FailureKind::Refused(Advice::GiveUp)
        );
        // A library error about the response to a transaction that was applied.
        assert_eq!(
            kind(Code::OutOfRange, "decoded message length too large"),
            FailureKind::Unknown
        );
        assert_eq!(kind(Code::Unavailable, "connection reset"), FailureKind::Unknown);
    }

    #[test]
    fn a_full_database_does_not_prove_that_a_write_was_not_done() {
        let full =
            Status::new(Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded");
        assert_eq!(FailureKind::of(&full), FailureKind::RefusedButMayBeApplied);
        let busy = Status::new(Code::ResourceExhausted, "etcdserver: too many requests");
        assert_eq!(
            FailureKind::of(&busy),
            FailureKind::Refused(Advice::Retry),
            "refused before it is proposed"
        );
    }

    #[test]
    fn a_request_refused_by_a_learner_may_go_to_another_member() {
        for code in [Code::FailedPrecondition, Code::Unavailable] {
            let learner = Status::new(code, "etcdserver: rpc not supported for learner");
            assert_eq!(FailureKind::of(&learner), FailureKind::NotAccepted);
        }
        let off = Status::new(Code::FailedPrecondition, "etcdserver: role name not found");
        assert_eq!(
            FailureKind::of(&off),
            FailureKind::Refused(Advice::GiveUp),
            "every member would refuse"
        );
    }
}
