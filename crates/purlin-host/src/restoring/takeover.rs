//! Lets only one command write for a restore.
//!
//! The stores do not know which restore a write belongs to, so they cannot refuse a late one. Therefore one node serves the
//! command, and the record names it. Another command begins only after that node has confirmed that it has stopped
//! writing, or its process has ended, or the operator has removed it from the cluster.

use std::{io::ErrorKind, net::SocketAddr, time::Duration};

use purlin_cluster::{MemberCallError, MembersRpc, Selector, State};
use purlin_core::NodeName;
use purlin_net::rpc::{CallError, Method, Rejection};
use tokio::{
    sync::RwLockReadGuard,
    time::{Instant, sleep, timeout},
};

use super::{
    Mark, Record, Restoring,
    spread::{CALL_WITHIN, EXCHANGE, Unaware},
};
use crate::{BoxError, Host, known_members};

pub(crate) const METHOD: &str = "purlin.restore.stop";
/// Replies with the receiver's record, once it has ended the requests of its command and refuses further ones.
const STOP: Method<(), String> = Method::internal(METHOD);
/// How long a takeover waits for the requests of the earlier command.
const STOP_WITHIN: Duration = Duration::from_secs(15);
/// How long a node that was frozen may need to reach a member again.
const RECONNECT_WITHIN: Duration = Duration::from_secs(10);
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// The right of a request to write for a restore. A takeover waits until it is dropped.
#[derive(Debug)]
pub struct Permit<'a> {
    _command: RwLockReadGuard<'a, String>,
}

/// The result of [`Host::take_over_restore`], with which a command replaces the record once.
#[derive(Debug)]
pub struct Takeover {
    /// The version of the record that the command has read.
    read: u64,
    /// It is chosen at once, so that it is stale if this node freezes and another command runs meanwhile.
    next: u64,
}

fn member_part(name: &str) -> String {
    format!("members/{name}")
}

impl Restoring {
    /// Returns `None` unless this node serves the command `id`, and its restore is unfinished.
    pub async fn permit(&self, id: &str) -> Option<Permit<'_>> {
        let command = self.0.command.read().await;
        (*command == id && self.0.record.borrow().id == id).then(|| Permit { _command: command })
    }

    /// Makes this node serve the command `id`, once the requests of the earlier one have ended.
    pub async fn serve_command(&self, id: &str) -> Result<Permit<'_>, String> {
        let Ok(mut command) = timeout(STOP_WITHIN, self.0.command.write()).await else {
            return Err("an earlier command is still writing: end it if it runs, and repeat this one in a minute".into());
        };
        id.clone_into(&mut command);
        Ok(Permit { _command: command.downgrade() })
    }
}

#[doc(hidden)]
impl Host {
    pub(super) fn serve_takeovers(&self, rpc: &MembersRpc) -> Result<(), BoxError> {
        let restoring = self.restoring().clone();
        rpc.serve(STOP, move |_, ()| {
            let restoring = restoring.clone();
            async move {
                drop(restoring.serve_command("").await.map_err(Rejection::new)?);
                Ok(restoring.0.record.borrow().encode())
            }
        })?;
        Ok(())
    }

    /// Fetches the newest record, and stops the command of the unfinished restore if `takes_over` accepts it.
    ///
    /// # Errors
    /// The command may still write, or no member answers. The text has the remedy.
    pub async fn take_over_restore(
        &self,
        takes_over: impl FnOnce(&Record) -> bool,
    ) -> Result<Takeover, String> {
        self.fetch_record().await?;
        if let Some(Record { node: Some(node), node_addr, .. }) =
            self.restoring().unfinished().filter(takes_over)
        {
            self.stop_command(&node, node_addr).await?;
        }
        Ok(Takeover { read: self.restoring().version(), next: self.next_record_version() })
    }

    /// Stores `record` on the members. Returns those that cannot follow it.
    ///
    /// # Errors
    /// Another command has changed the record since `takeover`, or no member answers.
    #[purlin_macros::compiled_once]
    pub async fn replace_restore(
        &self,
        takeover: Takeover,
        record: Record,
    ) -> Result<Unaware, String> {
        let expect = async |version| {
            self.fetch_record().await?;
            match self.restoring().version() == version {
                true => Ok(()),
                false => Err("another command has begun or ended a restore meanwhile".to_owned()),
            }
        };
        expect(takeover.read).await?;
        let unaware = self.send_record(Record { version: takeover.next, ..record }).await?;
        expect(takeover.next).await.map(|()| unaware)
    }

