//! A simulated lease service: one host grants leases with fencing tokens over the simulated
//! network. It can be partitioned, delayed, paused and killed. It persists each grant before
//! replying.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use purlin::{
    Node,
    cluster::MembersRpc,
    core::{Clock, NodeId},
    net::rpc::Method,
    services::lease::{Lease, LeaseError, LeaseFuture, Leases},
};
use purlin_check::fencing::Event;
use purlin_core::{NodeName, Rng};
use purlin_store::{Disk, disk};
use serde::{Deserialize, Serialize};

use crate::{ms, secs};

/// The host that runs the lease service.
pub(super) const HOST: &str = "leases";
/// Maximum lease duration.
pub(super) const TTL: Duration = secs(4);
/// The directory that stores the lease table.
const DIR: &str = "/leases";
const TABLE: &str = "/leases/table";
/// How long a client waits for an answer.
const REPLY_TIMEOUT: Duration = ms(1_500);

type LeaseKey = (String, NodeId, u64);

const ACQUIRE: Method<(String, NodeId, u64), LeaseReply> = Method::new("sim.lease.acquire");
const RENEW: Method<(LeaseKey, u64), LeaseReply> = Method::new("sim.lease.renew");
const RELEASE: Method<LeaseKey, LeaseReply> = Method::new("sim.lease.release");
const HOLDER: Method<String, Option<NodeId>> = Method::new("sim.lease.holder");
const WRITE: Method<(String, u64), LeaseReply> = Method::new("sim.lease.write");

#[derive(Debug, Clone, Serialize, Deserialize)]
enum LeaseReply {
    Done(u64),
    Held(NodeId),
    Expired,
    Failed,
}

/// Token grants and accepted writes, in the order in which the service processed them.
pub(super) type FencingLog = Arc<Mutex<Vec<Event<String>>>>;

/// The current leases with their expiry on the service's clock, and the highest accepted token per
/// resource.
#[derive(Default)]
struct Table {
    /// The highest token issued so far.
    token: u64,
    held: BTreeMap<String, (NodeId, u64, Duration)>,
    accepted: BTreeMap<String, u64>,
}

impl Table {
    /// Encodes the table for storage. Omits expiry times, which are meaningless after a restart.
    fn to_bytes(&self) -> Vec<u8> {
        let mut text = format!("token {}\n", self.token);
        for (name, (node, token, _)) in &self.held {
            text.push_str(&format!("held {name} {node} {token}\n"));
        }
        for (name, token) in &self.accepted {
            text.push_str(&format!("accepted {name} {token}\n"));
        }
        text.into_bytes()
    }

    fn from_bytes(bytes: &[u8], until: Duration) -> Option<Self> {
        let mut table = Self::default();
        for line in std::str::from_utf8(bytes).ok()?.lines() {
            let words: Vec<&str> = line.split(' ').collect();
            match words[..] {
                ["token", token] => table.token = token.parse().ok()?,
                ["held", name, node, token] => {
                    let held = (node.parse().ok()?, token.parse().ok()?, until);
                    table.held.insert(name.to_owned(), held);
                }
                ["accepted", name, token] => {
                    table.accepted.insert(name.to_owned(), token.parse().ok()?);
                }
                _ => return None,
            }
        }
        Some(table)
    }
}

/// One incarnation of the lease service.
pub(super) struct Service {
    table: Mutex<Table>,
    disk: Arc<dyn Disk>,
    clock: Arc<dyn Clock>,
    /// How fast its clock runs, in percent.
    rate: u32,
    fencing_log: FencingLog,
    /// Whether all faults have been healed. The service then replies without delay.
    is_healed: Arc<AtomicBool>,
    rng: Mutex<Rng>,
}

