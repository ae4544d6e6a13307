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
const DIAL_WITHIN: Duration = Duration::from_secs(2);
/// Timeout for opening a watch on one member, after which the next is tried.
const OPEN_WITHIN: Duration = Duration::from_secs(5);
/// The delay before a retry after all members have failed.
pub(crate) const PAUSE: Duration = Duration::from_millis(100);
/// Maximum size of a response, in bytes. It exceeds the largest transaction result under etcd's
/// default limits, which is 128 values of 1.5 MB.
const ANSWER_BYTES_MAX: usize = 256 * 1024 * 1024;

/// The prefix of error messages that come from etcd itself.
pub(crate) const ETCD_SAYS: &str = "etcdserver: ";

/// etcd's error for a write to a full database. The member that first detects this has already
/// applied the write (`quotaApplierV3` in etcd's source). Later writes get the same error and are
/// not applied.
const NO_SPACE: &str = "mvcc: database space exceeded";

/// Whether a request may be retried when its outcome is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Again {
    /// The request is read-only or safe to repeat.
    Harmless,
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
        Grpc::new(self.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX)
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

    async fn ask<Q, A>(&self, method: &'static str, message: Q) -> Result<A, Status>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        let mut grpc = self.grpc();
        grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
        let path = PathAndQuery::from_static(method);
        let answer = grpc.unary(self.request(message), path, ProstCodec::default()).await?;
        Ok(answer.into_inner())
    }
}

/// The classification of a failed call.
#[derive(Debug, PartialEq, Eq)]
enum Fate {
    /// etcd did not accept the request. It may succeed on another connection.
    NotTaken,
    /// The client is not authenticated. Tokens expire after a few minutes, or when the issuing
    /// member stops. Nothing was done.
    Stranger,
    /// etcd refused the request. Nothing was done.
    Refused(Advice),
    /// etcd refuses this request and later ones, but may have applied this one.
    RefusedLate,
    /// The outcome is unknown.
    Unknown,
}