    /// Lists the members from before this node's start that it has not met since. Its view lacks them, because they are down.
    #[must_use]
    pub fn unmet_members(&self) -> Vec<NodeName> {
        let (Ok(data), Ok(cluster)) = (self.data_dir(), self.cluster()) else { return Vec::new() };
        let (view, mut names) = (cluster.view(), known_members::names(data));
        let is_forgotten = |name: &NodeName| {
            self.restoring().mark(&member_part(name.as_str()), Mark::Forgotten)
                >= Some(self.id().incarnation.0 * 1_000)
        };
        names.retain(|name| view.get(name).is_none() && !is_forgotten(name));
        names
    }

    /// Notes in the record that the operator has removed the node `name` for good. Returns whether a restore would have waited for it.
    ///
    /// # Errors
    /// As [`Host::replace_restore`].
    #[purlin_macros::compiled_once]
    pub async fn forget_in_restore(&self, name: &str) -> Result<bool, String> {
        let was_unmet = self.unmet_members().iter().any(|it| it.as_str() == name);
        if was_unmet {
            let now_ms = self.clock().wall().as_millis().max(self.id().incarnation.0);
            self.raise_marks(&member_part(name), vec![(Mark::Forgotten, now_ms * 1_000)]).await;
        }
        let without_node = || {
            let mut record = self.restoring().0.record.borrow().clone();
            record.forget(name).then_some(record)
        };
        if without_node().is_none() {
            return Ok(was_unmet);
        }
        let takeover = self.take_over_restore(|_| false).await?;
        match without_node() {
            Some(record) => self.replace_restore(takeover, record).await.map(|_| true),
            None => Ok(true),
        }
    }

    #[purlin_macros::compiled_once]
    async fn stop_command(&self, name: &str, addr: Option<SocketAddr>) -> Result<(), String> {
        let (Ok(rpc), Ok(name)) = (self.rpc(), name.parse::<NodeName>()) else { return Ok(()) };
        let member = rpc.cluster().view().get(&name).cloned();
        let (addr, http) =
            member.as_ref().map_or((addr, None), |it| (Some(it.addr()), it.meta.http_addr));
        match rpc.call(&name, STOP, &(), STOP_WITHIN + CALL_WITHIN).await {
            Ok(record) => self.accept(&record).await,
            Err(MemberCallError::Myself(_)) => self.restoring().serve_command("").await.map(drop),
            // The node has started again.
            Err(MemberCallError::Call(CallError::NoMethod(_))) => Ok(()),
            Err(MemberCallError::Call(CallError::Rejected { text, .. })) => Err(text),
            Err(MemberCallError::Gone { state: State::Left, .. }) => Ok(()),
            Err(_) if self.has_exited(addr, http).await => Ok(()),
            Err(_) => Err(format!(
                "{name} runs the unfinished restore and does not answer, so it could overwrite later writes: end its process \
                 or start it again. If its machine is off, run `purlin forget {name}`, and wipe its disk before it starts"
            )),
        }
    }

    /// Whether connections to a node's ports are refused, as they are after its process has ended.
    async fn has_exited(&self, addr: Option<SocketAddr>, http: Option<SocketAddr>) -> bool {
        let (Ok(transport), Some(addr)) = (self.transport(), addr) else { return false };
        let connect = async |addr: SocketAddr| {
            let connected = timeout(CALL_WITHIN, transport.config().network.connect(addr)).await;
            connected.ok().map(|it| it.map(drop).map_err(|error| error.kind()))
        };
        // A firewall or a proxy can refuse for a node that runs.
        if let Some(http) = http.filter(|it| it.ip() == addr.ip())
            && connect(http).await == Some(Ok(()))
        {
            return false;
        }
        connect(addr).await == Some(Err(ErrorKind::ConnectionRefused))
    }

    /// Fetches and stores the newest record of all members.
    #[purlin_macros::compiled_once]
    async fn fetch_record(&self) -> Result<(), String> {
        let Ok(rpc) = self.rpc() else { return Ok(()) };
        let (deadline, mut has_members) = (Instant::now() + RECONNECT_WITHIN, false);
        while Instant::now() < deadline {
            let own = self.restoring().0.record.borrow().encode();
            let replies = rpc.multi_call(&Selector::all(), EXCHANGE, &own, CALL_WITHIN).await;
            // A node that was frozen loses its members for a moment.
            has_members |= !replies.is_empty();
            let mut is_answered = !has_members;
            for (_, reply) in replies {
                match reply {
                    Ok(theirs) => self.accept(&theirs).await?,
                    // An earlier release has no record.
                    Err(MemberCallError::Call(CallError::NoMethod(_))) => {}
                    Err(_) => continue,
                }
                is_answered = true;
            }
            if is_answered {
                return Ok(());
            }
            sleep(RETRY_AFTER).await;
        }
        Err("no other member answers, so another restore may be running".to_owned())
    }
}
