//! Tells returning nodes that `main` was recovered. Their old majority knows none of its new voters.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::sleep;

use super::{Catalogue, MAIN, plan::Names};

/// A node may become reachable before it has opened its log.
const ATTEMPTS: u32 = 10;
const ATTEMPT_PAUSE: Duration = Duration::from_millis(300);

impl Catalogue {
    /// Never returns.
    pub(super) async fn stop_returned_logs(&self) {
        self.recovered_after(0).await;
        let (mut views, mut attempts) = (self.0.rpc.cluster().watch(), BTreeMap::new());
        loop {
            let (view, before) = (views.view(), std::mem::take(&mut attempts));
            let mut due = Names::new();
            for member in view.members.iter().filter(|it| it.is_reachable() && it.id != view.me) {
                let made = before.get(&member.id).copied().unwrap_or(0);
                attempts.insert(member.id.clone(), ATTEMPTS.min(made + 1));
                due.extend((made < ATTEMPTS).then(|| member.name().clone()));
            }
            if due.is_empty() {
                views.changed().await;
            } else {
                let due = [(MAIN.to_owned(), due)].into();
                tokio::join!(self.0.raft.compare_epochs(&due), sleep(ATTEMPT_PAUSE));
            }
        }
    }
}
