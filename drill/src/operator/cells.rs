//! docs/operations/cells.md.

use purlin::core::Rng;

use super::{Done, ok_if};
use crate::{
    drill::Drill,
    shop::TENANT,
    site::{CELLS, Change, Name},
};

impl Drill {
    pub(crate) fn has_cells(&self) -> bool {
        !self.gateways.borrow().is_empty()
    }

    /// Creates the tenant in the cell that should be its home, or hands it over to that cell.
    pub(crate) async fn place_tenant(&self, rng: &mut Rng) -> Done {
        if self.has_cells() {
            let line = format!("cells home {TENANT} {}", CELLS[self.home.get()]);
            self.maybe_interrupted(self.shuffled(rng)[0], &line, rng).await;
            self.repeat(&line, rng).await?;
        }
        Ok(())
    }

    /// Fails the tenant over if a recovery has left its home without a usable copy, as the error advises.
    pub(super) async fn resume_tenant(&self, node: Name) -> Done {
        let read = async || match self.purlin(node, &format!("cells get {TENANT}/absent")).await {
            Err(text) if text.contains("purlin cells failover") => {
                self.purlin(node, &format!("cells failover {TENANT} --yes-lose")).await?;
                Err(text)
            }
            result => ok_if(result, "does not exist"),
        };
        if self.has_cells() { self.until_ok("the tenant", read).await } else { Ok(()) }
    }

    pub(super) async fn hand_over(&self, rng: &mut Rng) -> Done {
        let _cluster = self.cluster.read().await;
        self.home.set(1 - self.home.get());
        self.place_tenant(rng).await
    }

    /// Makes `gateways` the gateways of the shop's cell.
    pub(super) async fn replace_gateways(&self, gateways: Vec<Name>, rng: &mut Rng) -> Done {
        if !self.has_cells() {
            return Ok(());
        }
        let line = format!("raft members purlin.cells --voters {}", gateways.join(","));
        self.gateways.replace(gateways);
        for name in self.shuffled(rng) {
            // Not `purlin drain`, which refuses while the group of the gateways has lost voters.
            self.stop_and_start(name, self.release_of(name), &Change::Kill).await?;
            self.until_ok("a restart", async || self.probe(name).await).await?;
        }
        self.repeat(&line, rng).await.map(drop)
    }
}
