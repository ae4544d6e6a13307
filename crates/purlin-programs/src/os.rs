//! System calls for the guard and its launcher process.
//!
//! The blocking calls here never run in the node, so a hung name service or file server stalls only
//! one guard.

use std::{
    ffi::CString,
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use nix::{
    errno::Errno,
    sys::{
        signal::{Signal, kill, killpg},
        wait::{WaitPidFlag, WaitStatus, waitpid},
    },
    unistd::{Gid, Group, Pid, Uid, User},
};

use crate::wire::Limits;

/// Maximum rounds of killing leftover processes, `ROUND` apart. Bounded so that a fork bomb cannot
/// delay the exit forever.
const ROUNDS: u32 = 500;
const ROUND: Duration = Duration::from_millis(10);

/// Makes this process the subreaper of the program's orphans, so that it can kill them.
pub(crate) fn adopt_orphans() {
    #[cfg(target_os = "linux")]
    // Fails on old kernels. Then only the program's process group is killed.
    nix::sys::prctl::set_child_subreaper(true).ok();
}

/// Asks the kernel to kill this process when `parent` exits. Call it after changing user, which
/// clears the setting.
pub(crate) fn exit_with_parent(parent: i32) -> Result<(), String> {
    #[cfg(target_os = "linux")]
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)
        .map_err(|error| format!("cannot set the parent-death signal: {error}"))?;
    // The parent may have exited before the signal was set.
    if nix::unistd::getppid() == Pid::from_raw(parent) {
        Ok(())
    } else {
        Err("the guard process has exited".to_owned())
    }
}

/// Waits for `program` to exit without reaping it, so that its pid cannot be reused. Reaps any
/// other child that exits meanwhile.
pub(crate) fn wait_until_ended(program: Pid) {
    #[cfg(target_os = "linux")]
    loop {
        use nix::sys::wait::{Id, waitid};
        let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
        match waitid(Id::All, flags).map(|status| status.pid()) {
            Ok(Some(pid)) if pid == program => return,
            Ok(Some(orphan)) => drop(waitpid(orphan, None)),
            Ok(None) | Err(Errno::EINTR) => {}
            // There is nothing to wait for any more.
            Err(_) => return,
        }
    }
    #[cfg(not(target_os = "linux"))]
    let _ = program;
}

/// Waits up to `limit` until the descendants of the exited `program` have exited, or `is_killed`.
/// Does not reap `program`.
pub(crate) fn wait_for_orphans(program: Pid, limit: Duration, is_killed: &dyn Fn() -> bool) {
    for _ in 0..limit.as_millis() / ROUND.as_millis() {
        let mut orphans = own_children();
        orphans.retain(|orphan| *orphan != program);
        if orphans.is_empty() || is_killed() {
            return;
        }
        for orphan in orphans {
            waitpid(orphan, Some(WaitPidFlag::WNOHANG)).ok();
        }
        thread::sleep(ROUND);
    }
}

/// Sends `signal` to `group`, and resumes stopped processes so that they can handle it.
pub(crate) fn signal_group(group: Pid, signal: Signal) {
    // The group may already be empty.
    killpg(group, signal).ok();
    if signal != Signal::SIGKILL {
        killpg(group, Signal::SIGCONT).ok();
    }
}

/// Kills all children of this process, including orphans adopted as a result. Returns the number
/// killed.
pub(crate) fn kill_orphans() -> u32 {
    let mut killed = 0;
    for _ in 0..ROUNDS {
        for orphan in own_children() {
            kill(orphan, Signal::SIGKILL).ok();
        }
        loop {
            match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::Signaled(_, Signal::SIGKILL, _)) => killed += 1,
                Ok(WaitStatus::StillAlive) | Err(Errno::EINTR) => break,
                Ok(_) => {}
                Err(_no_child_left) => return killed,
            }
        }
        thread::sleep(ROUND);
    }
    killed
}

/// Lists this process's children. Empty if the kernel does not provide the list in `/proc`.
fn own_children() -> Vec<Pid> {
    let mut found = Vec::new();
    for task in fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
        let children = fs::read_to_string(task.path().join("children")).unwrap_or_default();
        found.extend(children.split_whitespace().filter_map(|pid| pid.parse::<i32>().ok()));
    }
    found.into_iter().map(Pid::from_raw).collect()
}

