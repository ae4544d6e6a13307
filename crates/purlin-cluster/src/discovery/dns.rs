//! Seeds from DNS: the addresses of a name, or the targets of a service.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use futures_util::{
    FutureExt,
    future::{BoxFuture, join_all},
};
use hickory_resolver::{
    Resolver, TokioResolver,
    config::{ConnectionConfig, NameServerConfig, ResolverConfig, ResolverOpts},
    net::{DnsError, NetError, runtime::TokioRuntimeProvider},
    proto::{
        op::ResponseCode,
        rr::{IntoName as _, Name, RData, Record, RecordType},
    },
};
use parking_lot::Mutex;
use purlin_core::{Clock, Rng};

use super::{
    Discovery, DiscoveryError, DnsName, DnsRecord,
    refresh::{LookupResult, Refresh, Report, Schedule},
};

/// The most targets of a service that are looked up. Each needs two sockets at the same time.
const TARGETS_MAX: usize = 64;

/// Which name servers to query, and how often.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsConfig {
    /// The name servers to query, over UDP and then TCP. If empty, the system's name servers and
    /// search domains are used, and reloaded when the system's configuration changes. Set this for
    /// split-horizon DNS.
    pub nameservers: Vec<SocketAddr>,
    /// How long one attempt may take. Default 2 s; a lookup makes two.
    pub attempt_within: Duration,
    /// The lookup schedule. TTLs are honoured within its bounds.
    pub schedule: Schedule,
}

impl Default for DnsConfig {
    fn default() -> Self {
        Self {
            nameservers: Vec::new(),
            attempt_within: Duration::from_secs(2),
            schedule: Schedule::default(),
        }
    }
}

/// Discovers nodes by looking up one DNS name.
///
/// The name is looked up again when the shortest TTL in the answer expires, but not more often than
/// [`Schedule::refresh_min`] nor less often than [`Schedule::refresh_max`]. While no server
/// answers, lookups back off and the last list stays in use. When the servers answer that the name
/// does not exist, the list is kept for [`Schedule::keep_absent`]. When only a part of a lookup
/// fails, such as one host of a service, the addresses last found for that part stay. Only the first
/// 64 targets of a service are used.
///
/// A name without a final dot is also looked up under the search domains. It counts as absent only
/// if all the resulting names are absent. If none has records and one lookup fails, the whole
/// lookup counts as failed.
pub struct DnsSeeds {
    name: DnsName,
    clock: Arc<dyn Clock>,
    names: NameServers,
    /// The fully qualified form of `name` that most recently had records.
    found_as: Option<Name>,
    /// The last addresses per name and record type, used when a lookup of them fails. Covers only
    /// the last lookup.
    known: Mutex<BTreeMap<(Name, DnsRecord), BTreeSet<SocketAddr>>>,
    refresh: Refresh,
    /// An error from part of an otherwise successful lookup, to be reported next.
    failure: Option<DiscoveryError>,
}

impl DnsSeeds {
    /// Prepares looking up `name`; nothing is sent yet.
    ///
    /// # Errors
    /// [`DiscoveryError::Other`] when the system's name servers cannot be determined.
    pub fn new(
        name: DnsName,
        config: &DnsConfig,
        clock: Arc<dyn Clock>,
        rng: Rng,
    ) -> Result<Self, DiscoveryError> {
        let names = NameServers::new(config, SystemFiles::default());
        Self::with_name_servers(name, config, names, clock, rng)
    }

    fn with_name_servers(
        name: DnsName,
        config: &DnsConfig,
        names: Result<NameServers, NetError>,
        clock: Arc<dyn Clock>,
        rng: Rng,
    ) -> Result<Self, DiscoveryError> {
        let names = names.map_err(|error| DiscoveryError::Other {
            discovery: format!("dns {name}"),
            reason: error.to_string(),
        })?;
        Ok(Self {
            name,
            clock,
            names,
            found_as: None,
            known: Mutex::default(),
            refresh: Refresh::new(config.schedule.clone(), rng),
            failure: None,
        })
    }

