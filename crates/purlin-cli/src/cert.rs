//! `purlin cert`: manages the cluster's certificate authority, node certificates and gossip key.

mod revoke;

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use purlin::{
    core::{Clock as _, ClusterName, NodeName, SystemClock, WallTime},
    net::{
        Authority, CertificateSummary, GossipKeys,
        certs::{NODE_VALID_FOR, date, write_key},
    },
};
use purlin_command::{CommandResult, Failure, Output, Tone, files};
use serde::Serialize;

pub(crate) use self::revoke::RevokeArgs;
use crate::args::CertCommand;

pub(crate) fn run(command: &CertCommand, output: &mut Output) -> CommandResult {
    match command {
        CertCommand::NewCa { cluster, out } => {
            let cluster =
                ClusterName::parse(cluster).map_err(|error| Failure::Usage(error.to_string()))?;
            if out.join("ca.key").exists() || out.join("ca.pem").exists() {
                return Err(Failure::NotDone(format!(
                    "{} has an authority already; replacing it would lock out every node it signed: choose another --out",
                    out.display()
                )));
            }
            new_ca(&cluster, out)?;
            print_written(&[&out.join("ca.pem"), &out.join("ca.key")], output)
        }
        CertCommand::Issue { name, ca, out, days } => {
            let dir = out.clone().unwrap_or_else(|| PathBuf::from(name));
            let name = NodeName::parse(name).map_err(|error| Failure::Usage(error.to_string()))?;
            issue(ca, &name, &dir, *days)?;
            print_written(&[&dir.join("node.pem"), &dir.join("node.key")], output)
        }
        CertCommand::Renew { name, ca, out, days } => {
            let dir = out.clone().unwrap_or_else(|| PathBuf::from(name));
            let file = dir.join("node.pem");
            renew(ca, name, &file, *days)?;
            print_written(&[&file], output)
        }
        CertCommand::Revoke(args) => revoke::run(args, output),
        CertCommand::GossipKey { out } => {
            if out.exists() {
                return Err(Failure::NotDone(format!(
                    "{} exists; to rotate, put a new key on its first line and keep the old one below",
                    out.display()
                )));
            }
            write_key(out, &GossipKeys::generate()).map_err(Failure::not_done)?;
            print_written(&[out], output)
        }
        CertCommand::Show { file } => show(file, output),
    }
}

fn print_written(paths: &[&Path], output: &mut Output) -> CommandResult {
    if output.is_json() {
        return output.json(&serde_json::json!({ "wrote": paths }));
    }
    for path in paths {
        output.line(&format!("wrote {}", path.display()))?;
    }
    Ok(())
}

fn now() -> WallTime {
    SystemClock::new().wall()
}

fn new_ca(cluster: &ClusterName, dir: &Path) -> CommandResult {
    files::private_dir(dir)
        .map_err(|error| Failure::NotDone(format!("cannot create {}: {error}", dir.display())))?;
    Authority::generate(cluster, now())
        .and_then(|authority| authority.store(dir))
        .map_err(Failure::not_done)
}

fn authority(ca: &Path) -> Result<Authority, Failure> {
    Authority::load(ca).map_err(|error| {
        Failure::NotDone(format!("{error}; `purlin cert new-ca` makes an authority"))
    })
}

/// Returns the validity period of a new certificate, which must not outlast its authority.
fn valid_for(authority: &Authority, days: Option<u32>) -> Result<Duration, Failure> {
    const DAY: Duration = Duration::from_secs(24 * 3600);
    let until = authority.valid_until();
    let left = Duration::from_millis(until.as_millis().saturating_sub(now().as_millis()));
    let until = date(until);
    match days {
        _ if left.is_zero() => Err(Failure::NotDone(format!(
            "the authority's certificate expired on {until}: make a new authority with `purlin cert new-ca`"
        ))),
        Some(days) if days * DAY > left => Err(Failure::NotDone(format!(
            "the authority's certificate expires on {until}: use --days {} at most, or make a new authority with `purlin cert new-ca`",
            left.as_secs() / DAY.as_secs()
        ))),
        Some(days) => Ok(days * DAY),
        None => Ok(NODE_VALID_FOR.min(left)),
    }
}

fn renew(ca: &Path, name: &str, file: &Path, days: Option<u32>) -> CommandResult {
    let authority = authority(ca)?;
    let old = files::read_text(file).map_err(|why| {
        Failure::NotDone(format!("{why}; `purlin cert issue` makes a first certificate"))
    })?;
    let names = CertificateSummary::of_pem(&old)
        .map_err(|why| Failure::NotDone(format!("{}: {why}", file.display())))?
        .names;
    if !names.iter().any(|known| known == name) {
        return Err(Failure::NotDone(format!(
            "{} is a certificate for {}, not for {name}",
            file.display(),
            if names.is_empty() { "no node".to_owned() } else { names.join(", ") }
        )));
    }
    revoke::refuse_renewal(ca, file, &old)?;
    let renewed =
        authority.renew(&old, now(), valid_for(&authority, days)?).map_err(Failure::not_done)?;
    // Write through a symbolic link instead of replacing it.
    fs::canonicalize(file)
        .and_then(|file| files::write(&file, renewed.as_bytes(), files::Access::Public))
        .map_err(|error| Failure::NotDone(format!("cannot write {}: {error}", file.display())))
}

