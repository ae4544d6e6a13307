//! Durable jobs, cron, workflows and sagas.
