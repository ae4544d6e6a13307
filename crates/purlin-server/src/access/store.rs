//! The issued tokens, in a replica set that no data route can reach.
//!
//! A token is one key, its id, with up to three fields. `record` is written once. `revoked` and
//! `used` are only ever added, so no concurrent write can undo them. The key is removed as a whole.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::http::StatusCode;
use parking_lot::{Mutex, RwLock};
use purlin::{
    Node,
    guard::{Guard, Policy, Rate},
};
use purlin_access::{
    Digest, Permissions,
    token::{Purpose, Record},
};
use purlin_cluster::swim::State;
use purlin_core::{Advice, Outcome, WallTime};
use purlin_replica::{Cell, ReplicaSet};
use purlin_route::{Problem, replica};
use tokio::sync::watch;

use super::{contact, identity::Ended};

/// The most tokens that are kept, including ended ones. Concurrent creations may exceed it.
const TOKENS_MAX: usize = 1_000;

/// The longest time for which a jump of the wall clock can delay the expiry of an open stream.
const CLOCK_CHECK_EVERY: Duration = Duration::from_secs(30);

const RECORD: &str = "record";
const REVOKED: &str = "revoked";
const USED: &str = "used";

/// Whether a token is accepted, or why not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TokenState {
    Active,
    Expired,
    Revoked,
    Used,
    /// A later release wrote the record.
    Unreadable,
}

impl TokenState {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Expired => "expired",
            Self::Revoked => "revoked",
            Self::Used => "used",
            Self::Unreadable => "unreadable",
        }
    }

    /// Returns why a token in this state is refused, or `None` if it is active.
    pub(crate) fn refusal(self) -> Option<&'static str> {
        match self {
            Self::Active => None,
            Self::Expired => Some("the token has expired"),
            Self::Revoked => Some("the token was revoked"),
            Self::Used => Some("the join token was already used: create another"),
            Self::Unreadable => Some("a later release created the token: upgrade this node"),
        }
    }

    fn of(cell: &Cell, has_expired: bool) -> Self {
        let has = |field: &str| cell.field(field.as_bytes()).is_some();
        match () {
            () if has(USED) => Self::Used,
            () if has(REVOKED) => Self::Revoked,
            () if has_expired => Self::Expired,
            () => Self::Active,
        }
    }
}

/// A token as this node's replica has it.
#[derive(Debug)]
pub(crate) struct StoredToken {
    pub(crate) id: String,
    pub(crate) record: Option<Record>,
    pub(crate) state: TokenState,
}

/// A decoded bearer token with its rate limiter on this node.
#[derive(Debug)]
pub(crate) struct BearerToken {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) permissions: Permissions,
    pub(super) limiter: Option<(u32, Guard)>,
    pub(super) body_bytes_max: Option<u32>,
    digest: Digest,
    expires_at: Option<WallTime>,
}

/// This node's access to the issued tokens.
#[derive(Debug)]
pub(crate) struct TokenStore {
    node: Node,
    decoded: RwLock<BTreeMap<String, Arc<BearerToken>>>,
    /// Why this node's copy may lack revocations.
    stale: watch::Sender<Option<&'static str>>,
}

/// Makes the check and the use of a join token one step, also for two servers of one node.
static JOIN_LOCK: Mutex<()> = Mutex::new(());

impl TokenStore {
    pub(super) fn start(node: Node) -> Self {
        if let Err(error) = node.access_records() {
            // The log's own advice follows the cause. To continue without lost changes could undo a revocation.
            let error = error.split("; ").next().unwrap_or_default();
            tracing::error!(error, "cannot load the issued tokens, so this node refuses them");
            let text = format!(
                "this node refuses issued tokens, because it cannot load them ({error}): stop it \
                 and remove the folder `access` of its data dir to fetch a new copy"
            );
            node.access_alarm().send_replace(Some((text, true)));
        }
        Self { node, decoded: RwLock::default(), stale: watch::Sender::default() }
    }

