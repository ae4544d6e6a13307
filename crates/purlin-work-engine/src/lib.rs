//! The pure state machine behind jobs, cron and workflows.
