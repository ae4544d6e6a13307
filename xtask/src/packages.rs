//! Installs the Debian packages that tests and benchmarks need.

use std::process::Command;

use crate::checkout::{Failure, capture, on_path};

/// A program, or the absolute path of a file, and the Debian package that provides it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Package {
    pub(crate) program: &'static str,
    pub(crate) package: &'static str,
}

pub(crate) const GO: Package = Package { program: "go", package: "golang-go" };
pub(crate) const NAMESPACES: [Package; 2] = [
    Package { program: "ip", package: "iproute2" },
    Package { program: "nft", package: "nftables" },
];
pub(crate) const LOOP_DISKS: [Package; 2] = [
    Package { program: "mkfs.ext4", package: "e2fsprogs" },
    Package { program: "xfs_io", package: "xfsprogs" },
];
pub(crate) const FOR_DRILLS: &[Package] =
    &[GO, NAMESPACES[0], NAMESPACES[1], LOOP_DISKS[0], LOOP_DISKS[1]];
pub(crate) const ETCD: Package = Package { program: "etcd", package: "etcd-server" };
pub(crate) const NATS: Package = Package { program: "nats-server", package: "nats-server" };
pub(crate) const RABBITMQ: Package =
    Package { program: "rabbitmq-server", package: "rabbitmq-server" };

/// Debian keeps the server itself outside the PATH.
pub(crate) const POSTGRES: Package = Package { program: "pg_ctlcluster", package: "postgresql" };

/// What the build of librdkafka needs besides a C compiler.
pub(crate) const FOR_KAFKA: &[Package] =
    &[Package { program: "make", package: "make" }, Package { program: "c++", package: "g++" }];

/// What the build of OpenSSL needs. Every Debian has the program `perl`, but not its modules.
pub(crate) const PERL: Package = Package { program: "prove", package: "perl" };

/// The system's OpenSSL, which saves the minutes of that build.
pub(crate) const OPENSSL: &[Package] = &[
    Package { program: "pkg-config", package: "pkg-config" },
    Package { program: "/usr/include/openssl/ssl.h", package: "libssl-dev" },
];

/// The systems that the benchmarks compare Purlin with.
pub(crate) const FOR_BENCHES: &[Package] = &[
    Package { program: "erl", package: "erlang-base" },
    NATS,
    ETCD,
    POSTGRES,
    // Also provides ra, RabbitMQ's Raft library.
    RABBITMQ,
    Package { program: "redis-server", package: "redis-server" },
];

/// Installs the missing packages of `wanted` with apt-get, as root or through passwordless sudo.
///
/// # Errors
/// One sentence naming the packages and why they could not be installed.
pub(crate) fn ensure(wanted: &[Package]) -> Result<(), Failure> {
    let missing = missing(wanted);
    if missing.is_empty() {
        return Ok(());
    }
    let names: Vec<&str> = missing.iter().map(|wanted| wanted.package).collect();
    let names_text = names.join(" ");
    let cannot = |why: String| {
        Failure(format!(
            "cannot install {names_text}: {why}; install by hand: apt-get install {names_text}"
        ))
    };
    if !on_path("apt-get") {
        return Err(cannot("this is not Debian or Ubuntu (no apt-get)".into()));
    }
    let prefix = elevation().ok_or_else(|| {
        cannot("neither root nor sudo without a password is available".to_owned())
    })?;
    println!("installing {names_text}");
    apt(prefix, &["update", "-qq"]).map_err(|Failure(why)| cannot(why))?;
    let mut arguments = vec!["install", "-qq", "-y", "--no-install-recommends"];
    arguments.extend(names);
    apt(prefix, &arguments).map_err(|Failure(why)| cannot(why))?;
    match self::missing(wanted).first() {
        None => Ok(()),
        Some(still) => Err(Failure(format!(
            "{} was installed but does not provide `{}`",
            still.package, still.program
        ))),
    }
}

/// As [`ensure`], but only prints a failure. The build may find what it needs under another name.
pub(crate) fn install_for_build(wanted: &[Package]) {
    if let Err(Failure(why)) = ensure(wanted) {
        println!("{why}");
    }
}

/// Returns the packages of `wanted` whose program is not installed.
pub(crate) fn missing(wanted: &[Package]) -> Vec<Package> {
    wanted.iter().copied().filter(|wanted| !on_path(wanted.program)).collect()
}

/// Whether this program runs as root.
pub(crate) fn is_root() -> bool {
    capture(Command::new("id").arg("-u")).is_ok_and(|id| id.trim() == "0")
}

/// Returns the prefix that runs a command as root, or `None` if that is not possible.
fn elevation() -> Option<&'static [&'static str]> {
    if is_root() {
        return Some(&[]);
    }
    let passwordless_sudo =
        on_path("sudo") && capture(Command::new("sudo").args(["-n", "true"])).is_ok();
    passwordless_sudo.then_some(&["sudo", "-n"])
}

fn apt(prefix: &[&str], arguments: &[&str]) -> Result<String, Failure> {
    let mut words = prefix.to_vec();
    // Through env(1), because sudo drops the environment it was given.
    words.extend(["env", "DEBIAN_FRONTEND=noninteractive", "apt-get"]);
    words.extend(arguments);
    capture(Command::new(words[0]).args(&words[1..])).map_err(|Failure(stderr)| {
        let last = stderr.lines().last().unwrap_or("no reason given");
        Failure(format!("apt-get {} failed: {last}", arguments[0]))
    })
}
