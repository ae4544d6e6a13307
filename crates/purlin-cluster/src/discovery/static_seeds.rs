//! A fixed list of seeds, and the resolution of its host names.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use futures_util::future::{BoxFuture, join_all};
use purlin_core::{Clock, Rng};

use super::{
    Discovery, DiscoveryError, SeedAddr,
    refresh::{LookupResult, Refresh, Report, Schedule},
};

/// How long the operating system may take to resolve one name. Its own timeouts are often 30 s,
/// too long to keep a node from joining through another seed.
const RESOLVE_WITHIN: Duration = Duration::from_secs(5);

/// A fixed list of `host:port`.
///
/// IP addresses are reported immediately. Names are resolved periodically by the operating system,
/// including its hosts file. A failed resolution is retried with backoff, and a changed address is
/// detected within [`Schedule::refresh_max`].
#[derive(Debug)]
pub struct StaticSeeds {
    written: String,
    resolver: SeedResolver,
}

impl StaticSeeds {
    /// Parses each of `texts` as a `host:port` seed.
    ///
    /// # Errors
    /// [`DiscoveryError::Seed`] for the first invalid text.
    pub fn parse<T: AsRef<str>>(
        texts: impl IntoIterator<Item = T>,
        schedule: Schedule,
        clock: Arc<dyn Clock>,
        rng: Rng,
    ) -> Result<Self, DiscoveryError> {
        let seeds =
            texts.into_iter().map(|text| text.as_ref().parse()).collect::<Result<Vec<_>, _>>()?;
        Ok(Self::new(seeds, schedule, clock, rng))
    }

    /// Creates a source that reports `seeds`.
    #[must_use]
    pub fn new(seeds: Vec<SeedAddr>, schedule: Schedule, clock: Arc<dyn Clock>, rng: Rng) -> Self {
        let written = seeds.iter().map(SeedAddr::to_string).collect::<Vec<_>>().join(", ");
        Self { written, resolver: SeedResolver::new(seeds, schedule, clock, rng) }
    }
}

impl Discovery for StaticSeeds {
    fn describe(&self) -> String {
        format!("static seeds {}", self.written)
    }

    fn next(&mut self) -> BoxFuture<'_, Result<BTreeSet<SocketAddr>, DiscoveryError>> {
        Box::pin(self.resolver.next())
    }
}

/// A list of seeds whose names are kept resolved.
#[derive(Debug)]
pub(crate) struct SeedResolver {
    schedule: Schedule,
    clock: Arc<dyn Clock>,
    rng: Rng,
    literals: BTreeSet<SocketAddr>,
    names: BTreeMap<SeedAddr, Name>,
    reported: Option<BTreeSet<SocketAddr>>,
    failures: VecDeque<DiscoveryError>,
}

#[derive(Debug)]
struct Name {
    refresh: Refresh,
    addrs: BTreeSet<SocketAddr>,
    tried: bool,
}

impl SeedResolver {
    pub(crate) fn new(
        seeds: Vec<SeedAddr>,
        schedule: Schedule,
        clock: Arc<dyn Clock>,
        rng: Rng,
    ) -> Self {
        let mut resolver = Self {
            schedule,
            clock,
            rng,
            literals: BTreeSet::new(),
            names: BTreeMap::new(),
            reported: None,
            failures: VecDeque::new(),
        };
        resolver.replace(seeds);
        resolver
    }

    /// Replaces the seed list. Names in both lists keep their addresses and schedule.
    pub(crate) fn replace(&mut self, seeds: Vec<SeedAddr>) {
        let (literals, names) = SeedAddr::split(seeds);
        self.literals = literals;
        self.names.retain(|name, _| names.contains(name));
        for name in names {
            let Self { schedule, rng, names, .. } = self;
            names.entry(name).or_insert_with(|| Name {
                refresh: Refresh::new(schedule.clone(), rng.fork()),
                addrs: BTreeSet::new(),
                tried: false,
            });
        }
    }

    /// See [`Discovery::next`].
    pub(crate) async fn next(&mut self) -> Result<BTreeSet<SocketAddr>, DiscoveryError> {
        loop {
            if let Some(list) = self.take_changed_list() {
                return Ok(list);
            }
            if let Some(failure) = self.failures.pop_front() {
                return Err(failure);
            }
            let Some(due) = self.names.values().map(|name| name.refresh.due()).min() else {
                return std::future::pending().await;
            };
            tokio::time::sleep(due.saturating_since(self.clock.now())).await;
            self.resolve_due().await;
        }
    }

    /// Returns the whole list if it has changed. An empty list is withheld until every name has
    /// been tried, because the remaining names may still resolve.
    fn take_changed_list(&mut self) -> Option<BTreeSet<SocketAddr>> {
        let resolved = self.names.values().flat_map(|name| name.addrs.iter().copied());
        let list: BTreeSet<_> = self.literals.iter().copied().chain(resolved).collect();
        let too_early = list.is_empty() && self.names.values().any(|name| !name.tried);
        if too_early || self.reported.as_ref() == Some(&list) {
            return None;
        }
        self.reported = Some(list.clone());
        Some(list)
    }

    /// Resolves all names that are due, concurrently.
    async fn resolve_due(&mut self) {
        let now = self.clock.now();
        let due = self
            .names
            .iter()
            .filter(|(_, name)| name.refresh.due() <= now)
            .map(|(seed, _)| seed.clone());
        let answers = join_all(due.map(|seed| async { (resolve(&seed).await, seed) })).await;
        // No state has changed up to here, so dropping the future only causes a repeated lookup.
        let now = self.clock.now();
        for (answer, seed) in answers {
            self.apply(now, seed, answer);
        }
    }

    fn apply(
        &mut self,
        now: purlin_core::Instant,
        seed: SeedAddr,
        answer: Result<BTreeSet<SocketAddr>, String>,
    ) {
        let Some(name) = self.names.get_mut(&seed) else { return };
        name.tried = true;
        let (answer, reason) = match answer {
            Ok(addrs) => {
                (LookupResult::Found { addrs, ttl: self.schedule.refresh_max }, String::new())
            }
            Err(reason) => (LookupResult::Failed, reason),
        };
        match name.refresh.on_lookup(now, answer) {
            Some(Report::List(addrs)) => name.addrs = addrs,
            Some(Report::Failed { retry_in }) => {
                self.failures.push_back(DiscoveryError::Resolve {
                    seed: seed.to_string(),
                    reason,
                    retry_in,
                });
            }
            Some(Report::Absent { .. }) | None => {}
        }
    }
}

async fn resolve(seed: &SeedAddr) -> Result<BTreeSet<SocketAddr>, String> {
    let lookup = tokio::net::lookup_host((seed.host(), seed.port()));
    match tokio::time::timeout(RESOLVE_WITHIN, lookup).await {
        Ok(Ok(addrs)) => Ok(addrs.collect()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("no answer within {RESOLVE_WITHIN:?}")),
    }
}
