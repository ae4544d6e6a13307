//! The released public paths of the crates that `purlin` does not re-export.
//!
//! If one no longer compiles, keep its old name as a `#[deprecated]` alias.

#![expect(unused_imports, reason = "the test is that each path resolves")]
#![allow(deprecated, reason = "released names stay as deprecated aliases")]

use purlin_access::audit::{
    Act as _, Defect as _, Entry as _, Head as _, Outcome as _, Verification as _, lines as _,
    parse as _, seal as _, verify as _,
};
use purlin_access::jwt::{
    JwtError as _, KeySet as _, KeySetError as _, Policy as _, Subject as _, is_jwt as _,
};
use purlin_access::token::{
    Purpose as _, Record as _, bearer_id as _, bearer_text as _, is_id as _, join_id as _,
    join_text as _, new_id as _, redact as _,
};
use purlin_access::{
    Digest as _, GRANTS_MAX as _, Grant as _, GrantError as _, Permissions as _, Role as _,
    Service as _,
};
use purlin_advise::{
    Answers as _, Input as _, InputError as _, Observation as _, Question as _,
    Recommendation as _, Report as _, Rule as _, Section as _, Source as _, Step as _, rules as _,
};
use purlin_client::data::{
    Counter as _, Map as _, MapEntry as _, MapPage as _, Register as _, Set as _, SetPage as _,
};
use purlin_client::flags::{Actor as _, Evaluation as _, Flag as _, Rollout as _};
use purlin_client::jobs::{
    Enqueued as _, Job as _, JobChange as _, JobState as _, Jobs as _, NewJob as _,
};
use purlin_client::keys::{
    Change as _, Entry as _, Keys as _, OperationResult as _, Page as _, PutOptions as _, Txn as _,
    TxnResult as _, Versioned as _, Written as _,
};
use purlin_client::locks::{
    Grant as _, Leader as _, LeaseKeeper as _, Lock as _, LockRequest as _,
};
use purlin_client::members::{Member as _, MemberEvent as _};
use purlin_client::stream::{
    Event as _, EventStream as _, ResumeScope as _, StreamItem as _, Update as _, Watch as _,
};
use purlin_client::topics::{Message as _, Published as _};
use purlin_client::{
    Advice as _, Builder as _, Client as _, Download as _, Error as _, NodeUrl as _, Outcome as _,
    Problem as _, Request as _, Response as _, Timeouts as _, Tls as _, UrlError as _,
    segment as _,
};
use purlin_server::backup::{
    Backup as _, BackupCounts as _, BackupSummary as _, FormatError as _, RestoreReport as _,
    RestoreRequest as _,
};
use purlin_server::join::{
    JoinAttempt as _, JoinError as _, JoinGrant as _, JoinReply as _, JoinRequest as _,
};
use purlin_server::shapes::{
    ActivityReport as _, ActivitySample as _, AlarmReport as _, AlarmsReport as _,
    AskerRequest as _, AuditLogPage as _, AuditReport as _, Binary as _, CacheAnswer as _,
    CacheReport as _, CacheWritten as _, CachesReport as _, CatalogueReport as _, ChildEvent as _,
    ChildReport as _, ChildrenReport as _, ClaimReport as _, ConfigKey as _, ConfigReport as _,
    CounterReport as _, CounterRequest as _, DrainReport as _, DrainRequest as _,
    ElectionReport as _, ElectionsReport as _, ElementReport as _, End as _, EntryReport as _,
    EphemeralChange as _, EphemeralReport as _, EvaluationReport as _, EventReport as _,
    FlagDefinition as _, FlagReport as _, FlagsChanged as _, FlagsReport as _,
    ForgottenReport as _, GapReport as _, GrantReport as _, GroupMember as _,
    GroupMembersReport as _, GroupReport as _, GroupsReport as _, HealthReport as _,
    HotKeyReport as _, KillRequest as _, KvChange as _, KvDeleted as _, KvEntry as _, KvPage as _,
    KvWritten as _, LagReport as _, LeaderReport as _, LeaseReport as _, LinkReport as _,
    LinksReport as _, LockReport as _, LocksReport as _, LogLineReport as _, LogSourceReport as _,
    MapReport as _, MemberCounts as _, MemberReport as _, MembersReport as _, MessageReport as _,
    MoveReport as _, NameChange as _, NamedStateReport as _, NodeActivity as _,
    NodeCachesReport as _, NodeLinks as _, NodeProcessesReport as _, NodeReport as _,
    PingReport as _, PlanReport as _, PresenceChange as _, PresenceCount as _, PresenceCounts as _,
    PresenceDiff as _, PresenceEntry as _, PresenceField as _, PresenceLeave as _,
    PresencePage as _, PresenceReport as _, PresenceTopic as _, PresenceTracked as _,
    PresenceUpdate as _, PresencesReport as _, ProcessCost as _, ProcessReport as _,
    ProcessesReport as _, ProgramReport as _, PublishReport as _, RaftEndRequest as _,
    RaftFollowerReport as _, RaftGroupReport as _, RaftGroupsReport as _, RaftLeaveRequest as _,
    RaftMembersReport as _, RaftMembersRequest as _, RaftNodeReport as _, RaftRecoverRequest as _,
    RaftRecoveryReport as _, RaftResumeRequest as _, RaftTransferRequest as _, RanReport as _,
    ReadyReport as _, RebalanceReport as _, RefusedStream as _, RegistryEntry as _,
    RegistryReport as _, ReleasedReport as _, RemovedReport as _, ReplicaContext as _,
    ReplicaCounters as _, ReplicaPeerReport as _, ReplicaSetReport as _, RetireReport as _,
    RolloutDefinition as _, RuleDefinition as _, RunRequest as _, ScopesReport as _,
    SetReport as _, SettingDifference as _, SettingReport as _, SettingsChangeReport as _,
    SettingsHistory as _, SettingsReport as _, SettingsRevision as _, Severity as _,
    SpliceReport as _, SpliceRequest as _, StateChange as _, StateReport as _, StoppedReport as _,
    StreamReport as _, SupervisedReport as _, SupervisorNode as _, SupervisorReport as _,
    SupervisorsReport as _, SwitchReport as _, SwitchRequest as _, TextReport as _,
    TokenCreated as _, TokenReport as _, TokenRequest as _, TokenRevoked as _, TokensReport as _,
    TopicReport as _, TopicsReport as _, TxnCondition as _, TxnOperation as _, TxnPut as _,
    TxnReport as _, TxnRequest as _, TxnResult as _, ValueReport as _, ValuesReport as _,
    WatchReport as _, WrittenReport as _,
};
use purlin_server::{
    Api as _, ApiBuilder as _, Bound as _, HttpConfig as _, MetricDescription as _,
    MetricsError as _, MetricsSource as _, PROBLEM_JSON as _, ProblemDocument as _,
    ServeError as _, Server as _, TOKEN_CHARS_MAX as _, TOKEN_CHARS_MIN as _, Token as _,
    TokenError as _, bind as _, install_metrics as _, metric_descriptions as _, openapi_json as _,
    prepare_job as _, serve as _,
};
