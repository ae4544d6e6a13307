//! Feature `cells`: several clusters that share only what they declare.

use purlin_cells::{Cells, CellsCapability};

use super::Node;

impl Node {
    /// The other cells. Guarantee: only exports cross, and a tenant has one home in each epoch.
    ///
    /// It needs `cells.name`. Use one cluster until that is too large, or spans regions.
    #[must_use]
    pub fn cells(&self) -> &Cells {
        self.built_in::<CellsCapability>().cells()
    }
}