    async fn next_list(&mut self) -> Result<BTreeSet<SocketAddr>, DiscoveryError> {
        loop {
            if let Some(failure) = self.failure.take() {
                return Err(failure);
            }
            tokio::time::sleep(self.refresh.due().saturating_since(self.clock.now())).await;
            self.names.reload_if_changed();
            // The schedule already honours TTLs; the resolver's cache would only delay updates.
            self.names.resolver.clear_cache();
            let found = self.find().await;
            if let Some(list) = self.on_found(found)? {
                return Ok(list);
            }
        }
    }

    /// Applies a lookup result to the schedule and returns the list or error to report.
    fn on_found(
        &mut self,
        found: CombinedLookup,
    ) -> Result<Option<BTreeSet<SocketAddr>>, DiscoveryError> {
        let problem = found.problem;
        match self.refresh.on_lookup(self.clock.now(), found.answer) {
            Some(Report::List(list)) => {
                self.failure = problem.map(|problem| problem.error(self.refresh_in()));
                Ok(Some(list))
            }
            Some(Report::Failed { retry_in }) => {
                Err(problem.expect("a failed lookup has an error").error(retry_in))
            }
            Some(Report::Absent { kept_for }) => {
                let (host, record) = found.absent;
                Err(DiscoveryError::Absent { host, record, kept_for })
            }
            None => problem.map_or(Ok(None), |problem| Err(problem.error(self.refresh_in()))),
        }
    }

    fn refresh_in(&self) -> Duration {
        self.refresh.due().saturating_since(self.clock.now())
    }

    /// Looks up each fully qualified candidate for the configured name until one has records.
    ///
    /// The resolver could do that, but it tries the next name after a failure and then reports what
    /// the last name gave: "no such name", although nothing is known about the name that matters.
    async fn find(&mut self) -> CombinedLookup {
        let (host, record) = match &self.name {
            DnsName::Host(seed) => (seed.host(), DnsRecord::A),
            DnsName::Service(name) => (name.as_str(), DnsRecord::Srv),
        };
        let names = match self.names.candidates(host) {
            Ok(names) => names,
            Err(reason) => {
                let problem = LookupFailure { host: host.to_owned(), record, reason };
                return CombinedLookup::sum(
                    [Err(LookupMiss::failed(problem))],
                    (host.to_owned(), record),
                );
            }
        };
        let (mut failed, mut absent) = (None, None);
        for name in names {
            let found = match &self.name {
                DnsName::Host(seed) => self.addresses(&name, seed.port()).await,
                DnsName::Service(_) => self.targets(&name).await,
            };
            match found.answer {
                LookupResult::Found { .. } => {
                    self.found_as = Some(name);
                    return found;
                }
                LookupResult::Failed => {
                    failed.get_or_insert(found);
                    // This name had records before. Until it is known to be absent, skip the later
                    // candidates, which may belong to unrelated hosts.
                    if self.found_as.as_ref() == Some(&name) {
                        break;
                    }
                }
                LookupResult::Absent { .. } => {
                    absent.get_or_insert(found);
                }
            }
        }
        let found = failed.or(absent).expect("a host has at least one candidate name");
        CombinedLookup { absent: (host.to_owned(), record), ..found }
    }

    /// The A and AAAA records of `host`, asked for at the same time.
    async fn addresses(&self, host: &Name, port: u16) -> CombinedLookup {
        let (v4, v6) = futures_util::join!(
            self.lookup(host, DnsRecord::A),
            self.lookup(host, DnsRecord::Aaaa)
        );
        let address = |record: &Record| match &record.data {
            RData::A(a) => Some(SocketAddr::new(IpAddr::V4(a.0), port)),
            RData::AAAA(aaaa) => Some(SocketAddr::new(IpAddr::V6(aaaa.0), port)),
            _ => None,
        };
        let parts = [(v4, DnsRecord::A), (v6, DnsRecord::Aaaa)].map(|(part, record)| {
            let part = part.map(|records| {
                (records.iter().filter_map(address).collect::<BTreeSet<_>>(), ttl_of(&records))
            });
            self.remember(host, record, part)
        });
        CombinedLookup::sum(parts, (display_name(host), DnsRecord::A))
    }

