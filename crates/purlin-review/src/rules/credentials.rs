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
    ("CERT-003", missing_revocations),
    ("SECRET-001", |run| age(run, "tls.key")),
    ("SECRET-002", |run| age(run, "gossip.key_file")),
    ("SECRET-003", |run| age(run, "http.token_file")),
    ("SECRET-004", |run| enabled(run, "tls.ca_dir")),
    ("ACCESS-001", exposed_http),
    ("ACCESS-002", |run| enabled(run, "chaos.allow")),
    ("ACCESS-003", no_member_policy),
    ("ACCESS-004", different_policies),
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

fn missing_revocations(run: &mut Evaluation<'_>) {
    let most = run.nodes.iter().filter_map(|(_, node)| node.revocations).max().unwrap_or_default();
    run.each_node(&|run, node| {
        let known = node.revocations?;
        if known < most {
            run.fail(format!("has {known} of {most} revocations"));
        }
        Some(())
    });
}

fn no_member_policy(run: &mut Evaluation<'_>) {
    if run.skip_single_node() {
        return;
    }
    run.each_node(&|run, node| {
        if node.member_policy.as_ref()?.is_empty() {
            run.issue("cluster.policy_file is not set".to_owned());
        }
        Some(())
    });
}

fn different_policies(run: &mut Evaluation<'_>) {
    run.each_node(&|_, node| node.member_policy.as_ref().map(drop));
    let digests = run.nodes.iter().filter_map(|(name, node)| {
        let digest = node.member_policy.as_deref()?;
        Some((if digest.is_empty() { "none" } else { digest }, *name))
    });
    let groups = text::grouped(&digests.collect::<Vec<_>>());
    if groups.len() > 1 {
        let parts = groups.iter().map(|(it, nodes)| format!("{it} on {}", text::names(nodes)));
        run.issue(format!("the policy is {}", parts.collect::<Vec<_>>().join("; ")));
    }
}

fn exposed_http(run: &mut Evaluation<'_>) {
    run.each_node(&|run, node| {
        if node.is_http_exposed? {
            run.issue("http.bind is not a loopback address".to_owned());
        }
        Some(())
    });
}
