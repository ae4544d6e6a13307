//! The HTTP workload. Like the clients of a real service, each client runs one operation at a time
//! and switches to another node when a request fails.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use purlin_api::{
    kv::{self, TxnCondition, TxnOperation, TxnPut, TxnRequest},
    locks,
};
use purlin_client::{Error, Request, Response, Timeouts};
use purlin_core::Rng;
use purlin_endpoint::{
    Endpoint,
    content::{Decode, Decoded, Encode},
};
use tokio::{sync::watch, task::JoinSet, time::sleep};

use crate::{
    history::{Op, Outcome, Record, Recorder},
    injector::millis,
};

/// The number of keys in use at a time. It is small so that clients contend.
const KEYS: u64 = 5;
/// Clients switch to fresh keys after this many operations per key, because the checker's search
/// grows with the number of operations on one key.
const OPERATIONS_PER_KEY: u64 = 500;
const LOCKS: usize = 2;
/// The connect timeout and the response timeout.
const CONNECT_WITHIN: Duration = Duration::from_millis(500);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest pause between two operations of a client.
const PAUSE_MAX: Duration = Duration::from_millis(20);
/// The lease duration of a lock, and the longest wait to acquire it.
const LOCK_TTL: Duration = Duration::from_secs(2);
const LOCK_WAIT: Duration = Duration::from_millis(500);
/// How soon every node must serve clients again after all faults are healed.
const RECOVERS_WITHIN: Duration = Duration::from_secs(60);

/// The state shared by all clients.
pub(crate) struct Clients {
    pub(crate) urls: Vec<String>,
    pub(crate) token: String,
    pub(crate) count: usize,
    pub(crate) seed: u64,
    pub(crate) recorder: Arc<Recorder>,
}

/// A response, or the outcome and reason of a failed request.
type RequestResult<T> = Result<T, (Outcome, String)>;

impl Clients {
    /// Runs all clients until `should_stop` is true. Then checks that every node serves again, and
    /// reads the keys of every round once more.
    ///
    /// # Errors
    /// Names the node that did not recover, the key that is unreadable, or a client's failure.
    pub(crate) async fn run(self, mut should_stop: watch::Receiver<bool>) -> Result<(), String> {
        let mut timeouts = Timeouts::default();
        timeouts.connect = CONNECT_WITHIN;
        let node = |url| {
            let builder = purlin_client::Client::builder([url]).token(self.token.as_str());
            builder.timeouts(timeouts).build().map_err(|error| error.to_string())
        };
        let nodes = self.urls.iter().map(node).collect::<Result<Vec<_>, _>>()?;
        let mut rng = Rng::from_seed(self.seed);
        let all = Arc::new(self);
        let client = |number, rng| {
            let (all, nodes) = (Arc::clone(&all), nodes.clone());
            let at = number % all.urls.len();
            Client { all, nodes, rng, number, at, round: 0, seen: BTreeMap::new(), values: 0 }
        };
        let mut busy = JoinSet::new();
        for number in 1..=all.count {
            let (mut client, should_stop) = (client(number, rng.fork()), should_stop.clone());
            busy.spawn(async move {
                while !*should_stop.borrow() {
                    client.act().await;
                    sleep(client.rng.jitter(PAUSE_MAX)).await;
                }
            });
        }
        // An error means that the sender was dropped.
        should_stop.wait_for(|should_stop| *should_stop).await.ok();
        while let Some(done) = busy.join_next().await {
            done.map_err(|error| format!("a client has failed: {error}"))?;
        }
        client(0, rng).read_all().await
    }

    /// Returns the current round, which selects the keys in use.
    fn round(&self) -> u64 {
        self.recorder.counts().all() / (KEYS * OPERATIONS_PER_KEY)
    }
}

fn key(round: u64, number: u64) -> String {
    format!("chaos/{round}/{number}")
}

/// One sequential client of the workload.
struct Client {
    all: Arc<Clients>,
    /// One client per node, so that each request goes to exactly one node.
    nodes: Vec<purlin_client::Client>,
    rng: Rng,
    number: usize,
    /// The index of the node that receives this client's requests.
    at: usize,
    round: u64,
    /// The last observed value of each key of this round.
    seen: BTreeMap<String, Option<String>>,
    /// Counts the values written, to make each value unique.
    values: u64,
}

