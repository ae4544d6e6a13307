//! The programs that tests run, and their installation.
//!
//! A test skips if its program is missing. The suite sets a variable for each program that it has
//! found, which turns a skip into a failure.

use std::env;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;

use crate::checkout::{Checkout, Failure, capture};
use crate::packages::{self, ETCD, GO, NATS, POSTGRES, Package, RABBITMQ};
use crate::{namespaces, tools};

/// The requirements of one group of tests.
struct Need {
    /// What is not checked if the requirements are missing.
    checks: &'static str,
    /// The environment variable that forbids these tests to skip.
    variable: &'static str,
    debian: &'static [Package],
    /// Packages of conda-forge with their versions, for programs that Debian lacks.
    conda: &'static [&'static str],
    /// Installs other programs, and returns their folders. They hide older programs of the same names.
    tools: fn(&Checkout) -> Result<Vec<PathBuf>, Failure>,
    /// Checks that the installed programs work on this machine.
    probe: fn() -> Result<(), Failure>,
}

impl Need {
    /// The name for `--allow-unchecked`, such as `client-tools`.
    fn name(&self) -> String {
        let name = self.variable.trim_start_matches("PURLIN_").trim_end_matches("_REQUIRED");
        name.to_lowercase().replace('_', "-")
    }
}

const fn need(checks: &'static str, variable: &'static str, debian: &'static [Package]) -> Need {
    Need { checks, variable, debian, conda: &[], tools: |_| Ok(Vec::new()), probe: || Ok(()) }
}

const NEEDS: &[Need] = &[
    Need {
        probe: namespaces::available,
        ..need("tests in network namespaces", "PURLIN_NAMESPACES_REQUIRED", &packages::NAMESPACES)
    },
    Need {
        probe: || capture(Command::new("chromium").arg("--version")).map(drop),
        ..need(
            "pages in a browser",
            "PURLIN_BROWSER_REQUIRED",
            &[Package { program: "chromium", package: "chromium" }],
        )
    },
    Need {
        probe: || {
            capture(Command::new("losetup").arg("--find")).and_then(|_| namespaces::available())
        },
        ..need("power cuts on a loop device", "PURLIN_POWER_CUTS_REQUIRED", &packages::LOOP_DISKS)
    },
    need("histories with Porcupine", "PURLIN_PORCUPINE_REQUIRED", &[GO]),
    need("tests with a real etcd", "PURLIN_ETCD_REQUIRED", &[ETCD]),
    need("tests with a real PostgreSQL", "PURLIN_POSTGRES_REQUIRED", &[POSTGRES]),
    need("pipelines with a real RabbitMQ", "PURLIN_RABBITMQ_REQUIRED", &[RABBITMQ]),
    need("pipelines with a real NATS", "PURLIN_NATS_REQUIRED", &[NATS]),
    need(
        "PostgreSQL behind a real PgBouncer",
        "PURLIN_PGBOUNCER_REQUIRED",
        &[Package { program: "pgbouncer", package: "pgbouncer" }],
    ),
    need(
        "discovery through a real Redis",
        "PURLIN_REDIS_REQUIRED",
        &[Package { program: "redis-server", package: "redis-server" }],
    ),
    Need {
        conda: &["consul=1.7.3"],
        ..need("discovery through a real Consul", "PURLIN_CONSUL_REQUIRED", &[])
    },
    Need {
        conda: &["kubernetes-server=1.34.3", "kubernetes-client=1.34.3", "kubernetes-helm=4.2.0"],
        ..need(
            "discovery and the Helm chart on a real Kubernetes API server",
            "PURLIN_KUBERNETES_REQUIRED",
            &[ETCD, Package { program: "curl", package: "curl" }],
        )
    },
    need(
        "tests with real Elixir nodes",
        "PURLIN_ELIXIR_REQUIRED",
        &[Package { program: "elixir", package: "elixir" }],
    ),
    need(
        "the Prometheus rules",
        "PURLIN_PROMTOOL_REQUIRED",
        &[Package { program: "promtool", package: "prometheus" }],
    ),
    Need {
        tools: tools::for_scripts,
        ..need("the Python and TypeScript clients", "PURLIN_CLIENT_TOOLS_REQUIRED", &[])
    },
];

/// The name of the check with [`OTP_RELEASES`].
const OTP: &str = "otp-releases";
/// The releases of Erlang that are tested beside Debian's. They stay off the `PATH`.
const OTP_RELEASES: [&str; 3] =
    ["erlang=27.3.4 elixir=1.18.4", "erlang=28.5 elixir=1.19.5", "erlang=29.0.1 elixir=1.19.5"];

/// The result of [`install`].
#[derive(Debug, Default)]
pub(crate) struct Installed {
    /// The variables to set for the tests.
    pub(crate) environment: Vec<(&'static str, OsString)>,
    /// What cannot be checked on this machine, each with its name and its reason.
    pub(crate) skipped: Vec<(String, String)>,
}

/// Installs what is missing, as far as this machine allows, except what only the checks `unchanged` need.
pub(crate) fn install(checkout: &Checkout, unchanged: &[&str]) -> Installed {
    // One call of apt-get is faster than several. If it fails, the loop finds out what is missing.
    let all: Vec<Package> = NEEDS.iter().flat_map(|need| need.debian).copied().collect();
    drop(packages::ensure(&all));
    let mut installed = Installed::default();
    let mut path: Vec<_> = env::split_paths(&env::var_os("PATH").unwrap_or_default()).collect();
    for need in NEEDS.iter().filter(|need| !unchanged.contains(&need.name().as_str())) {
        let result = packages::ensure(need.debian).and_then(|()| {
            for package in need.conda {
                path.push(tools::from_conda(checkout, package)?);
            }
            path.splice(..0, (need.tools)(checkout)?);
            (need.probe)()
        });
        match result {
            Ok(()) => installed.environment.push((need.variable, "1".into())),
            Err(Failure(why)) => {
                installed.skipped.push((need.name(), format!("{}: {why}", need.checks)))
            }
        }
    }
    let releases = if unchanged.contains(&OTP) { &[][..] } else { &OTP_RELEASES };
    match releases.iter().map(|it| tools::from_conda(checkout, it)).collect::<Result<Vec<_>, _>>() {
        Ok(folders) if folders.is_empty() => {}
        Ok(folders) => installed
            .environment
            .extend(env::join_paths(folders).map(|it| ("PURLIN_OTP_RELEASES", it))),
        Err(Failure(why)) => {
            installed.skipped.push((OTP.to_owned(), format!("OTP 27 to 29: {why}")))
        }
    }
    installed.environment.extend(env::join_paths(path).map(|path| ("PATH", path)));
    installed
}
