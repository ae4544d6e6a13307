//! DNS names and record types. Available without the `dns` feature, for configuration and errors.

use std::{fmt, str::FromStr};

use super::{DiscoveryError, SeedAddr, seed::check_host};

/// A DNS name to look up.
///
/// Written `host:port` (the A and AAAA records of the host, each with that port) or `srv:name` (the
/// targets and ports of a service, such as `srv:_purlin._tcp.example.org`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DnsName {
    /// A and AAAA records.
    Host(SeedAddr),
    /// SRV records, and then A and AAAA records of their targets.
    Service(String),
}

impl FromStr for DnsName {
    type Err = DiscoveryError;

    fn from_str(text: &str) -> Result<Self, DiscoveryError> {
        let bad = |reason: &str| DiscoveryError::DnsName {
            text: text.to_owned(),
            reason: reason.to_owned(),
        };
        match text.strip_prefix("srv:") {
            Some(name) => {
                check_host(name).map_err(bad)?;
                Ok(Self::Service(name.to_owned()))
            }
            None => Ok(Self::Host(SeedAddr::parse(text).map_err(bad)?)),
        }
    }
}

impl fmt::Display for DnsName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host(seed) => seed.fmt(f),
            Self::Service(name) => write!(f, "srv:{name}"),
        }
    }
}

/// A record type that is looked up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DnsRecord {
    /// IPv4 addresses.
    A,
    /// IPv6 addresses.
    Aaaa,
    /// Hosts and ports of a service.
    Srv,
}

impl fmt::Display for DnsRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::A => "A",
            Self::Aaaa => "AAAA",
            Self::Srv => "SRV",
        })
    }
}