    /// Caches the addresses of a successful part, or attaches the cached addresses to a failed
    /// part.
    fn remember(&self, host: &Name, record: DnsRecord, part: Part) -> Part {
        let mut known = self.known.lock();
        let key = (host.clone(), record);
        match part {
            Ok((addrs, ttl)) => {
                known.insert(key, addrs.clone());
                Ok((addrs, ttl))
            }
            Err(LookupMiss::Failed { problem, .. }) => {
                let known = known.get(&key).cloned().unwrap_or_default();
                Err(LookupMiss::Failed { problem, known })
            }
            Err(absent @ LookupMiss::Absent { .. }) => {
                known.remove(&key);
                Err(absent)
            }
        }
    }

    /// The addresses of all targets of a service.
    async fn targets(&self, name: &Name) -> CombinedLookup {
        let records = match self.lookup(name, DnsRecord::Srv).await {
            Ok(records) => records,
            Err(miss) => {
                return CombinedLookup::sum([Err(miss)], (display_name(name), DnsRecord::Srv));
            }
        };
        let targets = records.iter().filter_map(|record| match &record.data {
            // A target of "." means that the service is not available (RFC 2782).
            RData::SRV(srv) if !srv.target.is_root() => Some((srv.target.clone(), srv.port)),
            _ => None,
        });
        let targets: BTreeSet<_> = targets.collect();
        let targets: Vec<_> = targets.into_iter().take(TARGETS_MAX).collect();
        // Drop the cached addresses of hosts that are no longer targets.
        self.known.lock().retain(|(host, _), _| targets.iter().any(|(target, _)| target == host));
        let parts = join_all(targets.iter().map(|(host, port)| self.addresses(host, *port))).await;
        let ttl = ttl_of(&records);
        CombinedLookup::of_targets(parts, ttl, &display_name(name))
    }

    async fn lookup(&self, host: &Name, record: DnsRecord) -> Result<Vec<Record>, LookupMiss> {
        match self.names.resolver.lookup(host.clone(), record.record_type()).await {
            Ok(lookup) => {
                let wanted = lookup
                    .answers()
                    .iter()
                    .filter(|answer| answer.record_type() == record.record_type());
                Ok(wanted.cloned().collect())
            }
            Err(NetError::Dns(DnsError::NoRecordsFound(none))) if is_answer(none.response_code) => {
                Err(LookupMiss::Absent {
                    ttl: none.negative_ttl.map(|ttl| Duration::from_secs(ttl.into())),
                })
            }
            Err(error) => Err(LookupMiss::failed(LookupFailure {
                host: display_name(host),
                record,
                reason: error.to_string(),
            })),
        }
    }
}

impl Discovery for DnsSeeds {
    fn describe(&self) -> String {
        match &self.name {
            DnsName::Host(seed) => format!("dns A and AAAA {}", seed),
            DnsName::Service(name) => format!("dns SRV {name}"),
        }
    }

    fn next(&mut self) -> BoxFuture<'_, Result<BTreeSet<SocketAddr>, DiscoveryError>> {
        self.next_list().boxed()
    }
}

impl fmt::Debug for DnsSeeds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DnsSeeds")
            .field("name", &self.name)
            .field("refresh", &self.refresh)
            .finish_non_exhaustive()
    }
}

impl DnsRecord {
    fn record_type(self) -> RecordType {
        match self {
            Self::A => RecordType::A,
            Self::Aaaa => RecordType::AAAA,
            Self::Srv => RecordType::SRV,
        }
    }
}

/// Formats a name without the final dot.
fn display_name(name: &Name) -> String {
    name.to_string().trim_end_matches('.').to_owned()
}

/// The system's resolver configuration files.
#[derive(Debug, Clone)]
struct SystemFiles {
    resolv_conf: PathBuf,
    hosts: PathBuf,
    /// The name servers' port. Configurable because tests cannot listen on port 53.
    port: u16,
}

impl Default for SystemFiles {
    fn default() -> Self {
        Self { resolv_conf: "/etc/resolv.conf".into(), hosts: "/etc/hosts".into(), port: 53 }
    }
}

impl SystemFiles {
    fn read(&self) -> [Option<Vec<u8>>; 2] {
        [&self.resolv_conf, &self.hosts].map(|path| std::fs::read(path).ok())
    }
}

