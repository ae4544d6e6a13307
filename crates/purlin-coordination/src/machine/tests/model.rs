//! Compares the machine with a naive model that uses lists and linear search.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

#[derive(Debug, Clone)]
enum Step {
    Pass(u64),
    Put { key: String, if_version: Option<u64>, ttl: Option<u64>, lease: Option<usize> },
    Delete { key: String, if_version: Option<u64> },
    Grant { ttl: u64 },
    Renew { lease: usize },
    Revoke { lease: usize },
    Claim { name: String, mode: Mode, lease: usize, wait: bool },
    Release { name: String, lease: usize },
    Next { name: String, count: u64 },
    Snapshot,
}

fn steps() -> impl Strategy<Value = Step> {
    let key = || "[abc]";
    let version = || prop::option::weighted(0.3, 0..4_u64);
    let lease = || 0..6_usize;
    let mode = || {
        prop_oneof![
            Just(Mode::Exclusive),
            Just(Mode::Shared),
            (1..4_u32).prop_map(|take| Mode::Permits { take, of: 3 }),
        ]
    };
    prop_oneof![
        3 => (0..700_u64).prop_map(Step::Pass),
        4 => (key(), version(), prop::option::weighted(0.3, 100..900_u64),
              prop::option::weighted(0.3, lease()))
            .prop_map(|(key, if_version, ttl, lease)| Step::Put {
                key, if_version, lease: lease.filter(|_| ttl.is_none()), ttl,
            }),
        2 => (key(), version()).prop_map(|(key, if_version)| Step::Delete { key, if_version }),
        3 => (200..2_000_u64).prop_map(|ttl| Step::Grant { ttl }),
        2 => lease().prop_map(|lease| Step::Renew { lease }),
        1 => lease().prop_map(|lease| Step::Revoke { lease }),
        6 => (key(), mode(), lease(), any::<bool>())
            .prop_map(|(name, mode, lease, wait)| Step::Claim { name, mode, lease, wait }),
        3 => (key(), lease()).prop_map(|(name, lease)| Step::Release { name, lease }),
        1 => (key(), 1..5_u64).prop_map(|(name, count)| Step::Next { name, count }),
        1 => Just(Step::Snapshot),
    ]
}

/// Key, version, expiry, lease.
#[derive(Debug, Clone, PartialEq)]
struct Key(String, u64, Option<u64>, Option<u64>);

/// Lease, time to live, expiry.
#[derive(Debug, Clone, PartialEq)]
struct Term(u64, u64, u64);

/// A claim: kind, name, lease, mode and whether it is granted. Stored in arrival order.
#[derive(Debug, Clone, PartialEq)]
struct Wish(Kind, String, u64, Mode, bool);

#[derive(Debug, Default)]
struct Model {
    now: u64,
    keys: Vec<Key>,
    leases: Vec<Term>,
    wishes: Vec<Wish>,
    sequences: BTreeMap<String, u64>,
}

fn kind_of(mode: Mode) -> Kind {
    match mode {
        Mode::Permits { .. } => Kind::Semaphore,
        Mode::Exclusive | Mode::Shared => Kind::Lock,
    }
}

impl Model {
    fn version(&self, key: &str) -> u64 {
        self.keys.iter().find(|Key(name, ..)| name == key).map_or(0, |Key(_, version, ..)| *version)
    }

    fn has(&self, lease: u64) -> bool {
        self.leases.iter().any(|Term(id, ..)| *id == lease)
    }

    fn end(&mut self, lease: u64) {
        self.leases.retain(|Term(id, ..)| *id != lease);
        self.keys.retain(|Key(.., of)| *of != Some(lease));
        self.wishes.retain(|Wish(_, _, of, ..)| *of != lease);
        self.serve();
    }

    fn pass(&mut self, millis: u64) {
        self.now += millis;
        let now = self.now;
        let over: Vec<u64> = self
            .leases
            .iter()
            .filter(|Term(.., end)| *end <= now)
            .map(|Term(id, ..)| *id)
            .collect();
        over.into_iter().for_each(|lease| self.end(lease));
        self.keys.retain(|Key(_, _, end, _)| end.is_none_or(|end| end > now));
    }

    fn fits(&self, wish: &Wish) -> bool {
        let Wish(kind, name, _, mode, _) = wish;
        let granted: Vec<Mode> = self
            .wishes
            .iter()
            .filter(|Wish(k, n, _, _, granted)| k == kind && n == name && *granted)
            .map(|Wish(_, _, _, mode, _)| *mode)
            .collect();
        match mode {
            Mode::Exclusive => granted.is_empty(),
            Mode::Shared => !granted.contains(&Mode::Exclusive),
            Mode::Permits { take, of } => {
                let taken: u32 = granted
                    .iter()
                    .map(|mode| match mode {
                        Mode::Permits { take, .. } => *take,
                        Mode::Exclusive | Mode::Shared => 0,
                    })
                    .sum();
                taken + take <= *of
            }
        }
    }