fn issue(ca: &Path, name: &NodeName, dir: &Path, days: Option<u32>) -> CommandResult {
    let authority = authority(ca)?;
    let valid_for = valid_for(&authority, days)?;
    files::private_dir(dir)
        .map_err(|error| Failure::NotDone(format!("cannot create {}: {error}", dir.display())))?;
    let issued = authority.issue(name, now(), valid_for).map_err(Failure::not_done)?;
    issued.store(&dir.join("node.pem"), &dir.join("node.key")).map_err(Failure::not_done)
}

#[derive(Debug, Serialize)]
struct CertificateReport {
    subject: String,
    issuer: String,
    names: Vec<String>,
    not_before_ms: u64,
    not_after_ms: u64,
    is_valid: bool,
}

fn show(file: &Path, output: &mut Output) -> CommandResult {
    let text = files::read_text(file).map_err(Failure::NotDone)?;
    if text.contains("-----BEGIN X509 CRL-----") && !text.contains("-----BEGIN CERTIFICATE-----") {
        return revoke::show(file, output);
    }
    let summary = CertificateSummary::of_pem(&text)
        .map_err(|why| Failure::NotDone(format!("{}: {why}", file.display())))?;
    let now = now();
    let report = CertificateReport {
        is_valid: summary.not_before <= now && now < summary.not_after,
        subject: summary.subject,
        issuer: summary.issuer,
        names: summary.names,
        not_before_ms: summary.not_before.as_millis(),
        not_after_ms: summary.not_after.as_millis(),
    };
    if output.is_json() {
        return output.json(&report);
    }
    let verdict = if report.is_valid {
        output.styled(Tone::Good, "valid")
    } else {
        output.styled(Tone::Bad, "not valid now")
    };
    output.line(&format!("subject  {}", output.styled(Tone::Strong, &report.subject)))?;
    output.line(&format!("issuer   {}", report.issuer))?;
    output.line(&format!(
        "names    {}",
        if report.names.is_empty() { "(none)".to_owned() } else { report.names.join(", ") }
    ))?;
    output.line(&format!("from     {}", date(WallTime::from_millis(report.not_before_ms))))?;
    output
        .line(&format!("until    {}  {verdict}", date(WallTime::from_millis(report.not_after_ms))))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_certificate_is_valid_for_the_requested_days() {
        let dir = tempfile::tempdir().unwrap();
        let (ca, out) = (dir.path().join("ca"), dir.path().join("n1"));
        let mut output = Output::new(purlin_command::OutputForm::Text);
        let cluster = "shop".to_owned();
        run(&CertCommand::NewCa { cluster, out: ca.clone() }, &mut output).unwrap();
        let days_left = || {
            let pem = fs::read_to_string(out.join("node.pem")).unwrap();
            let left = CertificateSummary::of_pem(&pem).unwrap().valid_for_millis(now());
            // Add an hour to allow for the time elapsed since the certificate was issued.
            (left + 3_600_000) / (24 * 3_600_000)
        };
        let (name, to) = (|| "n1".to_owned(), || Some(out.clone()));
        let days = Some(7);
        run(&CertCommand::Issue { name: name(), ca: ca.clone(), out: to(), days }, &mut output)
            .unwrap();
        assert_eq!(days_left(), 7);
        let key = fs::read(out.join("node.key")).unwrap();
        let mut renew = |name: &str, days| {
            let (name, ca) = (name.to_owned(), ca.clone());
            run(&CertCommand::Renew { name, ca, out: to(), days }, &mut output)
        };
        renew("n1", Some(90)).unwrap();
        assert_eq!(days_left(), 90);
        renew("n1", None).unwrap();
        assert_eq!(days_left(), 365);
        assert_eq!(fs::read(out.join("node.key")).unwrap(), key);
        assert!(matches!(renew("n2", None), Err(Failure::NotDone(why)) if why.contains("for n1")));
        // The authority itself lasts ten years.
        assert!(
            matches!(renew("n1", Some(4000)), Err(Failure::NotDone(why)) if why.contains("--days"))
        );
        assert_eq!(days_left(), 365);
    }

    #[test]
    fn an_authority_is_never_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let mut output = Output::new(purlin_command::OutputForm::Text);
        let command = CertCommand::NewCa { cluster: "shop".to_owned(), out: dir.path().to_owned() };
        run(&command, &mut output).unwrap();
        let before = fs::read(dir.path().join("ca.key")).unwrap();
        assert!(matches!(run(&command, &mut output), Err(Failure::NotDone(_))));
        assert_eq!(before, fs::read(dir.path().join("ca.key")).unwrap());
    }
}