/// The name servers to ask, and the domains that short names are completed with.
struct NameServers {
    config: DnsConfig,
    files: SystemFiles,
    /// The files' content when the resolver was made.
    read: [Option<Vec<u8>>; 2],
    resolver: TokioResolver,
    /// The search domains, in the order in which they are tried.
    search: Vec<Name>,
    ndots: usize,
}

impl NameServers {
    fn new(config: &DnsConfig, files: SystemFiles) -> Result<Self, NetError> {
        let read = files.read();
        let (mut found, options) = if config.nameservers.is_empty() {
            system_config(&files, read[0].as_deref())?
        } else {
            (given_servers(&config.nameservers), ResolverOpts::default())
        };
        // Names are completed here, not by the resolver: see `DnsSeeds::find`.
        let search = found.domain.take().into_iter().chain(std::mem::take(&mut found.search));
        let search = search.collect();
        let ndots = options.ndots;
        let mut builder = Resolver::builder_with_config(found, TokioRuntimeProvider::default())
            .with_options(options);
        let options = builder.options_mut();
        options.timeout = config.attempt_within;
        // Retry once, so that one lost datagram does not fail the lookup. The schedule handles
        // further retries.
        options.attempts = 1;
        let resolver = builder.build()?;
        Ok(Self { config: config.clone(), files, read, resolver, search, ndots })
    }

    /// Reloads the system's configuration if it has changed. An unusable configuration is not
    /// applied, because it may be only partly written.
    fn reload_if_changed(&mut self) {
        if !self.config.nameservers.is_empty() || self.files.read() == self.read {
            return;
        }
        match Self::new(&self.config, self.files.clone()) {
            Ok(names) => {
                tracing::info!("reloaded the name servers: the system's configuration changed");
                *self = names;
            }
            Err(error) => {
                tracing::warn!(%error, "kept the previous name servers: the system's configuration is invalid");
                self.read = self.files.read();
            }
        }
    }

    /// The fully qualified candidates for `host`, in lookup order.
    fn candidates(&self, host: &str) -> Result<Vec<Name>, String> {
        let mut name = host.into_name().map_err(|error| error.to_string())?;
        if name.is_fqdn() {
            return Ok(vec![name]);
        }
        let completed = self.search.iter().filter_map(|domain| {
            let mut name = name.clone().append_domain(domain).ok()?;
            name.set_fqdn(true);
            Some(name)
        });
        let mut names: Vec<_> = completed.collect();
        let at = if usize::from(name.num_labels()) > self.ndots || name.is_localhost() {
            0
        } else {
            names.len()
        };
        name.set_fqdn(true);
        names.insert(at, name);
        let mut seen = BTreeSet::new();
        names.retain(|name| seen.insert(name.clone()));
        Ok(names)
    }
}

#[cfg(all(unix, not(any(target_os = "android", target_vendor = "apple"))))]
fn system_config(
    files: &SystemFiles,
    resolv_conf: Option<&[u8]>,
) -> Result<(ResolverConfig, ResolverOpts), NetError> {
    let Some(resolv_conf) = resolv_conf else {
        return Err(NetError::from(format!("cannot read {}", files.resolv_conf.display())));
    };
    let (mut config, options) = hickory_resolver::system_conf::parse_resolv_conf(resolv_conf)?;
    for server in &mut config.name_servers {
        server.connections.iter_mut().for_each(|connection| connection.port = files.port);
    }
    Ok((config, options))
}

#[cfg(not(all(unix, not(any(target_os = "android", target_vendor = "apple")))))]
fn system_config(
    _files: &SystemFiles,
    _resolv_conf: Option<&[u8]>,
) -> Result<(ResolverConfig, ResolverOpts), NetError> {
    hickory_resolver::system_conf::read_system_conf()
}

fn given_servers(nameservers: &[SocketAddr]) -> ResolverConfig {
    let servers = nameservers.iter().map(|addr| {
        let connections =
            [ConnectionConfig::udp(), ConnectionConfig::tcp()].map(|mut connection| {
                connection.port = addr.port();
                connection
            });
        NameServerConfig::new(addr.ip(), true, connections.into())
    });
    ResolverConfig::from_parts(None, Vec::new(), servers.collect())
}