impl Client {
    async fn act(&mut self) {
        let round = self.all.round();
        if round != self.round {
            self.round = round;
            self.seen.clear();
        }
        let number = self.rng.next_u64() % KEYS;
        let key = key(round, number);
        match self.rng.below(100) {
            0..38 => {
                self.read(key).await;
            }
            38..68 => self.write(key).await,
            68..92 => self.compare_and_set(key).await,
            92..96 => self.delete(key).await,
            _ => self.hold().await,
        }
        if self.rng.chance(0.02) {
            self.switch_node();
        }
    }

    fn switch_node(&mut self) {
        self.at = (self.at + 1) % self.all.urls.len();
    }

    fn value(&mut self) -> String {
        self.values += 1;
        format!("{}.{}", self.number, self.values)
    }

    fn now(&self) -> u64 {
        u64::try_from(self.all.recorder.now().as_nanos()).expect("a run is shorter than 584 years")
    }

    fn begin(&self, op: Op, key: &str) -> Record {
        Record::new(self.number, op, key, format!("n{}", self.at + 1), self.now())
    }

    /// Records the end time and outcome, and returns the response if there is one. Switches to
    /// another node on failure.
    fn end<T>(&mut self, record: &mut Record, result: RequestResult<T>) -> Option<T> {
        record.end_ns = self.now();
        match result {
            Ok(result) => Some(result),
            Err((outcome, why)) => {
                (record.outcome, record.error) = (outcome, Some(why));
                self.switch_node();
                None
            }
        }
    }

    async fn read(&mut self, key: String) -> bool {
        let mut record = self.begin(Op::Read, &key);
        let result = self.get(&key).await;
        if let Some((value, revision)) = self.end(&mut record, result) {
            (record.value, record.revision) = (value.clone(), revision);
            self.seen.insert(key, value);
        }
        self.all.recorder.note(&record);
        record.outcome == Outcome::Done
    }

    async fn write(&mut self, key: String) {
        let value = self.value();
        let mut record = self.begin(Op::Write, &key);
        record.value = Some(value.clone());
        let result = self.call(kv::Put::new(&key), value.clone()).await;
        if let Some(written) = self.end(&mut record, result) {
            record.revision = Some(written.revision);
            self.seen.insert(key, Some(value));
        }
        self.all.recorder.note(&record);
    }

    async fn delete(&mut self, key: String) {
        let mut record = self.begin(Op::Delete, &key);
        let result = self.call(kv::Remove::new(&key), ()).await;
        if let Some(deleted) = self.end(&mut record, result) {
            record.revision = Some(deleted.revision);
            self.seen.insert(key, None);
        }
        self.all.recorder.note(&record);
    }

    async fn compare_and_set(&mut self, key: String) {
        let (expected, value) = (self.seen.get(&key).cloned().flatten(), self.value());
        let mut record = self.begin(Op::Cas, &key);
        (record.expected, record.value) = (expected.clone(), Some(value.clone()));
        let exists = expected.is_none().then_some(false);
        let condition =
            TxnCondition { key: Some(key.clone()), value: expected, exists, ..Default::default() };
        if let Some(succeeded) = self.write_if(&mut record, condition, &key, &value).await {
            match succeeded {
                true => drop(self.seen.insert(key, Some(value))),
                // Another client changed the key, so the remembered value is stale.
                false => drop(self.seen.remove(&key)),
            }
        }
        self.all.recorder.note(&record);
    }

    /// Writes a key if `condition` holds. Returns whether it held, or `None` if the request failed.
    async fn write_if(
        &mut self,
        record: &mut Record,
        condition: TxnCondition,
        key: &str,
        value: &str,
    ) -> Option<bool> {
        let put =
            TxnPut { key: key.to_owned(), value: Some(value.to_owned()), ..TxnPut::default() };
        let then = vec![TxnOperation { put: Some(put), ..TxnOperation::default() }];
        let txn = TxnRequest { conditions: vec![condition], then, ..TxnRequest::default() };

        let result = self.call(kv::Transact::new(), &txn).await;
        let report = self.end(record, result)?;
        record.revision = Some(report.revision);
        record.succeeded = Some(report.succeeded);
        Some(report.succeeded)
    }

