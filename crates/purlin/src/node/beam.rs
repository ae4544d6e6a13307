//! Feature `beam`: the node as part of an Erlang or Elixir cluster.

use purlin_beam::{Beam, BeamCapability};

use super::Node;

impl Node {
    /// The Erlang cluster. Guarantee: a BEAM node reaches only what is exported, and its code is never run.
    ///
    /// It needs `beam.name`. Use it to add a Rust service to a running cluster.
    #[must_use]
    pub fn beam(&self) -> &Beam {
        self.built_in::<BeamCapability>().beam()
    }
}
