//! The operator: a script that follows the manual, and continues as soon as exit codes and readiness allow.
//!
//! It runs Purlin's real commands. It repeats a command that fails, and interrupts some as Ctrl-C would.

use std::time::Duration;

use futures_util::future::try_join_all;
use purlin::core::Rng;
use purlin_client::Request;
use serde_json::Value;
use tokio::time::timeout;

use crate::{
    checks,
    clients::Load,
    drill::Drill,
    schedule::Action,
    shop::{FOUNDERS, MACHINES, NAME, Release, TICKETS},
    site::{Change, Name},
};

const INTERRUPTED_CHANCE: f64 = 0.25;
const INTERRUPTED_WITHIN: Duration = Duration::from_millis(1_000);
/// The time after which the operator interrupts any command.
const COMMAND_WITHIN: Duration = Duration::from_secs(60);
const PROBE_WITHIN: Duration = Duration::from_secs(3);

type Done<T = ()> = Result<T, String>;

impl Drill {
    pub(crate) async fn act(&self, action: Action, rng: &mut Rng) -> Done {
        match action {
            Action::Restart => {
                let name = self.shuffled(rng)[0];
                self.drain(name).await?;
                self.restart(name, self.release_of(name), Change::Kill).await
            }
            Action::ReplaceDisk | Action::ReplaceAllDisks => {
                let count = if action == Action::ReplaceDisk { 1 } else { usize::MAX };
                // A scheduler replaces a machine without `purlin drain`, which could refuse.
                let drains = rng.chance(0.3);
                for name in self.shuffled(rng).into_iter().take(count) {
                    // A fault may have begun since the last step.
                    self.wait_until_ready().await?;
                    if drains {
                        self.drain(name).await?;
                    }
                    self.restart(name, self.release_of(name), Change::Wipe).await?;
                }
                Ok(())
            }
            Action::ReplaceMachine => self.replace_machine(rng).await,
            Action::LoseMajority => self.lose_majority(rng).await,
            Action::Restore => self.restore(rng).await,
            Action::Deploy => self.deploy(Release::Two, rng).await,
            Action::RollBack => self.deploy(Release::One, rng).await,
            Action::Backup => self.back_up(rng).await,
            Action::Reshard => {
                let _cluster = self.cluster.read().await;
                let line = format!("shards reshard {NAME} --count {}", 1 + rng.below(4));
                self.maybe_interrupted(&line, rng).await;
                self.repeat(&line, rng).await.map(drop)
            }
            other => unreachable!("{other} is a fault"),
        }
    }

    /// Starts the founders on empty disks.
    pub(crate) async fn found_cluster(&self, release: Release) -> Done {
        self.spare.replace(MACHINES.into_iter().filter(|it| !FOUNDERS.contains(it)).collect());
        for name in FOUNDERS {
            self.start(name, release).await?;
        }
        self.wait_until_ready().await
    }

    /// docs/operations/upgrade.md: one node after the other.
    pub(crate) async fn deploy(&self, release: Release, rng: &mut Rng) -> Done {
        self.release.set(release);
        for name in self.shuffled(rng).into_iter().filter(|it| self.release_of(it) != release) {
            self.drain(name).await?;
            self.restart(name, release, Change::Kill).await?;
        }
        Ok(())
    }

    async fn drain(&self, name: Name) -> Done {
        let drain = async || self.purlin(self.other_than(name), &format!("drain {name}")).await;
        self.until_ok("the drain", async || ok_if(drain().await, "already")).await
    }

    /// Stops a node with `change`, starts it again, and waits until the cluster is ready.
    async fn restart(&self, name: Name, release: Release, change: Change) -> Done {
        self.members.borrow_mut().insert(name, None);
        self.site.apply(name, change).await?;
        self.start(name, release).await?;
        self.wait_until_ready().await
    }