    /// Checks continually that this node can receive revocations. Returns at once without a set.
    pub(super) async fn follow(&self) {
        let Ok(set) = self.node.access_records() else { return };
        let has_tokens = || {
            set.entries(b"").any(|(id, cell)| self.stored(&id, &cell).state == TokenState::Active)
        };
        contact::follow(&self.node, has_tokens, &self.stale).await;
    }

    /// Returns the bearer token `id` if `digest` is its hash. It may have ended.
    pub(super) fn bearer(
        &self,
        id: &str,
        digest: &Digest,
    ) -> Result<Option<Arc<BearerToken>>, Problem> {
        let known = self.decoded.read().get(id).cloned();
        let token = match known {
            Some(token) => Some(token),
            None => self.decode(id)?,
        };
        Ok(token.filter(|token| token.digest == *digest))
    }

    /// Returns why `token` is no longer valid, or `None` if it is valid.
    pub(super) fn refusal(&self, token: &BearerToken) -> Option<Ended> {
        let has_expired = token.expires_at.is_some_and(|at| self.now() >= at);
        let invalid = match self.node.access_records().ok().and_then(|set| set.read(&token.id)) {
            Some(cell) => TokenState::of(&cell, has_expired).refusal(),
            None => Some("the token has expired or was revoked"),
        };
        invalid.map(Ended::Invalid).or_else(|| self.stale.borrow().map(Ended::Unverifiable))
    }