    /// Acquires a lock, writes with its fencing token, and releases it. Sometimes delays the second
    /// write until the lease has expired. That write must be refused.
    async fn hold(&mut self) {
        let lock = format!("chaos-{}", self.rng.below(LOCKS));
        let mut record = self.begin(Op::Lock, &lock);
        let wait = self.rng.jitter(LOCK_WAIT);
        let acquire = locks::Acquire::new(&lock).ttl_ms(millis(LOCK_TTL)).wait_ms(millis(wait));
        let acquire = acquire.owner(format!("client-{}", self.number));
        let result = self.call(acquire, ()).await;
        let Some(grant) = self.end(&mut record, result) else {
            self.all.recorder.note(&record);
            return;
        };
        record.token = Some(grant.token);
        // The wait may have exceeded the lease duration. Renew to get a known expiry time.
        let asked = self.all.recorder.now();
        let renewed = self.call(locks::Renew::new(&lock, &grant.lease), ()).await;
        let until = asked + LOCK_TTL;
        record.end_ns = self.now();
        if renewed.is_err() || self.all.recorder.now() >= until {
            // The lock was granted but never used, so no holding period is recorded.
            self.all.recorder.note(&record);
            return;
        }
        let is_late = self.rng.chance(0.2);
        self.write_fenced(&lock, grant.token).await;
        sleep(if is_late { LOCK_TTL + LOCK_TTL / 2 } else { self.rng.jitter(PAUSE_MAX) }).await;
        let held_until = until.min(self.all.recorder.now());
        record.held_until_ns =
            Some(u64::try_from(held_until.as_nanos()).expect("a run is shorter than 584 years"));
        self.write_fenced(&lock, grant.token).await;
        // If the release fails, the lease expires on its own.
        self.call(locks::Release::new(&lock, &grant.lease), ()).await.ok();
        self.all.recorder.note(&record);
    }

    async fn write_fenced(&mut self, lock: &str, token: u64) {
        let (key, value) = (format!("chaos/{lock}"), self.value());
        let mut record = self.begin(Op::FencedWrite, &key);
        (record.lock, record.token) = (Some(lock.to_owned()), Some(token));
        record.value = Some(value.clone());
        let held = Some(lock.to_owned());
        let condition = TxnCondition { lock: held, token: Some(token), ..Default::default() };
        self.write_if(&mut record, condition, &key, &value).await;
        self.all.recorder.note(&record);
    }

    /// Waits until every node serves reads again, then reads the keys of every round.
    async fn read_all(mut self) -> Result<(), String> {
        let until = self.all.recorder.now() + RECOVERS_WITHIN;
        let last = self.all.round();
        for node in 0..self.all.urls.len() {
            self.at = node;
            while !self.read(key(last, 0)).await {
                if self.all.recorder.now() >= until {
                    let node = node + 1;
                    return Err(format!(
                        "n{node} serves no reads {RECOVERS_WITHIN:?} after everything was healed"
                    ));
                }
                self.at = node;
                sleep(PAUSE_MAX).await;
            }
        }
        let keys = (0..=last).flat_map(|round| (0..KEYS).map(move |number| key(round, number)));
        for (number, key) in keys.enumerate() {
            self.at = number % self.all.urls.len();
            while !self.read(key.clone()).await {
                if self.all.recorder.now() >= until + RECOVERS_WITHIN {
                    return Err(format!("{key} cannot be read after everything was healed"));
                }
                sleep(PAUSE_MAX).await;
            }
        }
        Ok(())
    }

    async fn get(&self, key: &str) -> RequestResult<(Option<String>, Option<u64>)> {
        let response = match self.request(Request::to(kv::Get::new(key), ())).await {
            Ok(response) => response,
            Err((Outcome::NotDone, why)) if why == "absent" => return Ok((None, None)),
            Err(why) => return Err(why),
        };
        let revision = response.headers.get("purlin-revision");
        let revision = revision.and_then(|text| text.to_str().ok()?.parse().ok());
        Ok((Some(String::from_utf8_lossy(&response.body).into_owned()), revision))
    }

    async fn call<E>(&self, endpoint: E, body: impl Encode<E::Body>) -> RequestResult<Decoded<E>>
    where
        E: Endpoint<Response: Decode>,
    {
        let response = self.request(Request::to(endpoint, body)).await?;
        response.decode::<E>().map_err(|error| (Outcome::Unknown, error.to_string()))
    }

    /// Sends a request. If the node refuses it, the error text is the problem document's `code`.
    async fn request(&self, request: Request) -> RequestResult<Response> {
        let request = request.timeout(RESPONSE_TIMEOUT);
        self.nodes[self.at].send(request).await.map_err(|error| {
            let outcome = match error.outcome() {
                purlin_client::Outcome::NotDone => Outcome::NotDone,
                purlin_client::Outcome::Unknown => Outcome::Unknown,
            };
            let reason = match &error {
                Error::Refused(_) => error.code().unwrap_or("no problem document"),
                Error::Unreachable { timed_out: false, .. } => "unreachable",
                _ if error.to_string().contains("timed out") => "timed out",
                _ => "the connection broke",
            };
            (outcome, reason.to_owned())
        })
    }
}
