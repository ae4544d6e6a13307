//! The JSON bodies of the API, at their released paths. The crate [`purlin_api`] defines them.

pub use purlin_api::{
    access::{AuditLogPage, TokenCreated, TokenReport, TokenRequest, TokenRevoked, TokensReport},
    caches::{
        CacheAnswer, CacheReport, CacheWritten, CachesReport, HotKeyReport, NodeCachesReport,
    },
    cluster::{
        ActivityReport, ActivitySample, AlarmReport, AlarmsReport, DrainReport, DrainRequest,
        EventReport, ForgottenReport, LinkReport, LinksReport, MemberCounts, MemberReport,
        MembersReport, NodeActivity, NodeLinks, NodeReport, PingReport, ProcessCost, RetireReport,
        Severity,
    },
    ephemeral::{EphemeralChange, EphemeralReport},
    flags::{
        AskerRequest, AuditReport, EvaluationReport, FlagDefinition, FlagReport, FlagsChanged,
        FlagsReport, KillRequest, RolloutDefinition, RuleDefinition,
    },
    inspect::{ConfigKey, ConfigReport, NodeProcessesReport, ProcessReport, ProcessesReport},
    kv::{
        KvChange, KvDeleted, KvEntry, KvPage, KvWritten, LeaseReport, TxnCondition, TxnOperation,
        TxnPut, TxnReport, TxnRequest, TxnResult,
    },
    locks::{
        ClaimReport, ElectionReport, ElectionsReport, GrantReport, LeaderReport, LockReport,
        LocksReport, ReleasedReport,
    },
    names::{
        GroupMember, GroupMembersReport, GroupReport, GroupsReport, NameChange, RegistryEntry,
        RegistryReport, ScopesReport,
    },
    operate::HealthReport,
    presence::{
        PresenceChange, PresenceCount, PresenceCounts, PresenceDiff, PresenceEntry, PresenceField,
        PresenceLeave, PresencePage, PresenceReport, PresenceTopic, PresenceTracked,
        PresenceUpdate, PresencesReport,
    },
    programs::{
        LogLineReport, LogSourceReport, ProgramReport, RanReport, RunRequest, StoppedReport,
        SupervisedReport,
    },
    raft::{
        RaftEndRequest, RaftFollowerReport, RaftGroupReport, RaftGroupsReport, RaftLeaveRequest,
        RaftMembersReport, RaftMembersRequest, RaftNodeReport, RaftRecoverRequest,
        RaftRecoveryReport, RaftResumeRequest, RaftTransferRequest,
    },
    settings::{
        SettingDifference, SettingReport, SettingsChangeReport, SettingsHistory, SettingsReport,
        SettingsRevision,
    },
    state::{
        CatalogueReport, CounterReport, CounterRequest, ElementReport, EntryReport, MapReport,
        NamedStateReport, RemovedReport, ReplicaContext, ReplicaCounters, ReplicaPeerReport,
        ReplicaSetReport, SetReport, SpliceReport, SpliceRequest, StateChange, StateReport,
        SwitchReport, SwitchRequest, TextReport, ValueReport, ValuesReport, WatchReport,
        WrittenReport,
    },
    streams::{End, GapReport, LagReport, ReadyReport, RefusedStream},
    supervisors::{
        ChildEvent, ChildReport, ChildrenReport, MoveReport, PlanReport, RebalanceReport,
        SupervisorNode, SupervisorReport, SupervisorsReport,
    },
    topics::{MessageReport, PublishReport, StreamReport, TopicReport, TopicsReport},
};
pub use purlin_endpoint::content::Binary;
