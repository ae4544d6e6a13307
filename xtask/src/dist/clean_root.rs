//! Boots a clean Debian root with systemd-nspawn, and runs `clean_root.sh` in it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::{Packages, Skip, cannot, copy, remove_dir, write};
use crate::checkout::{Checkout, Failure, capture, run as execute};
use crate::packages::{self, Package};

const TOOLS: &[Package] = &[
    Package { program: "debootstrap", package: "debootstrap" },
    Package { program: "systemd-nspawn", package: "systemd-container" },
];

/// Runs the script after the boot, and powers the container off when it ends.
const UNIT: &str = "\
[Unit]
Requires=multi-user.target
After=multi-user.target
SuccessAction=poweroff
FailureAction=poweroff

[Service]
Type=oneshot
ExecStart=/bin/sh /check/script.sh
StandardOutput=file:/check/output
TimeoutStartSec=15min
";

/// The last line of the script.
const PASSED: &str = "all checks passed";

pub(super) fn check(
    checkout: &Checkout,
    packages: &Packages,
    skip: Skip<'_>,
) -> Result<(), Failure> {
    let Some(deb) = &packages.deb else { return Ok(()) };
    let clean = match clean_root(checkout) {
        Ok(clean) => clean,
        Err(Failure(why)) => {
            skip("clean-root", format!("installing the Debian package under systemd: {why}"));
            return Ok(());
        }
    };
    let root = clean.with_file_name("installed");
    remove_dir(&root)?;
    execute(Command::new("cp").arg("--archive").arg(&clean).arg(&root))?;
    copy(deb, &root.join("check/purlin.deb"))?;
    copy(&packages.archive, &root.join("check/purlin.tar.gz"))?;
    copy(&checkout.root.join("xtask/src/dist/clean_root.sh"), &root.join("check/script.sh"))?;
    write(&root.join("etc/systemd/system/check.service"), UNIT)?;
    println!("booting {}", root.display());
    let console = nspawn(&root).args(["--boot", "systemd.unit=check.service"]).output();
    let console = console.map_err(Failure::new)?;
    let Ok(output) = fs::read_to_string(root.join("check/output")) else {
        let console = [console.stdout, console.stderr].concat();
        return Err(Failure(format!("the boot failed:\n{}", String::from_utf8_lossy(&console))));
    };
    print!("{output}");
    if output.lines().last() != Some(PASSED) {
        return Err(Failure(format!("the package failed a check in {}", root.display())));
    }
    remove_dir(&root)
}

/// Returns a minimal root of this machine's release, whose C library the binary needs. It is kept
/// for later runs.
fn clean_root(checkout: &Checkout) -> Result<PathBuf, Failure> {
    if !packages::is_root() {
        return Err(Failure::new("debootstrap and systemd-nspawn need root"));
    }
    packages::ensure(TOOLS)?;
    let os = crate::docs::read(Path::new("/etc/os-release"))?;
    let suite = os.lines().find_map(|line| line.strip_prefix("VERSION_CODENAME="));
    let suite = suite.ok_or_else(|| Failure::new("/etc/os-release has no VERSION_CODENAME"))?;
    let root = checkout.target().join("debootstrap").join(suite);
    if !root.exists() {
        println!("running debootstrap for {suite}");
        let partial = root.with_file_name("partial");
        remove_dir(&partial)?;
        fs::create_dir_all(&partial).map_err(cannot("create", &partial))?;
        // In a mount namespace, so that an interrupted run leaves nothing mounted.
        let mut debootstrap = Command::new("unshare");
        debootstrap.args(["--mount", "debootstrap", "--variant=minbase", "--include=systemd,dbus"]);
        capture(debootstrap.arg(suite).arg(&partial))
            .map_err(|Failure(why)| Failure(format!("debootstrap failed: {why}")))?;
        fs::rename(&partial, &root).map_err(cannot("move", &partial))?;
    }
    capture(nspawn(&root).arg("true"))
        .map_err(|Failure(why)| Failure(format!("systemd-nspawn does not work here: {why}")))?;
    Ok(root)
}

/// Builds a command for a container that has only loopback, and needs no systemd on this machine.
fn nspawn(root: &Path) -> Command {
    let mut command = Command::new("systemd-nspawn");
    command.args(["--quiet", "--private-network", "--register=no", "--keep-unit"]);
    command.args(["--link-journal=no", "--console=pipe", "--directory"]).arg(root);
    command.stdin(Stdio::null());
    command
}
