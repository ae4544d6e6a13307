//! The fixed bounds of the engine. A command that exceeds one is refused, unless noted otherwise.
//!
//! They are part of the behaviour [`VERSION`](crate::VERSION), because replicas must agree on them.

/// The size of a name or a tag.
pub const NAME_BYTES_MAX: usize = 128;
/// The size of a tenant, a unique key, a step key or a cron expression.
pub const KEY_BYTES_MAX: usize = 512;
/// The size of arguments, a result or a signal's payload.
pub const JSON_BYTES_MAX: usize = 256 * 1024;
/// The size of a job's metadata or a kind's options.
pub const METADATA_BYTES_MAX: usize = 8 * 1024;
/// The size of an error, a reason or a progress note. Longer text is truncated.
pub const TEXT_BYTES_MAX: usize = 2048;
/// The tags of a job.
pub const TAGS_MAX: usize = 16;
/// The least urgent priority. The most urgent is 0.
pub const PRIORITY_MAX: u8 = 9;
/// The errors kept for a job. The oldest is dropped.
pub const ERRORS_MAX: usize = 10;
/// The output kept of one try. The runner drops the start of a longer output.
pub const LOG_BYTES_MAX: usize = 16 * 1024;
/// The tries of a job whose output is kept. The oldest is dropped.
pub const LOGS_MAX: usize = 10;
/// The jobs of one command or batch, and the dependencies of one job.
pub const JOBS_PER_COMMAND_MAX: usize = 10_000;
/// The jobs of one claim or page. The rest needs another request.
pub const PAGE_MAX: usize = 1_000;
/// The size after which a claim or a page takes no further job.
pub const PAGE_BYTES_MAX: usize = 192 * 1024;
/// The jobs that a listing or a bulk action examines before it returns a cursor.
pub const SCAN_MAX: usize = 20_000;
/// The due jobs that one command handles, for each type of timer. Later commands handle the rest.
pub const DUE_PER_COMMAND_MAX: usize = 1_000;
/// The entries of a journal, not counting compensation.
pub const JOURNAL_ENTRIES_MAX: usize = 4_096;
/// The journal size at which new steps are refused. Results of started steps may use half as much
/// again, and compensation has a further reserve of this size.
pub const JOURNAL_BYTES_MAX: usize = 1024 * 1024;
/// The signals that wait for one workflow.
pub const SIGNALS_MAX: usize = 1_024;
/// The total size of the signals that wait for one workflow.
pub const SIGNAL_BYTES_MAX: usize = 512 * 1024;
/// The consecutive expired leases after which a job is parked, because it may be crashing nodes.
/// From the fourth, the job is retried after a delay. An expired lease never costs a try.
pub const LOST_LEASES_MAX: u8 = 10;
/// The code versions that a workflow remembers as unfit. The oldest is dropped.
pub const UNFIT_VERSIONS_MAX: usize = 8;
/// The number of queues, kinds, cron entries, runners, outboxes and tenant weights, each.
pub const TABLE_MAX: usize = 1_024;
/// The longest lease.
pub const LEASE_MS_MAX: u64 = 24 * 3_600_000;
/// The events kept for late readers. The oldest is dropped.
pub const EVENTS_MAX: usize = 8_192;
/// The memory for request keys, enough for about 250,000 requests. The oldest is dropped.
pub const REQUEST_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The estimated memory of an ended job and its logs, above which it does not move to a history.
pub const MOVED_BYTES_MAX: usize = 640 * 1024;
/// The queue of a job if neither the job nor its kind names one.
pub const DEFAULT_QUEUE: &str = "default";
/// The tries of a job if neither the job nor its kind sets them.
pub const DEFAULT_TRIES: u32 = 20;
/// The jobs that a runner runs at once in a queue for which it has set no limit.
pub const DEFAULT_AT_ONCE: u32 = 10;
/// The name of the `Value` entry with which an operator discards a workflow without compensation.
pub const ABANDONED: &str = "purlin.abandoned";
/// The kind of the record that represents a batch. No runner claims it.
pub const BATCH_KIND: &str = "purlin.batch";
/// The start of the tenant names under which a queue's weights record the limits that its
/// configuration last declared. Every release stores weights, so old replicas keep these records.
pub const DECLARED_PREFIX: &str = "purlin.declared:";