impl Service {
    /// Starts the service from its stored table. Stored leases may still be valid, so each gets a
    /// full TTL.
    pub(super) fn start(
        node: &Node,
        disk: Arc<dyn Disk>,
        rate: u32,
        (fencing_log, is_healed): (FencingLog, Arc<AtomicBool>),
        rng: Rng,
    ) -> Result<(), String> {
        let stored = disk::read(&*disk, Path::new(TABLE)).map_err(|error| error.to_string())?;
        if stored.is_none() {
            disk.create_dir(Path::new(DIR)).map_err(|error| error.to_string())?;
        }
        let clock = Arc::clone(node.clock());
        let until = clock.now().since_start() * rate / 100 + TTL;
        let table = stored
            .map_or_else(|| Some(Table::default()), |stored| Table::from_bytes(&stored, until));
        let table = Mutex::new(table.ok_or("the table of leases cannot be read")?);
        let service = Arc::new(Self {
            table,
            disk,
            clock,
            rate,
            fencing_log,
            is_healed,
            rng: Mutex::new(rng),
        });
        service.serve(node).map_err(|error| error.to_string())
    }

    fn serve(self: &Arc<Self>, node: &Node) -> Result<(), purlin::net::rpc::ServeError> {
        let (rpc, here) = (node.rpc(), || Arc::clone(self));
        let service = here();
        rpc.serve(ACQUIRE, move |_context, (name, holder, ttl)| {
            let service = Arc::clone(&service);
            async move { Ok(service.delayed(|service| service.acquire(name, holder, ms(ttl))).await) }
        })?;
        let service = here();
        rpc.serve(RENEW, move |_context, (lease_key, ttl)| {
            let service = Arc::clone(&service);
            async move { Ok(service.delayed(|service| service.renew(&lease_key, ms(ttl))).await) }
        })?;
        let service = here();
        rpc.serve(RELEASE, move |_context, lease_key| {
            let service = Arc::clone(&service);
            async move { Ok(service.delayed(|service| service.release(&lease_key)).await) }
        })?;
        let service = here();
        rpc.serve(HOLDER, move |_context, name| {
            let service = Arc::clone(&service);
            async move {
                let table = service.table.lock();
                let held = table.held.get(&name).filter(|(.., until)| *until > service.now());
                Ok(held.map(|(holder, ..)| holder.clone()))
            }
        })?;
        let service = here();
        rpc.serve(WRITE, move |_context, (name, token)| {
            let service = Arc::clone(&service);
            async move { Ok(service.delayed(|service| service.write(name, token)).await) }
        })
    }

    /// Returns the time on the service's clock, which runs fast or slow.
    fn now(&self) -> Duration {
        self.clock.now().since_start() * self.rate / 100
    }

    /// Runs `act`, sometimes with a random delay before or after it.
    async fn delayed(&self, act: impl FnOnce(&Self) -> LeaseReply) -> LeaseReply {
        let may_be_late = !self.is_healed.load(Ordering::Relaxed);
        let pause = |rng: &mut Rng| {
            let is_late = rng.chance(0.05) && may_be_late;
            if is_late { rng.jitter(secs(3)) } else { ms(0) }
        };
        let (before, after) = {
            let mut rng = self.rng.lock();
            (pause(&mut rng), pause(&mut rng))
        };
        tokio::time::sleep(before).await;
        let reply = act(self);
        tokio::time::sleep(after).await;
        reply
    }

    /// Persists the table and returns whether that succeeded. A failed write may still be visible
    /// after a restart.
    fn persist(&self, table: &Table) -> bool {
        disk::replace(&*self.disk, Path::new(TABLE), &table.to_bytes()).is_ok()
    }

    fn acquire(&self, name: String, holder: NodeId, ttl: Duration) -> LeaseReply {
        let (now, mut table) = (self.now(), self.table.lock());
        let until = now + ttl.min(TTL);
        match table.held.get_mut(&name) {
            Some((by, token, end)) if *by == holder && *end > now => {
                *end = until;
                return LeaseReply::Done(*token);
            }
            Some((by, _, end)) if *end > now => return LeaseReply::Held(by.clone()),
            _ => {}
        }
        table.token += 1;
        let token = table.token;
        table.held.insert(name.clone(), (holder, token, until));
        if !self.persist(&table) {
            table.held.remove(&name);
            return LeaseReply::Failed;
        }
        self.fencing_log.lock().push(Event::Granted { resource: name, token });
        LeaseReply::Done(token)
    }

