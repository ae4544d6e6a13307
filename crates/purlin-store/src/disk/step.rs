//! Steps of background jobs, reported to the disk so that a test can crash between any two of them.
//!
//! A randomly timed crash almost never hits a job that runs for a millisecond once a minute. Each
//! job therefore reports its progress with [`Disk::reached`](super::Disk::reached). A real disk
//! ignores the reports. [`FaultyDisk`](super::FaultyDisk) counts them and crashes after the
//! configured step.

/// A step that a background job has just completed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Step {
    /// A part of the next segment was filled with zeros.
    SegmentZeroed,
    /// The next segment has its header and file name. The directory is not flushed yet.
    SegmentNamed,
    /// The next segment's directory entry is flushed. The segment has no records yet.
    SegmentBegun,
    /// An old segment was removed; others may follow.
    SegmentRemoved,
    /// A replica has written its causal context, but not yet its entries.
    CompactionBegun,
    /// A replica has written a part of its entries; more are to follow.
    CompactionPart,
    /// A replica has written all of its entries. The older records are not removed yet.
    CompactionWhole,
    /// A new snapshot was written next to the current one.
    SnapshotWritten,
    /// The old snapshot was moved aside. The new one has not replaced it yet.
    SnapshotMoved,
    /// The new snapshot has replaced the old one. The log still holds the entries that it covers.
    SnapshotKept,
    /// The summary of a finished segment was written.
    SegmentSummarized,
    /// A slow group's entries were resubmitted to the log, so that the oldest segment can be
    /// removed.
    EntriesCarried,
    /// Witness records were submitted to the log. They prove to recovery that the earlier records
    /// were flushed, so that the oldest segments can be removed safely.
    RemovalWitnessed,
}

impl Step {
    /// All steps, grouped by job.
    pub const ALL: [Self; 13] = [
        Self::SegmentZeroed,
        Self::SegmentNamed,
        Self::SegmentBegun,
        Self::SegmentRemoved,
        Self::CompactionBegun,
        Self::CompactionPart,
        Self::CompactionWhole,
        Self::SnapshotWritten,
        Self::SnapshotMoved,
        Self::SnapshotKept,
        Self::SegmentSummarized,
        Self::EntriesCarried,
        Self::RemovalWitnessed,
    ];

    /// Returns the name of the job that this step belongs to.
    #[must_use]
    pub fn job(self) -> &'static str {
        match self {
            Self::SegmentZeroed | Self::SegmentNamed | Self::SegmentBegun => "segment change",
            Self::CompactionBegun | Self::CompactionPart | Self::CompactionWhole => "compaction",
            Self::SnapshotWritten | Self::SnapshotMoved | Self::SnapshotKept => "snapshot",
            Self::SegmentRemoved
            | Self::SegmentSummarized
            | Self::EntriesCarried
            | Self::RemovalWitnessed => "pruning",
        }
    }

    /// Returns a short description of the step.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::SegmentZeroed => "zeros written",
            Self::SegmentNamed => "segment named",
            Self::SegmentBegun => "name flushed",
            Self::SegmentRemoved => "segment removed",
            Self::CompactionBegun => "causal context written",
            Self::CompactionPart => "part written",
            Self::CompactionWhole => "all parts written",
            Self::SnapshotWritten => "new snapshot written",
            Self::SnapshotMoved => "old snapshot moved aside",
            Self::SnapshotKept => "new snapshot installed",
            Self::SegmentSummarized => "segment summarized",
            Self::EntriesCarried => "entries carried forward",
            Self::RemovalWitnessed => "removal witnessed",
        }
    }
}

/// How often a step was completed, and how often a crash followed it immediately.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StepCount {
    /// How often the step was completed.
    pub reached: u64,
    /// How often the disk crashed right after the step.
    pub interrupted: u64,
}