    /// docs/operations/nodes.md: the new node first, so that it can take over the votes.
    async fn replace_machine(&self, rng: &mut Rng) -> Done {
        let old = self.shuffled(rng)[0];
        self.add_machine().await?;
        self.wait_until_ready().await?;
        if rng.chance(0.5) {
            let line = format!("drain {old} --remove");
            let remove = async || self.purlin(self.other_than(old), &line).await;
            self.until_ok("the removal", async || ok_if(remove().await, "already")).await?;
        }
        self.discard(old).await?;
        self.forget(old).await?;
        self.wait_until_ready().await
    }

    /// docs/operations/lost-majority.md.
    async fn lose_majority(&self, rng: &mut Rng) -> Done {
        let (_cluster, mut lost) = (self.cluster.write().await, self.shuffled(rng));
        // The worst survivor is a node that has fallen behind.
        let behind = lost.iter().position(|it| Some(*it) == self.last_hit.get());
        let survivor = lost.swap_remove(behind.filter(|_| rng.chance(0.7)).unwrap_or(0));
        self.note(&format!("  only {survivor} survives"));
        for name in &lost {
            self.discard(name).await?;
        }
        self.record.borrow_mut().recovered.push(self.calm_at.get()..self.now() + PROBE_WITHIN);
        let groups = self.repeat("raft groups --output json", rng).await?;
        let groups: Value = serde_json::from_str(&groups).map_err(|error| error.to_string())?;
        let groups = groups["groups"].as_array().into_iter().flatten();
        let recover = async |group| {
            let line = format!("raft recover {group} --yes-lose");
            let attempt = async || ok_if(self.purlin(survivor, &line).await, "nothing is lost");
            self.until_ok(&line, attempt).await
        };
        // Each recovery takes several seconds.
        try_join_all(groups.filter_map(|group| group["name"].as_str()).map(recover)).await?;
        for _ in &lost {
            self.add_machine().await?;
        }
        for group in ["main", TICKETS] {
            let line = format!("raft members {group} --voters {}", self.running().join(","));
            self.repeat(&line, rng).await?;
        }
        for name in lost {
            self.forget(name).await?;
        }
        self.wait_until_ready().await
    }

    async fn back_up(&self, rng: &mut Rng) -> Done {
        let (_cluster, line) =
            (self.cluster.read().await, format!("backup {}", self.backup_file()));
        // An interrupted backup may have replaced the file. It is then newer than the time that is recorded.
        self.maybe_interrupted(&line, rng).await;
        let began = self.now();
        self.repeat(&line, rng).await?;
        self.backed_up_at.set(Some(began));
        Ok(())
    }

    /// docs/operations/backup.md: into a new cluster without workers or clients.
    async fn restore(&self, rng: &mut Rng) -> Done {
        if self.backed_up_at.get().is_none() {
            self.back_up(rng).await?;
            tokio::time::sleep(rng.jitter(Duration::from_secs(4))).await;
        }
        let _cluster = self.cluster.write().await;
        self.load.set(Load::None);
        for name in self.running() {
            self.discard(name).await?;
        }
        let since = self.backed_up_at.get().unwrap_or_default();
        self.found_cluster(Release::None).await?;
        self.record.borrow_mut().restored.push(since..self.now());
        let line = format!("restore {}", self.backup_file());
        let has_succeeded = match self.maybe_interrupted(&line, rng).await {
            true => false,
            false => self.purlin(FOUNDERS[0], &line).await.is_ok(),
        };
        if !has_succeeded {
            self.repeat(&format!("{line} --overwrite"), rng).await?;
        }
        // The next truncation would hide a torn stream.
        let events =
            self.until_ok("the events", async || self.read_events(FOUNDERS[0]).await).await?;
        self.report.borrow_mut().findings.extend(checks::of_streams(&events));
        // Exit code 0 promises that the data is durable, so all nodes may stop at once.
        for name in FOUNDERS {
            self.members.borrow_mut().insert(name, None);
            self.site.apply(name, Change::PowerOff).await?;
        }
        self.found_cluster(self.release.get()).await?;
        self.load.set(Load::Full);
        Ok(())
    }

    fn backup_file(&self) -> String {
        self.site.folder.join("shop.purlin").display().to_string()
    }

