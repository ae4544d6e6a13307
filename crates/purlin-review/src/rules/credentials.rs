//! Rules on certificates, secrets and access.

use purlin_core::WallTime;

use super::{Evaluation, Rule};
use crate::{
    NodeFacts, Outcome,
    text::{self, DAY_MS},
};

pub(super) const RULES: &[(&str, Rule)] = &[
    ("CERT-001", |run| expiry(run, 30, |node| node.certificate_expires)),
    ("CERT-002", |run| expiry(run, 90, |node| node.authority_expires)),
    ("SECRET-001", |run| age(run, "tls.key")),
    ("SECRET-002", |run| age(run, "gossip.key_file")),
    ("SECRET-003", |run| age(run, "http.token_file")),
    ("SECRET-004", |run| enabled(run, "tls.ca_dir")),
    ("ACCESS-001", exposed_http),
    ("ACCESS-002", |run| enabled(run, "chaos.allow")),
];

fn expiry(run: &mut Evaluation<'_>, warn_days: u64, read: fn(&NodeFacts) -> Option<WallTime>) {
    run.each_node(&|run, node| {
        let end = read(node)?;
        let left = end.as_millis().saturating_sub(run.facts.at.as_millis());
        let text = match left {
            0 => format!("expired on {}", text::date(end)),
            _ => format!("expires in {}, on {}", text::duration(left), text::date(end)),
        };
        match left / DAY_MS {
            days if days < warn_days => run.problem(days < 7, text),
            _ => run.observe(Outcome::Pass, text),
        };
        Some(())
    });
}

fn age(run: &mut Evaluation<'_>, key: &str) {
    run.each_node(&|run, node| {
        let days = node.secret_ages_s.as_ref()?.iter().find(|(name, _)| name == key)?.1 / 86_400;
        if days > 365 {
            run.issue(format!("the file of {key} is {days} days old"));
        }
        Some(())
    });
}

fn enabled(run: &mut Evaluation<'_>, key: &str) {
    run.each_node(&|run, node| {
        if !matches!(node.setting(key)?, "" | "false") {
            run.issue(format!("{key} is set"));
        }
        Some(())
    });
}

fn exposed_http(run: &mut Evaluation<'_>) {
    run.each_node(&|run, node| {
        if node.is_http_exposed? {
            run.issue("http.bind is not a loopback address".to_owned());
        }
        Some(())
    });
}