/// "No such name" and "no such record" are answers; other codes are failures to answer.
fn is_answer(code: ResponseCode) -> bool {
    matches!(code, ResponseCode::NXDomain | ResponseCode::NoError)
}

fn ttl_of(records: &[Record]) -> Duration {
    records
        .iter()
        .map(|record| Duration::from_secs(record.ttl.into()))
        .min()
        .unwrap_or(Duration::ZERO)
}

/// The result of one part of a lookup: addresses and their TTL.
type Part = Result<(BTreeSet<SocketAddr>, Duration), LookupMiss>;

/// Why a lookup brought no records.
#[derive(Debug)]
enum LookupMiss {
    Absent {
        ttl: Option<Duration>,
    },
    Failed {
        problem: LookupFailure,
        /// The addresses that the same lookup returned earlier.
        known: BTreeSet<SocketAddr>,
    },
}

impl LookupMiss {
    fn failed(problem: LookupFailure) -> Self {
        Self::Failed { problem, known: BTreeSet::new() }
    }
}

/// A lookup that failed.
#[derive(Debug)]
struct LookupFailure {
    host: String,
    record: DnsRecord,
    reason: String,
}

impl LookupFailure {
    fn error(self, retry_in: Duration) -> DiscoveryError {
        DiscoveryError::Dns { host: self.host, record: self.record, reason: self.reason, retry_in }
    }
}

/// The combined result of all lookups needed for one list.
#[derive(Debug)]
struct CombinedLookup {
    answer: LookupResult,
    /// The error of a failed part, if any.
    problem: Option<LookupFailure>,
    /// The host and record type to report if no records exist.
    absent: (String, DnsRecord),
    /// The cached addresses of failed parts, unless `answer` includes them.
    known: BTreeSet<SocketAddr>,
}

impl CombinedLookup {
    /// Combines the parts of a lookup. If any part has addresses, the lookup succeeds and failed
    /// parts keep their cached addresses; the network may just lack that address family. Otherwise
    /// a failed part takes precedence over an absent one, because it might have had addresses.
    fn sum(parts: impl IntoIterator<Item = Part>, absent: (String, DnsRecord)) -> Self {
        let mut known = BTreeSet::new();
        let (mut addrs, mut ttl, mut absent_ttl, mut problem) =
            (BTreeSet::new(), Duration::MAX, None, None);
        for part in parts {
            match part {
                Ok((some, some_ttl)) => {
                    addrs.extend(some);
                    ttl = ttl.min(some_ttl);
                }
                Err(LookupMiss::Absent { ttl }) => {
                    absent_ttl = absent_ttl.min(ttl).or(absent_ttl).or(ttl)
                }
                Err(LookupMiss::Failed { problem: failed, known: before }) => {
                    problem = problem.or(Some(failed));
                    known.extend(before);
                }
            }
        }
        if !addrs.is_empty() {
            addrs.append(&mut known);
        }
        let answer = match (addrs.is_empty(), &problem) {
            (false, _) => LookupResult::Found { addrs, ttl },
            (true, Some(_)) => LookupResult::Failed,
            // Without a negative TTL, use the longest interval: absent names rarely return soon.
            (true, None) => LookupResult::Absent { ttl: absent_ttl.unwrap_or(Duration::MAX) },
        };
        Self { answer, problem, absent, known }
    }

    fn of_targets(targets: Vec<Self>, ttl: Duration, service: &str) -> Self {
        let parts = targets.into_iter().flat_map(|target| {
            let answer = match target.answer {
                LookupResult::Found { addrs, ttl } => Some(Ok((addrs, ttl))),
                LookupResult::Absent { ttl } => Some(Err(LookupMiss::Absent { ttl: Some(ttl) })),
                LookupResult::Failed => None,
            };
            let known = target.known;
            let failed = target.problem.map(|problem| Err(LookupMiss::Failed { problem, known }));
            answer.into_iter().chain(failed)
        });
        let records = Ok((BTreeSet::new(), ttl));
        Self::sum(parts.chain([records]), (service.to_owned(), DnsRecord::Srv))
    }
}

#[cfg(test)]
mod tests;
