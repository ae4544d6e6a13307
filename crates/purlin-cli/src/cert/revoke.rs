//! `purlin cert revoke`: adds nodes or single certificates to the authority's revocation list.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use purlin::{
    core::{NodeName, WallTime},
    net::{RevocationList, Revoke, certs::date},
};
use purlin_command::{CommandResult, Failure, Output, files};
use serde_json::{Value, json};

use super::{authority, now};

/// The list in the authority's directory. A node watches the same name beside `tls.ca`.
const LIST: &str = "crl.pem";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Signs a new revocation list, crl.pem, in the authority's directory. Copy it beside tls.ca on any one
node. That node passes it to all others within seconds, and they disconnect from the revoked node.

A revocation cannot be undone. To use the name again, run `purlin cert issue` afterwards.

Examples:
  purlin cert revoke n3 --ca ca
  purlin cert revoke eu--n3 --ca cells-ca    # n3 as a gateway of the cell eu
  purlin cert revoke --cert old/node.pem --ca ca
  purlin cert show ca/crl.pem")]
pub(crate) struct RevokeArgs {
    /// Nodes whose certificates, issued until now, are all revoked
    #[arg(value_name = "NAME", required_unless_present = "cert")]
    names: Vec<String>,
    /// Revoke only the certificate in this file, by its serial number; may be repeated
    #[arg(long, value_name = "FILE")]
    cert: Vec<PathBuf>,
    /// Directory of the certificate authority
    #[arg(long, value_name = "DIR", default_value = "ca")]
    ca: PathBuf,
}

pub(super) fn run(args: &RevokeArgs, output: &mut Output) -> CommandResult {
    let names: Vec<_> = args.names.iter().map(|name| node_name(name)).collect::<Result<_, _>>()?;
    let certificates = args.cert.iter().map(|file| files::read_text(file));
    let certificates: Vec<_> = certificates.collect::<Result<_, _>>().map_err(Failure::NotDone)?;
    let by_serial = certificates.iter().map(|pem| Revoke::Certificate(pem));
    let targets: Vec<_> = names.iter().map(Revoke::Node).chain(by_serial).collect();
    let (authority, path) = (authority(&args.ca)?, args.ca.join(LIST));
    let cannot_write =
        |error| Failure::NotDone(format!("cannot write {}: {error}", path.display()));
    // Two commands at once would each write a list without the other's entries.
    let lock = fs::File::open(args.ca.join("ca.key")).map_err(cannot_write)?;
    lock.lock().map_err(cannot_write)?;
    let lists = RevocationList::read(&path).map_err(Failure::not_done)?;
    let lists = authority.revoke(lists, &targets, now()).map_err(Failure::not_done)?;
    let text: String = lists.iter().map(RevocationList::to_pem).collect();
    // Write through a symbolic link instead of replacing it.
    let target = fs::canonicalize(&path).unwrap_or_else(|_| path.clone());
    files::write(&target, text.as_bytes(), files::Access::Public).map_err(cannot_write)?;
    // Certificates have whole seconds, so one that is issued within this second is revoked too.
    std::thread::sleep(Duration::from_millis(1000 - now().as_millis() % 1000));
    if output.is_json() {
        return output.json(&json!({ "wrote": [path], "lists": documents(&lists) }));
    }
    output.line(&format!("wrote {}", path.display()))?;
    print(&lists, output)?;
    output.note("Copy it beside tls.ca on any one node, which passes it to all others.");
    match args.names.first().filter(|_| !args.names.iter().any(|name| name.contains("--"))) {
        Some(name) => output.note(&format!(
            "This revokes no gateway of a cell: for that, revoke CELL--{name} with the federation's authority."
        )),
        None => output.note("For a gateway of a cell, copy it beside cells.ca on any other gateway."),
    }
    output.note("The revoked node still has the gossip key: if it was stolen, replace that too.");
    Ok(())
}

fn node_name(name: &str) -> Result<NodeName, Failure> {
    NodeName::parse(name).map_err(|error| match Path::new(name).is_file() {
        true => Failure::Usage("NAME is a node's name: pass a certificate with --cert".to_owned()),
        false => Failure::Usage(error.to_string()),
    })
}

/// Refuses to renew a revoked certificate, because the new one would be for the same key.
pub(super) fn refuse_renewal(ca: &Path, file: &Path, certificate: &str) -> CommandResult {
    let lists = RevocationList::read(&ca.join(LIST)).map_err(Failure::not_done)?;
    match lists.iter().find_map(|list| list.revokes(certificate)) {
        Some(at) => Err(Failure::NotDone(format!(
            "{} was revoked on {}, and a renewal would keep its key: use `purlin cert issue`",
            file.display(),
            date(at)
        ))),
        None => Ok(()),
    }
}

/// Prints the revocation lists in `file`.
pub(super) fn show(file: &Path, output: &mut Output) -> CommandResult {
    let lists = RevocationList::read(file).map_err(Failure::not_done)?;
    if output.is_json() {
        return output.json(&json!({ "lists": documents(&lists) }));
    }
    print(&lists, output)
}

fn print(lists: &[RevocationList], output: &mut Output) -> CommandResult {
    for list in lists {
        output.line(&format!("issuer   {}", list.issuer()))?;
        output.line(&format!("signed   {}", date(list.issued_at())))?;
        for (name, at) in list.nodes() {
            output
                .line(&format!("revoked  node {name}, certificates issued until {}", date(at)))?;
        }
        for (serial, at) in list.serials() {
            output.line(&format!("revoked  serial {serial}, on {}", date(at)))?;
        }
    }
    Ok(())
}

fn documents(lists: &[RevocationList]) -> Vec<Value> {
    let entry =
        |key: &str, id: &str, at: WallTime| json!({ key: id, "revoked_at_ms": at.as_millis() });
    let document = |list: &RevocationList| {
        let nodes = list.nodes().map(|(name, at)| entry("node", name, at));
        let serials = list.serials().map(|(serial, at)| entry("serial", &serial, at));
        json!({
            "issuer": list.issuer(),
            "signed_at_ms": list.issued_at().as_millis(),
            "revoked": nodes.chain(serials).collect::<Vec<_>>(),
        })
    };
    lists.iter().map(document).collect()
}
