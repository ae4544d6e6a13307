//! Arguments of `purlin cert`.

use std::path::PathBuf;

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum CertCommand {
    /// Create a certificate authority: ca.pem and ca.key
    NewCa {
        /// Cluster name
        #[arg(long, value_name = "NAME", default_value = "purlin")]
        cluster: String,
        /// Directory for the two files
        #[arg(long, value_name = "DIR", default_value = "ca")]
        out: PathBuf,
    },
    /// Issue a certificate for one node: node.pem and node.key
    Issue {
        /// The node's name
        name: String,
        /// Directory of the certificate authority
        #[arg(long, value_name = "DIR", default_value = "ca")]
        ca: PathBuf,
        /// Directory for the two files [default: the node's name]
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
        /// Validity in days [default: 365, or until the authority expires]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        days: Option<u32>,
    },
    /// Renew a node's certificate, keeping its private key
    #[command(after_help = "\
The new certificate replaces the old one in its file. A running node reads it within seconds.

Examples:
  purlin cert renew n1 --ca ca
  purlin cert renew n1 --ca ca --out /etc/purlin --days 90")]
    Renew {
        /// The node's name
        name: String,
        /// Directory of the certificate authority
        #[arg(long, value_name = "DIR", default_value = "ca")]
        ca: PathBuf,
        /// Directory of the certificate, node.pem [default: the node's name]
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
        /// Validity in days [default: 365, or until the authority expires]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        days: Option<u32>,
    },
    /// Revoke the certificates of a node: crl.pem
    Revoke(crate::cert::RevokeArgs),
    /// Generate a gossip key
    GossipKey {
        /// File for the key
        #[arg(long, value_name = "FILE", default_value = "gossip.key")]
        out: PathBuf,
    },
    /// Print a certificate's subject, names and validity period, or a revocation list
    Show {
        /// PEM file
        file: PathBuf,
    },
}
