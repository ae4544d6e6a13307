//! The endpoints whose bodies need the node's code: backups, joins and detectors.
//!
//! The crate [`purlin_api`] declares all others.

use purlin_endpoint::{
    Access, Audit, GrantRule, Role, Traffic,
    content::{Binary, Data, Json},
    endpoints,
};

use crate::{
    backup::{RestoreReport, RestoreRequest, RestoreState},
    join::{JoinReply, JoinRequest},
};

endpoints! {
    /// Issues a certificate, the gossip keys, seeds and settings to a new node. `purlin join` calls it.
    ///
    /// The body proves knowledge of the admin token or a join token, so send no `Authorization` header.
    /// Only the sender can decrypt the response. This node needs `tls.ca_dir`.
    Join = POST "/v1/join" {
        id: "join" in "cluster",
        // The handler authenticates the body, so that the token does not cross the network.
        access: Access::Open,
        grant: GrantRule::Any,
        traffic: Traffic::Application,
        // The handler records the request, after it has identified the caller.
        audit: Audit::Never,
        body: Json<JoinRequest>,
        response: 200 Json<JoinReply>,
        errors: [&[
            (401, "The token is wrong, or the join token has ended or is for another node"),
            (409, "`name_taken` or `cannot_issue`"),
            (413, "The body exceeds 4 KiB"),
            (422, "The request is invalid"),
        ]],
    }

    /// Streams a backup: keys and sequences at one revision, CRDTs, flags and programs.
    ///
    /// The body is a series of frames, each a little-endian 32-bit length and that many bytes. The
    /// first frame is a `BackupSummary` in JSON. The others are records for `/v1/restore/records`.
    TakeBackup = GET "/v1/backup" {
        id: "backup" in "backup",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Whole(purlin_access::Service::Backup),
        traffic: Traffic::Critical,
        audit: Audit::Always,
        query: {
            /// The parts to include, with commas between them; default: all
            only: String,
            /// The parts to leave out
            skip: String,
            /// Whether a part that cannot be read is named in a record and left out; by default it fails the backup
            partial: bool,
            /// The `id` of the unfinished restore whose parts are read back
            restore: String,
        },
        response: 200 Data<Binary>,
        errors: [&[
            (409, "`partial_node`: this node stores only part of the data; `embedded_stores`: it also has data that no other node has; or `restore_unfinished`"),
            (422, "A part does not exist"),
            (503, "The group `main` has no majority, or the leaders keep changing"),
        ]],
    }

    /// Begins a restore. Checks that the cluster can take the backup, then raises the revision and the
    /// fencing tokens above those of the original cluster. Safe to repeat.
    BeginRestore = POST "/v1/restore" {
        id: "begin_restore" in "backup",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        query: {
            /// Records the restore under this id, which closes its parts. The same id continues it. One that differs only after a `#` takes it over; default: no record
            id: String,
            /// The parts that are restored, with commas between them; default: all
            only: String,
            /// The parts that are not restored
            skip: String,
            /// Lets this restore follow a paused one, whose background work then keeps waiting
            paused: bool,
        },
        body: Json<RestoreRequest>,
        response: 200 Json<RestoreReport> = "This node is ready for the records",
        errors: [&[
            (409, "`not_empty`, `partial_node`, `raft_off`, `no_majority`, `no_program_host`, `stale_jobs`, `store_lost` or `restore_unfinished`"),
            (422, "The request is invalid"),
            (503, "The group `main` has no majority, or has a member of an older release"),
            (504, "The outcome is unknown"),
        ]],
    }

    /// Records the progress of the unfinished restore, the parts that remain, or its pause.
    RecordRestore = PUT "/v1/restore/state" {
        id: "record_restore" in "backup",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        body: Json<RestoreState>,
        response: 200 Json<RestoreState>,
        errors: [&[(409, "`no_restore`: no restore with this id is unfinished"), (422, "The state is invalid")]],
    }

    /// Ends the unfinished or paused restore. Its parts then serve clients and run their background work.
    EndRestore = DELETE "/v1/restore/state" {
        id: "end_restore" in "backup",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        query: {
            /// Ends only the restore with this id
            id: String,
            /// Ends the restore only if it is paused, and so complete
            if_paused: bool,
        },
        response: 200 Json<RestoreState> = "The last state",
        errors: [&[(409, "`no_restore`, `restore_unfinished` or `store_lost`")]],
    }

    /// Writes a batch of backup records, replacing values of the same name. Call `/v1/restore` first.
    /// Safe to repeat on the same node.
    RestoreRecords = POST "/v1/restore/records" {
        id: "restore_records" in "backup",
        access: Access::Token(Role::Administer),
        grant: GrantRule::Unrestricted,
        traffic: Traffic::Critical,
        audit: Audit::Always,
        query: {
            /// Writes only while this node serves the restore with this id
            id: String,
            /// How many numbers each sequence skips; default 0
            sequence_gap: u32,
            /// `all`: each set and map of the batch loses the entries that the batch does not have. `all_but_first`: the same, for a batch that begins in the middle of a set or map. Default: entries are only added
            replace: String,
        },
        body: Data<Binary> = "Whole frames of a backup, without the first",
        response: 200 Json<RestoreReport>,
        errors: [&[
            (409, "`no_restore`: the restore has ended, or another command continues it"),
            (413, "The batch exceeds 1 GiB"),
            (422, "A record is invalid"),
            (500, "The records are not known to be on disk"),
            (503, "The cluster cannot write now; some records may have been written"),
            (507, "A storage limit was reached; some records may have been written"),
        ]],
    }
}

#[cfg(feature = "health")]
endpoints! {
    /// Lists the detectors' verdicts, and the reachability, round trip and clock offset of all pairs of
    /// members. Queries every member, with a timeout of one second.
    GetDetectors = GET "/v1/detectors" {
        id: "detectors" in "cluster",
        access: Access::Read,
        grant: GrantRule::Whole(purlin_endpoint::Service::Members),
        traffic: Traffic::Critical,
        audit: Audit::Never,
        ignores_query: true,
        response: 200 Json<purlin_health::Report>,
        errors: [],
    }
}