/// The user and group to run as.
#[derive(Debug)]
pub(crate) struct Account {
    uid: Uid,
    gid: Gid,
    /// The entry of the user database, if there is one.
    pub(crate) entry: Option<User>,
}

impl Account {
    /// Looks `text` up: `USER` or `USER:GROUP`, each a name or a number.
    pub(crate) fn find(text: &str) -> Result<Self, String> {
        let (user, group) = text.split_once(':').map_or((text, None), |(u, g)| (u, Some(g)));
        let lookup_failed = |error: Errno| format!("user {user:?} cannot be looked up: {error}");
        let (uid, entry) = match user.parse().map(Uid::from_raw) {
            Ok(uid) => (uid, User::from_uid(uid).map_err(lookup_failed)?),
            Err(_) => {
                let entry = User::from_name(user).map_err(lookup_failed)?;
                let entry = entry.ok_or_else(|| format!("there is no user {user:?} here"))?;
                (entry.uid, Some(entry))
            }
        };
        let gid = match (group, &entry) {
            (Some(group), _) => find_group(group)?,
            (None, Some(entry)) => entry.gid,
            (None, None) => {
                return Err(format!(
                    "user {user} is not in the user database, so its group must be given, as in {user}:{user}"
                ));
            }
        };
        Ok(Self { uid, gid, entry })
    }

    /// Switches this process to the account.
    pub(crate) fn switch_to(&self) -> Result<(), String> {
        let (uid, gid) = (nix::unistd::geteuid(), nix::unistd::getegid());
        if (uid, gid) == (self.uid, self.gid) {
            return Ok(());
        }
        if !uid.is_root() {
            return Err(format!(
                "cannot run as user {}: this node runs as user {uid}, and only root can change that",
                self.uid
            ));
        }
        self.leave_root().map_err(|error| format!("cannot run as user {}: {error}", self.uid))
    }

    #[cfg(not(target_vendor = "apple"))]
    fn leave_root(&self) -> nix::Result<()> {
        use nix::unistd::{initgroups, setgid, setgroups, setuid};
        let name = self.entry.as_ref().and_then(|entry| CString::new(&*entry.name).ok());
        match name {
            Some(name) => initgroups(&name, self.gid)?,
            None => setgroups(&[self.gid])?,
        }
        setgid(self.gid)?;
        // Drop root last: the calls above require it.
        setuid(self.uid)
    }

    #[cfg(target_vendor = "apple")]
    fn leave_root(&self) -> nix::Result<()> {
        Err(Errno::ENOTSUP)
    }
}

