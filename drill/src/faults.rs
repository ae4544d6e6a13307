//! The faults. Each ends after some seconds, and none destroys a disk.

use std::time::Duration;

use purlin::core::Rng;
use tokio::time::sleep;

use crate::{drill::Drill, schedule::Action, site::Change};

/// Longer than the failure detection, and than the leases of locks and jobs.
const LASTS_MAX: Duration = Duration::from_secs(8);

impl Drill {
    pub(crate) async fn inject(&self, action: Action, rng: &mut Rng) -> Result<(), String> {
        let (change, count) = match action {
            Action::Crash => (Change::Kill, 1),
            Action::PowerCut => (Change::PowerOff, usize::MAX),
            Action::Pause => (Change::Pause, 1),
            Action::Partition => (Change::Isolate, 1),
            Action::FullDisk => (Change::FillDisk, 1),
            other => unreachable!("{other} is not a fault"),
        };
        let (mut targets, lasts) = (self.running(), rng.jitter(LASTS_MAX));
        rng.shuffle(&mut targets);
        targets.truncate(count);
        self.note(&format!("  {change:?} {} for {lasts:.1?}", targets.join(" ")));
        self.last_hit.set(targets.first().copied());
        self.healed_at.set(self.now() + lasts);
        for name in &targets {
            self.site.apply(name, change).await?;
        }
        sleep(lasts).await;
        for name in targets {
            self.site.apply(name, Change::Heal).await?;
            // A service manager starts the node again, unless the operator has stopped it.
            let release = self.members.borrow().get(name).copied().flatten();
            if let Some(release) = release {
                self.site.apply(name, Change::Start(release)).await?;
            }
        }
        Ok(())
    }
}