    /// Completes with the reason when `token` expires, is revoked or cannot be checked.
    pub(super) async fn ended(&self, token: &BearerToken) -> Ended {
        let mut changes = self.node.access_records().expect("the set held the token").watch();
        let mut stale = self.stale.subscribe();
        loop {
            if let Some(reason) = self.refusal(token) {
                return reason;
            }
            let pause = until_expiry(token.expires_at, self.now());
            tokio::select! {
                biased;
                _ = changes.recv() => {}
                _ = stale.changed() => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    pub(crate) fn get(&self, id: &str) -> Result<Option<StoredToken>, Problem> {
        Ok(self.set()?.read(id).map(|cell| self.stored(id.as_bytes(), &cell)))
    }

    /// Lists all tokens, the oldest first.
    pub(crate) fn list(&self) -> Result<Vec<StoredToken>, Problem> {
        let mut all: Vec<_> =
            self.set()?.entries(b"").map(|(id, cell)| self.stored(&id, &cell)).collect();
        all.sort_by_key(|token| token.record.as_ref().map(|record| record.created_at));
        Ok(all)
    }

    /// Whether a used join token is still known as used after a restart.
    pub(crate) fn is_durable(&self) -> Result<bool, Problem> {
        Ok(self.set()?.is_durable())
    }

    /// Stores a new token. Returns the members that did not confirm it.
    pub(crate) async fn create(&self, id: &str, record: &Record) -> Result<Vec<String>, Problem> {
        self.remove_ended_if_full()?;
        self.put(id, RECORD, record.encode())?;
        let mut unconfirmed = self.settle(id, RECORD).await?;
        // A member that left serves no requests, and fetches the token when it returns.
        let view = self.node.cluster().view();
        let left = || view.members.iter().filter(|member| member.state == State::Left);
        unconfirmed.retain(|name| !left().any(|member| member.name().as_str() == name));
        Ok(unconfirmed)
    }

    /// Revokes a token. Returns the members that did not confirm that.
    pub(crate) async fn revoke(&self, id: &str) -> Result<Vec<String>, Problem> {
        self.put(id, REVOKED, Vec::new())?;
        self.settle(id, REVOKED).await
    }

    /// Marks a join token as used, on disk. Returns its state before: only `Active` admits a node.
    pub(crate) async fn use_once(&self, id: &str) -> Result<TokenState, Problem> {
        {
            let _only_use = JOIN_LOCK.lock();
            match self.get(id)?.map_or(TokenState::Revoked, |token| token.state) {
                TokenState::Active => self.put(id, USED, Vec::new())?,
                ended => return Ok(ended),
            }
        }
        // The members' copies keep the token used if this node loses its disk.
        self.settle(id, USED).await.map(|_unconfirmed| TokenState::Active)
    }

    fn decode(&self, id: &str) -> Result<Option<Arc<BearerToken>>, Problem> {
        let Some(Record {
            name,
            expires_at,
            purpose: Purpose::Bearer { digest, permissions, rate_max, body_bytes_max },
            ..
        }) = self.get(id)?.and_then(|token| token.record)
        else {
            return Ok(None);
        };
        let limiter = rate_max.map(|rate| {
            (
                rate,
                Guard::new("purlin.token", Policy::new().rate(Rate::per_second(rate).burst(rate))),
            )
        });
        let id = id.to_owned();
        let token =
            BearerToken { id, name, permissions, limiter, body_bytes_max, digest, expires_at };
        let (set, mut decoded) = (self.set()?, self.decoded.write());
        decoded.retain(|id, _| set.read(id).is_some());
        Ok(Some(Arc::clone(decoded.entry(token.id.clone()).or_insert_with(|| Arc::new(token)))))
    }

    fn stored(&self, id: &[u8], cell: &Cell) -> StoredToken {
        let field = cell.field(RECORD.as_bytes());
        let record = field.and_then(|field| Record::decode(&field.value));
        let has_expired = record.as_ref().is_some_and(|record| record.has_expired(self.now()));
        let state = match TokenState::of(cell, has_expired) {
            TokenState::Active if record.is_none() => TokenState::Unreadable,
            state => state,
        };
        StoredToken { id: String::from_utf8_lossy(id).into_owned(), record, state }
    }

    /// Makes space for one token by removing the oldest ended ones.
    fn remove_ended_if_full(&self) -> Result<(), Problem> {
        let all = self.list()?;
        let excess = (all.len() + 1).saturating_sub(TOKENS_MAX);
        let is_ended =
            |it: &&StoredToken| !matches!(it.state, TokenState::Active | TokenState::Unreadable);
        let ended: Vec<_> = all.iter().filter(is_ended).take(excess).collect();
        if ended.len() < excess {
            let detail = format!("the limit of {TOKENS_MAX} active tokens is reached: revoke some");
            let status = StatusCode::INSUFFICIENT_STORAGE;
            return Err(Problem::new(status, "too_many_tokens", "Too many tokens", detail));
        }
        for token in ended {
            self.set()?.remove(token.id.clone()).map_err(|error| replica::refused(&error))?;
        }
        Ok(())
    }

    fn put(&self, id: &str, field: &'static str, value: Vec<u8>) -> Result<(), Problem> {
        let written = self.set()?.put_field(id.to_owned(), field, value);
        written.map(drop).map_err(|error| replica::refused(&error))
    }

    /// Waits until a field is on this node's disk. Returns the members that did not confirm it.
    async fn settle(&self, id: &str, field: &str) -> Result<Vec<String>, Problem> {
        replica::persisted(self.set()?, &Advice::RetryElsewhere(None)).await?;
        let unconfirmed = self.node.confirm_access_record(id, field).await;
        Ok(unconfirmed.iter().map(ToString::to_string).collect())
    }

    fn set(&self) -> Result<&ReplicaSet, Problem> {
        self.node.access_records().map_err(|_logged| {
            let detail = "this node could not load the issued tokens: its log has the cause";
            Ended::Unverifiable(detail).problem(Outcome::NotDone)
        })
    }

    fn now(&self) -> WallTime {
        self.node.clock().wall()
    }
}

/// Returns how long to wait before the wall clock is compared with `expires_at` again.
pub(super) fn until_expiry(expires_at: Option<WallTime>, now: WallTime) -> Duration {
    let remaining_ms = expires_at.map(|at| at.as_millis().saturating_sub(now.as_millis()));
    remaining_ms.map_or(Duration::MAX, |ms| Duration::from_millis(ms).min(CLOCK_CHECK_EVERY))
}