impl Fate {
    fn of(status: &Status) -> Self {
        let mut cause: Option<&(dyn Error + 'static)> = Some(status);
        while let Some(error) = cause {
            // hyper reports "canceled" if the connection closed before the request was written.
            if error.is::<ConnectError>()
                || error.downcast_ref().is_some_and(hyper::Error::is_canceled)
            {
                return Self::NotTaken;
            }
            cause = error.source();
        }
        // Libraries use the same codes for problems with the response to an applied request.
        let Some(words) = status.message().strip_prefix(ETCD_SAYS) else {
            let is_too_large =
                status.message().starts_with("grpc: received message larger than max");
            return match status.code() {
                Code::ResourceExhausted if is_too_large => Self::Refused(Advice::GiveUp),
                Code::Unimplemented => Self::Refused(Advice::GiveUp),
                _ => Self::Unknown,
            };
        };
        match status.code() {
            Code::Unavailable if words == "no leader" => Self::NotTaken,
            // A learner or former leader, so try another member. Releases before 3.5 report a
            // learner as `Unavailable`.
            Code::Unavailable | Code::FailedPrecondition
                if ["rpc not supported for learner", "not leader"].contains(&words) =>
            {
                Self::NotTaken
            }
            Code::Unauthenticated => Self::Stranger,
            Code::InvalidArgument
                if ["user name is empty", "revision of auth store is old"].contains(&words) =>
            {
                Self::Stranger
            }
            Code::ResourceExhausted if words == "too many requests" => Self::Refused(Advice::Retry),
            Code::ResourceExhausted if words == NO_SPACE => Self::RefusedLate,
            // etcd's members have diverged. It applies nothing until an operator repairs it.
            Code::DataLoss if words == "corrupt cluster" => Self::Refused(Advice::GiveUp),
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
        let (endpoints, user) = (config.parsed(DIAL_WITHIN)?, config.user.clone());
        let (link, dialled) = (parking_lot::Mutex::default(), Mutex::default());
        Ok(Self { endpoints, user, link, dialled })
    }

    /// Tries the members in turn until one answers or refuses, for at most `within`.
    pub(crate) async fn ask<Q, A>(
        &self,
        method: &'static str,
        message: Q,
        again: Again,
        within: Duration,
    ) -> Result<A, ServiceError>
    where
        Q: prost::Message + Clone + 'static,
        A: prost::Message + Default + 'static,
    {
        let until = Instant::now() + within;
        let mut progress = Progress { sent_on: None, why: String::new() };
        // If the request may be retried, a hung member must not use up the whole timeout.
        let each = match again {
            Again::Harmless if self.endpoints.len() > 1 => within / 3,
            Again::Harmless | Again::Never => within,
        };
        let asking = self.ask_in_turn(method, message, again, each, &mut progress);
        if let Ok(done) = timeout_at(until, asking).await {
            return done;
        }
        if let Some(number) = progress.sent_on {
            self.give_up(number);
        }
        let why = match progress.why {
            why if why.is_empty() => format!("no answer within {within:?}"),
            why => format!("no answer within {within:?}: {why}"),
        };
        Err(match (progress.sent_on, again) {
            (Some(_), Again::Never) => unknown(why),
            (None, _) | (_, Again::Harmless) => failed(why, Outcome::NotDone, Advice::Retry),
        })
    }

    async fn ask_in_turn<Q, A>(
        &self,
        method: &'static str,
        message: Q,
        again: Again,
        each: Duration,
        progress: &mut Progress,
    ) -> Result<A, ServiceError>
    where
        Q: prost::Message + Clone + 'static,
        A: prost::Message + Default + 'static,
    {
        let mut was_stranger = self.user.is_none();
        let mut in_vain = 0;
        loop {
            let link = match self.link().await {
                Ok(link) => link,
                Err(Unlinked::Refused(status)) => return Err(refused(&status, Advice::GiveUp)),
                Err(Unlinked::Failed(why)) => {
                    progress.why = why;
                    sleep(PAUSE).await;
                    continue;
                }
            };
            progress.sent_on = Some(link.number);
            let status = match timeout(each, link.ask(method, message.clone())).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(status)) => status,
                Err(_elapsed) => Status::deadline_exceeded("the member is silent"),
            };
            let fate = Fate::of(&status);
            match (&fate, again) {
                (Fate::Refused(advice), _) => return Err(refused(&status, advice.clone())),
                (Fate::RefusedLate, Again::Harmless) => {
                    return Err(refused(&status, Advice::GiveUp));
                }
                // The connection is still usable.
                (Fate::RefusedLate, Again::Never) => return Err(unknown(words(&status))),
                (Fate::Unknown, Again::Never) => {
                    self.give_up(link.number);
                    return Err(unknown(causes(&status)));
                }
                // Authentication failed even with a new token, or no user is configured.
                (Fate::Stranger, _) if was_stranger => {
                    return Err(refused(&status, Advice::GiveUp));
                }
                (Fate::Stranger | Fate::NotTaken, _) | (Fate::Unknown, Again::Harmless) => {
                    was_stranger |= fate == Fate::Stranger;
                    progress.sent_on = None;
                    progress.why = causes(&status);
                    self.give_up(link.number);
                    in_vain += 1;
                    if in_vain % self.endpoints.len() == 0 {
                        sleep(PAUSE).await;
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
                Err(Unlinked::Refused(status)) => return Err(refused(&status, Advice::GiveUp)),
                Err(Unlinked::Failed(why)) => {
                    tracing::debug!(why, "no member of etcd can be reached; trying again");
                    sleep(PAUSE).await;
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
            let status = match timeout(OPEN_WITHIN, opening).await {
                Ok(Ok(answers)) => return Ok((link.number, answers.into_inner())),
                Ok(Err(status)) => status,
                Err(_elapsed) => Status::deadline_exceeded("the member is silent"),
            };
            match Fate::of(&status) {
                Fate::Refused(Advice::GiveUp) => return Err(refused(&status, Advice::GiveUp)),
                Fate::Stranger if self.user.is_none() => {
                    return Err(refused(&status, Advice::GiveUp));
                }
                Fate::Refused(_)
                | Fate::RefusedLate
                | Fate::Stranger
                | Fate::NotTaken
                | Fate::Unknown => {}
            }
            tracing::debug!(why = causes(&status), "a watch could not be opened; trying again");
            self.give_up(link.number);
            sleep(PAUSE).await;
        }
    }

    /// Returns the current connection, or connects to the next reachable member.
    async fn link(&self) -> Result<Link, Unlinked> {
        let there_is = || self.link.lock().clone();
        if let Some(link) = there_is() {
            return Ok(link);
        }
        let mut dialled = self.dialled.lock().await;
        // Another task may have connected meanwhile.
        if let Some(link) = there_is() {
            return Ok(link);
        }
        let mut last = String::new();
        let members = self.endpoints.len();
        let turn = usize::try_from(*dialled).unwrap_or_default() % members;
        for endpoint in self.endpoints.iter().cycle().skip(turn).take(members) {
            // Advance first, so that a hung member is skipped even if the caller times out.
            *dialled += 1;
            let dialling = timeout(2 * DIAL_WITHIN, self.dial(endpoint, *dialled)).await;
            match dialling {
                Ok(Ok(link)) => return Ok(self.link.lock().insert(link).clone()),
                Ok(Err(Unlinked::Refused(status))) => return Err(Unlinked::Refused(status)),
                Ok(Err(Unlinked::Failed(why))) => last = format!("{}: {why}", endpoint.uri()),
                Err(_elapsed) => last = format!("{}: it is silent", endpoint.uri()),
            }
        }
        Err(Unlinked::Failed(last))
    }

    async fn dial(&self, endpoint: &Endpoint, number: u64) -> Result<Link, Unlinked> {
        let channel = endpoint.connect().await.map_err(|error| Unlinked::Failed(causes(&error)))?;
        let mut link = Link { number, channel, token: None };
        let Some(EtcdUser { name, password }) = self.user.clone() else {
            return Ok(link);
        };
        let who = AuthenticateRequest { name, password };
        let answer = link.ask("/etcdserverpb.Auth/Authenticate", who).await;
        let AuthenticateResponse { token } = match answer {
            Ok(answer) => answer,
            // Continue without a token, so that authentication can be enabled without downtime.
            Err(status) if status.message() == "etcdserver: authentication is not enabled" => {
                return Ok(link);
            }
            Err(status) => {
                return Err(match Fate::of(&status) {
                    Fate::Refused(_) | Fate::Stranger => Unlinked::Refused(status),
                    Fate::RefusedLate | Fate::NotTaken | Fate::Unknown => {
                        Unlinked::Failed(causes(&status))
                    }
                });
            }
        };
        let token = token.parse().map_err(|_odd| Unlinked::Failed("odd token".to_owned()))?;
        link.token = Some(token);
        Ok(link)
    }

    /// Drops connection `number`, so that the next call tries the next member.
    pub(crate) fn give_up(&self, number: u64) {
        self.link.lock().take_if(|link| link.number == number);
    }
}

/// Why there is no connection.
enum Unlinked {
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
    failed(words(status), Outcome::NotDone, advice)
}

/// Returns etcd's error message without its `etcdserver: ` prefix.
fn words(status: &Status) -> String {
    let words = status.message();
    words.strip_prefix(ETCD_SAYS).unwrap_or(words).to_owned()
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
    fn only_etcds_own_words_prove_that_nothing_was_done() {
        let fate = |code, words: &str| Fate::of(&Status::new(code, words));
        assert_eq!(fate(Code::Unavailable, "etcdserver: no leader"), Fate::NotTaken);
        let token = "etcdserver: invalid auth token";
        assert_eq!(fate(Code::Unauthenticated, token), Fate::Stranger);
        let timed_out = "etcdserver: request timed out, possibly due to previous leader failure";
        assert_eq!(fate(Code::Unavailable, timed_out), Fate::Unknown);
        assert_eq!(
            fate(Code::PermissionDenied, "etcdserver: permission denied"),
            Fate::Refused(Advice::GiveUp)
        );
        // A library error about the response to a transaction that was applied.
        assert_eq!(fate(Code::OutOfRange, "decoded message length too large"), Fate::Unknown);
        assert_eq!(fate(Code::Unavailable, "connection reset"), Fate::Unknown);
    }

    #[test]
    fn a_full_database_does_not_prove_that_a_write_was_not_done() {
        let full =
            Status::new(Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded");
        assert_eq!(Fate::of(&full), Fate::RefusedLate);
        let busy = Status::new(Code::ResourceExhausted, "etcdserver: too many requests");
        assert_eq!(Fate::of(&busy), Fate::Refused(Advice::Retry), "refused before it is proposed");
    }

    #[test]
    fn what_a_learner_refuses_another_member_takes() {
        for code in [Code::FailedPrecondition, Code::Unavailable] {
            let learner = Status::new(code, "etcdserver: rpc not supported for learner");
            assert_eq!(Fate::of(&learner), Fate::NotTaken);
        }
        let off = Status::new(Code::FailedPrecondition, "etcdserver: role name not found");
        assert_eq!(Fate::of(&off), Fate::Refused(Advice::GiveUp), "all members say so");
    }
}
