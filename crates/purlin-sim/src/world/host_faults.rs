//! Crashes, pauses, clock skew and disk faults.

use std::time::Duration;

use purlin_store::{
    FaultyDisk,
    disk::{CrashStyle, Step},
};

use super::{World, add_steps};
use crate::{Failure, host::Pace, panics};

impl World {
    pub(super) fn end(&mut self, name: &str) {
        if let Some(process) = self.host_mut(name).process.take() {
            process.end();
        }
        // Ignore panics raised while the process was being dropped.
        drop(panics::take());
    }

    /// Kills the process on `name` without a graceful shutdown. The kernel closes its sockets. Its
    /// disk writes remain readable, but may not be flushed.
    pub fn crash(&mut self, name: &str) -> &mut Self {
        self.note(format!("{name} is killed"));
        let host = self.host(name);
        self.net.lock().kill(host.id, self.now);
        host.disk.crash(CrashStyle::Killed);
        self.end(name);
        self
    }

    /// Powers off `name`. Peers are not notified. The seed decides whether each unflushed write is
    /// kept, lost or torn.
    pub fn power_off(&mut self, name: &str) -> &mut Self {
        self.note(format!("{name} loses power"));
        let host = self.host(name);
        self.net.lock().power_off(host.id);
        host.disk.crash(CrashStyle::Torn);
        self.end(name);
        self
    }

    /// Replaces the disk of `name` with an empty disk. Powers the host off first if it is running.
    pub fn lose_disk(&mut self, name: &str) -> &mut Self {
        let lost = self.take_disk(name);
        add_steps(&mut self.steps_on_lost_disks, &lost.steps());
        self
    }

    /// As [`World::lose_disk`], but returns the disk for [`World::insert_disk`].
    #[must_use]
    pub fn take_disk(&mut self, name: &str) -> FaultyDisk {
        if self.is_running(name) {
            self.power_off(name);
        }
        self.note(format!("{name} loses its disk"));
        let disk = FaultyDisk::new(self.rng.next_u64());
        disk.slow_down(self.sizes.flush_latency);
        std::mem::replace(&mut self.host_mut(name).disk, disk)
    }

    /// Replaces the disk of `name` with one from [`World::take_disk`]. Powers the host off first if
    /// it is running.
    pub fn insert_disk(&mut self, name: &str, disk: FaultyDisk) -> &mut Self {
        self.lose_disk(name).note(format!("{name} gets an earlier disk"));
        self.host_mut(name).disk = disk;
        self
    }

    /// Advances the simulation until a background job on `name` completes `step`, then kills the
    /// process or powers off the host. Returns whether this happened before `within` elapsed.
    ///
    /// The disk accepts no writes after `step`. The process runs until the end of the current
    /// simulation step (1 ms by default), and may send messages until then.
    ///
    /// # Errors
    /// As [`World::run_for`].
    pub fn interrupt(&mut self, name: &str, step: Step, within: Duration) -> Result<bool, Failure> {
        let loses_power = self.rng.chance(0.5);
        let style = if loses_power { CrashStyle::Torn } else { CrashStyle::Killed };
        self.host(name).disk.crash_after(Some((step, style)));
        let end = self.now + within;
        while self.now < end {
            self.step()?;
            if self.host(name).disk.take_interruption().is_none() {
                continue;
            }
            let (id, now) = (self.id(name), self.now);
            match loses_power {
                true => self.net.lock().power_off(id),
                false => self.net.lock().kill(id, now),
            }
            self.end(name);
            self.note(format!("{name} crashed after a step of a background job: {step:?}"));
            return Ok(true);
        }
        self.host(name).disk.crash_after(None);
        Ok(false)
    }

    /// Pauses the process on `name` for `time` while other hosts keep running. Models `SIGSTOP`, a
    /// long garbage collection pause or a virtual machine migration.
    pub fn pause(&mut self, name: &str, time: Duration) -> &mut Self {
        self.note(format!("{name} pauses for {time:?}"));
        let until = Some(self.now + time);
        self.host_mut(name).pace = Pace::Paused { until };
        self
    }

    /// Runs the process on `name` for only one simulation step per interval `every`. Models CPU
    /// starvation.
    pub fn slow(&mut self, name: &str, every: Duration) -> &mut Self {
        self.note(format!("{name} runs once in {every:?}"));
        let next = self.now;
        self.host_mut(name).pace = Pace::Slow { every, next };
        self
    }

    /// Sets the wall clock of `name` ahead of true time by `ahead`.
    pub fn skew(&mut self, name: &str, ahead: Duration) -> &mut Self {
        let millis = i64::try_from(ahead.as_millis()).unwrap_or(i64::MAX);
        self.jump_clock(name, millis)
    }

    /// Sets the offset of the wall clock of `name` from true time, in milliseconds. A positive
    /// offset is ahead.
    pub fn jump_clock(&mut self, name: &str, millis: i64) -> &mut Self {
        self.note(format!("the wall clock of {name} is {millis} ms off"));
        self.host(name).skew.set(millis);
        self
    }

    /// Moves the wall clock of every host forward by `time`, without simulating that time.
    ///
    /// Use it to reach a workflow's timer, a scheduled job or a cron tick that is days away, and
    /// then wait for the effect. Monotonic clocks do not move, so no lease or timeout expires.
    pub fn advance_wall_clocks(&mut self, time: Duration) -> &mut Self {
        let millis = i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
        for host in &self.hosts {
            host.skew.set(host.skew.get().saturating_add(millis));
        }
        self.note(format!("all wall clocks advance by {time:?}"))
    }

    /// How far the wall clock of `name` is ahead, in milliseconds.
    #[must_use]
    pub fn clock_error_millis(&self, name: &str) -> i64 {
        self.host(name).skew.get()
    }

    /// Makes the disk of `name` full by limiting it to its current size.
    pub fn fill_disk(&mut self, name: &str) -> &mut Self {
        self.note(format!("the disk of {name} is full"));
        let disk = &self.host(name).disk;
        disk.limit(disk.bytes());
        self
    }

    /// Sets the flush latency of the disk of `name`.
    pub fn slow_disk(&mut self, name: &str, time: Duration) -> &mut Self {
        self.note(format!("flushing on {name} takes {time:?}"));
        self.host(name).disk.slow_down(time);
        self
    }

    /// Makes the next `count` flushes on `name` fail and lose the data they should have flushed.
    pub fn fail_flushes(&mut self, name: &str, count: u32) -> &mut Self {
        self.note(format!("the next {count} flushes on {name} fail"));
        self.host(name).disk.fail_syncs(count);
        self
    }
}
