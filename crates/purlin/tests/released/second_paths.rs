//! The public paths that the second release added.
//!
//! If one no longer compiles, keep its old name as a `#[deprecated]` alias.

#![expect(unused_imports, reason = "the test is that each path resolves")]

use purlin::agreement::client::{
    DEFAULT_TIMEOUT as _, GetResult as _, RequestError as _, as_key as _,
};
use purlin::agreement::coordination::{
    ClaimLease as _, ElectionState as _, Query as _, QueryResult as _, ResourceState as _,
};
use purlin::agreement::erased::{ErasedMachine as _, IssuedEffect as _};
use purlin::agreement::group::guarantee::{
    Bounded as _, Leased as _, Linearizable as _, Stale as _,
};
use purlin::agreement::group::{Committed as _, ReadResult as _};
use purlin::agreement::hosted::{Response as _, decode_whole as _, encoded as _, tick_delay as _};
use purlin::agreement::machine::{NodeStatus as _, ProcessExit as _, QueryReply as _};
use purlin::agreement::node::{Dependencies as _, MessageSink as _};
use purlin::agreement::services::cbor_bytes::{decode as _, encode as _};
use purlin::agreement::services::election::{ElectionService as _, Leader as _};
use purlin::agreement::services::error::{
    CommandError as _, ReadError as _, Refused as _, RequestError as _, ServiceError as _,
};
use purlin::agreement::services::fence::{Fence as _, StaleToken as _};
use purlin::agreement::services::follow::{Follow as _, FollowStream as _};
use purlin::agreement::services::keeper::{
    Keeper as _, LeaseKeeper as _, Lessor as _, LossReason as _, Renewal as _, grace_period as _,
    renewal_interval as _, safety_margin as _, usable_for as _,
};
use purlin::agreement::services::kv::{
    Change as _, Compacted as _, Condition as _, Entry as _, GetResult as _, KvError as _,
    KvStore as _, Listing as _, Operation as _, Outcome as _, Page as _, Relation as _, Txn as _,
    Versioned as _, Written as _, as_key as _,
};
use purlin::agreement::services::lease::{
    Fencing as _, HeldLease as _, InMemoryLeases as _, Lease as _, LeaseError as _,
    LeaseFuture as _, Leased as _, Leases as _, RETRY_INTERVAL as _, SoleLeases as _,
};
use purlin::agreement::services::limits::{
    ARRIVALS_MAX as _, CLAIM_BYTES_MAX as _, CLAIMS_MAX as _, ELECTION_VALUE_BYTES_MAX as _,
    ENDED_MAX as _, HISTORY_BYTES_MAX as _, HISTORY_COUNT_MAX as _, KEY_BYTES_MAX as _,
    KEYS_MAX as _, KV_BYTES_MAX as _, LEASE_KEYS_MAX as _, LEASES_MAX as _, NAME_BYTES_MAX as _,
    NUMBERS_MAX as _, OWNER_BYTES_MAX as _, PAGE_MAX as _, PARTIES_MAX as _, QUEUE_MAX as _,
    RESOURCES_MAX as _, SEQUENCES_MAX as _, TTL_MS as _, TXN_PARTS_MAX as _,
    TXN_READ_BYTES_MAX as _, VALUE_BYTES_MAX as _,
};
use purlin::agreement::services::lock::{
    Holding as _, LockError as _, LockOptions as _, LockService as _, Lost as _,
};
use purlin::agreement::services::resource::{Kind as _, Resource as _};
use purlin::agreement::services::validate::{
    at_most as _, claim_value as _, key as _, malformed as _, owner as _, quota as _, text as _,
    ttl as _,
};
use purlin::agreement::services::{DEFAULT_TIMEOUT as _, LogTime as _};
use purlin::agreement::snapshot::SnapshotError as _;
use purlin::agreement::{Committed as _, Dependencies as _, ErasedMachine as _, ReadResult as _};
use purlin::cache::Ttl as _;
use purlin::cache::entry::{ChangeResult as _, Content as _, Lifetime as _};
use purlin::cache::flight::{LoadHandle as _, LoadResult as _, StaleFlag as _};
use purlin::cache::hot_keys::{HotKey as _, KEYS_MAX as _};
use purlin::cache::wire::{
    INVALIDATE as _, InvalidationPush as _, POLL as _, PollRequest as _, StoreCondition as _,
};
use purlin::chaos::{
    AgentStatus as _, Chaos as _, Dependencies as _, Driver as _, Experiment as _, FileError as _,
    Hooks as _, Host as _, LEASE as _, MemberStatus as _, ProcessFault as _, Report as _,
    Request as _, RunOptions as _, SCENARIOS as _, Status as _, StepReport as _, Verdict as _,
    not_allowed as _, scenario as _,
};
use purlin::cluster::piggyback::{Attachment as _, Piggyback as _, join as _, space_beside as _};
use purlin::cluster::swim::{DownReason as _, MemberSnapshot as _};
use purlin::cluster::timeline::{
    Notice as _, Timeline as _, TimelineEntry as _, TimelineEvent as _,
};
use purlin::cluster::{DownReason as _, ForgetError as _, ForgetReport as _};
use purlin::config::{
    ChaosSection as _, EffectiveSetting as _, HTTP_URL_LABEL as _, LOG_LEVELS as _, Loopback as _,
    OidcSection as _, WorkSection as _, WorkStore as _, expand_log_filter as _,
    parse_log_filter as _,
};
use purlin::consensus::erased::{
    Applied as _, CannotApply as _, ErasedMachine as _, Issued as _, IssuedEffect as _,
    Position as _, Status as _,
};
use purlin::consensus::error::{CommandError as _, ReadError as _};
use purlin::consensus::group::guarantee::{
    Bounded as _, Leased as _, Linearizable as _, Stale as _,
};
use purlin::consensus::group::{
    Committed as _, Done as _, FollowerStatus as _, Group as _, GroupStatus as _, ReadResult as _,
    Role as _, Seen as _,
};
use purlin::consensus::hosted::{
    ANSWER_BYTES_MAX as _, Answer as _, ClientSession as _, Hosted as _, LogClock as _,
    MONITORS_MAX as _, OUTBOX_BYTES_MAX as _, OUTBOX_COUNT_MAX as _, REQUEST_BYTES_MAX as _,
    Request as _, Response as _, SESSIONS_MAX as _, Slot as _, Stamp as _, TIMERS_FIRED_MAX as _,
    TIMERS_MAX as _, TTL as _, WINDOW as _, decode_whole as _, encoded as _, say_after as _,
    tick_delay as _,
};
use purlin::consensus::machine::{
    Destination as _, Effect as _, EffectError as _, EffectKey as _, Effects as _, Ended as _,
    LogTime as _, MESSAGE_BYTES_MAX as _, Machine as _, Meta as _, NodeStatus as _, Process as _,
    ProcessExit as _, QueryReply as _, Refused as _, Seen as _, Stored as _,
    TIMER_NAME_BYTES_MAX as _, Told as _,
};
use purlin::consensus::node::{
    Dependencies as _, ENDED_MAX as _, GROUP_NAME_BYTES_MAX as _, Ground as _, GroupError as _,
    ManageError as _, MessageSink as _, Raft as _, RaftConfig as _, Recovery as _, StartError as _,
    Timing as _, group_id as _,
};
use purlin::consensus::placement::{
    Members as _, PlacementError as _, choose as _, critical_zones as _, zones as _,
};
use purlin::consensus::replay::{Difference as _, ReplayError as _, replay as _};
use purlin::consensus::snapshot::{
    Cut as _, RECORD_BYTES_MAX as _, SnapshotError as _, SnapshotReader as _, SnapshotWriter as _,
};
use purlin::consensus::{
    CommandError as _, Committed as _, Dependencies as _, Done as _, Effects as _,
    ErasedMachine as _, Ground as _, Group as _, GroupStatus as _, Hosted as _, LogTime as _,
    Machine as _, ManageError as _, Meta as _, Raft as _, RaftConfig as _, ReadError as _,
    ReadResult as _, Recovery as _, Role as _, Seen as _, Timing as _,
};
use purlin::coordination::client::{
    Barrier as _, Coordinator as _, DEFAULT_TIMEOUT as _, Elections as _, Fence as _,
    FoundersError as _, GetResult as _, Got as _, Guard as _, Keeper as _, Kv as _, KvError as _,
    KvLease as _, Leader as _, Leadership as _, Lessor as _, Listing as _, LockError as _,
    LockOptions as _, Locks as _, Lost as _, Observer as _, Renewal as _, RequestError as _,
    Semaphore as _, Sequence as _, ServiceError as _, StaleToken as _, WITHIN as _, Watch as _,
    Written as _, as_key as _,
};
use purlin::coordination::machine::limits::{
    ARRIVALS_MAX as _, CLAIM_BYTES_MAX as _, CLAIMS_MAX as _, ELECTION_VALUE_BYTES_MAX as _,
    ENDED_MAX as _, HISTORY_BYTES_MAX as _, HISTORY_COUNT_MAX as _, KEY_BYTES_MAX as _,
    KEYS_MAX as _, KV_BYTES_MAX as _, LEASE_KEYS_MAX as _, LEASES_MAX as _, NAME_BYTES_MAX as _,
    NUMBERS_MAX as _, OWNER_BYTES_MAX as _, PAGE_MAX as _, PARTIES_MAX as _, QUEUE_MAX as _,
    RESOURCES_MAX as _, SEQUENCES_MAX as _, TTL_MS as _, TXN_PARTS_MAX as _,
    TXN_READ_BYTES_MAX as _, VALUE_BYTES_MAX as _,
};
use purlin::coordination::machine::{
    Answer as _, CLAIMS_NAMED_MAX as _, Change as _, Changes as _, Claim as _, ClaimLease as _,
    Claimant as _, Claimants as _, Command as _, Compacted as _, Condition as _, Coordination as _,
    ElectionState as _, Entry as _, Held as _, Kind as _, Lease as _, Mode as _, Office as _,
    Operation as _, Outcome as _, Page as _, Query as _, QueryResult as _, Question as _,
    Relation as _, Reply as _, Resource as _, ResourceState as _, Round as _, Txn as _, Usage as _,
    Versioned as _,
};
use purlin::coordination::{Coordination as _, Coordinator as _};
use purlin::core::event_log::{EventLog as _, Missed as _, Reader as _};
use purlin::core::fnv::Fnv1a as _;
use purlin::core::story::EventLog as _;
use purlin::core::text::{TextError as _, decode as _, looks_secret as _, parse_duration as _};
use purlin::core::time::reached as _;
use purlin::core::trace::{TraceState as _, TraceStateError as _};
use purlin::core::{EventLog as _, Fnv1a as _, TraceState as _};
use purlin::crdt::DotLookup as _;
use purlin::crdt::context::DotLookup as _;
use purlin::crdt::mutator::counter::{
    Accounts as _, Addition as _, Tallies as _, Tally as _, counts as _, own_count as _,
    reset as _, set_count as _, since_reset as _,
};
use purlin::crdt::mutator::nested::{NestedMap as _, displaced_by as _, put as _, subtree as _};
use purlin::crdt::mutator::{
    Effect as _, Switch as _, assign as _, enable as _, is_on as _, switch as _, under_key as _,
};
use purlin::crdt::store::{DotChange as _, Sum as _, dots_of as _};
use purlin::discovery::{
    ConfigError as _, ConsulConfig as _, Handle as _, KubernetesConfig as _, LocalNode as _,
    Source as _, Status as _, Tls as _,
};
use purlin::dist::diffs::DiffBuilder as _;
use purlin::dist::directory::{ChangeReason as _, MemberStatus as _};
use purlin::dist::dist::{Dependencies as _, NameConflict as _};
use purlin::dist::error::{KindMismatch as _, check_key as _, check_scope as _};
use purlin::dist::exec::guard::{HEARTBEAT_TIMEOUT as _, HostError as _};
use purlin::dist::exec::lease::{SingletonLeases as _, Turns as _};
use purlin::dist::exec::logs::read_remote as _;
use purlin::dist::exec::once::{Exited as _, OUTPUT_BYTES_MAX as _, Tail as _};
use purlin::dist::exec::programs::{RunOutcome as _, SetupError as _};
use purlin::dist::exec::turn::SingletonLeases as _;
use purlin::dist::exec::{RunOutcome as _, SetupError as _, SingletonLeases as _};
use purlin::dist::feed::{CountBatch as _, CountFeed as _, FeedItem as _};
use purlin::dist::fetch::FetchResult as _;
use purlin::dist::groups::PublishReport as _;
use purlin::dist::lease::{
    HeldLease as _, InMemoryLeases as _, LeaseFuture as _, RETRY_INTERVAL as _,
};
use purlin::dist::leased::LeasedName as _;
use purlin::dist::merge::run as _;
use purlin::dist::presence::{DRAIN_LEAVE_DELAY as _, DiffSubscription as _, PresenceGuard as _};
use purlin::dist::registry::{KindMismatch as _, LocalProcess as _, NameConflict as _};
use purlin::dist::row::{EndReason as _, RowValue as _};
use purlin::dist::singleton::SingletonRun as _;
use purlin::dist::supervisor::core::{
    AfterHandoff as _, EventKind as _, MemberInfo as _, StartRequest as _, StartResponse as _,
    StopReason as _,
};
use purlin::dist::supervisor::events::RecordedEvent as _;
use purlin::dist::supervisor::handle::{LostCopy as _, StopOutcome as _};
use purlin::dist::supervisor::kind::{FencingToken as _, HandoffState as _, StartContext as _};
use purlin::dist::supervisor::placement::{
    CONSTRAINT_BYTES_MAX as _, CONSTRAINTS_MAX as _, ConstraintError as _, Constraints as _,
    MoveReason as _, PlacedChild as _,
};
use purlin::dist::supervisor::record::{Placement as _, PlacementState as _};
use purlin::dist::supervisor::singleton::{
    Fencing as _, RunError as _, SINGLETONS as _, Singleton as _, SingletonRun as _, Turn as _,
};
use purlin::dist::supervisor::split::{
    Connectivity as _, Decision as _, DecisionReason as _, FailureScenario as _, LeaseStatus as _,
    MemberAttributes as _, SplitResolver as _,
};
use purlin::dist::supervisor::{
    Absence as _, ChildStatus as _, Dependencies as _, FencingToken as _, HandoffState as _,
    Listed as _, ListedChild as _, Needs as _, Placement as _, PlacementState as _,
    StartContext as _, StopOutcome as _, WaitReporter as _, report_lease_waits as _,
};
use purlin::dist::{
    ChangeReason as _, CountBatch as _, CountFeed as _, DRAIN_LEAVE_DELAY as _, Dependencies as _,
    DiffSubscription as _, FeedItem as _, FetchResult as _, KindMismatch as _, LeasedName as _,
    LocalProcess as _, NameConflict as _, PresenceGuard as _, PublishReport as _,
};
use purlin::etcd::{
    ConfigError as _, Etcd as _, EtcdConfig as _, EtcdGuard as _, EtcdObserver as _, EtcdTls as _,
    EtcdUser as _, EtcdWatch as _,
};
use purlin::guard::{
    Advice as _, AttemptError as _, Breaker as _, BreakerState as _, Classified as _,
    Completion as _, GUARDS_MAX as _, Guard as _, GuardError as _, GuardLayer as _,
    GuardService as _, GuardSnapshot as _, Guards as _, Outcome as _, Permit as _, Policy as _,
    Priority as _, Rate as _, RateUsage as _, Reason as _, Refusal as _, RegistryError as _,
    Retry as _, RetryBudget as _, ServedCalls as _, Shedding as _,
};
use purlin::health::{
    Detector as _, DetectorConfig as _, Health as _, Link as _, Measurement as _, Monitor as _,
    Reach as _, Report as _, Row as _, TICK as _, Verdict as _,
};
use purlin::names::diffs::{
    Diff as _, DiffBuilder as _, Diffs as _, Field as _, HELD_MAX as _, Update as _,
};
use purlin::names::directory::{
    Change as _, ChangeReason as _, Directory as _, Input as _, MemberStatus as _, Output as _,
    Why as _,
};
use purlin::names::dist::{
    DEFAULT_SCOPE as _, Dependencies as _, Dist as _, DistConfig as _, DistStats as _, Ground as _,
    Lost as _, NameConflict as _, ROWS as _,
};
use purlin::names::error::{
    DistError as _, KindMismatch as _, SyncError as _, check_key as _, check_scope as _,
};
use purlin::names::feed::{
    CountBatch as _, CountFeed as _, Counted as _, Counts as _, Feed as _, FeedItem as _,
    FeedOptions as _, Page as _, TopicCount as _,
};
use purlin::names::fetch::{
    FetchConfig as _, FetchError as _, FetchResult as _, Fetched as _, Fetcher as _,
};
use purlin::names::groups::{Groups as _, PublishReport as _, Published as _};
use purlin::names::history::{Event as _, Watch as _};
use purlin::names::lease::{
    Fencing as _, HeldLease as _, InMemoryLeases as _, Lease as _, LeaseError as _,
    LeaseFuture as _, Leased as _, Leases as _, RETRY_INTERVAL as _, SoleLeases as _,
};
use purlin::names::leased::{
    LeaseLost as _, LeaseNameError as _, Leased as _, LeasedName as _, LeasedNames as _, TOKEN as _,
};
use purlin::names::merge::{Merge as _, run as _};
use purlin::names::presence::{
    CALM_FOR as _, DRAIN_LEAVE_DELAY as _, DiffSubscription as _, Handling as _, Presence as _,
    PresenceGuard as _, Tracked as _,
};
use purlin::names::registry::{
    AnotherKind as _, Cursor as _, CursorError as _, KindMismatch as _, LocalProcess as _,
    NameConflict as _, NameLost as _, OnConflict as _, ProcessOf as _, RegisterOptions as _,
    Registry as _,
};
use purlin::names::row::{
    End as _, EndReason as _, Entry as _, KEY_BYTES_MAX as _, METADATA_BYTES_LIMIT as _,
    RowError as _, RowKey as _, RowValue as _, SCOPE_BYTES_MAX as _, Space as _, decode as _,
};
use purlin::names::{
    AnotherKind as _, CALM_FOR as _, Change as _, ChangeReason as _, CountBatch as _,
    CountFeed as _, Counted as _, Counts as _, Cursor as _, CursorError as _,
    DRAIN_LEAVE_DELAY as _, Dependencies as _, Diff as _, DiffSubscription as _, Dist as _,
    DistConfig as _, DistError as _, DistStats as _, Entry as _, Event as _, Feed as _,
    FeedItem as _, FeedOptions as _, FetchConfig as _, FetchError as _, FetchResult as _,
    Fetched as _, Fetcher as _, Field as _, Ground as _, Groups as _, Handling as _,
    KindMismatch as _, LeaseLost as _, LeaseNameError as _, Leased as _, LeasedName as _,
    LeasedNames as _, LocalProcess as _, Lost as _, Merge as _, NameConflict as _, NameLost as _,
    OnConflict as _, Page as _, Presence as _, PresenceGuard as _, ProcessOf as _,
    PublishReport as _, Published as _, ROWS as _, RegisterOptions as _, Registry as _,
    RowKey as _, Space as _, SyncError as _, SyncTo as _, TopicCount as _, Tracked as _,
    Update as _, Watch as _, Why as _,
};
use purlin::net::certs::{LIST_BYTES_MAX as _, RevocationList as _, Revoke as _, date as _};
use purlin::net::datagram::FAULT_CONTROL as _;
use purlin::net::datagram::replay::ReplayCheck as _;
use purlin::net::datagram::seal::DATAGRAM_BYTES_MAX as _;
use purlin::net::frame::CloseReason as _;
use purlin::net::handshake::HelloReply as _;
use purlin::net::policy::{
    Action as _, Authorizer as _, BuiltIn as _, Denial as _, MemberPolicy as _,
};
use purlin::net::rpc::codec::{
    CAST as _, FAILURE as _, REPLY as _, REQUEST as _, flags as _, number as _, put_trace as _,
    trace as _,
};
use purlin::net::rpc::span::CallSpan as _;
use purlin::net::rpc::table::{
    CallEnd as _, CallId as _, CallTable as _, Callback as _, MethodLabel as _, Waiter as _,
};
use purlin::net::rpc::tracer::{
    Sampled as _, Tracer as _, context as _, install as _, sample as _,
};
use purlin::net::rpc::wire::RPC as _;
use purlin::net::rpc::{HandlerPool as _, MethodLoad as _, PeerCalls as _};
use purlin::net::stats::TransportStats as _;
use purlin::net::{
    CertificateFault as _, History as _, RevocationList as _, Revoke as _, ServerCertificate as _,
    Validity as _,
};
use purlin::otel::{ExportError as _, Exporter as _, MetricsExporter as _, SPAN_TARGET as _};
use purlin::prelude::{
    Advice as _, CallError as _, CastError as _, Config as _, Context as _, DevAuthority as _,
    ExitReason as _, Info as _, LocalNode as _, Node as _, NodeId as _, Outcome as _,
    ProcessRef as _, Processes as _, SpawnOptions as _, StartError as _, Stop as _, server as _,
};
use purlin::process::Response as _;
use purlin::process::guard::{
    Advice as _, AttemptError as _, Breaker as _, BreakerState as _, Classified as _,
    Completion as _, GUARDS_MAX as _, Guard as _, GuardError as _, GuardLayer as _,
    GuardService as _, GuardSnapshot as _, Guards as _, Outcome as _, Permit as _, Policy as _,
    Priority as _, Rate as _, RateUsage as _, Reason as _, Refusal as _, RegistryError as _,
    Retry as _, RetryBudget as _, ServedCalls as _, Shedding as _,
};
use purlin::process::remote::Response as _;
use purlin::programs::guard::{
    GuardCommand as _, HEARTBEAT_TIMEOUT as _, HostError as _, SILENT_MAX as _, guarded as _,
};
use purlin::programs::lease::{SingletonLeases as _, Turns as _};
use purlin::programs::log::{Line as _, Log as _, LogLimits as _, LogStream as _, Page as _};
use purlin::programs::logs::{
    LogRead as _, Logs as _, ReadFrom as _, ReadLog as _, read_remote as _, read_there as _,
};
use purlin::programs::once::{Exited as _, OUTPUT_BYTES_MAX as _, Tail as _};
use purlin::programs::programs::{
    ExecKind as _, LogError as _, PROGRAMS as _, Program as _, Programs as _, RunError as _,
    RunOutcome as _, SetupError as _, StoredSpec as _,
};
use purlin::programs::server::{
    Exec as _, ExecArgs as _, ExecHost as _, HostError as _, ProgramStatus as _,
};
use purlin::programs::spec::{
    CPU_MILLIS as _, ExecRestart as _, ExecSpec as _, GRACE_MAX as _, ITEMS_MAX as _,
    MEMORY_MIN as _, NAME_BYTES_MAX as _, SPEC_BYTES_MAX as _, SpecError as _, StopSignal as _,
    check_name as _,
};
use purlin::programs::turn::{SingletonLeases as _, Turns as _};
use purlin::programs::{
    Exec as _, ExecArgs as _, ExecHost as _, ExecRestart as _, ExecSpec as _, GuardCommand as _,
    HostError as _, Line as _, LogError as _, LogLimits as _, LogRead as _, LogStream as _,
    Logs as _, PROGRAMS as _, Page as _, Program as _, ProgramStatus as _, Programs as _,
    ReadFrom as _, ReadLog as _, RunError as _, RunOutcome as _, SetupError as _,
    SingletonLeases as _, SpecError as _, StopSignal as _, Turns as _, check_name as _,
    guarded as _,
};
use purlin::pubsub::typed::PayloadError as _;
use purlin::replica::cell::{Kind as _, StampedValue as _};
use purlin::replica::collection::is_present as _;
use purlin::replica::context::{
    CLAIMS_MAX as _, CONTEXTS_MAX as _, CausalHistory as _, Claim as _, Claims as _,
    Knowledge as _, PRUNED_MAX as _, ScopedContext as _, ScopedContexts as _,
};
use purlin::replica::flag::{EvaluationContext as _, EvaluationReason as _};
use purlin::replica::follower::{
    ChangedKey as _, Follower as _, FollowerHandle as _, FollowerTask as _, Origins as _,
};
use purlin::replica::journal::JournalConfig as _;
use purlin::replica::knowledge::{
    CONTEXTS_MAX as _, CausalHistory as _, ScopedContext as _, ScopedContexts as _,
};
use purlin::replica::replica::LateWrites as _;
use purlin::replica::store::WriteEffect as _;
use purlin::replica::sync::{InterestBacklogFull as _, KnownIncarnations as _};
use purlin::replica::wire::GreetingNumbers as _;
use purlin::replica::{
    Asker as _, Evaluation as _, EvaluationContext as _, EvaluationReason as _, ExportedEntry as _,
    Flag as _, FlagError as _, FlagsError as _, JournalConfig as _, Lagged as _, LateWrites as _,
    Reason as _, Rollout as _, Rule as _, StampedValue as _, WatchStream as _,
};
use purlin::review::{
    AcceptedRisks as _, Answer as _, Change as _, Check as _, ClusterFacts as _, Danger as _,
    Drill as _, Finding as _, GroupFacts as _, HISTORY_MAX as _, InputError as _, Member as _,
    MemberFacts as _, NodeFacts as _, OperatorAnswer as _, Outcome as _, Quorum as _, Records as _,
    ReplicaFacts as _, Reply as _, Report as _, Severity as _, Snapshot as _, Timeouts as _,
    Topology as _, Unanswered as _, Usage as _, VerdictFacts as _, WorkFacts as _, parse_date as _,
    review as _,
};
use purlin::services::cbor_bytes::{decode as _, encode as _};
use purlin::services::election::{ElectionService as _, Leader as _};
use purlin::services::error::{
    CommandError as _, ReadError as _, Refused as _, RequestError as _, ServiceError as _,
};
use purlin::services::fence::{Fence as _, StaleToken as _};
use purlin::services::follow::{Follow as _, FollowStream as _};
use purlin::services::keeper::{
    Keeper as _, LeaseKeeper as _, Lessor as _, LossReason as _, Renewal as _, grace_period as _,
    renewal_interval as _, safety_margin as _, usable_for as _,
};
use purlin::services::kv::{
    Change as _, Compacted as _, Condition as _, Entry as _, GetResult as _, KvError as _,
    KvStore as _, Listing as _, Operation as _, Outcome as _, Page as _, Relation as _, Txn as _,
    Versioned as _, Written as _, as_key as _,
};
use purlin::services::lease::{
    Fencing as _, HeldLease as _, InMemoryLeases as _, Lease as _, LeaseError as _,
    LeaseFuture as _, Leased as _, Leases as _, RETRY_INTERVAL as _, SoleLeases as _,
};
use purlin::services::limits::{
    ARRIVALS_MAX as _, CLAIM_BYTES_MAX as _, CLAIMS_MAX as _, ELECTION_VALUE_BYTES_MAX as _,
    ENDED_MAX as _, HISTORY_BYTES_MAX as _, HISTORY_COUNT_MAX as _, KEY_BYTES_MAX as _,
    KEYS_MAX as _, KV_BYTES_MAX as _, LEASE_KEYS_MAX as _, LEASES_MAX as _, NAME_BYTES_MAX as _,
    NUMBERS_MAX as _, OWNER_BYTES_MAX as _, PAGE_MAX as _, PARTIES_MAX as _, QUEUE_MAX as _,
    RESOURCES_MAX as _, SEQUENCES_MAX as _, TTL_MS as _, TXN_PARTS_MAX as _,
    TXN_READ_BYTES_MAX as _, VALUE_BYTES_MAX as _,
};
use purlin::services::lock::{
    Holding as _, LockError as _, LockOptions as _, LockService as _, Lost as _,
};
use purlin::services::resource::{Kind as _, Resource as _};
use purlin::services::validate::{
    at_most as _, claim_value as _, key as _, malformed as _, owner as _, quota as _, text as _,
    ttl as _,
};
use purlin::services::{
    DEFAULT_TIMEOUT as _, ElectionService as _, Follow as _, Holding as _, KvStore as _,
    LockService as _, LogTime as _,
};
use purlin::settings::{
    Change as _, ChangeReport as _, Difference as _, HISTORY_MAX as _, LiveSettings as _,
    Revision as _, SettingsError as _, Snapshot as _,
};
use purlin::store::disk::{Closed as _, Gate as _, Step as _, StepCount as _};
use purlin::store::log::RecordLocation as _;
use purlin::store::shared::LogHealth as _;
use purlin::supervisor::core::{
    AfterHandoff as _, Core as _, CoreConfig as _, Event as _, EventKind as _, Gate as _,
    MemberInfo as _, OnHandOffFailure as _, Output as _, Refusal as _, Seen as _, StartHere as _,
    StartRequest as _, StartResponse as _, StopReason as _,
};
use purlin::supervisor::events::{Events as _, Happened as _, RecordedEvent as _};
use purlin::supervisor::handle::{
    ACTOR_IDLE_FOR as _, ChildInfo as _, LostCopy as _, StartChildError as _, StopOutcome as _,
    Stopped as _, Supervisor as _, SupervisorError as _, Supervisors as _,
};
use purlin::supervisor::kind::{
    Birth as _, Fence as _, FencingToken as _, Handed as _, HandoffState as _, KIND_BYTES_MAX as _,
    Kind as _, KindError as _, StartContext as _,
};
use purlin::supervisor::placement::{
    CANDIDATES_MAX as _, CONSTRAINT_BYTES_MAX as _, CONSTRAINTS_MAX as _, Candidate as _,
    ConstraintError as _, Constraints as _, Move as _, MoveReason as _, PINS_MAX as _, Placed as _,
    PlacedChild as _, Placer as _, SLACK_PERCENT_DEFAULT as _, Strategy as _,
    TooManyCandidates as _, Unplaceable as _, WEIGHT_LABEL as _, WEIGHT_MAX as _,
    WISH_TEXT_BYTES_MAX as _, Why as _, Wish as _,
};
use purlin::supervisor::record::{
    ARGS_BYTES_MAX as _, Cause as _, ChildOptions as _, Control as _, Host as _, Place as _,
    Placement as _, PlacementState as _, RecordError as _, RecordKey as _, Spec as _,
    SpecReader as _,
};
use purlin::supervisor::route::{Child as _, HOPS_MAX as _};
use purlin::supervisor::singleton::{
    Fencing as _, RunError as _, SINGLETONS as _, Singleton as _, SingletonRun as _, Turn as _,
};
use purlin::supervisor::split::{
    Connectivity as _, Cut as _, Decision as _, DecisionReason as _, Fact as _,
    FailureScenario as _, LeaseStatus as _, MemberAttributes as _, Opinion as _, Policy as _,
    PolicyError as _, STABLE_AFTER_DEFAULT as _, Side as _, Sight as _, Split as _,
    SplitConfig as _, SplitError as _, SplitResolver as _, VOTERS_MAX as _, Verdict as _,
    WAIT_MAX as _, Why as _, decide as _, simulate as _,
};
use purlin::supervisor::{
    ACTOR_IDLE_FOR as _, Absence as _, Birth as _, CHILDREN as _, Cause as _, Child as _,
    ChildInfo as _, ChildOptions as _, ChildStatus as _, Dependencies as _, Fence as _,
    FencingToken as _, Footing as _, Handed as _, HandoffState as _, Kind as _, KindError as _,
    Listed as _, ListedChild as _, LostCopy as _, Needs as _, Place as _, Placement as _,
    PlacementState as _, SUPERVISORS_MAX as _, Spec as _, StartChildError as _, StartContext as _,
    StopOutcome as _, Stopped as _, Supervisor as _, SupervisorConfig as _, SupervisorError as _,
    Supervisors as _, TooManySupervisors as _, WaitReporter as _, report_lease_waits as _,
};
use purlin::work::engine::cron::{Schedule as _, ScheduleError as _};
use purlin::work::engine::limits::{
    ABANDONED as _, BATCH_KIND as _, DEFAULT_AT_ONCE as _, DEFAULT_QUEUE as _, DEFAULT_TRIES as _,
    DUE_PER_COMMAND_MAX as _, ERRORS_MAX as _, EVENTS_MAX as _, JOBS_PER_COMMAND_MAX as _,
    JOURNAL_BYTES_MAX as _, JOURNAL_ENTRIES_MAX as _, JSON_BYTES_MAX as _, KEY_BYTES_MAX as _,
    LEASE_MS_MAX as _, LOST_LEASES_MAX as _, METADATA_BYTES_MAX as _, NAME_BYTES_MAX as _,
    PAGE_BYTES_MAX as _, PAGE_MAX as _, PRIORITY_MAX as _, REQUEST_BYTES_MAX as _, SCAN_MAX as _,
    SIGNAL_BYTES_MAX as _, SIGNALS_MAX as _, TABLE_MAX as _, TAGS_MAX as _, TEXT_BYTES_MAX as _,
    UNFIT_VERSIONS_MAX as _,
};
use purlin::work::engine::{
    Action as _, Answer as _, Blocker as _, Capacity as _, Command as _, CronSpec as _,
    CronView as _, Duties as _, Ending as _, Engine as _, EngineStatus as _, Enqueued as _,
    EntryKind as _, EntryState as _, FailedTry as _, JobCounts as _, JobDetail as _, JobEvent as _,
    JobEvents as _, JobFilter as _, JobId as _, JobPage as _, JobProgress as _, JobRef as _,
    JobState as _, JobView as _, JournalEntry as _, Json as _, KindSpec as _, KindView as _,
    MissedTicks as _, NewJob as _, Now as _, PendingSignal as _, Query as _, QueryResult as _,
    QueueChange as _, QueueNode as _, QueueSettings as _, QueueTotals as _, QueueView as _,
    Refusal as _, RefusalKind as _, Reply as _, RequestKey as _, Restore as _, RestoreError as _,
    Retention as _, RunIf as _, RunnerId as _, RunnerSpec as _, Selection as _, StartRate as _,
    TenantWeight as _, Timers as _, UniqueKey as _, VERSION as _, Wait as _, Why as _,
    WorkflowGroup as _,
};
use purlin::work::outbox::{Outbox as _, OutboxStatus as _};
use purlin::work::store::{
    BATCH_BYTES_MAX as _, EmbeddedConfig as _, EmbeddedStore as _, PostgresConfig as _,
    PostgresStore as _, ReplicatedStore as _, Store as _, StoreError as _, StoreFuture as _,
    WorkMachine as _, postgres_options as _,
};
use purlin::work::testing::{TestClock as _, TestWork as _};
use purlin::work::workflow::{
    Call as _, ChildCall as _, Finding as _, Flow as _, FlowError as _, FlowErrorKind as _,
    IntoDuration as _, Rehearsal as _, Resolution as _, SignalCall as _, Step as _,
    StepOptions as _, Workflow as _, WorkflowHandle as _, keyed as _, rehearse as _,
};
use purlin::work::{
    Archive as _, Backoff as _, Batch as _, Cron as _, CronView as _, Enqueue as _,
    EnqueuedBatch as _, Handler as _, Job as _, JobDetail as _, JobError as _, JobFilter as _,
    JobHandle as _, JobId as _, JobPage as _, JobState as _, JobView as _, Keys as _, Kind as _,
    Missed as _, Pending as _, Queue as _, QueueView as _, RunIf as _, Running as _, Settings as _,
    Store as _, StoreError as _, Unique as _, WaitError as _, Why as _, Work as _, WorkError as _,
    Worker as _, worker as _, workflow as _,
};
use purlin::work_external::{
    FileError as _, Host as _, Trigger as _, WorkFile as _, publish_endings as _,
};
use purlin::{
    DrillKind as _, RecordError as _, Review as _, Service as _, worker as _, workflow as _,
};