/// Creates a file that is deleted when it is closed. It is in memory, because a container may have no
/// writable directory.
#[cfg(target_os = "linux")]
pub(crate) fn unnamed_file() -> io::Result<fs::File> {
    use nix::sys::memfd::{MFdFlags, memfd_create};
    Ok(memfd_create("input", MFdFlags::MFD_CLOEXEC)?.into())
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn unnamed_file() -> io::Result<fs::File> {
    let (file, path) = nix::unistd::mkstemp("/tmp/purlin-input-XXXXXX")?;
    fs::remove_file(path)?;
    Ok(file.into())
}

fn find_group(text: &str) -> Result<Gid, String> {
    if let Ok(gid) = text.parse() {
        return Ok(Gid::from_raw(gid));
    }
    let found = Group::from_name(text)
        .map_err(|error| format!("group {text:?} cannot be looked up: {error}"))?;
    found.map(|group| group.gid).ok_or_else(|| format!("there is no group {text:?} here"))
}

/// Limits the address space of this process and of each of its descendants.
pub(crate) fn limit_address_space(bytes: u64) -> Result<(), String> {
    use nix::sys::resource::{Resource, setrlimit};
    setrlimit(Resource::RLIMIT_AS, bytes, bytes)
        .map_err(|error| format!("memory cannot be limited to {bytes} bytes: {error}"))
}

/// A cgroup of one program, in which its limits hold for all its processes together.
#[derive(Debug)]
pub(crate) struct Cgroup(PathBuf);

impl Cgroup {
    /// Creates the cgroup and sets `limits`. First removes any cgroup that a killed guard of `name`
    /// left behind, with its processes.
    pub(crate) fn make(base: &Path, name: &str, limits: &Limits) -> Result<Self, String> {
        sweep(base, name);
        let dir = base.join(format!("{name}@{}", std::process::id()));
        let refused = |what: &str, error: io::Error| {
            format!("cgroup {}: cannot {what}: {error}", dir.display())
        };
        fs::create_dir(&dir).map_err(|error| refused("create it", error))?;
        let group = Self(dir.clone());
        let set = |file: &str, value: String| {
            // Never create the file: if it is missing, the controller is disabled.
            let opened = fs::OpenOptions::new().write(true).open(dir.join(file));
            opened
                .and_then(|mut file| file.write_all(value.as_bytes()))
                .map_err(|error| refused(&format!("write {value:?} to {file}"), error))
        };
        let done = limits.memory_max.map_or(Ok(()), |bytes| set("memory.max", bytes.to_string()));
        let done = done.and_then(|()| match limits.cpu_millis {
            // The quota of each period of 100 ms, in microseconds.
            Some(millis) => set("cpu.max", format!("{} 100000", u64::from(millis) * 100)),
            None => Ok(()),
        });
        match done {
            Ok(()) => Ok(group),
            Err(error) => {
                group.remove();
                Err(error)
            }
        }
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.0
    }

    /// Kills the cgroup's processes and removes it.
    pub(crate) fn remove(&self) {
        end_cgroup(&self.0);
    }
}

/// Moves this process into `dir`.
pub(crate) fn join_cgroup(dir: &str) -> Result<(), String> {
    fs::write(Path::new(dir).join("cgroup.procs"), "0")
        .map_err(|error| format!("cgroup {dir}: cannot enter it: {error}"))
}

fn sweep(base: &Path, name: &str) {
    for entry in fs::read_dir(base).into_iter().flatten().flatten() {
        let file_name = entry.file_name();
        let guard = file_name.to_str().and_then(|text| text.rsplit_once('@'));
        let Some((owner, guard)) = guard else { continue };
        let has_exited = guard.parse().is_ok_and(|pid| kill(Pid::from_raw(pid), None).is_err());
        if owner == name && has_exited {
            end_cgroup(&entry.path());
        }
    }
}

fn end_cgroup(dir: &Path) {
    for _ in 0..ROUNDS {
        // Older kernels lack `cgroup.kill`. There the guard relies on its own signals.
        let kill = fs::OpenOptions::new().write(true).open(dir.join("cgroup.kill"));
        drop(kill.and_then(|mut kill| kill.write_all(b"1")));
        match fs::remove_dir(dir) {
            Err(error) if error.raw_os_error() == Some(Errno::EBUSY as i32) => thread::sleep(ROUND),
            Ok(()) | Err(_) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_are_found_by_name_or_number() {
        let root = Account::find("root").unwrap();
        assert_eq!((root.uid.as_raw(), root.gid.as_raw()), (0, 0));
        assert_eq!(Account::find("0").unwrap().entry.unwrap().name, "root");
        let unlisted = Account::find("3999999999:7").unwrap();
        assert_eq!((unlisted.uid.as_raw(), unlisted.gid.as_raw()), (3_999_999_999, 7));
    }

    #[test]
    fn an_unknown_account_is_refused_with_the_reason() {
        for (bad, text) in [
            ("3999999999", "its group must be given"),
            ("no-such-user", "there is no user"),
            ("root:no-such-group", "there is no group"),
        ] {
            assert!(Account::find(bad).unwrap_err().contains(text), "{bad}");
        }
    }

    #[test]
    fn a_failed_cgroup_setup_leaves_no_directory() {
        let base = tempfile::tempdir().unwrap();
        let limits = Limits { memory_max: Some(1 << 20), ..Limits::default() };
        let error = Cgroup::make(base.path(), "job", &limits).unwrap_err();
        assert!(error.contains("memory.max"), "{error}");
        assert_eq!(fs::read_dir(base.path()).unwrap().count(), 0);
        let missing = base.path().join("missing");
        let error = Cgroup::make(&missing, "job", &limits).unwrap_err();
        assert!(error.contains("cannot create it"), "{error}");
    }
}
