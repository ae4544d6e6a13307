//! Checks client histories in which requests are delayed, lost, duplicated and retried.

use std::{collections::BTreeMap, time::Duration};

use purlin_check::{
    fencing,
    linearizability::{self, Action, Operation as RecordedOperation},
};
use purlin_core::Rng;

use super::*;
use purlin_consensus::hosted::ClientSession;

fn below(rng: &mut Rng, n: u64) -> u64 {
    rng.below(usize::try_from(n).unwrap()) as u64
}

const CLIENTS: usize = 4;
const KEYS: [&str; 2] = ["x", "y"];

/// An in-flight request to the leader, or an in-flight reply.
struct Message {
    at: u64,
    client: usize,
    operation: usize,
    payload: Payload,
}

enum Payload {
    Request(Request),
    Response(Response),
}

struct Client {
    session: ClientSession,
    /// The pending operation, its request, the next retry time and the deadline.
    waits: Option<(usize, Request, u64, u64)>,
}

struct World {
    rng: Rng,
    group: Group,
    clients: Vec<Client>,
    messages: Vec<Message>,
    history: Vec<RecordedOperation<&'static str, u64>>,
    now: u64,
    dedupe: bool,
}

impl World {
    fn new(seed: u64, dedupe: bool) -> Self {
        let mut group = Group::default();
        let clients = (0..CLIENTS)
            .map(|_| {
                let Response::Opened { session } = group.put(&Request::Open { ttl_ms: 86_400_000 })
                else {
                    panic!()
                };
                Client { session: ClientSession::new(session), waits: None }
            })
            .collect();
        let rng = Rng::from_seed(seed);
        let (messages, history) = (Vec::new(), Vec::new());
        Self { rng, group, clients, messages, history, now: 0, dedupe }
    }

    fn below(&mut self, n: u64) -> u64 {
        below(&mut self.rng, n)
    }

    /// Sends a message, which may be dropped or duplicated.
    fn send(&mut self, client: usize, operation: usize, payload: impl Fn() -> Payload) {
        let copies = match self.below(10) {
            0 | 1 => 0,
            2 => 2,
            _ => 1,
        };
        for _ in 0..copies {
            let at = self.now + 1 + self.below(15);
            self.messages.push(Message { at, client, operation, payload: payload() });
        }
    }

    fn invoke(&mut self, client: usize) {
        let key = KEYS[usize::try_from(self.below(2)).unwrap()];
        let value = 1 + self.below(3);
        let bytes = |value: u64| Bytes::from(value.to_string());
        let put = |value| Operation::Put {
            key: key.to_owned(),
            value: bytes(value),
            ttl_ms: None,
            lease: None,
        };
        let get = Operation::Get { key: key.to_owned() };
        let (txn, act) = match self.below(4) {
            0 => {
                let txn = Txn { then: vec![get], ..Txn::default() };
                (txn, Action::Read(None))
            }
            1 => (single_operation(put(value)), Action::Write(Some(value))),
            2 => (single_operation(Operation::Delete { key: key.to_owned() }), Action::Write(None)),
            _ => {
                let expected = 1 + self.below(3);
                let condition = Condition::Value {
                    key: key.to_owned(),
                    is: Relation::Equal,
                    than: bytes(expected),
                };
                let new = Some(value);
                let txn =
                    Txn { conditions: vec![condition], then: vec![put(value)], otherwise: vec![] };
                (txn, Action::CompareAndSet { expected: Some(expected), new, done: false })
            }
        };
        let slot = self.clients[client].session.take().filter(|_| self.dedupe);
        let request = Hosted::<Coordination>::request(&Command::Txn { txn }, slot);
        let operation = self.history.len();
        let invoked = Duration::from_millis(self.now);
        self.history.push(RecordedOperation { key, act, invoked, returned: None });
        let again = self.now + 20;
        self.clients[client].waits = Some((operation, request.clone(), again, self.now + 90));
        self.send(client, operation, || Payload::Request(request.clone()));
    }

    fn on_response(&mut self, client: usize, operation: usize, answer: &Response) {
        let waits = self.clients[client].waits.as_ref();
        if waits.is_none_or(|(waits, ..)| *waits != operation) {
            return;
        }
        let Response::Done { reply } = answer else { panic!("{answer:?}") };
        let Reply::Txn { succeeded, outcomes, .. } = decode_whole(reply).unwrap() else { panic!() };
        let seen = &mut self.history[operation];
        seen.returned = Some(Duration::from_millis(self.now));
        match &mut seen.act {
            Action::Read(value) => {
                let [Outcome::Got(entry)] = outcomes.as_slice() else { panic!() };
                let text = |entry: &Entry| String::from_utf8(entry.value.to_vec()).unwrap();
                *value = entry.as_ref().map(|entry| text(entry).parse().unwrap());
            }
            Action::CompareAndSet { done, .. } => *done = succeeded,
            Action::Write(_) => {}
        }
        self.finish(client);
    }

