//! A lease service within one OS process.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin_core::{Clock, Instant, NodeId};

use super::{Lease, LeaseError, LeaseFuture, Leases};

/// An in-memory lease service for tests and single-node deployments.
///
/// Nodes in one OS process can share it. It gives no guarantees across OS processes, and tokens
/// restart with each new instance.
#[derive(Debug)]
pub struct InMemoryLeases {
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    token: u64,
    /// Bounded by the number of names in use: each operation drops expired leases.
    leases: BTreeMap<String, (Lease, Instant)>,
}

impl InMemoryLeases {
    /// Creates a service with no leases.
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, state: Mutex::default() }
    }

    fn lock_unexpired(&self) -> parking_lot::MutexGuard<'_, State> {
        let now = self.clock.now();
        let mut state = self.state.lock();
        state.leases.retain(|_, (_, until)| *until > now);
        state
    }
}

impl Leases for InMemoryLeases {
    fn acquire<'a>(
        &'a self,
        name: &'a str,
        holder: &'a NodeId,
        ttl: Duration,
    ) -> LeaseFuture<'a, Lease> {
        let until = self.clock.now() + ttl;
        let mut state = self.lock_unexpired();
        let result = match state.leases.get_mut(name) {
            Some((lease, end)) if lease.holder == *holder => {
                *end = until;
                Ok(lease.clone())
            }
            Some((lease, _)) => {
                Err(LeaseError::Held { name: name.to_owned(), by: lease.holder.clone() })
            }
            None => {
                state.token += 1;
                let lease = Lease { name: name.into(), holder: holder.clone(), token: state.token };
                state.leases.insert(name.to_owned(), (lease.clone(), until));
                Ok(lease)
            }
        };
        Box::pin(std::future::ready(result))
    }

    fn renew<'a>(&'a self, lease: &'a Lease, ttl: Duration) -> LeaseFuture<'a, ()> {
        let until = self.clock.now() + ttl;
        let mut state = self.lock_unexpired();
        let result = match state.leases.get_mut(&*lease.name) {
            Some((current, end)) if current == lease => {
                *end = until;
                Ok(())
            }
            _ => Err(LeaseError::Over(lease.name.to_string())),
        };
        Box::pin(std::future::ready(result))
    }

    fn release<'a>(&'a self, lease: &'a Lease) -> LeaseFuture<'a, ()> {
        let mut state = self.lock_unexpired();
        if state.leases.get(&*lease.name).is_some_and(|(current, _)| current == lease) {
            state.leases.remove(&*lease.name);
        }
        Box::pin(std::future::ready(Ok(())))
    }

    fn holder<'a>(&'a self, name: &'a str) -> LeaseFuture<'a, Option<NodeId>> {
        let state = self.lock_unexpired();
        let holder = state.leases.get(name).map(|(lease, _)| lease.holder.clone());
        Box::pin(std::future::ready(Ok(holder)))
    }
}

#[cfg(test)]
mod tests {
    use purlin_core::{SystemClock, WallTime};

    use super::*;

    #[derive(Debug, Default)]
    struct ManualClock(Mutex<Duration>);

    impl Clock for ManualClock {
        fn now(&self) -> Instant {
            Instant::from_start(*self.0.lock())
        }

        fn wall(&self) -> WallTime {
            SystemClock::new().wall()
        }
    }

    #[tokio::test]
    async fn a_lease_has_one_holder_until_it_ends() {
        let clock = Arc::new(ManualClock::default());
        let leases = InMemoryLeases::new(Arc::clone(&clock) as Arc<dyn Clock>);
        let [one, two]: [NodeId; 2] = ["n1@1", "n2@1"].map(|id| id.parse().unwrap());
        let ttl = Duration::from_secs(10);
        let advance = |by: u64| *clock.0.lock() += Duration::from_secs(by);
        let first = leases.acquire("a", &one, ttl).await.unwrap();
        assert_eq!(leases.acquire("a", &one, ttl).await, Ok(first.clone()));
        let by = one.clone();
        let refused = LeaseError::Held { name: "a".to_owned(), by };
        assert_eq!(leases.acquire("a", &two, ttl).await, Err(refused));
        advance(9);
        leases.renew(&first, ttl).await.unwrap();
        advance(9);
        assert_eq!(leases.holder("a").await, Ok(Some(one.clone())));
        advance(1);
        let second = leases.acquire("a", &two, ttl).await.unwrap();
        assert!(second.token > first.token);
        assert_eq!(leases.renew(&first, ttl).await, Err(LeaseError::Over("a".to_owned())));
        leases.release(&first).await.unwrap();
        assert_eq!(leases.holder("a").await, Ok(Some(two)));
        leases.release(&second).await.unwrap();
        assert_eq!(leases.holder("a").await, Ok(None));
        assert!(leases.acquire("a", &one, ttl).await.unwrap().token > second.token);
    }
}
