//! The operator: a script that follows the manual, and continues as soon as exit codes and readiness allow.
//!
//! This module changes the machines. [`backups`], [`cells`], [`recovery`] and [`secrets`] have the other tasks,
//! and [`commands`] runs Purlin's real commands.

mod backups;
mod cells;
mod commands;
mod recovery;
mod secrets;

use std::time::Duration;

use purlin::core::Rng;
use purlin_client::Request;

use self::commands::ok_if;
use crate::{
    drill::Drill,
    schedule::Action,
    shop::{FOUNDERS, MACHINES, NAME, Release, TICKETS},
    site::{Change, FAR, Name, Plan},
};

const PROBE_WITHIN: Duration = Duration::from_secs(3);

type Done<T = ()> = Result<T, String>;

impl Drill {
    pub(crate) async fn act(&self, action: Action, rng: &mut Rng) -> Done {
        match action {
            Action::Restart => self.restart(self.shuffled(rng)[0], None).await,
            Action::ReplaceDisk | Action::ReplaceAllDisks => {
                let count = if action == Action::ReplaceDisk { 1 } else { usize::MAX };
                // A scheduler replaces a machine without `purlin drain`, which could refuse.
                let drains = rng.chance(0.3);
                for name in self.shuffled(rng).into_iter().take(count) {
                    // A fault may have begun since the last step.
                    self.wait_until_ready().await?;
                    if drains {
                        self.drain(name).await?;
                    } else if rng.chance(0.3) && !self.has_earlier() {
                        self.repeat(&format!("safe-to-stop {name} --hold 30s"), rng).await?;
                    }
                    self.stop_and_start(name, self.release_of(name), &Change::Wipe).await?;
                    self.wait_until_ready().await?;
                }
                Ok(())
            }
            Action::LoseMachine if !self.has_earlier() => self.lose_machine(rng).await,
            Action::ReplaceMachine | Action::LoseMachine => self.replace_machine(rng).await,
            Action::LoseAndReturn if !self.has_earlier() => self.lose_and_return(rng).await,
            Action::LoseMajority | Action::LoseAndReturn => self.lose_majority(rng).await,
            Action::Restore => self.restore(rng).await,
            Action::Deploy => self.deploy(Release::Two, rng).await,
            Action::RollBack => self.deploy(Release::One, rng).await,
            Action::Upgrade | Action::Downgrade => {
                self.install(action == Action::Downgrade, rng).await
            }
            Action::RotateKeys => self.rotate_keys(rng).await,
            Action::Handover => self.hand_over(rng).await,
            Action::Backup => self.back_up(rng).await,
            Action::Reshard => {
                let _cluster = self.cluster.read().await;
                self.reshard(rng).await
            }
            other => unreachable!("{other} is a fault"),
        }
    }

    async fn reshard(&self, rng: &mut Rng) -> Done {
        let line = format!("shards reshard {NAME} --count {}", 1 + rng.below(4));
        self.maybe_interrupted(self.shuffled(rng)[0], &line, rng).await;
        self.repeat(&line, rng).await.map(drop)
    }

    /// Starts the founders, and the other cell if there is one.
    pub(crate) async fn found_cluster(&self, release: Release) -> Done {
        self.spare.replace(MACHINES.into_iter().filter(|it| !FOUNDERS.contains(it)).collect());
        if self.has_cells() {
            self.gateways.replace(FOUNDERS.into());
            let plan = Plan { release: Release::None, ..self.plan(FAR) };
            self.site.apply(FAR, Change::Start(plan)).await?;
        }
        for name in FOUNDERS {
            self.start(name, release).await?;
        }
        self.wait_until_ready().await
    }

    /// docs/operations/upgrade.md: one node after the other.
    pub(crate) async fn deploy(&self, release: Release, rng: &mut Rng) -> Done {
        self.release.set(release);
        for name in self.shuffled(rng).into_iter().filter(|it| self.release_of(it) != release) {
            self.restart(name, Some(release)).await?;
        }
        Ok(())
    }

    /// docs/operations/upgrade.md: installs the earlier or the current Purlin on one node after the other.
    async fn install(&self, is_earlier: bool, rng: &mut Rng) -> Done {
        let members = self.shuffled(rng);
        let set = |name| self.earlier.borrow_mut().insert(name, is_earlier) != Some(is_earlier);
        MACHINES.into_iter().filter(|it| !members.contains(it)).for_each(|spare| _ = set(spare));
        for name in members {
            if set(name) {
                self.restart(name, None).await?;
            }
        }
        Ok(())
    }

    async fn drain(&self, name: Name) -> Done {
        let drain = async || self.purlin(self.other_than(name), &format!("drain {name}")).await;
        let mut may_have_left = false;
        let attempt = async || {
            let result = drain().await;
            may_have_left |= result.as_ref().is_err_and(|text| text.contains("exit code 3"));
            // A node that has restarted does not list the members that left before.
            ok_if(result, "already").or_else(|text| match may_have_left {
                true => ok_if::<()>(Err(text), "no member is called"),
                false => Err(text),
            })
        };
        self.until_ok("the drain", attempt).await
    }