    fn finish(&mut self, client: usize) {
        let client = &mut self.clients[client];
        let (_, request, ..) = client.waits.take().unwrap();
        if let Request::Command { slot: Some(slot), .. } = request {
            client.session.answered(slot.seq);
        }
    }

    fn tick(&mut self) {
        self.now += 1;
        self.group.time = self.now;
        for client in 0..CLIENTS {
            match self.clients[client].waits.clone() {
                None if self.below(4) == 0 => self.invoke(client),
                None => {}
                // The outcome is unknown: the request may be applied or still in flight.
                Some((.., until)) if until <= self.now => self.finish(client),
                Some((operation, request, again, until)) if again <= self.now => {
                    let waits = (operation, request.clone(), self.now + 20, until);
                    self.clients[client].waits = Some(waits);
                    self.send(client, operation, || Payload::Request(request.clone()));
                }
                Some(_) => {}
            }
        }
        let now = self.now;
        let (due, later) =
            std::mem::take(&mut self.messages).into_iter().partition(|m| m.at <= now);
        self.messages = later;
        let due: Vec<Message> = due;
        for Message { client, operation, payload, .. } in due {
            match payload {
                Payload::Request(request) => {
                    let answer = self.group.put(&request);
                    self.send(client, operation, || Payload::Response(answer.clone()));
                }
                Payload::Response(answer) => self.on_response(client, operation, &answer),
            }
            // Simulates a leader change.
            if self.below(50) == 0 {
                self.group = self.group.copy();
            }
        }
    }

    fn run(mut self, ticks: u64) -> Vec<RecordedOperation<&'static str, u64>> {
        for _ in 0..ticks {
            self.tick();
        }
        self.history
    }
}

#[test]
fn client_histories_are_linearizable_on_an_unreliable_network() {
    for seed in 0..60 {
        let history = World::new(seed, true).run(400);
        let known = history.iter().filter(|seen| seen.returned.is_some()).count();
        assert!(
            known > 20,
            "seed {seed} completed too few operations: {known} of {}",
            history.len()
        );
        assert_eq!(linearizability::check(&history), Ok(()), "seed {seed}");
    }
}

#[test]
fn without_sessions_the_checker_finds_the_write_that_was_applied_twice() {
    let caught = (0..60)
        .filter(|seed| linearizability::check(&World::new(*seed, false).run(400)).is_err())
        .count();
    assert!(caught > 0);
}

/// Fenced writes are accepted in token order, even if holders pause and writes arrive late.
#[test]
fn fenced_writes_stay_in_token_order_when_holders_pause() {
    for seed in 0..60 {
        let mut rng = Rng::from_seed(seed);
        let mut group = Group::default();
        let resource = Resource::new(Kind::Lock, "disk");
        let mut history = Vec::new();
        let mut granted = BTreeMap::new();
        let mut known: Vec<u64> = Vec::new();
        for _ in 0..200 {
            match rng.below(6) {
                0 | 1 => {
                    let by = ClaimLease::New {
                        ttl_ms: 100 + below(&mut rng, 300),
                        owner: String::new(),
                        again: false,
                    };
                    group.run(&Command::Claim {
                        resource: resource.clone(),
                        mode: Mode::Exclusive,
                        by,
                        wait: rng.below(2) == 0,
                        value: Bytes::new(),
                    });
                }
                2 => group.advance(below(&mut rng, 200)),
                3 => {
                    if let Some(lease) = granted.keys().next_back() {
                        group.run(&Command::Release { resource: resource.clone(), lease: *lease });
                    }
                }
                // Write with any token granted so far, as a holder could after a long pause.
                _ if known.is_empty() => {}
                _ => {
                    let token = known[rng.below(known.len())];
                    let condition = Condition::Held { resource: resource.clone(), token };
                    let put = Operation::Put {
                        key: "data".to_owned(),
                        value: Bytes::from(token.to_string()),
                        ttl_ms: None,
                        lease: None,
                    };
                    let txn =
                        Txn { conditions: vec![condition], then: vec![put], otherwise: vec![] };
                    let reply = group.run(&Command::Txn { txn });
                    if matches!(reply, Reply::Txn { succeeded: true, .. }) {
                        history
                            .push(fencing::Event::Accepted { resource: resource.clone(), token });
                    }
                }
            }
            for claim in
                group.machine().held(&resource).map(|held| &held.granted).into_iter().flatten()
            {
                if granted.insert(claim.lease, claim.token).is_none() {
                    known.push(claim.token);
                    let (resource, token) = (resource.clone(), claim.token);
                    history.push(fencing::Event::Granted { resource, token });
                }
            }
        }
        assert!(known.len() > 5, "seed {seed} made too few grants");
        assert_eq!(fencing::check(&history), Ok(()), "seed {seed}");
    }
}