    /// Grants each resource's waiting claims in order, as long as they fit.
    fn serve(&mut self) {
        let mut n = 0;
        while n < self.wishes.len() {
            let wish = self.wishes[n].clone();
            let is_first = !self.wishes[..n].iter().any(|Wish(kind, name, _, _, granted)| {
                (kind, name) == (&wish.0, &wish.1) && !granted
            });
            if !wish.4 && is_first && self.fits(&wish) {
                self.wishes[n].4 = true;
            }
            n += 1;
        }
    }

    fn of(&self, kind: Kind, name: &str, granted: bool) -> Vec<u64> {
        let of = self
            .wishes
            .iter()
            .filter(|Wish(k, n, _, _, g)| *k == kind && n == name && *g == granted);
        of.map(|Wish(_, _, lease, ..)| *lease).collect()
    }
}

/// The machine and the model, driven by the same steps.
#[derive(Default)]
struct Pair {
    group: Group,
    model: Model,
    leases: Vec<u64>,
    tokens: Vec<purlin_check::fencing::Event<Resource>>,
}

impl Pair {
    fn lease(&self, n: usize) -> u64 {
        // If no lease has been granted, use a nonexistent ID.
        self.leases.get(n % self.leases.len().max(1)).copied().unwrap_or(u64::MAX)
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Pass(millis) => {
                self.group.pass(*millis);
                self.model.pass(*millis);
            }
            Step::Snapshot => self.group = self.group.copy(),
            Step::Put { key, if_version, ttl, lease } => {
                let lease = lease.map(|n| self.lease(n));
                self.put(key, *if_version, *ttl, lease);
            }
            Step::Delete { key, if_version } => self.delete(key, *if_version),
            Step::Grant { ttl } => {
                let id = grant(&mut self.group, *ttl);
                self.leases.push(id);
                self.model.leases.push(Term(id, *ttl, self.model.now + ttl));
            }
            Step::Renew { lease } => self.renew(self.lease(*lease)),
            Step::Revoke { lease } => {
                let lease = self.lease(*lease);
                let reply = self.group.run(&Command::Revoke { lease });
                assert_eq!(reply == Reply::Noted, self.model.has(lease));
                self.model.end(lease);
            }
            Step::Claim { name, mode, lease, wait } => {
                self.claim(name, *mode, self.lease(*lease), *wait);
            }
            Step::Release { name, lease } => self.release(name, self.lease(*lease)),
            Step::Next { name, count } => {
                let last = self.model.sequences.entry(name.clone()).or_default();
                let numbers = Reply::Numbers { first: *last + 1, last: *last + count };
                *last += count;
                let next = Command::Next { sequence: name.clone(), count: *count };
                assert_eq!(self.group.run(&next), numbers);
            }
        }
    }

    fn put(&mut self, key: &str, if_version: Option<u64>, ttl: Option<u64>, lease: Option<u64>) {
        let value = Bytes::from_static(b"v");
        let command = Command::Put { key: key.to_owned(), value, if_version, ttl_ms: ttl, lease };
        let reply = self.group.run(&command);
        let before = self.model.version(key);
        if if_version.is_some_and(|asked| asked != before) {
            assert!(matches!(reply, Reply::Conflict { version, .. } if version == before));
        } else if lease.is_some_and(|lease| !self.model.has(lease)) {
            assert!(matches!(reply, Reply::Refused(Refused::Malformed { .. })), "{reply:?}");
        } else {
            assert!(matches!(reply, Reply::Written { version, .. } if version == before + 1));
            self.model.keys.retain(|Key(name, ..)| name != key);
            let end = ttl.map(|ttl| self.model.now + ttl);
            self.model.keys.push(Key(key.to_owned(), before + 1, end, lease));
        }
    }

    fn delete(&mut self, key: &str, if_version: Option<u64>) {
        let reply = self.group.run(&Command::Delete { key: key.to_owned(), if_version });
        let before = self.model.version(key);
        if if_version.is_some_and(|asked| asked != before) {
            assert!(matches!(reply, Reply::Conflict { version, .. } if version == before));
        } else {
            assert!(matches!(reply, Reply::Deleted { was_there, .. } if was_there == (before > 0)));
            self.model.keys.retain(|Key(name, ..)| name != key);
        }
    }

    fn renew(&mut self, lease: u64) {
        let reply = self.group.run(&Command::Renew { lease, ttl_ms: None, of: None });
        let now = self.model.now;
        match self.model.leases.iter_mut().find(|Term(id, ..)| *id == lease) {
            Some(Term(_, ttl_ms, end)) => {
                *end = now + *ttl_ms;
                assert_eq!(reply, Reply::Leased { lease, ttl_ms: *ttl_ms });
            }
            None => assert_eq!(reply, Reply::NoLease { lease }),
        }
    }

    fn claim(&mut self, name: &str, mode: Mode, lease: u64, wait: bool) {
        let kind = kind_of(mode);
        let resource = Resource::new(kind, name);
        let by = By::Lease { lease };
        let value = Bytes::new();
        let known_before = self.known(&resource);
        let reply =
            self.group.run(&Command::Claim { resource: resource.clone(), mode, by, wait, value });
        let model = &mut self.model;
        if !model.has(lease) {
            assert_eq!(reply, Reply::NoLease { lease });
            return;
        }
        let has = model
            .wishes
            .iter()
            .find(|Wish(k, n, of, ..)| (*k, n.as_str(), *of) == (kind, name, lease));
        match has {
            Some(Wish(.., had, _)) if *had != mode => {
                assert!(matches!(reply, Reply::Refused(_)), "{reply:?}");
                return;
            }
            Some(Wish(.., granted)) => {
                assert_eq!(matches!(reply, Reply::Granted { .. }), *granted, "{reply:?}");
                return;
            }
            None => {}
        }
        let wish = Wish(kind, name.to_owned(), lease, mode, false);
        let ahead = model.of(kind, name, false).len() as u64;
        let fits = ahead == 0 && model.fits(&wish);
        match reply {
            Reply::Granted { token, .. } => {
                assert!(fits);
                assert!(!known_before.contains(&token));
            }
            Reply::Waits { ahead: said, .. } => assert!(!fits && wait && said == ahead),
            Reply::Taken { .. } => {
                assert!(!fits && !wait);
                return;
            }
            other => panic!("{other:?}"),
        }
        model.wishes.push(wish);
        model.serve();
    }

    fn release(&mut self, name: &str, lease: u64) {
        for kind in [Kind::Lock, Kind::Semaphore] {
            let resource = Resource::new(kind, name);
            let reply = self.group.run(&Command::Release { resource, lease });
            let wishes = &mut self.model.wishes;
            let before = wishes.len();
            wishes.retain(|Wish(k, n, of, ..)| (*k, n.as_str(), *of) != (kind, name, lease));
            let expected = if wishes.len() < before { Reply::Noted } else { Reply::NotHeld };
            assert_eq!(reply, expected);
            self.model.serve();
        }
    }

    fn known(&self, resource: &Resource) -> Vec<u64> {
        let granted = self.group.machine().held(resource).map(|held| held.granted.iter());
        granted.into_iter().flatten().map(|claim| claim.token).collect()
    }

    fn compare(&mut self) {
        let machine = self.group.machine();
        let mut keys: Vec<Key> = self.model.keys.clone();
        keys.sort_by(|one, other| one.0.cmp(&other.0));
        let page = machine.scan("", None, 1_000);
        let there: Vec<Key> = page
            .entries
            .iter()
            .map(|(key, entry)| {
                let until = entry.until.map(LogTime::as_millis);
                Key(key.clone(), entry.version, until, entry.lease)
            })
            .collect();
        assert_eq!(there, keys);
        assert_eq!(machine.usage().leases, self.model.leases.len());
        for kind in [Kind::Lock, Kind::Semaphore] {
            for name in ["a", "b", "c"] {
                let resource = Resource::new(kind, name);
                let held = machine.held(&resource).cloned().unwrap_or_default();
                // Granted claims are in token order, which is also arrival order.
                let leases = |claims: &mut dyn Iterator<Item = &Claim>| -> Vec<u64> {
                    claims.map(|claim| claim.lease).collect()
                };
                assert_eq!(leases(&mut held.granted.iter()), self.model.of(kind, name, true));
                assert_eq!(leases(&mut held.queue.iter()), self.model.of(kind, name, false));
                for claim in &held.granted {
                    let (resource, token) = (resource.clone(), claim.token);
                    let event = purlin_check::fencing::Event::Granted { resource, token };
                    if !self.tokens.contains(&event) {
                        self.tokens.push(event);
                    }
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 120, ..ProptestConfig::default() })]

    #[test]
    fn it_does_what_lists_searched_from_the_front_do(steps in prop::collection::vec(steps(), 1..80)) {
        let mut pair = Pair::default();
        for step in &steps {
            pair.step(step);
            pair.compare();
        }
        prop_assert_eq!(purlin_check::fencing::check(&pair.tokens), Ok(()));
    }

    /// Replaying the changes page by page reproduces the store.
    #[test]
    fn whoever_follows_the_changes_has_what_is_there(
        steps in prop::collection::vec(steps(), 1..80),
        most in 1..5_usize,
    ) {
        let mut pair = Pair::default();
        let mut copy: BTreeMap<String, u64> = BTreeMap::new();
        let mut seen = 0;
        for step in &steps {
            pair.step(step);
            loop {
                let changes = pair.group.machine().changes(seen, "", most).unwrap();
                for Change { key, value, revision } in changes.changes {
                    prop_assert!(revision > seen && revision <= changes.through);
                    match value {
                        Some(value) => copy.insert(key, value.version),
                        None => copy.remove(&key),
                    };
                }
                seen = changes.through;
                if seen == pair.group.machine().revision() {
                    break;
                }
            }
            let page = pair.group.machine().scan("", None, 1_000);
            let there: BTreeMap<String, u64> =
                page.entries.into_iter().map(|(key, entry)| (key, entry.version)).collect();
            prop_assert_eq!(&copy, &there);
        }
    }
}
