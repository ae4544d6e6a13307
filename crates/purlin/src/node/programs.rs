//! Feature `programs`: operating system programs as supervised children.

use purlin_programs::{Programs, ProgramsCapability};

use super::Node;

impl Node {
    /// Level 2: operating system programs supervised across the cluster. Guarantee: at least one
    /// instance. During a partition, each side may run an instance; the fencing token in
    /// `PURLIN_FENCE` distinguishes them.
    #[must_use]
    pub fn programs(&self) -> &Programs {
        self.built_in::<ProgramsCapability>()
    }
}
