//! docs/operations/backup.md.

use std::time::Duration;

use purlin::core::Rng;
use tokio::time::sleep;

use super::Done;
use crate::{
    checks::{self, Finding, Violation},
    clients::Load,
    drill::Drill,
    record::{Loss, Ticket},
    shop::{FOUNDERS, MACHINES, Release},
    site::{Change, FAR},
};

/// The longest time between a backup and the next step that needs it.
const PAUSE_MAX: Duration = Duration::from_secs(4);

impl Drill {
    /// Takes a backup of each cell.
    pub(super) async fn back_up(&self, rng: &mut Rng) -> Done {
        let (_cluster, line) = (self.cluster.read().await, "backup DIR/shop.purlin");
        // An interrupted backup may have replaced the file. It is then newer than the time that is recorded.
        self.maybe_interrupted(self.shuffled(rng)[0], line, rng).await;
        let began = (self.now(), self.unshared_since());
        self.backup_begins.notify_waiters();
        self.repeat(line, rng).await?;
        if self.has_cells() {
            sleep(rng.jitter(PAUSE_MAX)).await;
            self.repeat_on(FAR, "backup DIR/far.purlin").await?;
        }
        self.backed_up_at.set(Some(began));
        Ok(())
    }

    /// Loses all machines of all cells, and restores into new ones without workers or clients.
    pub(super) async fn restore(&self, rng: &mut Rng) -> Done {
        if self.backed_up_at.get().is_none() {
            self.back_up(rng).await?;
            sleep(rng.jitter(PAUSE_MAX)).await;
        }
        let _cluster = self.cluster.write().await;
        self.load.set(Load::None);
        for name in self.running() {
            self.discard(name).await?;
        }
        self.site.apply(FAR, Change::Wipe).await?;
        let (since, unshared_since) = self.backed_up_at.get().unwrap_or_default();
        self.found_cluster(Release::None).await?;
        {
            let mut record = self.record.borrow_mut();
            record.restored.push(since..self.now());
            // A backup has the replicated data of one node.
            let loss =
                |node| Loss { node, period: unshared_since..self.now(), includes_disk: true };
            record.losses.extend(MACHINES.map(loss));
        }
        let (name, line) = (self.shuffled(rng)[0], "restore DIR/shop.purlin --skip groups");
        self.maybe_interrupted(name, line, rng).await;
        // The same command continues an interrupted restore. It refuses a cluster in which that has ended.
        if self.purlin(name, line).await.is_err() {
            self.repeat(&format!("{line} --overwrite"), rng).await?;
        }
        if self.has_cells() {
            self.repeat_on(FAR, "restore DIR/far.purlin --overwrite").await?;
        }
        // The next truncation would hide a torn stream.
        let events = self.until_ok("the events", async || self.read_events(name).await).await?;
        self.report.borrow_mut().findings.extend(checks::of_streams(&events));
        // Exit code 0 promises that the data is durable, so all nodes may stop at once.
        self.members.borrow_mut().values_mut().for_each(|release| *release = None);
        self.disturb(&FOUNDERS, &Change::PowerOff).await?;
        self.found_cluster(self.release.get()).await?;
        self.restore_tickets(since, rng).await?;
        self.place_tenant(rng).await?;
        self.load.set(Load::Full);
        Ok(())
    }

    /// Restores the shop's own Raft group, which only the shop opens. The backup began at `since`.
    async fn restore_tickets(&self, since: Duration, rng: &mut Rng) -> Done {
        self.repeat("restore DIR/shop.purlin --only groups --overwrite", rng).await?;
        let draw =
            async || self.call::<u64>(FOUNDERS[0], "ticket", &()).await.map_err(|it| it.text);
        let (next, record) = (self.until_ok("a ticket", draw).await?, self.record.borrow());
        let saved = record.tickets.iter().rfind(|it| it.issued.end < since);
        // The last period of `restored` is this restore's, and begins at `since`.
        let is_kept =
            |it: &&Ticket| !record.may_be_lost(&(it.issued.start..since - Duration::from_nanos(1)));
        if let Some(Ticket { number, .. }) = saved.filter(is_kept).filter(|it| it.number >= next) {
            let evidence =
                format!("the ticket {next} follows a backup that has the ticket {number}");
            self.report
                .borrow_mut()
                .findings
                .push(Finding { violation: Violation::LostWrite, evidence });
        }
        Ok(())
    }
}
