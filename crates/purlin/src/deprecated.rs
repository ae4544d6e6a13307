//! Names of release 0.1.0 that have been replaced.

#![allow(deprecated, missing_docs, reason = "each alias points to its replacement")]

use crate::config::{Config, EffectiveSetting};

#[deprecated(note = "renamed to `EffectiveSetting`")]
pub type Shown = EffectiveSetting;

impl Config {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `effective_settings`")]
    #[must_use]
    pub fn shown(&self) -> Vec<EffectiveSetting> {
        self.effective_settings()
    }
}
