//! The paths of the public types, traits, functions and constants of release 0.1.0.
//!
//! If one no longer compiles, keep its old name as a `#[deprecated]` alias.

#![expect(unused_imports, reason = "the test is that each path resolves")]

use purlin::agreement::client::{
    AskError as _, Barrier as _, Coordinator as _, Elections as _, Fence as _, FoundersError as _,
    Got as _, Guard as _, Keeper as _, Kv as _, KvError as _, KvLease as _, Leader as _,
    Leadership as _, Lessor as _, Listing as _, LockError as _, LockOptions as _, Locks as _,
    Lost as _, Observer as _, Renewal as _, Semaphore as _, Sequence as _, ServiceError as _,
    StaleToken as _, WITHIN as _, Watch as _, Written as _,
};
use purlin::agreement::coordination::limits::{
    ARRIVALS_MAX as _, CLAIM_BYTES_MAX as _, CLAIMS_MAX as _, ELECTION_VALUE_BYTES_MAX as _,
    ENDED_MAX as _, HISTORY_BYTES_MAX as _, HISTORY_COUNT_MAX as _, KEY_BYTES_MAX as _,
    KEYS_MAX as _, KV_BYTES_MAX as _, LEASE_KEYS_MAX as _, LEASES_MAX as _, NAME_BYTES_MAX as _,
    NUMBERS_MAX as _, OWNER_BYTES_MAX as _, PAGE_MAX as _, PARTIES_MAX as _, QUEUE_MAX as _,
    RESOURCES_MAX as _, SEQUENCES_MAX as _, TTL_MS as _, TXN_PARTS_MAX as _,
    TXN_READ_BYTES_MAX as _, VALUE_BYTES_MAX as _,
};
use purlin::agreement::coordination::{
    Answer as _, By as _, CLAIMS_NAMED_MAX as _, Change as _, Changes as _, Claim as _,
    Claimant as _, Claimants as _, Command as _, Compacted as _, Condition as _, Coordination as _,
    Entry as _, Held as _, Kind as _, Lease as _, Mode as _, Office as _, Operation as _,
    Outcome as _, Page as _, Question as _, Relation as _, Reply as _, Resource as _, Round as _,
    Txn as _, Usage as _, Versioned as _,
};
use purlin::agreement::erased::{
    Applied as _, CannotApply as _, Erased as _, Issued as _, Position as _, Status as _,
};
use purlin::agreement::error::{CommandError as _, ReadError as _};
use purlin::agreement::group::{
    Done as _, FollowerStatus as _, Group as _, GroupStatus as _, Role as _, Seen as _,
};
use purlin::agreement::hosted::{
    ANSWER_BYTES_MAX as _, Answer as _, ClientSession as _, Hosted as _, LogClock as _,
    MONITORS_MAX as _, OUTBOX_BYTES_MAX as _, OUTBOX_COUNT_MAX as _, REQUEST_BYTES_MAX as _,
    Request as _, SESSIONS_MAX as _, Slot as _, Stamp as _, TIMERS_FIRED_MAX as _, TIMERS_MAX as _,
    TTL as _, WINDOW as _, say_after as _,
};
use purlin::agreement::machine::{
    Destination as _, Effect as _, EffectError as _, EffectKey as _, Effects as _, Ended as _,
    LogTime as _, MESSAGE_BYTES_MAX as _, Machine as _, Meta as _, Process as _, Refused as _,
    Seen as _, Stored as _, TIMER_NAME_BYTES_MAX as _, Told as _,
};
use purlin::agreement::node::{
    Courier as _, ENDED_MAX as _, GROUP_NAME_BYTES_MAX as _, Ground as _, GroupError as _,
    ManageError as _, Raft as _, RaftConfig as _, Recovery as _, StartError as _, Timing as _,
    group_id as _,
};
use purlin::agreement::placement::{
    Members as _, PlacementError as _, choose as _, critical_zones as _, zones as _,
};
use purlin::agreement::replay::{Difference as _, ReplayError as _, replay as _};
use purlin::agreement::services::{
    ElectionService as _, Follow as _, Holding as _, KvStore as _, LockService as _,
};
use purlin::agreement::snapshot::{
    Cut as _, RECORD_BYTES_MAX as _, SnapshotReader as _, SnapshotWriter as _,
};
use purlin::agreement::{
    CommandError as _, Done as _, Effects as _, Erased as _, Ground as _, Group as _,
    GroupStatus as _, Hosted as _, LogTime as _, Machine as _, ManageError as _, Meta as _,
    Raft as _, RaftConfig as _, ReadError as _, Recovery as _, Role as _, Seen as _, Timing as _,
};
use purlin::cache::cache::{Cache as _, RawCache as _, Ttl as _};
use purlin::cache::caches::{CACHES_MAX as _, Caches as _};
use purlin::cache::coherence::{Coherence as _, Trust as _};
use purlin::cache::config::{
    CacheConfig as _, ConfigError as _, KEY_BYTES_MAX as _, Kind as _, NAME_BYTES_MAX as _,
    VALUE_BYTES_LIMIT as _,
};
use purlin::cache::decorate::{evict as _, evict_all as _, put as _};
use purlin::cache::entry::{
    Answer as _, Change as _, Entry as _, Held as _, Life as _, Packed as _, REMOVED_FOR as _,
    number as _,
};
use purlin::cache::error::{CacheError as _, LoadError as _};
use purlin::cache::events::{CacheEvent as _, EVENTS_KEPT as _};
use purlin::cache::flight::{Flights as _, Landed as _, Spoiled as _, Ticket as _};
use purlin::cache::heat::{HotKey as _, KEYS_MAX as _};
use purlin::cache::invalidation::{
    Catchup as _, Invalidation as _, LOG_BYTES_MAX as _, Log as _, Position as _,
};
use purlin::cache::placement::{
    FORMER_FOR as _, Host as _, Placement as _, Transfer as _, ring as _,
};
use purlin::cache::stats::CacheStats as _;
use purlin::cache::store::{ENTRY_BYTES as _, Store as _};
use purlin::cache::wire::{
    CHANGE as _, CLEAR as _, Entries as _, GET as _, How as _, MISSED as _, OFFER as _,
    Question as _, STATS as _, STORE as _, Spec as _, TOLD as _, Told as _, Versions as _,
};
use purlin::cache::{
    Cache as _, CacheConfig as _, CacheError as _, CacheEvent as _, CacheStats as _, Caches as _,
    ConfigError as _, HotKey as _, Kind as _, LoadError as _, RawCache as _,
};
use purlin::cluster::cluster::{
    Cluster as _, ClusterConfig as _, StartError as _, Stopped as _, TooFewMembers as _,
    UpdateMetaError as _,
};
use purlin::cluster::discovery::conformance::{Breach as _, Harness as _, check as _};
use purlin::cluster::discovery::{
    Combined as _, Discovery as _, DiscoveryError as _, DnsConfig as _, DnsName as _,
    DnsRecord as _, DnsSeeds as _, Schedule as _, SeedAddr as _, SeedFile as _, StaticSeeds as _,
};
use purlin::cluster::drain::{
    DrainHook as _, DrainProgress as _, Intake as _, Phase as _, Stage as _,
};
use purlin::cluster::members_rpc::{MemberCallError as _, MembersRpc as _};
use purlin::cluster::remote::wire::{Failure as _, Message as _, RETURN_EVERY as _, Reason as _};
use purlin::cluster::remote::{
    Remote as _, RemoteLimits as _, RemoteStats as _, WhereisError as _,
};
use purlin::cluster::swim::{
    Config as _, ConfigBuilder as _, ConfigError as _, Counters as _, Event as _, Input as _,
    LABELS_MAX as _, LOCAL_HEALTH_MAX as _, META_BYTES_MAX as _, META_TEXT_BYTES_MAX as _,
    Meta as _, MetaError as _, Output as _, Path as _, ROLES_MAX as _, Refutation as _,
    SMALL_CLUSTER as _, Sighting as _, State as _, Swim as _, TOMBSTONES_MAX as _, Why as _,
};
use purlin::cluster::view::{
    ClusterEvent as _, EVENTS_MAX as _, Events as _, Member as _, Selector as _, View as _,
    Watch as _,
};
use purlin::cluster::{
    Cluster as _, ClusterConfig as _, ClusterEvent as _, DrainHook as _, DrainProgress as _,
    Event as _, Events as _, Intake as _, Member as _, MemberCallError as _, MembersRpc as _,
    Meta as _, MetaError as _, Phase as _, Remote as _, RemoteLimits as _, RemoteStats as _,
    Selector as _, Stage as _, StartError as _, State as _, Stopped as _, TooFewMembers as _,
    UpdateMetaError as _, View as _, Watch as _, WhereisError as _, Why as _,
};
use purlin::config::{
    ClusterSection as _, Config as _, ConfigError as _, ExecSection as _, GossipSection as _,
    HttpSection as _, Key as _, Kind as _, LimitsSection as _, LogFormat as _, LogSection as _,
    NodeSection as _, Origin as _, Problem as _, Profile as _, RaftSection as _,
    ReplicaSection as _, Shown as _, Sources as _, TlsSection as _, parse_duration as _,
};
use purlin::core::error::{Advice as _, Outcome as _};
use purlin::core::hlc::{
    DRIFT_MAX_DEFAULT as _, Hlc as _, HlcError as _, HlcTextError as _, HlcTimestamp as _,
    LocalHlc as _, NodeTag as _,
};
use purlin::core::ids::{
    Epoch as _, Incarnation as _, NAME_BYTES_MAX as _, NameError as _, NodeId as _,
    NodeIdError as _,
};
use purlin::core::rng::Rng as _;
use purlin::core::story::{Missed as _, Reader as _, Story as _};
use purlin::core::time::{
    Clock as _, Deadline as _, Instant as _, SystemClock as _, WallTime as _,
};
use purlin::core::trace::{TraceContext as _, TraceContextError as _};
use purlin::core::version::{Dot as _, VersionVector as _};
use purlin::core::watch::{Closed as _, Receiver as _, Ref as _, Sender as _, channel as _};
use purlin::core::{
    Advice as _, Clock as _, ClusterName as _, Deadline as _, Dot as _, Epoch as _, Hlc as _,
    HlcError as _, HlcTimestamp as _, Incarnation as _, Instant as _, LocalHlc as _,
    NameError as _, NodeId as _, NodeName as _, Outcome as _, Rng as _, SystemClock as _,
    TraceContext as _, VersionVector as _, WallTime as _,
};
use purlin::crdt::causal::{Causal as _, Delta as _};
use purlin::crdt::context::{CausalContext as _, Dots as _, Knows as _, WINDOW as _};
use purlin::crdt::counter::{
    CounterOverflow as _, GCounter as _, PnCounter as _, ResettableCounter as _,
};
use purlin::crdt::flag::{DwFlag as _, EwFlag as _};
use purlin::crdt::map::{AwLwwDelta as _, AwLwwMap as _, OrMap as _, Stamped as _};
use purlin::crdt::register::{LwwRegister as _, MvRegister as _};
use purlin::crdt::set::{GSet as _, OrSet as _, RwSet as _};
use purlin::crdt::store::{DotFun as _, DotMap as _, DotSet as _, DotStore as _, Scope as _};
use purlin::crdt::text::{
    BUNCHES_MAX as _, Insertion as _, TEXT_BYTES_MAX as _, Text as _, TextError as _,
    TextStore as _,
};
use purlin::crdt::{
    AwLwwMap as _, Causal as _, CausalContext as _, CounterOverflow as _, Delta as _, DotFun as _,
    DotMap as _, DotSet as _, DotStore as _, Dots as _, DwFlag as _, EwFlag as _, GCounter as _,
    GSet as _, Knows as _, Lattice as _, LwwRegister as _, MvRegister as _, OrMap as _, OrSet as _,
    PnCounter as _, Replica as _, ResettableCounter as _, RwSet as _, Text as _, TextError as _,
    TextStore as _,
};
use purlin::dist::diffs::{Diff as _, Diffs as _, Field as _, HELD_MAX as _, Update as _};
use purlin::dist::directory::{
    Change as _, Directory as _, Input as _, Output as _, Standing as _, Why as _,
};
use purlin::dist::dist::{
    DEFAULT_SCOPE as _, Dist as _, DistConfig as _, DistStats as _, Ground as _, Lost as _,
    ROWS as _,
};
use purlin::dist::error::{DistError as _, SyncError as _};
use purlin::dist::exec::guard::{GuardCommand as _, SILENT_MAX as _, guarded as _};
use purlin::dist::exec::log::{Line as _, Log as _, LogLimits as _, LogStream as _, Page as _};
use purlin::dist::exec::logs::{
    LogRead as _, Logs as _, ReadFrom as _, ReadLog as _, read_there as _,
};
use purlin::dist::exec::programs::{
    ExecKind as _, LogError as _, PROGRAMS as _, Program as _, Programs as _, Ran as _,
    RunError as _, StoredSpec as _, TakePartError as _,
};
use purlin::dist::exec::server::{
    Exec as _, ExecArgs as _, ExecHost as _, HostError as _, ProgramStatus as _,
};
use purlin::dist::exec::spec::{
    CPU_MILLIS as _, ExecRestart as _, ExecSpec as _, GRACE_MAX as _, ITEMS_MAX as _,
    MEMORY_MIN as _, NAME_BYTES_MAX as _, SPEC_BYTES_MAX as _, SpecError as _, StopSignal as _,
    check_name as _,
};
use purlin::dist::exec::turn::Turns as _;
use purlin::dist::exec::{
    Exec as _, ExecArgs as _, ExecHandle as _, ExecHost as _, ExecRestart as _, ExecSpec as _,
    GuardCommand as _, HostError as _, Line as _, LogError as _, LogLimits as _, LogRead as _,
    LogStream as _, Logs as _, PROGRAMS as _, Page as _, Program as _, ProgramStatus as _,
    Programs as _, Ran as _, ReadFrom as _, ReadLog as _, RunError as _, SpecError as _,
    StopSignal as _, TakePartError as _, Turns as _, check_name as _, guarded as _,
};
use purlin::dist::feed::{
    Counted as _, Counts as _, Fed as _, Feed as _, FeedOptions as _, Page as _, TopicCount as _,
};
use purlin::dist::fetch::{FetchConfig as _, FetchError as _, Fetched as _, Fetcher as _};
use purlin::dist::groups::{Groups as _, Published as _};
use purlin::dist::history::{Event as _, Watch as _};
use purlin::dist::lease::{
    Fencing as _, Lease as _, LeaseError as _, Leased as _, Leases as _, SoleLeases as _,
};
use purlin::dist::leased::{
    LeaseLost as _, LeaseNameError as _, Leased as _, LeasedNames as _, TOKEN as _,
};
use purlin::dist::merge::Merge as _;
use purlin::dist::presence::{CALM_FOR as _, Handling as _, Presence as _, Tracked as _};
use purlin::dist::registry::{
    AnotherKind as _, Cursor as _, CursorError as _, NameLost as _, OnConflict as _,
    ProcessOf as _, RegisterOptions as _, Registry as _,
};
use purlin::dist::row::{
    End as _, Entry as _, KEY_BYTES_MAX as _, METADATA_BYTES_LIMIT as _, RowError as _,
    RowKey as _, SCOPE_BYTES_MAX as _, Space as _, Word as _, decode as _,
};
use purlin::dist::singleton::{
    Fencing as _, RunError as _, SINGLETONS as _, Singleton as _, Turn as _,
};
use purlin::dist::supervisor::core::{
    Core as _, CoreConfig as _, Event as _, Gate as _, OnHandOffFailure as _, Output as _,
    Refusal as _, Seen as _, StartAnswer as _, StartHere as _, StopWhy as _, Then as _, What as _,
};
use purlin::dist::supervisor::events::{Events as _, Happened as _};
use purlin::dist::supervisor::handle::{
    ACTOR_IDLE_FOR as _, ChildInfo as _, StartChildError as _, Stopped as _, Supervisor as _,
    SupervisorError as _, Supervisors as _,
};
use purlin::dist::supervisor::kind::{
    Birth as _, Fence as _, Handed as _, KIND_BYTES_MAX as _, Kind as _, KindError as _,
};
use purlin::dist::supervisor::placement::{
    CANDIDATES_MAX as _, Candidate as _, Move as _, PINS_MAX as _, Placed as _, Placer as _,
    SLACK_PERCENT_DEFAULT as _, Strategy as _, TooManyCandidates as _, Unplaceable as _,
    WEIGHT_LABEL as _, WEIGHT_MAX as _, WISH_TEXT_BYTES_MAX as _, Why as _, Wish as _,
    WishError as _,
};
use purlin::dist::supervisor::record::{
    ARGS_BYTES_MAX as _, Cause as _, ChildOptions as _, Control as _, Host as _, Place as _,
    PlaceState as _, RecordError as _, RecordKey as _, Spec as _, SpecReader as _,
};
use purlin::dist::supervisor::route::{Child as _, HOPS_MAX as _};
use purlin::dist::supervisor::split::{
    Cut as _, Fact as _, LeaseSight as _, Opinion as _, Policy as _, PolicyError as _,
    STABLE_AFTER_DEFAULT as _, Side as _, Sight as _, Split as _, SplitConfig as _,
    SplitError as _, VOTERS_MAX as _, Verdict as _, WAIT_MAX as _, Why as _, decide as _,
    simulate as _,
};
use purlin::dist::supervisor::{
    ACTOR_IDLE_FOR as _, Birth as _, CHILDREN as _, Cause as _, Child as _, ChildInfo as _,
    ChildOptions as _, Fence as _, Footing as _, Handed as _, Kind as _, KindError as _,
    LostCopy as _, Place as _, PlaceState as _, SUPERVISORS_MAX as _, Spec as _,
    StartChildError as _, Stopped as _, Supervisor as _, SupervisorConfig as _,
    SupervisorError as _, Supervisors as _, TooManySupervisors as _,
};
use purlin::dist::{
    AnotherKind as _, CALM_FOR as _, Change as _, Counted as _, Counts as _, Cursor as _,
    CursorError as _, Diff as _, Dist as _, DistConfig as _, DistError as _, DistStats as _,
    Entry as _, Event as _, Fed as _, Feed as _, FeedOptions as _, FetchConfig as _,
    FetchError as _, Fetched as _, Fetcher as _, Field as _, Ground as _, Groups as _,
    Handling as _, LeaseLost as _, LeaseNameError as _, Leased as _, LeasedNames as _, Lost as _,
    Merge as _, NameLost as _, OnConflict as _, Page as _, Presence as _, ProcessOf as _,
    Published as _, ROWS as _, RegisterOptions as _, Registry as _, RowKey as _, Space as _,
    SyncError as _, SyncTo as _, TopicCount as _, Tracked as _, Update as _, Watch as _, Why as _,
};
use purlin::net::certs::{
    AUTHORITY_VALID_FOR as _, Authority as _, CertError as _, CertificateSummary as _,
    IssuedCertificate as _, NODE_VALID_FOR as _, TIMELESS as _, write_key as _,
};
use purlin::net::channel::{
    ChannelId as _, ChannelName as _, ChannelNameError as _, ChannelSpec as _, PartitionKey as _,
    Priority as _,
};
use purlin::net::datagram::replay::{
    ReplayGuard as _, SENDERS_MAX as _, Seen as _, WINDOW as _, Window as _,
};
use purlin::net::datagram::seal::{
    GossipKey as _, OVERHEAD_BYTES_MAX as _, Opened as _, Opener as _, Sealer as _,
    UnsealError as _,
};
use purlin::net::datagram::{
    DATAGRAM_BYTES_MAX as _, DATAGRAM_PAYLOAD_BYTES_MAX as _, DatagramError as _, Datagrams as _,
    GossipKeys as _, GossipKeysError as _,
};
use purlin::net::error::{Bound as _, Cause as _, SendError as _};
use purlin::net::event::PeerEvent as _;
use purlin::net::fault::{
    Direction as _, Effect as _, FaultId as _, FaultRule as _, Faults as _, Lane as _,
    RULES_MAX as _,
};
use purlin::net::frame::{
    ErrorCode as _, ErrorReport as _, FLAG_FIRST as _, FLAG_LAST as _, Farewell as _, Frame as _,
    FrameError as _, HEADER_BYTES as _, Header as _, Kind as _, ServiceId as _, append as _,
};
use purlin::net::handshake::{
    Acceptor as _, Answer as _, BODY_BYTES_MAX as _, Capabilities as _, Confirm as _,
    FRAME_BYTES_LEAST as _, HandshakeError as _, Hello as _, PROLOGUE_BYTES as _, Prologue as _,
    Purpose as _, Refusal as _, RefusalCode as _, VERSION as _, VERSION_MIN as _, Welcome as _,
    Window as _,
};
use purlin::net::network::{
    Accept as _, BoxFuture as _, DatagramSocket as _, Kernel as _, Listening as _, Network as _,
    Stream as _, StreamSocket as _,
};
use purlin::net::peer::{ConnectionStats as _, Peer as _};
use purlin::net::reassembly::{Reassembly as _, ReassemblyError as _};
use purlin::net::rpc::wire::{
    FailureCode as _, Head as _, Message as _, MethodId as _, WireError as _,
};
use purlin::net::rpc::{
    CallError as _, CallOptions as _, FailureCode as _, Method as _, MethodId as _,
    PendingCall as _, RPC as _, RawHandler as _, RawRequest as _, Rejection as _, Responder as _,
    Rpc as _, RpcContext as _, RpcLimits as _, RpcStats as _, ServeError as _,
};
use purlin::net::service::{Credit as _, Incoming as _, ReturnPath as _, Service as _};
use purlin::net::stats::ChannelStats as _;
use purlin::net::tls::TlsIdentity as _;
use purlin::net::transport::{
    AddPeerError as _, Admission as _, BindError as _, ContactError as _, KeepAlive as _,
    Limits as _, Transport as _, TransportConfig as _, WeakTransport as _,
};
use purlin::net::{
    Accept as _, AddPeerError as _, Admission as _, Authority as _, BindError as _, Bound as _,
    CallError as _, CallOptions as _, Capabilities as _, Cause as _, CertError as _,
    CertificateSummary as _, ChannelId as _, ChannelName as _, ChannelSpec as _, ChannelStats as _,
    ConnectionStats as _, Contact as _, ContactError as _, Credit as _, CryptoProvider as _,
    DATAGRAM_PAYLOAD_BYTES_MAX as _, DatagramError as _, DatagramSocket as _, Datagrams as _,
    Direction as _, Effect as _, FaultId as _, FaultRule as _, Faults as _, GossipKeys as _,
    Incoming as _, IssuedCertificate as _, KeepAlive as _, Kernel as _, Lane as _, Limits as _,
    Listening as _, Method as _, Network as _, PartitionKey as _, PayloadBuf as _, Peer as _,
    PeerEvent as _, Priority as _, Reconnect as _, Refusal as _, RefusalCode as _, Rejection as _,
    ReturnPath as _, Rpc as _, RpcContext as _, SendError as _, Service as _, ServiceId as _,
    Stream as _, StreamSocket as _, TlsIdentity as _, Transport as _, TransportConfig as _,
    TransportStats as _, Urgency as _, WeakTransport as _, encode_to_vec as _,
};
use purlin::process::address::Address as _;
use purlin::process::call::{CALL_WITHIN as _, Call as _};
use purlin::process::context::Context as _;
use purlin::process::deadline::Swept as _;
use purlin::process::error::{CallError as _, Callee as _, CastError as _, SpawnError as _};
use purlin::process::exit::{ExitReason as _, IntoExitReason as _};
use purlin::process::id::{MonitorId as _, Pid as _, ProcessId as _};
use purlin::process::introspect::{ProcessInfo as _, SummaryError as _};
use purlin::process::link::{DownSink as _, Monitored as _, Unwatch as _};
use purlin::process::mailbox::{Envelope as _, MailboxLimits as _, Overload as _};
use purlin::process::message::{
    Handle as _, Info as _, Message as _, MessageKind as _, Server as _,
};
use purlin::process::process::{AnyProcess as _, Phase as _, ProcessRef as _, SpawnOptions as _};
use purlin::process::registry::{
    Metadata as _, REGISTERED_BYTES_MAX as _, REGISTRATIONS_MAX as _, RegisterError as _,
    Registration as _, Registry as _,
};
use purlin::process::remote::{
    Answer as _, ConsumeRoute as _, Consumed as _, DecodeError as _, Encode as _, EncodeError as _,
    Inbound as _, Outbound as _, RemoteMessage as _, RemoteRef as _, RemoteServer as _,
    RemoteTarget as _, ReplyRoute as _, ReplySlot as _, ReplyTo as _, Target as _,
    Undelivered as _, current_trace as _, with_trace as _,
};
use purlin::process::supervisor::lifecycle::{
    ChildNumber as _, ChildState as _, Input as _, Lifecycle as _, Output as _, Refusal as _,
    Rule as _,
};
use purlin::process::supervisor::spec::{
    Backoff as _, ChildSpec as _, Intensity as _, Restart as _, Shutdown as _, Strategy as _,
    SupervisorSpec as _,
};
use purlin::process::supervisor::{
    Backoff as _, ChildCounts as _, ChildError as _, ChildInfo as _, ChildSpec as _,
    ChildState as _, Intensity as _, Restart as _, Shutdown as _, Strategy as _, Supervisor as _,
    SupervisorRef as _, SupervisorSpec as _,
};
use purlin::process::system::{
    InboundCounts as _, ProcessLimits as _, Processes as _, ShutdownReport as _,
};
use purlin::process::visit::Visit as _;
use purlin::process::{
    Address as _, Answer as _, AnyProcess as _, Backoff as _, CALL_WITHIN as _, Call as _,
    CallError as _, Callee as _, CastError as _, ChildCounts as _, ChildError as _, ChildInfo as _,
    ChildSpec as _, ChildState as _, ConsumeRoute as _, Consumed as _, Context as _,
    DecodeError as _, DownSink as _, Encode as _, EncodeError as _, Envelope as _, ExitReason as _,
    Handle as _, Inbound as _, InboundCounts as _, Info as _, Intensity as _, IntoExitReason as _,
    MailboxLimits as _, Message as _, MessageKind as _, Metadata as _, MonitorId as _,
    Monitored as _, Outbound as _, Overload as _, Phase as _, Pid as _, ProcessId as _,
    ProcessInfo as _, ProcessLimits as _, ProcessRef as _, Processes as _, RegisterError as _,
    Registration as _, Registry as _, RemoteMessage as _, RemoteRef as _, RemoteServer as _,
    RemoteTarget as _, ReplyRoute as _, ReplySlot as _, ReplyTo as _, Restart as _, Server as _,
    Shutdown as _, ShutdownReport as _, SpawnError as _, SpawnOptions as _, Strategy as _,
    SummaryError as _, Supervisor as _, SupervisorRef as _, SupervisorSpec as _, Swept as _,
    Target as _, Undelivered as _, Unwatch as _, Visit as _, current_trace as _, server as _,
    with_trace as _,
};
use purlin::pubsub::message::{
    CONTENT_TYPE as _, HEADERS_BYTES_MAX as _, HEADERS_MAX as _, Headers as _, HeadersError as _,
    KEY as _, Message as _, Publication as _,
};
use purlin::pubsub::pattern::{Pattern as _, PatternTree as _};
use purlin::pubsub::topic::{
    TOPIC_BYTES_MAX as _, TOPIC_LEVELS_MAX as _, Topic as _, TopicError as _,
};
use purlin::pubsub::typed::{NotA as _, POSTCARD as _, TypedSubscription as _, TypedTopic as _};
use purlin::pubsub::{
    Closed as _, Delivery as _, Headers as _, HeadersError as _, Limits as _,
    METADATA_BYTES_MAX as _, Message as _, Overflow as _, Pattern as _, PatternTree as _,
    PeerStats as _, PubSub as _, Publication as _, PublishError as _, Published as _,
    StartError as _, Stats as _, SubscribeError as _, SubscribeOptions as _, Subscription as _,
    SubscriptionId as _, SubscriptionStats as _, TOPIC_BYTES_MAX as _, TOPIC_LEVELS_MAX as _,
    Topic as _, TopicError as _, TopicHandle as _, TopicStats as _, TypedSubscription as _,
    TypedTopic as _,
};
use purlin::replica::cell::{Cell as _, Path as _, UnknownKind as _, Wins as _, Written as _};
use purlin::replica::collection::{
    COUNTED_MAX as _, Map as _, NamedState as _, Set as _, entry_of as _, is_in as _,
};
use purlin::replica::digest::{DigestTree as _, FANOUT as _, Leaf as _};
use purlin::replica::flag::{
    Asker as _, BASIS_POINTS as _, Because as _, Evaluation as _, Flag as _, FlagError as _,
    LIST_MAX as _, RULES_MAX as _, Rollout as _, Rule as _, TEXT_BYTES_MAX as _,
};
use purlin::replica::flags::{
    AUDIT_MAX as _, AuditEntry as _, FlagChange as _, Flags as _, FlagsError as _, NamedFlag as _,
    Reason as _,
};
use purlin::replica::index::Index as _;
use purlin::replica::interest::{Interest as _, InterestError as _, PREFIXES_MAX as _};
use purlin::replica::journal::{
    OLDEST as _, Part as _, Record as _, RecordError as _, VERSION as _,
};
use purlin::replica::knowledge::{
    CLAIMS_MAX as _, Claim as _, Claims as _, Knowledge as _, PRUNED_MAX as _,
};
use purlin::replica::log::Seq as _;
use purlin::replica::replica::{
    CACHES as _, CRDT as _, Change as _, EPHEMERAL as _, FLAGS as _, Origin as _,
    ReplicaConfig as _, ReplicaSet as _, SetStatus as _, StartError as _, StateError as _,
};
use purlin::replica::slot::{KEY_BYTES_MAX as _, KeyError as _, Slot as _};
use purlin::replica::store::{
    Changed as _, Entries as _, Made as _, PATH_KEYS_MAX as _, Put as _, Store as _, Update as _,
    VALUE_BYTES_MAX as _, WriteError as _,
};
use purlin::replica::sync::{
    ContextSize as _, Counters as _, Input as _, KnownLives as _, Lag as _, Membership as _,
    Output as _, StillCatchingUp as _, Sync as _, SyncConfig as _,
};
use purlin::replica::wire::{
    Greeting as _, Message as _, MessageError as _, OLDEST as _, Piece as _, Session as _,
    Terms as _, VERSION as _, Versions as _,
};
use purlin::replica::{
    Cell as _, Change as _, Counters as _, Flags as _, Interest as _, InterestError as _,
    KEY_BYTES_MAX as _, KeyError as _, Kind as _, Lag as _, Map as _, NamedState as _, Origin as _,
    PATH_KEYS_MAX as _, Path as _, ReplicaConfig as _, ReplicaSet as _, Set as _, SetStatus as _,
    Splice as _, StateError as _, SyncConfig as _, TEXT_BYTES_MAX as _, TextError as _,
    UnknownKind as _, VALUE_BYTES_MAX as _, Wins as _, WriteError as _, Written as _,
};
use purlin::ring::hash::{KeyHash as _, key_hash as _, mix as _};
use purlin::ring::jump::jump as _;
use purlin::ring::ketama::{hash as _, ring as _};
use purlin::ring::plan::{Move as _, MovePlan as _};
use purlin::ring::rendezvous::{rank as _, spread as _};
use purlin::ring::ring::{
    Bucket as _, POINTS_MAX as _, Ring as _, RingError as _, VIRTUAL_NODES_DEFAULT as _,
};
use purlin::ring::shards::{SHARDS_MAX as _, ShardMap as _};
use purlin::ring::shared::{SharedRing as _, Snapshot as _};
use purlin::ring::{
    Bucket as _, KeyHash as _, Move as _, MovePlan as _, Ring as _, RingError as _, ShardMap as _,
    SharedRing as _, jump as _, key_hash as _, rank as _, spread as _,
};
use purlin::store::disk::{
    CrashStyle as _, Disk as _, DiskFaults as _, DiskFile as _, DiskLock as _, FaultyDisk as _,
    LockError as _, Pace as _, RealDisk as _, read as _, replace as _,
};
use purlin::store::log::{
    AppendError as _, Log as _, LogConfig as _, OpenError as _, Place as _, Recovered as _,
    segment_path as _,
};
use purlin::store::record::{
    Found as _, HEADER_BYTES as _, Lsn as _, RECORD_BYTES_MAX as _, append as _, peek as _,
    read as _, size_of as _,
};
use purlin::store::segment::{
    End as _, FORMAT as _, HeaderError as _, SEGMENT_HEADER_BYTES as _, header as _,
    read_header as _, scan as _,
};
use purlin::store::shared::{
    Damage as _, FoundGroup as _, GroupId as _, GroupLog as _, OpError as _, REPAIRED as _,
    ReadError as _, Room as _, SharedLog as _, SharedLogConfig as _, SharedOpenError as _,
    Verified as _, VerifyError as _, repair as _, verify as _,
};
use purlin::store::{
    AppendError as _, Disk as _, DiskFile as _, DiskLock as _, FaultyDisk as _, GroupId as _,
    GroupLog as _, LockError as _, Log as _, LogConfig as _, Lsn as _, OpenError as _, Pace as _,
    ReadError as _, RealDisk as _, Recovered as _, SharedLog as _, SharedLogConfig as _,
    SharedOpenError as _,
};
use purlin::{
    Config as _, ConfigError as _, DataDir as _, DataDirError as _, DevAuthority as _,
    Environment as _, LocalBuilder as _, LocalNode as _, Node as _, NodeBuilder as _, Sources as _,
    StartError as _, Stop as _, agreement as _, cache as _, cache_evict as _, cache_put as _,
    cached as _, cluster as _, core as _, crdt as _, dist as _, net as _, process as _,
    pubsub as _, replica as _, resident_bytes as _, ring as _, server as _, store as _,
};
