//! Checks the packages, the unit file and the Dockerfile with their own tools.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::{Packages, Release, Skip, remove_dir, write};
use crate::checkout::{Checkout, Failure, capture, on_path, run as execute};

/// Update manually. A new version may add lints, and CI must not start failing without a commit.
const DOCKERFILE_UTILS: &str = "0.16.3";

/// A setting for each optional feature of the binary. A binary without the feature refuses it.
const OPTIONAL: &[(&str, &str)] = &[
    ("PURLIN_DISCOVERY__ETCD_ENDPOINTS", "http://etcd.invalid:2379"),
    ("PURLIN_DISCOVERY__POSTGRES_URL_FILE", "/dev/null"),
    ("PURLIN_DISCOVERY__REDIS_URL_FILE", "/dev/null"),
];

/// A work file that needs the features `kafka-tls`, `nats` and `rabbitmq`.
const CONNECTORS: &str = "[pipelines.probe]
source = { kafka = 'probe', brokers = 'kafka.invalid:9093', tls = true }
sinks = [{ nats = 'probe', url = 'nats://nats.invalid' }, { rabbitmq = 'probe', url = 'amqp://rabbitmq.invalid' }]
";

/// Checks that `binary` has the optional features. Every build of `purlin-cli` writes to one path.
pub(super) fn features(binary: &Path) -> Result<(), Failure> {
    let work = binary.with_file_name("features.toml");
    write(&work, CONNECTORS)?;
    let work = work.to_string_lossy();
    for (variable, value) in OPTIONAL.iter().copied().chain([("PURLIN_WORK__FILE", &*work)]) {
        let mut show = Command::new(binary);
        show.env_clear().env(variable, value).args(["config", "check", "--name", "probe"]);
        let shown = show.output().map_err(super::cannot("run", binary))?;
        let printed = [shown.stdout, shown.stderr].concat();
        let printed = String::from_utf8_lossy(&printed);
        let is_lack = |line: &&str| {
            line.contains("needs the feature \"") || line.contains("lacks the connector")
        };
        if let Some(line) = printed.lines().find(is_lack) {
            return Err(Failure(format!("{} lacks a feature: {line}", binary.display())));
        }
    }
    Ok(())
}

/// Checks the content of the packages.
pub(super) fn files(
    release: &Release<'_>,
    packages: &Packages,
    skip: Skip<'_>,
) -> Result<(), Failure> {
    execute(Command::new("sha256sum").args(["--check", "SHA256SUMS"]).current_dir(&packages.dir))?;
    let unpacked = packages.dir.join("unpacked");
    let mut tar = Command::new("tar");
    tar.args(["--extract", "--strip-components=1", "--one-top-level=unpacked", "--file"]);
    execute(tar.arg(&packages.archive).current_dir(&packages.dir))?;
    installed_files(release, &unpacked)?;
    unit(&unpacked, skip)?;
    remove_dir(&unpacked)?;
    match &packages.deb {
        Some(deb) => {
            execute(Command::new("dpkg-deb").arg("--extract").arg(deb).arg(&unpacked))?;
            installed_files(release, &unpacked.join("usr"))?;
            remove_dir(&unpacked)?;
        }
        None => skip("deb", "the Debian package: dpkg-deb or dpkg-shlibdeps is missing".to_owned()),
    }
    Ok(())
}

/// Checks that the binary below `prefix` runs, accepts the example configuration, and has its man
/// page and completions.
fn installed_files(release: &Release<'_>, prefix: &Path) -> Result<(), Failure> {
    let mut show = Command::new(prefix.join("bin/purlin"));
    show.env_clear().args(["config", "show", "--config"]);
    capture(show.arg(prefix.join("share/doc/purlin/examples/purlin.toml")))?;
    let page = capture(Command::new("zcat").arg(prefix.join("share/man/man1/purlin-node.1.gz")))?;
    if !page.contains(&release.version) {
        return Err(Failure(format!("purlin-node(1) does not name version {}", release.version)));
    }
    let completions = prefix.join("share/bash-completion/completions/purlin");
    execute(Command::new("bash").arg("-n").arg(completions))
}

fn unit(prefix: &Path, skip: Skip<'_>) -> Result<(), Failure> {
    if !on_path("systemd-analyze") {
        skip("unit-file", "the unit file: systemd-analyze is missing".to_owned());
        return Ok(());
    }
    // The program must exist, and it is not installed here.
    let unit = prefix.join("lib/systemd/system/purlin.service");
    let start = format!("ExecStart=\"{}\"", prefix.join("bin/purlin").display());
    write(&unit, &crate::docs::read(&unit)?.replace("ExecStart=purlin", &start))?;
    let verified = Command::new("systemd-analyze").args(["verify", "--man=no"]).arg(&unit).output();
    let verified = verified.map_err(Failure::new)?;
    // An unknown setting is only a warning. Warnings about this machine's units do not count.
    let warnings = String::from_utf8_lossy(&verified.stderr);
    if !verified.status.success() || warnings.contains("purlin.service") {
        return Err(Failure(format!("systemd-analyze verify: {}", warnings.trim())));
    }
    println!("systemd-analyze accepts the unit");
    Ok(())
}

pub(super) fn dockerfile(checkout: &Checkout, skip: Skip<'_>) -> Result<(), Failure> {
    let linter = match dockerfile_linter(checkout) {
        Ok(linter) => linter,
        Err(Failure(why)) => {
            skip("dockerfile", format!("the Dockerfile: cannot install dockerfile-utils: {why}"));
            return Ok(());
        }
    };
    // The linter exits with 0 after warnings, so any output is a failure.
    let findings = Command::new(linter).arg("lint").current_dir(&checkout.root).output();
    let findings = findings.map_err(Failure::new)?;
    let printed = [findings.stdout, findings.stderr].concat();
    let printed = String::from_utf8_lossy(&printed);
    if !findings.status.success() || !printed.trim().is_empty() {
        return Err(Failure(format!("dockerfile-utils lint: {}", printed.trim())));
    }
    println!("dockerfile-utils accepts the Dockerfile");
    Ok(())
}

/// Returns the linter, installed into the target directory unless it is already there.
fn dockerfile_linter(checkout: &Checkout) -> Result<PathBuf, Failure> {
    let root = checkout.target().join(format!("dockerfile-utils-{DOCKERFILE_UTILS}"));
    let linter = root.join("node_modules/.bin/dockerfile-utils");
    if !linter.exists() {
        let mut install = Command::new("npm");
        install.args(["install", "--ignore-scripts", "--no-audit", "--no-fund", "--prefix"]);
        crate::tools::download(
            install.arg(&root).arg(format!("dockerfile-utils@{DOCKERFILE_UTILS}")),
        )?;
    }
    Ok(linter)
}

/// Builds the container image and runs it, if a container engine works here.
pub(super) fn image(release: &Release<'_>, skip: Skip<'_>) -> Result<(), Failure> {
    let works = |engine: &&str| capture(Command::new(engine).arg("info")).is_ok();
    let Some(engine) = ["docker", "podman"].into_iter().find(works) else {
        skip(
            "image",
            "building the container image: neither docker nor podman works here".to_owned(),
        );
        return Ok(());
    };
    let tag = format!("purlin:{}", release.version);
    execute(Command::new(engine).args(["build", "--tag", &tag]).arg(&release.checkout.root))?;
    execute(Command::new(engine).args(["run", "--rm", "--network=none", &tag, "--version"]))
}
