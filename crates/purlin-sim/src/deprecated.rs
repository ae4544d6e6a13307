//! Names of release 0.1.0 that have been replaced.

#![allow(deprecated, missing_docs, reason = "each alias points to its replacement")]

use crate::{
    Chaos, Failure, World,
    chaos::HostChange,
    scenarios::{RunOptions, RunReport, Scenario},
};

#[doc(hidden)]
pub use crate::chaos::HostChange as Struck;
#[deprecated(note = "renamed to `RunOptions`")]
pub type Play = RunOptions;
#[deprecated(note = "renamed to `RunReport`")]
pub type Played = RunReport;

#[doc(hidden)]
impl Chaos {
    #[deprecated(note = "renamed to `inject`")]
    pub fn strike(&mut self, world: &mut World) -> Result<HostChange, Failure> {
        self.inject(world)
    }
}

#[doc(hidden)]
impl Scenario {
    #[deprecated(note = "renamed to `run`")]
    pub fn play(&self, options: RunOptions) -> Result<RunReport, Failure> {
        self.run(options)
    }

    #[deprecated(note = "renamed to `run_with_trace`")]
    pub fn play_tracing(
        &self,
        options: RunOptions,
        lines: usize,
        show: impl FnMut(String),
    ) -> Result<RunReport, Failure> {
        self.run_with_trace(options, lines, show)
    }
}