    fn renew(&self, (name, holder, token): &LeaseKey, ttl: Duration) -> LeaseReply {
        let (now, mut table) = (self.now(), self.table.lock());
        match table.held.get_mut(name) {
            Some((by, held, end)) if by == holder && held == token && *end > now => {
                *end = now + ttl.min(TTL);
                LeaseReply::Done(*token)
            }
            _ => LeaseReply::Expired,
        }
    }

    fn release(&self, (name, holder, token): &LeaseKey) -> LeaseReply {
        let mut table = self.table.lock();
        if table.held.get(name).is_some_and(|(by, held, _)| by == holder && held == token) {
            table.held.remove(name);
            // If persisting fails, the lease may reappear after a restart and then expires.
            self.persist(&table);
        }
        LeaseReply::Done(*token)
    }

    /// Models the protected resource: accepts a write unless it has already accepted a higher
    /// token.
    fn write(&self, name: String, token: u64) -> LeaseReply {
        let mut table = self.table.lock();
        let newest = table.accepted.get(&name).copied().unwrap_or_default();
        if token < newest {
            return LeaseReply::Expired;
        }
        if token > newest {
            table.accepted.insert(name.clone(), token);
            if !self.persist(&table) {
                table.accepted.insert(name, newest);
                return LeaseReply::Failed;
            }
        }
        self.fencing_log.lock().push(Event::Accepted { resource: name, token });
        LeaseReply::Done(token)
    }
}

/// A client of the lease service.
#[derive(Debug)]
pub(super) struct Client {
    rpc: MembersRpc,
    host: NodeName,
}

impl Client {
    pub(super) fn of(node: &Node) -> Self {
        let host = NodeName::parse(HOST).expect("the name is valid");
        Self { rpc: node.rpc().clone(), host }
    }

    async fn request<Q: Serialize>(
        &self,
        method: Method<Q, LeaseReply>,
        of: &str,
        request: &Q,
    ) -> Result<u64, LeaseError> {
        let reply = self.rpc.call(&self.host, method, request, REPLY_TIMEOUT).await;
        match reply.map_err(|error| LeaseError::Unreachable(error.to_string()))? {
            LeaseReply::Done(token) => Ok(token),
            LeaseReply::Held(by) => Err(LeaseError::Held { name: of.to_owned(), by }),
            LeaseReply::Expired => Err(LeaseError::Over(of.to_owned())),
            LeaseReply::Failed => Err(LeaseError::Unreachable(
                "the lease service cannot write to its disk".to_owned(),
            )),
        }
    }

    /// Writes to the resource that the lease `name` protects.
    pub(super) async fn write(&self, name: &str, token: u64) {
        // Ignore refusals and timeouts: the service records every accepted write.
        drop(self.request(WRITE, name, &(name.to_owned(), token)).await);
    }
}

fn lease_key(lease: &Lease) -> LeaseKey {
    (lease.name.to_string(), lease.holder.clone(), lease.token)
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).expect("the duration fits")
}

impl Leases for Client {
    fn acquire<'a>(
        &'a self,
        name: &'a str,
        holder: &'a NodeId,
        ttl: Duration,
    ) -> LeaseFuture<'a, Lease> {
        Box::pin(async move {
            let request = (name.to_owned(), holder.clone(), millis(ttl));
            let token = self.request(ACQUIRE, name, &request).await?;
            Ok(Lease { name: name.into(), holder: holder.clone(), token })
        })
    }

    fn renew<'a>(&'a self, lease: &'a Lease, ttl: Duration) -> LeaseFuture<'a, ()> {
        Box::pin(async move {
            let request = (lease_key(lease), millis(ttl));
            self.request(RENEW, &lease.name, &request).await.map(drop)
        })
    }

    fn release<'a>(&'a self, lease: &'a Lease) -> LeaseFuture<'a, ()> {
        Box::pin(
            async move { self.request(RELEASE, &lease.name, &lease_key(lease)).await.map(drop) },
        )
    }

    fn holder<'a>(&'a self, name: &'a str) -> LeaseFuture<'a, Option<NodeId>> {
        Box::pin(async move {
            let asked = self.rpc.call(&self.host, HOLDER, &name.to_owned(), REPLY_TIMEOUT).await;
            asked.map_err(|error| LeaseError::Unreachable(error.to_string()))
        })
    }
}
