//! The metrics that this capability records.

use purlin_host::Metric;

pub(super) const METRICS: &[Metric] = &[
    Metric::counter("purlin_work_archive_errors_total", "", "Failed writes to the job archive"),
    Metric::counter("purlin_work_archived_total", "", "Jobs that this node wrote to its archive"),
    Metric::counter(
        "purlin_work_batches_total",
        "outcome",
        "Batches that this node sent to the job store",
    ),
    Metric::counter("purlin_work_commands_total", "", "Commands in the batches that were stored"),
    Metric::gauge(
        "purlin_work_jobs",
        "queue,state",
        "Jobs in memory; every node reports the whole store",
    ),
    Metric::counter(
        "purlin_work_leases_lost_total",
        "",
        "Times that this node stopped its jobs because its lease was not renewed",
    ),
    Metric::counter("purlin_work_moved_total", "", "Ended jobs that this node moved to disk"),
    Metric::gauge("purlin_work_queue_paused", "queue", "1 if the queue is paused"),
    Metric::histogram("purlin_work_run_seconds", "kind", "Duration of a try"),
    Metric::counter(
        "purlin_work_stuck_total",
        "kind",
        "Handlers that blocked their thread and could not be stopped",
    ),
    Metric::counter("purlin_work_tries_total", "kind,result", "Tries that ended on this node"),
    Metric::histogram(
        "purlin_work_wait_seconds",
        "queue",
        "Time from when a job was due until it was claimed",
    ),
];