    /// Drains a node, starts it again with `release` or its own, and waits until the cluster is ready.
    async fn restart(&self, name: Name, release: Option<Release>) -> Done {
        self.drain(name).await?;
        let release = release.unwrap_or_else(|| self.release_of(name));
        self.stop_and_start(name, release, &Change::Kill).await?;
        self.wait_until_ready().await
    }

    async fn stop_and_start(&self, name: Name, release: Release, stop: &Change) -> Done {
        self.members.borrow_mut().insert(name, None);
        self.disturb(&[name], stop).await?;
        self.start(name, release).await
    }

    /// docs/operations/nodes.md: the new node first, so that it can take over the votes.
    async fn replace_machine(&self, rng: &mut Rng) -> Done {
        let old = self.shuffled(rng)[0];
        self.add_machine().await?;
        self.wait_until_ready().await?;
        self.replace_gateways(self.running().into_iter().filter(|it| *it != old).collect(), rng)
            .await?;
        self.remove_machine(old, rng.chance(0.5)).await
    }

    async fn remove_machine(&self, old: Name, drains: bool) -> Done {
        if drains {
            let line = format!("drain {old} --remove");
            // A fault during the drain makes it exit 3. The machine is then discarded like a lost one.
            let remove = async || {
                ok_if(self.purlin(self.other_than(old), &line).await, "no longer a member")
            };
            self.until_ok("the removal", async || ok_if(remove().await, "already")).await?;
        }
        self.discard(old).await?;
        self.forget(old).await?;
        self.wait_until_ready().await
    }

    /// docs/operations/nodes.md: no command moves a vote, except those of a cell's gateways.
    async fn lose_machine(&self, rng: &mut Rng) -> Done {
        let old = self.shuffled(rng)[0];
        self.repeat(&format!("autopilot on --dead-after 5s --groups {TICKETS}"), rng).await?;
        self.add_machine().await?;
        self.wait_until_ready().await?;
        self.replace_gateways(self.running().into_iter().filter(|it| *it != old).collect(), rng)
            .await?;
        self.discard(old).await?;
        self.wait_for_voters().await?;
        self.forget(old).await
    }

    /// Waits until the cluster tolerates a failure again.
    async fn wait_for_voters(&self) -> Done {
        let tolerates = async || match self.purlin(self.running()[0], "status").await? {
            status if status.contains("tolerates no failure") => Err(status),
            _ => Ok(()),
        };
        self.until_ok("new voters", tolerates).await?;
        self.wait_until_ready().await
    }

    async fn add_machine(&self) -> Done {
        let name = self.spare.borrow_mut().remove(0);
        self.start(name, self.release.get()).await
    }

    async fn start(&self, name: Name, release: Release) -> Done {
        let purlin = if self.earlier.borrow()[name] { " and the earlier Purlin" } else { "" };
        let shop = match release {
            Release::None => "no shop",
            Release::One => "release 1 of the shop",
            Release::Two => "release 2 of the shop",
        };
        self.note(&format!("  {name} starts with {shop}{purlin}"));
        self.members.borrow_mut().insert(name, Some(release));
        // A node refuses to start on a full disk.
        self.until_ok("a start", async || {
            self.site.apply(name, Change::Start(self.plan(name))).await
        })
        .await
    }

    /// Destroys a machine with its disk.
    async fn discard(&self, name: Name) -> Done {
        self.members.borrow_mut().remove(name);
        self.spare.borrow_mut().push(name);
        self.disturb(&[name], &Change::Wipe).await
    }

    async fn forget(&self, name: Name) -> Done {
        let forget = async || {
            let node = self.other_than(name);
            // A node that has not joined yet lists no member, which would look like success.
            self.probe(node).await?;
            ok_if(self.purlin(node, &format!("forget {name}")).await, "no member")
        };
        self.until_ok("forget", forget).await
    }

    /// Waits until each member is ready, and `purlin status` exits with 0.
    pub(crate) async fn wait_until_ready(&self) -> Done {
        let check = async || {
            let members = self.running();
            // A service manager starts a node that has stopped without a fault. The others may need it to become ready.
            for name in members.iter().filter(|_| self.now() > self.healed_at.get()) {
                self.site.apply(name, Change::Start(self.plan(name))).await?;
            }
            for name in &members {
                self.probe(name).await?;
            }
            self.purlin(members[0], "status").await.map(drop)
        };
        self.until_ok("readiness", check).await
    }

    async fn probe(&self, name: Name) -> Done {
        let probe = Request::get("/v1/health/ready").timeout(PROBE_WITHIN);
        self.at(name).send(probe).await.map(drop).map_err(|error| format!("{name}: {error}"))
    }

    /// Returns what is installed and configured on a machine.
    pub(crate) fn plan(&self, name: Name) -> Plan {
        let (is_earlier, gateways) = (self.earlier.borrow()[name], self.gateways.borrow().clone());
        Plan { release: self.release_of(name), is_earlier, gateways }
    }

    /// Whether any machine has the earlier Purlin, which lacks the new commands.
    fn has_earlier(&self) -> bool {
        self.earlier.borrow().values().any(|is_earlier| *is_earlier)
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
}
