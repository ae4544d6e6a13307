//! Size and count limits. A request that exceeds one is refused with the field, value and limit.

/// Maximum size of a key, in bytes.
pub const KEY_BYTES_MAX: usize = 512;
/// Maximum size of a value, in bytes.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;
/// Maximum number of keys.
pub const KEYS_MAX: usize = 1_000_000;
/// Maximum total size of all keys and values, in bytes.
pub const KV_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// Maximum number of conditions in a transaction, and of operations in each branch.
pub const TXN_PARTS_MAX: usize = 128;
/// Maximum number of changes kept for watches. Beyond it the oldest are compacted.
pub const HISTORY_COUNT_MAX: usize = 100_000;
/// Maximum total size of the changes kept for watches, in bytes.
pub const HISTORY_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Maximum number of entries in one page of a scan or watch.
pub const PAGE_MAX: usize = 1_000;
/// Maximum number of leases.
pub const LEASES_MAX: usize = 100_000;
/// Maximum number of keys attached to one lease.
pub const LEASE_KEYS_MAX: usize = 10_000;
/// The shortest and the longest time to live of a lease or of a key, in milliseconds.
pub const TTL_MS: (u64, u64) = (100, 30 * 24 * 3600 * 1000);
/// Maximum size of the name of a lock, election, semaphore, sequence or barrier, in bytes.
pub const NAME_BYTES_MAX: usize = 256;
/// Maximum size of an owner name, in bytes.
pub const OWNER_BYTES_MAX: usize = 256;
/// Maximum size of the value that a candidate or holder publishes, in bytes.
pub const ELECTION_VALUE_BYTES_MAX: usize = 4 * 1024;
/// Maximum number of locks, elections and semaphores that have holders or waiters.
pub const RESOURCES_MAX: usize = 100_000;
/// Maximum number of claims waiting for one resource.
pub const QUEUE_MAX: usize = 10_000;
/// Maximum number of claims on all resources, granted or waiting.
pub const CLAIMS_MAX: usize = 200_000;
/// Maximum total size of the values of all claims, in bytes.
pub const CLAIM_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Maximum number of arrivals at all barriers. A lease counts once per barrier.
pub const ARRIVALS_MAX: usize = 200_000;
/// Maximum number of bytes that one transaction reads.
pub const TXN_READ_BYTES_MAX: u64 = 2 * 1024 * 1024;
/// Maximum number of sequences. They are never removed, because their numbers must not repeat.
pub const SEQUENCES_MAX: usize = 100_000;
/// Maximum count of numbers allocated by one command.
pub const NUMBERS_MAX: u64 = 1 << 32;
/// Maximum number of parties of a barrier.
pub const PARTIES_MAX: u32 = 10_000;
/// Maximum number of leases and keys that one log entry expires. The next entry, which is due
/// immediately, continues with the rest.
pub const ENDED_MAX: usize = 1_000;
