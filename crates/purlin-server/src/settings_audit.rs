//! Describes changes of live settings for the audit log.

use std::sync::Arc;

use purlin::settings::ChangeReport;
use purlin_access::audit::Outcome;

use crate::{app::App, shapes::SettingDifference};

/// Records each reload that SIGHUP causes. A change over HTTP is recorded with its request.
pub(crate) fn record_reloads(app: &Arc<App>) {
    // The node owns the observer, so a strong reference would be a cycle.
    let weak = Arc::downgrade(app);
    app.host.node().settings().on_signalled_reload(move |result| {
        let Some(app) = weak.upgrade() else { return };
        let (outcome, detail) = match result {
            Ok(report) => (Outcome::Done, describe(report)),
            Err(error) => (Outcome::NotDone, error.to_string()),
        };
        app.audit.record_local("SIGHUP", "reload the configuration", outcome, detail);
    });
}

/// Returns the revision and the changed values. No live key holds a secret.
pub(crate) fn describe(report: &ChangeReport) -> String {
    let changes = SettingDifference::all(&report.changes);
    match changes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ") {
        changes if changes.is_empty() => "no live setting changed".to_owned(),
        changes => format!("revision {}: {changes}", report.revision),
    }
}