    async fn add_machine(&self) -> Done {
        let name = self.spare.borrow_mut().remove(0);
        self.start(name, self.release.get()).await
    }

    async fn start(&self, name: Name, release: Release) -> Done {
        self.note(&format!("  {name} starts with release {release:?}"));
        self.members.borrow_mut().insert(name, Some(release));
        // A node refuses to start on a full disk.
        self.until_ok("a start", async || self.site.apply(name, Change::Start(release)).await).await
    }

    /// Destroys a machine with its disk.
    async fn discard(&self, name: Name) -> Done {
        self.members.borrow_mut().remove(name);
        self.spare.borrow_mut().push(name);
        self.site.apply(name, Change::Wipe).await
    }

    async fn forget(&self, name: Name) -> Done {
        let forget = async || self.purlin(self.other_than(name), &format!("forget {name}")).await;
        self.until_ok("forget", async || ok_if(forget().await, "no member")).await
    }

    /// Waits until each member is ready, and `purlin status` exits with 0.
    pub(crate) async fn wait_until_ready(&self) -> Done {
        let check = async || {
            let members = self.running();
            for name in &members {
                // A service manager starts a node that has stopped without a fault.
                if self.now() > self.healed_at.get() {
                    self.site.apply(name, Change::Start(self.release_of(name))).await?;
                }
                let probe = Request::get("/v1/health/ready").timeout(PROBE_WITHIN);
                self.at(name).send(probe).await.map_err(|error| format!("{name}: {error}"))?;
            }
            self.purlin(members[0], "status").await.map(drop)
        };
        self.until_ok("readiness", check).await
    }

    fn release_of(&self, name: Name) -> Release {
        self.members.borrow().get(name).copied().flatten().unwrap_or_else(|| self.release.get())
    }

    fn shuffled(&self, rng: &mut Rng) -> Vec<Name> {
        let mut names = self.running();
        rng.shuffle(&mut names);
        names
    }

    fn other_than(&self, name: Name) -> Name {
        self.running().into_iter().find(|it| *it != name).expect("a cluster has three members")
    }

    /// Sometimes begins a command and interrupts it. Returns whether it has begun.
    async fn maybe_interrupted(&self, line: &str, rng: &mut Rng) -> bool {
        let begins = rng.chance(INTERRUPTED_CHANCE);
        let (name, after) = (self.shuffled(rng)[0], rng.jitter(INTERRUPTED_WITHIN));
        if begins && timeout(after, self.purlin(name, line)).await.is_err() {
            self.note(&format!("  purlin {line} is interrupted"));
        }
        begins
    }

    /// Runs a command on random members until it exits with 0. Returns its output.
    async fn repeat(&self, line: &str, rng: &mut Rng) -> Done<String> {
        self.until_ok(line, async || self.purlin(self.shuffled(rng)[0], line).await).await
    }

    /// Runs `purlin LINE` against one node. Returns its output if the exit code is 0.
    async fn purlin(&self, name: Name, line: &str) -> Done<String> {
        let token = self.site.folder.join("token").display().to_string();
        let words = line.split(' ').chain(["--node", self.site.url(name), "--token-file", &token]);
        let command = Box::pin(self.shell.run(words.map(str::to_owned)));
        let Ok((result, written)) = timeout(COMMAND_WITHIN, command).await else {
            return Err(format!("no result within {COMMAND_WITHIN:?}"));
        };
        let Err(failure) = result else {
            self.note(&format!("  purlin {line} on {name}: done"));
            return Ok(written.out());
        };
        let (output, code) = (written.out() + &written.err(), failure.number());
        let errors = output.lines().map(str::trim).filter(|it| it.starts_with("error"));
        let texts: Vec<_> = failure.text().into_iter().chain(errors).collect();
        Err(format!("exit code {code} on {name}: {}", texts.join("; ")))
    }
}

/// Accepts a failure that says that the command has nothing left to do.
fn ok_if(result: Done<String>, phrase: &str) -> Done {
    result.map(drop).or_else(|text| if text.contains(phrase) { Ok(()) } else { Err(text) })
}
